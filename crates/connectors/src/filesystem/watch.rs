//! Continuous file monitoring: reads files that are added while the job runs.
//!
//! Files are divided by name into **shares**, one per reader at the job's start. A share is an unbounded
//! split. Its reader discovers the share's new files, reads them in sequence, and checkpoints the files seen
//! and the positions in open files.
//!
//! Invariant: a file is identified by its name relative to the table's directory, and each line is read once,
//! including lines appended later ([`tail`](super::tail)). A file that is not line-oriented text must be
//! complete when it gets its name.

use std::collections::{HashMap, HashSet, VecDeque};
use std::path::Path;
use std::time::Duration;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::source::{Poll, SourceReader, Split};
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::warn;
use streamkeeper_formats::file::files::InputFile;
use streamkeeper_formats::file::zip;
use streamkeeper_types::ConnectorError;

use super::digest::{CHECKSUM_BUDGET_BYTES, FileDigest};
use super::reader::{FileReader, FinishedFile};
use super::relocation::root;
use super::rotation::{RotationGuard, check_unlisted, rotated_rest};
use super::shares::{BUNDLE_MAGIC, FileNameHash, FileShare, MAX_TAILS, name_hash, replaced_hash};
use super::source::{FileRange, FileSource, decode_split, encode_split};
use super::tail::{Change, Tail};
use crate::rate_limit::MonotonicTime;

/// Maximum number of files per share. That many name hashes take 160 MB in each checkpoint.
const MAX_FILES: usize = 10_000_000;

/// The reader's state for one [`FileShare`].
struct MonitoredShare {
    share: FileShare,
    /// An index of [`FileShare::known`].
    known: HashSet<FileNameHash>,
    files: FileReader,
    /// When each of the unfinished `files` was found, in the order in which they are read.
    queued_ms: VecDeque<Timestamp>,
    /// Whether the files are read from start to end, so that their checksums need no further disk access.
    has_record_format: bool,
    /// The files that are being read.
    open: HashMap<FileNameHash, ObservedLength>,
    /// The files that were read to their end, each with the time of its last length change.
    tails: HashMap<FileNameHash, (Tail, Timestamp)>,
}

/// A file's length at the last check, and since when it has had that length.
#[derive(Debug, Clone, Copy)]
struct ObservedLength {
    length: Option<u64>,
    since_ms: Timestamp,
}

/// The reader of a monitored table.
pub(super) struct WatchingReader {
    source: FileSource,
    context: OperatorContext,
    interval_ms: i64,
    shares: Vec<MonitoredShare>,
    /// The id of the assigned bundle, and its splits that have not been unpacked yet.
    bundle: Option<(String, VecDeque<Split>)>,
    /// Reads the file ranges that were started before the table was monitored.
    restored_ranges: FileReader,
    /// When to list the files next, in monotonic time.
    next_discovery: Timestamp,
    monotonic_time: MonotonicTime,
    rotation_guard: RotationGuard,
}

impl WatchingReader {
    pub(super) fn new(source: &FileSource, interval: Duration, context: &OperatorContext) -> Self {
        Self {
            source: source.clone(),
            context: context.without_state(),
            interval_ms: i64::try_from(interval.as_millis()).unwrap_or(i64::MAX).max(1),
            shares: Vec::new(),
            bundle: None,
            restored_ranges: FileReader::new(source, context),
            next_discovery: Timestamp::MIN,
            monotonic_time: MonotonicTime::default(),
            rotation_guard: RotationGuard::default(),
        }
    }

    /// Lists the table's files. A listing is not atomic, so it can show a changelog's new file but miss the
    /// changes just before it. In that case the files are listed again, up to the new file.
    fn list_files(&self) -> Result<Vec<InputFile>, ConnectorError> {
        let selection = &self.source.selection;
        let files = selection.list(&self.source.path)?;
        if !selection.is_changelog {
            return Ok(files);
        }
        let Some(last) = files.last() else { return Ok(files) };
        if self.shares.iter().any(|share| share.known.contains(&name_hash(&share.share.root, &last.path))) {
            return Ok(files);
        }

        let mut complete = selection.list(&self.source.path)?;
        if let Some(position) = complete.iter().rposition(|file| file.path == last.path) {
            complete.truncate(position + 1);
        }
        Ok(complete)
    }

