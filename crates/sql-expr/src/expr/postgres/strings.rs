//! PostgreSQL's string functions. Positions count characters from 1, and case follows Unicode.

use md5::Md5;
use sha2::{Digest, Sha224, Sha256, Sha384, Sha512};
use streamkeeper_text::base64;

use super::input::unhex;
use super::kernel::{Bytes, Result, fail, or_budget_error};
use super::table::{BOOLEAN, INTEGER, Overload, ResultTypeRule, TEXT, overload};
use super::types::{PgType, array_of};
use crate::expr::budget;

const BYTEA: ResultTypeRule = ResultTypeRule::Type(PgType::Bytea);
pub(super) const TEXT_ARRAY: ResultTypeRule = ResultTypeRule::Derived(|_| array_of(PgType::Text.kind()));

pub(super) const TABLE: &[Overload] = &[
    overload("length", "S", INTEGER, strict!(|a, s: &str| length(s))),
    overload("length.bytea", "X", INTEGER, strict!(|a, bytes: &[u8]| bytes.len() as i64)),
    overload("octet_length", "S", INTEGER, strict!(|a, s: &str| s.len() as i64)),
    overload("octet_length.bytea", "X", INTEGER, strict!(|a, bytes: &[u8]| bytes.len() as i64)),
    overload("lower", "S", TEXT, strict!(|a, s: &str| s.chars().map(lower).collect::<String>())),
    overload("upper", "S", TEXT, strict!(|a, s: &str| s.chars().map(upper).collect::<String>())),
    overload("initcap", "S", TEXT, strict!(|a, s: &str| initcap(s))),
    overload("reverse", "S", TEXT, strict!(|a, s: &str| s.chars().rev().collect::<String>())),
    overload(
        "ascii",
        "S",
        INTEGER,
        strict!(|a, s: &str| s.chars().next().map_or(0, |c| i64::from(u32::from(c)))),
    ),
    overload("chr", "I", TEXT, strict!(|a, code: i64| char_from_code(code)?.to_string())),
    overload(
        "left",
        "SI",
        TEXT,
        strict!(|a, s: &str, n: i64| split_at_char(s, if n < 0 { length(s) + n } else { n }).0),
    ),
    overload(
        "right",
        "SI",
        TEXT,
        strict!(|a, s: &str, n: i64| split_at_char(
            s,
            if n < 0 { n.saturating_neg() } else { length(s) - n }
        )
        .1),
    ),
    overload(
        "substr",
        "SI",
        TEXT,
        strict!(|a, s: &str, from: i64| split_at_char(s, from.saturating_sub(1)).1),
    ),
    overload(
        "substr.length",
        "SII",
        TEXT,
        strict!(|a, s: &str, from: i64, count: i64| substring(s, from, count)?),
    ),
    overload(
        "overlay",
        "SSII",
        TEXT,
        strict!(|a, s: &str, replacement: &str, from: i64, count: i64| {
            let after = split_at_char(s, from.saturating_add(count).saturating_sub(1)).1;
            [substring(s, 1, from.saturating_sub(1))?, replacement, after].concat()
        }),
    ),
    overload(
        "strpos",
        "SS",
        INTEGER,
        strict!(|a, s: &str, part: &str| s.find(part).map_or(0, |at| length(&s[..at]) + 1)),
    ),
    overload("starts_with", "SS", BOOLEAN, strict!(|a, s: &str, prefix: &str| s.starts_with(prefix))),
    overload(
        "btrim",
        "SS",
        TEXT,
        strict!(|a, s: &str, set: &str| charge_scan(s, set)?.trim_matches(|c| set.contains(c))),
    )
    .defaults(&[" "]),
    overload(
        "ltrim",
        "SS",
        TEXT,
        strict!(|a, s: &str, set: &str| charge_scan(s, set)?.trim_start_matches(|c| set.contains(c))),
    )
    .defaults(&[" "]),
    overload(
        "rtrim",
        "SS",
        TEXT,
        strict!(|a, s: &str, set: &str| charge_scan(s, set)?.trim_end_matches(|c| set.contains(c))),
    )
    .defaults(&[" "]),
    overload("lpad", "SIS", TEXT, |a| pad(a, true)).defaults(&[" "]),
    overload("rpad", "SIS", TEXT, |a| pad(a, false)).defaults(&[" "]),
    overload("translate", "SSS", TEXT, strict!(|a, s: &str, from: &str, to: &str| translate(s, from, to)?)),
    overload(
        "split_part",
        "SSI",
        TEXT,
        strict!(|a, s: &str, delimiter: &str, n: i64| split_part(s, delimiter, n)?),
    ),
    overload("repeat", "SI", TEXT, |a| {
        let mut bytes = 0usize;
        strict!(|a, s: &str, count: i64| {
            let count = usize::try_from(count).unwrap_or(0);
            bytes = bytes.saturating_add(s.len().saturating_mul(count));
            budget::require(bytes)?;
            s.repeat(count)
        })(a)
    }),
    overload("replace", "SSS", TEXT, |a| {
        let mut bytes = 0usize;
        strict!(|a, s: &str, from: &str, to: &str| {
            let count = if from.is_empty() { 0 } else { s.matches(from).count() };
            bytes = bytes.saturating_add(count.saturating_mul(to.len()));
            budget::require(bytes)?;
            s.replacen(from, to, count)
        })(a)
    }),
    overload(
        "string_to_array",
        "SS",
        TEXT_ARRAY,
        strict!(|a, s: &str, delimiter: Option<&str>| match delimiter {
            _ if s.is_empty() => Vec::new(),
            None => s.split_inclusive(|_| true).collect(),
            Some("") => vec![s],
            Some(delimiter) => s.split(delimiter).collect(),
        }),
    ),
    overload(
        "to_hex",
        "I",
        TEXT,
        strict!(|a, n: i64| match PgType::of(&a.types[0].kind) {
            PgType::BigInt => format!("{n:x}"),
            _ => format!("{:x}", n as i32),
        }),
    ),
    overload("md5", "S", TEXT, strict!(|a, s: &str| hex::encode(Md5::digest(s)))),
    overload("md5.bytea", "X", TEXT, strict!(|a, bytes: &[u8]| hex::encode(Md5::digest(bytes)))),
    overload("sha224", "X", BYTEA, strict!(|a, bytes: &[u8]| Bytes(Sha224::digest(bytes).to_vec()))),
    overload("sha256", "X", BYTEA, strict!(|a, bytes: &[u8]| Bytes(Sha256::digest(bytes).to_vec()))),
    overload("sha384", "X", BYTEA, strict!(|a, bytes: &[u8]| Bytes(Sha384::digest(bytes).to_vec()))),
    overload("sha512", "X", BYTEA, strict!(|a, bytes: &[u8]| Bytes(Sha512::digest(bytes).to_vec()))),
    overload("encode", "XS", TEXT, strict!(|a, bytes: &[u8], format: &str| encode(bytes, format)?)),
    overload("decode", "SS", BYTEA, strict!(|a, s: &str, format: &str| Bytes(decode(s, format)?))),
    overload(
        "$like_pattern",
        "SS",
        TEXT,
        strict!(|a, pattern: &str, escape: &str| like_pattern(pattern, escape)?),
    )
    .defaults(&["\\"]),
];

