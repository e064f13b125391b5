//! Changelog normalization: converts an upsert stream (the latest row of each key, and deleted keys) into a
//! full changelog.
//!
//! Invariant: the emitted changelog materializes to the last row of each key. Every update includes the old
//! row, and every deletion of a stored key has all columns.
//!
//! The operator also removes duplicate events from a full changelog
//! (`table.exec.source.cdc-events-duplicate`): the stored row replaces the old row of each event.
//!
//! If a source omits values from an update, it [marks them as unchanged](UNCHANGED_COLUMN), and this operator
//! fills them in from the previous row.

use std::sync::Arc;
use std::time::Duration;

use arrow::array::{Array, ArrayRef, AsArray, BinaryArray, RecordBatch, UInt32Array};
use arrow::compute::{filter_record_batch, interleave, take, take_record_batch};
use arrow::datatypes::{Int8Type, SchemaRef};
use foldhash::HashMap;
use streamkeeper_connector_api::table::UNCHANGED_COLUMN;
use streamkeeper_dataflow::api::operator::Output;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::expr::shown;
use streamkeeper_types::row_kind::{DELETE, INSERT, UPDATE_AFTER, UPDATE_BEFORE};
use streamkeeper_types::schema::Field;
use streamkeeper_types::zone::Zone;

use super::aggregate::mark_differences;
use super::calc::changelog_schema;
use super::change_buffer::{ChangeBuffer, RowLocation};
use super::join::placeholder_key_table;
use super::join::row_store::NO_ROW;
use super::keyed::containers::{Container, ContainerStorage, Containers, UniqueRows};
use super::keyed::{KeyedLogic, KeyedOperator, LastAccess, state_names};
use super::keys::GroupTable;
use crate::materialized_table::rows::Snapshot;
use crate::row_kinds::missing_row_kind;

const ROWS_STATE: &str = state_names::NORMALIZED_ROWS;

/// The changelog normalization operator, which stores the last row of each key.
pub type Normalize = KeyedOperator<NormalizeState>;

/// State and logic of [`Normalize`].
pub struct NormalizeState {
    /// The schema of the output changelog.
    schema: SchemaRef,
    table: GroupTable,
    /// The last row of each key.
    stored: UniqueRows,
    /// Whether the input has UPDATE_BEFORE rows.
    has_update_before: bool,
    /// Whether an update that changes no value is dropped.
    skips_unchanged: bool,
    /// Whether placeholder rows are dropped. A placeholder is an insert that is directly followed by the
    /// deletion of its key.
    skips_placeholders: bool,
    /// Whether the deletion of a key without a stored row is emitted, with the values that the input has.
    deletes_unknown_keys: bool,
}

impl Normalize {
    /// Creates the operator for input with these columns followed by a row kind, whose primary key is the
    /// columns `keys`. A key expires after `ttl` without a row; a zero `ttl` disables expiry.
    pub fn new(columns: Vec<Field>, keys: Vec<usize>, ttl: Duration) -> Self {
        let schema = changelog_schema(&columns, true);
        Self::from_logic(NormalizeState {
            schema,
            table: placeholder_key_table(),
            stored: UniqueRows::new(ROWS_STATE, columns, keys),
            has_update_before: false,
            skips_unchanged: false,
            skips_placeholders: false,
            deletes_unknown_keys: false,
        })
        .with_state_ttls([ttl])
    }

    /// Takes a snapshot of all rows, without copying them.
    pub(crate) fn snapshot_rows(&self) -> OperatorResult<Snapshot> {
        Ok(Snapshot {
            in_memory: self.tiers.state.stored.capture(),
            on_disk: self.tiers.spilled_rows_reader()?,
        })
    }

    /// Configures the operator for a full changelog whose events may be repeated, or whose old rows are
    /// unreliable. With a state TTL, unchanged rows must not be skipped: they renew the state of downstream
    /// operators.
    #[must_use]
    pub fn deduplicating(mut self, skips_unchanged: bool) -> Self {
        self.tiers.state.has_update_before = true;
        self.tiers.state.skips_unchanged = skips_unchanged;
        self
    }

    /// Sets whether the placeholder rows of a resumed snapshot are dropped. A placeholder is an insert that
    /// is directly followed by the deletion of its key.
    #[must_use]
    pub fn skipping_placeholders(mut self, skips: bool) -> Self {
        self.tiers.state.skips_placeholders = skips;
        self
    }

