//! Decodes text files as editors, spreadsheets and shells save them. All text input starts here.
//!
//! UTF-8 is unchanged, except that a byte order mark is removed. UTF-16 is converted to UTF-8. Other
//! encodings need a [`Charset`]; without one, the error gives the position of the invalid byte and a remedy.
//!
//! - [`read`], [`read_file`]: read a whole text, up to a limit
//! - [`encoding`], [`Utf16Reader`]: streaming detection and conversion
//! - [`Charset`], [`CharsetReader`]: legacy encodings
//! - [`base64`]: Base64 encoding and decoding
//! - [`calendar`]: dates and day numbers
//! - [`visible`], [`one_line`]: escape text for terminals and logs
//! - [`NotUtf8`]: the error for invalid UTF-8

pub mod base64;
pub mod calendar;
mod charset;
mod codec;
mod frequent;
mod guess;
mod spelling;
mod utf16;
mod visible;

use std::fmt;
use std::io::{self, Read};
use std::path::Path;

pub use charset::{Charset, CharsetReader};
pub use codec::Codec;
pub use guess::CharsetGuess;
pub use spelling::{did_you_mean, nearest};
pub use utf16::Utf16Reader;
pub use visible::{Visible, one_line, visible};

/// A Unicode encoding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encoding {
    /// UTF-8, which needs no conversion.
    Utf8,
    /// Little-endian UTF-16, as written by Windows.
    Utf16Le,
    /// Big-endian UTF-16.
    Utf16Be,
}

/// The number of leading bytes needed to detect the encoding.
pub const START_BYTES: usize = 4;

/// Detects the encoding from a text's first bytes, and returns it with the length of the byte order mark.
///
/// Without a mark, the text is UTF-16 if its first two characters have a zero byte on the same side. No UTF-8
/// text starts that way.
pub fn encoding(start: &[u8]) -> (Encoding, usize) {
    match start {
        [0xef, 0xbb, 0xbf, ..] => (Encoding::Utf8, 3),
        [0xff, 0xfe, ..] => (Encoding::Utf16Le, 2),
        [0xfe, 0xff, ..] => (Encoding::Utf16Be, 2),
        [1..=255, 0, 1..=255, 0, ..] => (Encoding::Utf16Le, 0),
        [0, 1..=255, 0, 1..=255, ..] => (Encoding::Utf16Be, 0),
        _ => (Encoding::Utf8, 0),
    }
}

/// Decodes UTF-8 or UTF-16 bytes into a string.
///
/// # Errors
/// If the bytes are neither UTF-8 nor UTF-16.
pub fn decode(mut bytes: Vec<u8>) -> Result<String, NotUtf8> {
    let (encoding, bom_len) = encoding(&bytes);
    if encoding == Encoding::Utf8 {
        if bom_len > 0 {
            bytes.drain(..bom_len);
        }
        return String::from_utf8(bytes)
            .map_err(|e| NotUtf8::new(e.as_bytes(), e.utf8_error().valid_up_to()).behind(bom_len as u64, 0));
    }
    if (bytes.len() - bom_len) % 2 == 1 {
        // An incomplete code unit remains, so the text is not UTF-16 after all.
        return Err(NotUtf8::new(&bytes, 0));
    }
    let mut text = String::with_capacity(bytes.len() / 2);
    // This cannot fail: it reads from memory, and yields valid UTF-8.
    let _ = Utf16Reader::new(&bytes[bom_len..], encoding).read_to_string(&mut text);
    Ok(text)
}

/// Reads a whole text of at most `max_bytes` bytes.
///
/// # Errors
/// If the text cannot be read, exceeds the limit, or is neither UTF-8 nor UTF-16.
pub fn read(source: impl Read, max_bytes: u64) -> io::Result<String> {
    let mut bytes = Vec::new();
    let read = source.take(max_bytes.saturating_add(1)).read_to_end(&mut bytes)?;
    if read as u64 > max_bytes {
        let size = if max_bytes >= 1 << 20 {
            format!("{} MiB", max_bytes >> 20)
        } else {
            format!("{max_bytes} bytes")
        };
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, format!("it is larger than {size}")));
    }
    decode(bytes).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))
}

