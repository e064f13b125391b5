//! Window join: joins rows with equal windows and keys when the window closes.

use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch};
use arrow::compute::concat_batches;
use arrow::datatypes::{DataType, SchemaRef};
use streamkeeper_dataflow::api::bad_rows::BadRows;
use streamkeeper_dataflow::api::operator::Output;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::spec::{JoinKind, WindowJoinSpec};

use super::output::{JoinOutputBuilder, OUTPUT_ROWS, RowSource, key_types, rows_with_null, take_rows};
use super::rekey::StoredKeys;
use super::row_store::NO_ROW;
use crate::keys::{GroupTable, NO_GROUP, key_columns};
use crate::window_buffer::{WindowBuffer, WindowLogic};
use crate::window_rows::{Input, total_row_count};

/// Joins two inputs whose rows carry their windows.
pub type WindowJoin = WindowBuffer<WindowJoinLogic>;

/// Joins the rows of a closed window.
pub struct WindowJoinLogic {
    kind: JoinKind,
    output_builder: JoinOutputBuilder,
    sides: [Side; 2],
    key_types: Vec<DataType>,
}

struct Side {
    schema: SchemaRef,
    keys: Vec<usize>,
}

/// One input's rows in a window that is firing.
struct FiringSide {
    columns: Vec<ArrayRef>,
    /// The key id of each row, or [`NO_GROUP`] if the key contains NULL.
    keys: Vec<u32>,
    matched: Vec<bool>,
}

impl WindowJoin {
    /// Creates a window join.
    pub fn new(spec: WindowJoinSpec) -> Self {
        let join = &spec.join;
        let left = Input::new("left", &join.left, &join.left_keys, spec.left_window);
        let right = Input::new("right", &join.right, &join.right_keys, spec.right_window);
        let side =
            |input: &Input, keys: &[usize]| Side { schema: Arc::clone(&input.schema), keys: keys.to_vec() };
        let logic = WindowJoinLogic {
            kind: join.kind,
            output_builder: JoinOutputBuilder::new(join, false),
            sides: [side(&left, &join.left_keys), side(&right, &join.right_keys)],
            key_types: key_types(&join.left, &join.left_keys),
        };
        Self::with_logic(logic, vec![left, right], !join.left_keys.is_empty())
    }

    /// Sets how checkpoints describe the join keys, so that rows that were stored under other keys can be
    /// restored.
    pub fn with_stored_keys(mut self, keys: &Arc<StoredKeys>) -> Self {
        for (input, side) in self.inputs.iter_mut().enumerate() {
            side.fingerprint = keys.fingerprint(input);
        }
        self.stored_keys = Some(Arc::clone(keys));
        self
    }
}

impl WindowLogic for WindowJoinLogic {
    fn set_bad_rows(&mut self, bad_rows: BadRows) {
        self.output_builder.bad_rows = bad_rows;
    }

    fn fire(&self, window: &[Vec<RecordBatch>], out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        let [left_rows, right_rows] = [0, 1].map(|input| total_row_count(&window[input]));
        let has_no_output = match self.kind {
            JoinKind::Inner | JoinKind::Semi => left_rows == 0 || right_rows == 0,
            JoinKind::Left | JoinKind::Anti => left_rows == 0,
            JoinKind::Right => right_rows == 0,
            JoinKind::Full => false,
        };
        if has_no_output {
            return Ok(());
        }

        let mut table = GroupTable::new(&self.key_types)?;
        let mut left = self.firing_side(0, &window[0], &mut table)?;
        let mut right = self.firing_side(1, &window[1], &mut table)?;
        self.join(&mut left, &mut right, table.capacity(), out)?;

        match self.kind {
            JoinKind::Inner => Ok(()),
            JoinKind::Semi => self.emit_left(&left, true, out),
            JoinKind::Anti => self.emit_left(&left, false, out),
            JoinKind::Left => self.emit_null_padded(&left, &right, 0, out),
            JoinKind::Right => self.emit_null_padded(&left, &right, 1, out),
            JoinKind::Full => {
                self.emit_null_padded(&left, &right, 0, out)?;
                self.emit_null_padded(&left, &right, 1, out)
            }
        }
    }
}

impl WindowJoinLogic {
    fn firing_side(
        &self,
        input: usize,
        batches: &[RecordBatch],
        table: &mut GroupTable,
    ) -> OperatorResult<FiringSide> {
        let side = &self.sides[input];
        let rows = concat_batches(&side.schema, batches)?;
        if rows.num_rows() >= NO_ROW as usize {
            return Err(OperatorError::fatal("a window join holds more than 4 billion rows in one window"));
        }

        let columns = key_columns(&rows, &side.keys)?;
        let mut keys = Vec::new();
        table.intern(&columns, rows.num_rows(), &mut keys)?;
        if let Some(nulls) = rows_with_null(&columns, rows.num_rows()) {
            for (key, _) in keys.iter_mut().zip(nulls).filter(|(_, null)| *null) {
                *key = NO_GROUP;
            }
        }
        Ok(FiringSide { columns: rows.columns().to_vec(), matched: vec![false; keys.len()], keys })
    }

