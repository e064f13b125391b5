//! A pending commit, and the search for it in a table's history.
//!
//! A commit counts as applied only if it is in the history of its branch, so a rollback undoes it. If its
//! snapshot has expired, the commit's files or the table's earlier metadata may still prove it was applied.
//!
//! Invariant: [`Commit::status`] reports `Unknown` unless the table proves the commit applied or absent.

use std::collections::HashSet;

use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::api::sink::Committable;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::super::format::manifest::{ContentFile, ManifestEntry};
use super::super::format::metadata::Snapshot;
use super::super::table::Table;

/// The snapshot summary key for the commit id.
const COMMIT_KEY: &str = "streamkeeper.commit-id";
/// The snapshot summary key for the [`sink_id`].
const SINK_KEY: &str = "streamkeeper.sink-id";
/// The snapshot summary key for the checkpoint id.
const CHECKPOINT_KEY: &str = "streamkeeper.checkpoint-id";

/// A pending commit, which becomes one snapshot. It is stored in checkpoints, so the field order must not
/// change.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Commit {
    pub(super) id: String,
    pub(super) sink: String,
    pub(super) checkpoint: CheckpointId,
    /// The table's database and name. A later version of the job may write to another table.
    pub(super) table_name: (String, String),
    pub(super) table_uuid: String,
    pub(super) branch: String,
    pub(super) overwrites: bool,
    pub(super) files: Vec<ContentFile>,
    /// A sequence number that the table had reached before the commit was prepared. It is stored after the
    /// other fields of the committable. Earlier releases neither write nor read it.
    #[serde(skip)]
    pub(super) base_sequence: Option<i64>,
    /// The index of each file's write round, if the files replace the table's contents. It is stored after
    /// `base_sequence`.
    #[serde(skip)]
    pub(super) replacement_rounds: Option<Vec<u32>>,
}

/// Whether a commit is in the history of its branch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CommitStatus {
    Applied,
    /// The commit was never applied, or was rolled back.
    Absent,
    /// The snapshots that could contain the commit have expired, and the table does not list the commit's
    /// files.
    Unknown,
}

/// Identifies a sink in a job and all its restores.
pub(super) fn sink_id(chain_id: &str, uid: &str) -> String {
    format!("{chain_id}/{uid}")
}

pub(super) fn decode_error(error: impl std::fmt::Display) -> OperatorError {
    OperatorError::fatal(format!("cannot deserialize the pending files of an Iceberg table: {error}"))
}

impl Commit {
    pub(super) fn encode(&self) -> OperatorResult<Committable> {
        postcard::to_vec(&(self, self.base_sequence, &self.replacement_rounds)).map_err(OperatorError::fatal)
    }

    pub(super) fn decode(committable: &[u8]) -> OperatorResult<Self> {
        let (mut commit, mut rest) = postcard::take_from_bytes::<Self>(committable).map_err(decode_error)?;
        if !rest.is_empty() {
            (commit.base_sequence, rest) = postcard::take_from_bytes(rest).map_err(decode_error)?;
        }
        if !rest.is_empty() {
            commit.replacement_rounds = postcard::from_bytes(rest).map_err(decode_error)?;
        }
        Ok(commit)
    }

    /// The summary entries that identify the commit's snapshot.
    pub(super) fn summary(&self) -> [(String, String); 3] {
        [
            (COMMIT_KEY, self.id.clone()),
            (SINK_KEY, self.sink.clone()),
            (CHECKPOINT_KEY, self.checkpoint.to_string()),
        ]
        .map(|(key, value)| (key.to_owned(), value))
    }

    pub(super) fn has_created(&self, snapshot: &Snapshot) -> bool {
        snapshot.mentions(&self.id) && snapshot.summary().get(COMMIT_KEY) == Some(&self.id)
    }

