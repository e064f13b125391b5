//! The net changes that a transaction has made to a plain table, until it commits. Performs no I/O.
//!
//! In a table with a key, each changed key has one entry, which holds its new row or marks it as deleted. In
//! a table without a key, each distinct row has one entry, with the change of its count. A query of the
//! transaction sees the table's rows less those that the entries [hide](Uncommitted::hide), plus those that
//! they [add](Uncommitted::additions).

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arrow::array::{Array, ArrayRef, AsArray, Int64Array, RecordBatch};
use arrow::compute::interleave;
use arrow::datatypes::{Int64Type, SchemaRef};
use parking_lot::{Mutex, MutexGuard};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::CodedError;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_queryable::writes::StagedRows;
use streamkeeper_sql_expr::batch_size::{self, array_bytes, row_bytes, widest_row};
use streamkeeper_sql_expr::expr::shown;
use streamkeeper_sql_expr::shape::Shape;
use streamkeeper_types::schema::to_arrow_schema;
use streamkeeper_types::zone::Zone;

use crate::join::key_types;
use crate::keys::{GroupTable, NO_GROUP, key_columns};
use crate::materialized_table::BATCH_ROWS;
use crate::materialized_table::rows::with_count_column;

/// Maximum length of a value in an error message.
const MAX_SHOWN_CHARS: usize = 100;

/// The fixed overhead of an Arrow array. It dominates the size of a single-row batch.
const ARRAY_OVERHEAD_BYTES: u64 = 256;

/// The size of all uncommitted rows in this process.
static UNCOMMITTED_BYTES: AtomicU64 = AtomicU64::new(0);

/// A share of [`UNCOMMITTED_BYTES`], which is released on drop.
#[derive(Default)]
pub(super) struct Reservation(u64);

