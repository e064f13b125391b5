//! Decodes MySQL's character sets. The binlog stores strings in their column's character set.
//!
//! The legacy (non-Unicode) character sets differ from the WHATWG encodings of the same names, and between
//! MySQL and MariaDB. So their code tables are read from the server. Invariant: a string decodes to what the
//! server returns to a UTF-8 client, except that an unmapped code becomes U+FFFD and marks the string as lossy.

use std::sync::Arc;

use encoding_rs::{Encoding, GB18030, UTF_16BE, UTF_16LE};

/// The character that the server returns for a code without a Unicode mapping.
const UNMAPPED: char = '?';
/// Stands for an ENUM or SET label whose text cannot be read. It is a noncharacter, and is stored in checkpoints.
pub(crate) const UNKNOWN_LABEL: &str = "\u{ffff}";
/// The first byte of the three-byte codes of EUC-JP.
const THREE_BYTE_PREFIX: u8 = 0x8f;

#[derive(Clone)]
pub(crate) enum Charset {
    Utf8,
    Utf16(&'static Encoding),
    Utf32,
    Legacy(Arc<CodeTable>),
}

/// A string in UTF-8.
pub(crate) struct Decoded<'a> {
    pub(crate) text: &'a [u8],
    /// Whether a code without a Unicode mapping was replaced, so that different strings can have this text.
    pub(crate) is_lossy: bool,
}

/// Maps the byte sequences of a legacy character set to Unicode characters.
pub(crate) struct CodeTable {
    single: [char; 256],
    /// The characters of the two-byte codes. Like `triple`, it is indexed by a code's last two bytes, and is
    /// empty if the character set has no codes of that length.
    double: Vec<Option<char>>,
    triple: Vec<Option<char>>,
    /// Whether the set is GB 18030, whose four-byte codes are computed instead of looked up.
    has_four_bytes: bool,
    is_ascii_compatible: bool,
}

impl CodeTable {
    /// A query for the codes of the set `name` and their Unicode code points, both in hexadecimal.
    /// `max_bytes` is the length of its longest code.
    pub(crate) fn query(name: &str, max_bytes: u64) -> String {
        let digits: Vec<String> = (0..16).map(|digit| format!("SELECT {digit} AS n")).collect();
        let digits = digits.join(" UNION ALL ");
        let bytes = format!("SELECT h.n * 16 + l.n AS n FROM ({digits}) AS h, ({digits}) AS l");
        let pairs = |prefix: u32, min_last: u8| {
            format!(
                " UNION ALL SELECT {prefix} + a.n * 256 + b.n FROM ({bytes}) AS a, ({bytes}) AS b \
                 WHERE a.n >= 128 AND b.n >= {min_last}"
            )
        };
        let double = if max_bytes > 1 { pairs(0, 0x40) } else { String::new() };
        let triple =
            if max_bytes == 3 { pairs(u32::from(THREE_BYTE_PREFIX) << 16, 0x80) } else { String::new() };
        // Avoid CHAR(n USING …): MySQL loses its character set when it pushes the condition into the UNION.
        let code = format!("CONVERT(CHAR(n) USING {name})");
        format!(
            "SELECT HEX(n), HEX(CONVERT({code} USING utf32)) FROM ({bytes}{double}{triple}) AS codes \
             WHERE CHAR_LENGTH({code}) = 1 AND HEX({code}) = HEX(CHAR(n))"
        )
    }

    /// Builds the table from the result of [`CodeTable::query`]. Returns `None` if the result is incomplete
    /// or malformed.
    pub(crate) fn new(name: &str, max_bytes: u64, rows: &[[String; 2]]) -> Option<Self> {
        let mut single = [UNMAPPED; 256];
        let mut double = Vec::new();
        let mut triple = Vec::new();
        for [code, point] in rows {
            let code = usize::from_str_radix(code, 16).ok()?;
            let character = u32::from_str_radix(point, 16).ok().and_then(char::from_u32).unwrap_or(UNMAPPED);
            if let Some(slot) = single.get_mut(code) {
                *slot = character;
                continue;
            }
            let table = if code >> 16 == 0 { &mut double } else { &mut triple };
            table.resize(1 << 16, None);
            table[code & 0xffff] = Some(character);
        }
        let is_ascii_compatible = (0..0x80).all(|byte: u8| single[usize::from(byte)] == char::from(byte));
        let has_four_bytes = name == "gb18030";
        let is_complete = !rows.is_empty() && (max_bytes == 1 || !double.is_empty());
        is_complete.then_some(Self { single, double, triple, has_four_bytes, is_ascii_compatible })
    }

