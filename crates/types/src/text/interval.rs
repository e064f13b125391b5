//! Formats intervals like Java's `Duration` and `Period`.

/// Formats milliseconds like Java's `Duration`: `PT26H3M4.005S`.
pub fn duration(milliseconds: i64) -> String {
    let hours = milliseconds / 3_600_000;
    let minutes = milliseconds / 60_000 % 60;
    let seconds = milliseconds / 1000 % 60;
    let fraction = milliseconds.unsigned_abs() % 1000;

    let mut text = "PT".to_owned();
    if hours != 0 {
        text += &format!("{hours}H");
    }
    if minutes != 0 {
        text += &format!("{minutes}M");
    }

    if seconds == 0 && fraction == 0 && milliseconds != 0 {
        return text;
    }
    if seconds == 0 && milliseconds < 0 {
        text.push('-');
    }
    text += &seconds.to_string();
    if fraction != 0 {
        text += format!(".{fraction:03}").trim_end_matches('0');
    }
    text + "S"
}

/// Formats months like Java's `Period`: `P14M`.
pub fn period(months: i32) -> String {
    if months == 0 { "P0D".to_owned() } else { format!("P{months}M") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intervals_are_formatted_as_in_java() {
        for (milliseconds, expected) in [
            (0, "PT0S"),
            (5_400_000, "PT1H30M"),
            (86_400_000, "PT24H"),
            (93_784_005, "PT26H3M4.005S"),
            (-1500, "PT-1.5S"),
            (-500, "PT-0.5S"),
        ] {
            assert_eq!(duration(milliseconds), expected);
        }
        assert_eq!([0, 14, -14].map(period), ["P0D", "P14M", "P-14M"]);
    }
}
