//! Reads all shards of a materialized table as one table, wherever they run and while they move.
//!
//! Invariants: all rows of a scan come from the same checkpoint. A failure before the first row is retried; a
//! later one fails the scan. Rows of a shard without a lease come with a notice.

mod indexed;

use std::sync::Arc;
use std::time::{Duration, Instant};

use arrow::array::{ArrayRef, AsArray, RecordBatch};
use arrow::datatypes::{Int64Type, SchemaRef};
use streamkeeper_connector_api::lookup::{Cache, KeyLookupTable, LookupSource, LookupTable};
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::data::batch::Batch;
use streamkeeper_dataflow::data::key_group::{key_group, subtask_of};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_diagnostics::{CodedError, WarningKind};
use streamkeeper_net::backoff::Backoff;
use streamkeeper_queryable::versions::{Provenance, ShardDetails, TableVersion};
use streamkeeper_queryable::{
    ExpectedSchema, OpenShardResponse, ShardChunk, ShardError, ShardHeader, ShardQuery, ShardResponse,
    TableLocation, TableName, UNLEASED_REASON, directory,
};
use streamkeeper_sql_expr::batch_size::{self, row_bytes, widest_row};
use streamkeeper_sql_expr::gather::take_rows;
use streamkeeper_sql_expr::shape::Shape;
use streamkeeper_types::schema::{Field, to_arrow_schema};

use super::BATCH_ROWS;
use super::plain::{LocalTable, Uncommitted};
use super::snapshot::QuerySnapshot;
use super::stale_reads::StaleReads;
use crate::keys::{GroupTable, hash_columns};

/// How long a reader waits for a table whose job is starting, restoring or moving.
const UNAVAILABLE_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a reader waits for a shard's lease if it cannot look for a successor. It outlasts an election in ZooKeeper.
const LEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a reader looks for the successor of a shard without a lease, before it accepts the shard's rows as stale.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(2);

/// The delay between retries. The first retry is immediate.
const BACKOFF: Backoff = Backoff::from_millis(1, 100);

/// The delay before a schema mismatch is checked again, at a location that is not cached.
const RELOCATE_DELAY: Duration = Duration::from_millis(25);

/// Reads some columns of a materialized table.
#[derive(Debug, Clone)]
pub struct Reader {
    name: TableName,
    expected_schema: ExpectedSchema,
    keys: SchemaRef,
    has_key: bool,
    snapshot: Option<Arc<QuerySnapshot>>,
    is_plain: bool,
    /// The ids of the replacement jobs to read instead of their tables' jobs.
    replacements: Arc<[String]>,
    /// The session-local plain table to read, instead of a table in the cluster.
    local: Option<Arc<LocalTable>>,
    /// The changes of the reader's transaction, and the positions of the columns to emit. If it is set, the
    /// reader requests all columns.
    uncommitted: Option<(Uncommitted, Vec<usize>)>,
    stale_reads: StaleReads,
}

/// The responses, one per shard.
pub(super) type ShardResponses = Vec<Box<dyn ShardResponse>>;

/// Returns whether the caller still wants the rows.
pub(super) type ShouldContinue<'a> = &'a (dyn Fn() -> bool + Sync);

/// Fails if a shard no longer has the version that was chosen for the query.
fn check_version(chosen: Option<&TableVersion>, head: &ShardHeader) -> Result<(), ShardError> {
    if chosen.is_some_and(|chosen| chosen.version != head.version) {
        let reason =
            "the version that agrees with the query's other tables is no longer retained; retry the query";
        return Err(ShardError::Unfit(reason.into()));
    }
    Ok(())
}

/// Whether this process can learn that a table has moved.
fn can_relocate() -> bool {
    directory().is_ok_and(|directory| directory.is_connected())
}

impl Reader {
    /// Creates a reader for the columns at these positions.
    pub fn new(name: TableName, shape: &Shape, columns: &[usize]) -> Self {
        let keys: Vec<Field> = shape.kept_by().into_iter().map(|at| shape.columns[at].clone()).collect();
        Self {
            name,
            expected_schema: shape.wanted(columns),
            keys: to_arrow_schema(&keys),
            has_key: !shape.key.is_empty(),
            snapshot: None,
            is_plain: false,
            replacements: Arc::default(),
            local: None,
            uncommitted: None,
            stale_reads: StaleReads::default(),
        }
    }