pub(super) fn length(s: &str) -> i64 {
    s.chars().count() as i64
}

/// Splits a string after the given number of characters.
pub(super) fn split_at_char(s: &str, characters: i64) -> (&str, &str) {
    s.split_at(s.char_indices().nth(characters.try_into().unwrap_or(0)).map_or(s.len(), |(at, _)| at))
}

fn substring(s: &str, from: i64, count: i64) -> Result<&str> {
    if count < 0 {
        return fail("negative substring length not allowed");
    }
    let start = from.saturating_sub(1);
    Ok(split_at_char(split_at_char(s, start.saturating_add(count)).0, start).1)
}

/// Converts a character to upper case. It is unchanged if its upper case has several characters.
fn upper(c: char) -> char {
    if c.to_uppercase().len() == 1 { c.to_uppercase().next().unwrap_or(c) } else { c }
}

fn lower(c: char) -> char {
    c.to_lowercase().next().unwrap_or(c)
}

fn initcap(s: &str) -> String {
    let mut is_in_word = false;
    s.chars()
        .map(|c| if std::mem::replace(&mut is_in_word, c.is_alphanumeric()) { lower(c) } else { upper(c) })
        .collect()
}

fn char_from_code(code: i64) -> Result<char> {
    let valid = u32::try_from(code).ok().filter(|code| *code > 0).and_then(char::from_u32);
    valid.map_or_else(|| fail(format!("requested character is not valid for encoding: {code}")), Ok)
}

