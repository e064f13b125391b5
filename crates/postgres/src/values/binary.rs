//! Converts a parameter from the client's format to PostgreSQL's text format, so that later stages handle
//! only one format.

use std::io::Write;

use streamkeeper_pg_catalog::Type;

use super::time::{put, write_date, write_time, write_timestamp};
use super::{DAY_MICROS, POSTGRES_EPOCH_DAYS, invalid_utf8_error};
use crate::client_encoding::{ClientEncoding, TextLayout};
use crate::error::{Result, error};

pub(crate) fn decode_as_text(
    bytes: &[u8],
    data_type: Type,
    is_binary: bool,
    encoding: ClientEncoding,
) -> Result<String> {
    let bytes = &*encoding.decode_value(bytes, TextLayout::of(data_type, is_binary))?;
    let mut text = Vec::new();
    if !is_binary {
        text.extend(bytes);
    } else if write_as_text(bytes, data_type, &mut text).is_none() {
        return Err(error(
            "22P03",
            format!("incorrect binary data format in a parameter of type {}", data_type.name()),
        ));
    }
    String::from_utf8(text).ok().filter(|text| !text.contains('\0')).ok_or_else(invalid_utf8_error)
}

/// Reads a signed big-endian integer of `width` bytes.
fn read_int(bytes: &mut &[u8], width: usize) -> Option<i64> {
    let number = bytes.split_off(..width)?;
    Some(number[1..].iter().fold(i64::from(number[0] as i8), |sum, byte| sum << 8 | i64::from(*byte)))
}

fn write_as_text(mut bytes: &[u8], data_type: Type, out: &mut Vec<u8>) -> Option<()> {
    let rest = &mut bytes;
    match data_type {
        Type::TEXT | Type::VARCHAR | Type::BPCHAR | Type::NAME | Type::CHAR | Type::JSON | Type::UNKNOWN => {
            out.extend(std::mem::take(rest))
        }
        Type::JSONB => out.extend(std::mem::take(rest).strip_prefix(&[1])?),
        Type::BOOL => out.push(if read_int(rest, 1)? == 0 { b'f' } else { b't' }),
        Type::INT2 | Type::INT4 | Type::INT8 => put!(out, "{}", read_int(rest, data_type.size() as usize)?),
        Type::OID => put!(out, "{}", read_int(rest, 4)? as u32),
        Type::FLOAT4 => put!(out, "{:e}", f32::from_bits(read_int(rest, 4)? as u32)),
        Type::FLOAT8 => put!(out, "{:e}", f64::from_bits(read_int(rest, 8)? as u64)),
        Type::NUMERIC => write_numeric(rest, out)?,
        Type::BYTEA => {
            out.extend(b"\\x");
            std::mem::take(rest).iter().for_each(|byte| put!(out, "{byte:02x}"));
        }
        Type::UUID => {
            for (at, byte) in rest.split_off(..16)?.iter().enumerate() {
                put!(out, "{}{byte:02x}", if matches!(at, 4 | 6 | 8 | 10) { "-" } else { "" });
            }
        }
        Type::DATE => write_date(read_int(rest, 4)? + POSTGRES_EPOCH_DAYS, out, |_| {}),
        Type::TIME => write_time(read_int(rest, 8)?.try_into().ok()?, out),
        Type::TIMESTAMP | Type::TIMESTAMPTZ => {
            write_timestamp(
                read_int(rest, 8)?.saturating_add(POSTGRES_EPOCH_DAYS * DAY_MICROS),
                (data_type == Type::TIMESTAMPTZ).then_some(0),
                out,
            );
        }
        Type::INTERVAL => {
            let micros = read_int(rest, 8)?;
            let days = read_int(rest, 4)?;
            let months = read_int(rest, 4)?;
            put!(out, "{months} mons {days} days {micros} microseconds");
        }
        other => write_array(rest, other.element()?, out)?,
    }
    rest.is_empty().then_some(())
}

/// Converts a binary NUMERIC: base-10,000 digits, where `weight` is the exponent of the first.
fn write_numeric(rest: &mut &[u8], out: &mut Vec<u8>) -> Option<()> {
    let count = read_int(rest, 2)?;
    let weight = read_int(rest, 2)?;
    let sign = read_int(rest, 2)?;
    let scale = read_int(rest, 2)?;
    if !matches!(sign, 0 | 0x4000) || weight >= 100 || !(0..400).contains(&scale) {
        return None;
    }

    let digits: Vec<i64> = (0..count)
        .map(|_| read_int(rest, 2).filter(|digit| (0..10_000).contains(digit)))
        .collect::<Option<_>>()?;
    let digit = |power: i64| usize::try_from(weight - power).ok().and_then(|at| digits.get(at)).unwrap_or(&0);
    put!(out, "{}{}", if sign == 0 { "" } else { "-" }, digit(weight.max(0)));
    (0..weight).rev().for_each(|power| put!(out, "{:04}", digit(power)));
    if scale > 0 {
        let end = out.len() + 1 + scale as usize;
        out.push(b'.');
        (1..=(scale + 3) / 4).for_each(|place| put!(out, "{:04}", digit(-place)));
        out.truncate(end);
    }
    Some(())
}

/// Converts a binary array of at most one dimension.
fn write_array(rest: &mut &[u8], element: Type, out: &mut Vec<u8>) -> Option<()> {
    let dimensions = read_int(rest, 4)?;
    let _has_nulls = read_int(rest, 4)?;
    let _element_oid = read_int(rest, 4)?;
    let (count, _lower_bound) =
        if dimensions == 1 { (read_int(rest, 4)?, read_int(rest, 4)?) } else { (0, 0) };
    out.push(b'{');
    for at in 0..count {
        out.extend((at > 0).then_some(b','));
        let Ok(length) = usize::try_from(read_int(rest, 4)?) else {
            out.extend(b"NULL");
            continue;
        };
        let start = out.len();
        write_as_text(rest.split_off(..length)?, element, out)?;
        super::write::quote_element(start, out);
    }
    out.push(b'}');
    Some(())
}
