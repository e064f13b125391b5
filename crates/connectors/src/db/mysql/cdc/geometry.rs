//! Converts MySQL geometry values (points, lines and polygons) to the JSON that Flink CDC produces.

use std::io::Write as _;

use crate::db::mysql::client::Reader;

const TYPES: [&str; 7] =
    ["Point", "LineString", "Polygon", "MultiPoint", "MultiLineString", "MultiPolygon", "GeometryCollection"];
const COLLECTION: usize = 7;
const MAX_DEPTH: usize = 32;

/// Appends what MySQL stores: the number of a reference system, and Well-Known Binary. `None`: it is malformed.
pub(super) fn write(stored: &[u8], out: &mut Vec<u8>) -> Option<()> {
    let mut rest = Reader(stored);
    let system = rest.number(4)?;
    let kind = kind(&mut rest)?;
    write!(out, "{{\"{}\":", member(kind)).ok()?;
    parts(kind, &mut rest, 0, out)?;
    write!(out, ",\"type\":\"{}\",\"srid\":{system}}}", TYPES[kind - 1]).ok()
}

fn kind(rest: &mut Reader<'_>) -> Option<usize> {
    let (is_little_endian, kind) = (rest.number(1)? == 1, rest.number(4)? as usize);
    (is_little_endian && (1..=COLLECTION).contains(&kind)).then_some(kind)
}

fn member(kind: usize) -> &'static str {
    if kind == COLLECTION { "geometries" } else { "coordinates" }
}

fn parts(of: usize, rest: &mut Reader<'_>, depth: usize, out: &mut Vec<u8>) -> Option<()> {
    if of == 1 {
        return write!(out, "[{},{}]", f64::from_bits(rest.number(8)?), f64::from_bits(rest.number(8)?)).ok();
    }
    let depth = Some(depth + 1).filter(|depth| *depth < MAX_DEPTH)?;
    out.push(b'[');
    for at in 0..rest.number(4)? {
        out.extend((at > 0).then_some(b','));
        // A line is of points and a polygon of lines, which do not say so themselves.
        let kind = if of <= 3 { of - 1 } else { kind(rest)? };
        if of == COLLECTION {
            write!(out, "{{\"type\":\"{}\",\"{}\":", TYPES[kind - 1], member(kind)).ok()?;
        }
        parts(kind, rest, depth, out)?;
        out.extend((of == COLLECTION).then_some(b'}'));
    }
    out.push(b']');
    Some(())
}
