//! Parses and serializes JSON.
//!
//! Invariants: numbers keep their digits, as with Java's `BigDecimal`. Nesting is limited to
//! [`MAX_JSON_DEPTH`] levels, so that parsing cannot overflow the stack.

use std::cmp::Ordering;

/// Maximum nesting depth of a document.
const MAX_JSON_DEPTH: usize = 512;

/// Limits a complete value to 128 levels, because a PostgreSQL connection parses it on its small stack.
const COMPLETE_START_DEPTH: usize = MAX_JSON_DEPTH - 128;

/// A JSON value.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Json {
    Null,
    Bool(bool),
    Number(String),
    Text(String),
    Array(Vec<Json>),
    Object(Vec<(String, Json)>),
}

impl Json {
    /// Parses the JSON value at the start of `text`, and ignores the rest. Returns `None` if it is invalid.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        // Request memory first, because the tree can be several times as large as the text.
        crate::expr::budget::allow(text.len().saturating_mul(4))?;
        JsonParser { text, at: 0 }.parse_value(0)
    }

    /// Like [`Self::parse`], for a text that holds nothing but the value.
    pub(crate) fn parse_complete(text: &str) -> Option<Self> {
        crate::expr::budget::allow(text.len().saturating_mul(4))?;
        let mut parser = JsonParser { text, at: 0 };
        parser.parse_value(COMPLETE_START_DEPTH).filter(|_| parser.peek().is_none())
    }

    /// The approximate size of the value in memory, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        size_of::<Self>()
            + match self {
                Self::Null | Self::Bool(_) => 0,
                Self::Number(text) | Self::Text(text) => text.len(),
                Self::Array(items) => items.iter().map(Self::bytes).sum(),
                Self::Object(fields) => fields.iter().map(|(name, value)| name.len() + value.bytes()).sum(),
            }
    }

    /// The value as a float, if it is a number.
    pub(crate) fn as_f64(&self) -> Option<f64> {
        match self {
            Self::Number(digits) => digits.parse().ok(),
            _ => None,
        }
    }

    /// Appends the value as compact JSON, with sorted object keys.
    pub(crate) fn write(&self, out: &mut String) {
        match self {
            Self::Null => out.push_str("null"),
            Self::Bool(value) => out.push_str(if *value { "true" } else { "false" }),
            Self::Number(digits) => out.push_str(digits),
            Self::Text(text) => write_text(text, out),
            Self::Array(items) => {
                out.push('[');
                for (i, item) in items.iter().enumerate() {
                    if i > 0 {
                        out.push(',');
                    }
                    item.write(out);
                }
                out.push(']');
            }
            Self::Object(fields) => {
                let mut fields: Vec<_> = fields.iter().collect();
                fields.sort_by(|x, y| utf16_order(&x.0, &y.0));
                out.push('{');
                for (i, (name, value)) in fields.into_iter().enumerate() {
                    if i > 0 {
                        out.push(',');
                    }
                    write_text(name, out);
                    out.push(':');
                    value.write(out);
                }
                out.push('}');
            }
        }
    }
}

/// Compares strings by UTF-16 code units, as Java does.
pub(crate) fn utf16_order(a: &str, b: &str) -> Ordering {
    // The order is that of UTF-8, except that U+E000 to U+FFFF sort after the surrogate pairs.
    let rank = |byte: u8| if matches!(byte, 0xEE | 0xEF) { byte + 0x10 } else { byte };
    match a.bytes().zip(b.bytes()).find(|(x, y)| x != y) {
        Some((x, y)) => rank(x).cmp(&rank(y)),
        None => a.len().cmp(&b.len()),
    }
}

/// Whether [`format_number`] returns this valid JSON number unchanged. False negatives are rare.
pub(crate) fn is_canonical_number(text: &str) -> bool {
    let is_plain = match text.strip_prefix('-').unwrap_or(text).as_bytes() {
        // A number below 0.000001 gets an exponent.
        [b'0', b'.', fraction @ ..] => fraction.iter().take(6).any(|digit| *digit != b'0'),
        digits => matches!(digits, [b'1'..=b'9', ..]),
    };
    matches!(text, "0" | "0.0") || (is_plain && !text.bytes().any(|byte| matches!(byte, b'e' | b'E')))
}

