//! Turns a changelog into upserts, so that an update is written as one upsert. The changes of each sink key
//! must arrive in order.
//!
//! To a sink, a delete followed by an insert is not the same as an upsert: it writes a tombstone, fires `ON
//! DELETE` actions and resets the columns that the job does not write. Yet an update often arrives that way,
//! and its halves can be in different batches. So a retraction waits briefly, and is dropped if a new row for
//! its key follows.
//!
//! Invariants: a `-U` is emitted only for the undo log, and the last change of each key is always emitted. No
//! retraction waits past a barrier, so the operator has no checkpointed state.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, BooleanArray, Int8Array, RecordBatch, StringBuilder};
use arrow::compute::filter_record_batch;
use arrow::datatypes::SchemaRef;
use foldhash::HashMap;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::base::time::{Clock, SystemClock, Timestamp};
use streamkeeper_sql_expr::batch_size;
use streamkeeper_sql_expr::gather::take_rows;
use streamkeeper_types::row_kind::{DELETE, INSERT, UPDATE_AFTER, UPDATE_BEFORE};
use streamkeeper_types::schema::{Field, to_arrow_schema};

use super::account::{Footprint, SqlOperator};
use super::aggregate::mark_differences;
use super::calc::changelog_schema;
use super::change_buffer::{ChangeBuffer, RowLocation, is_retraction, split_kinds};
use super::join::row_store::RowStore;
use super::join::{key_types, placeholder_key_table};
use super::keys::{GroupTable, hash_columns, key_columns};
use super::quiet_timer::QuietTimer;
use super::write_ahead::UndoScope;

/// How long a retraction waits at most. The halves of an update can cross several exchanges, each with a
/// buffer timeout.
const DELAY_MS: Timestamp = 500;

/// Retractions are released when the input pauses for this long, which exceeds the default buffer timeout.
const QUIET_MS: Timestamp = 150;

/// Replaces [`QUIET_MS`] if both halves of an update pass through the same subtasks.
const SINGLE_PATH_QUIET_MS: Timestamp = 30;

/// A batch with this many rows may have been cut within an update, so a pause after it releases nothing early.
const BUSY_BATCH_ROWS: usize = 128;

/// Due times are rounded down to a multiple of this, because each timer firing scans all waiting keys.
const TIMER_RESOLUTION_MS: Timestamp = 100;

/// All waiting retractions are released when they take more memory than this.
const MAX_WAITING_BYTES: usize = 64 << 20;

/// Waiting retractions are also released when they exceed this fraction (1/n) of the subtask's part of the
/// state memory.
const MEMORY_DIVISOR: usize = 8;

/// Which retractions may be the first half of an update.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UpdateHalves {
    /// Only a `-U` starts an update, and its `+U` follows directly, as in a source's changelog. The order of
    /// all changes is preserved.
    Adjacent,
    /// The halves are adjacent, but come from an upsert materializer, which emits them as `-D` and `+I`.
    AdjacentDeleteAndInsert,
    /// Any retraction may start an update, as after a join or an aggregation.
    Apart,
}

#[derive(Clone, Copy)]
struct WaitingDelete {
    slot: u32,
    due_at: Timestamp,
}

/// Operator that converts a changelog to upserts. All changes of a key must reach the same subtask.
pub struct ToUpserts {
    columns: Vec<Field>,
    key: Vec<usize>,
    halves: UpdateHalves,
    schema: SchemaRef,
    clock: Arc<dyn Clock>,
    max_bytes: usize,
    keys: GroupTable,
    rows: RowStore,
    /// The delayed delete of each key, indexed by key id.
    delayed_deletes: Vec<Option<WaitingDelete>>,
    /// The exact hashes of retracted keys, by their [`collated_hashes`].
    exact_key_hashes: HashMap<u64, u64>,
    next_due: Option<Timestamp>,
    quiet_ms: Timestamp,
    quiet_timer: QuietTimer,
    undo_scope: Option<UndoScope>,
}

