//! Serves the requests of a shard's clients: lookups, scans, subscriptions and writes.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use arrow::array::{BooleanArray, RecordBatch};
use arrow::compute::{concat_batches, filter_record_batch};
use streamkeeper_dataflow::backend::store::ChunkReader;
use streamkeeper_dataflow::graph::serving::JobProgress;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_queryable::versions::{Provenance, ShardDetails, TableVersion};
use streamkeeper_queryable::writes::{WriteId, WriteSession};
use streamkeeper_queryable::{
    self as queryable, ExpectedSchema, Request, ShardChunk, ShardError, ShardHeader, ShardQuery,
};

use super::index_reads::PendingIndexRead;
use super::{Shard, transient_error};
use crate::materialized_table::BATCH_ROWS;
use crate::materialized_table::increments::{SeenKeys, to_increments};
use crate::materialized_table::plain::ShardWriteSession;
use crate::materialized_table::row_versions::{Barrier, FollowerStep};
use crate::materialized_table::rows::{Epoch, Snapshot, counts_and_epochs};

/// Maximum number of concurrent snapshots. Each pins rows in memory that the table may have replaced since.
const MAX_SNAPSHOTS: usize = 256;

/// How often a subscriber gets a heartbeat while the table is unchanged.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

fn lagging_reader_error() -> OperatorError {
    OperatorError::recoverable("the reader has fallen behind the retained change history")
}

/// The readers' handle to a shard.
pub(in crate::materialized_table) struct ShardHandle(pub(in crate::materialized_table) Arc<Shard>);

impl queryable::Shard for ShardHandle {
    fn ask(&self, request: &Request<'_>) -> Result<Box<dyn queryable::ShardResponse>, ShardError> {
        self.ask_at(request, None)
    }

    fn open_write(&self, id: WriteId, schema: &ExpectedSchema) -> Result<Box<dyn WriteSession>, ShardError> {
        let shard = &self.0;
        match shard.committer.clone() {
            // A session without columns only takes the lock.
            Some(committer) if *schema == shard.columns || schema.columns.is_empty() => {
                Ok(Box::new(ShardWriteSession::open(shard.clone(), committer, id)?))
            }
            _ => Err(ShardError::Unfit(
                SqlState::SerializationFailure
                    .error("it has been replaced by another table: run the statement again"),
            )),
        }
    }

    fn on_progress(&self, progress: JobProgress) {
        let mut latest = self.0.progress.lock();
        *latest = (progress, if latest.0.is_idle { Some(Instant::now()) } else { latest.1 });
    }

    fn ask_at(
        &self,
        request: &Request<'_>,
        version: Option<&TableVersion>,
    ) -> Result<Box<dyn queryable::ShardResponse>, ShardError> {
        let is_resumable = version.is_some();
        let version =
            version.filter(|version| version.chain_id == self.0.chain_id).map(|version| version.version);
        let shard = &self.0;
        let columns = self.0.column_positions(request.wanted)?;

        if matches!(request.question, ShardQuery::All | ShardQuery::Follow)
            && shard.snapshot_count.load(Ordering::Relaxed) >= MAX_SNAPSHOTS
        {
            return Err(ShardError::Passing(
                format!(
                    "the limit of {MAX_SNAPSHOTS} concurrent full scans by queries and jobs has been reached"
                )
                .into(),
            ));
        }

        if matches!(request.question, ShardQuery::Keys(_) | ShardQuery::Index(_)) {
            *shard.last_lookup.lock() = Some(Instant::now());
        }

        let response = shard.with_state(|state| {
            if request.seen.is_some_and(|seen| {
                seen.attempt == shard.attempt && state.history.publish_checkpoint(seen.checkpoint)
            }) {
                shard.notify_published();
            }

            let requested = state.history.versions().find(|barrier| Some(shard.version(barrier)) == version);
            let Some(selected) = requested.or(state.history.latest_version()).cloned() else {
                return Ok(None);
            };
            let head = shard.header(state, &selected);
            let details = matches!(request.question, ShardQuery::Status | ShardQuery::Follow)
                .then(|| shard.details(&state.history));

            let body = match &request.question {
                ShardQuery::Status => {
                    state.history.on_listed();
                    ResponseBody::Rows(None)
                }
                ShardQuery::Keys(keys) => {
                    if shard.is_unknown_key(state, selected.epoch, keys)? {
                        ResponseBody::Rows(None)
                    } else {
                        ResponseBody::Rows(Some(shard.look_up(state, selected.epoch, keys, &columns)?))
                    }
                }
                ShardQuery::Index(query) => {
                    ResponseBody::Index(shard.begin_index_read(state, selected.epoch, query, &columns)?)
                }
                ShardQuery::All | ShardQuery::Follow => {
                    shard.snapshot_count.fetch_add(1, Ordering::Relaxed);
                    let follower = matches!(request.question, ShardQuery::Follow)
                        .then(|| state.history.add_follower(selected.epoch, is_resumable));
                    let rows = Some((state.rows.snapshot_rows()?, state.history.replaced(selected.epoch)));
                    ResponseBody::Scan(Scan {
                        shard: shard.clone(),
                        columns,
                        barrier: selected,
                        rows,
                        follower,
                        sends_increments: request.wanted.wants_increments,
                    })
                }
            };
            Ok(Some(ShardResponse { head, details, body }))
        });

        let no_checkpoint = || {
            ShardError::Passing(
                "its job has not completed a checkpoint yet, or only within a source's snapshot".into(),
            )
        };
        let response = response.map_err(transient_error)?.ok_or_else(no_checkpoint)?;

        // A plain table has promised its acknowledged writes, and a follower must not go back in time.
        let requires_lease = shard.committer.is_some() || matches!(request.question, ShardQuery::Follow);
        if response.head.is_unleased && requires_lease {
            return Err(ShardError::unleased());
        }
        Ok(Box::new(response))
    }
}

