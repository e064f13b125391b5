//! Fails a serializable overwrite if another commit has changed the partitions that it replaces.
//!
//! The job master records the branch's head before any source chooses its snapshot. The record is a small
//! file beside the table's metadata, so that every process and every restore of the job finds it.

use std::collections::HashSet;

use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use xxhash_rust::xxh3::xxh3_128;

use super::commit::Commit;
use super::snapshot::metadata_directory;
use crate::iceberg::format::manifest::{ContentFile, Status};
use crate::iceberg::format::metadata::Snapshot;
use crate::iceberg::table::{Table, is_compaction};

/// The state of the table when the job started.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
struct OverwriteBase {
    snapshot_id: Option<i64>,
    last_sequence_number: i64,
}

/// The path of the file that stores a sink's [`OverwriteBase`].
pub(super) fn base_file(table: &Table, sink_id: &str) -> String {
    format!("{}/overwrite-{:032x}.json", metadata_directory(table), xxh3_128(sink_id.as_bytes()))
}

pub(super) fn record_base(table: &Table, branch: &str, sink_id: &str) -> OperatorResult<()> {
    let base = OverwriteBase {
        snapshot_id: table.branch_head(branch)?.map(|head| head.id),
        last_sequence_number: table.metadata.last_sequence,
    };
    table.storage.write(&base_file(table, sink_id), serde_json::to_vec(&base).map_err(OperatorError::fatal)?)
}

/// Fails if a snapshot since the job's start has changed rows that `commit` replaces. The table must be
/// loaded with its whole history.
pub(super) fn check_no_conflict(table: &Table, commit: &Commit) -> OperatorResult<()> {
    let file = base_file(table, &commit.sink);
    let Some(bytes) = table.storage.read_if_exists(&file)? else {
        // The job was started by an earlier release, which did not write this file.
        return Err(table.fatal_error(format!(
            "INSERT OVERWRITE cannot check for concurrent commits, because {file} is missing. Nothing was \
             overwritten. Run the statement again"
        )));
    };
    let base: OverwriteBase = serde_json::from_slice(&bytes)
        .map_err(|error| table.fatal_error(format!("{file} cannot be read: {error}")))?;
    let conflict = |cause: &str| {
        table.fatal_error(format!(
            "INSERT OVERWRITE conflicts with a concurrent commit: {cause}. Nothing was overwritten. Run the \
             statement again while no other job writes these rows; to compact the table, CALL \
             system.rewrite_data_files"
        ))
    };

    let mut next = table.branch_head(&commit.branch)?.map(|head| head.id);
    let mut oldest_sequence = 0;
    for snapshot in
        table.metadata.ancestors(next).take_while(|snapshot| snapshot.sequence > base.last_sequence_number)
    {
        if !is_compaction(snapshot) && changes_replaced_rows(table, snapshot, &commit.files)? {
            return Err(conflict(&format!(
                "snapshot {} has changed rows that it would replace",
                snapshot.id
            )));
        }
        next = snapshot.parent;
        oldest_sequence = snapshot.sequence;
    }

    // Some engines clear the parent id when the parent expires.
    let has_gap =
        next.is_none() && table.metadata.has_expired_between(base.last_sequence_number, oldest_sequence);
    if next != base.snapshot_id || has_gap {
        return Err(conflict("the table was rolled back, or snapshots since the job's start have expired"));
    }
    Ok(())
}

fn changes_replaced_rows(
    table: &Table,
    snapshot: &Snapshot,
    new_files: &[ContentFile],
) -> OperatorResult<bool> {
    let metadata = &table.metadata;
    let spec = metadata
        .spec_of(new_files.first().map_or(metadata.spec.id, |file| file.spec))
        .map_err(|reason| table.fatal_error(reason))?;
    let partitions: HashSet<_> = new_files.iter().map(|file| &file.partition).collect();
    let is_replaced = |file: &ContentFile| {
        !spec.is_partitioned() || file.spec != spec.id || partitions.contains(&file.partition)
    };

    let mut has_changes = false;
    for manifest in table.manifests(snapshot)?.iter().filter(|manifest| manifest.snapshot == snapshot.id) {
        table.for_each_entry(manifest, |entry| {
            has_changes |= entry.status != Status::Existing && is_replaced(&entry.file)
        })?;
    }
    Ok(has_changes)
}
