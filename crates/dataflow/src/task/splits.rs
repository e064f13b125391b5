//! Computes a source reader's watermark from the watermarks of its splits. A pure state machine: the caller
//! supplies the time.
//!
//! Invariants: the reader's watermark is the minimum over its non-idle splits, started or not, and never
//! decreases. The reader is idle when all its splits are. Its watermark is then the highest that any split has
//! reached, so that it does not depend on the order in which they became idle or ended.

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use crate::base::time::{MAX_WATERMARK, MIN_WATERMARK, Timestamp};

/// A split that emits no records but has unread data is checked again after this time.
const IDLE_RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A split with no record for this long counts as quiet. If it holds back other splits, a warning is raised.
pub(super) const QUIET_SPLIT_TIMEOUT: Duration = Duration::from_secs(30);

/// A split without a watermark keeps all windows open, so it counts as quiet after this shorter time.
pub(super) const EMPTY_SPLIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of splits that a warning names.
const MAX_NAMED_SPLITS: usize = 16;

struct SplitWatermark {
    id: String,
    watermark: Timestamp,
    /// When the split last returned a record, or was added.
    active_at: Instant,
    idle: bool,
}

/// The watermarks and idleness of a reader's unfinished splits.
pub(super) struct SplitWatermarks {
    splits: Vec<SplitWatermark>,
    timeout: Option<Duration>,
    watermark: Timestamp,
    /// The highest watermark of any split, including ended ones.
    highest: Timestamp,
    /// When the reader last returned a record or held a split.
    active_at: Instant,
    idle: bool,
    /// The value of `highest` when stalling splits were last reported.
    highest_at_stall: Option<Timestamp>,
}

impl SplitWatermarks {
    /// Creates an empty tracker. A split is idle after `timeout` without a record; `None` disables idleness.
    pub(super) fn new(timeout: Option<Duration>, now: Instant) -> Self {
        Self {
            splits: Vec::new(),
            timeout,
            watermark: MIN_WATERMARK,
            highest: MIN_WATERMARK,
            active_at: now,
            idle: false,
            highest_at_stall: None,
        }
    }

    /// Adds a split, and returns its initial watermark. If the reader has no other split, the new split's
    /// watermark is raised to the reader's. The same records are then late with or without a restore.
    pub(super) fn add(&mut self, id: &str, watermark: Timestamp, now: Instant) -> Timestamp {
        let watermark = if self.splits.is_empty() { watermark.max(self.watermark) } else { watermark };
        self.highest = self.highest.max(watermark);
        self.active_at = now;
        self.splits.push(SplitWatermark { id: id.to_owned(), watermark, active_at: now, idle: false });
        watermark
    }

    pub(super) fn end(&mut self, id: &str, now: Instant) {
        self.active_at = now;
        self.splits.retain(|split| split.id != id);
    }

    /// The ids of the splits.
    pub(super) fn ids(&self) -> impl Iterator<Item = &str> {
        self.splits.iter().map(|split| split.id.as_str())
    }

    /// Marks the split as active, because it has returned records.
    pub(super) fn mark_active(&mut self, id: &str, now: Instant) {
        self.active_at = now;
        if let Some(split) = self.splits.iter_mut().find(|split| split.id == id) {
            split.active_at = now;
            split.idle = false;
        }
    }

    /// Advances the split's watermark.
    pub(super) fn update_watermark(&mut self, id: &str, watermark: Timestamp) {
        if let Some(split) = self.splits.iter_mut().find(|split| split.id == id) {
            split.watermark = split.watermark.max(watermark);
            self.highest = self.highest.max(watermark);
        }
    }

    /// Excludes a pause of the task from the splits' idle timeouts.
    pub(super) fn exclude_pause(&mut self, duration: Duration) {
        self.active_at += duration;
        self.splits.iter_mut().for_each(|split| split.active_at += duration);
    }

    /// Marks each split as idle that has timed out and has no unread records. Returns the reader's idleness
    /// if it has changed.
    pub(super) fn check_idle(&mut self, now: Instant, has_unread: impl Fn(&str) -> bool) -> Option<bool> {
        let timeout = self.timeout?;
        for split in self.splits.iter_mut().filter(|split| split.active_at + timeout <= now) {
            split.idle = !has_unread(&split.id);
            if !split.idle {
                // Check again soon: the reader may be only briefly unsure whether there are records.
                split.active_at =
                    now.checked_sub(timeout.saturating_sub(IDLE_RECHECK_INTERVAL)).unwrap_or(now);
            }
        }
        let idle = match self.splits.is_empty() {
            true => self.active_at + timeout <= now,
            false => self.splits.iter().all(|split| split.idle),
        };
        if idle == self.idle {
            return None;
        }

        self.idle = idle;
        Some(idle)
    }