    /// Returns whether a code was replaced.
    fn decode(&self, mut text: &[u8], out: &mut Vec<u8>) -> bool {
        let mut is_lossy = false;
        let find = |table: &[Option<char>], pair| *table.get(usize::from(u16::from_be_bytes(pair)))?;
        while let [first, rest @ ..] = text {
            if let (true, [0x81..=0xfe, b'0'..=b'9', _, _, after @ ..]) = (self.has_four_bytes, text) {
                let mut utf8 = [0; 16];
                let mut decoder = GB18030.new_decoder_without_bom_handling();
                let (_, _, written, is_replaced) = decoder.decode_to_utf8(&text[..4], &mut utf8, true);
                is_lossy |= is_replaced;
                out.extend_from_slice(&utf8[..written]);
                text = after;
                continue;
            }
            let triple = if *first == THREE_BYTE_PREFIX { rest.first_chunk() } else { None };
            let (character, length) = (triple.and_then(|pair| Some((find(&self.triple, *pair)?, 3))))
                .or_else(|| Some((find(&self.double, *text.first_chunk()?)?, 2)))
                .unwrap_or((self.single[usize::from(*first)], 1));
            // The server maps some unassigned codes of TIS-620 and Big5 to U+FFFD.
            let is_unmapped = matches!(character, UNMAPPED | char::REPLACEMENT_CHARACTER) && *first != b'?';
            is_lossy |= is_unmapped;
            push_utf8(if is_unmapped { char::REPLACEMENT_CHARACTER } else { character }, out);
            text = &text[length..];
        }
        is_lossy
    }
}

fn push_utf8(character: char, out: &mut Vec<u8>) {
    out.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
}

impl Charset {
    /// The character set with this name, if it needs no code table.
    pub(crate) fn unicode(name: &str) -> Option<Self> {
        Some(match name {
            "utf8" | "utf8mb3" | "utf8mb4" | "binary" => Self::Utf8,
            "ucs2" | "utf16" => Self::Utf16(UTF_16BE),
            "utf16le" => Self::Utf16(UTF_16LE),
            "utf32" => Self::Utf32,
            _ => return None,
        })
    }

    /// Whether a character has a code. Does not distinguish the Unicode sets that end at U+FFFF.
    pub(crate) fn has(&self, character: char) -> bool {
        let Self::Legacy(table) = self else { return true };
        table.has_four_bytes
            || table.single.contains(&character)
            || table.double.contains(&Some(character))
            || table.triple.contains(&Some(character))
    }

    /// The text of an ENUM or SET label, or [`UNKNOWN_LABEL`] if it has none.
    pub(crate) fn decode_label(&self, label: &[u8]) -> String {
        let mut scratch = Vec::new();
        let decoded = self.decode(label, &mut scratch);
        match str::from_utf8(decoded.text) {
            Ok(label) if !decoded.is_lossy => label.to_owned(),
            _ => UNKNOWN_LABEL.to_owned(),
        }
    }

    /// Converts a string to UTF-8, using `scratch` if necessary.
    pub(crate) fn decode<'a>(&self, text: &'a [u8], scratch: &'a mut Vec<u8>) -> Decoded<'a> {
        scratch.clear();
        let unchanged = Decoded { text, is_lossy: false };
        let is_lossy = match self {
            Self::Utf8 => return unchanged,
            Self::Legacy(table) if table.is_ascii_compatible && text.is_ascii() => return unchanged,
            Self::Legacy(table) => table.decode(text, scratch),
            Self::Utf16(encoding) => {
                let mut decoder = encoding.new_decoder_without_bom_handling();
                scratch.resize(decoder.max_utf8_buffer_length(text.len()).unwrap_or_default(), 0);
                let (_, _, written, is_replaced) = decoder.decode_to_utf8(text, scratch, true);
                scratch.truncate(written);
                is_replaced
            }
            Self::Utf32 => {
                let mut is_replaced = false;
                for code in text.as_chunks().0 {
                    let character = char::from_u32(u32::from_be_bytes(*code));
                    is_replaced |= character.is_none();
                    push_utf8(character.unwrap_or(char::REPLACEMENT_CHARACTER), scratch);
                }
                is_replaced
            }
        };
        Decoded { text: scratch, is_lossy }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn legacy_charset_decodes_codes_of_one_to_three_bytes() {
        let rows = [["5C", "A5"], ["A1C1", "301C"], ["8FA2B7", "7E"]].map(|row| row.map(str::to_owned));
        let charset = Charset::Legacy(Arc::new(CodeTable::new("ujis", 3, &rows).expect("a table")));
        assert_eq!(
            charset.decode(b"\\\xa1\xc1\x8f\xa2\xb7\xa1", &mut Vec::new()).text,
            "¥〜~\u{fffd}".as_bytes()
        );
        assert_eq!(charset.decode(b"\\", &mut Vec::new()).text, "¥".as_bytes());
    }
}
