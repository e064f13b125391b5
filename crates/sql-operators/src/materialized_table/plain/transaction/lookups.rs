//! Finds rows by key, as a transaction sees them.
//!
//! A lookup by other columns than the primary key reads an index. Once these reads would cost more than a scan, the
//! transaction scans the locked table instead, counts the values of the columns, and keeps the counts current.

use arrow::array::{Array, ArrayRef, RecordBatch, UInt32Array};
use arrow::buffer::BooleanBuffer;
use arrow::compute::{concat_batches, filter_record_batch, take_record_batch};
use parking_lot::Mutex;
use streamkeeper_dataflow::OperatorResult;

use super::TableTransaction;
use crate::keys::key_columns;
use crate::materialized_table::IndexRead;
use crate::materialized_table::plain::changes::duplicate_key_error;
use crate::materialized_table::plain::key_set::{KeyCounts, KeySet, complete_keys};

/// The cost of finding one key in an index, in scanned rows.
const INDEX_LOOKUP_COST: u64 = 32;

/// Up to this cost, an index is read without asking for the size of the table.
const NEGLIGIBLE_COST: u64 = 1024;

impl TableTransaction {
    /// The rows that have these keys, including the transaction's own changes.
    ///
    /// # Errors
    /// When the table cannot be read.
    pub fn look_up(&self, keys: Vec<ArrayRef>) -> OperatorResult<RecordBatch> {
        let reader = self.reader.clone().with_uncommitted(&self.shape, self.uncommitted());
        Ok(concat_batches(&self.schema, &reader.look_up(keys, &|| true)?)?)
    }

    /// Looks up the key of each row, including the transaction's own changes. Returns NULLs for a key that
    /// has no row.
    ///
    /// # Errors
    /// When the table cannot be read.
    pub(crate) fn find(&self, rows: &RecordBatch) -> OperatorResult<RecordBatch> {
        let keys = key_columns(rows, &self.shape.key)?;
        self.align(&self.look_up(keys.clone())?, &self.shape.key, &keys)
    }

    /// For each row of a table without a key that equals one of `rows`, the position of such a row in `rows`.
    ///
    /// # Errors
    /// When the table cannot be read.
    pub fn match_stored_rows(&self, rows: &RecordBatch) -> OperatorResult<UInt32Array> {
        debug_assert!(self.shape.key.is_empty(), "only then are rows stored by all their columns");
        let mut distinct = KeySet::of_columns(&self.shape, &self.shape.kept_by())?;
        let mut positions = vec![0; rows.num_rows()];
        (0..).zip(distinct.intern(rows)?).for_each(|(position, id)| positions[id as usize] = position);

        let stored = distinct.intern(&self.look_up(rows.columns().to_vec())?)?;
        Ok(UInt32Array::from_iter_values(stored.into_iter().map(|id| positions[id as usize])))
    }

    /// Like [`Self::find`], by the columns of any unique key.
    ///
    /// # Errors
    /// When the table cannot be read.
    pub fn find_by(&mut self, columns: &[usize], rows: &RecordBatch) -> OperatorResult<RecordBatch> {
        let keys = key_columns(rows, columns)?;
        let found = self.rows_with(columns, &keys)?;
        self.align(&found, columns, &keys)
    }

    /// For each key, the row of `found` that has it in `columns`, or NULLs.
    fn align(
        &self,
        found: &RecordBatch,
        columns: &[usize],
        keys: &[ArrayRef],
    ) -> OperatorResult<RecordBatch> {
        // The found rows have distinct keys, so each key id maps to exactly one row position.
        let mut found_keys = KeySet::of_columns(&self.shape, columns)?;
        let mut positions = vec![0; found.num_rows()];
        (0..).zip(found_keys.intern(found)?).for_each(|(position, id)| positions[id as usize] = position);

        let aligned = found_keys.ids_of(keys)?.into_iter().map(|id| Some(positions[id?]));
        Ok(take_record_batch(found, &UInt32Array::from_iter(aligned))?)
    }