/// Reads a whole text file of at most `max_bytes` bytes.
///
/// # Errors
/// As [`read`].
pub fn read_file(path: impl AsRef<Path>, max_bytes: u64) -> io::Result<String> {
    read(std::fs::File::open(path)?, max_bytes)
}

/// Converts Unicode text to UTF-8, and returns other bytes unchanged. For formats that also support legacy
/// encodings.
pub fn to_utf8(bytes: Vec<u8>) -> Vec<u8> {
    decode(bytes.clone()).map_or(bytes, String::into_bytes)
}

/// The position of the first invalid UTF-8 byte. The error message shows only that byte, because the text may
/// be secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NotUtf8 {
    /// The byte offset from the start of the text.
    pub byte: u64,
    /// The line number, starting at 1.
    pub line: u64,
    /// The invalid byte.
    found: u8,
    /// The likely charset of the invalid lines.
    guess: CharsetGuess,
    /// Whether other lines are UTF-8, which a conversion would garble.
    is_mixed: bool,
}

/// Maximum number of invalid lines from which [`NotUtf8`] guesses a charset.
const MAX_GUESSED_LINES: usize = 200;

impl NotUtf8 {
    /// Creates the error for the invalid byte at offset `at` of `text`.
    pub fn new(text: &[u8], at: usize) -> Self {
        let before = &text[..at.min(text.len())];
        let lines = || text.split(|byte| *byte == b'\n');
        let mut invalid_lines = Vec::new();
        for line in lines().filter(|line| std::str::from_utf8(line).is_err()).take(MAX_GUESSED_LINES) {
            invalid_lines.extend_from_slice(line);
            invalid_lines.push(b'\n');
        }

        let guess = CharsetGuess::of(&invalid_lines);
        Self {
            byte: before.len() as u64,
            line: 1 + before.iter().filter(|byte| **byte == b'\n').count() as u64,
            found: text.get(at).copied().unwrap_or_default(),
            guess,
            is_mixed: lines().any(|line| guess.charset.is_contradicted_by(line)),
        }
    }

    /// Shifts the position by the bytes and lines that precede the inspected text.
    pub fn behind(self, bytes: u64, lines: u64) -> Self {
        Self { byte: self.byte + bytes, line: self.line + lines, ..self }
    }
}

impl fmt::Display for NotUtf8 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { byte, line, found, guess, is_mixed } = self;
        write!(f, "the text is not UTF-8: byte {byte}, in line {line}, is 0x{found:02X}")?;
        if let Some(character) = windows_1252(*found)
            && guess.charset.0.is_single_byte()
        {
            write!(f, " ('{character}' in Windows-1252)")?;
        }

        let charset = guess.charset.iconv_name();
        if *is_mixed || guess.charset == Charset::UTF_8 {
            write!(f, "; correct that line, since the text has UTF-8 elsewhere")
        } else if guess.is_certain {
            write!(
                f,
                "; save it as UTF-8, or convert it from the encoding that it has, as in: iconv -f {charset} -t UTF-8 FILE > NEW"
            )
        } else {
            write!(
                f,
                "; save it as UTF-8. Its encoding may be {charset}, but there is too little text to be sure"
            )
        }
    }
}

impl std::error::Error for NotUtf8 {}

/// Decodes a Windows-1252 byte above 0x7F. Latin-1 is identical from 0xA0 on.
fn windows_1252(byte: u8) -> Option<char> {
    /// The Windows-1252 characters from 0x80; spaces stand for unassigned bytes.
    const CHARS_FROM_0X80: &str = "€ ‚ƒ„…†‡ˆ‰Š‹Œ Ž  ‘’“”•–—˜™š›œ žŸ";
    match byte {
        0x80..0xa0 => {
            CHARS_FROM_0X80.chars().nth(usize::from(byte - 0x80)).filter(|character| *character != ' ')
        }
        0xa0.. => Some(char::from(byte)),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
