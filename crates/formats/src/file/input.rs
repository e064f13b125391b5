//! Opens a file as decompressed UTF-8 text, starting at any position.
//!
//! Invariant: a position is the byte offset that the text would have in an uncompressed UTF-8 file, including
//! a byte order mark. So resuming in such a file is a seek; any other file is read from its start.

use std::io::{self, BufRead, BufReader, Cursor, ErrorKind, Read, SeekFrom};
use std::path::Path;

use bzip2::bufread::MultiBzDecoder;
use flate2::bufread::GzDecoder;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_files::disk;
use streamkeeper_files::metadata::Kind;
use streamkeeper_files::object::{self, SeekableRead};
use streamkeeper_text::{Charset, CharsetReader};

use super::files::InputFile;
use super::line_ends::{self, LineEndNormalizer};
use super::ranges::RandomAccessFile;
use super::workbook::is_workbook;
use super::{pipe, workbook, zip};
use crate::file::content::Content;

/// The number of bytes sampled from a pipe.
pub(crate) const PIPE_SAMPLE_BYTES: usize = 2 << 20;
/// Maximum decompressed size of a pipe's sample.
const MAX_PIPE_TEXT_BYTES: usize = 16 * PIPE_SAMPLE_BYTES;
/// The number of leading bytes that hold a byte order mark, or the magic number of a file format.
const START_BYTES: usize = 4;
/// The length of the longest magic number of a compressed stream, which is bzip2's.
const MAGIC_BYTES: usize = 10;

/// A file's compression, derived from its extension.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Compression {
    None,
    Gzip,
    Zstd,
    Bzip2,
    Zip,
}

/// Decompresses zstd frames from memory, incrementally.
///
/// # Errors
/// When the decoder cannot be allocated.
pub fn zstd_reader(frames: &[u8]) -> io::Result<impl Read> {
    zstd::stream::read::Decoder::with_buffer(frames)
}

impl Compression {
    /// Detects a file's compression from its name.
    ///
    /// # Errors
    /// When the compression format is unsupported.
    pub fn of(path: &Path) -> OperatorResult<Self> {
        if zip::is_archive_member(path) {
            return Ok(Self::Zip);
        }
        let extension = path.extension().and_then(|e| e.to_str()).map(str::to_ascii_lowercase);
        match extension.as_deref() {
            Some("gz" | "gzip") => Ok(Self::Gzip),
            Some("zst" | "zstd") => Ok(Self::Zstd),
            Some("bz2") => Ok(Self::Bzip2),
            Some("zip") => Ok(Self::Zip),
            Some(other @ ("xz" | "deflate")) => Err(OperatorError::fatal(format!(
                "{}: files compressed as .{other} are not supported; use .gz, .zst, .bz2, .zip or plain files",
                path.display()
            ))),
            _ => Ok(Self::None),
        }
    }

    /// Detects the compression of a stream that has no file name, from its magic number.
    fn detect(start: &[u8]) -> Self {
        match start {
            [0x1f, 0x8b, ..] => Self::Gzip,
            [0x28, 0xb5, 0x2f, 0xfd, ..] => Self::Zstd,
            [b'B', b'Z', b'h', b'1'..=b'9', block @ ..] if block.starts_with(b"1AY&SY") => Self::Bzip2,
            _ => Self::None,
        }
    }

    /// Decompresses all concatenated members of a stream. A ZIP archive is not a stream: see [`zip::open`].
    fn decompress(self, stored: impl Read + Send + 'static) -> io::Result<Box<dyn Read + Send>> {
        let stored = BufReader::with_capacity(64 << 10, stored);
        Ok(match self {
            Self::Gzip => Box::new(Gunzip::new(stored)),
            Self::Zstd => Box::new(zstd::stream::read::Decoder::with_buffer(stored)?),
            Self::Bzip2 => Box::new(MultiBzDecoder::new(stored)),
            Self::None | Self::Zip => Box::new(stored),
        })
    }
}

