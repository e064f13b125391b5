//! Snapshot compression, selected by the file name's suffix: gzip, or the stream format of snappy-java's
//! `SnappyOutputStream`. The latter is not Snappy's framing format: it has a 16-byte header (magic, version
//! 1, compatible version 1), followed by blocks that are each prefixed with their compressed length.

use std::io::{self, BufReader, BufWriter, Read, Write};

use flate2::read::MultiGzDecoder;
use flate2::write::GzEncoder;

/// How a snapshot is compressed: `snapshot.compression.method`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Compression {
    /// No compression.
    #[default]
    None,
    /// gzip, selected by `gz`.
    Gzip,
    /// snappy-java's stream format, selected by `snappy`.
    Snappy,
}

const SNAPPY_MAGIC: &[u8; 8] = b"\x82SNAPPY\0";
const SNAPPY_VERSIONS: [u8; 8] = [0, 0, 0, 1, 0, 0, 0, 1];
const SNAPPY_BLOCK_BYTES: usize = 32 << 10;
/// Maximum size of a Snappy block. snappy-java allows 512 MiB, but real blocks have a few MiB at most.
const MAX_SNAPPY_BLOCK_BYTES: usize = 64 << 20;
const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b];
const BUFFER_BYTES: usize = 128 << 10;

impl Compression {
    /// The file name suffix for this compression.
    pub fn suffix(self) -> &'static str {
        match self {
            Compression::None => "",
            Compression::Gzip => ".gz",
            Compression::Snappy => ".snappy",
        }
    }

    /// The magic bytes at the start of a file with this compression.
    pub(super) fn magic(self) -> &'static [u8] {
        match self {
            Compression::None => b"ZKSN",
            Compression::Gzip => GZIP_MAGIC,
            Compression::Snappy => SNAPPY_MAGIC,
        }
    }

    /// Wraps `file` in a decompressing reader.
    pub(super) fn reader<'a>(self, file: Box<dyn Read + Send + 'a>) -> Box<dyn Read + Send + 'a> {
        let file = BufReader::with_capacity(BUFFER_BYTES, file);
        match self {
            Compression::None => Box::new(file),
            Compression::Gzip => Box::new(BufReader::with_capacity(BUFFER_BYTES, MultiGzDecoder::new(file))),
            Compression::Snappy => Box::new(SnappyReader {
                file,
                is_past_header: false,
                compressed: Vec::new(),
                uncompressed: Vec::new(),
                position: 0,
            }),
        }
    }
}

/// A compressing writer.
pub(super) enum Compressor<W: Write> {
    None(BufWriter<W>),
    Gzip(Box<BufWriter<GzEncoder<W>>>),
    Snappy(Box<SnappyWriter<W>>),
}

impl<W: Write> Compressor<W> {
    pub(super) fn new(compression: Compression, file: W) -> Self {
        match compression {
            Compression::None => Compressor::None(BufWriter::with_capacity(BUFFER_BYTES, file)),
            Compression::Gzip => Compressor::Gzip(Box::new(BufWriter::with_capacity(
                BUFFER_BYTES,
                GzEncoder::new(file, flate2::Compression::default()),
            ))),
            Compression::Snappy => Compressor::Snappy(Box::new(SnappyWriter {
                file: BufWriter::with_capacity(BUFFER_BYTES, file),
                is_past_header: false,
                uncompressed: Vec::with_capacity(SNAPPY_BLOCK_BYTES),
                compressed: vec![0; snap::raw::max_compress_len(SNAPPY_BLOCK_BYTES)],
                encoder: snap::raw::Encoder::new(),
            })),
        }
    }

    /// Finishes the stream, and returns the underlying writer.
    pub(super) fn finish(self) -> io::Result<W> {
        match self {
            Compressor::None(file) => file.into_inner().map_err(io::IntoInnerError::into_error),
            Compressor::Gzip(file) => (*file).into_inner().map_err(io::IntoInnerError::into_error)?.finish(),
            Compressor::Snappy(mut snappy) => {
                snappy.write_block()?;
                snappy.file.into_inner().map_err(io::IntoInnerError::into_error)
            }
        }
    }
}

impl<W: Write> Write for Compressor<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Compressor::None(file) => file.write(bytes),
            Compressor::Gzip(file) => file.write(bytes),
            Compressor::Snappy(snappy) => snappy.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(super) struct SnappyWriter<W: Write> {
    file: BufWriter<W>,
    is_past_header: bool,
    uncompressed: Vec<u8>,
    compressed: Vec<u8>,
    encoder: snap::raw::Encoder,
}

