//! Turns bytes into text. All text input starts here.
//!
//! A byte order mark decides the charset, else the declaration, else the text is UTF-8. Nothing is guessed:
//! any other byte is an error.
//!
//! - [`read`], [`read_file`]: read a whole text, up to a limit
//! - [`Charset`], [`CharsetReader`]: streaming conversion; [`Codec`]: conversion of single values
//! - [`InvalidText`]: the position of an invalid byte
//! - [`base64`]: Base64 encoding and decoding
//! - [`calendar`]: dates and day numbers
//! - [`visible`], [`one_line`]: escape text for terminals and logs

pub mod base64;
pub mod calendar;
mod charset;
mod codec;
mod invalid;
mod spelling;
mod visible;

use std::io::{self, Read};
use std::path::Path;

pub use charset::{Charset, CharsetReader};
pub use codec::Codec;
pub use invalid::InvalidText;
pub use spelling::{did_you_mean, nearest};
pub use visible::{Visible, one_line, visible};

/// Decodes a text that has no declared charset.
///
/// # Errors
/// If the bytes are not valid in the charset of their byte order mark, or else in UTF-8.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    let (charset, bom_len) = Charset::for_bom(bytes).unwrap_or((Charset::UTF_8, 0));
    let text = to_utf8(bytes);
    match InvalidText::find(text.as_slice(), charset, bom_len as u64, 1)? {
        Some(invalid) => {
            Err(io::Error::new(io::ErrorKind::InvalidData, format!("{invalid}; save the file as UTF-8")))
        }
        None => String::from_utf8(text).map_err(io::Error::other),
    }
}

/// Reads a whole text of at most `max_bytes` bytes.
///
/// # Errors
/// If the text cannot be read, exceeds the limit, or cannot be [decoded](decode).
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
    decode(&bytes)
}

/// Reads a whole text file of at most `max_bytes` bytes.
///
/// # Errors
/// As [`read`].
pub fn read_file(path: impl AsRef<Path>, max_bytes: u64) -> io::Result<String> {
    read(std::fs::File::open(path)?, max_bytes)
}

/// Like [`decode`], but leaves the validation to the caller. For formats whose comments may be in any charset.
pub fn to_utf8(bytes: &[u8]) -> Vec<u8> {
    let (charset, bom_len) = Charset::for_bom(bytes).unwrap_or((Charset::UTF_8, 0));
    let mut text = Vec::new();
    charset.transcode(&bytes[bom_len..], &mut text);
    text
}

#[cfg(test)]
mod tests;
