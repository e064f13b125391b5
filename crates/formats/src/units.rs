//! Converts the logical values of Avro and Kafka Connect: times as counts of a unit, and decimals as bytes.

use super::column::Column;

pub(crate) fn type_mismatch_message(found: &str) -> String {
    format!("it is {found}, which cannot be converted to the column's type")
}

/// Appends an integer, a DATE in days, or a time in `ticks_per_second` (by default, milliseconds).
pub(crate) fn push_integer(
    column: &mut Column,
    value: i64,
    ticks_per_second: Option<i64>,
) -> Result<(), String> {
    let out_of_range = || format!("{value} is out of the column's range");
    match column {
        Column::Date(c) => c.values.push(i32::try_from(value).map_err(|_| out_of_range())?),
        Column::Time(c) => {
            let millis = value / (ticks_per_second.unwrap_or(1_000) / 1_000).max(1);
            if !(0..=86_400_000).contains(&millis) {
                return Err(out_of_range());
            }
            c.values.push(millis as i32);
        }
        Column::Timestamp { values, per_second, .. } if ticks_per_second == Some(*per_second) => {
            values.values.push(value)
        }
        Column::Timestamp { values, per_second, .. } => {
            let scaled = i128::from(value) * i128::from(*per_second);
            let value = scaled.div_euclid(ticks_per_second.unwrap_or(1_000).into());
            values.values.push(i64::try_from(value).map_err(|_| out_of_range())?);
        }
        Column::Float(c) => c.values.push(value as f32),
        Column::Double(c) => c.values.push(value as f64),
        column
            if matches!(
                column,
                Column::TinyInt(_) | Column::SmallInt(_) | Column::Int(_) | Column::BigInt(_)
            ) =>
        {
            if !column.push_integer(value) {
                return Err(out_of_range());
            }
        }
        _ => return Err(type_mismatch_message("an integer")),
    }
    Ok(())
}

/// Appends a decimal from its `scale` and its unscaled value in big-endian two's complement.
pub(crate) fn push_decimal(column: &mut Column, bytes: &[u8], scale: i64) -> Result<(), String> {
    let unscaled = unscaled_value(bytes)?;
    // Push the value as text: the parser rescales it to the column's scale.
    if column.push_number(format!("{unscaled}E{}", -scale).as_bytes()) {
        Ok(())
    } else {
        Err(format!("{unscaled}E{} is out of the column's range", -scale))
    }
}

/// Removes the leading bytes of a big-endian two's complement that only repeat its sign.
pub(crate) fn without_sign_extension(mut bytes: &[u8]) -> &[u8] {
    while let [0, 0..0x80, ..] | [0xff, 0x80..=0xff, ..] = bytes {
        bytes = &bytes[1..];
    }
    bytes
}

/// Parses a big-endian two's complement.
pub(crate) fn unscaled_value(bytes: &[u8]) -> Result<i128, &'static str> {
    let bytes = without_sign_extension(bytes);
    if bytes.len() > 16 {
        return Err("a decimal has more than 38 digits");
    }
    let sign = if bytes.first().is_some_and(|byte| *byte >= 0x80) { -1 } else { 0 };
    Ok(bytes.iter().fold(sign, |value: i128, byte| value << 8 | i128::from(*byte)))
}
