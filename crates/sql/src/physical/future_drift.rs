//! Keeps timestamps that are far in the future out of a source's watermark (`scan.watermark.max-future-drift`).
//!
//! Such a row is still processed. It waits in its window until event time reaches it.

use std::borrow::Cow;
use std::time::Duration;

use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::base::time::{Clock, MIN_WATERMARK, SystemClock, Timestamp};
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_types::zone::Zone;

/// How far ahead of the clock a row may move the watermark.
#[derive(Debug, Clone)]
pub(super) struct FutureDriftLimit {
    max_drift_ms: i64,
    /// The zone whose local time the watermarks hold.
    zone: Zone,
    warning: String,
}

impl FutureDriftLimit {
    pub(super) fn new(table: &str, max_drift: Duration, zone: Zone) -> Self {
        let warning = format!(
            "table `{table}`: a row did not advance the watermark, because its timestamp exceeds \
             'scan.watermark.max-future-drift'; correct the clock of its producer"
        );
        Self { max_drift_ms: i64::try_from(max_drift.as_millis()).unwrap_or(i64::MAX), zone, warning }
    }

    /// Clears the watermarks of a batch that exceed the limit, and counts their rows in a warning.
    pub(super) fn apply(&self, watermarks: &mut Cow<'_, [Timestamp]>) {
        let now_ms = SystemClock.now_ms();
        let limit = (now_ms + self.zone.offset_ms(now_ms)).saturating_add(self.max_drift_ms);
        let excess_count = watermarks.iter().filter(|watermark| **watermark > limit).count();
        if excess_count == 0 {
            return;
        }

        for watermark in watermarks.to_mut().iter_mut().filter(|watermark| **watermark > limit) {
            *watermark = MIN_WATERMARK;
        }
        notice::warn_of_rows(WarningKind::Speed, excess_count as u64, &self.warning);
    }
}