    /// Makes the reader read a plain table: `local` if it is given, and otherwise the table in the cluster.
    #[must_use]
    pub fn of_plain_table(self, local: Option<Arc<LocalTable>>) -> Self {
        Self { is_plain: true, local, ..self }
    }

    /// Makes the reader read one of these jobs while that job is the table's replacement.
    #[must_use]
    pub fn preferring(self, replacements: Arc<[String]>) -> Self {
        Self { replacements, ..self }
    }

    /// Makes the reader add its notices of stale rows to `stale_reads`, besides raising them for its job.
    #[must_use]
    pub fn reporting_to(self, stale_reads: StaleReads) -> Self {
        Self { stale_reads, ..self }
    }

    /// Makes scans and lookups see the changes of a transaction.
    #[must_use]
    pub fn with_uncommitted(self, shape: &Shape, changes: Uncommitted) -> Self {
        let all = shape.wanted(&Vec::from_iter(0..shape.columns.len()));
        let position = |name: &String| all.columns.iter().position(|column| column == name);
        let count = all.columns.len();
        let emitted = self.expected_schema.columns.iter().filter_map(position).chain([count]).collect();
        Self { expected_schema: all, uncommitted: Some((changes, emitted)), ..self }
    }

    pub(super) fn is_plain(&self) -> bool {
        self.is_plain
    }

    pub(super) fn expected_schema(&self) -> &ExpectedSchema {
        &self.expected_schema
    }

    /// Locates the table. Set `may_be_stale` if a cached location may be out of date.
    pub(super) fn locate(&self, may_be_stale: bool) -> Result<Arc<TableLocation>, ShardError> {
        if let Some(table) = &self.local {
            return Ok(table.location());
        }

        let location = directory()?.find_preferring(&self.name, &self.replacements, may_be_stale)?;
        if location.shards.is_empty() && !self.is_plain {
            return Err(ShardError::Gone(SqlState::UndefinedTable.error("it has been dropped")));
        }
        Ok(location)
    }

    /// Passes stored rows to `each` as often as their counts specify, except the rows that the reader's
    /// transaction has replaced or deleted. Returns `false` if `each` stops the read.
    fn emit_stored(
        &self,
        rows: &RecordBatch,
        each: &mut dyn FnMut(RecordBatch) -> bool,
    ) -> OperatorResult<bool> {
        match &self.uncommitted {
            Some((changes, emitted)) => expand_counts(&changes.hide(rows)?.project(emitted)?, each),
            None => expand_counts(rows, each),
        }
    }

    /// Emits the rows that the reader's transaction has written, restricted to `keys` if given.
    fn emit_uncommitted(
        &self,
        keys: Option<&RecordBatch>,
        each: &mut dyn FnMut(RecordBatch) -> bool,
    ) -> OperatorResult<()> {
        let Some((changes, emitted)) = &self.uncommitted else { return Ok(()) };
        for rows in changes.additions(keys)? {
            if !expand_counts(&rows.project(emitted)?, each)? {
                break;
            }
        }
        Ok(())
    }

    /// Reads the version that `snapshot` chooses for this table.
    pub fn join_snapshot(&mut self, snapshot: &Arc<QuerySnapshot>) {
        snapshot.add(Self { snapshot: None, ..self.clone() });
        self.snapshot = Some(snapshot.clone());
    }

    fn chosen_version(&self, should_continue: ShouldContinue<'_>) -> OperatorResult<Option<TableVersion>> {
        self.snapshot.as_ref().map_or(Ok(None), |snapshot| snapshot.version_of(&self.name, should_continue))
    }

    /// The versions that all shards can serve. `None` means that a shard runs an earlier Streamkeeper
    /// release.
    pub(super) fn servable_versions(
        &self,
        should_continue: ShouldContinue<'_>,
    ) -> OperatorResult<Option<ShardDetails>> {
        let listed = self.with_retries(should_continue, |location| {
            let mut all = Vec::new();
            for (_, response) in location.ask_all(&ExpectedSchema::default(), &ShardQuery::Status)? {
                all.push(response.details().cloned());
                response.read(&mut |_| true)?;
            }
            Ok(all)
        });
        let listed = listed.map_err(|error| self.to_operator_error(&error))?;

        // Drop only versions that are too old for a shard. A shard that has missed the latest checkpoint
        // learns of it from the next request.
        let retain_common = |mut first: ShardDetails, other: ShardDetails| {
            let oldest = other.versions.last().map(|oldest| oldest.version);
            first.versions.retain(|candidate| Some(candidate.version) >= oldest);
            first
        };
        Ok(listed
            .into_iter()
            .collect::<Option<Vec<_>>>()
            .and_then(|all| all.into_iter().reduce(retain_common)))
    }

