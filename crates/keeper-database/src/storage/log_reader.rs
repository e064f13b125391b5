//! Reads the transaction log.
//!
//! It yields every committed transaction in order, or an error with the file and offset. Only an uncommitted
//! tail may be dropped: an incomplete entry at the end of the last file, with nothing valid after it. At the
//! end of an earlier file, such a tail may be dropped only if the next file starts with the zxid that the
//! tail would have held. In that case the server crashed during a write, restarted, and reused the zxid.

use std::collections::VecDeque;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use adler2::Adler32;
use streamkeeper_diagnostics::warn;

use super::disk::Disk;
use super::error::{Context, Result, StorageError};
use super::log::{self, ENTRY_END, ENTRY_HEAD_BYTES, HEADER_BYTES, MAGIC, MAX_TXN_BYTES, VERSION};
use super::log_tail::{self, Tail};
use super::names;
use crate::txn::LoggedTxn;
use streamkeeper_zk_client::jute::Reader;

/// The transactions in a directory's logs, in order.
pub struct LogReader {
    disk: Arc<dyn Disk>,
    files: VecDeque<(i64, PathBuf)>,
    file: Option<LogFile>,
    /// Transactions up to this zxid are skipped.
    after_zxid: i64,
    /// Reading stops after this zxid.
    up_to: i64,
    range_end: Option<RangeEnd>,
    /// The entry that was read last.
    entry: Vec<u8>,
    /// The newest zxid that was read.
    last_zxid: i64,
    torn: Vec<TornTail>,
    /// The last file that has entries.
    last_file: Option<PathBuf>,
    /// The number of torn tails that are not yet known to be harmless. The next zxid shows whether a
    /// transaction was lost in them.
    unverified_tails: usize,
    missing_file_after: Option<i64>,
}

/// An incomplete tail of a log, which was never committed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TornTail {
    /// The file.
    pub path: PathBuf,
    /// The end offset of the file's last valid entry, or `None` if it has no valid entry.
    pub good_end: Option<u64>,
    /// Where the tail begins.
    pub offset: u64,
    /// Why the tail is invalid.
    pub what: String,
}

/// The position of the first transaction after the requested range.
#[derive(Debug)]
pub(super) struct RangeEnd {
    /// The first zxid after the range.
    pub(super) zxid: i64,
    /// The file that contains that transaction.
    pub(super) path: PathBuf,
    /// The end offset of the previous entry, or `None` if this entry is the file's first.
    pub(super) good_end: Option<u64>,
    /// All later files, in order.
    pub(super) later_files: Vec<PathBuf>,
}

/// A log that is open for reading.
pub(super) struct LogFile {
    pub(super) path: PathBuf,
    reader: BufReader<Box<dyn Read + Send>>,
    length: u64,
    /// Where the next entry begins.
    pub(super) offset: u64,
    entry_count: u64,
}

/// The result of reading a log's next entry.
pub(super) enum ReadOutcome {
    /// A whole entry is in the buffer.
    Entry,
    /// Zero padding, or the end of the file.
    End,
    /// An invalid entry, with the reason.
    Broken(String),
}

/// Whether zxid `next` directly follows zxid `last`. The first zxid of any later epoch does too.
pub(super) fn is_next_zxid(last: i64, next: i64) -> bool {
    next == last.wrapping_add(1) || next >> 32 > last >> 32 && next & 0xffff_ffff == 1
}

impl std::fmt::Debug for LogReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogReader")
            .field("file", &self.file.as_ref().map(|file| &file.path))
            .field("last_zxid", &self.last_zxid)
            .finish_non_exhaustive()
    }
}

