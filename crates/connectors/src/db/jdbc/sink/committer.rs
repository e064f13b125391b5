//! Commits the [pending rows](super::pending_table) of an appending sink when their checkpoint is complete.
//!
//! A row that the table rejects only now stays in the pending table, and the [writer](super::pending_writer)
//! reports it as a bad row. So it blocks neither the other rows nor a restore.
//!
//! Invariant: until such a row is written or reported, the latest checkpoint has the committable of its chunk.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::api::sink::{Committable, Committer};
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::super::database::JdbcTable;
use super::super::fence::Fence;
use super::super::pool::{ConnectionPool, Purpose};
use super::connection::SinkConnection;
use super::pending_table::{ChunkId, ChunkState, PendingTable, RejectedRow};
use crate::db::DatabaseError;

/// The time for fewer rows is mostly that of the round trips.
const MIN_MEASURED_ROWS: usize = 1000;

/// The committable of one subtask and checkpoint.
#[derive(Serialize, Deserialize)]
pub(super) struct PendingBatch {
    /// The quoted name of the pending table.
    pub(super) table: String,
    #[serde(rename = "lineage")]
    pub(super) chain_id: String,
    pub(super) batch: String,
    /// The numbers of the chunks to commit. Any other chunk is left from an insert with an unknown outcome.
    pub(super) chunks: BTreeSet<u32>,
    /// The rejected chunks whose rows have become dead letters.
    pub(super) reported: Vec<ChunkId>,
    /// The subtask and the parallelism, if the input has ended, so that no writer reports rejected rows.
    pub(super) ended_subtask: Option<(usize, usize)>,
}

pub(super) struct JdbcCommitter {
    pub(super) database: JdbcTable,
    pub(super) table: PendingTable,
    pub(super) uid: String,
    max_retries: u32,
    namespace: String,
    /// The number of chunks in which commits of this process have left rejected rows.
    rejected_chunk_count: AtomicU64,
    /// The time that the table needs for a row, or 0 if it is not measured yet.
    nanos_per_row: AtomicU64,
    /// The fences of the subtasks in this process.
    fences: Mutex<Vec<Weak<Fence>>>,
}

impl JdbcCommitter {
    pub(super) fn new(database: &JdbcTable, declared_name: &str, uid: &str, max_retries: u32) -> Self {
        let table = PendingTable::beside(database, declared_name);
        Self {
            namespace: format!("{} {}", database.redacted_url, table.name),
            database: database.clone(),
            table,
            uid: uid.to_owned(),
            max_retries,
            rejected_chunk_count: AtomicU64::new(0),
            nanos_per_row: AtomicU64::new(0),
            fences: Mutex::default(),
        }
    }

    /// Fences the commits of a subtask, so that its successor can end them.
    pub(super) fn add_fences(&self, added: &[Arc<Fence>]) {
        let mut fences = self.fences.lock();
        fences.retain(|fence| fence.strong_count() > 0);
        fences.extend(added.iter().map(Arc::downgrade));
    }

    pub(super) fn rejected_chunk_count(&self) -> u64 {
        self.rejected_chunk_count.load(Ordering::Relaxed)
    }

    pub(super) fn record_speed(&self, row_count: usize, duration: Duration) {
        if row_count >= MIN_MEASURED_ROWS {
            let nanos = duration.as_nanos() as u64 / row_count as u64;
            self.nanos_per_row.store(nanos.max(1), Ordering::Relaxed);
        }
    }

    /// How long a commit of this many rows takes. `None` if the table's speed is unknown.
    pub(super) fn commit_duration(&self, row_count: usize) -> Option<Duration> {
        let nanos = self.nanos_per_row.load(Ordering::Relaxed);
        (nanos > 0).then(|| Duration::from_nanos(nanos.saturating_mul(row_count as u64)))
    }

    fn connect(&self, chain_id: &str) -> SinkConnection {
        let mut fences = Vec::from_iter(self.fences.lock().iter().filter_map(Weak::upgrade));
        fences.retain(|fence| fence.is_of_current_task());
        SinkConnection {
            fences,
            database: self.database.clone(),
            shared: ConnectionPool::of_job(&self.database, chain_id).choose_connection(Purpose::Writing),
            max_retries: self.max_retries,
            is_idempotent: true,
        }
    }

    /// Writes the rows of a rejected chunk again, and returns those that the table still rejects.
    pub(super) fn retry_rejected(
        connection: &SinkConnection,
        table: &PendingTable,
        id: &ChunkId,
    ) -> OperatorResult<Vec<RejectedRow>> {
        connection.write(|session| {
            let mut rejected = Vec::new();
            table.publish(session, id, ChunkState::Rejected, &mut |rows| rejected = rows)?;
            Ok(rejected)
        })
    }

