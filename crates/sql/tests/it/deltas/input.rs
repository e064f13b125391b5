//! Generates the rows of both inputs of a [`Case`]: one row per millisecond, under few keys.

use std::sync::Arc;

use arrow::array::{
    ArrayRef, BooleanArray, Float64Array, Int8Array, Int32Array, Int64Array, RecordBatch, StringArray,
    TimestampMillisecondArray,
};
use streamkeeper_sql_operators::harness::batch;
use streamkeeper_types::row_kind::{DELETE, INSERT};
use streamkeeper_types::schema::{Field, TypeKind};

use super::cases::{Case, Inputs, Retention, SHORT_WINDOW_MS};
use crate::join_support::{Random, bigint, string, timestamp};

pub(super) const KEY: usize = 0;
pub(super) const TIME: usize = 1;
/// A random number, which sometimes repeats or is NULL.
pub(super) const VALUE: usize = 2;
/// A unique, ascending number.
pub(super) const ID: usize = 3;
pub(super) const TEXT: usize = 4;
pub(super) const WINDOW: (usize, usize) = (5, 6);
/// The positions of three boolean columns. The first is true for a key's first row in each window, the second
/// is always true, and the third is never true.
pub(super) const FIRST_ALWAYS_NEVER: [usize; 3] = [7, 8, 9];
pub(super) const SMALL_VALUE: usize = 10;
pub(super) const FLOAT_VALUE: usize = 11;
pub(super) const FRACTION: usize = 12;

pub(super) fn fields() -> Vec<Field> {
    let mut fields = vec![string("k"), timestamp("ts"), bigint("v"), bigint("id"), string("text")];
    fields.extend(["window_start", "window_end"].map(timestamp));
    fields.extend(["first", "always", "never"].map(|name| Field::new(name, TypeKind::Boolean.into())));
    fields.push(Field::new("small", TypeKind::Int.into()));
    fields.extend(["float", "fraction"].map(|name| Field::new(name, TypeKind::Double.into())));
    fields
}

#[derive(Clone, Copy)]
struct Row {
    key: u64,
    id: i64,
    time: i64,
    value: Option<i64>,
    is_first: bool,
}

pub(super) struct Generator {
    inputs: Inputs,
    is_changelog: bool,
    window_ms: i64,
    /// One row in ten is delayed by up to this time.
    max_delay_ms: u64,
    key_count: u64,
    random: Random,
    /// The rows of each input that can be retracted.
    retractable_rows: [Vec<Row>; 2],
    /// The window of each key's last row.
    last_windows: Vec<Option<i64>>,
    /// A key that gets no rows, so that it is spilled or expires.
    paused_key: Option<u64>,
    has_build_ended: bool,
    pub(super) now: i64,
}

impl Generator {
    pub(super) fn new(case: &Case, retention: Retention, key_count: u64, seed: u64) -> Self {
        Self {
            inputs: case.inputs,
            is_changelog: case.is_changelog,
            window_ms: if case.fires_often { SHORT_WINDOW_MS } else { retention.window_ms() },
            max_delay_ms: if case.fires_often { 600 } else { 0 },
            key_count,
            random: Random(!seed),
            retractable_rows: Default::default(),
            last_windows: vec![None; key_count as usize],
            paused_key: None,
            has_build_ended: false,
            now: 0,
        }
    }

    pub(super) fn end_build(&mut self) {
        self.has_build_ended = true;
    }

    pub(super) fn pause_a_key(&mut self) {
        self.paused_key = Some(self.random.below(self.key_count));
    }

    /// Generates a batch of `counts[input]` changes for each open input.
    pub(super) fn batches(&mut self, counts: [usize; 2], retracted_percent: u64) -> [Option<RecordBatch>; 2] {
        let is_open = [!self.has_build_ended, self.inputs != Inputs::One];
        [0, 1].map(|input| {
            let count = if is_open[input] { counts[input] } else { 0 };
            let mut changes: Vec<_> =
                (0..count).map(|_| self.next_change(input, retracted_percent)).collect();
            // Occasionally delete all rows of a key.
            if count > 0 && self.is_changelog && self.paused_key.is_some() && self.random.below(12) == 0 {
                let key = self.random.below(self.key_count);
                changes.extend(
                    self.retractable_rows[input]
                        .extract_if(.., |row| row.key == key)
                        .map(|row| (DELETE, row)),
                );
            }
            (count > 0).then(|| self.to_batch(&changes))
        })
    }

