//! Parses durations in Flink's configuration syntax (`10 s`, `1min`, `500` for milliseconds) or in ISO 8601
//! (`PT10S`, `P1DT2H`).

use std::time::Duration;

use crate::base::error::ConfigError;

const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// Parses a duration.
///
/// # Errors
/// Fails if the text is not a duration. The message lists the accepted formats.
pub fn parse_duration(text: &str) -> Result<Duration, ConfigError> {
    let text = text.trim();
    let nanos = if text.starts_with(['P', 'p']) { parse_iso_8601(text) } else { parse_with_unit(text) };
    nanos
        .map(Duration::from_nanos)
        .ok_or_else(|| "it must be a duration such as `10 s`, `500 ms`, `1 min` or `PT10S`".into())
}

fn parse_with_unit(text: &str) -> Option<u64> {
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    let (number, unit) = text.split_at(digits);
    let nanos_per_unit = match unit.trim().to_ascii_lowercase().as_str() {
        "d" | "day" | "days" => 86_400 * NANOS_PER_SECOND,
        "h" | "hour" | "hours" => 3_600 * NANOS_PER_SECOND,
        "m" | "min" | "minute" | "minutes" => 60 * NANOS_PER_SECOND,
        "s" | "sec" | "secs" | "second" | "seconds" => NANOS_PER_SECOND,
        "" | "ms" | "milli" | "millis" | "millisecond" | "milliseconds" => 1_000_000,
        "us" | "µs" | "micro" | "micros" | "microsecond" | "microseconds" => 1_000,
        "ns" | "nano" | "nanos" | "nanosecond" | "nanoseconds" => 1,
        _ => return None,
    };
    number.parse::<u64>().ok()?.checked_mul(nanos_per_unit)
}

/// Parses `PnDTnHnMn.nS` like `java.time.Duration`, but without signs. At least one component is required,
/// and their order is fixed.
fn parse_iso_8601(text: &str) -> Option<u64> {
    let text = text.get(1..)?.to_ascii_uppercase();
    let (days, time) = match text.split_once('T') {
        Some((_, "")) => return None,
        Some((days, time)) => (days, time),
        None => (text.as_str(), ""),
    };
    let mut nanos = sum_components(days, &[('D', 86_400)])?;
    nanos = nanos.checked_add(sum_components(time, &[('H', 3_600), ('M', 60), ('S', 1)])?)?;
    (!text.is_empty()).then_some(nanos)
}

/// Sums numbers with these unit suffixes, in nanoseconds. Each unit may occur once, in the given order.
fn sum_components(mut text: &str, units: &[(char, u64)]) -> Option<u64> {
    let mut nanos = 0_u64;
    for (unit, seconds) in units {
        let Some((number, rest)) = text.split_once(*unit) else { continue };
        let (whole, fraction) = match number.split_once(['.', ',']) {
            Some(parts) if *unit == 'S' => parts,
            Some(_) => return None,
            None => (number, ""),
        };
        let is_number = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
        if whole.is_empty() || !is_number(whole) || !is_number(fraction) || fraction.len() > 9 {
            return None;
        }
        let whole = whole.parse::<u64>().ok()?.checked_mul(seconds.checked_mul(NANOS_PER_SECOND)?)?;
        let fraction = format!("{fraction:0<9}").parse::<u64>().ok()?;
        nanos = nanos.checked_add(whole)?.checked_add(fraction)?;
        text = rest;
    }
    text.is_empty().then_some(nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed_as_in_flink() {
        let parsed = |text| parse_duration(text).ok().map(|d| d.as_millis());
        let good = [
            ("10 s", 10_000),
            ("1min", 60_000),
            ("500", 500),
            ("2 h", 7_200_000),
            ("PT10S", 10_000),
            ("pt0.5s", 500),
            ("PT1H30M", 5_400_000),
            ("P1D", 86_400_000),
            ("P1DT1M0.001S", 86_460_001),
        ];
        for (text, ms) in good {
            assert_eq!(parsed(text), Some(ms), "{text}");
        }
        let bad = [
            "",
            "s",
            "1 fortnight",
            "-1 s",
            "99999999999999999999 d",
            "P",
            "PT",
            "P1H",
            "PT1D",
            "PT1M1H",
            "PT-1S",
            "PT1.5M",
            "PT.5S",
            "PT1",
            "P99999999999D",
        ];
        for text in bad {
            assert_eq!(parsed(text), None, "{text}");
        }
    }
}