struct ShardResponse {
    head: ShardHeader,
    details: Option<ShardDetails>,
    body: ResponseBody,
}

enum ResponseBody {
    Rows(Option<RecordBatch>),
    Index(PendingIndexRead),
    Scan(Scan),
}

impl queryable::ShardResponse for ShardResponse {
    fn head(&mut self) -> Result<ShardHeader, ShardError> {
        Ok(self.head)
    }

    fn read(self: Box<Self>, each: &mut dyn FnMut(ShardChunk) -> bool) -> Result<(), ShardError> {
        self.read_versions(&mut |chunk, _| each(chunk))
    }

    fn details(&self) -> Option<&ShardDetails> {
        self.details.as_ref()
    }

    fn read_versions(
        self: Box<Self>,
        each: &mut dyn FnMut(ShardChunk, Option<&Provenance>) -> bool,
    ) -> Result<(), ShardError> {
        match self.body {
            ResponseBody::Rows(rows) => {
                rows.map(|rows| each(ShardChunk::Rows(rows), None));
                Ok(())
            }
            ResponseBody::Index(read) => {
                each(ShardChunk::Rows(read.run()?), None);
                Ok(())
            }
            ResponseBody::Scan(mut scan) => {
                let mut is_stopped = false;
                let read = scan.read(&mut |chunk, reached| {
                    is_stopped = !each(chunk, reached);
                    if is_stopped {
                        Err(OperatorError::fatal("the reader needs no more rows"))
                    } else {
                        Ok(())
                    }
                });
                if is_stopped { Ok(()) } else { read.map_err(transient_error) }
            }
        }
    }
}

/// A scan of all rows of one epoch.
struct Scan {
    shard: Arc<Shard>,
    columns: Vec<usize>,
    barrier: Barrier,
    /// A snapshot of the current rows, and the replaced rows.
    rows: Option<(Snapshot, ChunkReader<RecordBatch>)>,
    follower: Option<u64>,
    /// Whether the follower gets increments instead of counts.
    sends_increments: bool,
}

type ChunkConsumer<'a> = &'a mut dyn FnMut(ShardChunk, Option<&Provenance>) -> OperatorResult<()>;

impl Scan {
    fn read(&mut self, each: ChunkConsumer<'_>) -> OperatorResult<()> {
        let epoch = self.barrier.epoch;
        let counted: Vec<usize> = (0..self.columns.len() - 1).collect();
        let mut emit = |all: RecordBatch| {
            for start in (0..all.num_rows()).step_by(BATCH_ROWS) {
                let rows = all.slice(start, BATCH_ROWS.min(all.num_rows() - start));
                let (counts, epochs) = counts_and_epochs(&rows);
                let visible = BooleanArray::from_iter(
                    counts
                        .values()
                        .iter()
                        .zip(epochs.values())
                        .map(|(count, written)| Some(*count > 0 && *written <= epoch)),
                );
                if visible.true_count() > 0 {
                    let rows = filter_record_batch(&rows.project(&counted)?, &visible)?;
                    let rows = if self.sends_increments { to_increments(&rows, 1)? } else { rows };
                    each(ShardChunk::Rows(rows), None)?;
                }
            }
            Ok(())
        };

        if let Some((snapshot, replaced)) = self.rows.take() {
            snapshot.read(&self.columns, &mut emit)?;
            replaced(&mut |rows| emit(rows.project(&self.columns)?))?;
        }
        self.follower.map_or(Ok(()), |follower| self.follow(follower, each))
    }

