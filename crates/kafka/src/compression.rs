//! The compression codecs for record batches: gzip, Snappy, LZ4 and zstd.

use std::cell::Cell;
use std::io::{self, BufRead, Read, Write};

use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use zstd::bulk::Compressor;
use zstd::zstd_safe::DCtx;

use crate::Error;

/// Maximum decompressed size of a batch, many times what a broker accepts.
const MAX_DECOMPRESSED_BYTES: u64 = 256 << 20;
/// The output starts with room for this multiple of the compressed size, so that it rarely grows.
const EXPECTED_RATIO: usize = 4;
/// The magic bytes of the Java client's Snappy framing. Two version numbers follow.
const SNAPPY_MAGIC: &[u8] = b"\x82SNAPPY\0";
const SNAPPY_HEADER_BYTES: usize = 16;
const SNAPPY_BLOCK_BYTES: usize = 32 << 10;
/// A zstd context grows with a frame's window size. A context above this size is not reused.
const MAX_ZSTD_CONTEXT_BYTES: usize = 16 << 20;

// Creating a zstd context costs more than a small batch, so each thread reuses its last one.
thread_local! {
    static ZSTD_COMPRESSOR: Cell<Option<Compressor<'static>>> = const { Cell::new(None) };
    static ZSTD_DECOMPRESSOR: Cell<Option<DCtx<'static>>> = const { Cell::new(None) };
}

/// The value of `compression.type`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Compression {
    /// No compression.
    #[default]
    None,
    /// gzip.
    Gzip,
    /// Snappy.
    Snappy,
    /// LZ4.
    Lz4,
    /// Zstandard.
    Zstd,
}

impl Compression {
    /// Parses a value of `compression.type`.
    pub(crate) fn from_name(name: &str) -> Option<Self> {
        Some(match name {
            "none" => Self::None,
            "gzip" => Self::Gzip,
            "snappy" => Self::Snappy,
            "lz4" => Self::Lz4,
            "zstd" => Self::Zstd,
            _ => return None,
        })
    }

    pub(crate) fn from_attributes(attributes: i16) -> Option<Self> {
        [Self::None, Self::Gzip, Self::Snappy, Self::Lz4, Self::Zstd].get((attributes & 7) as usize).copied()
    }

    pub(crate) fn attributes(self) -> i16 {
        self as i16
    }

    pub(crate) fn compress(self, bytes: &[u8]) -> Result<Vec<u8>, Error> {
        let compressed = match self {
            Self::None => Ok(bytes.to_vec()),
            Self::Gzip => {
                let mut out = GzEncoder::new(Vec::new(), flate2::Compression::default());
                out.write_all(bytes).and_then(|()| out.finish())
            }
            Self::Snappy => compress_snappy(bytes),
            Self::Lz4 => {
                let mut out = lz4_flex::frame::FrameEncoder::new(Vec::new());
                out.write_all(bytes).and_then(|()| out.finish().map_err(io::Error::other))
            }
            Self::Zstd => compress_zstd(bytes),
        };
        compressed.map_err(|e| Error::Malformed(format!("cannot compress records: {e}")))
    }

    pub(crate) fn decompress(self, bytes: &[u8]) -> Result<Vec<u8>, Error> {
        let decompressed = match self {
            Self::None => Ok(bytes.to_vec()),
            Self::Gzip => read_limited(GzDecoder::new(bytes), bytes.len()),
            Self::Snappy => decompress_snappy(bytes),
            Self::Lz4 => decompress_lz4(bytes),
            Self::Zstd => decompress_zstd(bytes),
        };
        decompressed
            .map_err(|e| Error::Malformed(format!("records compressed with {self:?} are corrupt: {e}")))
    }
}

fn check_decompressed_size(bytes: usize) -> io::Result<()> {
    if bytes as u64 > MAX_DECOMPRESSED_BYTES {
        return Err(io::Error::other(format!("a batch has more than {} MiB", MAX_DECOMPRESSED_BYTES >> 20)));
    }
    Ok(())
}

