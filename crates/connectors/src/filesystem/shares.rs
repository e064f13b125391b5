//! Divides the files of a monitored table into shares: disjoint subsets by name hash, one per reader at the
//! job's start. Each share is an unbounded split.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::api::source::{Assignment, Split, SplitEnumerator};
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use xxhash_rust::xxh3::xxh3_128;

use super::digest::FileDigest;
use super::relocation::root;
use super::source::{FileRange, encode_split};
use super::tail::Tail;

/// The magic bytes at the start of a share's payload.
const MAGIC: &[u8] = b"share2";
/// The magic bytes of earlier builds, which did not tail files.
const MAGIC_V1: &[u8] = b"share1";
/// The magic bytes before the digests of a share.
const DIGESTS_MAGIC: [u8; 8] = *b"digests2";
/// The magic bytes before the [`ArrivalOrder`] of a share.
const ORDER_MAGIC: [u8; 8] = *b"arrival1";

/// Maximum number of tailed files per share. The most recently changed are kept.
pub(super) const MAX_TAILS: usize = 100_000;

/// Identifies a file by a hash of its name.
pub(super) type FileNameHash = [u8; 16];

/// The checkpointed state of a share: the subset of a monitored table's files that one reader handles.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct FileShare {
    /// The zero-based index of this share.
    pub(super) number: u32,
    /// The total number of shares.
    pub(super) of: u32,
    /// The table's directory, to which file names are relative.
    pub(super) root: PathBuf,
    /// All files in the order in which they were found, and a [`replaced_hash`] for each one that was overwritten.
    pub(super) known: Vec<FileNameHash>,
    /// The unfinished files, as split payloads.
    pub(super) open: Vec<Vec<u8>>,
    /// The files that were read to their end.
    pub(super) tails: Vec<(FileNameHash, Tail)>,
    /// The digests of the files in `open` and `tails`. They follow the other fields in a payload, where earlier releases
    /// ignore them.
    #[serde(skip)]
    pub(super) digests: HashMap<FileNameHash, FileDigest>,
    /// When the files arrived. It follows the digests in a payload.
    #[serde(skip)]
    pub(super) order: ArrivalOrder,
}

/// When a share's files arrived, so that a backfill can [repeat their order](super::replay).
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct ArrivalOrder {
    /// When each of the last entries of [`FileShare::known`] was found, in ascending order. The entries before them
    /// stem from release 0.3.0 or earlier, and are in no order.
    pub(super) found_ms: Vec<Timestamp>,
    /// When lines were last appended to a file that had been read to its end.
    pub(super) grown_ms: BTreeMap<FileNameHash, Timestamp>,
    /// Whether a backfill is still catching up. One reader then reads all shares, in the order of `found_ms`.
    pub(super) is_replaying: bool,
}

/// The state of a share, as stored by earlier builds.
#[derive(Serialize, Deserialize)]
struct FileShareV1 {
    number: u32,
    of: u32,
    root: PathBuf,
    known: Vec<FileNameHash>,
    open: Vec<FileRangeV1>,
}

#[derive(Serialize, Deserialize)]
struct FileRangeV1 {
    path: PathBuf,
    start: u64,
    end: Option<u64>,
    position: Option<u64>,
}

impl FileShareV1 {
    fn upgrade(self) -> OperatorResult<FileShare> {
        let Self { number, of, root, known, open } = self;
        let range = |FileRangeV1 { path, start, end, position }| {
            let range = FileRange { path, start, end, position, version: None, is_transcoded: false };
            encode_split(&range).map(|split| split.payload)
        };
        let open = open.into_iter().map(range).collect::<OperatorResult<_>>()?;
        Ok(FileShare { number, of, root, known, open, ..FileShare::default() })
    }
}

pub(super) fn name_hash(root: &Path, path: &Path) -> FileNameHash {
    let name = path.strip_prefix(root).unwrap_or(path);
    xxh3_128(name.as_os_str().as_encoded_bytes()).to_le_bytes()
}

/// Stands for the earlier contents of an overwritten file. No file has this hash, so they count as deleted.
pub(super) fn replaced_hash(name: FileNameHash) -> FileNameHash {
    name.map(|byte| !byte)
}

impl FileShare {
    /// Creates the initial shares of a monitored table. `known` lists the files that were already read.
    pub(super) fn initial_splits(
        path: &Path,
        readers: usize,
        known: &[(PathBuf, FileDigest)],
    ) -> OperatorResult<Vec<Split>> {
        let root = root(path);
        let of = u32::try_from(readers.max(1)).unwrap_or(u32::MAX);
        let share = |number| {
            let mut share = Self { number, of, root: root.clone(), ..Self::default() };
            // A bounded read takes the files in the order of their names.
            for (position, (path, digest)) in (0..).zip(known) {
                let name = name_hash(&root, path);
                if share.owns(&name) {
                    share.record(name, position);
                    share.digests.insert(name, *digest);
                }
            }
            share.to_split()
        };
        (0..of).map(share).collect()
    }