    /// Whether a row has each of these values in `columns`.
    ///
    /// # Errors
    /// When the table cannot be read, or has too many keys.
    pub fn contains(&mut self, columns: &[usize], keys: &[ArrayRef]) -> OperatorResult<BooleanBuffer> {
        if let Some(counts) = self.key_counts.get(columns) {
            return counts.contains(keys);
        }
        let mut counts = KeyCounts::new(&self.shape, columns)?;
        if columns == self.shape.key {
            counts.update(&self.look_up(keys.to_vec())?, 1)?;
            return counts.contains(keys);
        }
        self.index_cost += self.index_read_cost(keys);
        if let Some(found) = self.read_index(columns, keys, self.index_cost)? {
            found.iter().try_for_each(|rows| counts.update(rows, 1))?;
            return counts.contains(keys);
        }

        self.scan(|transaction, rows| {
            transaction.reserve(&rows.project(columns)?)?;
            counts.update(&rows, 1)
        })?;
        self.key_counts.entry(columns.to_vec()).or_insert(counts).contains(keys)
    }

    /// The cost of an index read in scanned rows. It also returns each row that the transaction has written.
    fn index_read_cost(&self, keys: &[ArrayRef]) -> u64 {
        INDEX_LOOKUP_COST * keys[0].len() as u64 + self.changes.lock().len() as u64
    }

    /// A superset of the rows that have one of these values in `columns`. Returns `None` if no index is ready, or
    /// if a scan is cheaper than `cost`.
    fn read_index(
        &self,
        columns: &[usize],
        keys: &[ArrayRef],
        cost: u64,
    ) -> OperatorResult<Option<Vec<RecordBatch>>> {
        debug_assert!(self.has_read, "only the lock keeps the rows current");
        if cost > NEGLIGIBLE_COST {
            // The index is built even if this transaction scans, so that a loaded table is ready for small writes.
            let no_rows = IndexRead::of_keys(&self.shape, columns, keys, std::iter::empty())?;
            let table_row_count = no_rows.map_or(Ok(0), |read| self.reader.prepare_index(&read))?;
            if cost > table_row_count {
                return Ok(None);
            }
        }

        let is_complete = complete_keys(keys);
        let Some(read) = IndexRead::of_keys(&self.shape, columns, keys, is_complete.set_indices())? else {
            return Ok(None);
        };
        let reader = self.reader.clone().with_uncommitted(&self.shape, self.uncommitted());
        reader.read_index(&read, &RecordBatch::num_rows, &|| true)
    }

    /// The rows that have one of these values in `columns`.
    ///
    /// # Errors
    /// As [`Self::contains`].
    pub fn rows_with(&mut self, columns: &[usize], keys: &[ArrayRef]) -> OperatorResult<RecordBatch> {
        if columns == self.shape.key {
            return self.look_up(keys.to_vec());
        }
        if self.contains(columns, keys)?.count_set_bits() == 0 {
            return Ok(RecordBatch::new_empty(self.schema.clone()));
        }

        let mut wanted = KeySet::of_columns(&self.shape, columns)?;
        wanted.index.intern(keys, keys[0].len(), &mut Vec::new())?;
        let mut found = Vec::new();
        let mut collect_wanted = |transaction: &mut Self, rows: RecordBatch| {
            let is_wanted: BooleanBuffer =
                wanted.ids_of(&key_columns(&rows, columns)?)?.iter().map(Option::is_some).collect();
            if is_wanted.count_set_bits() > 0 {
                let rows = filter_record_batch(&rows, &is_wanted.into())?;
                transaction.reserve(&rows)?;
                found.push(rows);
            }
            Ok(())
        };
        match self.read_index(columns, keys, self.index_read_cost(keys))? {
            Some(batches) => batches.into_iter().try_for_each(|rows| collect_wanted(self, rows))?,
            None => self.scan(collect_wanted)?,
        }
        Ok(concat_batches(&self.schema, &found)?)
    }

