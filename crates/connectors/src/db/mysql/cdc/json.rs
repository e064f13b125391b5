//! Converts MySQL's binary JSON to the text that the server would return.

use std::io::Write as _;

use streamkeeper_text::base64;
use streamkeeper_types::text::number::{parse_f64, write_i64};

use super::packed::{write_datetime, write_decimal, write_packed_date, write_time_of_day};
use crate::db::mysql::client::Reader;

/// The server's limit on nesting depth.
const MAX_DEPTH: usize = 101;
/// Maximum bytes of text per byte of a document. The parts of a corrupt document may refer to each other,
/// which would make its text exponentially large.
const MAX_EXPANSION: usize = 16;

/// Appends a binary JSON document as text. Returns `None` if it is malformed.
pub(super) fn write(document: &[u8], out: &mut Vec<u8>) -> Option<()> {
    let limit = out.len() + (document.len() + 1) * MAX_EXPANSION;
    match document.split_first() {
        Some((kind, bytes)) => write_value(*kind, bytes, 0, limit, out),
        // A NOT NULL column that was given no value is stored empty, and reads as JSON null.
        None => write_value(4, &[0], 0, limit, out),
    }
}

fn write_value(kind: u8, bytes: &[u8], depth: usize, limit: usize, out: &mut Vec<u8>) -> Option<()> {
    let mut rest = Reader(bytes);
    match kind {
        _ if out.len() > limit => return None,
        0..=3 if depth < MAX_DEPTH => write_container(kind, bytes, depth, limit, out)?,
        4 => out.extend_from_slice(["null", "true", "false"].get(rest.number(1)? as usize)?.as_bytes()),
        5 => write_i64((rest.number(2)? as i16).into(), out),
        6 => write_i64(rest.number(2)? as i64, out),
        7 => write_i64((rest.number(4)? as i32).into(), out),
        8 => write_i64(rest.number(4)? as i64, out),
        9 => write_i64(rest.number(8)? as i64, out),
        10 => write!(out, "{}", rest.number(8)?).ok()?,
        11 => write_double(f64::from_bits(rest.number(8)?), out)?,
        12 => write_string(read_length_prefixed(&mut rest)?, out),
        15 => write_opaque(rest.number(1)?, read_length_prefixed(&mut rest)?, out)?,
        _ => return None,
    }
    Some(())
}

/// Appends an object or array in the small or large format. The entries at its start locate its keys and
/// values.
fn write_container(kind: u8, bytes: &[u8], depth: usize, limit: usize, out: &mut Vec<u8>) -> Option<()> {
    let is_object = kind < 2;
    let width = if kind & 1 == 1 { 4 } else { 2 };
    let mut values = Reader(bytes);
    let count = values.number(width)? as usize;
    values.take(width)?;
    let mut keys = Reader(values.take(if is_object { count * (width + 2) } else { 0 })?);

    out.push(if is_object { b'{' } else { b'[' });
    for at in 0..count {
        if at > 0 {
            out.extend_from_slice(b", ");
        }
        if is_object {
            let offset = keys.number(width)? as usize;
            let length = keys.number(2)? as usize;
            write_string(bytes.get(offset..offset + length)?, out);
            out.extend_from_slice(b": ");
        }

        let kind = values.number(1)? as u8;
        let entry = values.take(width)?;
        let is_inlined = matches!((kind, width), (4..=6, _) | (7 | 8, 4));
        let bytes = if is_inlined { entry } else { bytes.get(Reader(entry).number(width)? as usize..)? };
        write_value(kind, bytes, depth + 1, limit, out)?;
    }
    out.push(if is_object { b'}' } else { b']' });
    Some(())
}

/// Reads a byte string with a varint length prefix (seven bits per byte).
fn read_length_prefixed<'a>(rest: &mut Reader<'a>) -> Option<&'a [u8]> {
    let mut length = 0;
    for shift in (0..35).step_by(7) {
        let byte = rest.number(1)? as usize;
        length |= (byte & 0x7f) << shift;
        if byte < 0x80 {
            return rest.take(length);
        }
    }
    None
}

fn write_string(text: &[u8], out: &mut Vec<u8>) {
    out.push(b'"');
    for byte in text {
        match byte {
            b'"' | b'\\' => out.extend([b'\\', *byte]),
            8 | 9 | 10 | 12 | 13 => out.extend([b'\\', b"btn fr"[usize::from(byte - 8)]]),
            0..0x20 => _ = write!(out, "\\u{byte:04x}"),
            _ => out.push(*byte),
        }
    }
    out.push(b'"');
}

fn write_double(number: f64, out: &mut Vec<u8>) -> Option<()> {
    let begin = out.len();
    let is_whole = number.fract() == 0.0;
    let has_exponent = number != 0.0 && (number.abs() < 1e-15 || (number.abs() >= 1e15 && is_whole));
    if has_exponent { write!(out, "{number:e}") } else { write!(out, "{number}") }.ok()?;

    let Some(point) = out[begin..].iter().position(|byte| *byte == b'.') else {
        out.extend_from_slice(if has_exponent { b"" } else { b".0" });
        return Some(());
    };

    // If two shortest forms are equally close, Rust picks the upper one and the server the even one.
    // Formatting with a precision rounds to even.
    let digits = out[begin + point + 1..].iter().take_while(|byte| byte.is_ascii_digit()).count();
    let end = out.len();
    if has_exponent { write!(out, "{number:.digits$e}") } else { write!(out, "{number:.digits$}") }.ok()?;
    let is_exact = parse_f64(&out[end..]) == Some(number);
    out.drain(if is_exact { begin..end } else { end..out.len() });
    Some(())
}

/// Appends a value of a MySQL type that JSON does not have.
fn write_opaque(kind: u64, bytes: &[u8], out: &mut Vec<u8>) -> Option<()> {
    if let (246, [precision, scale, digits @ ..]) = (kind, bytes) {
        return write_decimal(digits, usize::from(*precision), usize::from(*scale), out);
    }
    out.push(b'"');
    if matches!(kind, 7 | 10..=12) {
        let packed = Reader(bytes).number(8)? as i64;
        out.extend((packed < 0).then_some(b'-'));
        let whole = packed.unsigned_abs() >> 24;
        let micros = packed.unsigned_abs() & 0xff_ffff;
        match kind {
            10 => write_packed_date(whole, out),
            11 => write_time_of_day([whole >> 12, whole >> 6 & 63, whole & 63], micros, 6, out),
            _ => write_datetime(whole, micros, 6, out),
        }
    } else {
        write!(out, "base64:type{kind}:").ok()?;
        for (at, line) in bytes.chunks(57).enumerate() {
            out.extend_from_slice(if at > 0 { b"\\n" } else { b"" });
            base64::encode(line, out);
        }
    }
    out.push(b'"');
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_json_matches_the_server_text_and_corrupt_input_is_rejected() {
        let document = b"\x00\x01\x00\x19\x00\x0b\x00\x01\x00\x02\x0c\x00a\x02\x00\x0d\x00\x05\xff\xff\x0c\x0a\x00\x02x\n";
        let mut text = Vec::new();
        assert_eq!(write(document, &mut text), Some(()));
        assert_eq!(String::from_utf8_lossy(&text), r#"{"a": [-1, "x\n"]}"#);
        assert!((1..document.len()).all(|length| write(&document[..length], &mut text).is_none()));
        // An array that is its own element.
        assert_eq!(write(b"\x02\x01\x00\x07\x00\x02\x00\x00", &mut text), None);
    }
}
