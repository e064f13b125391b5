//! Parses the `--since` option: a duration, or a UTC timestamp.

use crate::Failure;

/// Parses a timestamp, or a duration before now, into epoch milliseconds.
pub(super) fn parse_since(text: &str) -> Result<i64, Failure> {
    let now = chrono::Utc::now().timestamp_millis();
    parse_relative_to(text, now).ok_or_else(|| {
        Failure::usage(format!(
            "--since {text}: expected 90s, 15m, 2h or 3d, or a UTC time such as 2026-11-25T01:30:00"
        ))
    })
}

fn parse_relative_to(text: &str, now_ms: i64) -> Option<i64> {
    let text = text.trim();
    let units = [('s', 1_000), ('m', 60_000), ('h', 3_600_000), ('d', 86_400_000)];
    for (unit, ms) in units {
        if let Some(number) = text.strip_suffix(unit) {
            let ago = number.parse::<i64>().ok().filter(|number| *number >= 0)?;
            return ago.checked_mul(ms).map(|ago| now_ms.saturating_sub(ago));
        }
    }

    if let Ok(time) = chrono::DateTime::parse_from_rfc3339(text) {
        return Some(time.timestamp_millis());
    }
    let formats = ["%Y-%m-%dT%H:%M:%S%.f", "%Y-%m-%d %H:%M:%S%.f", "%Y-%m-%d %H:%M", "%Y-%m-%dT%H:%M"];
    let time = formats.iter().find_map(|form| chrono::NaiveDateTime::parse_from_str(text, form).ok());
    let day = || chrono::NaiveDate::parse_from_str(text, "%Y-%m-%d").ok()?.and_hms_opt(0, 0, 0);
    time.or_else(day).map(|time| time.and_utc().timestamp_millis())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn since_accepts_timestamps_and_durations() {
        let day = 1_764_028_800_000;
        let cases = [
            ("90s", Some(day - 90_000)),
            ("2h", Some(day - 7_200_000)),
            ("3d", Some(day - 259_200_000)),
            ("2025-11-25", Some(day)),
            ("2025-11-25 00:00", Some(day)),
            ("2025-11-25T00:00:01.5", Some(day + 1_500)),
            ("2025-11-25T01:00:00+01:00", Some(day)),
            ("-5m", None),
            ("soon", None),
            ("", None),
            ("99999999999999999d", None),
        ];
        for (text, expected) in cases {
            assert_eq!(parse_relative_to(text, day), expected, "{text}");
        }
    }
}
