//! Holds the stored progress of each table, and chooses the tables that are read together. Does no I/O.
//!
//! A table from a backfill was read through another replication slot. If it lags behind the job's other tables,
//! their slot may have discarded changes that it needs. It therefore first catches up through its own slot.
//!
//! Invariant: a table moves to another slot only at or after the position of that slot's tables.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::follow::ChangeLogReader;

/// Precedes the cause in the payload of a suspended table. Any other payload is JSON, or empty for a new table.
const SUSPENDED_PREFIX: &[u8] = b"suspended: ";

/// One SQL table of a source.
pub(super) struct CapturedTable<L: ChangeLogReader> {
    pub(super) name: String,
    pub(super) settings: L::Table,
    pub(super) max_checkpoint_delay: Option<Duration>,
    /// Whether a sink replaces its contents with the table's new snapshot, at the first barrier.
    pub(super) replaces_sink: bool,
    /// Whether no barrier passes while the table is suspended.
    pub(super) blocks_checkpoints: bool,
    /// Whether the table may come from a backfill's slot, so that it does not determine the job's slot.
    pub(super) is_joining: bool,
}

/// The tables that one thread reads.
pub(super) struct Stage<L: ChangeLogReader> {
    /// The source's index of each table of `log`.
    pub(super) tables: Vec<usize>,
    pub(super) log: Arc<L>,
    /// The progress after the emitted rows.
    pub(super) progress: L::Progress,
    /// The log position at which the stage ends. `None` for the stage that reads all tables.
    pub(super) until: Option<u64>,
}

impl<L: ChangeLogReader> Stage<L> {
    pub(super) fn position(&self) -> u64 {
        L::oldest_needed_position(&self.progress)
    }

    pub(super) fn has_ended(&self) -> bool {
        self.until.is_some_and(|until| self.position() >= until)
    }

    /// The tables whose snapshot is incomplete.
    pub(super) fn unread_tables(&self) -> impl Iterator<Item = usize> {
        let unread = (0..self.tables.len()).filter(|index| L::has_unread(&self.progress, *index));
        unread.map(|index| self.tables[index])
    }
}

pub(super) fn encode_progress(progress: &impl serde::Serialize) -> OperatorResult<Vec<u8>> {
    serde_json::to_vec(progress).map_err(OperatorError::fatal)
}

/// The payload of each table's split.
#[derive(Default)]
pub(super) struct StoredProgress(pub(super) Vec<Vec<u8>>);

impl StoredProgress {
    pub(super) fn suspend(&mut self, table: usize, cause: &str) {
        self.0[table] = [SUSPENDED_PREFIX, cause.as_bytes()].concat();
    }

    /// Why the table is suspended, if it is.
    pub(super) fn suspension(&self, table: usize) -> Option<&str> {
        std::str::from_utf8(self.0[table].strip_prefix(SUSPENDED_PREFIX)?).ok()
    }

    pub(super) fn update<L: ChangeLogReader>(&mut self, stage: &Stage<L>) -> OperatorResult<()> {
        for (index, table) in stage.tables.iter().enumerate() {
            self.0[*table] = encode_progress(&stage.log.table_progress(&stage.progress, index))?;
        }
        Ok(())
    }

    fn decode<L: ChangeLogReader>(&self, table: usize) -> OperatorResult<L::TableProgress> {
        if self.0[table].is_empty() {
            return Ok(L::TableProgress::default());
        }
        serde_json::from_slice(&self.0[table]).map_err(|error| {
            OperatorError::fatal(format!("the restored split is not a {} split: {error}", L::NAME))
        })
    }

    fn stage<L: ChangeLogReader>(
        &self,
        all: &[CapturedTable<L>],
        tables: Vec<usize>,
        until: Option<u64>,
    ) -> OperatorResult<Stage<L>> {
        let log = L::new(tables.iter().map(|table| all[*table].settings.clone()).collect());
        let stored: OperatorResult<_> = tables.iter().map(|table| self.decode::<L>(*table)).collect();
        let progress = log.restore(stored?)?;
        Ok(Stage { tables, log: log.into(), progress, until })
    }

    /// Moves the tables that have caught up to the job's slot, and returns the next stage. There is none if all
    /// tables are suspended.
    pub(super) fn next_stage<L: ChangeLogReader>(
        &mut self,
        all: &[CapturedTable<L>],
    ) -> OperatorResult<Option<Stage<L>>> {
        let active = Vec::from_iter((0..all.len()).filter(|table| self.suspension(*table).is_none()));
        if active.is_empty() {
            return Ok(None);
        }

        let mut job_slot = None;
        let mut tables_by_slot: BTreeMap<String, Vec<usize>> = BTreeMap::new();
        for &table in &active {
            let Some(slot) = L::slot_suffix(&mut self.decode::<L>(table)?).cloned() else { continue };
            if !all[table].is_joining {
                job_slot.get_or_insert_with(|| slot.clone());
            }
            tables_by_slot.entry(slot).or_default().push(table);
        }

        let Some((job_slot, settled)) = job_slot.and_then(|slot| tables_by_slot.remove_entry(&slot)) else {
            let unstarted = Vec::from_iter(active.iter().copied().filter(|table| !all[*table].is_joining));
            if tables_by_slot.is_empty() {
                return self.stage(all, active, None).map(Some);
            }
            // The joining tables must not stay on their own slot, which is dropped after the takeover.
            if unstarted.is_empty() {
                return Err(OperatorError::fatal(
                    "the backfilled tables cannot join the job's replication slot, because all its tables are \
                     suspended: repeat the upgrade with --reread",
                ));
            }
            // The job's slot has no position yet, so its tables start alone, until they have any.
            return self.stage(all, unstarted, Some(1)).map(Some);
        };

        for joining in tables_by_slot.into_values() {
            let target = self.stage(all, settled.clone(), None)?.position();
            let stage = self.stage(all, joining, Some(target))?;
            if !stage.has_ended() {
                return Ok(Some(stage));
            }
            for table in stage.tables {
                let mut progress = self.decode::<L>(table)?;
                if let Some(slot) = L::slot_suffix(&mut progress) {
                    slot.clone_from(&job_slot);
                }
                self.0[table] = encode_progress(&progress)?;
            }
        }
        self.stage(all, active, None).map(Some)
    }
}
