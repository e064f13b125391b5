//! The policy for keyed sinks that a restore cannot revert.

use super::STALE_SINKS;
use crate::checkpoint::undo_log::StaleSink;

/// The value of [`STALE_SINKS`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StaleSinkPolicy {
    /// Like `Fail`, but backfills a replaced sink, and only warns unless later writes are known.
    Auto,
    /// Backfills the sink, or else rejects the job.
    Reread,
    /// Accepts stale rows.
    Warn,
    /// Rejects the job.
    Fail,
}

impl StaleSinkPolicy {
    /// Parses a validated value.
    pub fn of(value: Option<&str>) -> Self {
        match value.map(|value| value.trim().to_ascii_uppercase()).as_deref() {
            Some("REREAD") => Self::Reread,
            Some("WARN") => Self::Warn,
            Some("FAIL") => Self::Fail,
            _ => Self::Auto,
        }
    }

    /// Whether a warning about the sink is enough.
    pub fn accepts(self, _: &StaleSink) -> bool {
        self == Self::Warn
    }

    /// The error for a rejected restore. It ends with `backfill_advice` if the sinks can be backfilled.
    pub fn rejection(sinks: &[StaleSink], backfill_advice: &str) -> String {
        let problems = Vec::from_iter(sinks.iter().map(ToString::to_string)).join("; ");
        format!(
            "{problems}. Resume the job's latest run instead, run it without state into an empty table, \
             or set '{STALE_SINKS}' to WARN to accept this{backfill_advice}"
        )
    }
}
