//! Reads a local file or an object, sequentially or by range.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, mpsc};

use bytes::Bytes;
use futures_util::TryStreamExt;
use object_store::path::Path as Key;
use object_store::{GetOptions, GetRange, ObjectStore, ObjectStoreExt};

use crate::bucket::{await_result, begin, store, wait};
use crate::metadata::PathMetadata;
use crate::path::is_remote;
use crate::responses::explain;

/// The size of the first range request. It is small for readers that only sample the start of a file. Later
/// requests grow up to [`MAX_RANGE_BYTES`].
const INITIAL_RANGE_BYTES: u64 = 256 << 10;
const MAX_RANGE_BYTES: u64 = 8 << 20;

/// A seekable reader.
pub trait SeekableRead: Read + Seek + Send {}

impl<T: Read + Seek + Send> SeekableRead for T {}

/// Opens a file, and returns it with its metadata.
///
/// # Errors
/// When it is missing or cannot be read.
pub fn open(path: &Path) -> io::Result<(Box<dyn SeekableRead>, PathMetadata)> {
    if is_remote(path) {
        let (object, metadata) = ObjectReader::open(path)?;
        return Ok((Box::new(object), metadata));
    }
    let file = File::open(path)?;
    let metadata = PathMetadata::from_local(&file.metadata()?);
    Ok((Box::new(file), metadata))
}

/// A local file or an object that supports range reads.
#[derive(Debug)]
pub enum RangeFile {
    /// A local file.
    Local(File),
    /// An object, and its ETag when it was opened.
    Remote(Arc<dyn ObjectStore>, Key, Option<String>),
}

impl RangeFile {
    /// Opens a file, and returns it with its metadata.
    ///
    /// # Errors
    /// When it is missing or cannot be read.
    pub fn open(path: &Path) -> io::Result<(Self, PathMetadata)> {
        if !is_remote(path) {
            let file = File::open(path)?;
            let metadata = PathMetadata::from_local(&file.metadata()?);
            return Ok((Self::Local(file), metadata));
        }
        let (object, metadata) = ObjectReader::open(path)?;
        Ok((Self::Remote(object.store, object.key, object.version), metadata))
    }

    /// Reads `length` bytes at the offset `start`.
    ///
    /// # Errors
    /// When the file is too short or cannot be read.
    pub fn read(&self, start: u64, length: usize) -> io::Result<Vec<u8>> {
        match self {
            Self::Local(file) => read_local(file, start, length),
            Self::Remote(..) if length == 0 => Ok(Vec::new()),
            Self::Remote(store, key, version) => {
                let bytes = await_result(&request_range(store, key, version, start..start + length as u64)?)?;
                if bytes.len() == length { Ok(bytes.into()) } else { Err(ErrorKind::UnexpectedEof.into()) }
            }
        }
    }
}

fn read_local(file: &File, start: u64, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    file.read_exact_at(&mut bytes, start)?;
    Ok(bytes)
}

/// Fills `into` with an object's bytes from `offset` on. The response is copied as it arrives, so it needs no
/// buffer of its own.
///
/// # Errors
/// When the object is too short or cannot be read.
pub async fn read_into(
    store: &dyn ObjectStore,
    key: &Key,
    offset: u64,
    mut into: &mut [u8],
) -> io::Result<()> {
    let to_io = |error| io::Error::other(explain(&error));
    let options = GetOptions::default().with_range(Some(offset..offset + into.len() as u64));
    let mut chunks = store.get_opts(key, options).await.map_err(to_io)?.into_stream();
    while let Some(chunk) = chunks.try_next().await.map_err(to_io)? {
        into.write_all(&chunk[..chunk.len().min(into.len())])?;
    }

    if !into.is_empty() {
        return Err(ErrorKind::UnexpectedEof.into());
    }
    Ok(())
}