/// Formats a number as Java's `BigDecimal.toString` does: `1e10` becomes `1E+10`, `0.0000001` becomes `1E-7`,
/// and `1.50` is unchanged.
pub(crate) fn format_number(text: &str) -> String {
    if is_canonical_number(text) {
        return text.to_owned();
    }

    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let Ok(exponent) = exponent.parse::<i64>() else { return text.to_owned() };
    let (sign, mantissa) = mantissa.strip_prefix('-').map_or(("", mantissa), |rest| ("-", rest));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits = format!("{whole}{fraction}");
    let digits = digits.trim_start_matches('0');
    let (sign, digits) = if digits.is_empty() { ("", "0") } else { (sign, digits) };

    let scale = (fraction.len() as i64).saturating_sub(exponent);
    let adjusted = (digits.len() as i64 - 1).saturating_sub(scale);

    if scale == 0 {
        return format!("{sign}{digits}");
    }

    if scale > 0 && adjusted >= -6 {
        let width = scale as usize + 1;
        let digits = format!("{digits:0>width$}");
        let (whole, fraction) = digits.split_at(digits.len() + 1 - width);
        return format!("{sign}{whole}.{fraction}");
    }

    let (first, rest) = digits.split_at(1);
    let point = if rest.is_empty() { "" } else { "." };
    let exponent = if adjusted == 0 { String::new() } else { format!("E{adjusted:+}") };
    format!("{sign}{first}{point}{rest}{exponent}")
}

/// Appends a quoted and escaped JSON string.
pub(crate) fn write_text(text: &str, out: &mut String) {
    // Use `fold` rather than `any`, because the compiler cannot vectorize a short-circuiting search.
    let has_escapes =
        text.bytes().fold(false, |any, byte| any | (byte == b'"') | (byte == b'\\') | (byte < 0x20));
    let plain_length = if has_escapes { 0 } else { text.len() };
    out.push('"');
    out.push_str(&text[..plain_length]);
    for c in text[plain_length..].chars() {
        match c {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            '\u{8}' => out.push_str("\\b"),
            '\u{c}' => out.push_str("\\f"),
            c if c < ' ' => out.push_str(&format!("\\u{:04X}", c as u32)),
            c => out.push(c),
        }
    }
    out.push('"');
}

/// The source texts of an object's values with their names, or those of an array's elements. A scalar has none.
/// Returns `None` if the text is invalid.
pub(crate) fn members(text: &str) -> Option<Vec<(Option<String>, &str)>> {
    crate::expr::budget::allow(text.len().saturating_mul(4))?;
    let mut parser = JsonParser { text, at: 0 };
    let end = match parser.peek()? {
        b'{' => b'}',
        b'[' => b']',
        _ => return Json::parse_complete(text).map(|_| Vec::new()),
    };
    parser.at += 1;

    let mut members = Vec::new();
    while !parser.consume(end) {
        if !members.is_empty() && !parser.consume(b',') {
            return None;
        }
        let name = if end == b'}' { Some(parser.parse_name()?) } else { None };
        let start = parser.at;
        parser.parse_value(COMPLETE_START_DEPTH + 1)?;
        members.push((name, text[start..parser.at].trim_start()));
    }
    parser.peek().is_none().then_some(members)
}

struct JsonParser<'a> {
    text: &'a str,
    at: usize,
}

