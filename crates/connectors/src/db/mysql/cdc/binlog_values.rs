//! Decodes binlog values into the text that a query returns for the same values.
//!
//! Invariant: a row has the same text whether it comes from the binlog or from a query, so both share one
//! conversion to batches.

use std::io::Write as _;
use std::net::Ipv4Addr;

use streamkeeper_text::calendar::civil_from_days;
use streamkeeper_types::text::number::{write_f64, write_i64};

use super::compression::inflate;
use super::json;
use super::layout::Kind;
use super::packed::{
    big_endian, decimal_bytes, write_date_parts, write_datetime, write_decimal, write_time_of_day,
};
use crate::db::mysql::client::Reader;

/// The storage format of a column's values in the binlog.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BinlogColumnType {
    /// An integer of this many bytes.
    Integer(usize),
    Float,
    Double,
    /// A DECIMAL with this precision and scale.
    Decimal(usize, usize),
    /// A BIT value of this many bytes.
    Bits(usize),
    Year,
    Date,
    /// A TIME with this many fractional digits.
    Time(usize),
    /// A DATETIME with this many fractional digits.
    DateTime(usize),
    /// A TIMESTAMP with this many fractional digits.
    Timestamp(usize),
    /// An ENUM index or a SET bitmask of this many bytes.
    EnumOrSet(usize),
    /// A variable-length value, with a length prefix of this many bytes.
    Bytes(usize),
    /// A CHAR or BINARY value of at most this many bytes, stored without padding.
    Fixed(usize),
    /// A JSON value with a length prefix of this many bytes.
    Json(usize),
    /// A compressed value with a length prefix of this many bytes.
    Compressed(usize),
}

impl BinlogColumnType {
    /// Decodes a type code and its metadata in a table map. Returns `None` for an unknown type, or a temporal
    /// type in the format from before MySQL 5.6.
    pub(super) fn parse(code: u8, metadata: &mut Reader<'_>) -> Option<Self> {
        let mut read_metadata = |bytes| metadata.number(bytes).map(|number| number as usize);
        let prefix = |max_length: usize| if max_length > 255 { 2 } else { 1 };
        Some(match code {
            1 => Self::Integer(1),
            2 => Self::Integer(2),
            9 => Self::Integer(3),
            3 => Self::Integer(4),
            8 => Self::Integer(8),
            4 => read_metadata(1).map(|_| Self::Float)?,
            5 => read_metadata(1).map(|_| Self::Double)?,
            246 => Some((read_metadata(1)?, read_metadata(1)?))
                .filter(|(precision, scale)| scale <= precision)
                .map(|(p, s)| Self::Decimal(p, s))?,
            16 => Self::Bits(read_metadata(1)?.div_ceil(8) + read_metadata(1)?),
            13 => Self::Year,
            10 | 14 => Self::Date,
            17 => Self::Timestamp(read_metadata(1)?.min(6)),
            18 => Self::DateTime(read_metadata(1)?.min(6)),
            19 => Self::Time(read_metadata(1)?.min(6)),
            15 | 253 => Self::Bytes(prefix(read_metadata(2)?)),
            242 | 252 | 255 => Self::Bytes(read_metadata(1)?),
            245 => Self::Json(read_metadata(1)?),
            140 => Self::Compressed(read_metadata(1)?),
            141 => Self::Compressed(prefix(read_metadata(2)?)),
            254 => match (read_metadata(1)?, read_metadata(1)?) {
                (247 | 248, bytes) => Self::EnumOrSet(bytes),
                // The two high bits of the length are stored, inverted, in the type byte.
                (real, low) => Self::Fixed((!real & 0x30) << 4 | low),
            },
            _ => return None,
        })
    }

    /// Whether a column of this logical type uses this storage format.
    pub(super) fn can_store(self, kind: &Kind) -> bool {
        match self {
            Self::Integer(_) => matches!(kind, Kind::Signed | Kind::Unsigned),
            Self::Float | Self::Double => *kind == Kind::Float,
            Self::Decimal(..) => *kind == Kind::Decimal,
            Self::Bits(_) => matches!(kind, Kind::Bits(_)),
            Self::Year => *kind == Kind::Year,
            Self::Date => *kind == Kind::Date,
            Self::Time(_) => *kind == Kind::Time,
            Self::DateTime(_) => *kind == Kind::DateTime,
            Self::Timestamp(_) => *kind == Kind::Timestamp,
            Self::EnumOrSet(_) => matches!(kind, Kind::Enum(_) | Kind::Set(_)),
            Self::Bytes(_) | Self::Compressed(_) => {
                matches!(kind, Kind::Text(_) | Kind::Bytes | Kind::Json | Kind::Geometry)
            }
            Self::Fixed(_) => {
                matches!(kind, Kind::Text(_) | Kind::Bytes | Kind::Uuid | Kind::Inet4 | Kind::Inet6)
            }
            Self::Json(_) => *kind == Kind::Json,
        }
    }

