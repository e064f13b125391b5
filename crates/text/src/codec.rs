//! Converts single values between UTF-8 and a named charset.

use encoding_rs::{CoderResult, EncoderResult, WINDOWS_1252, WINDOWS_1254};

use crate::Charset;

/// An encoder and decoder of one ASCII-compatible charset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Codec {
    charset: Charset,
    /// Whether the bytes from 0x80 to 0x9F are control characters. WHATWG replaces ISO 8859-1 and 8859-9 with
    /// Windows code pages, which have letters there.
    has_c1_controls: bool,
}

impl Codec {
    /// Looks up a legacy charset by its WHATWG or Java name.
    pub fn named(name: &str) -> Option<Self> {
        let charset =
            Charset::named(name).filter(|charset| *charset != Charset::UTF_8 && !charset.is_utf16())?;
        let has_c1_controls = [WINDOWS_1252, WINDOWS_1254].contains(&charset.0) && !name.contains("125");
        Some(Self { charset, has_c1_controls })
    }

    /// Appends the decoded bytes, and returns whether they were valid. An invalid sequence becomes U+FFFD.
    pub fn decode(self, bytes: &[u8], out: &mut String) -> bool {
        if !self.has_c1_controls {
            return self.decode_lossy(bytes, out);
        }
        for part in bytes.split_inclusive(is_c1_control) {
            let control = part.last().copied().filter(is_c1_control);
            self.decode_lossy(&part[..part.len() - usize::from(control.is_some())], out);
            out.extend(control.map(char::from));
        }
        true
    }

    fn decode_lossy(self, mut bytes: &[u8], out: &mut String) -> bool {
        let mut decoder = self.charset.0.new_decoder_without_bom_handling();
        let mut buffer = [0; 256];
        let mut is_valid = true;
        loop {
            let (result, read, written, has_errors) = decoder.decode_to_utf8(bytes, &mut buffer, true);
            out.push_str(&String::from_utf8_lossy(&buffer[..written]));
            is_valid &= !has_errors;
            bytes = &bytes[read..];
            if result == CoderResult::InputEmpty {
                return is_valid;
            }
        }
    }

    /// Appends the encoded text, and returns the first character that the charset lacks. Each such character
    /// becomes `?`, as in Java.
    pub fn encode(self, text: &str, out: &mut Vec<u8>) -> Option<char> {
        let mut encoder = self.charset.0.new_encoder();
        let mut first_unmappable = None;
        for character in text.chars() {
            if character.is_ascii() || self.has_c1_controls && character < '\u{a0}' {
                out.push(character as u8);
                continue;
            }

            let mut bytes = [0; 8];
            let (result, _, length) = encoder.encode_from_utf8_without_replacement(
                character.encode_utf8(&mut [0; 4]),
                &mut bytes,
                false,
            );
            if result == EncoderResult::InputEmpty && !(self.has_c1_controls && is_c1_control(&bytes[0])) {
                out.extend_from_slice(&bytes[..length]);
            } else {
                out.push(b'?');
                first_unmappable.get_or_insert(character);
            }
        }
        first_unmappable
    }
}

fn is_c1_control(byte: &u8) -> bool {
    (0x80..0xa0).contains(byte)
}
