//! Parses the UTC timestamps that `restore --to` accepts.

use chrono::{Datelike, NaiveDateTime};

/// Parses a UTC time such as `2026-12-24T18:00:00Z` into ms since 1970. The seconds, their fraction and `Z`
/// are optional, and a space may replace `T`.
pub(super) fn parse(text: &str) -> Option<i64> {
    let text = text.strip_suffix('Z').unwrap_or(text).replacen(' ', "T", 1);
    let patterns = ["%Y-%m-%dT%H:%M:%S%.f", "%Y-%m-%dT%H:%M"];
    let time = patterns.iter().find_map(|pattern| NaiveDateTime::parse_from_str(&text, pattern).ok())?;
    (1970..=9999).contains(&time.year()).then(|| time.and_utc().timestamp_millis())
}

#[cfg(test)]
mod tests {
    use super::parse;

    #[test]
    fn timestamps_are_parsed_as_utc() {
        assert_eq!(parse("1970-01-01T00:00:00Z"), Some(0));
        assert_eq!(parse("2000-02-29 11:59:59.999"), Some(951_825_599_999));
        assert_eq!(parse("2026-11-24T16:57:28.025Z"), Some(1_795_539_448_025));
        assert_eq!(parse("2025-08-19 19:53"), Some(1_755_633_180_000));
        assert_eq!(parse("2100-03-01T00:00Z"), Some(4_107_542_400_000));
        for wrong in [
            "",
            "2026-12-24",
            "18:00",
            "2026-13-01T00:00",
            "2026-02-29T00:00",
            "2026-12-24T24:00",
            "2026-12-24T18:00+01:00",
            "2026-12-24T18",
            "1-2-3-4T00:00",
            "2026-12-24T18:00:00.",
            "2026-12-24T18:00:00.x",
        ] {
            assert_eq!(parse(wrong), None, "{wrong}");
        }
    }
}