    /// Whether `snapshot` was created by the same sink for a later checkpoint. A sink commits its checkpoints
    /// in order.
    fn precedes(&self, snapshot: &Snapshot) -> bool {
        if snapshot.sequence <= self.base_sequence.unwrap_or(0) || !snapshot.mentions(SINK_KEY) {
            return false;
        }
        let summary = snapshot.summary();
        let checkpoint = summary.get(CHECKPOINT_KEY).and_then(|id| id.parse().ok());
        summary.get(SINK_KEY) == Some(&self.sink) && checkpoint > Some(self.checkpoint)
    }

    /// Looks for the commit in a table. `is_recent` means that this process has just prepared the commit, so
    /// no later commit can have been applied.
    pub(super) fn status(&self, table: &Table, is_recent: bool) -> OperatorResult<CommitStatus> {
        let proves_applied =
            |snapshot: &Snapshot| self.has_created(snapshot) || !is_recent && self.precedes(snapshot);
        let mut oldest = None;
        for snapshot in table.metadata.ancestors(table.branch_head(&self.branch)?.map(|head| head.id)) {
            if proves_applied(snapshot) {
                return Ok(CommitStatus::Applied);
            }
            oldest = Some(snapshot);
        }

        let base = self.base_sequence.unwrap_or(0);
        let Some(oldest) = oldest.filter(|oldest| table.metadata.has_expired_between(base, oldest.sequence))
        else {
            return Ok(CommitStatus::Absent);
        };
        if self.has_files_in(table, oldest)? {
            return Ok(CommitStatus::Applied);
        }

        let found = table.search_expired(oldest, |expired| match proves_applied(expired) {
            true => Some(CommitStatus::Applied),
            false => (expired.sequence <= base.saturating_add(1)).then_some(CommitStatus::Absent),
        })?;
        Ok(found.unwrap_or(CommitStatus::Unknown))
    }

    /// Whether a snapshot lists one of the commit's files, as live or as just removed.
    fn has_files_in(&self, table: &Table, snapshot: &Snapshot) -> OperatorResult<bool> {
        let commit_paths: HashSet<&str> = self.files.iter().map(|file| file.path.as_str()).collect();
        let mut is_listed = false;
        for manifest in table.manifests(snapshot)? {
            if !is_listed && manifest.sequence > self.base_sequence.unwrap_or(0) {
                table.for_each_entry(&manifest, |entry| {
                    is_listed |= commit_paths.contains(entry.file.path.as_str())
                })?;
            }
        }
        Ok(is_listed)
    }

    /// The entries that add `files`, which are the commit's or are derived from them. In a replacement, each
    /// entry's `sequence` is its write round.
    pub(super) fn entries(&self, files: &[ContentFile]) -> Vec<ManifestEntry> {
        let mut entries: Vec<_> = files.iter().cloned().map(ManifestEntry::added).collect();
        for (entry, round) in entries.iter_mut().zip(self.replacement_rounds.iter().flatten()) {
            entry.sequence = i64::from(*round);
        }
        entries
    }

    /// The first of the commit's files that no longer exists.
    pub(super) fn missing_file(&self, table: &Table) -> OperatorResult<Option<&str>> {
        for ContentFile { path, .. } in &self.files {
            if !table.storage.has_file(path)? {
                return Ok(Some(path));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn committable_of_an_earlier_release_decodes_without_a_base_sequence() {
        let fields = ("id", "sink", 3_u64, ("db", "t"), "uuid", "main", false, vec![ContentFile::default()]);
        let released = postcard::to_vec(&fields).expect("bytes");
        let commit = Commit::decode(&released).expect("a commit");
        assert_eq!((commit.checkpoint, commit.files.len(), commit.base_sequence), (3, 1, None));
        let current = Commit { base_sequence: Some(9), ..commit }.encode().expect("bytes");
        assert!(current.starts_with(&released));
        assert_eq!(Commit::decode(&current).expect("a commit").base_sequence, Some(9));
    }
}
