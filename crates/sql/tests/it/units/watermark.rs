//! Tests of `sql/src/physical/watermark.rs`.

use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_sql::analysis::event_time::{EventTimeUse, LateRows};
use streamkeeper_sql::physical::watermark::WatermarkTracker;

const DAY: i64 = 86_400_000;
/// 2024-01-01.
const START: i64 = 19_723 * DAY;

/// Runs a tracker whose watermark lags event time by 10 ms. Returns the cuts as (row, watermark), and the
/// final watermark. All times are relative to [`START`].
fn run(event_time_use: EventTimeUse, times: &[i64], batch: usize) -> (Vec<(usize, i64)>, i64) {
    let mut tracker = WatermarkTracker { watermark: MIN_WATERMARK, interval_ms: 2, event_time_use };
    let mut all = Vec::new();
    for (i, times) in times.chunks(batch).enumerate() {
        let times: Vec<i64> = times.iter().map(|time| time + START).collect();
        let watermarks: Vec<i64> = times.iter().map(|time| time - 10).collect();
        let mut cuts = Vec::new();
        tracker.advance(&watermarks, Some(&times), &mut cuts);
        all.extend(cuts.into_iter().map(|cut| (i * batch + cut.row, cut.watermark - START)));
    }
    (all, tracker.watermark - START)
}

#[test]
fn batch_is_cut_only_before_late_rows_and_once_per_watermark() {
    let late = EventTimeUse::Late { step_ms: 1, rows: LateRows::UpToWatermark };
    assert_eq!(run(late, &[0, 30, 21, 50, 45, 60], 100), (vec![], 50));
    // The times 20, 19 and 20 are late for watermark 20, and 40 and 39 for watermark 40. The advance to
    // 42 does not exceed the interval of 2.
    assert_eq!(run(late, &[0, 30, 20, 19, 20, 50, 52, 41, 40, 39], 100), (vec![(2, 20), (8, 40)], 40));
    let up_to_next_ms = EventTimeUse::Late { step_ms: 1, rows: LateRows::UpToNextMillisecond };
    assert_eq!(run(up_to_next_ms, &[0, 30, 21], 100).0, [(2, 20)]);
    let any = EventTimeUse::Late { step_ms: 60, rows: LateRows::Any };
    assert_eq!(run(any, &[0, 30, 69, 90, 91, 140], 100).0, [(1, -10), (2, 20), (3, 59)]);
    assert_eq!(run(EventTimeUse::None, &[0, 30, 0, 60, 0], 100).0, []);
    assert_eq!(
        run(EventTimeUse::CurrentWatermark, &[0, 30, 32, 33, 90], 100).0,
        [(1, -10), (2, 20), (4, 23)]
    );
}

#[test]
fn dense_ascending_rows_do_not_cut_the_batches_of_a_session_window() {
    let advance = |times: &[i64]| {
        let mut tracker =
            WatermarkTracker { watermark: START, interval_ms: 0, event_time_use: EventTimeUse::ANY };
        let times = Vec::from_iter(times.iter().map(|time| START + time));
        let mut watermarks = times.clone();
        let mut cuts = Vec::new();
        tracker.trail_rows(&mut watermarks, &times, 200);
        tracker.advance(&watermarks, Some(&times), &mut cuts);
        (Vec::from_iter(cuts.iter().map(|cut| cut.row)), tracker.watermark - START)
    };

    assert_eq!(advance(&Vec::from_iter((0..3_000).map(|row| row / 3))), (vec![], 997));
    assert_eq!(advance(&[10, 11, 10, 12]), (vec![2], 10));
    assert_eq!(advance(&[1_000, 1_000, 2_000]), (vec![1], 2_000));
}

/// The watermarks that a join receives, each with the number of rows before it.
fn stepwise_watermarks(watermarks: &[i64], batch: usize) -> Vec<(usize, Timestamp)> {
    let mut tracker = WatermarkTracker {
        watermark: MIN_WATERMARK,
        interval_ms: 2,
        event_time_use: EventTimeUse::JoinEviction,
    };
    let mut rows_in_step = 0;
    let mut emitted = MIN_WATERMARK;
    let mut all = Vec::new();
    for (i, part) in watermarks.chunks(batch).enumerate() {
        let mut cuts = Vec::new();
        tracker.advance_in_steps(part, &mut rows_in_step, &mut emitted, &mut cuts);
        all.extend(cuts.into_iter().map(|cut| (i * batch + cut.row, cut.watermark)));
        // Sources also emit the watermark after each batch.
        all.push((i * batch + part.len(), emitted));
    }
    all.retain(|(_, watermark)| *watermark > MIN_WATERMARK);
    all.dedup_by_key(|(_, watermark)| *watermark);
    all
}

#[test]
fn joins_receive_watermarks_at_fixed_row_counts_for_any_batch_size() {
    let watermarks: Vec<i64> = (0..20_000).map(|row| START + row / 7 * 10).collect();
    let steps = [8_192, 16_384].map(|rows| (rows, watermarks[rows - 1]));
    assert!(
        [1, 100, 8_192, 20_000].into_iter().all(|batch| stepwise_watermarks(&watermarks, batch) == steps)
    );
}

#[test]
fn watermark_that_closes_no_window_does_not_cut_the_batch() {
    let minutes = EventTimeUse::Late { step_ms: 60, rows: LateRows::UpToWatermark };
    // The very first watermark may close any window, so it always cuts the batch.
    assert_eq!(run(minutes, &[0, 30, 0, 50, 0, 68, 0, 69, 0, 72, 0], 100).0, [(2, 20), (10, 62)]);
}

#[test]
fn lateness_does_not_depend_on_batch_boundaries() {
    let mut random = 7u64;
    let times: Vec<i64> = (0..3_000)
        .map(|i| {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            i * 2 + (random >> 33) as i64 % 40
        })
        .collect();
    for step_ms in [1, 7, 100] {
        let event_time_use = EventTimeUse::Late { step_ms, rows: LateRows::UpToWatermark };
        // For each row, whether an operator would find its window of `step_ms` already closed.
        let late = |batch: usize| {
            let (cuts, last) = run(event_time_use, &times, batch);
            let mut operator_watermark = i64::MIN;
            let mut cuts = cuts.into_iter().peekable();
            let mut tracker = WatermarkTracker { watermark: MIN_WATERMARK, interval_ms: 2, event_time_use };

            let mut late = Vec::new();
            for (row, time) in times.iter().enumerate() {
                if let Some((_, watermark)) = cuts.next_if(|(at, _)| *at == row) {
                    operator_watermark = watermark;
                } else if row % batch == 0 && row > 0 {
                    operator_watermark = tracker.watermark - START;
                }
                let end = (time + START).div_euclid(step_ms) * step_ms + step_ms - START;
                late.push(end - 1 <= operator_watermark);
                tracker.advance(&[time + START - 10], None, &mut Vec::new());
            }

            assert_eq!(last, tracker.watermark - START);
            late
        };
        let one_by_one = late(1);
        assert!(one_by_one.iter().filter(|late| **late).count() > 100, "{step_ms}");
        assert!([2, 3, 100, 3_000].into_iter().all(|batch| late(batch) == one_by_one), "{step_ms}");
    }
}