    pub fn name(&self) -> &TableName {
        &self.name
    }

    /// Converts a shard error to an operator error that names the table.
    pub(super) fn to_operator_error(&self, shard_error: &ShardError) -> OperatorError {
        let kind = if self.is_plain { "table" } else { "materialized table" };
        let cause = CodedError::from(shard_error.clone()).or_state(SqlState::ObjectNotInPrerequisiteState);
        let is_recoverable = !matches!(shard_error, ShardError::Unfit(_));
        OperatorError::coded(
            cause.context(format_args!("{kind} `{}` cannot be read", self.name)),
            is_recoverable,
        )
    }

    /// Reports that the reader's rows may be outdated.
    pub(super) fn report_stale(&self, text: String) {
        notice::warn(WarningKind::Retry, &text);
        self.stale_reads.add(text);
    }

    /// Decides whether a read that began at `started_at` may use the rows of a response.
    fn accept_header(
        &self,
        chosen: Option<&TableVersion>,
        head: &ShardHeader,
        started_at: Instant,
    ) -> Result<(), ShardError> {
        if head.is_unleased {
            if started_at.elapsed() < SUCCESSOR_TIMEOUT && can_relocate() {
                return Err(ShardError::unleased());
            }
            self.report_stale(format!("materialized table `{}` is stale: {UNLEASED_REASON}", self.name));
        }
        check_version(chosen, head)
    }

    /// Runs a request against the table, retrying transient errors with backoff.
    fn with_retries<T>(
        &self,
        should_continue: ShouldContinue<'_>,
        work: impl Fn(&Arc<TableLocation>) -> Result<T, ShardError>,
    ) -> Result<T, ShardError> {
        let started_at = Instant::now();
        let mut pause = Duration::ZERO;
        let mut backoff = BACKOFF;
        loop {
            match self.locate(!pause.is_zero()).and_then(|location| work(&location)) {
                Err(error @ ShardError::Unleased(_))
                    if started_at.elapsed() >= LEASE_TIMEOUT && !can_relocate() =>
                {
                    return Err(error);
                }
                Err(ShardError::Passing(_) | ShardError::Unleased(_))
                    if started_at.elapsed() < UNAVAILABLE_TIMEOUT && should_continue() =>
                {
                    std::thread::sleep(pause)
                }
                // Retry once, because a job that an ALTER has just replaced may still serve the old columns.
                Err(ShardError::Unfit(_)) if pause.is_zero() => std::thread::sleep(RELOCATE_DELAY),
                result => return result,
            }
            pause = backoff.next_delay();
        }
    }

    /// Looks up rows by key in the shards that own them. `keys` are the table's key columns.
    /// `should_continue` is polled for cancellation while the table is unavailable.
    ///
    /// # Errors
    /// When the table is gone, has been altered, or does not answer in time.
    pub fn look_up(
        &self,
        keys: Vec<ArrayRef>,
        should_continue: &(dyn Fn() -> bool + Sync),
    ) -> OperatorResult<Vec<RecordBatch>> {
        let keys = distinct_keys(RecordBatch::try_new(self.keys.clone(), keys)?)?;
        let version = self.chosen_version(should_continue)?;

        let started_at = Instant::now();
        let found = self.with_retries(should_continue, |location| {
            let mut responses = Vec::new();
            for (shard, keys) in partition_by_shard(location, &keys)?.into_iter().enumerate() {
                let Some(keys) = keys else { continue };
                let query = ShardQuery::Keys(keys);
                responses.push(location.ask_at(shard, &self.expected_schema, query, version.as_ref())?);
            }

            let mut found = Vec::new();
            for mut response in responses {
                self.accept_header(version.as_ref(), &location.head(&mut *response)?, started_at)?;
                response.read(&mut |chunk| {
                    if let ShardChunk::Rows(rows) = chunk {
                        found.push(rows);
                    }
                    true
                })?;
            }
            Ok(found)
        });

        let mut rows = Vec::new();
        let mut collect = |batch| {
            rows.push(batch);
            true
        };
        for counted in found.map_err(|error| self.to_operator_error(&error))? {
            self.emit_stored(&counted, &mut collect)?;
        }
        self.emit_uncommitted(Some(&keys), &mut collect)?;
        Ok(rows)
    }

