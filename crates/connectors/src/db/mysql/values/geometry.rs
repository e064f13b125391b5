//! Converts MySQL geometry values (points, lines and polygons) to the JSON that Flink CDC produces.

use std::io::Write as _;

use crate::db::mysql::client::Reader;

const GEOMETRY_TYPE_NAMES: [&str; 7] =
    ["Point", "LineString", "Polygon", "MultiPoint", "MultiLineString", "MultiPolygon", "GeometryCollection"];
const GEOMETRY_COLLECTION_KIND: usize = 7;
const MAX_DEPTH: usize = 32;

/// Appends the JSON of a stored geometry, which is an SRID followed by Well-Known Binary. Returns `None` if
/// it is malformed.
pub(super) fn write(stored: &[u8], out: &mut Vec<u8>) -> Option<()> {
    let mut rest = Reader(stored);
    let srid = rest.number(4)?;
    let kind = read_kind(&mut rest)?;
    write!(out, "{{\"{}\":", member_name(kind)).ok()?;
    write_members(kind, &mut rest, 0, out)?;
    write!(out, ",\"type\":\"{}\",\"srid\":{srid}}}", GEOMETRY_TYPE_NAMES[kind - 1]).ok()
}

fn read_kind(rest: &mut Reader<'_>) -> Option<usize> {
    let is_little_endian = rest.number(1)? == 1;
    let kind = rest.number(4)? as usize;
    (is_little_endian && (1..=GEOMETRY_COLLECTION_KIND).contains(&kind)).then_some(kind)
}

fn member_name(kind: usize) -> &'static str {
    if kind == GEOMETRY_COLLECTION_KIND { "geometries" } else { "coordinates" }
}

fn write_members(parent_kind: usize, rest: &mut Reader<'_>, depth: usize, out: &mut Vec<u8>) -> Option<()> {
    if parent_kind == 1 {
        return write!(out, "[{},{}]", f64::from_bits(rest.number(8)?), f64::from_bits(rest.number(8)?)).ok();
    }
    let depth = Some(depth + 1).filter(|depth| *depth < MAX_DEPTH)?;
    out.push(b'[');
    for at in 0..rest.number(4)? {
        out.extend((at > 0).then_some(b','));
        // The points of a line and the rings of a polygon have no type header.
        let kind = if parent_kind <= 3 { parent_kind - 1 } else { read_kind(rest)? };
        if parent_kind == GEOMETRY_COLLECTION_KIND {
            write!(out, "{{\"type\":\"{}\",\"{}\":", GEOMETRY_TYPE_NAMES[kind - 1], member_name(kind))
                .ok()?;
        }
        write_members(kind, rest, depth, out)?;
        out.extend((parent_kind == GEOMETRY_COLLECTION_KIND).then_some(b'}'));
    }
    out.push(b']');
    Some(())
}