impl Reservation {
    /// Adds a batch's size to the reservation. Fails if the process's total then exceeds `limit`.
    pub(super) fn grow(&mut self, rows: &RecordBatch, limit: u64) -> OperatorResult<()> {
        let bytes = data_bytes(rows) + ARRAY_OVERHEAD_BYTES * rows.num_columns() as u64;
        self.0 += bytes;
        if UNCOMMITTED_BYTES.fetch_add(bytes, Ordering::Relaxed) + bytes > limit {
            let message = size_limit_message("the uncommitted rows of all sessions", limit);
            return Err(OperatorError::from(SqlState::ProgramLimitExceeded.error(message)));
        }
        Ok(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        UNCOMMITTED_BYTES.fetch_sub(self.0, Ordering::Relaxed);
    }
}

pub(super) fn size_limit_message(what: &str, limit: u64) -> String {
    format!(
        "{what} would exceed {limit} bytes (table.exec.plain-table.max-size): write fewer rows, or use a table \
         with a connector"
    )
}

/// The size of a batch's values, without unused capacity.
pub(super) fn data_bytes(rows: &RecordBatch) -> u64 {
    rows.columns().iter().map(array_bytes).sum::<usize>() as u64
}

/// The error for a row whose key the table already has.
pub(super) fn duplicate_key_error(shape: &Shape, rows: &RecordBatch, row: usize) -> CodedError {
    let key = key_text(shape, &shape.key, rows, row);
    SqlState::UniqueViolation
        .error(format!("duplicate key value violates the primary key: {key} already exists"))
}

/// Some columns of a row, for an error message: `(a, b)=(1, 2)`.
pub fn key_text(shape: &Shape, columns: &[usize], rows: &RecordBatch, row: usize) -> String {
    let value = |at: &usize| {
        let text = shown(rows.column(*at), &shape.columns[*at].data_type, row, Zone::UTC).unwrap_or_default();
        text.chars().take(MAX_SHOWN_CHARS).collect::<String>()
    };
    let names: Vec<&str> = columns.iter().map(|at| shape.columns[*at].name.as_str()).collect();
    let values: Vec<String> = columns.iter().map(value).collect();
    format!("({})=({})", names.join(", "), values.join(", "))
}

#[derive(Clone, Copy)]
struct Entry {
    /// The chunk and the position of the row. A deleted key refers to its last row.
    row: (usize, usize),
    /// The row's count (1 or 0) in a table with a key. In a table without a key, it is the change of the
    /// row's count.
    count: i64,
    kind: StagedRows,
}

/// The changes of one transaction.
pub(super) struct TableChanges {
    shape: Shape,
    /// The schema of rows with their counts.
    schema: SchemaRef,
    /// Whether the commit deletes all existing rows first.
    pub(super) truncates: bool,
    /// Finds the entry of a key. No key is ever removed, so the ids are dense.
    index: GroupTable,
    entries: Vec<Entry>,
    chunks: Vec<RecordBatch>,
    /// Rows that were inserted into a table without a key. They get entries only if they are read or deleted.
    appended: Vec<RecordBatch>,
    /// Counts the modifications, so that an open cursor can detect that the changes were modified.
    revision: u64,
}

impl TableChanges {
    pub(super) fn new(shape: Shape) -> OperatorResult<Self> {
        Ok(Self {
            schema: to_arrow_schema(&with_count_column(&shape.columns)),
            truncates: false,
            index: GroupTable::new(&key_types(&shape.columns, &shape.kept_by()))?,
            entries: Vec::new(),
            chunks: Vec::new(),
            appended: Vec::new(),
            revision: 0,
            shape,
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.truncates && self.entries.is_empty() && self.appended.is_empty()
    }

    /// The number of changed rows.
    pub(super) fn len(&self) -> usize {
        self.entries.len() + self.appended.iter().map(RecordBatch::num_rows).sum::<usize>()
    }

    pub(super) fn revision(&self) -> u64 {
        self.revision
    }

    fn has_key(&self) -> bool {
        !self.shape.key.is_empty()
    }

    /// Whether the transaction has inserted, updated or deleted any of these keys.
    pub(super) fn has_changed_any(&self, keys: &[ArrayRef], count: usize) -> OperatorResult<bool> {
        let mut ids = Vec::new();
        self.index.lookup(keys, count, &mut ids)?;
        Ok(ids.iter().any(|id| *id != NO_GROUP))
    }

    pub(super) fn truncate(&mut self) -> OperatorResult<()> {
        *self = Self { truncates: true, revision: self.revision + 1, ..Self::new(self.shape.clone())? };
        Ok(())
    }

    /// Stores a chunk, and returns the entry of each row. A key without an entry gets an empty one of `kind`.
    fn add_chunk(&mut self, rows: RecordBatch, kind: StagedRows) -> OperatorResult<Vec<u32>> {
        let mut ids = Vec::new();
        self.index.intern(&key_columns(&rows, &self.shape.kept_by())?, rows.num_rows(), &mut ids)?;

        let chunk = self.chunks.len();
        self.chunks.push(rows);
        let previous_len = self.entries.len();
        self.entries.resize(self.index.len(), Entry { row: (chunk, 0), count: 0, kind });
        for (row, id) in ids.iter().enumerate().filter(|(_, id)| **id as usize >= previous_len) {
            self.entries[*id as usize].row = (chunk, row);
        }
        Ok(ids)
    }

    /// Inserts rows. After an error, some of them may have been inserted.
    pub(super) fn insert(&mut self, rows: RecordBatch) -> OperatorResult<()> {
        self.revision += 1;
        if !self.has_key() {
            self.appended.push(rows);
            return Ok(());
        }

        let chunk = self.chunks.len();
        for (row, id) in self.add_chunk(rows, StagedRows::New)?.into_iter().enumerate() {
            let entry = &mut self.entries[id as usize];
            if entry.count > 0 {
                return Err(OperatorError::from(duplicate_key_error(&self.shape, &self.chunks[chunk], row)));
            }
            entry.row = (chunk, row);
            entry.count = 1;
        }
        Ok(())
    }

    /// Deletes rows that the transaction has read.
    pub(super) fn delete(&mut self, rows: RecordBatch) -> OperatorResult<()> {
        self.revision += 1;
        self.index_appended()?;

        let has_key = self.has_key();
        for id in self.add_chunk(rows, StagedRows::Changed)? {
            let entry = &mut self.entries[id as usize];
            entry.count = if has_key { 0 } else { entry.count - 1 };
        }
        Ok(())
    }

    /// Creates the entries for the rows in `appended`, and empties that list.
    fn index_appended(&mut self) -> OperatorResult<()> {
        for rows in std::mem::take(&mut self.appended) {
            for id in self.add_chunk(rows, StagedRows::Changed)? {
                self.entries[id as usize].count += 1;
            }
        }
        Ok(())
    }

    /// The rows of entries, with their counts, in batches of bounded size.
    fn gather(&self, entries: &[Entry]) -> OperatorResult<Vec<RecordBatch>> {
        let mut batches = Vec::new();
        for entries in entries.chunks(BATCH_ROWS) {
            // Gather only from the chunks that these entries refer to, so that many small statements cost no
            // more than a large one.
            let mut chunk_ids: Vec<usize> = entries.iter().map(|entry| entry.row.0).collect();
            chunk_ids.sort_unstable();
            chunk_ids.dedup();

            let widest =
                chunk_ids.iter().map(|chunk| widest_row(self.chunks[*chunk].columns())).max().unwrap_or(0);
            let bytes = |at: usize| row_bytes(self.chunks[entries[at].row.0].columns(), entries[at].row.1);
            for range in batch_size::ranges(entries.len(), widest, bytes) {
                batches.push(self.gather_from(&chunk_ids, &entries[range])?);
            }
        }
        Ok(batches)
    }

    fn gather_from(&self, chunks: &[usize], entries: &[Entry]) -> OperatorResult<RecordBatch> {
        let position = |entry: &Entry| (chunks.partition_point(|chunk| *chunk < entry.row.0), entry.row.1);
        let positions: Vec<_> = entries.iter().map(position).collect();

        let mut columns = Vec::new();
        for at in 0..self.shape.columns.len() {
            let arrays: Vec<&dyn Array> =
                chunks.iter().map(|chunk| self.chunks[*chunk].column(at).as_ref()).collect();
            columns.push(interleave(&arrays, &positions)?);
        }
        columns.push(Arc::new(Int64Array::from_iter_values(entries.iter().map(|entry| entry.count))));
        Ok(RecordBatch::try_new(self.schema.clone(), columns)?)
    }

    /// Passes the batches that commit the changes to `each`, until it returns `false`.
    pub(super) fn for_each_staged(
        &self,
        each: &mut dyn FnMut(StagedRows, RecordBatch) -> bool,
    ) -> OperatorResult<()> {
        let appended = self.appended.iter().enumerate().flat_map(|(chunk, rows)| {
            (0..rows.num_rows()).map(move |row| Entry {
                row: (chunk, row),
                count: 1,
                kind: StagedRows::Changed,
            })
        });
        let appended_rows = Self { chunks: self.appended.clone(), ..Self::new(self.shape.clone())? };
        if !appended_rows.stage(appended, StagedRows::Changed, each)? {
            return Ok(());
        }

        for kind in [StagedRows::Changed, StagedRows::New] {
            let has_effect = |entry: &Entry| entry.kind == kind && (self.has_key() || entry.count != 0);
            if !self.stage(self.entries.iter().copied().filter(has_effect), kind, each)? {
                break;
            }
        }
        Ok(())
    }

    /// Passes the rows of `entries` to `each` in batches. Returns `false` as soon as `each` does.
    fn stage(
        &self,
        entries: impl Iterator<Item = Entry>,
        kind: StagedRows,
        each: &mut dyn FnMut(StagedRows, RecordBatch) -> bool,
    ) -> OperatorResult<bool> {
        let mut entries = entries.peekable();
        while entries.peek().is_some() {
            let next: Vec<Entry> = entries.by_ref().take(BATCH_ROWS).collect();
            if !self.gather(&next)?.into_iter().all(|rows| each(kind, rows)) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

pub(super) type SharedChanges = Arc<Mutex<TableChanges>>;

/// A transaction's changes as one of its queries sees them.
#[derive(Clone)]
pub struct Uncommitted {
    changes: SharedChanges,
    revision: u64,
}

impl fmt::Debug for Uncommitted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Uncommitted").field("revision", &self.revision).finish_non_exhaustive()
    }
}

impl Uncommitted {
    pub(super) fn from_changes(changes: &SharedChanges) -> Self {
        Self { changes: changes.clone(), revision: changes.lock().revision }
    }

    /// Locks the changes and indexes their appended rows. Fails if they were modified since the query began.
    fn lock_indexed(&self) -> OperatorResult<MutexGuard<'_, TableChanges>> {
        let mut changes = self.changes.lock();
        if changes.revision != self.revision {
            let message = "a cursor cannot continue after its transaction has changed the table again";
            return Err(OperatorError::from(SqlState::FeatureNotSupported.error(message)));
        }
        changes.index_appended()?;
        Ok(changes)
    }

    /// Subtracts the rows that the transaction has replaced or deleted from the counts of stored rows.
    pub(in crate::materialized_table) fn hide(&self, rows: &RecordBatch) -> OperatorResult<RecordBatch> {
        let changes = self.lock_indexed()?;
        let mut ids = Vec::new();
        changes.index.lookup(&key_columns(rows, &changes.shape.kept_by())?, rows.num_rows(), &mut ids)?;

        let remaining = |(id, count): (&u32, &i64)| match *id {
            _ if changes.truncates => 0,
            NO_GROUP => *count,
            _ if changes.has_key() => 0,
            id => (count + changes.entries[id as usize].count.min(0)).max(0),
        };
        let mut columns = rows.columns().to_vec();
        let counts = &mut columns[changes.shape.columns.len()];
        let remaining = ids.iter().zip(counts.as_primitive::<Int64Type>().values()).map(remaining);
        *counts = Arc::new(Int64Array::from_iter_values(remaining));
        Ok(RecordBatch::try_new(rows.schema(), columns)?)
    }

    /// The rows that the transaction has written, with their counts. If `keys` is given, returns only the
    /// rows of those keys, which must be distinct.
    pub(in crate::materialized_table) fn additions(
        &self,
        keys: Option<&RecordBatch>,
    ) -> OperatorResult<Vec<RecordBatch>> {
        let changes = self.lock_indexed()?;
        let mut ids = Vec::new();
        match keys {
            Some(keys) => changes.index.lookup(keys.columns(), keys.num_rows(), &mut ids)?,
            None => ids.extend(0..changes.entries.len() as u32),
        }

        let entries = ids.iter().filter_map(|id| changes.entries.get(*id as usize));
        changes.gather(&entries.filter(|entry| entry.count > 0).copied().collect::<Vec<_>>())
    }
}
