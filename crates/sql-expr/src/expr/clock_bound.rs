//! Expressions that depend only on the current time, such as `NOW() - INTERVAL '1' HOUR`. They are the moving
//! bounds of temporal filters.
//!
//! A bound is treated as an opaque, nondecreasing function. It is inverted by binary search, so any date
//! arithmetic or truncation works, in any time zone.

use arrow::array::Array;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::subset::unnamed_batch;
use super::{ExprRef, ScalarExpr, clock, literal_null};

/// The functions that return the current time.
const CLOCK_FUNCTIONS: [&str; 8] = [
    "CURRENT_DATE",
    "CURRENT_ROW_TIMESTAMP",
    "CURRENT_TIME",
    "CURRENT_TIMESTAMP",
    "LOCALTIME",
    "LOCALTIMESTAMP",
    "NOW",
    "UNIX_TIMESTAMP",
];

/// How far ahead [`ClockBound::reaches`] searches.
const SEARCH_HORIZON_MS: i64 = 3_600_000;

/// The first time at which [`ClockBound::is_nondecreasing`] samples a bound.
const SAMPLES_FROM_MS: i64 = 1_700_000_000_000;
/// The step of each series of samples. The first series covers all times of day, and its step exceeds the
/// hour that repeats when daylight saving time ends. The second series covers several years.
const SAMPLE_STEPS_MS: [i64; 2] = [25_997_123, 3_200_000_000];
const SAMPLE_COUNT: i64 = 40;

fn is_clock(expr: &ScalarExpr) -> bool {
    matches!(expr, ScalarExpr::Call { function, args, .. } if args.is_empty() && CLOCK_FUNCTIONS.contains(function))
}

impl ScalarExpr {
    /// Whether the expression calls a function that returns the current time.
    pub fn reads_clock(&self) -> bool {
        is_clock(self) || self.children().iter().rev().any(Self::reads_clock)
    }

    /// Whether the expression depends on the clock and on nothing else.
    pub fn is_of_clock_alone(&self) -> bool {
        let without_clock =
            |expr: Self| if is_clock(&expr) { literal_null(expr.data_type().clone()) } else { expr };
        self.reads_clock() && self.rewrite(&without_clock).is_constant()
    }
}

/// Converts timestamps, dates or integers to `i64` values that sort in the same order. The result for a NULL
/// is arbitrary.
pub fn ordinals(array: &dyn Array) -> OperatorResult<Vec<i64>> {
    let data = array.to_data();
    match array.data_type().primitive_width() {
        Some(8) => Ok(data.buffer::<i64>(0)[..data.len()].to_vec()),
        Some(4) => Ok(data.buffer::<i32>(0)[..data.len()].iter().map(|value| i64::from(*value)).collect()),
        _ => Err(OperatorError::fatal(format!("a temporal filter cannot compare {}", array.data_type()))),
    }
}

/// A compiled expression that depends only on the current time, such as the bound of a temporal filter.
#[derive(Debug, Clone)]
pub struct ClockBound(pub ExprRef);

impl ClockBound {
    /// Evaluates the bound at the time `now_ms`, and returns the value's [ordinal](ordinals).
    pub fn at(&self, now_ms: i64) -> OperatorResult<i64> {
        let row = unnamed_batch(Vec::new(), 1)?;
        let _clock = clock::freeze_at(now_ms);
        let value = self.0.eval(&row).and_then(|value| value.into_array(1));
        let value = value.map_err(|error| OperatorError::coded(error, false))?;
        match ordinals(&*value)?.pop() {
            Some(ordinal) if value.null_count() == 0 => Ok(ordinal),
            _ => Err(OperatorError::fatal("the bound of a temporal filter is NULL")),
        }
    }

    /// The first time after `now_ms` at which the bound is at least `value`. If the bound does not reach
    /// `value` within one hour, returns the end of that hour.
    pub fn reaches(&self, value: i64, now_ms: i64) -> OperatorResult<i64> {
        let mut before = now_ms;
        let mut after = now_ms + SEARCH_HORIZON_MS;
        while after - before > 1 {
            let middle = before.midpoint(after);
            if self.at(middle)? >= value {
                after = middle;
            } else {
                before = middle;
            }
        }
        Ok(after)
    }

    /// Checks by sampling that the bound never decreases. This rejects cyclic bounds, such as the hour of the
    /// day.
    pub fn is_nondecreasing(&self) -> bool {
        SAMPLE_STEPS_MS.iter().all(|step| {
            let samples: OperatorResult<Vec<_>> =
                (0..SAMPLE_COUNT).map(|n| self.at(SAMPLES_FROM_MS + n * step)).collect();
            samples.is_ok_and(|samples| samples.is_sorted())
        })
    }
}
