//! Finds the segment that has the earliest timer of a time domain.

use std::collections::BTreeSet;

use streamkeeper_dataflow::base::time::Timestamp;

/// The time of each segment's first timer.
#[derive(Default)]
pub(super) struct FirstTimers {
    by_segment: Vec<Option<Timestamp>>,
    in_order: BTreeSet<(Timestamp, usize)>,
}

impl FirstTimers {
    #[inline]
    pub(super) fn set(&mut self, segment: usize, time: Option<Timestamp>) {
        if self.by_segment.len() <= segment {
            self.by_segment.resize(segment + 1, None);
        }

        let previous = std::mem::replace(&mut self.by_segment[segment], time);
        if previous == time {
            return;
        }
        if let Some(previous) = previous {
            self.in_order.remove(&(previous, segment));
        }
        self.in_order.extend(time.map(|time| (time, segment)));
    }

    #[inline]
    pub(super) fn earliest_segment(&self) -> Option<usize> {
        self.in_order.first().map(|(_, segment)| *segment)
    }
}