    /// Discovers new and changed files.
    fn discover_files(&mut self, now_ms: Timestamp) -> OperatorResult<()> {
        // Postpone discovery while a changelog file is open. It may have grown, and its appended lines must
        // be read before any later file.
        if self.source.selection.is_changelog && self.shares.iter().any(|share| share.files.has_files()) {
            return Ok(());
        }

        let files = match self.list_files() {
            Ok(files) => files,
            // The failure may be transient, so retry at the next interval.
            Err(error) => {
                warn!(Retry, "cannot list new files: {error}");
                return Ok(());
            }
        };
        self.rotation_guard.check(&files)?;
        self.shares.iter_mut().try_for_each(|share| share.add_files(&files, now_ms))
    }

    /// Whether a share must wait, because a replay has an earlier file in another share.
    fn awaits_turn(&self, index: usize) -> bool {
        let waiting = &self.shares[index];
        let is_earlier = |other: &MonitoredShare| {
            other.queued_ms.front().is_some_and(|other_ms| Some(other_ms) < waiting.queued_ms.front())
        };
        waiting.share.order.is_replaying && self.shares.iter().any(is_earlier)
    }

    /// Returns the next batch of any share.
    fn poll_shares(&mut self, now_ms: Timestamp) -> OperatorResult<Poll<RecordBatch>> {
        let mut next = self.monotonic_time.to_clock_time(self.next_discovery);
        let mut index = 0;
        while index < self.shares.len() {
            if self.awaits_turn(index) {
                index += 1;
                continue;
            }

            let share = &mut self.shares[index];
            match share.files.poll(now_ms)? {
                Poll::Batch { batch, .. } => {
                    let split = share.share.id();
                    // Rotate, so that the other shares are polled first next time.
                    self.shares.rotate_left(index + 1);
                    return Ok(Poll::Batch { split, batch });
                }
                Poll::SplitEnd(_) => {
                    share.queued_ms.pop_front();
                    if let Some(ended) = share.files.take_finished_file() {
                        share.on_file_finished(ended);
                    }
                    // The turn may have passed to a share that was skipped.
                    if share.share.order.is_replaying {
                        index = 0;
                    }
                }
                Poll::WaitUntil(until) => {
                    next = next.min(until);
                    index += 1;
                }
                Poll::NeedSplit => index += 1,
            }
        }

        if self.shares.iter().all(|share| share.queued_ms.is_empty()) {
            self.shares.iter_mut().for_each(|share| share.share.order.is_replaying = false);
        }
        Ok(Poll::WaitUntil(next))
    }
}

impl MonitoredShare {
    fn add_files(&mut self, files: &[InputFile], now_ms: Timestamp) -> OperatorResult<()> {
        for file in files {
            let name = name_hash(&self.share.root, &file.path);
            if !self.share.owns(&name) {
                continue;
            }

            let seen = ObservedLength { length: Some(file.length), since_ms: now_ms };
            if self.known.insert(name) {
                if self.known.len() > MAX_FILES {
                    return Err(OperatorError::fatal(format!(
                        "more than {MAX_FILES} files have been seen in {}: move the processed files \
                         away, and start a new job",
                        self.share.root.display()
                    )));
                }
                self.files.add_split(encode_split(&FileRange::whole(file.path.clone()))?)?;
                self.queued_ms.push_back(self.share.record(name, now_ms));
                self.open.insert(name, seen);
            } else if !self.open.contains_key(&name) {
                let ranges = self.check_tailed_file(name, file, files, now_ms)?;
                if ranges.is_empty() {
                    continue;
                }
                for range in ranges {
                    self.files.add_split(encode_split(&range)?)?;
                    self.queued_ms.push_back(now_ms);
                }
                self.share.order.grown_ms.insert(name, now_ms);
                let checked = self.tails.get(&name);
                let checked = checked
                    .map(|(tail, since_ms)| ObservedLength { length: tail.length, since_ms: *since_ms });
                self.open.insert(name, checked.unwrap_or(seen));
            }
        }
        Ok(())
    }