    /// Sets whether the deletions of expired keys are emitted. The consumers must need only their keys.
    #[must_use]
    pub fn deleting_unknown_keys(mut self, deletes: bool) -> Self {
        self.tiers.state.deletes_unknown_keys = deletes;
        self
    }
}

/// The location of a value: the current batch (0) or the stored rows (1), and the row index.
type ValueLocation = (usize, usize);

impl NormalizeState {
    /// Fills in the values that are marked as unchanged from the previous row of the same key. `is_new`
    /// distinguishes upserts from retractions.
    fn fill_unchanged(
        &self,
        rows: &RecordBatch,
        keys: &[u32],
        is_new: impl Fn(&u32) -> bool,
        unchanged: &BinaryArray,
    ) -> OperatorResult<RecordBatch> {
        let mut slots = Vec::new();
        // For each key seen in this batch so far: its latest row, or `None` if it was deleted.
        let mut newest: HashMap<u32, Option<usize>> = HashMap::default();
        let mut locations: Vec<Option<Vec<ValueLocation>>> = vec![None; rows.num_columns()];
        for (row, key) in (0u32..).zip(keys) {
            let at = row as usize;
            if unchanged.is_valid(at) {
                let before = match (newest.get(key), self.stored.slots[*key as usize]) {
                    (Some(Some(before)), _) => (0, *before),
                    (None, slot) if slot != NO_ROW => {
                        slots.push(slot);
                        (1, slots.len() - 1)
                    }
                    // No previous row is known. If the byte after the bitmap is 1, the source has queried the
                    // unchanged values, so the row's own values are used.
                    _ if unchanged.value(at).get(rows.num_columns().div_ceil(8)) == Some(&1) => {
                        newest.insert(*key, is_new(&row).then_some(at));
                        continue;
                    }
                    _ => return Err(self.missing_row_error(rows, at)),
                };

                let bitmap = unchanged.value(at);
                let is_marked =
                    |column: &usize| bitmap.get(column / 8).is_some_and(|byte| byte >> (column % 8) & 1 == 1);
                for column in (0..rows.num_columns()).filter(is_marked) {
                    let locations = locations[column]
                        .get_or_insert_with(|| (0..rows.num_rows()).map(|row| (0, row)).collect());
                    // The previous row in this batch may have inherited the value too.
                    locations[at] = if before.0 == 0 { locations[before.1] } else { before };
                }
            }
            newest.insert(*key, is_new(&row).then_some(at));
        }

        let stored = self.stored.rows.gather(&slots)?;
        let column = |(at, locations): (usize, Option<Vec<ValueLocation>>)| -> OperatorResult<ArrayRef> {
            let Some(locations) = locations else { return Ok(rows.column(at).clone()) };
            Ok(interleave(&[rows.column(at).as_ref(), stored[at].as_ref()], &locations)?)
        };
        let columns = locations.into_iter().enumerate().map(column).collect::<OperatorResult<Vec<_>>>()?;
        Ok(RecordBatch::try_new(rows.schema(), columns)?)
    }

    /// The error for an update that omits values, when the previous row is not in state.
    fn missing_row_error(&self, rows: &RecordBatch, row: usize) -> OperatorError {
        let key = self.stored.keys.iter().map(|column| {
            let Field { name, data_type } = &self.stored.columns[*column];
            let value = shown(rows.column(*column), data_type, row, Zone::UTC);
            format!("{name} = {}", value.as_deref().unwrap_or("NULL"))
        });
        OperatorError::fatal(format!(
            "an update omits unchanged large (TOASTed) values, and the previous row with {} is not \
             in state: the table was not read from the beginning, or the row has expired \
             (table.exec.state.ttl). Read the whole table ('scan.startup.mode' = 'initial'), or run \
             ALTER TABLE … REPLICA IDENTITY FULL",
            key.collect::<Vec<_>>().join(", ")
        ))
    }
}