    /// The error that fails a job at a rejected row.
    pub(super) fn rejection_error(&self, table: &PendingTable, id: &ChunkId, cause: &str) -> OperatorError {
        let message = format!(
            "{cause}. The row is already in a checkpoint, so a changed query cannot correct it. Before you resume \
             the job, make the table accept it, configure a dead-letter table, or drop it with: {}",
            table.delete_sql(id)
        );
        self.database.operation_error("cannot write", DatabaseError::settings(message))
    }

    fn commit_batch(&self, batch: &PendingBatch, successor: Successor) -> OperatorResult<()> {
        let connection = self.connect(&batch.chain_id);
        let table = PendingTable { name: batch.table.clone(), ..self.table.clone() };
        let chunks_in = |state| connection.write(|session| table.chunks_of(session, &batch.batch, state));

        let mut published_count = 0;
        for id in chunks_in(ChunkState::Pending)? {
            if !batch.chunks.contains(&id.number) {
                connection.write(|session| session.execute(&table.delete_sql(&id)))?;
                continue;
            }

            let mut on_rejected = |_| _ = self.rejected_chunk_count.fetch_add(1, Ordering::Relaxed);
            let started_at = Instant::now();
            let row_count = connection
                .write(|session| table.publish(session, &id, ChunkState::Pending, &mut on_rejected))?;
            self.record_speed(row_count, started_at.elapsed());
            published_count += usize::from(row_count > 0);
        }

        // The other chunks were committed earlier, unless they were aborted.
        if published_count < batch.chunks.len()
            && chunks_in(ChunkState::Aborted)?.iter().any(|id| batch.chunks.contains(&id.number))
        {
            return Err(OperatorError::missing(format_args!(
                "{}, table {}: cannot commit the rows of this checkpoint, because a restore of an earlier one has \
                 aborted them. Restore the job's latest checkpoint",
                self.database.redacted_url, self.database.table
            )));
        }

        for id in &batch.reported {
            connection.write(|session| session.execute(&table.delete_sql(id)))?;
        }
        let (subtask, parallelism) = match (successor, batch.ended_subtask) {
            (Successor::SameWriter, None) | (Successor::NextAttempt, _) => return Ok(()),
            (Successor::OtherJob, _) => {
                return connection.write(|session| table.release_rejected_chunks(session, &batch.batch));
            }
            (Successor::SameWriter, Some(ended_subtask)) => ended_subtask,
            (Successor::None, _) => (0, 1),
        };
        self.fail_at_rejected_rows(&connection, &table, &batch.chain_id, subtask, parallelism)
    }

    fn fail_at_rejected_rows(
        &self,
        connection: &SinkConnection,
        table: &PendingTable,
        chain_id: &str,
        subtask: usize,
        parallelism: usize,
    ) -> OperatorResult<()> {
        let target = &self.database.table;
        for id in connection
            .write(|session| table.rejected_chunks(session, chain_id, target, subtask, parallelism))?
        {
            if let Some(row) = Self::retry_rejected(connection, table, &id)?.first() {
                return Err(self.rejection_error(table, &id, &row.failure.message));
            }
        }
        Ok(())
    }

    fn commit_all(&self, committables: &[Committable], successor: Successor) -> OperatorResult<()> {
        committables.iter().try_for_each(|committable| {
            let batch = serde_json::from_slice(committable)
                .map_err(|error| OperatorError::fatal(format_args!("corrupt JDBC committable: {error}")))?;
            self.commit_batch(&batch, successor)
        })
    }

    fn abort(&self, chain_id: &str, uid: Option<&str>, attempt: Option<u32>) -> OperatorResult<()> {
        self.connect(chain_id).write(|session| self.table.abort(session, chain_id, uid, attempt))
    }
}

/// The writer that reports the rows which a commit rejects.
#[derive(Clone, Copy)]
enum Successor {
    /// It reports nothing once its input has ended.
    SameWriter,
    NextAttempt,
    /// A job that restores a savepoint has another checkpoint chain.
    OtherJob,
    /// The job has finished or stopped, so the commit fails.
    None,
}

impl Committer for JdbcCommitter {
    fn commit(&self, committables: &[Committable]) -> OperatorResult<()> {
        self.commit_all(committables, Successor::SameWriter)
    }

    fn commit_restored(&self, committables: &[Committable]) -> OperatorResult<()> {
        self.commit_all(committables, Successor::OtherJob)
    }

    fn recover(
        &self,
        chain_id: &str,
        attempt: Option<u32>,
        committables: &[Committable],
    ) -> OperatorResult<()> {
        // This is the last commit of a finished job, and no attempt precedes attempt 0.
        if attempt == Some(0) {
            return self.commit_all(committables, Successor::None);
        }
        self.commit_all(committables, Successor::NextAttempt)?;
        self.abort(chain_id, Some(&self.uid), attempt)
    }

    fn output_namespace(&self) -> Option<&str> {
        Some(&self.namespace)
    }

    fn abort_stale_output(&self, chain_id: &str, attempt: Option<u32>) -> OperatorResult<()> {
        self.abort(chain_id, None, attempt)
    }

    fn is_latency_sensitive(&self) -> bool {
        true
    }
}
