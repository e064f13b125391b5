//! Writes the transaction log.
//!
//! A file starts with a header (`ZKLG`, version 2, database id), and holds one entry per transaction: the
//! Adler-32 of its bytes as a 64-bit integer, their length, the bytes, and `B`. The rest of the preallocated
//! file is zeros.
//!
//! Transactions for which [`TxnLog::commit`] returned `Ok` survive a power loss. Those for which it returned
//! an error are never made valid by later writes: the file is first truncated after its last good entry, and
//! the next entry starts a new file.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use adler2::Adler32;
use streamkeeper_diagnostics::warn;

use super::disk::{Disk, DiskFile};
use super::error::{Context, Result, StorageError};
use super::names;
use streamkeeper_zk_client::jute::Write;

/// The magic bytes at the start of a transaction log.
pub(super) const MAGIC: &[u8; 4] = b"ZKLG";
/// The version of the transaction log format.
pub(super) const VERSION: i32 = 2;
/// Length of the file's header.
pub(super) const HEADER_BYTES: u64 = 16;
/// The size of an entry's header, which holds the checksum and the length.
pub(super) const ENTRY_HEAD_BYTES: usize = 12;
/// Last byte of an entry.
pub(super) const ENTRY_END: u8 = b'B';
/// Maximum size of a transaction. `jute.maxbuffer` keeps them far below it.
pub(super) const MAX_TXN_BYTES: usize = 256 << 20;
/// The log file is extended when less preallocated space than this remains. ZooKeeper uses the same value.
const PREALLOCATE_AHEAD_BYTES: u64 = 4096;

/// Options for writing the transaction log.
#[derive(Debug, Clone)]
pub struct LogOptions {
    /// `preAllocSize`, in bytes; 0 preallocates nothing.
    pub preallocate_bytes: u64,
    /// `txnLogSizeLimitInKb`, in bytes: the log is rolled when a file exceeds this size.
    pub size_limit_bytes: Option<u64>,
    /// `forceSync`: whether a commit syncs the file.
    pub force_sync: bool,
}

impl Default for LogOptions {
    fn default() -> Self {
        LogOptions { preallocate_bytes: 64 << 20, size_limit_bytes: None, force_sync: true }
    }
}

/// The transaction log, open for writing.
pub struct TxnLog {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    options: LogOptions,
    file: Option<OpenFile>,
    /// A failed commit that is not rolled back yet. Nothing may be written until its file is truncated.
    failed_write: Option<FailedWrite>,
    /// The encoded entries that are appended but not yet committed.
    buffer: Vec<u8>,
    /// The zxid of the first entry in `buffer`.
    first_buffered_zxid: i64,
    /// The zxid of the newest appended transaction, whether or not it is committed.
    last_zxid: i64,
    /// The zxid of the newest committed transaction.
    committed_zxid: i64,
    last_sync: Duration,
    written_bytes: u64,
}

struct OpenFile {
    file: Box<dyn DiskFile>,
    path: PathBuf,
    /// Where the next entry begins.
    end_offset: u64,
    /// The file's length, including preallocated space.
    length: u64,
}

struct FailedWrite {
    path: PathBuf,
    /// The end offset of the file's last valid entry, if it has one.
    good_end: Option<u64>,
}

impl std::fmt::Debug for TxnLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TxnLog")
            .field("dir", &self.dir)
            .field("file", &self.file.as_ref().map(|open| &open.path))
            .field("last_zxid", &self.last_zxid)
            .finish_non_exhaustive()
    }
}

impl TxnLog {
    /// Creates a log in `dir` that continues after the transaction `last_zxid`. The first commit begins a new
    /// file.
    pub fn new(disk: Arc<dyn Disk>, dir: &Path, last_zxid: i64, options: LogOptions) -> Self {
        TxnLog {
            disk,
            dir: dir.into(),
            options,
            file: None,
            failed_write: None,
            buffer: Vec::new(),
            first_buffered_zxid: 0,
            last_zxid,
            committed_zxid: last_zxid,
            last_sync: Duration::ZERO,
            written_bytes: 0,
        }
    }

    /// Buffers an encoded [`LoggedTxn`](crate::txn::LoggedTxn) for the next commit.
    pub fn append(&mut self, zxid: i64, txn: &[u8]) -> Result<()> {
        let bad = |what| Err(StorageError::BadTxn { zxid, what });
        if zxid <= self.last_zxid {
            return bad(format!("0x{:x} was already logged", self.last_zxid));
        }
        if txn.is_empty() || txn.len() > MAX_TXN_BYTES {
            return bad(format!("it has {} bytes, and must have between 1 and {MAX_TXN_BYTES}", txn.len()));
        }

        if self.buffer.is_empty() {
            self.first_buffered_zxid = zxid;
        }

        let mut sum = Adler32::new();
        sum.write_slice(txn);
        self.buffer.long(sum.checksum().into());
        self.buffer.buffer(Some(txn));
        self.buffer.push(ENTRY_END);
        self.last_zxid = zxid;
        Ok(())
    }