    /// Appends a file to `known`. Returns the stored time, which never decreases, even if the clock does.
    pub(super) fn record(&mut self, name: FileNameHash, found_ms: Timestamp) -> Timestamp {
        let found_ms = self.order.found_ms.last().map_or(found_ms, |last| found_ms.max(*last));
        self.known.push(name);
        self.order.found_ms.push(found_ms);
        found_ms
    }

    /// The entries of `known`, each with the time at which it was found, unless the state lacks that.
    pub(super) fn arrivals(&self) -> impl Iterator<Item = (FileNameHash, Option<Timestamp>)> {
        let unordered_count = self.known.len().saturating_sub(self.order.found_ms.len());
        let times =
            std::iter::repeat_n(None, unordered_count).chain(self.order.found_ms.iter().copied().map(Some));
        self.known.iter().copied().zip(times)
    }

    pub(super) fn owns(&self, name: &FileNameHash) -> bool {
        u128::from_le_bytes(*name) % u128::from(self.of) == u128::from(self.number)
    }

    pub(super) fn id(&self) -> String {
        format!("files {} of {}", self.number + 1, self.of)
    }

    pub(super) fn to_split(&self) -> OperatorResult<Split> {
        let parts = (self, DIGESTS_MAGIC, &self.digests, ORDER_MAGIC, &self.order);
        let mut payload = MAGIC.to_vec();
        postcard::to_extend(&parts, &mut payload).map_err(|e| {
            OperatorError::fatal(format!("cannot serialize the list of processed files: {e}"))
        })?;
        Ok(Split { id: self.id(), payload, watermark: MIN_WATERMARK })
    }

    /// Decodes a share. Returns `None` if the split is a file range instead.
    pub(super) fn of(split: &Split) -> OperatorResult<Option<Self>> {
        let corrupt = |e| OperatorError::fatal(format!("split {} is corrupt: {e}", split.id));
        if let Some(payload) = split.payload.strip_prefix(MAGIC_V1) {
            let share: FileShareV1 = postcard::from_bytes(payload).map_err(corrupt)?;
            return share.upgrade().map(Some);
        }
        let Some(payload) = split.payload.strip_prefix(MAGIC) else { return Ok(None) };
        let (mut share, mut rest): (Self, _) = postcard::take_from_bytes(payload).map_err(corrupt)?;
        if let Some(digests) = rest.strip_prefix(&DIGESTS_MAGIC) {
            (share.digests, rest) = postcard::take_from_bytes(digests).map_err(corrupt)?;
        }
        if let Some(order) = rest.strip_prefix(&ORDER_MAGIC) {
            share.order = postcard::from_bytes(order).map_err(corrupt)?;
        }
        Ok(Some(share))
    }
}

/// The magic bytes at the start of a payload that bundles several splits.
pub(super) const BUNDLE_MAGIC: &[u8] = b"several1";

/// Assigns shares, and the file ranges that were started before the table was monitored. A reader with a
/// share never requests another split, so each reader gets all its splits in one bundle.
pub(super) struct ShareEnumerator {
    /// The unassigned splits of each reader. A split always maps to the same reader, except in a replay.
    splits: Vec<Vec<Split>>,
}

impl ShareEnumerator {
    pub(super) fn new(readers: usize, splits: Vec<Split>) -> Self {
        let mut enumerator = Self { splits: vec![Vec::new(); readers.max(1)] };
        enumerator.add_splits_back(splits);
        enumerator
    }

    fn add(&mut self, split: Split) {
        if let Some(bundle) = split.payload.strip_prefix(BUNDLE_MAGIC) {
            match postcard::from_bytes::<Vec<Split>>(bundle) {
                Ok(splits) => splits.into_iter().for_each(|split| self.add(split)),
                Err(error) => tracing::error!("split {} is corrupt: {error}", split.id),
            }
            return;
        }
        let number = match FileShare::of(&split) {
            Ok(Some(share)) if share.order.is_replaying => 0,
            Ok(Some(share)) => u128::from(share.number),
            _ => xxh3_128(split.id.as_bytes()),
        };
        let reader = (number % self.splits.len() as u128) as usize;
        self.splits[reader].push(split);
    }
}

impl SplitEnumerator for ShareEnumerator {
    fn next_split(&mut self, subtask: usize) -> Assignment {
        let assigned = self.splits.get_mut(subtask).map(std::mem::take).unwrap_or_default();
        let mut payload = BUNDLE_MAGIC.to_vec();
        match postcard::to_extend(&assigned, &mut payload) {
            Ok(()) if !assigned.is_empty() => {
                let id = format!("files of reader {subtask}");
                Assignment::Split(Split { id, payload, watermark: MIN_WATERMARK })
            }
            _ => Assignment::NoMoreSplits,
        }
    }

    fn add_splits_back(&mut self, splits: Vec<Split>) {
        splits.into_iter().for_each(|split| self.add(split));
    }

    fn snapshot(&self) -> OperatorResult<Vec<u8>> {
        let unassigned: Vec<&Split> = self.splits.iter().flatten().collect();
        serde_json::to_vec(&unassigned)
            .map_err(|e| OperatorError::fatal(format!("cannot serialize the list of processed files: {e}")))
    }
}
