//! The final operator of a materialized table's job: applies the changelog to the table's state, and serves
//! the rows to readers.
//!
//! Invariant: a checkpoint that is not a consistent cut of the source databases is never served, not even
//! after a restore.

use std::sync::Arc;
use std::time::Instant;

use arrow::array::{AsArray, Int64Array, RecordBatch};
use arrow::datatypes::{Int8Type, SchemaRef};
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::{MAX_WATERMARK, Timestamp};
use streamkeeper_dataflow::graph::serving::JobProgress;
use streamkeeper_dataflow::snapshot::state::SnapshotFn;
use streamkeeper_dataflow::spill::memory::MemoryShare;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_queryable::versions::TableVersion;
use streamkeeper_queryable::{
    self as queryable, Request, ShardError, ShardRegistration, ShardResponse, serve,
};
use streamkeeper_sql_expr::shape::Shape;
use streamkeeper_types::row_kind::{INSERT, UPDATE_AFTER};
use streamkeeper_types::schema::to_arrow_schema;

use super::inputs::FollowedTables;
use super::plain::{PreparedWrite, Sequences, WriteQueue};
use super::rows::with_count_column;
use super::shard::{Committer, Shard, ShardHandle, ShardState};
use super::source_copy::{CopyShard, SourceCopy};
use crate::account::{Footprint, SqlOperator, TtlOptions};
use crate::unmatched::UnmatchedRetractions;

/// The name of the state that lists the writes to a plain table that a client may still retry. It is stored
/// as one keyed frame, because the deltas of release 0.2.0 held only keyed state.
const WRITES_STATE: &str = "table-writes";
const WRITES_FINGERPRINT: &str = "write ids v1";

/// The name of the state with the sequences of a plain table. A table without identity columns has none.
const SEQUENCES_STATE: &str = "table-sequences";
const SEQUENCES_FINGERPRINT: &str = "sequence limits v1";

/// The name of the state with a plain table's prepared write, if it has one.
const PREPARED_STATE: &str = "table-prepared-write";
const PREPARED_FINGERPRINT: &str = "prepared write v1";

/// The name of the state that marks a checkpoint within a snapshot or transaction.
const TORN_STATE: &str = "table-torn";
const TORN_FINGERPRINT: &str = "marker v1";

/// While clients look up keys, the writer releases the shard's lock after this many rows. Applying them takes
/// about half a millisecond.
const ROWS_PER_LOCK: usize = 512;

/// Operator that maintains and serves one shard of a materialized table.
pub struct ShardWriter {
    shape: Shape,
    /// The schema of rows with their counts.
    schema: SchemaRef,
    followed_tables: Arc<FollowedTables>,
    /// Makes writes durable and visible. Set if this is a plain table.
    committer: Option<Committer>,
    /// Set if this is a shared reader's copy of a CDC table.
    copy: Option<Arc<SourceCopy>>,
    open_shard: Option<OpenShard>,
    /// The checkpoint on which the next incremental snapshot builds.
    builds_on: Option<CheckpointId>,
    has_ended: bool,
    /// Whether only the checkpoints at consistent cuts become versions.
    waits_for_cuts: bool,
    /// Whether the current barrier is a consistent cut.
    is_at_cut: bool,
    /// Whether the shard belongs to no task, and so is not registered as that of its subtask.
    is_standby: bool,
    unmatched: UnmatchedRetractions,
}

struct OpenShard {
    shard: Arc<Shard>,
    /// The memory account that the history charges.
    memory: MemoryShare,
    _registration: Option<ShardRegistration>,
}

/// A standby shard is read directly, and closes when its last reference is dropped.
impl queryable::Shard for OpenShard {
    fn ask(&self, request: &Request<'_>) -> Result<Box<dyn ShardResponse>, ShardError> {
        self.ask_at(request, None)
    }

    fn ask_at(
        &self,
        request: &Request<'_>,
        version: Option<&TableVersion>,
    ) -> Result<Box<dyn ShardResponse>, ShardError> {
        ShardHandle(self.shard.clone()).ask_at(request, version)
    }

    fn on_progress(&self, progress: JobProgress) {
        ShardHandle(self.shard.clone()).on_progress(progress);
    }
}

impl Drop for OpenShard {
    fn drop(&mut self) {
        self.shard.close();
    }
}

