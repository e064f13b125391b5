//! Decodes MySQL's character sets. The binlog stores strings in their column's character set.

use encoding_rs::Encoding;

#[derive(Debug, Clone, Copy)]
pub(super) enum Charset {
    Utf8,
    Utf32,
    Other(&'static Encoding),
}

impl Charset {
    /// By MySQL's name; `None`: it cannot be read.
    pub(super) fn named(name: &str) -> Option<Self> {
        let label = match name {
            "utf8" | "utf8mb3" | "utf8mb4" | "ascii" | "binary" => return Some(Self::Utf8),
            "utf32" => return Some(Self::Utf32),
            "ucs2" | "utf16" => "utf-16be",
            "utf16le" => "utf-16le",
            "cp932" => "sjis",
            "ujis" | "eucjpms" => "euc-jp",
            "euckr" => "euc-kr",
            "koi8r" => "koi8-r",
            "koi8u" => "koi8-u",
            "latin7" => "iso-8859-13",
            "tis620" => "tis-620",
            "macroman" => "macintosh",
            // MySQL's latin1 is Windows-1252, as the Web's is.
            other => other,
        };
        Encoding::for_label(label.as_bytes()).map(Self::Other)
    }

    /// A text as UTF-8, which may be put into `room`.
    pub(super) fn decode<'a>(self, text: &'a [u8], room: &'a mut Vec<u8>) -> &'a [u8] {
        room.clear();
        match self {
            Self::Utf8 => return text,
            Self::Other(encoding) if encoding.is_ascii_compatible() && text.is_ascii() => return text,
            Self::Other(encoding) => {
                let mut decoder = encoding.new_decoder_without_bom_handling();
                room.resize(decoder.max_utf8_buffer_length(text.len()).unwrap_or_default(), 0);
                let (_, _, written, _) = decoder.decode_to_utf8(text, room, true);
                room.truncate(written);
            }
            Self::Utf32 => {
                for code in text.as_chunks().0 {
                    let c = char::from_u32(u32::from_be_bytes(*code)).unwrap_or(char::REPLACEMENT_CHARACTER);
                    room.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
                }
            }
        }
        room
    }
}
