//! The `Window` trait, `TimeWindow` and `GlobalWindow`.

use std::fmt::Debug;
use std::hash::Hash;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::base::time::Timestamp;

use crate::Data;

/// Identifies a window. Equal values are the same window of a key.
pub trait Window: Data + Sync + Eq + Ord + Hash + Debug {
    /// Returns the largest timestamp in the window, in milliseconds. The window's results have this
    /// timestamp.
    fn max_timestamp(&self) -> Timestamp;
}

/// The time interval `start..end`, in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TimeWindow {
    /// The start time, inclusive.
    pub start: Timestamp,
    /// The end time, exclusive.
    pub end: Timestamp,
}

impl TimeWindow {
    /// Creates the window `start..end`.
    pub fn new(start: Timestamp, end: Timestamp) -> Self {
        Self { start, end }
    }

    /// Returns whether two windows overlap or are adjacent. Such session windows merge.
    ///
    /// ```
    /// use streamkeeper_datastream::window::TimeWindow;
    ///
    /// assert!(TimeWindow::new(0, 10).intersects(&TimeWindow::new(10, 20)));
    /// assert!(!TimeWindow::new(0, 10).intersects(&TimeWindow::new(11, 20)));
    /// ```
    pub fn intersects(&self, other: &Self) -> bool {
        self.start <= other.end && self.end >= other.start
    }

    /// Returns the smallest window that covers both.
    pub fn cover(&self, other: &Self) -> Self {
        Self { start: self.start.min(other.start), end: self.end.max(other.end) }
    }

    /// Returns the start of the tumbling window with the given `size` and `offset` that contains `timestamp`.
    ///
    /// ```
    /// use streamkeeper_datastream::window::TimeWindow;
    ///
    /// assert_eq!(TimeWindow::start_with_offset(17, 0, 10), 10);
    /// assert_eq!(TimeWindow::start_with_offset(17, 8, 10), 8);
    /// assert_eq!(TimeWindow::start_with_offset(-1, 0, 10), -10);
    /// ```
    pub fn start_with_offset(timestamp: Timestamp, offset: i64, size: i64) -> Timestamp {
        timestamp - timestamp.saturating_sub(offset).rem_euclid(size)
    }
}

impl Window for TimeWindow {
    #[inline]
    fn max_timestamp(&self) -> Timestamp {
        self.end - 1
    }
}

/// The single, unbounded window of [`GlobalWindows`](super::GlobalWindows).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct GlobalWindow;

impl Window for GlobalWindow {
    fn max_timestamp(&self) -> Timestamp {
        Timestamp::MAX
    }
}

/// Converts a duration to milliseconds, saturating at `i64::MAX`.
pub(crate) fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}
