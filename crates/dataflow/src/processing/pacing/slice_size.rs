//! Chooses how many rows an operator gets per call, from its previous calls. It is pure: the caller measures
//! the time.
//!
//! A call has a fixed cost, such as a network round trip, and a cost per row. Only the per-row part is
//! limited to [`SLICE_TARGET`], because smaller slices would only pay the fixed cost more often.

use std::time::Duration;

use super::plan::PacedOperator;

/// The target duration for processing one slice.
pub(crate) const SLICE_TARGET: Duration = Duration::from_millis(200);

/// The target number of output rows per slice. The output may end up in the queue of a slow operator.
const TARGET_OUTPUT_ROWS: usize = 16_384;

/// The measurements of one operator call.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SliceCost {
    pub(crate) rows: usize,
    pub(crate) output_rows: usize,
    pub(crate) elapsed: Duration,
}

/// The slice size for one input of an operator.
#[derive(Debug, Clone)]
pub(super) struct SliceSize {
    rows: usize,
    min_rows: usize,
    max_rows: usize,
    previous: Option<SliceCost>,
    fixed_cost: Duration,
}

impl SliceSize {
    pub(super) fn new(operator: &PacedOperator) -> Self {
        let PacedOperator { min_rows, max_rows, .. } = *operator;
        Self { rows: min_rows, min_rows, max_rows, previous: None, fixed_cost: Duration::ZERO }
    }

    /// The size of the next slice.
    pub(super) fn rows(&self) -> usize {
        self.rows
    }

    /// Adapts the slice size to the cost of a call. The size shrinks at once, but grows to at most twice the
    /// largest slice that was tried.
    pub(super) fn record(&mut self, cost: SliceCost) {
        if let Some(fixed_cost) = self.previous.replace(cost).and_then(|previous| fixed_cost(previous, cost))
        {
            self.fixed_cost = fixed_cost;
        }

        let row_time = cost.elapsed.saturating_sub(self.fixed_cost).max(Duration::from_nanos(1));
        let by_time = (cost.rows as f64 * SLICE_TARGET.div_duration_f64(row_time)) as usize;
        // Double a minimum-size slice, because estimating the fixed cost needs slices of different sizes.
        let floor = if cost.rows <= self.min_rows { 2 * self.min_rows } else { self.min_rows };
        let by_output = cost.rows * TARGET_OUTPUT_ROWS / cost.output_rows.max(1);
        let by_growth = self.rows.max(2 * cost.rows);
        self.rows = by_time.max(floor).min(by_output).min(by_growth).clamp(1, self.max_rows);
    }
}

/// Estimates the fixed cost per call by extrapolating two calls to zero rows. Returns `None` if their sizes
/// are too similar.
fn fixed_cost(first: SliceCost, second: SliceCost) -> Option<Duration> {
    let (small, large) = if first.rows < second.rows { (first, second) } else { (second, first) };
    if 4 * large.rows <= 5 * small.rows {
        return None;
    }

    let extra_time = large.elapsed.saturating_sub(small.elapsed);
    let row_time = extra_time.mul_f64(small.rows as f64 / (large.rows - small.rows) as f64);
    Some(small.elapsed.min(large.elapsed).saturating_sub(row_time))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The slice size after `calls` full slices with the given costs in microseconds.
    fn run(size: &mut SliceSize, calls: usize, fixed: u64, per_row: u64, fan_out: usize) -> usize {
        for _ in 0..calls {
            let rows = size.rows();
            let elapsed = Duration::from_micros(fixed + per_row * rows as u64);
            size.record(SliceCost { rows, output_rows: rows * fan_out, elapsed });
        }
        size.rows()
    }

    #[test]
    fn size_follows_the_cost_per_row_and_the_fan_out() {
        let size = &mut SliceSize::new(&PacedOperator::default());
        assert_eq!(run(size, 3, 0, 1, 1), 8, "the first slices are small");
        assert_eq!(run(size, 10, 0, 1, 1), 1024);
        assert!((39..=40).contains(&run(size, 1, 0, 5_000, 1)), "one slow call shrinks the slice");
        assert!(run(size, 10, 0, 3_000_000, 1) <= 2);
        assert_eq!(run(size, 20, 0, 1, 200), 81);
    }

    #[test]
    fn high_fixed_cost_does_not_shrink_slices() {
        let size = &mut SliceSize::new(&PacedOperator::default());
        assert_eq!(run(size, 12, 300_000, 1, 1), 1024);
        assert_eq!(run(size, 12, 2_000_000, 1, 1), 1024);
    }
}
