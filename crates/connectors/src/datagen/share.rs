//! A datagen split: which rows it generates, and when each is scheduled. Performs no I/O.

use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_formats::codec::BATCH_ROWS;

/// A split that generates every `step`-th row number below `rows`. `next` is the next row to generate.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct DataGenSplit {
    pub(super) next: u64,
    pub(super) step: u64,
    pub(super) rows: Option<u64>,
    pub(super) seed: u64,
    /// In open-loop mode, the scheduled time of row 0.
    #[serde(default)]
    pub(super) began_ms: Option<Timestamp>,
    /// The rate, in rows per second, on which `began_ms` is based. Missing in older checkpoints.
    #[serde(default)]
    pub(super) rate: Option<f64>,
}

impl DataGenSplit {
    /// Changes the rate. In open-loop mode, the next row keeps its scheduled time, and later rows use the new
    /// rate.
    pub(super) fn set_rate(&mut self, rows_per_second: f64) {
        if let (Some(began), Some(old_rate)) = (self.began_ms, self.rate.replace(rows_per_second))
            && old_rate != rows_per_second
        {
            let next = self.next as f64;
            let offset_ms = |rate: f64| (next * 1000.0 / rate) as Timestamp;
            self.began_ms = Some(began + offset_ms(old_rate) - offset_ms(rows_per_second));
        }
    }

    /// A row's scheduled time, or `None` if the split is not in open-loop mode.
    pub(super) fn due_ms(&self, row: u64, rows_per_second: f64) -> Option<Timestamp> {
        Some(self.began_ms? + (row as f64 * 1000.0 / rows_per_second) as Timestamp)
    }

    /// In open-loop mode, the backlog: the number of rows that were due before `now_ms`.
    pub(super) fn overdue_rows(&self, now_ms: Timestamp, rows_per_second: f64) -> Option<u64> {
        let due = ((now_ms - self.began_ms?) as f64 * rows_per_second / 1000.0) as u64;
        Some(due.min(self.rows.unwrap_or(u64::MAX)).saturating_sub(self.next).div_ceil(self.step))
    }

    /// In open-loop mode, returns the number of rows due now, or `Err` with the time of the next row.
    pub(super) fn due_rows(
        &self,
        now_ms: Timestamp,
        rows_per_second: f64,
    ) -> Option<Result<usize, Timestamp>> {
        let due = self.due_ms(self.next, rows_per_second)?;
        if due > now_ms {
            return Some(Err(due));
        }
        // The exclusive end of the rows that are due within this millisecond.
        let end = ((now_ms + 1 - self.began_ms?) as f64 * rows_per_second / 1000.0).ceil() as u64;
        let rows = end.saturating_sub(self.next).div_ceil(self.step);
        Some(Ok(usize::try_from(rows).map_or(BATCH_ROWS, |rows| rows.clamp(1, BATCH_ROWS))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_loop_rows_are_scheduled_by_row_number() {
        let rate = 3000.0;
        let mut split =
            DataGenSplit { next: 1, step: 2, rows: None, seed: 0, began_ms: Some(10_000), rate: None };
        assert_eq!(
            [0, 1, 3, 6].map(|row| split.due_ms(row, rate)),
            [10_000, 10_000, 10_001, 10_002].map(Some)
        );

        // Rows 1, 3 and 5 are due by 10,001 ms.
        assert_eq!(split.due_rows(10_001, rate), Some(Ok(3)));
        split.next = 7;
        assert_eq!(split.due_rows(10_001, rate), Some(Err(10_002)));

        // After a second without a poll, rows 7 to 3005 are overdue.
        assert_eq!(split.due_rows(11_001, rate), Some(Ok(1500)));
        assert_eq!(split.overdue_rows(11_001, rate), Some(1498));
        assert_eq!(split.due_rows(1_000_000, rate), Some(Ok(BATCH_ROWS)));

        split.began_ms = None;
        assert_eq!(split.due_rows(11_001, rate), None);
    }

    #[test]
    fn new_rate_applies_from_the_next_row() {
        let split =
            |rate| DataGenSplit { next: 1000, step: 1, rows: None, seed: 0, began_ms: Some(5_000), rate };
        for (rate, due) in [(Some(10.0), [105_000, 105_010]), (None, [15_000, 15_010])] {
            let mut split = split(rate);
            split.set_rate(100.0);
            assert_eq!([1000, 1001].map(|row| split.due_ms(row, 100.0)), due.map(Some));
        }
    }

    #[test]
    fn every_row_is_emitted_in_its_scheduled_millisecond() {
        for rate in [1.0, 7.0, 999.0, 12_345.0, 1_000_000.0] {
            let mut split =
                DataGenSplit { next: 0, step: 1, rows: None, seed: 0, began_ms: Some(0), rate: None };
            let mut now = 0;
            while now < 2_000 {
                match split.due_rows(now, rate).expect("the split is in open-loop mode") {
                    Ok(rows) => {
                        let last = split.next + rows as u64 - 1;
                        assert_eq!(split.due_ms(split.next, rate), Some(now), "{rate}");
                        assert_eq!(split.due_ms(last, rate), Some(now), "{rate}");
                        split.next = last + 1;
                    }
                    Err(until) => {
                        assert!(until > now);
                        now = until;
                    }
                }
            }
            assert!((split.next as f64 - 2.0 * rate).abs() <= 1.0, "{rate}: {}", split.next);
        }
    }
}