    /// Writes and syncs the appended transactions. After an error they are discarded, from the disk too, and
    /// the log remains usable (see [`StorageError::is_disk_full`]).
    pub fn commit(&mut self) -> Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }

        let written = self.roll_back_failed_write().and_then(|()| self.write_buffer());
        self.buffer.clear();
        // Release the memory after a burst of large transactions.
        self.buffer.shrink_to(1 << 20);

        if let Err(error) = written {
            self.last_zxid = self.committed_zxid;
            if let Err(again) = self.roll_back_failed_write() {
                tracing::error!(%again, "cannot roll back a failed write to the transaction log yet");
            }
            return Err(error);
        }

        self.committed_zxid = self.last_zxid;
        let limit = self.options.size_limit_bytes.unwrap_or(u64::MAX);
        if self.file.as_ref().is_some_and(|open| open.end_offset > limit) {
            self.roll()?;
        }
        Ok(())
    }

    /// Commits the appended transactions. Later ones go to a new file.
    pub fn roll(&mut self) -> Result<()> {
        self.commit()?;
        if let Some(mut open) = self.file.take() {
            // Only zeros follow the last entry, so the truncation needs no sync.
            if let Err(error) = open.file.set_len(open.end_offset) {
                warn!(Growth, path = %open.path.display(), %error, "cannot release the preallocated space");
            }
        }
        Ok(())
    }

    /// The zxid of the newest committed transaction.
    pub fn committed_zxid(&self) -> i64 {
        self.committed_zxid
    }

    /// The size of the entries that are appended but not yet committed.
    pub fn buffered_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// The length of the current file, excluding preallocated space.
    pub fn file_bytes(&self) -> u64 {
        self.file.as_ref().map_or(0, |open| open.end_offset)
    }

    /// The duration of the last commit's sync.
    pub fn last_sync(&self) -> Duration {
        self.last_sync
    }

    /// The free space on the log's disk, in bytes.
    pub fn free_space(&self) -> Result<u64> {
        self.disk.free_space(&self.dir).context("query the free space of", &self.dir)
    }

    fn write_buffer(&mut self) -> Result<()> {
        let mut open = match self.file.take() {
            Some(open) => open,
            None => self.create_log_file()?,
        };
        let is_new_file = open.end_offset == HEADER_BYTES;
        let result = self.write_to(&mut open);
        match result {
            Ok(()) => {
                self.file = Some(open);
                Ok(())
            }
            Err(error) => {
                let good_end = (!is_new_file).then_some(open.end_offset);
                self.failed_write = Some(FailedWrite { path: open.path, good_end });
                Err(error)
            }
        }
    }

    /// Creates a log file and writes its header. The directory entry is not synced yet.
    fn create_log_file(&mut self) -> Result<OpenFile> {
        let path = self.dir.join(names::log_name(self.first_buffered_zxid));
        let mut header = Vec::with_capacity(HEADER_BYTES as usize);
        header.extend_from_slice(MAGIC);
        header.int(VERSION);
        header.long(0);
        let mut file = self.disk.create(&path).context("create the transaction log", &path)?;
        if let Err(error) =
            file.write_at(0, &header).context("write the header of the transaction log", &path)
        {
            self.failed_write = Some(FailedWrite { path, good_end: None });
            return Err(error);
        }
        Ok(OpenFile { file, path, end_offset: HEADER_BYTES, length: HEADER_BYTES })
    }

    fn write_to(&mut self, open: &mut OpenFile) -> Result<()> {
        let path = &open.path;
        let end = open.end_offset + self.buffer.len() as u64;

        let length = padded_length(end, open.length, self.options.preallocate_bytes);
        if length > open.length {
            open.file.set_len(length).context("extend the transaction log", path)?;
            open.length = length;
        }

        open.file.write_at(open.end_offset, &self.buffer).context("write to the transaction log", path)?;
        if self.options.force_sync {
            let started = Instant::now();
            open.file.sync_data().context("sync the transaction log", path)?;
            if open.end_offset == HEADER_BYTES {
                self.disk.sync_dir(&self.dir).context("sync the directory", &self.dir)?;
            }
            self.last_sync = started.elapsed();
        }

        self.written_bytes += self.buffer.len() as u64;
        open.end_offset = end;
        open.length = open.length.max(end);
        Ok(())
    }

    /// Removes any data that a failed commit has left on disk.
    fn roll_back_failed_write(&mut self) -> Result<()> {
        if let Some(failed_write) = &self.failed_write {
            truncate_file(&*self.disk, &self.dir, &failed_write.path, failed_write.good_end)?;
            self.failed_write = None;
        }
        Ok(())
    }
}

/// Durably truncates a log after its last valid entry, or removes the log if it has none.
pub(super) fn truncate_file(disk: &dyn Disk, dir: &Path, path: &Path, good_end: Option<u64>) -> Result<()> {
    match good_end {
        Some(end) => {
            let mut file = disk.modify(path).context("open the transaction log", path)?;
            file.set_len(end).context("truncate the transaction log", path)?;
            file.sync_data().context("sync the transaction log", path)
        }
        None => {
            disk.remove(path).context("remove the transaction log", path)?;
            disk.sync_dir(dir).context("sync the directory", dir)
        }
    }
}

/// The new length, including preallocation, of a file of `length` bytes that must hold entries up to `end`.
fn padded_length(end: u64, length: u64, preallocate: u64) -> u64 {
    if preallocate == 0 || end + PREALLOCATE_AHEAD_BYTES < length {
        return length;
    }
    (end + PREALLOCATE_AHEAD_BYTES + 1).next_multiple_of(preallocate)
}