    /// Sends the changes of each later version, and a heartbeat while there are none.
    fn follow(&self, follower: u64, each: ChunkConsumer<'_>) -> OperatorResult<()> {
        let shard = &self.shard;
        let mut sent_epoch = self.barrier.epoch;
        let mut reached = Some(shard.provenance(&self.barrier));
        each(ShardChunk::Whole, reached.as_ref())?;
        loop {
            let before = shard.follower_wakeups.current();
            match shard.with_state(|state| Ok(state.history.advance(follower)))? {
                FollowerStep::Changes(barrier, keys) if self.sends_increments => {
                    self.send_increments(sent_epoch, barrier.epoch, keys, each)?;
                    sent_epoch = barrier.epoch;
                    reached = Some(shard.provenance(&barrier));
                }
                FollowerStep::Changes(barrier, keys) => {
                    reached = self.send_changes(&barrier, keys, each)?.then(|| shard.provenance(&barrier));
                }
                FollowerStep::UpToDate if shard.follower_wakeups.wait_past(before, HEARTBEAT_INTERVAL) => {
                    continue;
                }
                // A heartbeat says that there are no later changes, which only a shard with a lease knows.
                FollowerStep::UpToDate if shard.is_unleased() => {
                    return Err(OperatorError::recoverable(queryable::UNLEASED_REASON));
                }
                FollowerStep::UpToDate => {}
                FollowerStep::ChangesEvicted => return Err(lagging_reader_error()),
            }
            each(ShardChunk::Whole, reached.as_ref())?;
        }
    }

    /// Sends the increments that lead from one version to another.
    fn send_increments(
        &self,
        from: Epoch,
        to: Epoch,
        keys: Vec<RecordBatch>,
        each: ChunkConsumer<'_>,
    ) -> OperatorResult<()> {
        // A key is listed once per epoch, and a version can span several.
        let mut seen = SeenKeys::default();
        for keys in keys {
            let (_, is_new) = seen.add(keys.columns(), keys.num_rows())?;
            let keys = filter_record_batch(&keys, &is_new)?;
            let increments = self.shard.with_state(|state| {
                if state.history.versions().all(|retained| retained.epoch != from) {
                    return Ok(None);
                }

                let removed = to_increments(&self.shard.look_up(state, from, &keys, &self.columns)?, -1)?;
                let added = to_increments(&self.shard.look_up(state, to, &keys, &self.columns)?, 1)?;
                Ok(Some(concat_batches(added.schema_ref(), [&removed, &added])?))
            })?;
            each(ShardChunk::Rows(increments.ok_or_else(lagging_reader_error)?), None)?;
        }
        Ok(())
    }

    /// Sends the rows that the keys have in the version of `barrier`. Returns `false` if that version was
    /// dropped meanwhile, so that some rows are from a later version.
    fn send_changes(
        &self,
        barrier: &Barrier,
        keys: Vec<RecordBatch>,
        each: ChunkConsumer<'_>,
    ) -> OperatorResult<bool> {
        let mut epoch = barrier.epoch;
        for keys in keys {
            let rows = self.shard.with_state(|state| {
                if state.history.versions().all(|retained| retained.epoch != epoch) {
                    epoch = state.history.latest_version().map_or(epoch, |latest| latest.epoch);
                }
                self.shard.look_up(state, epoch, &keys, &self.columns)
            })?;
            each(ShardChunk::Rows(rows), None)?;
        }
        Ok(epoch == barrier.epoch)
    }
}

impl Drop for Scan {
    fn drop(&mut self) {
        self.shard.snapshot_count.fetch_sub(1, Ordering::Relaxed);
        if let Some(follower) = self.follower {
            // Ignore a failure: a closed shard has no followers to unregister.
            let _ = self.shard.with_state(|state| {
                state.history.remove_follower(follower);
                Ok(())
            });
        }
    }
}
