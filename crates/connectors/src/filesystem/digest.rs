//! Records the contents of a file that a job has read, so that a backfill notices an edit anywhere in it.
//!
//! Invariant: a file that cannot be shown to be unchanged counts as edited.

use std::fs::{File, Metadata};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use streamkeeper_files::disk;
use streamkeeper_files::path::is_remote;
use streamkeeper_formats::file::zip;
use xxhash_rust::xxh3::xxh3_64;

use super::version::{FINGERPRINT_BYTES, PrefixChecksum};

/// How many bytes may be read for a checksum alone, without the job having just read them.
pub(super) const CHECKSUM_BUDGET_BYTES: u64 = 1 << 20;

const BUFFER_BYTES: usize = 128 << 10;

/// Identifies the contents of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum FileDigest {
    /// The first `length` bytes of a local file, which may grow, or be copied. While it has the `stamp` with
    /// which the checksum began, verifying it needs no read.
    Checksum { length: u64, crc: u32, stamp: Option<InodeStamp> },
    /// Any write or copy counts as an edit.
    Stamp(InodeStamp),
    /// The hash of an object's ETag.
    Tag(u64),
    /// Matches no file.
    Unknown,
}

/// An inode and its change time, which no program can set back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct InodeStamp {
    inode: u64,
    changed: Duration,
}

impl FileDigest {
    /// The digest of a whole local file, with a checksum if `budget_bytes` pays for it or it has no stamp.
    pub(super) fn of_file(path: &Path, budget_bytes: &mut u64) -> io::Result<Option<Self>> {
        let Some(metadata) = regular_file(path)? else { return Ok(None) };
        if metadata.len() > *budget_bytes
            && let Some(stamp) = inode_stamp(&metadata)
        {
            return Ok(Some(Self::Stamp(stamp)));
        }
        *budget_bytes = budget_bytes.saturating_sub(metadata.len());
        Self::extend(None, path, metadata.len())
    }

    pub(super) fn of_tag(tag: Option<&str>) -> Self {
        // Some stores quote an ETag in a header, but not in a listing.
        tag.map_or(Self::Unknown, |tag| Self::Tag(xxh3_64(tag.trim_matches('"').as_bytes())))
    }

    /// The digest of a file of which only the fingerprint is known.
    pub(super) fn of_fingerprint((length, crc): PrefixChecksum) -> Self {
        if length < FINGERPRINT_BYTES { Self::Checksum { length, crc, stamp: None } } else { Self::Unknown }
    }

    /// Continues the `previous` checksum up to `end` or the file's end. It reads only the new bytes, so it keeps
    /// describing what the job has read, even if the file was edited meanwhile.
    pub(super) fn extend(previous: Option<Self>, path: &Path, end: u64) -> io::Result<Option<Self>> {
        let Some(metadata) = regular_file(path)? else { return Ok(previous) };
        let empty = Self::Checksum { length: 0, crc: 0, stamp: inode_stamp(&metadata) };
        let Self::Checksum { length, crc, stamp } = previous.unwrap_or(empty) else { return Ok(previous) };

        let end = end.min(metadata.len()).max(length);
        Ok(Some(Self::Checksum { length: end, crc: continue_crc(crc, path, length, end)?, stamp }))
    }

    /// Whether the file still has these bytes.
    pub(super) fn matches_file(self, path: &Path) -> io::Result<bool> {
        Ok(match (self, regular_file(path)?) {
            (Self::Checksum { length, crc, stamp }, Some(metadata)) if metadata.len() >= length => {
                let is_untouched = stamp.is_some() && stamp == inode_stamp(&metadata);
                is_untouched || continue_crc(0, path, 0, length)? == crc
            }
            (Self::Stamp(stamp), Some(metadata)) => Some(stamp) == inode_stamp(&metadata),
            (Self::Tag(_), None) => self == Self::of_tag(disk::about(path)?.tag.as_deref()),
            _ => false,
        })
    }
}

fn regular_file(path: &Path) -> io::Result<Option<Metadata>> {
    if is_remote(path) {
        return Ok(None);
    }
    let metadata = std::fs::metadata(zip::stored_at(path))?;
    Ok(metadata.is_file().then_some(metadata))
}

/// `None` while the change is so recent that a coarse clock could give the next write the same time.
#[cfg(unix)]
fn inode_stamp(metadata: &Metadata) -> Option<InodeStamp> {
    use std::os::unix::fs::MetadataExt;

    let nanoseconds = u32::try_from(metadata.ctime_nsec()).ok()?;
    let changed = Duration::new(metadata.ctime().try_into().ok()?, nanoseconds);
    let resolution = Duration::from_millis(if nanoseconds == 0 { 2_000 } else { 20 });
    (UNIX_EPOCH.elapsed().ok()? > changed + resolution)
        .then_some(InodeStamp { inode: metadata.ino(), changed })
}

#[cfg(not(unix))]
fn inode_stamp(_: &Metadata) -> Option<InodeStamp> {
    None
}

/// Extends the CRC-32 of a file's bytes before `start` to those before `end`.
fn continue_crc(crc: u32, path: &Path, start: u64, end: u64) -> io::Result<u32> {
    let mut file = File::open(zip::stored_at(path))?;
    file.seek(SeekFrom::Start(start))?;
    let mut reader = BufReader::with_capacity(BUFFER_BYTES, file.take(end - start));

    let mut hasher = crc32fast::Hasher::new_with_initial(crc);
    loop {
        let bytes = reader.fill_buf()?;
        if bytes.is_empty() {
            return Ok(hasher.finalize());
        }
        hasher.update(bytes);
        let count = bytes.len();
        reader.consume(count);
    }
}
