//! Reads a Parquet column chunk with a few large reads.

use std::io::{self, Read};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use parquet::errors::Result;
use parquet::file::reader::{ChunkReader, Length};

use crate::file::ranges::RandomAccessFile;

/// Maximum size of one read.
const MAX_READ_BYTES: u64 = 1 << 20;

/// The byte range of a column chunk.
#[derive(Clone)]
pub(super) struct Chunk {
    file: Arc<RandomAccessFile>,
    end: u64,
    /// The offset and the bytes of the last read.
    last_read: Arc<Mutex<(u64, Bytes)>>,
}

impl Chunk {
    pub(super) fn new(file: Arc<RandomAccessFile>, end: u64) -> Self {
        let end = end.min(file.length);
        Self { file, end, last_read: Arc::default() }
    }

    /// Reads at least `length` bytes at `start`, if that many remain.
    fn read_at(&self, start: u64, length: usize) -> io::Result<Bytes> {
        let mut last_read = self.last_read.lock();
        let (cached_start, bytes) = &*last_read;
        let skipped = start.checked_sub(*cached_start).and_then(|skipped| usize::try_from(skipped).ok());
        if let Some(offset) = skipped.filter(|skipped| *skipped < bytes.len())
            && (bytes.len() - offset >= length || cached_start + bytes.len() as u64 == self.end)
        {
            return Ok(bytes.slice(offset..));
        }
        let wanted = (length as u64).max(MAX_READ_BYTES).min(self.end.saturating_sub(start));
        let bytes = Bytes::from(self.file.read(start, wanted as usize)?);
        *last_read = (start, bytes.clone());
        Ok(bytes)
    }
}

impl Length for Chunk {
    fn len(&self) -> u64 {
        self.end
    }
}

impl ChunkReader for Chunk {
    type T = ChunkRead;

    fn get_read(&self, start: u64) -> Result<ChunkRead> {
        Ok(ChunkRead { chunk: self.clone(), at: start })
    }

    fn get_bytes(&self, start: u64, length: usize) -> Result<Bytes> {
        let mut bytes = self.read_at(start, length)?;
        if bytes.len() < length {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        bytes.truncate(length);
        Ok(bytes)
    }
}

/// A reader that starts at an offset in a chunk.
pub(super) struct ChunkRead {
    chunk: Chunk,
    at: u64,
}

impl Read for ChunkRead {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if into.is_empty() || self.at >= self.chunk.end {
            return Ok(0);
        }
        let bytes = self.chunk.read_at(self.at, 1)?;
        let read = bytes.len().min(into.len());
        into[..read].copy_from_slice(&bytes[..read]);
        self.at += read as u64;
        Ok(read)
    }
}