/// A file that is being read.
pub struct Input {
    pub text: Box<dyn Read + Send>,
    /// The offset of the next read.
    pub position: u64,
    /// Whether the position is at the first character.
    pub at_start: bool,
    /// The text is the file's raw bytes, so appending to the file appends to the text.
    pub is_plain: bool,
    /// The ETag, if the file is in an object store.
    pub tag: Option<String>,
    /// The charset that the file's byte order mark names.
    bom_charset: Option<Charset>,
}

/// Opens a file at a position in its text.
///
/// # Errors
/// When the file cannot be read, is not text, or ends before `position`.
pub fn open(path: &Path, position: u64, content: Content) -> OperatorResult<Input> {
    open_lines_at(path, position, content).map_err(|e| match e.kind() {
        ErrorKind::UnexpectedEof if position > 0 => OperatorError::fatal(format!(
            "{} is shorter than the {position} bytes that had been read when the checkpoint was \
             taken: it was replaced or truncated; start without the checkpoint to read it again",
            path.display()
        )),
        _ => OperatorError::io(format!("cannot read {}", path.display()), &e),
    })
}

/// The first bytes of a file's text, and whether they are the whole text.
///
/// # Errors
/// As [`open`].
pub fn first_bytes(path: &Path, max_bytes: usize, content: Content) -> OperatorResult<(Vec<u8>, bool)> {
    let failed = |e: io::Error| OperatorError::io(format!("cannot read {}", path.display()), &e);
    if disk::about(zip::stored_at(path)).map_err(failed)?.kind != Kind::File {
        let (first, is_complete) = pipe::peek(path, max_bytes).map_err(failed)?;
        let is_compressed = Compression::detect(&first) != Compression::None;
        let text = decode_stream(Box::new(Cursor::new(first)), content).map_err(failed)?;
        let mut bytes = Vec::new();
        let read = text.take(MAX_PIPE_TEXT_BYTES as u64).read_to_end(&mut bytes);
        // Ignore the read error of a truncated sample: the prefix of a compressed stream ends within a block.
        return if is_compressed && !is_complete || bytes.len() == MAX_PIPE_TEXT_BYTES {
            Ok((bytes, false))
        } else {
            read.map_err(failed).map(|_| (bytes, is_complete))
        };
    }
    let mut bytes = Vec::new();
    open(path, 0, content)?.text.take(max_bytes as u64).read_to_end(&mut bytes).map_err(failed)?;
    let whole = bytes.len() < max_bytes;
    Ok((bytes, whole))
}

/// The charset that a file's byte order mark names. `None` also for a pipe or an unreadable file.
pub fn bom_charset(path: &Path) -> Option<Charset> {
    if disk::about(zip::stored_at(path)).ok()?.kind != Kind::File {
        return None;
    }
    open_at(path, 0, Content::Text(Charset::UTF_8)).ok()?.bom_charset
}

/// The first four raw bytes of a file, which identify some formats. `None` if the file is shorter or
/// unreadable.
pub(crate) fn read_magic(path: &Path) -> Option<[u8; 4]> {
    let prefix = match disk::about(path).ok()? {
        about if about.kind != Kind::File => pipe::peek(path, PIPE_SAMPLE_BYTES).ok()?.0,
        about if about.length >= 4 => RandomAccessFile::open(path).ok()?.read(0, 4).ok()?,
        _ => return None,
    };
    prefix.first_chunk().copied()
}

/// The complete lines in the last `max_bytes` bytes of a file. Empty if they cannot be reached without
/// reading the whole file.
pub(crate) fn last_bytes(file: &InputFile, max_bytes: usize, charset: Charset) -> Vec<u8> {
    // Skip pipes, which are listed with length 0 and can be read only once.
    let is_plain = file.length > 0
        && matches!(Compression::of(&file.path), Ok(Compression::None))
        && !is_workbook(&file.path);
    if !is_plain {
        return Vec::new();
    }
    // An even offset is at a UTF-16 code unit.
    let offset = file.length.saturating_sub(max_bytes as u64).next_multiple_of(2);
    let read = || RandomAccessFile::open(&file.path).ok()?.read(offset, (file.length - offset) as usize).ok();

    let mut text = Vec::new();
    bom_charset(&file.path).unwrap_or(charset).transcode(&read().unwrap_or_default(), &mut text);
    text.drain(..memchr::memchr(b'\n', &text).map_or(text.len(), |end| end + 1));
    text
}

