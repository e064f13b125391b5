//! Holds the result of a backfill until it is written to the sink.
//!
//! In the shadow job, the operator stores the last row of each key, and emits nothing. It serves the rows as a
//! `shard`. In the job that takes over, it emits the restored rows, and then forwards its input.
//!
//! Invariant: all restored rows precede the first change and the first barrier, at which the sink replaces its
//! contents.

mod shard;

use std::sync::{Arc, Mutex, MutexGuard};

use arrow::array::RecordBatch;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::snapshot::state::SnapshotFn;
use streamkeeper_dataflow::spill::memory::MemoryShare;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_queryable::{ShardHeader, ShardRegistration, Version, serve};
use streamkeeper_sql_expr::shape::Shape;

use self::shard::StageShard;
use super::account::{Footprint, SqlOperator};
use super::inserts::InsertsToChangelog;
use super::normalize::Normalize;

/// Stores the rows of a keyed sink, or emits the stored rows.
pub struct BackfillStage {
    /// `None` once the rows have been emitted. A reader of the shard holds the lock only to take a snapshot.
    /// The lock has poisoning, because a reader that panics can leave the rows incomplete.
    rows: Option<Arc<Mutex<Normalize>>>,
    /// A part of the memory account that the rows charge, if they can spill.
    memory: Option<MemoryShare>,
    shape: Shape,
    as_inserts: InsertsToChangelog,
    has_changes: bool,
    /// The number of the first subtask's shard. It is set only in the shadow job.
    first_shard: Option<usize>,
    registration: Option<ShardRegistration>,
}

fn lock_rows(rows: &Mutex<Normalize>) -> OperatorResult<MutexGuard<'_, Normalize>> {
    rows.lock().map_err(|_| OperatorError::recoverable("a reader of the backfill's rows has panicked"))
}

impl BackfillStage {
    /// Creates the operator. `has_changes` is set if the rows have a row kind. In the shadow job, the subtasks serve
    /// their rows as the shards from `first_shard` on.
    pub fn new(shape: &Shape, has_changes: bool, first_shard: Option<usize>) -> Self {
        let rows = Normalize::new(shape.columns.clone(), shape.key.clone(), std::time::Duration::ZERO);
        Self {
            rows: Some(Arc::new(Mutex::new(rows))),
            memory: None,
            shape: shape.clone(),
            as_inserts: InsertsToChangelog::new(&shape.columns),
            has_changes,
            first_shard,
            registration: None,
        }
    }

    fn is_shadow(&self) -> bool {
        self.first_shard.is_some()
    }

    /// The rows, unless they have been emitted or are lost. The next fallible call reports their loss.
    fn intact_rows(&self) -> Option<MutexGuard<'_, Normalize>> {
        self.rows.as_ref()?.lock().ok()
    }
}

impl SqlOperator for BackfillStage {
    fn footprint(&self) -> Footprint<'_> {
        if let Some(memory) = &self.memory {
            return Footprint::Managed(memory);
        }
        Footprint::Resident(self.intact_rows().map_or(0, |rows| match rows.footprint() {
            Footprint::Resident(bytes) => bytes,
            Footprint::Stateless | Footprint::Managed(_) => 0,
        }))
    }
}

impl Operator<RecordBatch, RecordBatch> for BackfillStage {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        let Some(shared_rows) = &self.rows else { return Ok(()) };
        let mut rows = lock_rows(shared_rows)?;
        rows.open(context)?;
        if let Footprint::Managed(memory) = rows.footprint() {
            self.memory = Some(memory.beside());
        }

        let Some(first_shard) = self.first_shard else { return Ok(()) };
        // A reader needs all rows, and must not be the thread that loads them.
        rows.complete_restore()?;
        let header = ShardHeader {
            version: Version { attempt: context.attempt, checkpoint: 0 },
            parallelism: context.parallelism,
            max_parallelism: context.max_parallelism,
            rows: 0,
            bytes: 0,
            age_ms: 0,
            is_unleased: false,
            is_final: false,
        };
        let column_names = self.shape.wanted(&Vec::from_iter(0..self.shape.columns.len())).columns;
        let shard = StageShard { rows: Arc::downgrade(shared_rows), header, column_names };
        self.registration = Some(serve(&context.lineage, first_shard + context.subtask, Arc::new(shard)));
        Ok(())
    }

    fn on_batch(
        &mut self,
        _: usize,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        self.flush(out)?;
        let Some(rows) = &self.rows else { return out.emit(batch) };

        let mut changes = Vec::new();
        if self.has_changes {
            changes.push(batch);
        } else {
            self.as_inserts.on_batch(0, batch, &mut changes)?;
        }
        let mut rows = lock_rows(rows)?;
        changes.into_iter().try_for_each(|batch| rows.on_batch(0, batch, &mut Vec::new()))
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        let rows = self.intact_rows()?;
        if self.is_shadow() { rows.next_processing_time() } else { Some(Timestamp::MIN) }
    }

    fn on_processing_time(
        &mut self,
        now: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        self.flush(out)?;
        let Some(rows) = &self.rows else { return Ok(()) };
        lock_rows(rows)?.on_processing_time(now, &mut Vec::new())
    }

    fn flush(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        if self.is_shadow() {
            return Ok(());
        }
        let Some(rows) = self.rows.take() else { return Ok(()) };
        self.memory = None;

        let mut rows = lock_rows(&rows)?;
        rows.complete_restore()?;
        rows.tiers.read_all_rows(|batch| {
            if self.has_changes { self.as_inserts.on_batch(0, batch, out) } else { out.emit(batch) }
        })
    }

    fn builds_on(&mut self, checkpoint: CheckpointId) {
        if let Some(mut rows) = self.intact_rows() {
            rows.builds_on(checkpoint);
        }
    }

    fn snapshot(&mut self, checkpoint: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        let Some(rows) = &self.rows else { return Ok(None) };
        lock_rows(rows)?.snapshot(checkpoint)
    }

    fn finish(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.flush(out)
    }
}