impl JsonParser<'_> {
    fn peek(&mut self) -> Option<u8> {
        while let Some(b' ' | b'\t' | b'\n' | b'\r') = self.text.as_bytes().get(self.at) {
            self.at += 1;
        }
        self.text.as_bytes().get(self.at).copied()
    }

    fn consume(&mut self, byte: u8) -> bool {
        let is_next = self.peek() == Some(byte);
        self.at += usize::from(is_next);
        is_next
    }

    fn parse_keyword(&mut self, word: &str, value: Json) -> Option<Json> {
        let rest = self.text[self.at..].strip_prefix(word)?;
        self.at += word.len();
        rest.chars().next().is_none_or(|c| !c.is_alphanumeric()).then_some(value)
    }

    fn parse_value(&mut self, depth: usize) -> Option<Json> {
        if depth > MAX_JSON_DEPTH {
            return None;
        }
        match self.peek()? {
            b'n' => self.parse_keyword("null", Json::Null),
            b't' => self.parse_keyword("true", Json::Bool(true)),
            b'f' => self.parse_keyword("false", Json::Bool(false)),
            b'"' => self.parse_string().map(Json::Text),
            b'[' => {
                self.at += 1;
                let mut items = Vec::new();
                if self.consume(b']') {
                    return Some(Json::Array(items));
                }
                loop {
                    items.push(self.parse_value(depth + 1)?);
                    if self.consume(b']') {
                        return Some(Json::Array(items));
                    }
                    if !self.consume(b',') {
                        return None;
                    }
                }
            }
            b'{' => {
                self.at += 1;
                let mut fields: Vec<(String, Json)> = Vec::new();
                if self.consume(b'}') {
                    return Some(Json::Object(fields));
                }
                loop {
                    let name = self.parse_name()?;
                    fields.push((name, self.parse_value(depth + 1)?));
                    if self.consume(b'}') {
                        return Some(Json::Object(fields));
                    }
                    if !self.consume(b',') {
                        return None;
                    }
                }
            }
            _ => self.parse_number(),
        }
    }

    /// Parses the name of an object's field, and the colon after it.
    fn parse_name(&mut self) -> Option<String> {
        self.peek().filter(|byte| *byte == b'"')?;
        self.parse_string().filter(|_| self.consume(b':'))
    }

    fn parse_number(&mut self) -> Option<Json> {
        let rest = &self.text[self.at..];
        let end =
            rest.find(|c: char| !matches!(c, '0'..='9' | '+' | '-' | '.' | 'e' | 'E')).unwrap_or(rest.len());
        let digits = &rest[..end];
        let parsed: serde_json::Result<serde_json::Number> = serde_json::from_str(digits);
        let is_out_of_range =
            || parsed.as_ref().is_err_and(|e| e.to_string().starts_with("number out of range"));
        if parsed.is_err() && !is_out_of_range() {
            return None;
        }
        self.at += end;
        Some(Json::Number(format_number(digits)))
    }

    fn parse_string(&mut self) -> Option<String> {
        let start = self.at;
        self.at += 1;
        loop {
            match self.text.as_bytes().get(self.at)? {
                b'"' => break,
                b'\\' => self.at += 2,
                _ => self.at += 1,
            }
        }
        self.at += 1;
        serde_json::from_str(self.text.get(start..self.at)?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::{format_number, utf16_order};

    #[test]
    fn strings_are_ordered_by_their_utf16_code_units() {
        let texts =
            ["", "a", "ab", "é", "\u{d7ff}", "\u{e000}", "\u{ffff}", "😀", "a😀", "a\u{f000}", "\u{10ffff}"];
        for (a, b) in texts.iter().flat_map(|a| texts.map(|b| (a, b))) {
            assert_eq!(utf16_order(a, b), a.encode_utf16().cmp(b.encode_utf16()), "{a} and {b}");
        }
    }

    #[test]
    fn numbers_are_formatted_like_java_big_decimal() {
        for (text, expected) in [
            ("1e10", "1E+10"),
            ("1E5", "1E+5"),
            ("1.0E7", "1.0E+7"),
            ("1.50", "1.50"),
            ("12345678901234567890", "12345678901234567890"),
            ("0.0000001", "1E-7"),
            ("-0.0000010", "-0.0000010"),
            ("1.0E-5", "0.000010"),
            ("-0.0", "0.0"),
            ("-0", "0"),
            ("0e5", "0E+5"),
            ("-12.5e-9", "-1.25E-8"),
        ] {
            assert_eq!(format_number(text), expected);
        }
    }
}