impl LogReader {
    /// Opens the logs in `dir`, to read the transactions after `zxid`.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, zxid: i64) -> Result<Self> {
        LogReader::open_range(disk, dir, zxid, i64::MAX)
    }

    /// Like [`LogReader::open`], but stops after the transaction `up_to`.
    pub(super) fn open_range(disk: Arc<dyn Disk>, dir: &Path, zxid: i64, up_to: i64) -> Result<Self> {
        let files = names::logs_after(names::logs(&*disk, dir)?, zxid).into();
        Ok(LogReader {
            disk,
            files,
            file: None,
            after_zxid: zxid,
            up_to,
            range_end: None,
            entry: Vec::new(),
            last_zxid: i64::MIN,
            torn: Vec::new(),
            last_file: None,
            unverified_tails: 0,
            missing_file_after: None,
        })
    }

    /// Reads the next transaction. Returns `None` at the end.
    #[allow(clippy::should_implement_trait)]
    pub fn next(&mut self) -> Result<Option<LoggedTxn>> {
        while self.range_end.is_none() {
            let Some(file) = &mut self.file else {
                let Some((_, path)) = self.files.pop_front() else { return Ok(None) };
                self.open_file(path)?;
                continue;
            };
            match file.read_entry(&mut self.entry).context("read the transaction log", &file.path)? {
                ReadOutcome::Entry => {
                    if let Some(txn) = self.decode_entry()? {
                        return Ok(Some(txn));
                    }
                }
                ReadOutcome::End => self.finish_file(None)?,
                ReadOutcome::Broken(what) => self.finish_file(Some(what))?,
            }
        }
        Ok(None)
    }

    /// The position of the first transaction after the range. Set once [`LogReader::next`] has returned
    /// `None`.
    pub(super) fn range_end(&self) -> Option<&RangeEnd> {
        self.range_end.as_ref()
    }

    /// The zxid before the first gap that precedes a file. A gap within a file is none: its server skipped zxids.
    pub fn missing_file_after(&self) -> Option<i64> {
        self.missing_file_after
    }

    /// Truncates torn tails, and syncs the entries that were read. A server that was killed between write and
    /// sync leaves entries in the page cache only, and no client may see them before they are durable. Must
    /// be called before anything is written to the directory.
    pub fn repair(&self) -> Result<()> {
        for TornTail { path, good_end, offset, what } in &self.torn {
            warn!(NoEffect,
                path = %path.display(), offset, what,
                "the transaction log ends in an entry that was never committed; truncating it"
            );
            log::truncate_file(&*self.disk, path.parent().unwrap_or(Path::new(".")), path, *good_end)?;
        }
        match &self.last_file {
            Some(path) => make_durable(&*self.disk, path),
            None => Ok(()),
        }
    }

    fn open_file(&mut self, path: PathBuf) -> Result<()> {
        let file = self.file.insert(LogFile::open(&*self.disk, path)?);
        if file.offset == 0 {
            return self.finish_file(Some("it has no header".into()));
        }
        Ok(())
    }

    /// Decodes the entry that was just read. Returns `None` if it is outside the range or a duplicate.
    fn decode_entry(&mut self) -> Result<Option<LoggedTxn>> {
        let Some(file) = &mut self.file else { return Ok(None) };
        let at = file.offset;
        let corrupt = |what| StorageError::DamagedLog { path: file.path.clone(), offset: at, what };
        let txn = LoggedTxn::read(&self.entry)
            .map_err(|error| corrupt(format!("the entry contains no valid transaction: {error}")))?;

        let zxid = txn.header.zxid;
        let is_first = self.last_zxid == i64::MIN;
        if zxid < self.last_zxid {
            let last = self.last_zxid;
            return Err(corrupt(format!("transaction 0x{zxid:x} comes after 0x{last:x}")));
        }

        // Check for gaps from `after_zxid` on: a leader's snapshot may be newer than the preceding logs.
        let last = self.last_zxid.max(self.after_zxid);
        let continues = zxid <= last || is_next_zxid(last, zxid);
        if self.unverified_tails > 0 {
            if let (false, Some(torn)) = (continues, self.torn.last()) {
                return Err(StorageError::DamagedLog {
                    path: torn.path.clone(),
                    offset: torn.offset,
                    what: format!("{}, and later files continue with transaction 0x{zxid:x}", torn.what),
                });
            }
            self.unverified_tails = 0;
        }

        if zxid > self.up_to {
            let good_end = (file.entry_count > 0).then_some(at);
            let later = self.files.drain(..).map(|(_, path)| path).collect();
            if good_end.is_some() {
                self.last_file = Some(file.path.clone());
            }
            self.range_end = Some(RangeEnd { zxid, path: file.path.clone(), good_end, later_files: later });
            return Ok(None);
        }

        if !continues && file.entry_count == 0 {
            self.missing_file_after.get_or_insert(last);
        } else if !continues {
            tracing::info!(path = %file.path.display(), offset = at, "transaction 0x{zxid:x} comes after 0x{last:x}");
        }
        // Skip duplicates, because a ZooKeeper follower may log a transaction twice.
        let is_new = zxid > self.after_zxid && (is_first || zxid > self.last_zxid);
        self.last_zxid = zxid;
        file.advance(&self.entry);
        Ok(is_new.then_some(txn))
    }

    /// Closes a file whose next entry is zeros or invalid. Fails if the rest of the file indicates
    /// corruption.
    fn finish_file(&mut self, broken: Option<String>) -> Result<()> {
        let Some(file) = self.file.take() else { return Ok(()) };
        let LogFile { path, length, offset: at, entry_count: entries, .. } = file;
        if entries > 0 {
            self.last_file = Some(path.clone());
        }
        let tail = log_tail::inspect(&*self.disk, &path, at, length, self.last_zxid)
            .context("read the transaction log", &path)?;
        let what = match (tail, broken) {
            // Zero padding ends the file normally, even if it is shorter than an entry header.
            (Tail::Zeros, _) if at > 0 => return Ok(()),
            (Tail::Zeros, broken) => broken.unwrap_or_default(),
            (Tail::Torn, broken) => broken.unwrap_or_else(|| "there is data after a gap".into()),
            (Tail::Corrupt(found), broken) => {
                let broken = broken.unwrap_or_else(|| "the entry is missing".into());
                let what = format!("{broken}, and {found}");
                return Err(StorageError::DamagedLog { path, offset: at, what });
            }
        };
        self.torn.push(TornTail { path, good_end: (entries > 0).then_some(at), offset: at, what });
        self.unverified_tails += 1;
        Ok(())
    }
}