    /// Checks a finished file for changes, and returns the ranges to read. `listed` are all of the table's files.
    fn check_tailed_file(
        &mut self,
        name: FileNameHash,
        file: &InputFile,
        listed: &[InputFile],
        now_ms: Timestamp,
    ) -> OperatorResult<Vec<FileRange>> {
        let path = &file.path;
        let Some((tail, since_ms)) = self.tails.get_mut(&name) else {
            // The read position is unknown, so only track whether the file changes.
            let length = Some(file.length);
            let tail = Tail { position: None, length, version: None, took_rest: false };
            if self.tails.len() < MAX_TAILS {
                self.tails.insert(name, (tail, now_ms));
            }
            return Ok(Vec::new());
        };
        // After a rotation, the writer appends to the old log until it opens the new one.
        if file.length == 0
            && let Ok(Some(rest)) = rotated_rest(path, tail)
        {
            check_unlisted(path, &rest.path, listed)?;
            tail.length = None;
            return Ok(Vec::new());
        }

        let has_partial_line =
            tail.position.zip(tail.length).is_some_and(|(position, length)| position < length);
        let change = tail.current_length(path, file.length).and_then(|length| {
            // Restart the timer if the length has changed, or after a restore, when the last change time is
            // unknown.
            if tail.length != Some(length) || *since_ms == Timestamp::MIN {
                *since_ms = now_ms;
            }
            tail.check(path, length, now_ms.saturating_sub(*since_ms))
        });
        let new_file = match change {
            Ok(Change::None) => return Ok(Vec::new()),
            Ok(Change::Grown(range) | Change::FinalLine(range)) => return Ok(vec![range]),
            Ok(Change::Replaced(range)) => range,
            Ok(Change::NotResumable) => {
                return Err(OperatorError::fatal(format!(
                    "{} has changed since it was read, and cannot be read in part. Move it away, write the new \
                     rows into a new file, and resume the job",
                    path.display()
                )));
            }
            // The file may have just been deleted.
            Err(error) => {
                warn!(Retry, "cannot check {} for changes: {error}", path.display());
                return Ok(Vec::new());
            }
        };

        let rest = rotated_rest(path, tail).map_err(|error| {
            OperatorError::io(format!("cannot look for the rotated {}", path.display()), &error)
        })?;
        match &rest {
            Some(rest) => check_unlisted(path, &rest.path, listed)?,
            None if has_partial_line => {
                return Err(OperatorError::fatal(format!(
                    "{} was replaced before its unterminated last line was read. End each file with a newline. \
                     To continue without that line, rename the new file, and resume the job",
                    path.display()
                )));
            }
            None => tracing::info!("{} was replaced; reading the new file", path.display()),
        }

        if self.known.insert(replaced_hash(name)) {
            self.share.record(replaced_hash(name), now_ms);
        }
        let unread_rest = rest.filter(|rest| rest.end != Some(rest.start));
        Ok(unread_rest.into_iter().chain([new_file]).collect())
    }

    /// Starts tailing a file that was read to its end.
    fn on_file_finished(&mut self, FinishedFile { path, tail }: FinishedFile) {
        let name = name_hash(&self.share.root, &path);
        let Some(ObservedLength { length, since_ms }) = self.open.remove(&name) else { return };
        self.update_digest(&path, tail.position.unwrap_or(u64::MAX));

        self.tails.insert(name, (Tail { length, ..tail }, since_ms));
        if self.tails.len() > 2 * MAX_TAILS {
            let mut tails: Vec<_> = std::mem::take(&mut self.tails).into_iter().collect();
            tails.sort_by_key(|(_, (_, since_ms))| std::cmp::Reverse(*since_ms));
            tails.truncate(MAX_TAILS);
            self.tails = tails.into_iter().collect();
            self.share
                .digests
                .retain(|name, _| self.tails.contains_key(name) || self.open.contains_key(name));
        }
    }

    /// Records the contents of a file that has been read up to `position`.
    fn update_digest(&mut self, path: &Path, position: u64) {
        let name = name_hash(&self.share.root, path);
        let previous = self.share.digests.get(&name).copied();
        let mut budget_bytes = CHECKSUM_BUDGET_BYTES;
        // An archive has many members, each of which would read all of it.
        let digest = match previous {
            _ if self.has_record_format && zip::stored_at(path) == path => {
                FileDigest::extend(previous, path, position)
            }
            None => FileDigest::of_file(path, &mut budget_bytes),
            Some(_) => return,
        };
        match digest {
            Ok(digest) => self.share.digests.extend(digest.map(|digest| (name, digest))),
            // The file may have just been deleted, which a backfill notices too.
            Err(error) => tracing::debug!("cannot compute the checksum of {}: {error}", path.display()),
        }
    }

    fn snapshot(&mut self) -> OperatorResult<Split> {
        let mut open = Vec::new();
        for split in self.files.snapshot()? {
            let range = decode_split(&split)?;
            if let Some(position @ 1..) = range.position {
                self.update_digest(&range.path, position);
            }
            open.push(split.payload);
        }

        let tails = self.tails.iter().map(|(name, (tail, _))| (*name, tail.clone())).collect();
        FileShare { open, tails, ..self.share.clone() }.to_split()
    }
}