    /// When the next idle timeout expires, unless a record arrives.
    pub(super) fn idle_at(&self) -> Option<Instant> {
        let timeout = self.timeout?;
        if self.splits.is_empty() {
            return (!self.idle).then(|| self.active_at + timeout);
        }
        self.splits.iter().filter(|split| !split.idle).map(|split| split.active_at + timeout).min()
    }

    pub(super) fn count(&self) -> usize {
        self.splits.len()
    }

    /// Whether an idle timeout is configured.
    pub(super) fn has_timeout(&self) -> bool {
        self.timeout.is_some()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.idle
    }

    /// The reader's watermark.
    pub(super) fn watermark(&self) -> Timestamp {
        self.watermark
    }

    /// The highest watermark of any split.
    pub(super) fn highest(&self) -> Timestamp {
        self.highest
    }

    /// The values that the reader's watermark can take while only this split advances.
    pub(super) fn bounds(&self, id: &str) -> RangeInclusive<Timestamp> {
        let others = self.splits.iter().filter(|split| !split.idle && split.id != id);
        let limit = others.map(|split| split.watermark).min().unwrap_or(MAX_WATERMARK);
        self.watermark..=limit.max(self.watermark)
    }

    /// The watermark to which the reader can advance, if it is higher than the current one.
    pub(super) fn pending(&self) -> Option<Timestamp> {
        let active = self.splits.iter().filter(|split| !split.idle);
        let watermark = match active.map(|split| split.watermark).min() {
            Some(minimum) => minimum,
            None if self.idle => self.highest,
            None => return None,
        };
        (watermark > self.watermark).then_some(watermark)
    }

    /// Advances the reader's watermark. Returns it if it has advanced.
    pub(super) fn advance(&mut self) -> Option<Timestamp> {
        let watermark = self.pending()?;
        debug_assert!(watermark <= self.highest, "no split has reached the watermark {watermark}");
        self.watermark = watermark;
        Some(watermark)
    }

    /// Ends event time. Returns the final watermark unless it was already reached.
    pub(super) fn finish(&mut self) -> Option<Timestamp> {
        (std::mem::replace(&mut self.watermark, MAX_WATERMARK) < MAX_WATERMARK).then_some(MAX_WATERMARK)
    }

    /// Returns the split with the lowest watermark, if that split is quiet and has no unread records. The
    /// boolean is true if another split of this reader is active and ahead.
    pub(super) fn quiet_blocking_split(
        &self,
        now: Instant,
        has_unread: impl Fn(&str) -> bool,
    ) -> Option<(&str, bool)> {
        let is_quiet = |split: &SplitWatermark| split.active_at + QUIET_SPLIT_TIMEOUT <= now;
        let slowest = self.splits.iter().min_by_key(|split| split.watermark)?;
        if !is_quiet(slowest) || slowest.idle || has_unread(&slowest.id) {
            return None;
        }

        let is_active_and_ahead =
            |split: &SplitWatermark| split.watermark > slowest.watermark && !is_quiet(split);
        Some((slowest.id.as_str(), self.splits.iter().any(is_active_and_ahead)))
    }

    /// Lists the quiet splits that have no watermark, or a lower one than another split. They are reported at
    /// most twice: before and after the first watermark of any split.
    pub(super) fn take_stalling_splits(
        &mut self,
        now: Instant,
        has_unread: impl Fn(&str) -> bool,
    ) -> Option<String> {
        if self.highest_at_stall.is_some_and(|highest| highest > MIN_WATERMARK || highest == self.highest) {
            return None;
        }

        let lagging = self.splits.iter().filter_map(|split| match split.watermark {
            MIN_WATERMARK => Some((split, EMPTY_SPLIT_TIMEOUT)),
            watermark => (watermark < self.highest).then_some((split, QUIET_SPLIT_TIMEOUT)),
        });
        // Splits become quiet at slightly different times, and the one warning must name them all.
        let quiet = lagging.filter(|(split, timeout)| split.active_at + *timeout / 2 <= now);
        let quiet: Vec<_> = quiet.filter(|(split, _)| !has_unread(&split.id)).collect();
        if quiet.iter().all(|(split, timeout)| now < split.active_at + *timeout) {
            return None;
        }

        self.highest_at_stall = Some(self.highest);
        let mut ids: Vec<&str> = quiet.iter().map(|(split, _)| split.id.as_str()).collect();
        ids.sort_unstable_by_key(|id| (id.len(), *id));
        let (named, others) = ids.split_at(ids.len().min(MAX_NAMED_SPLITS));
        Some(match others.len() {
            0 => named.join(", "),
            count => format!("{} and {count} more", named.join(", ")),
        })
    }

