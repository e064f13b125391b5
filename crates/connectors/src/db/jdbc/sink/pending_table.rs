//! The table in which an appending sink stores its rows until a checkpoint covers them.
//!
//! Each of its rows is a *chunk* of encoded rows. The chunks of a subtask between two barriers form a *batch*.
//!
//! Invariant: one transaction locks a chunk, appends its rows to the sink's table, and deletes it. A chunk's key is
//! never inserted twice. So a repeated or concurrent commit appends nothing, and the table needs no history.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use streamkeeper_text::base64;
use xxhash_rust::xxh3::xxh3_128;

use super::super::contents::is_missing_table;
use super::super::database::JdbcTable;
use super::super::dialect::{Change, JdbcWriteTarget, Session};
use super::super::target::TargetDialect;
use super::rejection::{ChangeBatch, Rejections, Steps, is_statement_error};
use crate::db::DatabaseError;

/// How long an aborted chunk leaves an empty row, so that a restore which needs the chunk fails.
const ABORTED_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);

/// The table's name stays within the limit for identifiers.
const MAX_USER_LENGTH: usize = 40;

const COLUMNS: &str = "batch, chunk, job, sink, target, attempt, subtask, state, written_ms, data";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ChunkState {
    Pending,
    /// The chunk has only the rows that the sink's table rejected at the commit.
    Rejected,
    /// The job has restarted from an earlier checkpoint.
    Aborted,
}

impl ChunkState {
    fn name(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Rejected => "rejected",
            Self::Aborted => "aborted",
        }
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct ChunkId {
    /// A random id in hexadecimal digits.
    pub(super) batch: String,
    pub(super) number: u32,
}

impl ChunkId {
    fn condition(&self) -> String {
        format!("batch = '{}' AND chunk = {}", self.batch, self.number)
    }
}

/// The subtask that writes a chunk.
pub(super) struct ChunkOwner {
    pub(super) chain_id: String,
    pub(super) uid: String,
    pub(super) attempt: u32,
    pub(super) subtask: usize,
}

/// A row that the sink's table has rejected at the commit.
pub(super) struct RejectedRow {
    pub(super) line: Vec<u8>,
    pub(super) failure: DatabaseError,
}

/// The first line of a chunk. A chunk names its table and columns, because a restored job may declare others.
#[derive(Serialize, Deserialize)]
struct ChunkHeader {
    table: String,
    columns: Vec<String>,
}

/// Encodes a chunk as text that any character set can store.
fn encode_chunk(target: &JdbcWriteTarget, lines: &[u8]) -> Result<String, DatabaseError> {
    let header = ChunkHeader { table: target.name.clone(), columns: target.columns.clone() };
    let mut bytes =
        serde_json::to_vec(&header).map_err(|error| DatabaseError::settings(error.to_string()))?;
    bytes.push(b'\n');
    bytes.extend_from_slice(lines);

    let mut text = String::new();
    base64::append(&lz4_flex::block::compress_prepend_size(&bytes), &mut text);
    Ok(text)
}

/// Returns the table and the lines of a chunk, or `None` if it is corrupt.
fn decode_chunk(text: &str) -> Option<(JdbcWriteTarget, Vec<u8>)> {
    let mut compressed = Vec::new();
    base64::decode(text.as_bytes(), &mut compressed).then_some(())?;
    let mut bytes = lz4_flex::block::decompress_size_prepended(&compressed).ok()?;

    let lines = bytes.split_off(memchr::memchr(b'\n', &bytes)? + 1);
    let ChunkHeader { table, columns } = serde_json::from_slice(&bytes).ok()?;
    Some((JdbcWriteTarget { name: table, columns, ..JdbcWriteTarget::default() }, lines))
}

/// A literal of fixed length that stands for a name.
fn hash_literal(name: &str) -> String {
    format!("'{:032x}'", xxh3_128(name.as_bytes()))
}

fn now_ms() -> u128 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis()
}

#[derive(Clone)]
pub(super) struct PendingTable {
    /// The quoted name.
    pub(super) name: String,
    pub(super) dialect: &'static dyn TargetDialect,
}

impl PendingTable {
    /// The table in the schema of `declared_name`. Each user has one, because users cannot access each other's.
    pub(super) fn beside(database: &JdbcTable, declared_name: &str) -> Self {
        let dialect = &database.dialect;
        let to_identifier = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '_' };
        let user = String::from_iter(dialect.user().chars().take(MAX_USER_LENGTH).map(to_identifier));