impl<W: Write> SnappyWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(SNAPPY_BLOCK_BYTES - self.uncompressed.len());
        self.uncompressed.extend_from_slice(&bytes[..taken]);
        if self.uncompressed.len() == SNAPPY_BLOCK_BYTES {
            self.write_block()?;
        }
        Ok(taken)
    }

    fn write_block(&mut self) -> io::Result<()> {
        if !self.is_past_header {
            self.is_past_header = true;
            self.file.write_all(SNAPPY_MAGIC)?;
            self.file.write_all(&SNAPPY_VERSIONS)?;
        }
        if !self.uncompressed.is_empty() {
            let length = self.encoder.compress(&self.uncompressed, &mut self.compressed)?;
            // The cast cannot truncate, because a block is far below 4 GiB.
            self.file.write_all(&(length as u32).to_be_bytes())?;
            self.file.write_all(&self.compressed[..length])?;
            self.uncompressed.clear();
        }
        Ok(())
    }
}

struct SnappyReader<R: Read> {
    file: R,
    is_past_header: bool,
    compressed: Vec<u8>,
    uncompressed: Vec<u8>,
    position: usize,
}

fn invalid_data(what: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.into())
}

impl<R: Read> SnappyReader<R> {
    fn check_versions(&mut self) -> io::Result<()> {
        let mut versions = [0; 8];
        self.file.read_exact(&mut versions)?;
        match versions[4..] {
            // The second number is the minimum version that a reader must support.
            [0, 0, 0, 0 | 1] => Ok(()),
            _ => Err(invalid_data("it uses a newer version of the Snappy stream format")),
        }
    }

    /// Reads and decompresses the next block. Returns false at the end of the stream.
    fn read_block(&mut self) -> io::Result<bool> {
        self.uncompressed.clear();
        self.position = 0;
        if !self.is_past_header {
            let mut magic = [0; 8];
            self.file.read_exact(&mut magic)?;
            if magic != *SNAPPY_MAGIC {
                return Err(invalid_data("it has no Snappy stream header"));
            }
            self.check_versions()?;
            self.is_past_header = true;
        }

        let mut length = [0; 4];
        match super::log_reader::read_up_to(&mut self.file, &mut length)? {
            0 => return Ok(false),
            4 => {}
            _ => return Err(io::ErrorKind::UnexpectedEof.into()),
        }
        if length == SNAPPY_MAGIC[..4] {
            // Skip the header of a concatenated stream.
            self.file.read_exact(&mut [0; 4])?;
            self.check_versions()?;
            return Ok(true);
        }

        let length = u32::from_be_bytes(length) as usize;
        if length > MAX_SNAPPY_BLOCK_BYTES {
            return Err(invalid_data(format!("invalid compressed block length {length}")));
        }
        self.compressed.clear();
        if (&mut self.file).take(length as u64).read_to_end(&mut self.compressed)? < length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        let uncompressed =
            snap::raw::decompress_len(&self.compressed).map_err(|error| invalid_data(error.to_string()))?;
        if uncompressed > MAX_SNAPPY_BLOCK_BYTES {
            return Err(invalid_data(format!("invalid uncompressed block length {uncompressed}")));
        }
        self.uncompressed.resize(uncompressed, 0);
        snap::raw::Decoder::new()
            .decompress(&self.compressed, &mut self.uncompressed)
            .map_err(|error| invalid_data(error.to_string()))?;
        Ok(true)
    }
}

impl<R: Read> Read for SnappyReader<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.position == self.uncompressed.len() {
            if out.is_empty() || !self.read_block()? {
                return Ok(0);
            }
        }
        let length = out.len().min(self.uncompressed.len() - self.position);
        out[..length].copy_from_slice(&self.uncompressed[self.position..self.position + length]);
        self.position += length;
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compression_round_trips() {
        for compression in [Compression::None, Compression::Gzip, Compression::Snappy] {
            for length in [0, 1, SNAPPY_BLOCK_BYTES, 100_000] {
                let uncompressed: Vec<u8> = (0..length).map(|i| (i * i / 7) as u8).collect();
                let mut compressor = Compressor::new(compression, Vec::new());
                compressor.write_all(&uncompressed).unwrap();
                let compressed = compressor.finish().unwrap();
                let mut decompressed = Vec::new();
                compression.reader(Box::new(&*compressed)).read_to_end(&mut decompressed).unwrap();
                assert_eq!(decompressed, uncompressed, "{compression:?} {length}");
                if length > 0 && compression != Compression::None {
                    assert!(compressed.starts_with(compression.magic()));
                    let cut = &compressed[..compressed.len() - 1];
                    assert!(compression.reader(Box::new(cut)).read_to_end(&mut decompressed).is_err());
                }
            }
        }
    }
}