    /// Inserts copies of some live rows of the first input.
    pub(super) fn duplicates(&mut self, count: usize) -> RecordBatch {
        let live = &mut self.retractable_rows[0];
        let copies: Vec<Row> =
            (0..count).map(|_| live[self.random.below(live.len() as u64) as usize]).collect();
        live.extend(&copies);
        self.to_batch(&Vec::from_iter(copies.into_iter().map(|row| (INSERT, row))))
    }

    /// Retracts all live rows of the first input, or repeats them if it is insert-only. They are ordered by
    /// value, so that each passes through a minimum or a top rank.
    pub(super) fn drain(&mut self) -> RecordBatch {
        let mut rows = std::mem::take(&mut self.retractable_rows[0]);
        rows.sort_by_key(|row| row.value);
        let kind = if self.is_changelog { DELETE } else { INSERT };
        self.to_batch(&Vec::from_iter(rows.into_iter().map(|row| (kind, row))))
    }

    fn next_change(&mut self, input: usize, retracted_percent: u64) -> (i8, Row) {
        let live = &mut self.retractable_rows[input];
        if self.is_changelog && !live.is_empty() && self.random.below(100) < retracted_percent {
            return (DELETE, live.swap_remove(self.random.below(live.len() as u64) as usize));
        }

        self.now += 1;
        let mut key = self.random.below(self.key_count);
        if Some(key) == self.paused_key {
            key = (key + 1) % self.key_count;
        }
        let value = match self.random.below(50) {
            0 => None,
            1 => Some(self.random.below(10) as i64),
            _ => Some(self.random.below(1 << 30) as i64),
        };
        let window = self.now / self.window_ms;
        let is_first = self.last_windows[key as usize].replace(window) != Some(window);

        let mut time = self.now;
        if self.max_delay_ms > 0 && self.random.below(10) == 0 {
            time = (time - self.random.below(self.max_delay_ms) as i64).max(0);
        }

        let row = Row { key, id: self.now, time, value, is_first };
        live.push(row);
        (INSERT, row)
    }

    fn to_batch(&self, changes: &[(i8, Row)]) -> RecordBatch {
        let rows = || changes.iter().map(|(_, row)| row);
        let times = |time: &dyn Fn(i64) -> i64| -> ArrayRef {
            Arc::new(TimestampMillisecondArray::from_iter_values(rows().map(|row| time(row.time))))
        };
        let window_start = |time: i64| time - time % self.window_ms;
        let mut columns: Vec<ArrayRef> = vec![
            Arc::new(StringArray::from_iter_values(rows().map(|row| format!("k{}", row.key)))),
            times(&|time| time),
            Arc::new(rows().map(|row| row.value).collect::<Int64Array>()),
            Arc::new(Int64Array::from_iter_values(rows().map(|row| row.id))),
            Arc::new(rows().map(|row| Some(row.value?.to_string())).collect::<StringArray>()),
            times(&window_start),
            times(&|time| window_start(time) + self.window_ms),
            Arc::new(rows().map(|row| Some(row.is_first)).collect::<BooleanArray>()),
            Arc::new(BooleanArray::from(vec![true; changes.len()])),
            Arc::new(BooleanArray::from(vec![false; changes.len()])),
            Arc::new(rows().map(|row| Some(row.value? as i32)).collect::<Int32Array>()),
            Arc::new(rows().map(|row| Some(row.value? as f64)).collect::<Float64Array>()),
            Arc::new(Float64Array::from(vec![0.5; changes.len()])),
        ];
        if self.is_changelog {
            columns.push(Arc::new(Int8Array::from_iter_values(changes.iter().map(|(kind, _)| *kind))));
        }
        let schema = batch(&fields(), self.is_changelog, &[]).unwrap().schema();
        RecordBatch::try_new(schema, columns).unwrap()
    }
}
