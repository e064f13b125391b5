//! Formats timestamps for job listings.

/// Epoch milliseconds as `YYYY-MM-DD HH:MM:SS` in UTC, or `-` if the time is not set.
pub fn time(ms: i64) -> String {
    match chrono::DateTime::from_timestamp_millis(ms) {
        Some(time) if ms > 0 => time.format("%Y-%m-%d %H:%M:%S").to_string(),
        _ => "-".into(),
    }
}
