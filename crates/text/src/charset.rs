//! Converts text in a known charset to UTF-8.
//!
//! Invariant: invalid input yields invalid UTF-8, never a replacement character. So a record that is invalid in
//! any charset fails, is skipped or becomes a dead letter, exactly like one that is invalid in a UTF-8 file.

use std::fmt;
use std::io::{self, BufRead, BufReader, Cursor, Read};

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8, UTF_16BE, UTF_16LE};

/// The number of bytes read at a time.
const CHUNK_BYTES: usize = 64 << 10;
/// The output for an invalid sequence. Its length must not change, because checkpointed positions count it.
const INVALID_SEQUENCE: [u8; 3] = [0xff; 3];

/// The encoding of a text.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Charset(pub(crate) &'static Encoding);

impl Charset {
    /// The default charset.
    pub const UTF_8: Self = Self(UTF_8);

    /// Looks up an encoding by its WHATWG or Java name.
    pub fn named(name: &str) -> Option<Self> {
        let found = Encoding::for_label(name.trim().as_bytes()).or_else(|| for_java_name(name.trim()))?;
        Some(Self(found)).filter(|charset| found.is_ascii_compatible() || charset.is_utf16())
    }

    /// The charset that a text's byte order mark names, and the length of the mark.
    pub fn for_bom(start: &[u8]) -> Option<(Self, usize)> {
        Encoding::for_bom(start).map(|(encoding, length)| (Self(encoding), length))
    }

    /// Whether this is UTF-16, in either byte order.
    pub fn is_utf16(self) -> bool {
        self.0 == UTF_16LE || self.0 == UTF_16BE
    }

    /// Whether a byte is a whole character in every ASCII-compatible charset. Digits and letters can also
    /// continue a character.
    pub fn is_boundary(byte: u8) -> bool {
        byte < b'0'
    }

    /// Appends a whole text, converted to UTF-8. The caller must validate the output.
    pub fn transcode(self, bytes: &[u8], out: &mut Vec<u8>) {
        if self == Self::UTF_8 {
            out.extend_from_slice(bytes);
        } else {
            transcode_chunk(&mut self.0.new_decoder_without_bom_handling(), bytes, true, out);
        }
    }

    /// The encoding's WHATWG name.
    pub fn name(self) -> &'static str {
        self.0.name()
    }
}

impl fmt::Debug for Charset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Looks up a name that only Java and Windows use, such as `MS936` or `EUC_KR`.
fn for_java_name(name: &str) -> Option<&'static Encoding> {
    let name = name.to_ascii_lowercase().replace('_', "-");
    let code_page =
        ["cp", "ms", "windows-", "x-windows-"].iter().find_map(|prefix| name.strip_prefix(prefix));
    let label = match code_page.unwrap_or(&name) {
        "874" | "tis620" => "windows-874",
        "932" => "shift_jis",
        "936" | "euc-cn" => "gbk",
        "949" | "euckr" => "euc-kr",
        "950" => "big5",
        "eucjp" => "euc-jp",
        _ => &name,
    };
    Encoding::for_label(label.as_bytes())
}

fn transcode_chunk(decoder: &mut Decoder, mut bytes: &[u8], is_last: bool, out: &mut Vec<u8>) {
    let mut buffer = [0; 1024];
    loop {
        let (result, read, written) = decoder.decode_to_utf8_without_replacement(bytes, &mut buffer, is_last);
        out.extend_from_slice(&buffer[..written]);
        bytes = &bytes[read..];
        match result {
            DecoderResult::InputEmpty => return,
            DecoderResult::OutputFull => {}
            DecoderResult::Malformed(..) => out.extend(INVALID_SEQUENCE),
        }
    }
}

/// Converts a stream to UTF-8. The caller must validate the output.
pub struct CharsetReader<R> {
    input: BufReader<R>,
    /// `None` after the end of the input.
    decoder: Option<Decoder>,
    text: Cursor<Vec<u8>>,
}

impl<R: Read> CharsetReader<R> {
    /// Creates a reader. `input` must be at the start of the text, after any byte order mark.
    pub fn new(input: R, charset: Charset) -> Self {
        Self {
            input: BufReader::with_capacity(CHUNK_BYTES, input),
            decoder: Some(charset.0.new_decoder_without_bom_handling()),
            text: Cursor::default(),
        }
    }
}

impl<R: Read> Read for CharsetReader<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.text.fill_buf()?.is_empty()
            && let Some(decoder) = &mut self.decoder
        {
            let bytes = self.input.fill_buf()?;
            let length = bytes.len();
            self.text.set_position(0);
            self.text.get_mut().clear();
            transcode_chunk(decoder, bytes, length == 0, self.text.get_mut());

            self.input.consume(length);
            if length == 0 {
                self.decoder = None;
            }
        }
        self.text.read(into)
    }
}