    /// Consumes the bytes of a non-NULL value.
    pub(super) fn read_value<'a>(self, row: &mut Reader<'a>) -> Option<&'a [u8]> {
        let length = match self {
            Self::Integer(bytes) | Self::Bits(bytes) | Self::EnumOrSet(bytes) => bytes,
            Self::Float => 4,
            Self::Double => 8,
            Self::Decimal(precision, scale) => decimal_bytes(precision - scale) + decimal_bytes(scale),
            Self::Year => 1,
            Self::Date => 3,
            Self::Time(digits) => 3 + digits.div_ceil(2),
            Self::DateTime(digits) => 5 + digits.div_ceil(2),
            Self::Timestamp(digits) => 4 + digits.div_ceil(2),
            Self::Bytes(prefix) | Self::Json(prefix) | Self::Compressed(prefix) => {
                row.number(prefix)? as usize
            }
            Self::Fixed(max_length) => row.number(if max_length > 255 { 2 } else { 1 })? as usize,
        };
        row.take(length)
    }

    /// Appends the text of a value that [`BinlogColumnType::read_value`] returned. Returns `None` if it is
    /// malformed.
    pub(super) fn write(self, kind: &Kind, bytes: &[u8], out: &mut Vec<u8>) -> Option<()> {
        let little_endian = || Reader(bytes).number(bytes.len());
        match self {
            Self::Integer(size) if *kind == Kind::Signed => {
                let unused = 64 - 8 * size;
                write_i64((little_endian()? << unused) as i64 >> unused, out);
            }
            Self::Integer(_) | Self::EnumOrSet(_) => write_u64(little_endian()?, out),
            Self::Bits(_) => write_u64(big_endian(bytes), out),
            Self::Float => write_f64(f32::from_bits(little_endian()? as u32).into(), out),
            Self::Double => write_f64(f64::from_bits(little_endian()?), out),
            Self::Decimal(precision, scale) => write_decimal(bytes, precision, scale, out)?,
            Self::Year => {
                write_u64(little_endian().map(|year| if year == 0 { 0 } else { 1900 + year })?, out)
            }
            Self::Date => {
                little_endian().map(|date| write_date_parts(date >> 9, date >> 5 & 15, date & 31, out))?
            }
            Self::Time(digits) => {
                let fraction = 8 * digits.div_ceil(2);
                let time = big_endian(bytes) as i64 - (0x80_0000 << fraction);
                out.extend((time < 0).then_some(b'-'));
                let (whole, micros) = split_fraction(time.unsigned_abs(), digits);
                write_time_of_day([whole >> 12, whole >> 6 & 63, whole & 63], micros, digits, out);
            }
            Self::DateTime(digits) => {
                let (whole, micros) = split_fraction(big_endian(bytes), digits);
                write_datetime(whole & 0x7f_ffff_ffff, micros, digits, out);
            }
            Self::Timestamp(digits) => {
                let (seconds, micros) = split_fraction(big_endian(bytes), digits);
                let (year, month, day) = if seconds == 0 && micros == 0 {
                    (0, 0, 0)
                } else {
                    civil_from_days(seconds as i64 / 86_400)
                };
                write_date_parts(year as u64, month.into(), day.into(), out);
                out.push(b' ');
                write_time_of_day(
                    [seconds / 3600 % 24, seconds / 60 % 60, seconds % 60],
                    micros,
                    digits,
                    out,
                );
            }
            Self::Bytes(_) => out.extend_from_slice(bytes),
            Self::Fixed(size) => write_fixed(kind, bytes, size, out)?,
            Self::Json(_) => json::write(bytes, out)?,
            Self::Compressed(_) => inflate(bytes, out)?,
        }
        Some(())
    }
}

/// Splits a packed temporal value into its whole part and its microseconds.
fn split_fraction(number: u64, digits: usize) -> (u64, u64) {
    let bytes = digits.div_ceil(2);
    (number >> (8 * bytes), (number & ((1 << (8 * bytes)) - 1)) * [0, 10_000, 100, 1][bytes])
}

