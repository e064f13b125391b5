//! Queryable state: the interface between the subtasks that hold a materialized table and the clients that
//! read it by name.
//!
//! A subtask [serves](serve) its rows as a [`Shard`]. A [`Directory`] locates the shards of a table, in this
//! process or in others.
//!
//! - [`versions`]: the versions that a shard serves; [`standby`]: serving while a job restarts
//! - [`index`]: reads from an index; [`writes`]: writes to plain tables
//! - [`sink_audit`]: how a backfill reads its result, to compare it with a sink
//!
//! Invariant: a shard exposes the rows of a completed checkpoint, so readers never see rows that a restart
//! rolls back. Shards with the same [`Version`] form a consistent snapshot. A shard that may have been replaced says
//! so, in its [header](ShardHeader::is_unleased) or with an [error](ShardError::Unleased).

pub mod index;
pub mod sink_audit;
pub mod standby;
pub mod versions;
pub mod writes;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, OnceLock, Weak};

use arrow::array::RecordBatch;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::graph::serving::JobProgress;
use streamkeeper_diagnostics::CodedError;

use self::index::IndexQuery;
use self::versions::{Provenance, ShardDetails, TableVersion};
use self::writes::{WriteId, WriteSession};

/// The name of a table in a cluster's catalog.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TableName {
    /// The database name.
    pub database: String,
    /// The unqualified table name.
    pub name: String,
}

impl fmt::Display for TableName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.database, self.name)
    }
}

/// Identifies a consistent snapshot of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Version {
    /// The attempt of the subtasks that hold the rows.
    pub attempt: u32,
    /// The checkpoint. 0 stands for the one from which the subtasks were restored.
    pub checkpoint: CheckpointId,
}

/// The schema that a reader expects. Each column is given by name and type, so that a changed table is never
/// read with its old schema.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpectedSchema {
    /// The columns to read.
    pub columns: Vec<String>,
    /// The key columns. Empty if the reader accepts any key.
    pub key: Vec<String>,
    /// Whether a subscriber gets the increments of the rows' counts, instead of the counts.
    pub wants_increments: bool,
}

/// The kind of read that is requested from a shard.
#[derive(Debug, Clone)]
pub enum ShardQuery {
    /// Only the shard's [`ShardHeader`], without rows.
    Status,
    /// The rows of these distinct keys. A missing key is returned with a count of 0.
    Keys(RecordBatch),
    /// All rows.
    All,
    /// A snapshot of all rows, then [`ShardChunk::Whole`], then the rows of every key that changes
    /// afterwards.
    Follow,
    /// The rows in some ranges of an index, as one chunk.
    Index(IndexQuery),
}

/// A query to a shard, with the reader's expected schema and the latest version that it has seen.
#[derive(Debug, Clone)]
pub struct Request<'a> {
    /// The schema that the reader expects in the response.
    pub wanted: &'a ExpectedSchema,
    /// The latest version that another shard has returned. Its checkpoint is complete, even if this shard has
    /// not been notified yet.
    pub seen: Option<Version>,
    /// The query.
    pub question: ShardQuery,
}

/// The header of a shard's response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardHeader {
    /// The version of the rows.
    pub version: Version,
    /// The table's number of shards.
    pub parallelism: usize,
    /// The total number of key groups of all shards.
    pub max_parallelism: u16,
    /// The shard's total row count.
    pub rows: u64,
    /// The size of the rows, in memory and on disk.
    pub bytes: u64,
    /// The age of the snapshot.
    pub age_ms: u64,
    /// Whether the snapshot was taken after the end of input.
    pub is_final: bool,
    /// Whether the shard has no lease, so that a successor may have newer rows.
    pub is_unleased: bool,
}

/// An item of a shard's response after the header.
#[derive(Debug)]
pub enum ShardChunk {
    /// The requested columns, followed by each row's multiplicity as an `Int64` column.
    Rows(RecordBatch),
    /// The snapshot is complete, and changes follow. Repeated as a heartbeat while there are none.
    Whole,
}

/// Why a table cannot be read, with a human-readable message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ShardError {
    /// A transient error.
    #[error("{0}")]
    Passing(CodedError),
    /// The table does not exist, or its job has ended. Retrying does not help.
    #[error("{0}")]
    Gone(CodedError),
    /// The table does not support the request, for example because its schema differs from the expected one.
    #[error("{0}")]
    Unfit(CodedError),
    /// The shard cannot serve this read from an index, so the reader must scan.
    #[error("{0}")]
    Unindexed(CodedError),
    /// The shard has no lease, and the read permits no stale rows. The error is transient.
    #[error("{0}")]
    Unleased(CodedError),
}

/// Why the rows of a shard without a lease may be outdated.
pub const UNLEASED_REASON: &str =
    "its TaskManager has lost its lease, so the table may have moved and have newer rows";

