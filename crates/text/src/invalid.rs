//! Locates and describes the first invalid byte of a text.

use std::fmt;
use std::io::{self, BufRead};

use crate::Charset;

/// The position of an invalid byte. The error message shows only that byte, because the text may be secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InvalidText {
    /// The charset in which the text was read.
    pub charset: Charset,
    /// The offset in the UTF-8 text.
    pub offset: u64,
    /// The line number, starting at 1.
    pub line: u64,
    /// The byte at `offset`.
    pub byte: u8,
}

impl InvalidText {
    /// Finds the first invalid byte of `text`, which has been converted from `charset`, and starts at this
    /// offset and line.
    ///
    /// # Errors
    /// If the text cannot be read.
    pub fn find(
        mut text: impl BufRead,
        charset: Charset,
        mut offset: u64,
        line: u64,
    ) -> io::Result<Option<Self>> {
        let start = text.fill_buf()?;
        if let Some(at) = Self::find_zero_padding(start) {
            return Ok(Some(Self { charset, offset: offset + at as u64, line, byte: 0 }));
        }

        let mut bytes = Vec::new();
        for line in line.. {
            bytes.clear();
            if text.read_until(b'\n', &mut bytes)? == 0 {
                break;
            }
            if let Err(error) = std::str::from_utf8(&bytes) {
                let at = error.valid_up_to();
                return Ok(Some(Self { charset, offset: offset + at as u64, line, byte: bytes[at] }));
            }
            offset += bytes.len() as u64;
        }
        Ok(None)
    }

    /// The offset of the first zero byte, if every other one of the first four bytes is zero. UTF-16 without a
    /// byte order mark can be valid UTF-8, and would silently yield wrong strings if it were not rejected.
    pub fn find_zero_padding(start: &[u8]) -> Option<usize> {
        match start {
            [0, 1..=255, 0, 1..=255, ..] => Some(0),
            [1..=255, 0, 1..=255, 0, ..] => Some(1),
            _ => None,
        }
    }
}

impl fmt::Display for InvalidText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { charset, offset, line, byte } = self;
        if *charset == Charset::UTF_8 {
            write!(f, "the text is not UTF-8: byte {offset}, in line {line}, is 0x{byte:02X}")
        } else {
            // After a conversion, the offset and the byte are not those of the file.
            write!(f, "the text is not {}: line {line} has an invalid byte", charset.name())
        }
    }
}
