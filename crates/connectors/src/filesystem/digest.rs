//! Records the contents of a local file that a job has read, so that a backfill notices an edit anywhere in it.

use std::fs::{File, Metadata};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use streamkeeper_files::path::is_remote;
use streamkeeper_formats::file::zip;

/// How many bytes may be read for a checksum alone, without the job having just read them.
pub(super) const CHECKSUM_BUDGET_BYTES: u64 = 1 << 20;

const BUFFER_BYTES: usize = 128 << 10;

/// Identifies the first `length` bytes of a local file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum FileDigest {
    /// The file may grow, or be copied. `changed` is its change time when the checksum began. While that is the same,
    /// verifying the file needs no read.
    Checksum { length: u64, crc: u32, changed: Option<Duration> },
    /// Any write counts as an edit.
    Stamp { length: u64, modified: Option<Duration> },
}

impl FileDigest {
    /// The digest of a whole file, with a checksum if `budget_bytes` pays for it. An object or a pipe has none.
    pub(super) fn of_file(path: &Path, budget_bytes: &mut u64) -> io::Result<Option<Self>> {
        let Some(metadata) = regular_file(path)? else { return Ok(None) };
        let Some(rest) = budget_bytes.checked_sub(metadata.len()) else {
            return Ok(Some(Self::stamp(&metadata)));
        };
        *budget_bytes = rest;
        Self::extend(None, path, metadata.len())
    }

    /// Continues the `previous` checksum up to `end` or the file's end. It reads only the new bytes, so it keeps
    /// describing what the job has read, even if the file was edited meanwhile.
    pub(super) fn extend(previous: Option<Self>, path: &Path, end: u64) -> io::Result<Option<Self>> {
        let Some(metadata) = regular_file(path)? else { return Ok(previous) };
        let empty = Self::Checksum { length: 0, crc: 0, changed: change_time(&metadata) };
        let Self::Checksum { length, crc, changed } = previous.unwrap_or(empty) else { return Ok(previous) };

        let end = end.min(metadata.len()).max(length);
        Ok(Some(Self::Checksum { length: end, crc: continue_crc(crc, path, length, end)?, changed }))
    }

    /// Whether the file still has these bytes. A file that has moved to an object store is not verified.
    pub(super) fn matches_file(self, path: &Path) -> io::Result<bool> {
        let Some(metadata) = regular_file(path)? else { return Ok(is_remote(path)) };
        let Self::Checksum { length, crc, changed } = self else { return Ok(self == Self::stamp(&metadata)) };
        if metadata.len() < length {
            return Ok(false);
        }

        let is_untouched = changed.is_some() && changed == change_time(&metadata);
        Ok(is_untouched || continue_crc(0, path, 0, length)? == crc)
    }

    fn stamp(metadata: &Metadata) -> Self {
        let modified = metadata.modified().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        Self::Stamp { length: metadata.len(), modified }
    }
}

fn regular_file(path: &Path) -> io::Result<Option<Metadata>> {
    if is_remote(path) {
        return Ok(None);
    }
    let metadata = std::fs::metadata(zip::stored_at(path))?;
    Ok(metadata.is_file().then_some(metadata))
}

/// The inode's change time, which no program can set back. `None` while it is so recent that a file system with a
/// coarse clock could give the next write the same one.
#[cfg(unix)]
fn change_time(metadata: &Metadata) -> Option<Duration> {
    use std::os::unix::fs::MetadataExt;

    let nanoseconds = u32::try_from(metadata.ctime_nsec()).ok()?;
    let changed = Duration::new(metadata.ctime().try_into().ok()?, nanoseconds);
    let resolution = Duration::from_millis(if nanoseconds == 0 { 2_000 } else { 20 });
    (UNIX_EPOCH.elapsed().ok()? > changed + resolution).then_some(changed)
}

#[cfg(not(unix))]
fn change_time(_: &Metadata) -> Option<Duration> {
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