fn write_u64(number: u64, out: &mut Vec<u8>) {
    match i64::try_from(number) {
        Ok(number) => write_i64(number, out),
        Err(_) => _ = write!(out, "{number}"),
    }
}

fn write_fixed(kind: &Kind, bytes: &[u8], size: usize, out: &mut Vec<u8>) -> Option<()> {
    let number = || {
        let mut filled = [0; 16];
        filled.get_mut(..bytes.len())?.copy_from_slice(bytes);
        Some(u128::from_be_bytes(filled))
    };
    match kind {
        Kind::Uuid => {
            let uuid = number()?;
            let [a, b, c, d] = [96, 80, 64, 48].map(|shift| (uuid >> shift) as u32);
            let last = uuid as u64 & 0xffff_ffff_ffff;
            write!(out, "{a:08x}-{:04x}-{:04x}-{:04x}-{last:012x}", b as u16, c as u16, d as u16).ok()
        }
        Kind::Inet4 => write!(out, "{}", Ipv4Addr::from((number()? >> 96) as u32)).ok(),
        Kind::Inet6 => write_inet6(number()?, out).ok(),
        _ => {
            let end = out.len() + if *kind == Kind::Bytes { size } else { bytes.len() };
            out.extend_from_slice(bytes);
            out.resize(end, 0);
            Some(())
        }
    }
}

/// Writes an address as MariaDB does. Unlike RFC 5952, it elides a single zero group, and writes `::1.2.3.4`.
fn write_inet6(address: u128, out: &mut Vec<u8>) -> std::io::Result<()> {
    let groups: [u16; 8] = std::array::from_fn(|at| (address >> (112 - 16 * at)) as u16);
    let zeros_from = |at: usize| groups[at..].iter().take_while(|group| **group == 0).count();
    // Find the longest run of zero groups. On a tie, the first run wins.
    let (start, zeros) =
        (0..8).rev().map(|at| (at, zeros_from(at))).max_by_key(|run| run.1).unwrap_or_default();
    let write_groups = |groups: &[u16], out: &mut Vec<u8>| {
        let separator = |at| if at > 0 { ":" } else { "" };
        groups.iter().enumerate().try_for_each(|(at, group)| write!(out, "{}{group:x}", separator(at)))
    };
    match (start, zeros) {
        (_, 0) => write_groups(&groups, out),
        (0, 6) => write!(out, "::{}", Ipv4Addr::from(address as u32)),
        (0, 5) if groups[5] == 0xffff => write!(out, "::ffff:{}", Ipv4Addr::from(address as u32)),
        _ => {
            write_groups(&groups[..start], out)?;
            out.extend_from_slice(b"::");
            write_groups(&groups[start + zeros..], out)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binlog_values_decode_to_the_same_text_as_a_query() {
        let cases: [(BinlogColumnType, Kind, &[u8], &str); 9] = [
            (BinlogColumnType::Integer(3), Kind::Signed, b"\xfe\xff\xff", "-2"),
            (BinlogColumnType::Integer(8), Kind::Unsigned, &[0xff; 8], "18446744073709551615"),
            (
                BinlogColumnType::Decimal(14, 4),
                Kind::Decimal,
                b"\x7e\xf2\x04\xc7\x2d\xfb\x2d",
                "-1234567890.1234",
            ),
            (BinlogColumnType::Decimal(2, 2), Kind::Decimal, b"\x85", "0.05"),
            (BinlogColumnType::Date, Kind::Date, b"\x5d\xd0\x0f", "2024-02-29"),
            (BinlogColumnType::Time(2), Kind::Time, b"\x7f\xff\xfe\xf6", "-00:00:01.10"),
            (
                BinlogColumnType::Timestamp(3),
                Kind::Timestamp,
                b"\0\x01\x51\x81\x13\x88",
                "1970-01-02 00:00:01.500",
            ),
            (BinlogColumnType::Timestamp(0), Kind::Timestamp, &[0; 4], "0000-00-00 00:00:00"),
            (BinlogColumnType::Fixed(3), Kind::Bytes, b"\x01a", "a\0\0"),
        ];
        for (stored, kind, bytes, expected) in cases {
            let mut row = Reader(bytes);
            let mut text = Vec::new();
            stored
                .read_value(&mut row)
                .and_then(|value| stored.write(&kind, value, &mut text))
                .expect(expected);
            assert_eq!((String::from_utf8_lossy(&text).as_ref(), row.0.len()), (expected, 0));
            assert_eq!(stored.read_value(&mut Reader(&bytes[..bytes.len() - 1])), None);
        }
    }
}
