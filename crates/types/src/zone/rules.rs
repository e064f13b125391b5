//! A time zone's table of offset transitions, filled by `jiff`.
//!
//! The table covers instants beyond `jiff`'s years -9999 to 9999, and one search yields both an offset and its
//! range of validity, which the callers cache.

use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone};

use crate::text::time::DAY_MS;

/// The length of the Gregorian cycle in milliseconds: 400 years, a whole number of weeks.
const CYCLE_MS: i64 = 146_097 * DAY_MS;
/// The end of the table, in 2570. Zones follow a yearly rule throughout the cycle before it.
const TABLE_END_MS: i64 = CYCLE_MS * 3 / 2;

/// A zone's transitions and offsets, in milliseconds.
pub(super) struct Rules {
    pub(super) name: String,
    /// The transition instants, ascending. The first is the start of time.
    starts: Vec<i64>,
    /// The offset that applies from the corresponding entry of `starts`.
    offsets: Vec<i64>,
    /// From this instant on, the transitions of the preceding 400 years repeat.
    repeats_from: i64,
}

/// A range of instants with the same offset, in milliseconds.
#[derive(Clone, Copy)]
pub(super) struct Span {
    pub(super) from: i64,
    pub(super) until: i64,
    pub(super) offset: i64,
}

impl Rules {
    pub(super) fn new(name: &str, zone: &TimeZone) -> Self {
        let to_ms = |offset: Offset| i64::from(offset.seconds()) * 1000;
        let mut starts = vec![i64::MIN];
        let mut offsets = vec![to_ms(zone.to_offset(Timestamp::MIN))];
        let mut repeats_from = i64::MAX;
        for transition in zone.following(Timestamp::MIN) {
            let start = transition.timestamp().as_millisecond();
            if start >= TABLE_END_MS {
                repeats_from = TABLE_END_MS;
                break;
            }
            starts.push(start);
            offsets.push(to_ms(transition.offset()));
        }
        Self { name: name.to_owned(), starts, offsets, repeats_from }
    }

    /// Returns the offset at `instant`, with its range of validity. From `repeats_from` on, the range is
    /// empty.
    pub(super) fn span(&self, instant: i64) -> Span {
        if instant >= self.repeats_from {
            let equivalent = self.repeats_from - CYCLE_MS + (instant - self.repeats_from) % CYCLE_MS;
            return Span { from: instant, until: instant, offset: self.span(equivalent).offset };
        }
        let next = self.starts.partition_point(|start| *start <= instant).max(1);
        let until = self.starts.get(next).copied().unwrap_or(self.repeats_from);
        Span { from: self.starts[next - 1], until, offset: self.offsets[next - 1] }
    }

    /// The offset, if it never changes.
    pub(super) fn fixed_offset(&self) -> Option<i64> {
        let first = self.offsets[0];
        self.offsets.iter().all(|offset| *offset == first).then_some(first)
    }
}
