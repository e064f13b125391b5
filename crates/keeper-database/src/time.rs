//! Formats dates as text.

use chrono::DateTime;

/// Formats a time in UTC. A time beyond the calendar's 262,000 years is shown as a number.
fn format_utc(seconds: i64, pattern: &str) -> String {
    match DateTime::from_timestamp(seconds, 0) {
        Some(time) => time.format(pattern).to_string(),
        None => format!("{seconds} s after 1970"),
    }
}

/// Formats milliseconds since the Unix epoch like Java's `Date.toString`, in UTC.
pub fn date(ms: i64) -> String {
    format_utc(ms.div_euclid(1000), "%a %b %d %H:%M:%S UTC %Y")
}

/// Formats a time to the minute in UTC, like ZooKeeper's build date.
pub fn minute(seconds: i64) -> String {
    format_utc(seconds, "%Y-%m-%d %H:%M UTC")
}

/// Formats a time to the second in ISO 8601: `2026-12-24T18:00:00Z`.
pub fn second(seconds: i64) -> String {
    format_utc(seconds, "%Y-%m-%dT%H:%M:%SZ")
}

#[cfg(test)]
mod tests {
    #[test]
    fn time_with_seconds_is_formatted_as_iso_8601() {
        assert_eq!(super::second(1_755_633_239), "2025-08-19T19:53:59Z");
        assert_eq!(super::second(951_825_599), "2000-02-29T11:59:59Z");
    }

    #[test]
    fn time_without_seconds_is_formatted_like_zookeepers_build_date() {
        assert_eq!(super::minute(1_755_633_239), "2025-08-19 19:53 UTC");
        assert_eq!(super::minute(1_709_164_800), "2024-02-29 00:00 UTC");
        assert_eq!(super::minute(-1), "1969-12-31 23:59 UTC");
    }

    #[test]
    fn date_is_formatted_as_in_java() {
        assert_eq!(super::date(0), "Thu Jan 01 00:00:00 UTC 1970");
        assert_eq!(super::date(951_825_599_999), "Tue Feb 29 11:59:59 UTC 2000");
        assert_eq!(super::date(1_795_539_448_025), "Tue Nov 24 16:57:28 UTC 2026");
        assert_eq!(super::date(-1), "Wed Dec 31 23:59:59 UTC 1969");
    }
}