    /// Marks all matching rows, and emits the pairs unless this is a semi or anti join.
    fn join(
        &self,
        left: &mut FiringSide,
        right: &mut FiringSide,
        keys: usize,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        // Right rows sorted by key: those of key k are `by_key[starts[k]..starts[k + 1]]`.
        let mut starts = vec![0u32; keys + 1];
        for key in right.keys.iter().filter(|key| **key != NO_GROUP) {
            starts[*key as usize + 1] += 1;
        }
        for key in 0..keys {
            starts[key + 1] += starts[key];
        }

        let mut next = starts.clone();
        let mut by_key = vec![0u32; starts[keys] as usize];
        for (row, key) in (0u32..).zip(&right.keys).filter(|(_, key)| **key != NO_GROUP) {
            by_key[next[*key as usize] as usize] = row;
            next[*key as usize] += 1;
        }

        let only_tests_existence =
            matches!(self.kind, JoinKind::Semi | JoinKind::Anti) && !self.output_builder.has_condition();
        let mut left_rows = Vec::new();
        let mut right_rows = Vec::new();
        for row in 0..left.keys.len() {
            let key = left.keys[row];
            if key == NO_GROUP {
                continue;
            }
            let mut candidates = &by_key[starts[key as usize] as usize..starts[key as usize + 1] as usize];
            if only_tests_existence {
                left.matched[row] = !candidates.is_empty();
                continue;
            }
            while !candidates.is_empty() {
                let (chunk, rest) = candidates.split_at(candidates.len().min(OUTPUT_ROWS - left_rows.len()));
                left_rows.extend(std::iter::repeat_n(row as u32, chunk.len()));
                right_rows.extend_from_slice(chunk);
                candidates = rest;
                if left_rows.len() == OUTPUT_ROWS {
                    self.emit_pairs(left, right, &mut left_rows, &mut right_rows, out)?;
                }
            }
        }
        self.emit_pairs(left, right, &mut left_rows, &mut right_rows, out)
    }

    fn emit_pairs(
        &self,
        left: &mut FiringSide,
        right: &mut FiringSide,
        left_rows: &mut Vec<u32>,
        right_rows: &mut Vec<u32>,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if self.output_builder.has_condition() && !left_rows.is_empty() {
            let lefts = RowSource::Columns(&left.columns);
            let rights = RowSource::Columns(&right.columns);
            let accepted =
                self.output_builder.evaluate_condition([(lefts, left_rows), (rights, right_rows)])?;
            let mut keep = accepted.iter().map(|a| a == Some(true));
            left_rows.retain(|_| keep.next() == Some(true));
            let mut keep = accepted.iter().map(|a| a == Some(true));
            right_rows.retain(|_| keep.next() == Some(true));
        }

        for (l, r) in left_rows.iter().zip(right_rows.iter()) {
            left.matched[*l as usize] = true;
            right.matched[*r as usize] = true;
        }
        if !left_rows.is_empty() && !matches!(self.kind, JoinKind::Semi | JoinKind::Anti) {
            let columns = (take_rows(&left.columns, left_rows)?, take_rows(&right.columns, right_rows)?);
            out.emit(self.output_builder.build_batch(columns.0, columns.1, left_rows.len(), None)?)?;
        }
        left_rows.clear();
        right_rows.clear();
        Ok(())
    }

    /// Emits the left rows whose match flag equals `matched`.
    fn emit_left(
        &self,
        left: &FiringSide,
        matched: bool,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        for rows in left.rows_where_matched_is(matched).chunks(OUTPUT_ROWS) {
            let columns = take_rows(&left.columns, rows)?;
            out.emit(self.output_builder.build_batch(columns, Vec::new(), rows.len(), None)?)?;
        }
        Ok(())
    }

    /// Emits unmatched rows of one side with NULLs for the other.
    fn emit_null_padded(
        &self,
        left: &FiringSide,
        right: &FiringSide,
        input: usize,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let own = if input == 0 { left } else { right };
        for rows in own.rows_where_matched_is(false).chunks(OUTPUT_ROWS) {
            let nulls = vec![NO_ROW; rows.len()];
            let (left_rows, right_rows) = if input == 0 { (rows, &nulls[..]) } else { (&nulls[..], rows) };
            let columns = (take_rows(&left.columns, left_rows)?, take_rows(&right.columns, right_rows)?);
            out.emit(self.output_builder.build_batch(columns.0, columns.1, rows.len(), None)?)?;
        }
        Ok(())
    }
}

impl FiringSide {
    fn rows_where_matched_is(&self, matched: bool) -> Vec<u32> {
        let rows = (0u32..).zip(&self.matched).filter(|(_, m)| **m == matched);
        rows.map(|(row, _)| row).collect()
    }
}