        let mut parts = Vec::from_iter(declared_name.split('.').map(|part| dialect.quoted(part)));
        parts.pop();
        parts.push(dialect.quoted(&format!("streamkeeper_pending_{user}")));
        Self { name: parts.join("."), dialect: dialect.target_dialect() }
    }

    pub(super) fn create_sql(&self) -> String {
        let elements = "batch char(32), chunk int, PRIMARY KEY (batch, chunk), job char(32), sink char(32), \
                        target char(32), attempt int, subtask int, state varchar(8), written_ms bigint";
        self.dialect.create_blob_table_sql(&self.name, elements, "data")
    }

    /// Creates the table unless it exists, and checks the privileges on it.
    pub(super) fn prepare(&self, session: &mut dyn Session) -> Result<(), DatabaseError> {
        let name = &self.name;
        let probe = format!(
            "INSERT INTO {name} ({COLUMNS}) SELECT {COLUMNS} FROM {name} WHERE FALSE; \
             UPDATE {name} SET state = state WHERE FALSE; DELETE FROM {name} WHERE FALSE"
        );
        let mut steps = Steps::committing(session);
        let mut run = |script: &str| steps.attempt(|session| session.execute_script(script));
        match run(&probe) {
            Err(failure) if is_missing_table(&failure) => match run(&self.create_sql()) {
                // Another subtask may have created it meanwhile.
                Err(failure) if is_statement_error(&failure) => run(&probe).map_err(|_| failure),
                created => created.and_then(|()| run(&probe)),
            },
            probed => probed,
        }
    }

    pub(super) fn insert(
        &self,
        session: &mut dyn Session,
        id: &ChunkId,
        owner: &ChunkOwner,
        target: &JdbcWriteTarget,
        lines: &[u8],
    ) -> Result<(), DatabaseError> {
        let ChunkOwner { chain_id, uid, attempt, subtask } = owner;
        let [job, sink, table] = [chain_id, uid, &target.name].map(|name| hash_literal(name));
        session.execute(&format!(
            "INSERT INTO {} ({COLUMNS}) VALUES ('{}', {}, {job}, {sink}, {table}, {attempt}, {subtask}, '{}', {}, '{}')",
            self.name,
            id.batch,
            id.number,
            ChunkState::Pending.name(),
            now_ms(),
            encode_chunk(target, lines)?
        ))
    }

    fn find(
        &self,
        session: &mut dyn Session,
        state: ChunkState,
        condition: &str,
    ) -> Result<Vec<ChunkId>, DatabaseError> {
        let query = format!(
            "SELECT batch, chunk FROM {} WHERE state = '{}' AND {condition} ORDER BY batch, chunk",
            self.name,
            state.name()
        );
        let to_id = |row: Vec<Option<String>>| match &row[..] {
            [Some(batch), Some(number)] if batch.bytes().all(|byte| byte.is_ascii_hexdigit()) => {
                Some(ChunkId { batch: batch.clone(), number: number.parse().ok()? })
            }
            _ => None,
        };
        let ids: Option<_> = session.fetch(&query)?.into_iter().map(to_id).collect();
        ids.ok_or_else(|| self.corruption_error())
    }

    fn corruption_error(&self) -> DatabaseError {
        DatabaseError::settings(format!("table {} has a corrupt row", self.name))
    }

    pub(super) fn chunks_of(
        &self,
        session: &mut dyn Session,
        batch: &str,
        state: ChunkState,
    ) -> Result<Vec<ChunkId>, DatabaseError> {
        self.find(session, state, &format!("batch = '{batch}'"))
    }

    /// A subtask's share of the chunks that `table` has rejected. They outlive a change of the query.
    pub(super) fn rejected_chunks(
        &self,
        session: &mut dyn Session,
        chain_id: &str,
        table: &str,
        subtask: usize,
        parallelism: usize,
    ) -> Result<Vec<ChunkId>, DatabaseError> {
        let [job, target] = [chain_id, table].map(hash_literal);
        let condition =
            format!("job IN ({job}, '') AND target = {target} AND MOD(subtask, {parallelism}) = {subtask}");
        self.find(session, ChunkState::Rejected, &condition)
    }

    /// Lets any job that writes their table claim the rejected chunks of a batch.
    pub(super) fn release_rejected_chunks(
        &self,
        session: &mut dyn Session,
        batch: &str,
    ) -> Result<(), DatabaseError> {
        let rejected = self.chunks_of(session, batch, ChunkState::Rejected)?;
        let release_sql =
            |id: &ChunkId| format!("UPDATE {} SET job = '' WHERE {}", self.name, id.condition());
        rejected.iter().try_for_each(|id| session.execute(&release_sql(id)))
    }

    pub(super) fn delete_sql(&self, id: &ChunkId) -> String {
        format!("DELETE FROM {} WHERE {}", self.name, id.condition())
    }

    /// Aborts the pending chunks of a job's attempts before `attempt`, or of all. `uid` selects one sink.
    pub(super) fn abort(
        &self,
        session: &mut dyn Session,
        chain_id: &str,
        uid: Option<&str>,
        attempt: Option<u32>,
    ) -> Result<(), DatabaseError> {
        let mut conditions = vec![format!("job = {}", hash_literal(chain_id))];
        conditions.extend(uid.map(|uid| format!("sink = {}", hash_literal(uid))));
        conditions.extend(attempt.map(|attempt| format!("attempt < {attempt}")));
        let stale = match self.find(session, ChunkState::Pending, &conditions.join(" AND ")) {
            Err(failure) if is_missing_table(&failure) => return session.roll_back(),
            found => found?,
        };

        // Each statement names a key, because MySQL locks all rows that it scans.
        let [pending, aborted] = [ChunkState::Pending, ChunkState::Aborted].map(ChunkState::name);
        for id in stale {
            session.execute(&format!(
                "UPDATE {} SET state = '{aborted}', written_ms = {}, data = '' WHERE {} AND state = '{pending}'",
                self.name,
                now_ms(),
                id.condition()
            ))?;
        }

        let is_expired = format!("written_ms < {}", now_ms().saturating_sub(ABORTED_RETENTION.as_millis()));
        let expired = self.find(session, ChunkState::Aborted, &is_expired)?;
        expired.iter().try_for_each(|id| session.execute(&self.delete_sql(id)))
    }

    /// Moves the rows of a chunk to their table, if the chunk is in this `state`. Rejected rows remain in the chunk.
    /// Returns the number of rows that it had, and passes the rejected ones to `on_rejected` before it commits.
    pub(super) fn publish(
        &self,
        session: &mut dyn Session,
        id: &ChunkId,
        state: ChunkState,
        on_rejected: &mut dyn FnMut(Vec<RejectedRow>),
    ) -> Result<usize, DatabaseError> {
        match self.publish_with(session, id, state, None) {
            Err(failure) if is_statement_error(&failure) => session.roll_back()?,
            published => return published,
        }
        self.publish_with(session, id, state, Some(on_rejected))
    }

    /// Without `on_rejected`, a rejected row fails the transaction.
    fn publish_with(
        &self,
        session: &mut dyn Session,
        id: &ChunkId,
        state: ChunkState,
        on_rejected: Option<&mut dyn FnMut(Vec<RejectedRow>)>,
    ) -> Result<usize, DatabaseError> {
        let name = &self.name;
        let is_chunk = id.condition();
        let (begin, commit) = self.dialect.expiring_transaction_sql();
        session.begin_with(begin)?;
        let query =
            format!("SELECT data FROM {name} WHERE {is_chunk} AND state = '{}' FOR UPDATE", state.name());
        let Some(data) = session.fetch(&query)?.into_iter().flatten().flatten().next() else {
            return session.execute_script(commit).map(|()| 0);
        };
        let (target, lines) = decode_chunk(&data).ok_or_else(|| self.corruption_error())?;
        let row_count = memchr::memchr_iter(b'\n', &lines).count();

        let mut removal = self.delete_sql(id);
        if let Some(on_rejected) = on_rejected {
            let rows = Vec::from_iter(lines.split_inclusive(|byte| *byte == b'\n'));
            let changes = Vec::from_iter(rows.iter().map(|line| Change { key: &[], row: Some(line) }));
            let batch =
                ChangeBatch { target: &target, sql: None, changes: &changes, isolates_bad_rows: true };
            let rejections = self.append_accepted(session, &batch)?;

            if !rejections.is_empty() {
                let rejected_lines = Vec::from_iter(rejections.keys().map(|index| rows[*index])).concat();
                let data = encode_chunk(&target, &rejected_lines)?;
                let rejected = ChunkState::Rejected.name();
                removal = format!("UPDATE {name} SET state = '{rejected}', data = '{data}' WHERE {is_chunk}");
                on_rejected(Vec::from_iter(rejections.into_iter().map(|(index, rejection)| RejectedRow {
                    line: rows[index].to_vec(),
                    failure: rejection.failure,
                })));
            }
        } else {
            session.append(&target, &lines, row_count)?;
        }
        session.execute_script(&format!("{removal}; {commit}")).map(|()| row_count)
    }

    /// Appends the rows that their table accepts, in the open transaction.
    fn append_accepted(
        &self,
        session: &mut dyn Session,
        batch: &ChangeBatch<'_>,
    ) -> Result<Rejections, DatabaseError> {
        if let Some(statement) = self.dialect.immediate_constraints_sql() {
            session.execute(statement)?;
        }
        batch.apply(&mut Steps { session, is_in_transaction: true })
    }

    /// Finds the rows that their table rejects, by appending them in a transaction that it rolls back.
    pub(super) fn dry_run(
        &self,
        session: &mut dyn Session,
        batch: &ChangeBatch<'_>,
    ) -> Result<Rejections, DatabaseError> {
        session.begin()?;
        match self.append_accepted(session, batch) {
            // The pool closes the connection.
            Err(failure) if !is_statement_error(&failure) => Err(failure),
            rejections => session.execute("ROLLBACK").and(rejections),
        }
    }
}
