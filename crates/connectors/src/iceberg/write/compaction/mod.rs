//! Compacts a table: merges small files, and removes equality deletes.
//!
//! A *pass* reads one snapshot and commits one. It finds the rows that equality deletes apply to, by reading
//! only key columns. Small files, and files with many deleted rows, are then rewritten. The others get
//! position deletes or deletion vectors.
//!
//! - `options`: the settings; `policy`: selects the files to rewrite (no I/O)
//! - `rewrite`: writes the new files of a partition; `commit`: validates and commits them
//! - `concurrent_deletes`: carries the position deletes that were committed meanwhile over to the new files
//! - `background`: runs passes beside a sink
//!
//! Invariant: a pass changes no row, and has no state in checkpoints. If it is killed, it leaves only orphan
//! files.

mod background;
mod commit;
mod concurrent_deletes;
mod options;
mod policy;
mod rewrite;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use parking_lot::Mutex;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::base::fault;

pub(super) use self::background::BackgroundCompactor;
pub(super) use self::options::{CompactionOptions, ENABLED, ENABLED_ALIAS, PREFIX, is_enabled};
use self::rewrite::{PartitionRewrite, Rewriter};
use super::listing::{FileListing, is_global_delete};
use super::{check_writable, retry_delay};
use crate::iceberg::catalog::{History, IcebergTableRef};
use crate::iceberg::format::manifest::{Content, ManifestEntry};

/// Maximum number of consecutive passes of [`Compaction::run_to_end`] that conflict with other commits.
const MAX_CONFLICTS: u32 = 20;

/// The compaction of one branch.
pub(super) struct Compaction {
    table_ref: IcebergTableRef,
    branch: String,
    listing: FileListing,
    is_cancelled: Arc<AtomicBool>,
    /// The lock that the sink holds while it commits. A pass takes it only after its optimistic commit
    /// attempts have failed.
    commit_lock: Arc<Mutex<()>>,
    /// The table's sequence number at the first pass.
    first_sequence: Option<i64>,
    totals: CompactionTotals,
}

/// The file and byte counts of all committed passes.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct CompactionTotals {
    pub(super) rewritten_data_files: i64,
    pub(super) added_data_files: i64,
    pub(super) rewritten_bytes: i64,
    pub(super) removed_delete_files: i64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PassOutcome {
    Complete,
    /// The pass has reached its byte limit.
    Partial,
    /// A concurrent commit has invalidated the work on a partition.
    Conflict,
}

impl Compaction {
    pub(super) fn new(table_ref: IcebergTableRef, branch: &str) -> Self {
        Self {
            table_ref,
            branch: branch.to_owned(),
            listing: FileListing::default(),
            is_cancelled: Arc::default(),
            commit_lock: Arc::default(),
            first_sequence: None,
            totals: CompactionTotals::default(),
        }
    }

    /// Runs passes until no work is left. Returns `None` after too many conflicts.
    pub(super) fn run_to_end(
        mut self,
        options: &CompactionOptions,
    ) -> OperatorResult<Option<CompactionTotals>> {
        let mut conflicts = 0;
        while conflicts < MAX_CONFLICTS {
            match self.run_pass(options)? {
                PassOutcome::Complete => return Ok(Some(self.totals)),
                PassOutcome::Partial => conflicts = 0,
                PassOutcome::Conflict => {
                    conflicts += 1;
                    interrupt::sleep(retry_delay(conflicts)?)?;
                }
            }
        }
        Ok(None)
    }

    fn run_pass(&mut self, options: &CompactionOptions) -> OperatorResult<PassOutcome> {
        let table = Arc::new(self.table_ref.load(History::Heads)?);
        check_writable(&table, &self.branch)?;
        let Some(head) = table.metadata.reference(&self.branch) else { return Ok(PassOutcome::Complete) };
        let sequence = table.snapshot(head)?.sequence;
        self.listing.refresh(&table, &self.branch)?;

        let mut partitions: BTreeMap<_, Vec<&ManifestEntry>> = BTreeMap::new();
        for entry in self.listing.entries() {
            partitions.entry((entry.file.spec, &entry.file.partition)).or_default().push(entry);
        }
        let global_deletes: Vec<&ManifestEntry> =
            self.listing.entries().filter(|entry| is_global_delete(&table.metadata, &entry.file)).collect();
        let is_atomic = !global_deletes.is_empty();

        let first_sequence = *self.first_sequence.get_or_insert(sequence);
        let mut rewriter =
            Rewriter::new(&table, options, global_deletes, first_sequence, &self.is_cancelled)?;
        let mut rewrites: Vec<PartitionRewrite> = Vec::new();
        for entries in partitions.into_values() {
            let rewrite = rewriter.rewrite(entries)?;
            if is_atomic || !rewrite.removed.is_empty() {
                rewrites.push(rewrite);
            }
        }
        let outcome = if rewriter.has_skipped_files { PassOutcome::Partial } else { PassOutcome::Complete };
        drop(rewriter);

        fault::point("before-compaction-commit");
        let planned_count = rewrites.len();
        self.commit(&table, sequence, &mut rewrites, is_atomic)?;
        fault::point("after-compaction-commit");

        rewrites.iter().for_each(|rewrite| self.totals.add(rewrite));
        Ok(if rewrites.len() < planned_count { PassOutcome::Conflict } else { outcome })
    }
}

impl CompactionTotals {
    fn add(&mut self, rewrite: &PartitionRewrite) {
        for file in rewrite.removed.values() {
            if file.content == Content::Data {
                self.rewritten_data_files += 1;
                self.rewritten_bytes += file.bytes;
            } else {
                self.removed_delete_files += 1;
            }
        }
        self.added_data_files +=
            rewrite.added.iter().filter(|entry| entry.file.content == Content::Data).count() as i64;
    }
}
