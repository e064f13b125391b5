//! The reset of event time at a restore, which repairs a job whose watermark a wrong timestamp has advanced.
//!
//! The reset is recorded in the manifest of the checkpoint to restore. It therefore applies to every restore of
//! that checkpoint, in every process, and to no later checkpoint.
//!
//! Invariants: an operator loads its state by the stored watermark, so fired windows stay dropped, and lowers
//! the watermark afterwards. Watermarks within the limit stay, because their windows would fire again. The next
//! checkpoint is a full one, because deltas rely on the watermark to drop the fired windows of their base.

use chrono::{DateTime, NaiveDateTime};
use serde::{Deserialize, Serialize};

use super::manifest::Manifest;
use crate::base::error::ConfigError;
use crate::base::time::{MAX_WATERMARK, MIN_WATERMARK, Timestamp};

/// The key of the reset in [`Manifest::names`].
const MANIFEST_KEY: &str = "$reset-event-time";

/// How far a watermark may be ahead of the clock without a warning. It covers all time zones.
const MAX_PLAUSIBLE_LEAD_MS: i64 = 24 * 3_600_000;

const TIME_FORMAT: &str = "%Y-%m-%d %H:%M:%S%.f";

/// Lowers the restored watermarks that are later than a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventTimeReset {
    limit: Timestamp,
    replacement: Timestamp,
}

impl EventTimeReset {
    /// Parses a value of `execution.state-recovery.reset-event-time`. `true` clears the watermarks that are later
    /// than `now_ms`, and a timestamp lowers the later watermarks to itself.
    ///
    /// # Errors
    /// When the value is neither a boolean nor a timestamp.
    pub fn parse(value: &str, now_ms: Timestamp) -> Result<Option<Self>, ConfigError> {
        let value = value.trim();
        if value.eq_ignore_ascii_case("false") {
            return Ok(None);
        }
        if value.eq_ignore_ascii_case("true") {
            return Ok(Some(Self { limit: now_ms, replacement: MIN_WATERMARK }));
        }

        let Ok(time) = NaiveDateTime::parse_from_str(&value.replace('T', " "), TIME_FORMAT) else {
            return Err("it must be true, false, or a timestamp such as 2026-01-31 12:00:00".into());
        };
        // A watermark covers its own millisecond, and a row with the given timestamp must not be late.
        let limit = time.and_utc().timestamp_millis() - 1;
        Ok(Some(Self { limit, replacement: limit }))
    }

    pub(crate) fn of(manifest: &Manifest) -> Option<Self> {
        serde_json::from_str(manifest.names.get(MANIFEST_KEY)?).ok()
    }

    pub(crate) fn record_in(self, manifest: &mut Manifest) {
        manifest.names.insert(MANIFEST_KEY.to_owned(), serde_json::json!(self).to_string());
    }
}

/// The watermark at which a job resumes, given the stored one.
pub(crate) fn resumed_watermark(reset: Option<EventTimeReset>, stored: Timestamp) -> Timestamp {
    match reset {
        Some(reset) if stored > reset.limit => reset.replacement,
        _ => stored,
    }
}

/// The warning for a job that resumes at a watermark far in the future.
pub(crate) fn future_watermark_warning(watermark: Timestamp, now_ms: Timestamp) -> Option<String> {
    if watermark == MAX_WATERMARK || watermark <= now_ms.saturating_add(MAX_PLAUSIBLE_LEAD_MS) {
        return None;
    }
    Some(format!(
        "the restored watermark is {}, so all earlier rows are late. If a wrong timestamp has advanced it, \
         restore with --reset-event-time",
        format_watermark(watermark)
    ))
}

/// A watermark as a human-readable timestamp in UTC.
pub fn format_watermark(watermark: Timestamp) -> String {
    match DateTime::from_timestamp_millis(watermark) {
        Some(time) => time.format(TIME_FORMAT).to_string(),
        None => format!("{watermark} ms"),
    }
}
