//! Validates a compaction pass against the commits since its start, and commits it.
//!
//! New files get the data sequence number of the snapshot that the pass has read, so later equality deletes
//! apply to them. The rewrite of a partition is valid if:
//!
//! 1. the partition still has exactly the same files up to that sequence number, which rules out overwrites,
//!    rollbacks and other compactions. Only a later deletion vector may have replaced its file's deletes;
//! 2. no later equality delete applies only to a partition that rows have moved out of.
//!
//! Later position deletes are [carried over](super::concurrent_deletes) to the new files.
//!
//! These rules need only the current snapshot, so they hold even if older snapshots have expired.

use std::collections::{HashMap, HashSet};

use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::interrupt;

use super::Compaction;
use super::rewrite::{PartitionRewrite, check_cancelled};
use crate::iceberg::catalog::History;
use crate::iceberg::format::manifest::{Content, ManifestEntry};
use crate::iceberg::table::{COMPACTION_KEY, Table};
use crate::iceberg::write::listing::is_global_delete;
use crate::iceberg::write::snapshot::{CompactionManifests, FileChanges, PendingSnapshot};
use crate::iceberg::write::{check_writable, retry_delay};

const MAX_ATTEMPTS: u32 = 50;
/// The number of commit attempts without the commit lock. Later attempts block the job's sink, so that
/// frequent checkpoints cannot starve a pass.
const OPTIMISTIC_ATTEMPTS: u32 = 1;
/// Maximum retries after transient catalog or storage failures.
const MAX_FAILURES: u32 = 4;

impl Compaction {
    /// Commits the rewrites that are still valid, and drops the others. With `is_atomic`, either all rewrites
    /// are committed or none.
    pub(super) fn commit(
        &mut self,
        base: &Table,
        sequence: i64,
        rewrites: &mut Vec<PartitionRewrite>,
        is_atomic: bool,
    ) -> OperatorResult<()> {
        if rewrites.is_empty() {
            return Ok(());
        }

        let lock = self.commit_lock.clone();
        let mut undecided = Vec::new();
        let mut manifests = None;
        let mut failures = 0;
        for attempt in 0..MAX_ATTEMPTS {
            check_cancelled(&self.is_cancelled)?;
            let guard = (attempt >= OPTIMISTIC_ATTEMPTS && failures == 0).then(|| lock.lock());
            match self.try_commit(base, sequence, rewrites, is_atomic, &mut undecided, &mut manifests) {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(error) if error.is_recoverable() && failures < MAX_FAILURES => failures += 1,
                Err(error) => return Err(error),
            }
            drop(guard);
            // Each commit in the meantime adds to the next attempt's work, so the delay grows slowly.
            interrupt::sleep(retry_delay(attempt / 10 + 2 * failures)?)?;
        }
        rewrites.clear();
        Ok(())
    }

    /// Makes one commit attempt, and returns whether the pass is over. `undecided` holds the attempts that
    /// the catalog may have applied.
    fn try_commit(
        &mut self,
        base: &Table,
        sequence: i64,
        rewrites: &mut Vec<PartitionRewrite>,
        is_atomic: bool,
        undecided: &mut Vec<PendingSnapshot>,
        manifests: &mut Option<CompactionManifests>,
    ) -> OperatorResult<bool> {
        let table = self.table_ref.load(if undecided.is_empty() { History::Heads } else { History::All })?;
        table.check_uuid(&base.metadata.uuid)?;
        check_writable(&table, &self.branch)?;
        if undecided.iter().any(|draft| table.metadata.find(draft.snapshot.id).is_some()) {
            return Ok(true);
        }

        for draft in std::mem::take(undecided) {
            if table.metadata.snapshots.iter().any(|other| other.sequence == draft.snapshot.sequence) {
                draft.discard(&table);
            } else {
                undecided.push(draft);
            }
        }
        rewrites.iter_mut().for_each(|rewrite| rewrite.may_be_committed = !undecided.is_empty());

        self.listing.refresh(&table, &self.branch)?;
        if table.metadata.version != base.metadata.version {
            rewrites.clear();
        }
        // After an error, the manifests may lack deletes that were read, so they must not be reused.
        let previous = manifests.take();
        let has_changed = self.validate_rewrites(&table, sequence, rewrites, is_atomic)?;
        *manifests = previous;
        let outdated = manifests
            .take_if(|written| has_changed || rewrites.is_empty() || !written.is_valid_for(&self.listing));
        if let Some(outdated) = outdated
            && undecided.is_empty()
        {
            outdated.discard(&table);
        }
        if rewrites.is_empty() {
            return Ok(true);
        }

        let written = match manifests.take() {
            Some(written) => written,
            None => self.write_manifests(&table, sequence, rewrites)?,
        };
        let draft = manifests.insert(written).write_snapshot(&table, &self.branch)?;
        rewrites.iter_mut().for_each(|rewrite| rewrite.may_be_committed = true);
        let committed = self.table_ref.commit(&table, draft.update(&self.branch));
        if let Ok(Some(_)) = committed {
            undecided.drain(..).for_each(|draft| draft.discard(&table));
            table.remove_unused(
                rewrites.iter().flat_map(|rewrite| rewrite.concurrent_deletes.merged_vectors(&rewrite.added)),
            );
            return Ok(true);
        }
        undecided.push(draft);
        committed.map(|_| false)
    }