/// Requests a range of an object, on the condition that its ETag is still `version`.
fn request_range(
    store: &Arc<dyn ObjectStore>,
    key: &Key,
    version: &Option<String>,
    range: std::ops::Range<u64>,
) -> io::Result<mpsc::Receiver<object_store::Result<Bytes>>> {
    let range = Some(GetRange::Bounded(range));
    let options = GetOptions { range, if_match: version.clone(), ..GetOptions::default() };
    let store = store.clone();
    let key = key.clone();
    begin(async move { store.get_opts(&key, options).await?.bytes().await })
}

/// An object that is read in ranges. The next range is prefetched while the current one is consumed.
struct ObjectReader {
    store: Arc<dyn ObjectStore>,
    key: Key,
    length: u64,
    /// The ETag, which detects that the object was replaced during the read.
    version: Option<String>,
    /// The offset of the next read.
    position: u64,
    /// The most recently fetched range, which begins at `start`.
    bytes: Bytes,
    start: u64,
    /// The prefetch of the range after `bytes`.
    prefetch: Option<RangeRequest>,
    next_range_bytes: u64,
}

struct RangeRequest {
    start: u64,
    receiver: mpsc::Receiver<object_store::Result<Bytes>>,
}

impl ObjectReader {
    fn open(path: &Path) -> io::Result<(Self, PathMetadata)> {
        let (store, key) = store(path)?;
        let head_store = store.clone();
        let head_key = key.clone();
        let found = wait(async move { head_store.head(&head_key).await })?;
        let metadata = PathMetadata::from_object_meta(&found);
        let object = Self {
            store,
            key,
            length: found.size,
            version: found.e_tag,
            position: 0,
            bytes: Bytes::new(),
            start: 0,
            prefetch: None,
            next_range_bytes: INITIAL_RANGE_BYTES,
        };
        Ok((object, metadata))
    }

    /// Requests the range at `start`.
    fn request_range(&self, start: u64) -> io::Result<RangeRequest> {
        let end = self.length.min(start + self.next_range_bytes);
        let receiver = request_range(&self.store, &self.key, &self.version, start..end)?;
        Ok(RangeRequest { start, receiver })
    }

    /// The buffered bytes from the current position on.
    fn buffered(&self) -> &[u8] {
        let at = self.position.checked_sub(self.start).and_then(|at| usize::try_from(at).ok());
        at.and_then(|at| self.bytes.get(at..)).unwrap_or_default()
    }

    /// Fetches the range at the current position into the buffer. From the second fetch on, also prefetches
    /// the next range.
    fn fill(&mut self) -> io::Result<()> {
        let range = match self.prefetch.take().filter(|next| next.start == self.position) {
            Some(prefetched) => prefetched,
            None => self.request_range(self.position)?,
        };
        self.bytes = await_result(&range.receiver).map_err(|error| match error.kind() {
            ErrorKind::AlreadyExists => io::Error::other("the object was replaced while it was read"),
            _ => error,
        })?;
        if self.bytes.is_empty() {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        self.start = self.position;
        let buffer_end = self.start + self.bytes.len() as u64;
        // A reader that finishes a range is probably sequential, so grow the next request.
        self.next_range_bytes = (self.next_range_bytes * 4).min(MAX_RANGE_BYTES);
        if buffer_end < self.length && self.next_range_bytes > INITIAL_RANGE_BYTES * 4 {
            self.prefetch = Some(self.request_range(buffer_end)?);
        }
        Ok(())
    }
}

impl Read for ObjectReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if into.is_empty() || self.position >= self.length {
            return Ok(0);
        }
        if self.buffered().is_empty() {
            self.fill()?;
        }
        let rest = self.buffered();
        let read = into.len().min(rest.len());
        into[..read].copy_from_slice(&rest[..read]);
        self.position += read as u64;
        Ok(read)
    }
}

impl Seek for ObjectReader {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(position) => Some(position),
            SeekFrom::End(offset) => self.length.checked_add_signed(offset),
            SeekFrom::Current(offset) => self.position.checked_add_signed(offset),
        };
        self.position = position.ok_or(ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}
