//! The checkpoint format of MATCH_RECOGNIZE's partial matches and rows.

use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, AsArray, Int64Array, ListArray, ListBuilder, RecordBatch, UInt32Builder,
};
use arrow::datatypes::{
    DataType as ArrowType, Field as ArrowField, Int64Type, Schema, SchemaRef, UInt32Type,
};
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::pattern::{NO_ROW, PartialMatch};
use super::{MatchRecognizeState, Partition};
use crate::join::key_types;

pub(super) fn corrupt_state() -> OperatorError {
    OperatorError::fatal("the partial matches of MATCH_RECOGNIZE in the checkpoint are corrupt")
}

impl MatchRecognizeState {
    /// The slot of each row, with a sequence number that restores the row order: negative for rows that the
    /// NFA has consumed, and non-negative for pending rows.
    pub(super) fn numbered_rows(&self) -> impl Iterator<Item = (u32, i32)> {
        let retained = self.partitions.iter().flat_map(|partition| &partition.events.rows);
        let pending = self.pending.iter().map(|(_, event)| event.slot).zip(0..);
        retained.map(|event| event.slot).zip(i32::MIN..0).chain(pending)
    }

    /// The state schema of a partial match: the keys, the NFA state, the index of its first row among the
    /// retained rows, the row count per variable, and the first row's time.
    pub(super) fn attempts_schema(&self) -> SchemaRef {
        let types = key_types(&self.spec.input, &self.spec.partition).into_iter().enumerate();
        let mut fields: Vec<_> = types.map(|(i, t)| ArrowField::new(format!("$key{i}"), t, true)).collect();
        fields.extend(["$state", "$start"].map(|n| ArrowField::new(n, ArrowType::Int64, true)));
        fields.push(ArrowField::new_list("$rows", ArrowField::new("item", ArrowType::UInt32, true), true));
        fields.push(ArrowField::new("$time", ArrowType::Int64, true));
        Arc::new(Schema::new(fields))
    }

    /// Encodes the partial matches of the partitions `ids`. The empty partial match is included in its queue
    /// position, with -1 as its first row.
    pub(super) fn export_attempts(
        &self,
        ids: &[u32],
        owners: &mut Vec<u32>,
    ) -> OperatorResult<Vec<ArrayRef>> {
        let mut keys = Vec::new();
        let mut numbers = [Vec::new(), Vec::new()];
        let mut times = Vec::new();
        let mut rows = ListBuilder::new(UInt32Builder::new());
        for (owner, key) in (0..).zip(ids) {
            let Some(Partition { events, nfa_state, .. }) = self.partitions.get(*key as usize) else {
                continue;
            };
            if nfa_state.attempts().next().is_none() {
                continue;
            }
            for partial in nfa_state.all() {
                owners.push(owner);
                keys.push(*key);
                let start =
                    if partial.start == NO_ROW { -1 } else { (partial.start - events.first_number) as i64 };
                numbers[0].push(partial.state as i64);
                numbers[1].push(start);
                times.push(events.get(partial.start).map(|event| event.time));
                rows.append_value(partial.rows.iter().map(|rows| Some(*rows)));
            }
        }

        let mut columns = self.keys.key_columns(&keys)?;
        columns.extend(numbers.map(|values| Arc::new(Int64Array::from(values)) as ArrayRef));
        columns.push(Arc::new(rows.finish()));
        columns.push(Arc::new(Int64Array::from(times)));
        Ok(columns)
    }

    /// Decodes stored partial matches into `unsettled`.
    pub(super) fn add_attempts(&mut self, stored: &RecordBatch) -> OperatorResult<()> {
        let width = self.spec.partition.len();
        let mut keys = Vec::new();
        self.keys.intern(&stored.columns()[..width], stored.num_rows(), &mut keys)?;
        self.reserve_keys();

        let column = |at: usize| stored.columns().get(width + at).ok_or_else(corrupt_state);
        let [state, start] = [column(0)?, column(1)?].map(AsArray::as_primitive::<Int64Type>);
        let lists: &ListArray = column(2)?.as_list_opt().ok_or_else(corrupt_state)?;
        // Older checkpoints lack the time column.
        let times = stored.columns().get(width + 3).and_then(|times| times.as_primitive_opt::<Int64Type>());

        for (row, key) in keys.iter().enumerate() {
            let time = times.filter(|times| times.is_valid(row)).map(|times| times.value(row));
            let rows = lists
                .value(row)
                .as_primitive_opt::<UInt32Type>()
                .ok_or_else(corrupt_state)?
                .values()
                .to_vec();
            let start = u64::try_from(start.value(row)).unwrap_or(NO_ROW);
            self.unsettled.1.push((*key, PartialMatch::new(state.value(row) as usize, start, rows), time));
        }
        Ok(())
    }

    /// Encodes the rows of the partitions `ids` with their sequence numbers.
    pub(super) fn export_rows(&self, ids: &[u32], owners: &mut Vec<u32>) -> OperatorResult<Vec<ArrayRef>> {
        self.rows.export_numbered(ids, owners, |key| {
            let retained =
                self.partitions.get(key as usize).into_iter().flat_map(|partition| &partition.events.rows);
            let pending =
                self.pending.rows_of_key(key).iter().map(|pending| (pending.row.slot, pending.position));
            retained.map(|event| event.slot).zip(i32::MIN..0).chain(pending)
        })
    }
}
