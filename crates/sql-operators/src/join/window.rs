//! Window join: joins rows with equal windows and keys when the window closes.
//!
//! Invariant: a window's rows are buffered while it is [open](crate::open_windows), then joined
//! once and released. Rows that arrive later are dropped and counted as late.

use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch};
use arrow::compute::concat_batches;
use arrow::datatypes::SchemaRef;
use streamkeeper_dataflow::api::bad_rows::BadRows;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::backend::store::{CapturedState, KeyedShare, KeyedStore};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::data::key_group::KeptKeyGroups;
use streamkeeper_dataflow::monitoring::metrics::TaskMetrics;
use streamkeeper_dataflow::snapshot::state::{RestoredState, SnapshotFn};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::spec::{JoinKind, WindowJoinSpec};
use streamkeeper_types::schema::{Field, to_arrow_schema};

use super::output::{JoinOutputBuilder, OUTPUT_ROWS, RowSource, key_types, rows_with_null, take_rows};
use super::rekey::StoredKeys;
use super::row_store::NO_ROW;
use super::state::fingerprint;
use crate::account::{Footprint, SqlOperator};
use crate::keyed::AppendedRows;
use crate::keys::{GroupTable, NO_GROUP, key_columns};
use crate::open_windows::OpenWindows;
use crate::window_rows::{Input, WindowRows, WindowSpillContext, not_open_error, total_row_count};

/// Joins two inputs whose rows carry their windows.
pub struct WindowJoin {
    kind: JoinKind,
    output_builder: JoinOutputBuilder,
    sides: [Side; 2],
    time_zone: Option<String>,
    windows: OpenWindows<WindowRows>,
    appended: AppendedRows,
    /// The spill format and memory budget. Set when the operator is opened.
    spill_context: Option<WindowSpillContext>,
    share: KeyedShare,
    metrics: Arc<TaskMetrics>,
    stored_keys: Option<Arc<StoredKeys>>,
}

struct Side {
    name: &'static str,
    columns: Vec<Field>,
    schema: SchemaRef,
    keys: Vec<usize>,
    /// The checkpoint fingerprint of the rows and their keys.
    fingerprint: String,
    /// The positions of the `window_start` and `window_end` columns.
    window: (usize, usize),
    /// The watermark of this input alone.
    watermark: Timestamp,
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
        let side = |name, columns: &[Field], keys: &[usize], window| Side {
            name,
            columns: columns.to_vec(),
            schema: to_arrow_schema(columns),
            keys: keys.to_vec(),
            fingerprint: fingerprint(columns, &state_keys(keys, window)),
            window,
            watermark: MIN_WATERMARK,
        };
        Self {
            kind: join.kind,
            output_builder: JoinOutputBuilder::new(join, false),
            sides: [
                side("left", &join.left, &join.left_keys, spec.left_window),
                side("right", &join.right, &join.right_keys, spec.right_window),
            ],
            time_zone: None,
            windows: OpenWindows::default(),
            appended: AppendedRows::default(),
            spill_context: None,
            share: KeyedShare::default(),
            metrics: Arc::default(),
            stored_keys: None,
        }
    }

    /// Sets the IANA time zone of window columns that were derived from a TIMESTAMP_LTZ column.
    #[must_use]
    pub fn with_time_zone(mut self, time_zone: Option<String>) -> Self {
        self.time_zone = time_zone;
        self
    }

    /// Sets how checkpoints describe the join keys, so that rows that were stored under other keys can be
    /// restored.
    pub fn with_stored_keys(mut self, keys: &Arc<StoredKeys>) -> Self {
        for (input, side) in self.sides.iter_mut().enumerate() {
            side.fingerprint = keys.fingerprint(input);
        }
        self.stored_keys = Some(Arc::clone(keys));
        self
    }

    /// Adds rows to their windows. Returns the number of rows that are dropped as late, by the operator's
    /// watermark or by `watermark`.
    fn add(&mut self, input: usize, batch: RecordBatch, watermark: Timestamp) -> OperatorResult<u64> {
        let spill_context = self.spill_context.as_ref().ok_or_else(not_open_error)?;
        let end = self.sides[input].window.1;
        self.windows.add(
            end,
            watermark,
            batch,
            || spill_context.new_window(),
            |window, batch| {
                self.appended.push(input, &batch)?;
                if self.appended.is_deferred() {
                    return Ok(());
                }
                window.add(spill_context, input, batch)?;
                window.make_room(spill_context)
            },
        )
    }

    /// Buffers the rows that a restore has deferred.
    fn replay(&mut self) -> OperatorResult<()> {
        let Some(mut replay) = self.appended.begin_replay() else { return Ok(()) };
        for input in 0..2 {
            replay.read(input, |batch| self.add(input, batch, MIN_WATERMARK).map(drop))?;
        }
        self.appended.end_replay(replay);
        Ok(())
    }

    fn adopt(&mut self, context: &OperatorContext) -> OperatorResult<bool> {
        let spill_context = self.spill_context.as_ref().ok_or_else(not_open_error)?;
        self.windows.adopt(context, spill_context, &mut self.appended)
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

        let types = key_types(&self.sides[0].columns, &self.sides[0].keys);
        let mut table = GroupTable::new(&types)?;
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

/// The columns by which the state is partitioned. A join without keys is partitioned by window.
fn state_keys(keys: &[usize], (start, end): (usize, usize)) -> Vec<usize> {
    if keys.is_empty() { vec![start, end] } else { keys.to_vec() }
}

impl Side {
    fn window_input(&self) -> Input {
        let keys = state_keys(&self.keys, self.window);
        let fingerprint = self.fingerprint.clone();
        Input { state: self.name, fingerprint, schema: self.schema.clone(), keys }
    }
}

impl KeyedStore for WindowJoin {
    fn share(&mut self) -> &mut KeyedShare {
        &mut self.share
    }

    fn restore(&mut self, restored: &RestoredState) -> OperatorResult<()> {
        self.sides.iter_mut().for_each(|side| side.watermark = MIN_WATERMARK);
        if self.appended.is_deferred() {
            return Ok(());
        }
        for input in 0..2 {
            let Input { state, fingerprint, .. } = self.sides[input].window_input();
            AppendedRows::restore(restored, state, &fingerprint, |batch, watermark| {
                self.add(input, batch, watermark).map(drop)
            })?;
        }
        Ok(())
    }

    fn retain(&mut self, kept: &KeptKeyGroups) -> OperatorResult<()> {
        if self.appended.is_deferred() {
            return Ok(());
        }
        let spill_context = self.spill_context.as_ref().ok_or_else(not_open_error)?;
        self.windows.retain(|window| window.retain(spill_context, kept))
    }

    fn capture(&mut self) -> OperatorResult<Vec<CapturedState>> {
        if !self.appended.may_list_runs {
            self.replay()?;
        }
        let spill_context = self.spill_context.as_ref().ok_or_else(not_open_error)?;
        self.windows.capture(spill_context, &mut self.appended)
    }

    fn watermark(&mut self) -> Option<&mut Timestamp> {
        Some(&mut self.windows.watermark)
    }
}

impl SqlOperator for WindowJoin {
    fn set_bad_rows(&mut self, bad_rows: BadRows) {
        self.output_builder.bad_rows = bad_rows;
    }

    fn footprint(&self) -> Footprint<'_> {
        Footprint::managed(self.spill_context.as_ref().map(WindowSpillContext::share))
    }
}