impl ShardError {
    /// The error of a shard that has no lease.
    pub fn unleased() -> Self {
        Self::Unleased(format!("{UNLEASED_REASON}. Retry on another host").into())
    }
}

impl From<ShardError> for CodedError {
    fn from(error: ShardError) -> Self {
        let (ShardError::Passing(cause)
        | ShardError::Gone(cause)
        | ShardError::Unfit(cause)
        | ShardError::Unleased(cause)
        | ShardError::Unindexed(cause)) = error;
        cause
    }
}

/// The partition of a table's rows that one subtask serves.
pub trait Shard: Send + Sync {
    /// Sends a request. A remote shard does not wait for the response, so shards can be queried concurrently.
    ///
    /// # Errors
    /// When the request cannot be sent.
    fn ask(&self, request: &Request<'_>) -> Result<Box<dyn ShardResponse>, ShardError>;

    /// Like [`Shard::ask`], but for an earlier version. If the shard no longer has that version, it serves
    /// its latest version.
    fn ask_at(
        &self,
        request: &Request<'_>,
        _version: Option<&TableVersion>,
    ) -> Result<Box<dyn ShardResponse>, ShardError> {
        self.ask(request)
    }

    /// Receives the progress of the shard's job. Must not block.
    fn on_progress(&self, _progress: JobProgress) {}

    /// Opens a session for a write to a [plain table](writes). `schema` lists all columns.
    fn open_write(
        &self,
        _id: WriteId,
        _schema: &ExpectedSchema,
    ) -> Result<Box<dyn WriteSession>, ShardError> {
        Err(ShardError::Unfit("it is not a plain table".into()))
    }
}

/// A shard's streaming response.
pub trait ShardResponse: Send {
    /// Waits for the header. Must be called once, before any other method.
    ///
    /// # Errors
    /// When no header is received.
    fn head(&mut self) -> Result<ShardHeader, ShardError>;

    /// Passes the remaining chunks to `each`, until it returns false.
    ///
    /// # Errors
    /// When the response stream is interrupted.
    fn read(self: Box<Self>, each: &mut dyn FnMut(ShardChunk) -> bool) -> Result<(), ShardError>;

    /// The details that follow the header of a `Status` or `Follow` response.
    fn details(&self) -> Option<&ShardDetails> {
        None
    }

    /// Like [`ShardResponse::read`], but passes a table version along with [`ShardChunk::Whole`]. It is the
    /// version that the rows so far represent, or `None` if they represent no consistent version.
    fn read_versions(
        self: Box<Self>,
        each: &mut dyn FnMut(ShardChunk, Option<&Provenance>) -> bool,
    ) -> Result<(), ShardError> {
        self.read(&mut |chunk| each(chunk, None))
    }
}

/// A response whose header has been received.
pub type OpenShardResponse = (ShardHeader, Box<dyn ShardResponse>);

/// The shards of a table, and metadata that is cached while the table stays at this location.
pub struct TableLocation {
    /// The shards, indexed by subtask. A plain table (one that DML statements fill) has none until
    /// its first write.
    pub shards: Vec<Arc<dyn Shard>>,
    /// The number of key groups, known after the first response.
    pub max_parallelism: OnceLock<u16>,
    seen: Mutex<Option<Version>>,
}

impl TableLocation {
    /// Creates a location with no cached metadata.
    pub fn new(shards: Vec<Arc<dyn Shard>>) -> Self {
        Self { shards, max_parallelism: OnceLock::new(), seen: Mutex::default() }
    }

    /// Sends a query to one shard.
    ///
    /// # Errors
    /// As [`Shard::ask`].
    pub fn ask(
        &self,
        shard: usize,
        wanted: &ExpectedSchema,
        question: ShardQuery,
    ) -> Result<Box<dyn ShardResponse>, ShardError> {
        self.ask_at(shard, wanted, question, None)
    }

    /// Like [`TableLocation::ask`], but reads the given version. Without a version, it reads the latest.
    pub fn ask_at(
        &self,
        shard: usize,
        wanted: &ExpectedSchema,
        question: ShardQuery,
        version: Option<&TableVersion>,
    ) -> Result<Box<dyn ShardResponse>, ShardError> {
        let seen = *self.seen.lock();
        self.shards[shard].ask_at(&Request { wanted, seen, question }, version)
    }

    /// Waits for the header of a response.
    ///
    /// # Errors
    /// When no header is received, or the table's shards have changed.
    pub fn head(&self, response: &mut dyn ShardResponse) -> Result<ShardHeader, ShardError> {
        let head = response.head()?;
        if head.parallelism != self.shards.len() {
            return Err(ShardError::Passing("its job is being rescaled".into()));
        }
        self.max_parallelism.get_or_init(|| head.max_parallelism);
        let mut seen = self.seen.lock();
        *seen = (*seen).max(Some(head.version));
        Ok(head)
    }