impl ToUpserts {
    pub fn new(columns: &[Field], key: &[usize], halves: UpdateHalves) -> Self {
        Self {
            columns: columns.to_vec(),
            key: key.to_vec(),
            halves,
            schema: changelog_schema(columns, true),
            clock: Arc::new(SystemClock),
            max_bytes: MAX_WAITING_BYTES,
            keys: placeholder_key_table(),
            rows: RowStore::new(&to_arrow_schema(columns)),
            delayed_deletes: Vec::new(),
            exact_key_hashes: HashMap::default(),
            next_due: None,
            quiet_ms: QUIET_MS,
            quiet_timer: QuietTimer::default(),
            undo_scope: None,
        }
    }

    /// Sets whether both halves of each update pass through the same subtasks, so that they arrive together.
    #[must_use]
    pub fn with_single_path(self, is_single_path: bool) -> Self {
        Self { quiet_ms: if is_single_path { SINGLE_PATH_QUIET_MS } else { QUIET_MS }, ..self }
    }

    /// Prepares the output for an undo log: a row that replaces none is a `+I`, and with
    /// [`UndoScope::AllChanges`], its old row precedes each `+U`. The input must have all old rows.
    #[must_use]
    pub fn with_undo_scope(self, undo_scope: Option<UndoScope>) -> Self {
        Self { undo_scope, ..self }
    }

    fn clear(&mut self) -> OperatorResult<()> {
        self.keys = GroupTable::new(&key_types(&self.columns, &self.key))?;
        self.rows = RowStore::new(&to_arrow_schema(&self.columns));
        self.delayed_deletes = Vec::new();
        self.exact_key_hashes = HashMap::default();
        self.next_due = None;
        Ok(())
    }

    fn memory_bytes(&self) -> usize {
        if self.next_due.is_none() {
            return 0;
        }
        let hash_bytes = self.exact_key_hashes.capacity() * size_of::<(u64, u64)>();
        hash_bytes
            + self.keys.bytes(0)
            + self.rows.memory_bytes()
            + size_of_val(self.delayed_deletes.as_slice())
    }

    /// Emits the deletes that are due at `now`, and returns their key ids. The keys stay in the key table.
    fn emit_due(&mut self, now: Timestamp, out: &mut dyn Output<RecordBatch>) -> OperatorResult<Vec<u32>> {
        let mut ids = Vec::new();
        let mut slots = Vec::new();
        for (id, waiting) in (0u32..).zip(&mut self.delayed_deletes) {
            if let Some(delete) = waiting.take_if(|delete| delete.due_at <= now) {
                ids.push(id);
                slots.push(delete.slot);
            }
        }

        for range in
            batch_size::ranges(slots.len(), self.rows.widest_row(), |at| self.rows.row_bytes(slots[at]))
        {
            let mut columns = self.rows.gather(&slots[range.clone()])?;
            columns.push(Arc::new(Int8Array::from_value(DELETE, range.len())));
            out.emit(RecordBatch::try_new(self.schema.clone(), columns)?)?;
        }
        slots.into_iter().for_each(|slot| self.rows.remove(slot));
        Ok(ids)
    }

    fn release_due_deletes(
        &mut self,
        now: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let released = self.emit_due(now, out)?;
        self.next_due = self.delayed_deletes.iter().flatten().map(|delete| delete.due_at).min();
        self.drop_keys(released)
    }

    /// Removes the given keys, except those with a delayed delete.
    fn drop_keys(&mut self, mut ids: Vec<u32>) -> OperatorResult<()> {
        if self.rows.len() == 0 {
            return self.clear();
        }
        ids.retain(|id| self.delayed_deletes[*id as usize].is_none());
        ids.sort_unstable();
        ids.dedup();
        self.keys.remove_all(&ids);
        Ok(())
    }

    /// Drops the waiting delete of a key, and returns its row. The caller must free the `cancelled_slots`.
    fn cancel(&mut self, id: u32, cancelled_slots: &mut Vec<u32>) -> Option<RowLocation> {
        let delete = self.delayed_deletes[id as usize].take()?;
        cancelled_slots.push(delete.slot);
        Some(RowLocation::Stored(delete.slot))
    }

