//! Extracts a timestamp from partition values, like Flink's partition time extractor: `dt=2024-05-01/hour=08`
//! is 2024-05-01 08:00:00.

use chrono::{NaiveDate, NaiveDateTime, TimeDelta};

/// The pattern and formatter that turn partition values into a timestamp.
#[derive(Debug, Clone, Default)]
pub(crate) struct PartitionTime {
    /// The timestamp pattern, in which `$column` stands for a value. Without a pattern, the first value is
    /// used.
    pub(crate) pattern: Option<String>,
    pub(crate) formatter: Option<Formatter>,
}

impl PartitionTime {
    /// The time of a partition, or `None` if one of its values is NULL.
    ///
    /// # Errors
    /// When the values do not form a timestamp.
    pub(super) fn extract_time(
        &self,
        values: &[(&str, Option<&str>)],
    ) -> Result<Option<NaiveDateTime>, String> {
        let text = match &self.pattern {
            None => values.first().and_then(|(_, value)| *value).map(str::to_owned),
            Some(pattern) => values.iter().try_fold(pattern.clone(), |text, (name, value)| {
                let name = format!("${name}");
                if text.contains(&name) { value.map(|value| text.replace(&name, value)) } else { Some(text) }
            }),
        };
        let Some(text) = text else { return Ok(None) };
        let time = match &self.formatter {
            None => parse_default_format(&text),
            Some(formatter) => formatter.parse(&text),
        };
        time.map(Some).ok_or_else(|| {
            let values: Vec<String> =
                values.iter().map(|(name, value)| format!("{name}={}", value.unwrap_or("NULL"))).collect();
            format!(
                "cannot extract the time of partition {}: '{text}' is not a timestamp. Set \
                 'partition.time-extractor.timestamp-pattern', such as '$dt $hour:00:00', or \
                 'partition.time-extractor.timestamp-formatter', such as 'yyyyMMdd'",
                values.join("/")
            )
        })
    }
}

/// Parses `yyyy-[m]m-[d]d` with an optional time of day. Out-of-range fields carry over into the next larger
/// unit.
fn parse_default_format(text: &str) -> Option<NaiveDateTime> {
    let (date, time) = match text.split_once(' ') {
        Some((date, time)) => (date, Some(time)),
        None => (text, None),
    };
    let numbers = |text: &str, by: char| -> Option<[i64; 3]> {
        let parts = text.split(by).map(|part| {
            let is_number = !part.is_empty() && part.len() <= 10 && part.bytes().all(|b| b.is_ascii_digit());
            if is_number { part.parse().ok() } else { None }
        });
        parts.collect::<Option<Vec<i64>>>()?.try_into().ok()
    };
    let [year, month, day] = numbers(date, '-')?;
    let mut seconds = (day - 1) * 86_400;
    let mut nanos = 0;
    if let Some(time) = time {
        let (time, fraction) = time.split_once('.').unwrap_or((time, "0"));
        let [hour, minute, second] = numbers(time, ':')?;
        seconds += hour * 3_600 + minute * 60 + second;
        nanos = fraction_nanos(fraction)?;
    }
    lenient_datetime(i32::try_from(year).ok()?, month, seconds, nanos)
}

fn fraction_nanos(digits: &str) -> Option<i64> {
    let is_fraction = (1..=9).contains(&digits.len()) && digits.bytes().all(|byte| byte.is_ascii_digit());
    if !is_fraction {
        return None;
    }
    Some(digits.parse::<i64>().ok()? * 10i64.pow(9 - digits.len() as u32))
}

/// The time at `seconds` and `nanos` after the start of a month. An out-of-range month carries over into the
/// year.
fn lenient_datetime(year: i32, month: i64, seconds: i64, nanos: i64) -> Option<NaiveDateTime> {
    let months = month - 1;
    let year = year.checked_add(i32::try_from(months.div_euclid(12)).ok()?)?;
    let first = NaiveDate::from_ymd_opt(year, months.rem_euclid(12) as u32 + 1, 1)?;
    let after = TimeDelta::try_seconds(seconds)?.checked_add(&TimeDelta::nanoseconds(nanos))?;
    first.and_hms_opt(0, 0, 0)?.checked_add_signed(after)
}

/// A Java `DateTimeFormatter` pattern that has only numeric fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Formatter(Vec<Part>);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Part {
    /// A numeric field: its pattern letter and digit count. A single letter matches any number of digits.
    Number(char, usize),
    Text(char),
}