    /// Passes all rows to `each`, including the transaction's own changes.
    ///
    /// # Errors
    /// When the table cannot be read, or `each` fails.
    pub fn scan(
        &mut self,
        mut each: impl FnMut(&mut Self, RecordBatch) -> OperatorResult<()> + Send,
    ) -> OperatorResult<()> {
        debug_assert!(self.has_read, "only the lock keeps the rows current");
        let reader = self.reader.clone().with_uncommitted(&self.shape, self.uncommitted());
        let mut outcome = Ok(());
        let consumer = Mutex::new(|rows| {
            if outcome.is_ok() {
                outcome = self.heartbeat().and_then(|()| each(self, rows));
            }
            outcome.is_ok()
        });

        reader.scan(&|| true, &|rows| (*consumer.lock())(rows))?;
        outcome
    }

    /// Whether each row can be inserted: none of its `keys` is in the table, or in an earlier such row.
    ///
    /// # Errors
    /// As [`Self::contains`].
    pub fn insertable_rows(
        &mut self,
        keys: &[Vec<usize>],
        rows: &RecordBatch,
    ) -> OperatorResult<BooleanBuffer> {
        let mut is_stored = BooleanBuffer::new_unset(rows.num_rows());
        let mut key_ids = Vec::new();
        for columns in keys {
            let values = key_columns(rows, columns)?;
            is_stored = &is_stored | &self.contains(columns, &values)?;

            let mut distinct = KeySet::of_columns(&self.shape, columns)?;
            distinct.intern(rows)?;
            key_ids.push(distinct.ids_of(&values)?);
        }

        let mut is_taken = vec![vec![false; rows.num_rows()]; keys.len()];
        Ok(BooleanBuffer::collect_bool(rows.num_rows(), |row| {
            let ids = || key_ids.iter().enumerate().filter_map(|(key, ids)| Some((key, ids[row]?)));
            if is_stored.value(row) || ids().any(|(key, id)| is_taken[key][id]) {
                return false;
            }
            ids().for_each(|(key, id)| is_taken[key][id] = true);
            true
        }))
    }

    /// An empty set of the table's keys. `None` if the table has no key.
    ///
    /// # Errors
    /// When the key has a type that cannot be compared.
    pub fn key_set(&self) -> OperatorResult<Option<KeySet>> {
        if self.shape.key.is_empty() { Ok(None) } else { KeySet::new(&self.shape).map(Some) }
    }

    /// The positions of the last row of each key among these rows.
    ///
    /// # Errors
    /// When the rows do not have the table's columns.
    pub fn last_row_of_each_key(&self, rows: &RecordBatch) -> OperatorResult<UInt32Array> {
        let mut keys = KeySet::new(&self.shape)?;
        let ids = keys.intern(rows)?;
        let mut positions = vec![0; keys.index.len()];
        (0..).zip(ids).for_each(|(position, id)| positions[id as usize] = position);
        Ok(positions.into())
    }

    /// Fails if the table already contains the key of one of these rows. The commit repeats this check.
    ///
    /// # Errors
    /// When there is such a key, or the table cannot be read.
    pub fn check_keys_are_new(&self, rows: &RecordBatch) -> OperatorResult<()> {
        let Some(key) = self.shape.key.first() else { return Ok(()) };
        let keys = key_columns(rows, &self.shape.key)?;
        let has_changed_any = self.changes.lock().has_changed_any(&keys, rows.num_rows())?;
        if !has_changed_any && self.reader.look_up(keys, &|| true)?.is_empty() {
            return Ok(());
        }

        let found = self.find(rows)?;
        match (0..found.num_rows()).find(|row| found.column(*key).is_valid(*row)) {
            Some(row) => Err(self.write_error(duplicate_key_error(&self.shape, rows, row))),
            None => Ok(()),
        }
    }
}