fn read_limited(from: impl Read, compressed_bytes: usize) -> io::Result<Vec<u8>> {
    let mut out = Vec::with_capacity(compressed_bytes * EXPECTED_RATIO);
    from.take(MAX_DECOMPRESSED_BYTES + 1).read_to_end(&mut out)?;
    check_decompressed_size(out.len())?;
    Ok(out)
}

/// Appends whole blocks, because [`read_limited`] would zero the output first.
fn decompress_lz4(bytes: &[u8]) -> io::Result<Vec<u8>> {
    let mut frame = lz4_flex::frame::FrameDecoder::new(bytes);
    let mut out = Vec::with_capacity(bytes.len() * EXPECTED_RATIO);
    loop {
        let block = frame.fill_buf()?;
        let length = block.len();
        if length == 0 {
            return Ok(out);
        }
        check_decompressed_size(out.len() + length)?;
        out.extend_from_slice(block);
        frame.consume(length);
    }
}

fn compress_zstd(bytes: &[u8]) -> io::Result<Vec<u8>> {
    let mut compressor = match ZSTD_COMPRESSOR.take() {
        Some(compressor) => compressor,
        None => Compressor::new(zstd::DEFAULT_COMPRESSION_LEVEL)?,
    };
    let compressed = compressor.compress(bytes)?;
    ZSTD_COMPRESSOR.set(Some(compressor));
    Ok(compressed)
}

/// Decompresses with the thread's cached context. After an error the context is in the middle of a frame, so
/// it is not reused.
fn decompress_zstd(bytes: &[u8]) -> io::Result<Vec<u8>> {
    let mut context = ZSTD_DECOMPRESSOR.take().unwrap_or_default();
    let decompressed = read_limited(zstd::Decoder::with_context(bytes, &mut context), bytes.len())?;
    if context.sizeof() <= MAX_ZSTD_CONTEXT_BYTES {
        ZSTD_DECOMPRESSOR.set(Some(context));
    }
    Ok(decompressed)
}

/// Writes length-prefixed blocks, as the Java client does. Other clients read both this framing and a raw
/// block.
fn compress_snappy(bytes: &[u8]) -> io::Result<Vec<u8>> {
    let mut out = SNAPPY_MAGIC.to_vec();
    out.extend_from_slice(&[0, 0, 0, 1, 0, 0, 0, 1]);
    for block in bytes.chunks(SNAPPY_BLOCK_BYTES) {
        let compressed = snap::raw::Encoder::new().compress_vec(block).map_err(io::Error::other)?;
        out.extend_from_slice(&(compressed.len() as u32).to_be_bytes());
        out.extend_from_slice(&compressed);
    }
    Ok(out)
}

fn decompress_snappy(bytes: &[u8]) -> io::Result<Vec<u8>> {
    if !bytes.starts_with(SNAPPY_MAGIC) {
        return decompress_snappy_block(bytes, 0);
    }
    let mut rest = bytes.get(SNAPPY_HEADER_BYTES..).unwrap_or_default();
    let mut out = Vec::new();
    while let Some((length, tail)) = rest.split_first_chunk::<4>() {
        let length = u32::from_be_bytes(*length) as usize;
        let block = tail.get(..length).ok_or(io::ErrorKind::UnexpectedEof)?;
        out.extend(decompress_snappy_block(block, out.len())?);
        rest = &tail[length..];
    }
    Ok(out)
}

fn decompress_snappy_block(block: &[u8], decompressed_bytes: usize) -> io::Result<Vec<u8>> {
    let length = snap::raw::decompress_len(block).map_err(io::Error::other)?;
    check_decompressed_size(length + decompressed_bytes)?;
    snap::raw::Decoder::new().decompress_vec(block).map_err(io::Error::other)
}