impl Operator<RecordBatch, RecordBatch> for WindowJoin {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.appended.open(context);
        self.metrics = Arc::clone(&context.metrics);
        self.windows = OpenWindows::new(self.time_zone.as_deref())?;
        let inputs = self.sides.iter().map(Side::window_input).collect();
        self.spill_context = Some(WindowSpillContext::new(context, inputs, !self.sides[0].keys.is_empty())?);
        let Some(keys) = self.stored_keys.clone().filter(|keys| keys.differ_from_checkpoint(context)) else {
            self.adopt(context)?;
            return KeyedShare::open(self, context);
        };
        KeyedShare::open(self, &context.without_state())?;
        self.windows.watermark = keys
            .rekey_appended(context, |input, rows, watermark| self.add(input, rows, watermark).map(drop))?;
        Ok(())
    }

    fn is_reassignable(&self) -> bool {
        true
    }

    fn reassign(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.metrics = Arc::clone(&context.metrics);
        if !self.adopt(context)? {
            self.replay()?;
            self.appended.open(context);
        }
        KeyedShare::reassign(self, context)
    }

    fn on_batch(
        &mut self,
        input: usize,
        batch: RecordBatch,
        _out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let late_rows = self.add(input, batch, self.sides[input].watermark)?;
        if late_rows > 0 {
            self.metrics.num_late_records_dropped.add(late_rows);
        }
        if self.appended.is_logging() {
            self.appended.on_buffered_size(self.windows.iter().map(WindowRows::data_bytes).sum());
        }
        self.windows.make_room(self.spill_context.as_ref().ok_or_else(not_open_error)?)
    }

    /// Lateness is determined by the watermark of a row's own input, regardless of the other input's
    /// progress.
    fn on_input_watermark(&mut self, input: usize, watermark: Timestamp) {
        self.sides[input].watermark = watermark;
    }

    fn on_watermark(
        &mut self,
        watermark: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<Timestamp> {
        if self.appended.is_deferred() && self.windows.closes_any(watermark) {
            self.replay()?;
        }
        self.windows.advance(watermark);
        while let Some(window) = self.windows.pop_closed() {
            let spill_context = self.spill_context.as_ref().ok_or_else(not_open_error)?;
            window.close(spill_context, |rows| self.fire(rows, out))?;
        }
        Ok(watermark)
    }

    fn builds_on(&mut self, _checkpoint: CheckpointId) {
        self.appended.may_list_runs = true;
    }

    fn snapshot(&mut self, _checkpoint: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        KeyedShare::snapshot(self)
    }
}