/// Removes the updates whose old and new rows are equal. Each old row is directly followed by its new row.
fn without_unchanged(changes: &RecordBatch) -> OperatorResult<RecordBatch> {
    let width = changes.num_columns() - 1;
    let kinds = changes.column(width).as_primitive::<Int8Type>().values();
    let updates = (0u32..).zip(kinds).filter(|(_, kind)| **kind == UPDATE_BEFORE);
    let before = UInt32Array::from_iter_values(updates.map(|(row, _)| row));
    let after = UInt32Array::from_iter_values(before.values().iter().map(|row| row + 1));
    let mut same = vec![true; before.len()];
    for column in &changes.columns()[..width] {
        mark_differences(&take(column, &before, None)?, &take(column, &after, None)?, &mut same)?;
    }

    let mut is_retained = vec![true; changes.num_rows()];
    for (row, _) in before.values().iter().zip(same).filter(|(_, same)| *same) {
        is_retained[*row as usize..][..2].fill(false);
    }
    Ok(filter_record_batch(changes, &is_retained.into())?)
}

impl ContainerStorage for NormalizeState {
    type Containers = UniqueRows;

    fn storage(&self) -> (&GroupTable, &Self::Containers) {
        (&self.table, &self.stored)
    }

    fn storage_mut(&mut self) -> (&mut GroupTable, &mut Self::Containers) {
        (&mut self.table, &mut self.stored)
    }
}

impl KeyedLogic for NormalizeState {
    fn is_passive(&self) -> bool {
        true
    }