impl ShardWriter {
    pub fn new(shape: Shape, followed: Arc<FollowedTables>) -> Self {
        let schema = to_arrow_schema(&with_count_column(&shape.columns));
        Self {
            shape,
            schema,
            followed_tables: followed,
            committer: None,
            copy: None,
            open_shard: None,
            builds_on: None,
            has_ended: false,
            waits_for_cuts: false,
            is_at_cut: false,
            is_standby: false,
            unmatched: UnmatchedRetractions::default(),
        }
    }

    pub fn for_query(shape: Shape, followed: Arc<FollowedTables>) -> Self {
        Self { waits_for_cuts: true, ..Self::new(shape, followed) }
    }

    pub fn for_copy(shape: Shape, copy: Arc<SourceCopy>) -> Self {
        let inputs = copy.inputs.clone();
        Self { copy: Some(copy), ..Self::new(shape, inputs) }
    }

    pub(super) fn for_plain_table(shape: Shape, committer: Committer) -> Self {
        Self { committer: Some(committer), ..Self::new(shape, Arc::default()) }
    }

    /// Restores the rows as a read-only shard, which serves readers while the job restarts.
    ///
    /// # Errors
    /// When the state cannot be restored.
    pub fn open_standby(mut self, context: &OperatorContext) -> OperatorResult<Arc<dyn queryable::Shard>> {
        self.is_standby = true;
        self.open(context)?;
        let open = self.open_shard.take().ok_or_else(|| OperatorError::fatal("the table is not open"))?;
        Ok(Arc::new(open))
    }

    fn with_state<T>(&self, work: impl FnOnce(&mut ShardState) -> OperatorResult<T>) -> OperatorResult<T> {
        let open = self.open_shard.as_ref().ok_or_else(|| OperatorError::fatal("the table is not open"))?;
        open.shard.with_state(work)
    }
}

impl SqlOperator for ShardWriter {
    fn footprint(&self) -> Footprint<'_> {
        Footprint::managed(self.open_shard.as_ref().map(|open| &open.memory))
    }

    fn set_ttl_options(&mut self, options: TtlOptions) {
        self.unmatched.is_explained_by_ttl = options.has_upstream_ttl;
        self.unmatched.skipping_option = options.skipping_option;
    }
}

impl Operator<RecordBatch, RecordBatch> for ShardWriter {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.unmatched.open(context);
        let mut state = ShardState::open(&self.shape, context)?;
        if self.committer.is_some() {
            // Each delta lists all writes, so only the latest delta is read.
            let latest = context.restored.legacy_deltas().last().unwrap_or(&context.restored);
            for frame in latest.keyed(WRITES_STATE, WRITES_FINGERPRINT)? {
                state.writes = WriteQueue::restored(&frame?.1, Instant::now());
            }
            for frame in latest.keyed(SEQUENCES_STATE, SEQUENCES_FINGERPRINT)? {
                state.sequences = Sequences::restored(&frame?.1);
            }
            for frame in latest.keyed(PREPARED_STATE, PREPARED_FINGERPRINT)? {
                state.prepared = Some(Arc::new(PreparedWrite::decode(&frame?.1, &self.schema)?));
            }
        }
        let is_torn = context.restored.union(TORN_STATE, TORN_FINGERPRINT)?.next().is_some();
        if !context.restored.is_empty() && !is_torn {
            state.end_epoch(0, false, self.followed_tables.versions_at(0))?;
            state.history.publish_checkpoint(0);
        }

