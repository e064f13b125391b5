//! Random access to a file, for formats that are not read sequentially.

use std::io;
use std::path::{Path, PathBuf};

use streamkeeper_files::disk;
use streamkeeper_files::metadata::Kind;
use streamkeeper_files::object::RangeFile;

use super::pipe;

/// A file that is open for range reads.
#[derive(Debug)]
pub(crate) struct RandomAccessFile {
    pub(crate) path: PathBuf,
    pub(crate) length: u64,
    range_file: RangeFile,
}

impl RandomAccessFile {
    /// Opens a file. A pipe is first read to its end.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        if disk::about(path)?.kind != Kind::File {
            let file = pipe::spool_to_file(path)?;
            let length = file.metadata()?.len();
            return Ok(Self { path: path.to_owned(), length, range_file: RangeFile::Local(file) });
        }
        let (file, about) = RangeFile::open(path)?;
        Ok(Self { path: path.to_owned(), length: about.length, range_file: file })
    }

    /// Reads `length` bytes at the offset `start`.
    ///
    /// # Errors
    /// When the read fails, or the range exceeds the file.
    pub(crate) fn read(&self, start: u64, length: usize) -> io::Result<Vec<u8>> {
        if start.checked_add(length as u64).is_none_or(|end| end > self.length) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.range_file.read(start, length)
    }
}