    /// Reads the rewrites' concurrent deletes, and drops the invalid rewrites. Returns whether anything has
    /// changed since the previous attempt.
    fn validate_rewrites(
        &self,
        table: &Table,
        sequence: i64,
        rewrites: &mut Vec<PartitionRewrite>,
        is_atomic: bool,
    ) -> OperatorResult<bool> {
        let indices: HashMap<_, usize> =
            rewrites.iter().map(|rewrite| (rewrite.spec, &rewrite.partition)).zip(0..).collect();
        let mut partitions = vec![Vec::new(); rewrites.len()];
        let mut is_all_invalid = table.metadata.reference(&self.branch).is_none();
        for entry in self.listing.entries() {
            let index = indices.get(&(entry.file.spec, &entry.file.partition)).copied();
            if entry.sequence <= sequence && (is_atomic || is_global_delete(&table.metadata, &entry.file)) {
                is_all_invalid |=
                    index.is_none_or(|index| !rewrites[index].inputs.contains_key(&*entry.id()));
            }
            if let Some(index) = index {
                partitions[index].push(entry);
            }
        }

        let mut has_changed = false;
        let mut verdicts = Vec::new();
        for (rewrite, entries) in rewrites.iter_mut().zip(partitions) {
            let (earlier, mut later): (Vec<_>, Vec<_>) =
                entries.into_iter().partition(|entry| entry.sequence <= sequence);
            let has_conflict = later.iter().any(|entry| misses_moved_rows(table, rewrite, entry));
            later.retain(|entry| entry.file.content == Content::PositionDeletes);
            has_changed |= rewrite.concurrent_deletes.update(table, &later)?;
            verdicts.push(!has_conflict && has_same_inputs(rewrite, &earlier));
        }

        let planned_count = rewrites.len();
        let mut verdicts = verdicts.into_iter();
        rewrites.retain(|_| verdicts.next() == Some(true));
        if is_all_invalid || is_atomic && rewrites.len() < planned_count {
            rewrites.clear();
        }
        Ok(has_changed || rewrites.len() < planned_count)
    }

    fn write_manifests(
        &self,
        table: &Table,
        sequence: i64,
        rewrites: &[PartitionRewrite],
    ) -> OperatorResult<CompactionManifests> {
        // Iceberg's own compaction looks for new position deletes only in `overwrite` and `delete` snapshots.
        // After a `replace`, it would commit rows whose equality deletes this pass has removed. So label a
        // pass that converts deletes as `overwrite`.
        let operation =
            if rewrites.iter().any(|rewrite| rewrite.converts_deletes) { "overwrite" } else { "replace" };
        let summary = [("operation", operation), (COMPACTION_KEY, "true")];
        let summary = OptionMap::from(summary.map(|(key, value)| (key.to_owned(), value.to_owned())));

        let mut changes = FileChanges::default();
        let mut written = Vec::new();
        for rewrite in rewrites {
            changes.removed.extend(rewrite.removed.keys().cloned());
            written.extend(rewrite.concurrent_deletes.apply(
                table,
                &rewrite.added,
                &rewrite.codec,
                &mut changes,
            )?);
        }
        let manifests = PendingSnapshot::write_compaction(
            table,
            &self.branch,
            &self.listing,
            &changes,
            sequence,
            summary,
        )?;
        Ok(manifests.with_files(written))
    }
}

/// Whether `current`, the partition's files up to the pass's sequence number, are those that it has read.
fn has_same_inputs(rewrite: &PartitionRewrite, current: &[&ManifestEntry]) -> bool {
    // The first commit after an upgrade to format version 3 assigns row ids, which the new files would lack.
    let is_input = |entry: &&ManifestEntry| {
        rewrite.inputs.get(&*entry.id()).is_some_and(|input| input.first_row_id == entry.first_row_id)
    };
    let current_ids: HashSet<_> = current.iter().map(|entry| entry.id()).collect();
    if current_ids.len() < current.len() || !current.iter().all(is_input) {
        return false;
    }

    let extended: HashSet<&str> = rewrite.concurrent_deletes.files_with_extended_vectors().collect();
    rewrite.inputs.iter().all(|(id, input)| {
        current_ids.contains(id.as_str())
            || input.referenced_file.as_deref().is_some_and(|path| extended.contains(path))
    })
}

/// Whether a later equality delete applies only to a partition that the rewrite has moved rows out of.
fn misses_moved_rows(
    table: &Table,
    rewrite: &PartitionRewrite,
    ManifestEntry { file, .. }: &ManifestEntry,
) -> bool {
    let has_moved =
        |added: &ManifestEntry| added.file.spec != file.spec || added.file.partition != file.partition;
    file.content == Content::EqualityDeletes
        && !is_global_delete(&table.metadata, file)
        && rewrite.added.iter().any(has_moved)
}