        let memory = state.history.memory().beside();
        let prepared = state.prepared.clone();
        let shard = Arc::new(Shard::new(&self.shape, state, self.committer.clone(), context));
        if let Some((prepared, committer)) = prepared.zip(self.committer.clone()) {
            prepared.watch(shard.clone(), committer)?;
        }
        let rows = Arc::new(ShardHandle(shard.clone()));
        let served = match self.copy.clone() {
            Some(copy) => Some(serve(&context.lineage, copy.number, Arc::new(CopyShard { copy, rows }))),
            None if self.is_standby => None,
            None => Some(serve(&context.lineage, context.subtask, rows)),
        };
        self.open_shard = Some(OpenShard { shard, memory, _registration: served });
        Ok(())
    }

    fn on_batch(
        &mut self,
        _input: usize,
        batch: RecordBatch,
        _out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let (columns, kinds) = batch.columns().split_at(self.shape.columns.len());
        // A retraction decrements the count in a table without a key, and sets it to 0 in a table with one.
        let retraction_count = if self.shape.key.is_empty() { -1 } else { 0 };
        let counts = match kinds.first().and_then(|kinds| kinds.as_primitive_opt::<Int8Type>()) {
            Some(kinds) => {
                kinds.unary(|kind| if matches!(kind, INSERT | UPDATE_AFTER) { 1 } else { retraction_count })
            }
            None => Int64Array::from_value(1, batch.num_rows()),
        };
        let rows = RecordBatch::try_new(self.schema.clone(), [columns, &[Arc::new(counts)]].concat())?;

        let has_lookups = self.open_shard.as_ref().is_some_and(|open| open.shard.has_recent_lookups());
        let step = if has_lookups { ROWS_PER_LOCK } else { rows.num_rows().max(1) };
        for start in (0..rows.num_rows()).step_by(step) {
            let slice = rows.slice(start, step.min(rows.num_rows() - start));
            self.with_state(|state| state.apply(slice))?;
        }
        Ok(())
    }

    fn on_watermark(
        &mut self,
        watermark: Timestamp,
        _out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<Timestamp> {
        self.has_ended = watermark == MAX_WATERMARK;
        Ok(watermark)
    }

    fn waits_for_cuts(&self) -> bool {
        self.waits_for_cuts
    }

    fn on_consistent_cut(&mut self, _out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.is_at_cut = true;
        Ok(())
    }

    fn builds_on(&mut self, checkpoint: CheckpointId) {
        self.builds_on = Some(checkpoint);
    }

    fn snapshot(&mut self, checkpoint: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        // Report the retractions that are still unmatched: a retraction may overtake its row, but not across
        // a barrier.
        let unmatched =
            self.with_state(|state| Ok(std::mem::take(&mut state.rows.tiers.state.unmatched_retractions)))?;
        self.unmatched.report(u64::try_from(unmatched).unwrap_or(0))?;

        let builds_on = self.builds_on.take();
        let has_ended = self.has_ended;
        let is_torn = self.waits_for_cuts && !std::mem::take(&mut self.is_at_cut);
        let inputs = self.followed_tables.versions_at(checkpoint);
        let (rows, writes, sequences, prepared) = self.with_state(|state| {
            builds_on.into_iter().for_each(|latest| state.rows.builds_on(latest));
            // Other operators may need the memory, even if this one receives no rows.
            state.history.make_room()?;
            if !is_torn {
                state.end_epoch(checkpoint, has_ended, inputs)?;
            }
            Ok((
                state.rows.snapshot_with_summary(checkpoint)?,
                state.writes.snapshot(),
                state.sequences.snapshot(),
                state.prepared.clone(),
            ))
        })?;
        if is_torn {
            return Ok(Some(Box::new(move |state| {
                state.union(TORN_STATE, TORN_FINGERPRINT, Vec::new());
                rows.map_or(Ok(()), |write_rows| write_rows(state))
            })));
        }
        if self.committer.is_none() {
            return Ok(rows);
        }

        let schema = self.schema.clone();
        Ok(Some(Box::new(move |state| {
            state.keyed_rows(WRITES_STATE, WRITES_FINGERPRINT, 0, 0, writes);
            if !sequences.is_empty() {
                state.keyed_rows(SEQUENCES_STATE, SEQUENCES_FINGERPRINT, 0, 0, sequences);
            }
            if let Some(prepared) = prepared {
                state.keyed_rows(PREPARED_STATE, PREPARED_FINGERPRINT, 0, 0, prepared.encode(schema)?);
            }
            rows.map_or(Ok(()), |write_rows| write_rows(state))
        })))
    }

    fn on_checkpoint_complete(&mut self, checkpoint: CheckpointId) -> OperatorResult<()> {
        let is_published = self.with_state(|state| {
            let is_published = state.history.publish_checkpoint(checkpoint);
            state.trim_indexes();
            Ok(is_published)
        })?;
        if is_published {
            self.open_shard.iter().for_each(|open| open.shard.notify_published());
        }
        Ok(())
    }
}