    /// The watermark of a split, as stored in checkpoints.
    pub(super) fn watermark_of(&self, id: &str) -> Option<Timestamp> {
        self.splits.iter().find(|split| split.id == id).map(|split| split.watermark)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watermark_is_the_minimum_over_splits_and_never_decreases() {
        let now = Instant::now();
        let mut splits = SplitWatermarks::new(None, now);
        splits.add("a", MIN_WATERMARK, now);
        splits.add("b", MIN_WATERMARK, now);

        splits.update_watermark("a", 10);
        assert_eq!(splits.advance(), None, "b has no watermark yet");

        splits.update_watermark("b", 7);
        splits.update_watermark("b", 3);
        assert_eq!((splits.advance(), splits.watermark_of("b")), (Some(7), Some(7)));
        assert_eq!((splits.bounds("a"), splits.bounds("b")), (7..=7, 7..=10));

        splits.end("b", now);
        assert_eq!(splits.advance(), Some(10));
        assert_eq!(splits.bounds("a"), 10..=MAX_WATERMARK);

        splits.add("c", 5, now);
        assert_eq!(splits.bounds("a"), 10..=10);
        assert_eq!(splits.advance(), None);

        splits.end("a", now);
        splits.end("c", now);
        assert_eq!(
            (splits.add("d", 5, now), splits.advance()),
            (10, None),
            "d inherits the reader's watermark"
        );
        assert_eq!((splits.finish(), splits.finish()), (Some(MAX_WATERMARK), None));
    }

    #[test]
    fn split_with_unread_records_is_not_idle() {
        let start = Instant::now();
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        let mut splits = SplitWatermarks::new(Some(Duration::from_secs(5)), start);
        splits.add("a", MIN_WATERMARK, start);
        splits.add("b", MIN_WATERMARK, start);

        splits.mark_active("a", at(5));
        splits.update_watermark("a", 100);
        assert_eq!((splits.check_idle(at(6), |split| split == "b"), splits.advance()), (None, None));
        assert_eq!(splits.idle_at(), Some(at(7)), "the idle check backs off");
        assert_eq!((splits.check_idle(at(12), |_| false), splits.advance()), (Some(true), Some(100)));

        // Records have arrived, but the reader cannot read them yet.
        assert_eq!((splits.check_idle(at(13), |split| split == "b"), splits.advance()), (Some(false), None));
        splits.mark_active("a", at(14));
        splits.update_watermark("a", 200);
        assert_eq!(splits.advance(), None, "the watermark waits for b");
        splits.mark_active("b", at(14));
        splits.update_watermark("b", 150);
        assert_eq!(splits.advance(), Some(150));
    }

    #[test]
    fn idle_reader_has_the_highest_watermark_in_any_order_of_becoming_idle() {
        let start = Instant::now();
        let at = |seconds: u64| start + Duration::from_secs(seconds);

        for ended in [None, Some("ahead"), Some("behind")] {
            for (ahead_read_at, behind_read_at) in [(1, 2), (2, 1), (1, 1)] {
                let mut splits = SplitWatermarks::new(Some(Duration::from_secs(5)), start);
                for (id, watermark, read_at) in
                    [("ahead", 100, ahead_read_at), ("behind", 50, behind_read_at)]
                {
                    splits.add(id, MIN_WATERMARK, start);
                    splits.mark_active(id, at(read_at));
                    splits.update_watermark(id, watermark);
                }
                if let Some(id) = ended {
                    splits.end(id, at(2));
                }

                for second in 2..10 {
                    splits.check_idle(at(second), |_| false);
                    splits.advance();
                }
                let case = format!("{ended:?}, {ahead_read_at}, {behind_read_at}");
                assert_eq!((splits.is_idle(), splits.watermark()), (true, 100), "{case}");
            }
        }
    }

    #[test]
    fn quiet_split_is_reported_while_it_holds_back_the_watermark() {
        let start = Instant::now();
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        let mut splits = SplitWatermarks::new(None, start);
        splits.add("a", MIN_WATERMARK, start);
        splits.add("b", MIN_WATERMARK, start);
        splits.mark_active("a", at(20));
        splits.update_watermark("a", 100);

        assert_eq!(splits.quiet_blocking_split(at(29), |_| false), None, "the quiet timeout has not expired");
        assert_eq!(splits.quiet_blocking_split(at(30), |_| false), Some(("b", true)));
        assert_eq!(
            splits.quiet_blocking_split(at(30), |split| split == "b"),
            None,
            "a split with unread records is not quiet"
        );
        assert_eq!(
            splits.quiet_blocking_split(at(50), |_| false),
            Some(("b", false)),
            "all splits are quiet"
        );

        splits.mark_active("b", at(51));
        splits.update_watermark("b", 200);
        assert_eq!(splits.quiet_blocking_split(at(52), |_| false), Some(("a", true)));
    }

    #[test]
    fn stalling_splits_are_reported_even_if_no_split_is_active() {
        let start = Instant::now();
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        let mut splits = SplitWatermarks::new(None, start);
        for id in ["a", "b", "c"] {
            splits.add(id, MIN_WATERMARK, start);
        }

        assert_eq!(splits.take_stalling_splits(at(4), |_| false), None);
        assert_eq!(splits.take_stalling_splits(at(5), |id| id == "a").as_deref(), Some("b, c"));
        assert_eq!(splits.take_stalling_splits(at(10), |_| false), None, "nothing has changed");

        for (id, watermark) in [("a", 100), ("b", 50), ("c", 100)] {
            splits.mark_active(id, at(10));
            splits.update_watermark(id, watermark);
        }
        assert_eq!(splits.take_stalling_splits(at(39), |_| false), None);
        assert_eq!(splits.take_stalling_splits(at(40), |_| false).as_deref(), Some("b"));

        splits.update_watermark("a", 200);
        assert_eq!(splits.take_stalling_splits(at(90), |_| false), None, "the user has been warned");
    }

    #[test]
    fn splits_that_become_quiet_together_are_reported_together_at_any_check_time() {
        let start = Instant::now();
        let at = |millis: u64| start + Duration::from_millis(millis);

        for watermark in [MIN_WATERMARK, 50] {
            for first_check in (0..5000).step_by(50) {
                let mut splits = SplitWatermarks::new(None, start);
                splits.add("ahead", 100, start);
                for (id, added_at) in [("a", 0), ("b", 1), ("c", 2000)] {
                    splits.add(id, watermark, at(added_at));
                }

                let checks = (first_check..60_000).step_by(5000);
                let reports = checks.filter_map(|millis| splits.take_stalling_splits(at(millis), |_| false));
                assert_eq!(Vec::from_iter(reports), ["a, b, c"], "{watermark}, {first_check}");
            }
        }
    }

    #[test]
    fn idle_timeout_applies_per_split_and_excludes_task_pauses() {
        let start = Instant::now();
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        let mut splits = SplitWatermarks::new(Some(Duration::from_secs(5)), start);
        splits.add("a", MIN_WATERMARK, start);
        splits.add("b", MIN_WATERMARK, start);
        splits.mark_active("a", at(3));
        splits.update_watermark("a", 100);

        assert_eq!(splits.idle_at(), Some(at(5)));
        assert_eq!((splits.check_idle(at(4), |_| false), splits.advance()), (None, None));
        assert_eq!(
            (splits.check_idle(at(5), |_| false), splits.advance()),
            (None, Some(100)),
            "b does not hold back the watermark"
        );

        splits.exclude_pause(Duration::from_secs(10));
        assert_eq!((splits.idle_at(), splits.check_idle(at(17), |_| false)), (Some(at(18)), None));
        assert_eq!(
            (splits.check_idle(at(18), |_| false), splits.is_idle(), splits.idle_at()),
            (Some(true), true, None)
        );

        splits.mark_active("b", at(20));
        splits.update_watermark("b", 50);
        assert_eq!((splits.check_idle(at(20), |_| false), splits.advance()), (Some(false), None));
        splits.update_watermark("b", 150);
        assert_eq!(splits.advance(), Some(150));

        splits.end("a", at(21));
        splits.end("b", at(21));
        assert_eq!(
            (splits.check_idle(at(25), |_| false), splits.check_idle(at(26), |_| false)),
            (None, Some(true))
        );
    }
}