    /// Whether the change at `row` is a retraction that must be delayed, because it may start an update.
    fn is_delayed_retraction(&self, kinds: &[i8], ids: &[u32], row: usize) -> bool {
        let may_be_followed = ids.get(row + 1).is_none_or(|next| *next == ids[row]);
        match self.halves {
            UpdateHalves::Adjacent => kinds[row] == UPDATE_BEFORE && may_be_followed,
            UpdateHalves::AdjacentDeleteAndInsert => is_retraction(kinds[row]) && may_be_followed,
            UpdateHalves::Apart => is_retraction(kinds[row]),
        }
    }

    /// Emits the changes, except for the retractions that wait.
    fn process(
        &mut self,
        rows: &RecordBatch,
        kinds: &[i8],
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if kinds.is_empty() {
            return Ok(());
        }

        let mut ids = Vec::new();
        self.keys.intern(&key_columns(rows, &self.key)?, kinds.len(), &mut ids)?;
        self.delayed_deletes.resize(self.delayed_deletes.len().max(self.keys.capacity()), None);

        let mut released = Vec::new();
        let mut cancelled_slots = Vec::new();
        let mut preceding_retraction = None;
        if self.halves != UpdateHalves::Apart {
            preceding_retraction = self.cancel(ids[0], &mut cancelled_slots);
            released = self.emit_due(Timestamp::MAX, out)?;
        }

        // Store a delayed retraction only if the next change does not supersede it.
        let is_stored =
            |row: usize| self.is_delayed_retraction(kinds, &ids, row) && ids.get(row + 1) != Some(&ids[row]);
        let stored: Vec<u32> = (0..kinds.len() as u32).filter(|row| is_stored(*row as usize)).collect();
        let slots =
            self.rows.add(RecordBatch::try_new(rows.schema(), take_rows(rows.columns(), &stored)?)?)?;
        let mut stored = stored.into_iter().zip(slots).peekable();

        let due = (self.clock.now_ms() + DELAY_MS) / TIMER_RESOLUTION_MS * TIMER_RESOLUTION_MS;
        let mut changes = ChangeBuffer::default();
        for (row, &id) in ids.iter().enumerate() {
            let old_row = self.cancel(id, &mut cancelled_slots).or(preceding_retraction.take());
            let input = RowLocation::Input(row);
            if let Some((_, slot)) = stored.next_if(|(stored, _)| *stored as usize == row) {
                self.delayed_deletes[id as usize] = Some(WaitingDelete { slot, due_at: due });
                self.next_due.get_or_insert(due);
            } else if self.is_delayed_retraction(kinds, &ids, row) {
                preceding_retraction = Some(input);
            } else if is_retraction(kinds[row]) {
                changes.push(DELETE, input);
            } else if let Some(old_row) = old_row {
                if self.undo_scope == Some(UndoScope::AllChanges) {
                    changes.push(UPDATE_BEFORE, old_row);
                }
                changes.push(UPDATE_AFTER, input);
            } else {
                changes.push(if self.undo_scope.is_some() { INSERT } else { kinds[row] }, input);
            }
        }
        let changes = changes.into_batch(self.schema.clone(), rows, &self.rows)?;
        self.rows.remove_all(&cancelled_slots);
        ids.extend(released);
        self.drop_keys(ids)?;

        if changes.num_rows() > 0 {
            out.emit(changes)?;
        }
        if self.halves == UpdateHalves::Apart && self.memory_bytes() > self.max_bytes {
            self.flush(out)?;
        }
        Ok(())
    }
}

/// Whether the changes are only inserts, and updates whose halves are adjacent and have the same key.
fn has_only_whole_updates(keys: &[ArrayRef], kinds: &[i8]) -> OperatorResult<bool> {
    let mut rest = kinds;
    while let [INSERT, later @ ..] | [UPDATE_BEFORE, UPDATE_AFTER, later @ ..] = rest {
        rest = later;
    }
    if !rest.is_empty() {
        return Ok(false);
    }

    let pair_count = kinds.len() - 1;
    let mut has_next_key = vec![true; pair_count];
    for column in keys {
        mark_differences(&column.slice(0, pair_count), &column.slice(1, pair_count), &mut has_next_key)?;
    }
    Ok(kinds.iter().zip(has_next_key).all(|(kind, has_next_key)| *kind != UPDATE_BEFORE || has_next_key))
}