    /// Sends a query to all shards, and checks that they respond with the same version.
    fn ask_at_one_version(
        &self,
        location: &TableLocation,
        query: &ShardQuery,
        version: Option<&TableVersion>,
        started_at: Instant,
    ) -> Result<Vec<OpenShardResponse>, ShardError> {
        let responses = location.ask_all_at(&self.expected_schema, query, version)?;
        responses.iter().try_for_each(|(head, _)| self.accept_header(version, head, started_at))?;
        match responses.iter().all(|(head, _)| head.version == responses[0].0.version) {
            true => Ok(responses),
            // Retry: lagging shards learn of the checkpoint from the next request.
            false => Err(ShardError::Passing("its subtasks are serving different checkpoints".into())),
        }
    }

    /// Passes all rows to `each`, on several threads, until it returns `false`.
    pub(super) fn scan(
        &self,
        should_continue: ShouldContinue<'_>,
        each: &(dyn Fn(RecordBatch) -> bool + Sync),
    ) -> OperatorResult<()> {
        let version = self.chosen_version(should_continue)?;
        let started_at = Instant::now();
        let responses = self.with_retries(should_continue, |location| {
            let responses =
                self.ask_at_one_version(location, &ShardQuery::All, version.as_ref(), started_at)?;
            Ok(responses.into_iter().map(|(_, response)| response).collect())
        });

        let emit_chunk = |chunk: ReceivedChunk<'_>| match chunk.chunk {
            ShardChunk::Rows(rows) => self
                .emit_stored(&rows, &mut |rows| each(rows))
                .map_err(|error| ShardError::Unfit(error.into())),
            ShardChunk::Whole => Ok(true),
        };
        responses
            .and_then(|responses| read_all(responses, &emit_chunk))
            .map_err(|error| self.to_operator_error(&error))?;
        self.emit_uncommitted(None, &mut |rows| each(rows))
    }

    /// Subscribes to the table's changes. Returns its location and the response of each shard.
    ///
    /// A resumable subscriber names a version, which makes the shards retain their history for longer. A shard
    /// that lacks that version starts at its latest one.
    pub(super) fn follow(
        &self,
        start: Option<&TableVersion>,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(Arc<TableLocation>, ShardResponses), ShardError> {
        self.with_retries(should_continue, |location| {
            let responses = match location.ask_all_at(&self.expected_schema, &ShardQuery::Follow, start) {
                Err(ShardError::Unfit(_)) if !self.has_key => {
                    let columns = self.expected_schema.columns.clone();
                    let wanted = ExpectedSchema { columns, key: Vec::new(), wants_increments: true };
                    location.ask_all_at(&wanted, &ShardQuery::Follow, start)?
                }
                responses => responses?,
            };
            Ok((location.clone(), responses.into_iter().map(|(_, response)| response).collect()))
        })
    }
}

/// A chunk of one shard's response.
pub(super) struct ReceivedChunk<'a> {
    pub(super) shard: usize,
    pub(super) chunk: ShardChunk,
    /// The table version that the shard's rows up to this chunk make up.
    pub(super) reached_version: Option<&'a Provenance>,
    /// Returns whether the read of any shard has ended.
    pub(super) has_ended: &'a dyn Fn() -> bool,
}

