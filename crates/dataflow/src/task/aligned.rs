//! The source's side of watermark alignment: it reports its watermark, and pauses when it is too far ahead.
//!
//! Invariant: every watermark change is reported, but at most once per interval. The caller supplies the
//! time.

use std::time::{Duration, Instant};

use crate::api::source::WatermarkAlignment;
use crate::base::time::{MIN_WATERMARK, Timestamp};

/// The watermark of a reader; `None` when it is idle.
pub(super) type Progress = Option<Timestamp>;

pub(super) struct SourceAlignment {
    interval: Duration,
    /// The watermark beyond which the reader waits.
    limit: Timestamp,
    last_reported: Progress,
    next_report_at: Instant,
}

impl SourceAlignment {
    /// Creates the state of a new reader. Its alignment group starts with `MIN_WATERMARK` for the reader, so
    /// that value is not reported.
    pub(super) fn new(alignment: &WatermarkAlignment, now: Instant) -> Self {
        Self {
            interval: alignment.update_interval,
            limit: MIN_WATERMARK,
            last_reported: Some(MIN_WATERMARK),
            next_report_at: now,
        }
    }

    pub(super) fn set_limit(&mut self, limit: Timestamp) {
        self.limit = limit;
    }

    pub(super) fn is_ahead(&self, watermark: Timestamp) -> bool {
        watermark > self.limit
    }

    /// Returns the progress to report now, if any.
    pub(super) fn take_due_report(&mut self, progress: Progress, now: Instant) -> Option<Progress> {
        if progress == self.last_reported || now < self.next_report_at {
            return None;
        }
        self.last_reported = progress;
        self.next_report_at = now + self.interval;
        Some(progress)
    }

    /// When the next report is due, if `progress` has not been reported yet.
    pub(super) fn report_at(&self, progress: Progress) -> Option<Instant> {
        (progress != self.last_reported).then_some(self.next_report_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_is_reported_once_per_change_and_rate_limited() {
        let start = Instant::now();
        let alignment = WatermarkAlignment {
            group: "g".into(),
            max_drift: Duration::from_secs(9),
            update_interval: Duration::from_secs(1),
        };
        let mut aligned = SourceAlignment::new(&alignment, start);

        assert_eq!(aligned.take_due_report(Some(MIN_WATERMARK), start), None);
        assert_eq!(aligned.take_due_report(Some(5), start), Some(Some(5)));

        let later = start + Duration::from_millis(999);
        assert_eq!((aligned.take_due_report(Some(5), later), aligned.report_at(Some(5))), (None, None));
        assert_eq!(aligned.take_due_report(None, later), None);
        assert_eq!(aligned.report_at(None), Some(start + Duration::from_secs(1)));
        assert_eq!(aligned.take_due_report(None, start + Duration::from_secs(1)), Some(None));

        assert!(aligned.is_ahead(5));
        aligned.set_limit(5);
        assert!(!aligned.is_ahead(5) && aligned.is_ahead(6));
    }
}
