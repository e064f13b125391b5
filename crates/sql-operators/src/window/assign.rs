//! Assigns timestamps to slices and windows.
//!
//! Invariant: a window consists of a whole number of slices, and times before 1970 are assigned like any
//! other. Times are local milliseconds; [`LocalClock`] converts to and from event time.

use arrow::array::{Array, ArrayRef};
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::spec::WindowKind;
use streamkeeper_types::zone::Zone;

use crate::join::millis;

/// Divides TUMBLE, HOP or CUMULATE windows into slices.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Slices {
    /// Length of a slice, and distance between the ends of windows.
    pub(crate) step_ms: i64,
    /// The window size, or the maximum size for CUMULATE.
    pub(crate) size_ms: i64,
    pub(crate) offset_ms: i64,
    /// Whether consecutive windows share their start, as in CUMULATE.
    pub(crate) cumulate: bool,
}

impl Slices {
    /// Creates the slices of a TUMBLE, HOP or CUMULATE window.
    pub(crate) fn new(kind: WindowKind) -> OperatorResult<Self> {
        let slices = Self::for_row_assignment(kind)?;
        if slices.size_ms % slices.step_ms != 0 {
            let Self { size_ms, step_ms, .. } = slices;
            return Err(OperatorError::fatal(format!(
                "a window of {size_ms} ms must be a multiple of its slide or step of {step_ms} ms"
            )));
        }
        Ok(slices)
    }

    /// Like [`Self::new`], but the size need not be a multiple of the slide. This suffices for assigning
    /// windows to rows without aggregating by slice.
    pub(crate) fn for_row_assignment(kind: WindowKind) -> OperatorResult<Self> {
        let (step_ms, size_ms, offset_ms, cumulate) = match kind {
            WindowKind::Tumble { size_ms, offset_ms } => (size_ms, size_ms, offset_ms, false),
            WindowKind::Hop { slide_ms, size_ms, offset_ms } => (slide_ms, size_ms, offset_ms, false),
            WindowKind::Cumulate { step_ms, max_size_ms, offset_ms } => {
                (step_ms, max_size_ms, offset_ms, true)
            }
            WindowKind::Session { .. } => {
                return Err(OperatorError::fatal("session windows have no slices"));
            }
        };
        if step_ms <= 0 || size_ms <= 0 {
            return Err(OperatorError::fatal(format!(
                "invalid window of {size_ms} ms every {step_ms} ms: both must be positive"
            )));
        }

        Ok(Self { step_ms, size_ms, offset_ms, cumulate })
    }

    fn floor(&self, time: i64, unit: i64) -> i64 {
        time.saturating_sub(time.wrapping_sub(self.offset_ms).rem_euclid(unit))
    }

    /// Start of the slice that holds `time`.
    pub(crate) fn slice_start(&self, time: i64) -> i64 {
        self.floor(time, self.step_ms)
    }

    /// End of the first window that holds the slice.
    pub(crate) fn first_end(&self, slice_start: i64) -> i64 {
        slice_start.saturating_add(self.step_ms)
    }

    /// End of the last window that holds the slice.
    pub(crate) fn last_end(&self, slice_start: i64) -> i64 {
        let start = if self.cumulate { self.floor(slice_start, self.size_ms) } else { slice_start };
        start.saturating_add(self.size_ms)
    }

    /// Start of the window that ends at `end`.
    pub(crate) fn window_start(&self, end: i64) -> i64 {
        if self.cumulate { self.floor(end - 1, self.size_ms) } else { end.saturating_sub(self.size_ms) }
    }
}

/// Converts between event time and the local time in which windows are computed.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LocalClock {
    zone: Option<Zone>,
}

impl LocalClock {
    /// Creates the clock of a time zone. Without a zone, local time equals event time.
    pub(crate) fn new(zone: Option<&str>) -> OperatorResult<Self> {
        let parse = |zone: &str| {
            zone.parse().map_err(|error| {
                OperatorError::fatal(format!("table.local-time-zone is `{zone}`, but {error}"))
            })
        };
        Ok(Self { zone: zone.map(parse).transpose()?.filter(|zone| *zone != Zone::UTC) })
    }

    /// The local times of an event-time column.
    pub(crate) fn local_times(&self, column: &ArrayRef, name: &str) -> OperatorResult<Vec<i64>> {
        if column.null_count() > 0 {
            return Err(OperatorError::fatal(format!(
                "the event-time column `{name}` is NULL in a row; filter such rows out, or give them a time"
            )));
        }

        let times = millis(column, &format!("the event-time column `{name}`"))?;
        let Some(zone) = self.zone else { return Ok(times) };
        let offset = zone.offsets();
        Ok(times.iter().map(|time| time.saturating_add(offset(*time))).collect())
    }

    /// The watermark at which all rows up to the local time `end - 1` have arrived.
    pub(crate) fn fires_at(&self, end: i64) -> Timestamp {
        self.to_instant(end - 1, true)
    }

    /// Converts a local time to event time. In a daylight saving overlap, `later` selects the later of the
    /// two instants. A time in a gap maps to the instant of the transition.
    pub(crate) fn to_instant(self, local: i64, later: bool) -> Timestamp {
        let Some(zone) = self.zone else { return local };
        match zone.gap(local) {
            Some(end) => end,
            None if later => zone.last_instant(local),
            None => zone.first_instant(local),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_before_1970_are_assigned_to_the_containing_window() {
        let hop = Slices::new(WindowKind::Hop { slide_ms: 2000, size_ms: 10_000, offset_ms: 0 }).unwrap();
        assert_eq!((hop.slice_start(-1), hop.first_end(-2000), hop.last_end(-2000)), (-2000, 0, 8000));
        assert_eq!(hop.window_start(0), -10_000);
        let cumulate =
            Slices::new(WindowKind::Cumulate { step_ms: 5, max_size_ms: 20, offset_ms: 0 }).unwrap();
        assert_eq!((cumulate.slice_start(-3), cumulate.last_end(-5), cumulate.window_start(0)), (-5, 0, -20));
        assert_eq!((cumulate.window_start(5), cumulate.last_end(5)), (0, 20));
        let shifted = Slices::new(WindowKind::Tumble { size_ms: 10, offset_ms: 3 }).unwrap();
        assert_eq!((shifted.slice_start(2), shifted.slice_start(3), shifted.slice_start(13)), (-7, 3, 13));
        assert!(Slices::new(WindowKind::Hop { slide_ms: 3, size_ms: 10, offset_ms: 0 }).is_err());
    }

    #[test]
    fn local_clock_resolves_daylight_saving_gaps_and_overlaps() {
        let clock = LocalClock::new(Some("America/Los_Angeles")).unwrap();
        // On 2021-03-14, 02:00 jumped to 03:00 at 10:00 UTC. On 2021-11-07, 01:00..02:00 occurred twice.
        let gap = 1_615_716_000_000;
        assert_eq!(clock.to_instant(gap - 8 * 3_600_000 + 1_800_000, true), gap);
        let twice = 1_636_250_400_000 - 3_600_000; // 2021-11-07 01:00 local as if UTC
        assert_eq!(clock.to_instant(twice, true) - clock.to_instant(twice, false), 3_600_000);
        assert!(LocalClock::new(Some("Mars/Olympus")).is_err());
    }
}