/// Charges the work budget for scanning `set` once per character of `s`. Returns `s` unchanged.
fn charge_scan<'a>(s: &'a str, set: &str) -> Result<&'a str> {
    or_budget_error(budget::poll(s.len().saturating_mul(set.len() / 16))).map(|()| s)
}

fn pad(a: &crate::expr::eval::Args<'_>, is_left: bool) -> Result<arrow::array::ArrayRef> {
    let mut bytes = 0usize;
    strict!(|a, s: &str, width: i64, fill: &str| {
        let missing = usize::try_from(width.saturating_sub(length(s))).unwrap_or(0);
        bytes = bytes.saturating_add(missing.saturating_mul(fill.len().min(4)));
        budget::require(bytes)?;
        let (text, padding) = (split_at_char(s, width).0.chars(), fill.chars().cycle().take(missing));
        if is_left { padding.chain(text).collect::<String>() } else { text.chain(padding).collect() }
    })(a)
}

fn translate(s: &str, from: &str, to: &str) -> Result<String> {
    let translated = |c| from.chars().position(|other| other == c).map_or(Some(c), |at| to.chars().nth(at));
    Ok(charge_scan(s, from)?.chars().filter_map(translated).collect())
}

fn split_part<'a>(s: &'a str, delimiter: &str, n: i64) -> Result<&'a str> {
    let count = if delimiter.is_empty() { 1 } else { s.matches(delimiter).count() + 1 };
    let at = match n {
        0 => return fail("field position must not be zero"),
        1.. => n - 1,
        _ => count as i64 + n,
    };
    Ok(usize::try_from(at).ok().and_then(|at| s.splitn(count, delimiter).nth(at)).unwrap_or(""))
}

fn encode(bytes: &[u8], format: &str) -> Result<String> {
    match &*format.to_ascii_lowercase() {
        "hex" => Ok(hex::encode(bytes)),
        "base64" => {
            let mut out = Vec::new();
            for line in bytes.chunks(57) {
                base64::encode(line, &mut out);
                out.extend((line.len() == 57).then_some(b'\n'));
            }
            Ok(String::from_utf8_lossy(&out).into_owned())
        }
        _ => fail(format!("the encoding \"{format}\" is not supported; use hex or base64")),
    }
}

fn decode(s: &str, format: &str) -> Result<Vec<u8>> {
    match &*format.to_ascii_lowercase() {
        "hex" => unhex(s),
        "base64" => {
            let digits: Vec<u8> = s.bytes().filter(|b| !b.is_ascii_whitespace()).collect();
            let mut bytes = Vec::new();
            let is_valid = digits.len().is_multiple_of(4) && base64::decode(&digits, &mut bytes);
            if is_valid { Ok(bytes) } else { fail("invalid base64 sequence") }
        }
        _ => fail(format!("the encoding \"{format}\" is not supported; use hex or base64")),
    }
}

/// The only character of an ESCAPE clause, if it is not empty.
pub(super) fn escape_character(escape: &str) -> Result<Option<char>> {
    if length(escape) > 1 { fail("invalid escape string") } else { Ok(escape.chars().next()) }
}

/// Rewrites a LIKE pattern so that a backslash escapes only `%`, `_` and itself, as Flink's LIKE requires.
fn like_pattern(pattern: &str, escape: &str) -> Result<String> {
    let escape = escape_character(escape)?;
    let mut chars = pattern.chars();
    let mut out = String::new();
    while let Some(c) = chars.next() {
        let is_escaped = Some(c) == escape;
        let Some(c) = (if is_escaped { chars.next() } else { Some(c) }) else {
            return fail("LIKE pattern must not end with escape character");
        };
        out.extend(
            (c == '\\' || is_escaped && matches!(c, '%' | '_')).then_some('\\').into_iter().chain([c]),
        );
    }
    Ok(out)
}