    fn on_batch(
        &mut self,
        _input: usize,
        batch: RecordBatch,
        access: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let width = self.stored.columns.len();
        let kinds = batch.columns().get(width).and_then(|kinds| kinds.as_primitive_opt::<Int8Type>());
        let kinds = kinds.ok_or_else(|| missing_row_kind("changelog normalization"))?.clone();
        let mut rows = batch.project(&(0..width).collect::<Vec<_>>())?;
        let keys = self.stored.intern_keys(&mut self.table, 0, &rows)?;
        access.touch(0, &keys);

        let is_new = |row: &u32| matches!(kinds.value(*row as usize), INSERT | UPDATE_AFTER);
        let unchanged =
            batch.column_by_name(UNCHANGED_COLUMN).and_then(|bitmap| bitmap.as_binary_opt::<i32>());
        if let Some(unchanged) = unchanged.filter(|bitmap| bitmap.null_count() < bitmap.len()) {
            rows = self.fill_unchanged(&rows, &keys, is_new, unchanged)?;
        }

        let additions = UInt32Array::from_iter_values((0..keys.len() as u32).filter(is_new));
        let mut new_slots = self.stored.rows.add(take_record_batch(&rows, &additions)?)?.into_iter();

        let mut changes = ChangeBuffer::default();
        let mut freed_slots = Vec::new();
        for (row, key) in (0u32..).zip(&keys) {
            // Skip an UPDATE_BEFORE whose UPDATE_AFTER has the same key. It is a deletion only if the key
            // changes.
            let at = row as usize;
            if self.has_update_before
                && kinds.value(at) == UPDATE_BEFORE
                && keys.get(at + 1) == Some(key)
                && kinds.value(at + 1) == UPDATE_AFTER
            {
                continue;
            }

            let last = &mut self.stored.slots[*key as usize];
            let next = if is_new(&row) { new_slots.next().unwrap_or(NO_ROW) } else { NO_ROW };
            if self.skips_placeholders
                && kinds.value(at) == INSERT
                && keys.get(at + 1) == Some(key)
                && kinds.value(at + 1) == DELETE
            {
                freed_slots.push(next);
                continue;
            }

            let before = std::mem::replace(last, next);
            let (old, new) = match (before, next) {
                (NO_ROW, _) => (DELETE, INSERT),
                (_, NO_ROW) => (DELETE, INSERT),
                _ => (UPDATE_BEFORE, UPDATE_AFTER),
            };
            for (slot, kind) in [(before, old), (next, new)].into_iter().filter(|(slot, _)| *slot != NO_ROW) {
                changes.push(kind, RowLocation::Stored(slot));
            }
            if before != NO_ROW {
                freed_slots.push(before);
            } else if next == NO_ROW && self.deletes_unknown_keys {
                changes.push(DELETE, RowLocation::Input(at));
            }
        }

        let changes = changes.into_batch(Arc::clone(&self.schema), &rows, &self.stored.rows)?;
        let changes = if self.skips_unchanged { without_unchanged(&changes)? } else { changes };
        if changes.num_rows() > 0 {
            out.emit(changes)?;
        }

        self.stored.rows.remove_all(&freed_slots);
        let mut deleted_keys = keys;
        deleted_keys.retain(|key| self.stored.slots[*key as usize] == NO_ROW);
        deleted_keys.sort_unstable();
        deleted_keys.dedup();
        deleted_keys.into_iter().for_each(|key| self.table.remove(key));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use streamkeeper_types::schema::{DataType, TypeKind};

    use super::*;
    use crate::harness::{Harness, batch};

    /// Builds a batch in which each row has a bitmap of its unchanged columns.
    fn batch_with_unchanged_bits(columns: &[Field], lines: &[(&str, Option<u8>)]) -> RecordBatch {
        let lines: Vec<_> =
            lines.iter().map(|(line, bitmap)| (*line, bitmap.map(|bitmap| vec![bitmap]))).collect();
        batch_with_unchanged_bitmaps(columns, &lines)
    }

    fn batch_with_unchanged_bitmaps(columns: &[Field], lines: &[(&str, Option<Vec<u8>>)]) -> RecordBatch {
        let rows = batch(columns, true, &lines.iter().map(|(line, _)| *line).collect::<Vec<_>>())
            .expect("invalid test rows");
        let bitmap: ArrayRef =
            Arc::new(lines.iter().map(|(_, bitmap)| bitmap.as_deref()).collect::<BinaryArray>());
        let schema = rows.schema();
        let named =
            schema.fields().iter().map(|field| field.name().clone()).zip(rows.columns().iter().cloned());
        RecordBatch::try_from_iter(named.chain([(UNCHANGED_COLUMN.to_owned(), bitmap)]))
            .expect("invalid test batch")
    }

    #[test]
    fn unchanged_values_are_filled_in_from_the_previous_row() {
        let text = |name| Field::new(name, DataType::string());
        let columns = [Field::new("id", TypeKind::Int.into()), text("title"), text("body")];
        let open = || Normalize::new(columns.to_vec(), vec![0], Duration::ZERO);
        let mut rows = Harness::open(open()).expect("failed to open the operator");
        rows.push(0, batch_with_unchanged_bits(&columns, &[("+U|1|a|large", None), ("+U|2|b|other", None)]))
            .expect("invalid test rows");
        assert_eq!(rows.take(), ["+I[1, a, large]", "+I[2, b, other]"]);
        // An unchanged value is inherited in three ways: twice in one batch, from a value that was just
        // updated, and from a row first seen in this batch.
        let changes = [
            ("+U|1|A|null", Some(4)),
            ("+U|1|AA|null", Some(4)),
            ("+U|2|b|new", None),
            ("+U|2|null|null", Some(6)),
            ("+U|3|c|third", None),
            ("+U|3|C|null", Some(4)),
        ];
        rows.push(0, batch_with_unchanged_bits(&columns, &changes))
            .expect("failed to fill in unchanged values");
        assert_eq!(
            rows.take(),
            [
                "-U[1, a, large]",
                "+U[1, A, large]",
                "-U[1, A, large]",
                "+U[1, AA, large]",
                "-U[2, b, other]",
                "+U[2, b, new]",
                "-U[2, b, new]",
                "+U[2, b, new]",
                "+I[3, c, third]",
                "-U[3, c, third]",
                "+U[3, C, third]",
            ]
        );

        // Values that the source has queried are used only if no previous row is stored.
        let queried = [
            ("+U|1|AA|later", Some(vec![4, 1])),
            ("+U|4|d|asked", Some(vec![4, 1])),
            ("+U|4|D|null", Some(vec![4])),
        ];
        rows.push(0, batch_with_unchanged_bitmaps(&columns, &queried))
            .expect("failed to fill in unchanged values");
        let expected =
            ["-U[1, AA, large]", "+U[1, AA, large]", "+I[4, d, asked]", "-U[4, d, asked]", "+U[4, D, asked]"];
        assert_eq!(rows.take(), expected);

        let state = rows.snapshot().expect("failed to take a snapshot");
        let mut rows = Harness::restore(open(), &state, 0, 1).expect("failed to restore");
        rows.push(0, batch_with_unchanged_bits(&columns, &[("+U|1|B|null", Some(4))]))
            .expect("the previous row must be restored");
        assert_eq!(rows.take(), ["-U[1, AA, large]", "+U[1, B, large]"]);

        let unknown = [("-D|1|null|null", None), ("+U|1|C|null", Some(4))];
        let message = rows
            .push(0, batch_with_unchanged_bits(&columns, &unknown))
            .expect_err("the previous row was deleted")
            .to_string();
        assert!(message.contains("the previous row with id = 1 is not in state"), "{message}");
    }
}