impl Formatter {
    /// # Errors
    /// When the pattern is malformed, or has a field that is not numeric.
    pub(crate) fn new(pattern: &str) -> Result<Self, String> {
        let mut parts = Vec::new();
        let mut chars = pattern.chars().peekable();
        while let Some(c) = chars.next() {
            match c {
                '\'' if chars.next_if_eq(&'\'').is_some() => parts.push(Part::Text('\'')),
                '\'' => loop {
                    match chars.next() {
                        Some('\'') if chars.next_if_eq(&'\'').is_some() => parts.push(Part::Text('\'')),
                        Some('\'') => break,
                        Some(c) => parts.push(Part::Text(c)),
                        None => return Err("a quote is not closed".to_owned()),
                    }
                },
                'y' | 'u' | 'M' | 'd' | 'H' | 'm' | 's' | 'S' => {
                    let mut count = 1;
                    while chars.next_if_eq(&c).is_some() {
                        count += 1;
                    }
                    if count > if matches!(c, 'S') { 9 } else { 4 } || (c == 'M' && count > 2) {
                        return Err(format!("'{}' is not a numeric field", c.to_string().repeat(count)));
                    }
                    parts.push(Part::Number(if c == 'u' { 'y' } else { c }, count));
                }
                c if c.is_ascii_alphabetic() || "[]{}#".contains(c) => {
                    return Err(format!("'{c}' is not supported: only y, M, d, H, m, s and S are"));
                }
                c => parts.push(Part::Text(c)),
            }
        }
        Ok(Self(parts))
    }

    fn parse(&self, text: &str) -> Option<NaiveDateTime> {
        let mut rest = text;
        let mut year = 1970;
        let mut month = 1;
        let mut day = 1;
        let mut seconds = 0;
        let mut nanos = 0;
        for (index, part) in self.0.iter().enumerate() {
            let (field, count) = match part {
                Part::Text(c) => {
                    rest = rest.strip_prefix(*c)?;
                    continue;
                }
                Part::Number(field, count) => (*field, *count),
            };
            let available = rest.bytes().take_while(u8::is_ascii_digit).count();
            let is_delimited = !matches!(self.0.get(index + 1), Some(Part::Number(..)));
            let digits = if count == 1 && is_delimited && field != 'S' { available.min(10) } else { count };
            if digits == 0 || digits > available {
                return None;
            }

            let (number, after) = rest.split_at(digits);
            rest = after;
            let value: i64 = number.parse().ok()?;
            match field {
                'y' if count == 2 => year = 2000 + value,
                'y' => year = value,
                'M' => month = value,
                'd' => day = value,
                'H' => seconds += value * 3_600,
                'm' => seconds += value * 60,
                's' => seconds += value,
                _ => nanos = fraction_nanos(number)?,
            }
        }

        let is_valid = (1..=12).contains(&month) && rest.is_empty() && seconds < 86_400;
        let date = NaiveDate::from_ymd_opt(
            i32::try_from(year).ok()?,
            u32::try_from(month).ok()?,
            u32::try_from(day).ok()?,
        )?;
        let time = date.and_hms_opt(0, 0, 0)? + TimeDelta::seconds(seconds) + TimeDelta::nanoseconds(nanos);
        is_valid.then_some(time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn extracted_time(
        pattern: Option<&str>,
        formatter: Option<&str>,
        values: &[(&str, Option<&str>)],
    ) -> String {
        let formatter = formatter.map(|pattern| Formatter::new(pattern).unwrap());
        match (PartitionTime { pattern: pattern.map(str::to_owned), formatter }).extract_time(values) {
            Ok(time) => time.map_or("none".to_owned(), |time| time.to_string()),
            Err(_) => "wrong".to_owned(),
        }
    }

    #[test]
    fn partition_time_is_extracted_with_pattern_and_formatter() {
        let values = [("dt", Some("2024-5-1")), ("hour", Some("8"))];
        assert_eq!(extracted_time(None, None, &values), "2024-05-01 00:00:00");
        assert_eq!(extracted_time(Some("$dt $hour:00:00"), None, &values), "2024-05-01 08:00:00");
        assert_eq!(
            extracted_time(None, None, &[("dt", Some("2024-02-30 25:00:00.5"))]),
            "2024-03-02 01:00:00.500"
        );
        assert_eq!(extracted_time(None, None, &[("dt", Some("20240501"))]), "wrong");
        assert_eq!(extracted_time(None, None, &[("dt", None)]), "none");

        let compact = [("dt", Some("20240501")), ("hour", Some("08"))];
        assert_eq!(extracted_time(None, Some("yyyyMMdd"), &compact), "2024-05-01 00:00:00");
        assert_eq!(extracted_time(Some("$dt$hour"), Some("yyyyMMddHH"), &compact), "2024-05-01 08:00:00");
        assert_eq!(extracted_time(None, Some("yyyyMMdd"), &[("dt", Some("20240230"))]), "wrong");
        assert_eq!(
            extracted_time(None, Some("yyyy-M-d'T'HH:mm"), &[("t", Some("2024-5-1T08:30"))]),
            "2024-05-01 08:30:00"
        );
        assert!(Formatter::new("EEE").is_err());
    }
}
