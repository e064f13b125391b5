//! Rejects the numbers that a configuration document would round: it stores 64-bit integers and doubles.

use crate::base::error::ConfigError;

/// The significant digits that identify any double.
const MAX_DOUBLE_DIGITS: usize = 17;

/// Checks each number in the valid JSON `text`.
///
/// # Errors
/// When a number would be rounded. The message has the remedy.
pub fn check_json_numbers(text: &str) -> Result<(), ConfigError> {
    // Without its escapes, every second part between quotes is a string.
    let text = text.replace("\\\\", "").replace("\\\"", "");
    let is_separator = |c: char| c.is_whitespace() || "[]{}:,".contains(c);
    text.split('"').step_by(2).flat_map(|part| part.split(is_separator)).try_for_each(check_number)
}

pub(super) fn check_number(number: &str) -> Result<(), ConfigError> {
    let mantissa = number.split(['e', 'E']).next().unwrap_or_default();
    let digits: String = mantissa.chars().filter(char::is_ascii_digit).collect();
    let is_integer = number.parse::<i64>().is_ok() || number.parse::<u64>().is_ok();
    if is_integer || digits.trim_matches('0').len() <= MAX_DOUBLE_DIGITS {
        return Ok(());
    }
    Err(format!(
        "the number {number} has more digits than a document can store: write it as the string \"{number}\""
    )
    .into())
}