impl SourceReader<RecordBatch> for WatchingReader {
    fn add_split(&mut self, split: Split) -> OperatorResult<()> {
        if let Some(bundle) = split.payload.strip_prefix(BUNDLE_MAGIC) {
            let bundle = postcard::from_bytes(bundle);
            let bundle =
                bundle.map_err(|e| OperatorError::fatal(format!("split {} is corrupt: {e}", split.id)))?;
            self.bundle = Some((split.id, bundle));
            return Ok(());
        }

        let Some(mut share) = FileShare::of(&split)? else { return self.restored_ranges.add_split(split) };
        // The rate limit is divided among all shares.
        let context = OperatorContext { parallelism: share.of as usize, ..self.context.clone() };
        let mut files = FileReader::new(&self.source, &context).with_tailing();
        let root = root(&self.source.path);
        let mut known = HashSet::from_iter(share.known.iter().copied());
        let found_ms = match share.order.is_replaying {
            true => HashMap::<_, _>::from_iter(share.arrivals()),
            false => HashMap::new(),
        };
        let mut queued_ms = VecDeque::new();
        let mut open = HashMap::new();
        for payload in std::mem::take(&mut share.open) {
            let range_split = Split { id: split.id.clone(), payload, watermark: split.watermark };
            let mut range = decode_split(&range_split)?;
            // If the table's directory has moved since the checkpoint, look for the file under the new root.
            if let (false, Ok(name)) = (range.path.exists(), range.path.strip_prefix(&share.root)) {
                range.path = root.join(name);
            }
            files.add_split(encode_split(&range)?)?;
            let name = name_hash(&root, &range.path);
            open.insert(name, ObservedLength { length: None, since_ms: Timestamp::MIN });
            let arrival_ms =
                share.order.grown_ms.get(&name).copied().or(found_ms.get(&name).copied().flatten());
            queued_ms.push_back(arrival_ms.unwrap_or_default());

            // The reader reports a file that cannot be read.
            if range.position > Some(0)
                && range.version.is_some_and(|version| matches!(version.is_current(&range.path), Ok(false)))
                && known.insert(replaced_hash(name))
            {
                share.record(replaced_hash(name), 0);
            }
        }

        let tails = std::mem::take(&mut share.tails).into_iter();
        let tails = tails.map(|(name, tail)| (name, (tail, Timestamp::MIN))).collect();
        self.shares.push(MonitoredShare {
            share: FileShare { root, ..share },
            known,
            files,
            queued_ms,
            has_record_format: self.source.scan_config().is_none(),
            open,
            tails,
        });
        self.next_discovery = Timestamp::MIN;
        Ok(())
    }

    fn found(&mut self) -> Option<Split> {
        self.bundle.as_mut().and_then(|(_, splits)| splits.pop_front())
    }

    fn can_pause(&self) -> bool {
        self.shares.iter().all(|share| share.queued_ms.is_empty())
    }

    fn poll(&mut self, now_ms: Timestamp) -> OperatorResult<Poll<RecordBatch>> {
        if let Some((id, _)) = self.bundle.take_if(|(_, splits)| splits.is_empty()) {
            return Ok(Poll::SplitEnd(id));
        }
        let polled = self.restored_ranges.poll(now_ms)?;
        if !matches!(polled, Poll::NeedSplit) || self.shares.is_empty() {
            return Ok(polled);
        }

        let monotonic_ms = self.monotonic_time.observe(now_ms);
        if self.next_discovery <= monotonic_ms {
            self.discover_files(monotonic_ms)?;
            self.next_discovery = monotonic_ms.saturating_add(self.interval_ms);
        }

        self.poll_shares(now_ms)
    }

    fn has_unread(&self, split: &str) -> bool {
        let is_unread_share =
            |watched: &MonitoredShare| watched.share.id() == split && watched.files.has_files();
        self.restored_ranges.has_unread(split) || self.shares.iter().any(is_unread_share)
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        let mut splits = self.restored_ranges.snapshot()?;
        splits.extend(self.bundle.iter().flat_map(|(_, remaining)| remaining).cloned());
        for share in &mut self.shares {
            splits.push(share.snapshot()?);
        }
        Ok(splits)
    }
}

#[cfg(test)]
mod tests;