/// Removes the `-U` rows of a batch with these row kinds.
pub(crate) fn without_old_rows(batch: &RecordBatch, kinds: &[i8]) -> OperatorResult<RecordBatch> {
    let is_retained: Vec<bool> = kinds.iter().map(|kind| *kind != UPDATE_BEFORE).collect();
    Ok(filter_record_batch(batch, &BooleanArray::from(is_retained))?)
}

/// Hashes keys without regard to case and trailing spaces, which the collations of many databases ignore.
fn collated_hashes(keys: &[ArrayRef], rows: usize) -> OperatorResult<Vec<u64>> {
    let mut folded = keys.to_vec();
    let mut buffer = String::new();
    for column in &mut folded {
        let Some(texts) = column.as_string_opt::<i32>() else { continue };
        let mut builder = StringBuilder::new();
        for text in texts {
            buffer.clear();
            buffer.extend(text.unwrap_or_default().trim_end().chars().flat_map(char::to_lowercase));
            builder.append_value(&buffer);
        }
        *column = Arc::new(builder.finish());
    }

    let mut hashes = Vec::new();
    hash_columns(&folded, rows, &mut hashes)?;
    Ok(hashes)
}

impl SqlOperator for ToUpserts {
    fn footprint(&self) -> Footprint<'_> {
        Footprint::Resident(self.memory_bytes())
    }
}

impl Operator<RecordBatch, RecordBatch> for ToUpserts {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.clock = context.clock.clone();
        self.max_bytes = MAX_WAITING_BYTES.min(context.memory.limit() / context.parallelism / MEMORY_DIVISOR);
        self.clear()
    }

    fn on_batch(
        &mut self,
        _: usize,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let (rows, kinds) = split_kinds(&batch, "an upsert sink")?;
        let is_unchanged =
            |kind: &i8| *kind == INSERT || (*kind == UPDATE_AFTER && self.undo_scope.is_none());
        if kinds.is_empty() || (self.next_due.is_none() && kinds.iter().all(is_unchanged)) {
            return out.emit(batch);
        }
        let quiet_ms = if kinds.len() < BUSY_BATCH_ROWS { self.quiet_ms } else { DELAY_MS };
        self.quiet_timer = QuietTimer::start(self.clock.now_ms(), quiet_ms);

        let keys = key_columns(&rows, &self.key)?;
        if self.next_due.is_none() && has_only_whole_updates(&keys, kinds)? {
            if self.undo_scope == Some(UndoScope::AllChanges) {
                return out.emit(batch);
            }
            return out.emit(without_old_rows(&batch, kinds)?);
        }

        let has_text = keys.iter().any(|column| column.as_string_opt::<i32>().is_some());
        if self.halves != UpdateHalves::Apart || !has_text {
            return self.process(&rows, kinds, out);
        }

        // Flush the waiting deletes before a key that differs only in case or trailing spaces. The delete of
        // `Ann` must not follow the insert of `ann`, which the sink may treat as the same key.
        let mut exact_hashes = Vec::new();
        hash_columns(&keys, kinds.len(), &mut exact_hashes)?;
        let mut start = 0;
        for (row, collated) in collated_hashes(&keys, kinds.len())?.into_iter().enumerate() {
            if self.exact_key_hashes.get(&collated).is_some_and(|exact| *exact != exact_hashes[row]) {
                self.process(&rows.slice(start, row - start), &kinds[start..row], out)?;
                self.flush(out)?;
                start = row;
            }
            if is_retraction(kinds[row]) {
                self.exact_key_hashes.insert(collated, exact_hashes[row]);
            }
        }
        self.process(&rows.slice(start, kinds.len() - start), &kinds[start..], out)
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        let due = self.next_due?;
        Some(self.quiet_timer.next_tick().map_or(due, |tick| tick.min(due)))
    }

    fn on_processing_time(
        &mut self,
        now: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if self.quiet_timer.expires(now) {
            return self.flush(out);
        }
        if self.next_due.is_some_and(|due| due <= now) {
            self.release_due_deletes(now, out)?;
        }
        Ok(())
    }

    fn flush(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.release_due_deletes(Timestamp::MAX, out)
    }

    fn finish(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.flush(out)
    }
}

