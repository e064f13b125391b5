//! The protocol by which a client writes to a plain table: a table whose rows come from DML statements
//! instead of a query.
//!
//! A write takes the table's lock, stages its rows, and commits them. The shard then applies them all at
//! once, and acknowledges the write when a checkpoint has stored it:
//!
//! ```text
//! Lock   -> Pending … Locked     the client may now read the table, and repeats `Lock` as a heartbeat
//! Stage  -> Locked               once for each batch
//! Commit -> Pending              the rows are applied, and the lock is free for the next write
//! Await  -> Pending … Finished
//! Close
//! ```
//!
//! A backup closes the table's gate with `Pause`. A commit that has not begun then gets `Paused`, and is repeated.
//!
//! Invariant: a write is applied at most once. After a failure, the client sends `Lock` with the same id in a
//! new session. The response is `Applied` if the old session has committed. Otherwise the old session has
//! lost the lock, so it can no longer commit.

use arrow::array::RecordBatch;
use serde::{Deserialize, Serialize};
use streamkeeper_diagnostics::CodedError;

use super::{ExpectedSchema, ShardError, TableName};

/// Identifies a write across its sessions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WriteId(pub [u8; 16]);

impl WriteId {
    /// Creates an id that no other write has.
    pub fn random() -> Self {
        let high = u128::from(streamkeeper_dataflow::base::random::random());
        let low = u128::from(streamkeeper_dataflow::base::random::random());
        Self((high << 64 | low).to_le_bytes())
    }
}

/// How staged rows are applied to the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum StagedRows {
    /// The staged rows are inserted. The write is rejected if the table already has one of their keys.
    New,
    /// The staged rows replace the rows with the same keys. In a table without a key, their counts are added
    /// to the counts of equal rows.
    Changed,
}

/// The write whose outcome is that of a transaction with several tables.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DecidingWrite {
    pub table: TableName,
    pub schema: ExpectedSchema,
    pub id: WriteId,
}

/// A step of a write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteRequest {
    /// Waits for the table's lock.
    Lock {
        /// Whether to also wait until all earlier writes are visible to readers.
        reads: bool,
    },
    /// Stages the request's rows: all columns, followed by a count.
    Stage(StagedRows),
    /// Applies the staged rows, and releases the lock.
    Commit {
        /// Whether to delete all rows of the table first.
        truncates: bool,
        /// The write is rejected if it would grow the table beyond this size.
        max_table_bytes: u64,
        /// Whether the transaction has prepared a write, so that it passes a closed gate.
        is_admitted: bool,
    },
    /// Waits for the outcome.
    Await,
    /// Ends the session. The client knows the outcome, so the shard drops the write's id.
    Close,
    /// Checks that a `Commit` with these arguments would succeed. The response is `Locked`, or the rejection.
    Validate { truncates: bool, max_table_bytes: u64 },
    /// Reserves `count` positions in the sequence of an identity column, in a session that writes no rows. The
    /// client may use them once `Await` has finished.
    Reserve { column: u32, count: u64 },
    /// Stores the validated rows without applying them, and blocks all other writes. A `Commit` applies them. If none
    /// arrives, the shard sends `Resolve` for the deciding write.
    Prepare { truncates: bool, decided_by: DecidingWrite, is_admitted: bool },
    /// Waits for the final outcome of the session's write, without attempting it.
    Resolve,
    /// Closes the gate for new commits, until the session ends or stops repeating the request. It needs no lock. The
    /// response is `Pending` while a commit is in progress, and then `Quiet`.
    Pause,
}

/// The state of a write after a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteResponse {
    /// The request has waited for a while, and must be repeated. `Commit` is repeated as `Await`.
    Pending,
    /// The session holds the lock.
    Locked,
    /// Another write has taken the lock, because this session was silent for too long.
    LockLost,
    /// An earlier session has applied the write. The client sends `Await` next.
    Applied,
    /// The final outcome. `Ok` means that the write is durable and visible. `Err` holds the reason why the
    /// write was rejected, in which case the table is unchanged.
    Finished(Result<(), CodedError>),
    /// The first position that `Reserve` has reserved.
    Reserved(u64),
    /// The gate is closed, so the request had no effect. The client repeats it, and still holds the lock.
    Paused,
    /// No commit is in progress. The number changes with each write that the shard prepares or applies.
    Quiet(u64),
}

/// One attempt at a write. Dropping it releases the lock.
pub trait WriteSession: Send {
    /// Executes a request. Only `Stage` has rows.
    ///
    /// # Errors
    /// When the shard is unreachable, or its job restarts.
    fn call(
        &mut self,
        request: WriteRequest,
        rows: Option<&RecordBatch>,
    ) -> Result<WriteResponse, ShardError>;
}

/// The services that a write needs from the process that runs it.
pub trait TableHost {
    /// Starts the job of a table that has not been written yet.
    ///
    /// # Errors
    /// When the job cannot be submitted.
    fn start_table(&self, table: &TableName) -> Result<(), CodedError>;

    /// Waits until the materialized tables that depend on plain tables reflect all committed writes.
    ///
    /// # Errors
    /// When a materialized table does not catch up in time, or the statement is cancelled.
    fn flush(&self) -> Result<(), CodedError>;

    /// Fails if the statement must end.
    ///
    /// # Errors
    /// When the user has cancelled the statement.
    fn check_cancelled(&self) -> Result<(), CodedError>;
}
