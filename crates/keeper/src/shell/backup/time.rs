//! Parses the UTC timestamps that `restore --to` accepts.

use streamkeeper_text::calendar::{days_from_civil, days_in_month};

/// Parses a UTC time such as `2026-12-24T18:00:00Z` into ms since 1970. The seconds, their fraction and `Z`
/// are optional, and a space may replace `T`.
pub(super) fn parse(text: &str) -> Option<i64> {
    let (date, time) = text.split_once(['T', ' '])?;
    let [year, month, day] = parse_numbers(date, '-')?;
    let time = time.strip_suffix('Z').unwrap_or(time);
    let (time, fraction) = time.split_once('.').unwrap_or((time, "0"));
    let [hour, minute, second] = parse_numbers(time, ':').or_else(|| {
        let [hour, minute] = parse_numbers(time, ':')?;
        Some([hour, minute, 0])
    })?;
    let is_valid = (1970..=9999).contains(&year)
        && (1..=12).contains(&month)
        && (1..=i64::from(days_in_month(year, month as u32))).contains(&day)
        && hour < 24
        && minute < 60
        && second < 60
        && (1..=9).contains(&fraction.len());
    if !is_valid {
        return None;
    }

    let milliseconds = format!("{fraction:0<3}").get(..3)?.parse::<u16>().ok()?;
    let days = days_from_civil(year, month as u32, day as u32);
    Some((((days * 24 + hour) * 60 + minute) * 60 + second) * 1000 + i64::from(milliseconds))
}

fn parse_numbers<const N: usize>(text: &str, separator: char) -> Option<[i64; N]> {
    let number =
        |part: &str| if part.starts_with('+') { None } else { part.parse::<u16>().ok().map(i64::from) };
    let numbers: Option<Vec<i64>> = text.split(separator).map(number).collect();
    numbers?.try_into().ok()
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