/// Passes the chunks of all responses to `each`, with one thread per response. The read ends early if `each`
/// stops it or an error occurs.
pub(super) fn read_all(
    responses: ShardResponses,
    each: &(dyn Fn(ReceivedChunk<'_>) -> Result<bool, ShardError> + Sync),
) -> Result<(), ShardError> {
    let ended = std::sync::OnceLock::new();
    let read = |shard: usize, response: Box<dyn ShardResponse>| {
        let read = response.read_versions(&mut |chunk, reached| {
            match each(ReceivedChunk {
                shard,
                chunk,
                reached_version: reached,
                has_ended: &|| ended.get().is_some(),
            }) {
                Ok(true) => {}
                other => drop(ended.set(other.map(drop))),
            }
            ended.get().is_none()
        });
        if read.is_err() {
            // Only the first outcome is reported.
            let _ = ended.set(read);
        }
    };

    std::thread::scope(|scope| {
        let mut responses = responses.into_iter().enumerate();
        let first_response = responses.next();
        for (shard, response) in responses {
            let thread = std::thread::Builder::new().name("table-reader".into());
            if let Err(error) = thread.spawn_scoped(scope, move || read(shard, response)) {
                let _ = ended.set(Err(ShardError::Passing(format!("cannot start a thread: {error}").into())));
            }
        }
        first_response.into_iter().for_each(|(shard, response)| read(shard, response));
    });
    ended.into_inner().unwrap_or(Ok(()))
}

fn distinct_keys(keys: RecordBatch) -> OperatorResult<RecordBatch> {
    if keys.num_rows() < 2 {
        return Ok(keys);
    }
    let types: Vec<_> = keys.columns().iter().map(|column| column.data_type().clone()).collect();
    let mut table = GroupTable::new(&types)?;
    table.intern(keys.columns(), keys.num_rows(), &mut Vec::new())?;
    Ok(RecordBatch::try_new(keys.schema(), table.key_columns(&table.ids())?)?)
}

/// Partitions keys by the shard that owns them.
fn partition_by_shard(
    location: &TableLocation,
    keys: &RecordBatch,
) -> Result<Vec<Option<RecordBatch>>, ShardError> {
    let shards = location.shards.len();
    if shards <= 1 {
        return Ok(vec![Some(keys.clone()); shards]);
    }
    let groups = match location.max_parallelism.get() {
        Some(groups) => *groups,
        None => {
            location
                .head(&mut *location.ask(0, &ExpectedSchema::default(), ShardQuery::Status)?)?
                .max_parallelism
        }
    };
    let mut hashes = Vec::new();
    hash_columns(keys.columns(), keys.num_rows(), &mut hashes)
        .map_err(|error| ShardError::Unfit(error.to_string().into()))?;
    let targets: Vec<u32> =
        hashes.iter().map(|hash| subtask_of(key_group(*hash, groups), shards, groups) as u32).collect();
    Ok(keys.clone().partition(&targets, shards))
}

/// Passes each row to `each` as often as its count specifies, without the count column. Stops when `each`
/// returns `false`.
pub(super) fn expand_counts(
    counted: &RecordBatch,
    each: &mut dyn FnMut(RecordBatch) -> bool,
) -> OperatorResult<bool> {
    let width = counted.num_columns() - 1;
    let counts = counted.column(width).as_primitive::<Int64Type>().values();
    let columns: Vec<usize> = (0..width).collect();
    if counts.iter().all(|count| *count == 1) {
        return Ok(each(counted.project(&columns)?));
    }

    let mut rows =
        (0u32..).zip(counts).flat_map(|(row, count)| std::iter::repeat_n(row, *count as usize)).peekable();
    let widest = widest_row(counted.columns());
    while rows.peek().is_some() {
        let rows: Vec<u32> = rows.by_ref().take(BATCH_ROWS).collect();
        let bytes = |at: usize| row_bytes(counted.columns(), rows[at] as usize);
        for range in batch_size::ranges(rows.len(), widest, bytes) {
            // Include the count column, because a batch without columns has no row count.
            let taken = RecordBatch::try_new(counted.schema(), take_rows(counted.columns(), &rows[range])?)?;
            if !each(taken.project(&columns)?) {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

/// A materialized table as the right input of a lookup join.
#[derive(Clone)]
pub struct MaterializedLookupTable {
    pub reader: Reader,
    /// The position of each of the table's key columns among the join's lookup keys.
    pub key: Vec<usize>,
}

impl LookupSource for MaterializedLookupTable {
    fn follow(&self, _context: &OperatorContext) -> OperatorResult<Box<dyn LookupTable>> {
        Err(OperatorError::fatal("a materialized table can only be looked up by its key"))
    }

    fn ask(&self, _keys: &[usize]) -> Option<(Box<dyn KeyLookupTable>, Cache)> {
        Some((Box::new(self.clone()), Cache::default()))
    }
}

impl KeyLookupTable for MaterializedLookupTable {
    fn rows(&mut self, keys: &RecordBatch) -> OperatorResult<Vec<RecordBatch>> {
        self.reader.look_up(self.key.iter().map(|at| keys.column(*at).clone()).collect(), &|| true)
    }
}