#[cfg(test)]
mod tests {
    use streamkeeper_types::schema::DataType;

    use super::*;
    use crate::harness::{Harness, batch};

    /// The output while the changes arrive, in batches of `batch_rows`, and the output after the delay.
    fn upserts(halves: UpdateHalves, changes: &[&str], batch_rows: usize) -> [Vec<String>; 2] {
        let columns = ["id", "n"].map(|name| Field::new(name, DataType::string()));
        let mut operator = Harness::open(ToUpserts::new(&columns, &[0], halves)).unwrap();
        for lines in changes.chunks(batch_rows) {
            operator.push(0, batch(&columns, true, lines).unwrap()).unwrap();
        }

        let immediate = operator.take();
        while let Some(due) = operator.next_processing_time() {
            operator.processing_time(due).unwrap();
        }
        [immediate, operator.take()]
    }

    #[test]
    fn adjacent_update_halves_become_upserts_and_deletes_in_order_at_any_batch_size() {
        let changes = ["-U|1|0", "+U|1|1", "-U|1|1", "+U|2|1", "-D|2|1", "+I|2|2", "-U|3|0"];
        for batch_rows in 1..=changes.len() {
            let [immediate, delayed] = upserts(UpdateHalves::Adjacent, &changes, batch_rows);
            assert_eq!(immediate, ["+U[1, 1]", "-D[1, 1]", "+U[2, 1]", "-D[2, 1]", "+I[2, 2]"]);
            assert_eq!(delayed, ["-D[3, 0]"]);
        }
    }

    #[test]
    fn delete_precedes_the_insert_of_a_key_that_is_equal_under_collation() {
        let changes = ["-D|Ann|0", "+I|ann|0", "-D|ann|0", "+I|ann|1"];
        for halves in [UpdateHalves::AdjacentDeleteAndInsert, UpdateHalves::Apart] {
            for batch_rows in 1..=changes.len() {
                assert_eq!(
                    upserts(halves, &changes, batch_rows).concat(),
                    ["-D[Ann, 0]", "+I[ann, 0]", "+U[ann, 1]"]
                );
            }
        }
    }

    #[test]
    fn delete_is_released_when_the_input_pauses_but_not_after_a_stall() {
        let columns = [Field::new("id", DataType::string())];
        let mut operator = Harness::open(ToUpserts::new(&columns, &[0], UpdateHalves::Apart)).unwrap();
        operator.push(0, batch(&columns, true, &["-D|1"]).unwrap()).unwrap();
        operator.processing_time(2 * QUIET_MS).unwrap();
        operator.push(0, batch(&columns, true, &["+I|1", "-D|2"]).unwrap()).unwrap();
        assert_eq!(operator.take(), ["+U[1]"]);

        while let Some(due) = operator.next_processing_time().filter(|due| *due <= QUIET_MS) {
            operator.processing_time(due).unwrap();
        }
        assert_eq!(operator.take(), ["-D[2]"]);
    }

    #[test]
    fn separated_update_halves_become_one_upsert_at_any_batch_size() {
        let changes = ["-D|1|0", "-U|2|0", "-D|3|0", "+I|1|1", "+U|2|1", "-D|2|1", "+I|2|2"];
        for batch_rows in 1..=changes.len() {
            let [immediate, delayed] = upserts(UpdateHalves::Apart, &changes, batch_rows);
            assert_eq!(immediate, ["+U[1, 1]", "+U[2, 1]", "+U[2, 2]"]);
            assert_eq!(delayed, ["-D[3, 0]"]);
        }
    }
}