    /// Sends the same query to all shards.
    ///
    /// # Errors
    /// When a shard does not respond.
    pub fn ask_all(
        &self,
        wanted: &ExpectedSchema,
        question: &ShardQuery,
    ) -> Result<Vec<OpenShardResponse>, ShardError> {
        self.ask_all_at(wanted, question, None)
    }

    /// Like [`TableLocation::ask_all`], but reads the given version. Without a version, it reads the latest.
    pub fn ask_all_at(
        &self,
        wanted: &ExpectedSchema,
        question: &ShardQuery,
        version: Option<&TableVersion>,
    ) -> Result<Vec<OpenShardResponse>, ShardError> {
        let responses =
            (0..self.shards.len()).map(|shard| self.ask_at(shard, wanted, question.clone(), version));
        let responses = responses.collect::<Result<Vec<_>, _>>()?;
        responses.into_iter().map(|mut response| Ok((self.head(&mut *response)?, response))).collect()
    }
}

/// Locates the shards of tables.
pub trait Directory: Send + Sync {
    /// Locates a table, returning the same value until the table moves. Set `is_doubted` if the previous
    /// location has failed.
    ///
    /// # Errors
    /// When the table cannot be located.
    fn find(&self, table: &TableName, is_doubted: bool) -> Result<Arc<TableLocation>, ShardError>;

    /// Like [`Directory::find`], but locates the job that is rebuilding the table if its id is among
    /// `replacements`. That job is unavailable until it has caught up with its input.
    ///
    /// # Errors
    /// When the table cannot be located.
    fn find_preferring(
        &self,
        table: &TableName,
        _replacements: &[String],
        is_doubted: bool,
    ) -> Result<Arc<TableLocation>, ShardError> {
        self.find(table, is_doubted)
    }

    /// Whether the directory can learn that a table has moved.
    fn is_connected(&self) -> bool {
        true
    }
}

static DIRECTORIES: Mutex<Vec<Weak<dyn Directory>>> = Mutex::new(Vec::new());

/// Registers a directory for this process. Only a weak reference is held.
pub fn look_in(directory: &Arc<dyn Directory>) {
    let mut directories = DIRECTORIES.lock();
    directories.retain(|registered| registered.strong_count() > 0);
    directories.push(Arc::downgrade(directory));
}

/// The directory of this process.
///
/// # Errors
/// When the process is not connected to a cluster.
pub fn directory() -> Result<Arc<dyn Directory>, ShardError> {
    let not_connected = || {
        ShardError::Unfit(
            "it is stored in a cluster, and this process is not connected to one; use `streamkeeper \
             sql -m HOST:PORT`"
                .into(),
        )
    };
    DIRECTORIES.lock().iter().find_map(Weak::upgrade).ok_or_else(not_connected)
}

/// The registered shards, by checkpoint chain and subtask.
type Shards = BTreeMap<String, BTreeMap<usize, Arc<dyn Shard>>>;

static SERVED_SHARDS: Mutex<Shards> = Mutex::new(BTreeMap::new());

/// A guard that keeps a shard served by this process until it is dropped.
pub struct ShardRegistration {
    chain_id: String,
    subtask: usize,
    shard: Arc<dyn Shard>,
}

/// Registers the shard of a subtask, replacing the shard of an earlier attempt.
pub fn serve(chain_id: &str, subtask: usize, shard: Arc<dyn Shard>) -> ShardRegistration {
    SERVED_SHARDS.lock().entry(chain_id.to_owned()).or_default().insert(subtask, shard.clone());
    ShardRegistration { chain_id: chain_id.to_owned(), subtask, shard }
}

/// Looks up a subtask's shard in this process. While the job restarts, that is its standby shard.
///
/// # Errors
/// When this process does not serve the shard.
pub fn served(chain_id: &str, subtask: usize) -> Result<Arc<dyn Shard>, ShardError> {
    standby::find(chain_id, subtask).or_else(|| task_shard(chain_id, subtask)).ok_or_else(restoring_error)
}

fn task_shard(chain_id: &str, subtask: usize) -> Option<Arc<dyn Shard>> {
    SERVED_SHARDS.lock().get(chain_id)?.get(&subtask).cloned()
}

fn restoring_error() -> ShardError {
    ShardError::Passing("its job is being started or restored".into())
}

impl Drop for ShardRegistration {
    fn drop(&mut self) {
        let mut served_shards = SERVED_SHARDS.lock();
        let Some(shards) = served_shards.get_mut(&self.chain_id) else { return };
        if shards.get(&self.subtask).is_some_and(|shard| Arc::ptr_eq(shard, &self.shard)) {
            shards.remove(&self.subtask);
        }
        if shards.is_empty() {
            served_shards.remove(&self.chain_id);
        }
    }
}