impl LogFile {
    /// Opens a log. The read offset is 0 if the file has no header yet.
    pub(super) fn open(disk: &dyn Disk, path: PathBuf) -> Result<Self> {
        let length = disk.len(&path).context("find the length of", &path)?;
        let stream = disk.read(&path, 0).context("open the transaction log", &path)?;
        let mut reader = BufReader::with_capacity(128 << 10, stream);

        let mut header = [0; HEADER_BYTES as usize];
        let bytes_read = read_up_to(&mut reader, &mut header).context("read the transaction log", &path)?;
        // After a power loss, a file can have its length but lack all or part of its header.
        if bytes_read < header.len() || is_partial_header(&header) {
            return Ok(LogFile { path, reader, length, offset: 0, entry_count: 0 });
        }

        if !header.starts_with(MAGIC) {
            return Err(StorageError::DamagedLog {
                path,
                offset: 0,
                what: "it does not begin with ZKLG".into(),
            });
        }
        if header[4..8] != VERSION.to_be_bytes() {
            let what = format!("it has an unknown version, {:02x?}", &header[4..8]);
            return Err(StorageError::DamagedLog { path, offset: 4, what });
        }
        Ok(LogFile { path, reader, length, offset: HEADER_BYTES, entry_count: 0 })
    }

    /// Reads the next entry into `bytes`. The caller accepts it with [`LogFile::advance`].
    pub(super) fn read_entry(&mut self, bytes: &mut Vec<u8>) -> io::Result<ReadOutcome> {
        let mut head = [0; ENTRY_HEAD_BYTES];
        let bytes_read = read_up_to(&mut self.reader, &mut head)?;
        if head == [0; ENTRY_HEAD_BYTES] {
            return Ok(ReadOutcome::End);
        }
        if bytes_read < head.len() {
            return Ok(ReadOutcome::Broken("the file ends within an entry".into()));
        }

        let mut fields = Reader::new(&head);
        let (Ok(sum), Ok(length)) = (fields.long(), fields.int()) else {
            return Ok(ReadOutcome::Broken("the file ends within an entry".into()));
        };
        let remaining_bytes = self.length.saturating_sub(self.offset + ENTRY_HEAD_BYTES as u64);
        let length = match usize::try_from(length) {
            Ok(length) if length > 0 && length <= MAX_TXN_BYTES => length,
            _ => return Ok(ReadOutcome::Broken(format!("invalid entry length {length}"))),
        };
        if length as u64 >= remaining_bytes {
            return Ok(ReadOutcome::Broken(format!("an entry of {length} bytes does not fit into the file")));
        }

        bytes.resize(length + 1, 0);
        if read_up_to(&mut self.reader, bytes)? < bytes.len() {
            return Ok(ReadOutcome::Broken("the file ends within an entry".into()));
        }
        if bytes.pop() != Some(ENTRY_END) {
            return Ok(ReadOutcome::Broken("the entry's end marker is missing".into()));
        }
        if checksum(bytes) != sum {
            return Ok(ReadOutcome::Broken("the entry's checksum is wrong".into()));
        }
        Ok(ReadOutcome::Entry)
    }

    /// Accepts the entry that was just read, and advances the offset past it.
    pub(super) fn advance(&mut self, bytes: &[u8]) {
        self.offset += (ENTRY_HEAD_BYTES + bytes.len() + 1) as u64;
        self.entry_count += 1;
    }
}

/// Whether the header is partially written and followed by zeros.
fn is_partial_header(header: &[u8; HEADER_BYTES as usize]) -> bool {
    let whole = [MAGIC.as_slice(), &VERSION.to_be_bytes()].concat();
    let written = header.iter().zip(&whole).take_while(|(found, expected)| found == expected).count();
    written < whole.len() && header[written..].iter().all(|byte| *byte == 0)
}

/// Syncs a file that another process may have written, and its directory.
pub(super) fn make_durable(disk: &dyn Disk, path: &Path) -> Result<()> {
    let mut file = disk.modify(path).context("open for syncing", path)?;
    file.sync_data().context("sync", path)?;
    let dir = path.parent().unwrap_or(Path::new("."));
    disk.sync_dir(dir).context("sync the directory", dir)
}

/// The Adler-32 checksum of a transaction's bytes.
pub(super) fn checksum(bytes: &[u8]) -> i64 {
    let mut sum = Adler32::new();
    sum.write_slice(bytes);
    sum.checksum().into()
}

/// Reads until `buffer` is full or the stream ends. Returns the number of bytes read.
pub(super) fn read_up_to(reader: &mut impl Read, buffer: &mut [u8]) -> io::Result<usize> {
    let mut bytes_read = 0;
    while bytes_read < buffer.len() {
        match reader.read(&mut buffer[bytes_read..]) {
            Ok(0) => break,
            Ok(count) => bytes_read += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(bytes_read)
}