/// A file's decompressed bytes.
enum DecompressedInput {
    /// An uncompressed, seekable file.
    Plain(Box<dyn SeekableRead>),
    Compressed(Box<dyn Read + Send>),
}

impl Read for DecompressedInput {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(file) => file.read(into),
            Self::Compressed(bytes) => bytes.read(into),
        }
    }
}

/// Like [`open_at`], but also converts CR-only line ends if `content` is [`Content::Lines`].
fn open_lines_at(path: &Path, position: u64, content: Content) -> io::Result<Input> {
    let input = open_at(path, position, content)?;
    if !matches!(content, Content::Lines(_)) {
        return Ok(input);
    }
    let mut start = Vec::new();
    open_at(path, 0, content)?.text.take(line_ends::SAMPLE_BYTES).read_to_end(&mut start)?;
    Ok(match line_ends::has_cr_line_ends(&start) {
        Some(true) => Input {
            text: Box::new(LineEndNormalizer { text: input.text, has_cr_line_ends: Some(true) }),
            ..input
        },
        _ => input,
    })
}

fn open_at(path: &Path, position: u64, content: Content) -> io::Result<Input> {
    let (file, about) = object::open(zip::stored_at(path))?;
    let mut stored = match Compression::of(path).map_err(io::Error::other)? {
        Compression::None => DecompressedInput::Plain(file),
        Compression::Zip => DecompressedInput::Compressed(zip::open(file, path)?),
        compression => DecompressedInput::Compressed(compression.decompress(file)?),
    };

    let mut start = Vec::with_capacity(START_BYTES);
    (&mut stored).take(START_BYTES as u64).read_to_end(&mut start)?;
    if content != Content::Bytes && is_workbook(path) && is_stored_as_workbook(&start) {
        let mut text = workbook::open(path, content.sheet())?;
        let skipped = io::copy(&mut (&mut text).take(position), &mut io::sink())?;
        if skipped < position {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        return Ok(Input {
            text,
            position,
            at_start: position == 0,
            is_plain: false,
            tag: about.tag,
            bom_charset: None,
        });
    }

    let (charset, mark) = select_charset(&start, content)?;
    let bom_charset = (mark > 0).then_some(charset);
    let is_utf8 = charset == Charset::UTF_8;
    let first = if is_utf8 { mark as u64 } else { 0 };
    let position = position.max(first);
    let at_start = position == first;
    if let DecompressedInput::Plain(file) = &mut stored
        && is_utf8
        && about.kind == Kind::File
    {
        if about.length < position {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        file.seek(SeekFrom::Start(position))?;
        return Ok(Input {
            text: Box::new(stored),
            position,
            at_start,
            is_plain: true,
            tag: about.tag,
            bom_charset,
        });
    }

    let mut text = utf8_reader(Cursor::new(start.split_off(mark)).chain(stored), charset);
    let skipped = io::copy(&mut (&mut text).take(position - first), &mut io::sink())?;
    if skipped < position - first {
        return Err(ErrorKind::UnexpectedEof.into());
    }
    Ok(Input { text, position, at_start, is_plain: false, tag: about.tag, bom_charset })
}

/// Whether a file starts like a workbook. Some programs save text files with a workbook extension.
fn is_stored_as_workbook(start: &[u8]) -> bool {
    start.starts_with(b"PK\x03\x04") || start.starts_with(&[0xd0, 0xcf, 0x11, 0xe0])
}

/// The charset of a file that has these first bytes, and the length of its byte order mark.
fn select_charset(start: &[u8], content: Content) -> io::Result<(Charset, usize)> {
    let Some(declared) = content.charset() else { return Ok((Charset::UTF_8, 0)) };
    check_text(start)?;
    Ok(Charset::for_bom(start).unwrap_or((declared, 0)))
}

fn utf8_reader(bytes: impl Read + Send + 'static, charset: Charset) -> Box<dyn Read + Send> {
    if charset == Charset::UTF_8 { Box::new(bytes) } else { Box::new(CharsetReader::new(bytes, charset)) }
}

/// Decodes a non-seekable stream as text. Its compression is detected from its first bytes.
pub(super) fn decode_stream(
    mut bytes: Box<dyn Read + Send>,
    content: Content,
) -> io::Result<Box<dyn Read + Send>> {
    let mut start = Vec::with_capacity(START_BYTES);
    (&mut bytes).take(START_BYTES as u64).read_to_end(&mut start)?;
    if content != Content::Bytes && start.starts_with(b"BZh") {
        (&mut bytes).take((MAGIC_BYTES - START_BYTES) as u64).read_to_end(&mut start)?;
    }

    let compression = Compression::detect(&start);
    if content != Content::Bytes && compression != Compression::None {
        bytes = compression.decompress(Cursor::new(start).chain(bytes))?;
        start = Vec::with_capacity(START_BYTES);
        (&mut bytes).take(START_BYTES as u64).read_to_end(&mut start)?;
    }

    let (charset, mark) = select_charset(&start, content)?;
    let text = utf8_reader(Cursor::new(start.split_off(mark)).chain(bytes), charset);
    Ok(if matches!(content, Content::Lines(_)) {
        Box::new(LineEndNormalizer { text, has_cr_line_ends: None })
    } else {
        text
    })
}

/// Rejects, by their magic bytes, file formats that are easily mistaken for text.
fn check_text(start: &[u8]) -> io::Result<()> {
    let reason = match start {
        [0x1f, 0x8b, ..] => "it is compressed with gzip: its name must end in .gz",
        [0x28, 0xb5, 0x2f, 0xfd] => "it is compressed with zstd: its name must end in .zst",
        b"Obj\x01" => "it is an Avro file: the table's 'format' has to be 'avro'",
        b"PK\x03\x04" => {
            "it is a ZIP archive, as workbooks are: its name must end in .zip, or in .xlsx or .ods"
        }
        [0xd0, 0xcf, 0x11, 0xe0] => "it is a workbook: its name must end in .xls",
        b"ARRO" => "it is an Arrow file: the table's 'format' has to be 'arrow'",
        b"PAR1" => "it is a Parquet file: the table's 'format' has to be 'parquet'",
        _ => return Ok(()),
    };
    Err(io::Error::new(ErrorKind::InvalidData, reason))
}

/// Reads all members of a gzip file in sequence. Each may be followed by zero padding, as on disks and tapes.
struct Gunzip<R> {
    /// The decoder of the current member; `None` at the end of the file.
    member: Option<GzDecoder<R>>,
}

impl<R: BufRead> Gunzip<R> {
    fn new(file: R) -> Self {
        Self { member: Some(GzDecoder::new(file)) }
    }
}

impl<R: BufRead> Read for Gunzip<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while let Some(member) = &mut self.member {
            let read = member.read(into)?;
            if read > 0 || into.is_empty() {
                return Ok(read);
            }
            self.member = match self.member.take().map(GzDecoder::into_inner) {
                Some(mut file) => skip_zeros(&mut file)?.then(|| GzDecoder::new(file)),
                None => None,
            };
        }
        Ok(0)
    }
}

/// Skips zero padding, and returns whether more data follows.
fn skip_zeros(file: &mut impl BufRead) -> io::Result<bool> {
    loop {
        let bytes = file.fill_buf()?;
        if bytes.is_empty() {
            return Ok(false);
        }
        let zeros = bytes.iter().position(|byte| *byte != 0);
        let skipped = zeros.unwrap_or(bytes.len());
        file.consume(skipped);
        if zeros.is_some() {
            return Ok(true);
        }
    }
}
