//! Date and time fields: extraction, rounding, and differences between two values.
//!
//! Invariant: the fields of an instant are computed in the session time zone.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, Int32Array, Int64Array};
use arrow::compute::{binary, cast as arrow_cast};
use arrow::datatypes::{DataType as ArrowType, Int64Type};
use streamkeeper_types::schema::TypeKind;

use crate::expr::EvalError;
use crate::expr::eval::Args;
use crate::expr::temporal::{DAY_MS, add_months, civil_from_days, days_from_civil, from_millis, millis};

/// A field of a date or time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Field {
    Millennium,
    Century,
    Decade,
    Year,
    IsoYear,
    Quarter,
    Month,
    Week,
    Day,
    DayOfWeek,
    IsoDayOfWeek,
    DayOfYear,
    Hour,
    Minute,
    Second,
    Millisecond,
    Microsecond,
    Nanosecond,
    Epoch,
}

impl Field {
    pub(super) fn of(unit: &str) -> Option<Self> {
        // Strip the prefix of ODBC's unit names.
        Some(match unit.strip_prefix("SQL_TSI_").unwrap_or(unit) {
            "MILLENNIUM" => Self::Millennium,
            "CENTURY" => Self::Century,
            "DECADE" => Self::Decade,
            "YEAR" => Self::Year,
            "ISOYEAR" => Self::IsoYear,
            "QUARTER" => Self::Quarter,
            "MONTH" => Self::Month,
            "WEEK" => Self::Week,
            "DAY" => Self::Day,
            "DOW" | "DAYOFWEEK" => Self::DayOfWeek,
            "ISODOW" => Self::IsoDayOfWeek,
            "DOY" | "DAYOFYEAR" => Self::DayOfYear,
            "HOUR" => Self::Hour,
            "MINUTE" => Self::Minute,
            "SECOND" => Self::Second,
            "MILLISECOND" => Self::Millisecond,
            "MICROSECOND" => Self::Microsecond,
            "NANOSECOND" => Self::Nanosecond,
            "EPOCH" => Self::Epoch,
            _ => return None,
        })
    }

    /// The unit's length in milliseconds, if that is fixed.
    pub(super) fn unit_ms(self) -> Option<i64> {
        Some(match self {
            Self::Week => 7 * DAY_MS,
            Self::Day => DAY_MS,
            Self::Hour => 3_600_000,
            Self::Minute => 60_000,
            Self::Second => 1000,
            Self::Millisecond => 1,
            _ => return None,
        })
    }

    pub(super) fn supports_floor(self) -> bool {
        self.unit_ms().is_some() || self.is_calendar_unit()
    }

    fn is_calendar_unit(self) -> bool {
        matches!(
            self,
            Self::Millennium | Self::Century | Self::Decade | Self::Year | Self::Quarter | Self::Month
        )
    }

    pub(super) fn supports_difference(self) -> bool {
        matches!(self, Self::Year | Self::Quarter | Self::Month) || self.unit_ms().is_some()
    }

    pub(super) fn is_interval_field(self) -> bool {
        matches!(self, Self::Year | Self::Quarter | Self::Month)
            || self.unit_ms().is_some_and(|ms| ms != 7 * DAY_MS)
    }

    /// Extracts the field from local milliseconds since the epoch. As in Flink, a time before 1970 rounds up
    /// to the next day, and its time-of-day fields are negative.
    fn get(self, ms: i64) -> i64 {
        let days = ms / DAY_MS;
        let year = || civil_from_days(days).0;
        let ms_of_day = ms % DAY_MS;
        let iso_day = || (days + 3).rem_euclid(7) + 1;
        let iso_year = || civil_from_days(days - iso_day() + 4).0;
        match self {
            Self::Millennium => (year() + 999).div_euclid(1000),
            Self::Century => (year() + 99).div_euclid(100),
            Self::Decade => year().div_euclid(10),
            Self::Year => year(),
            Self::IsoYear => iso_year(),
            Self::Quarter => (i64::from(civil_from_days(days).1) + 2) / 3,
            Self::Month => i64::from(civil_from_days(days).1),
            Self::Week => (days - iso_day() + 4 - days_from_civil(iso_year(), 1, 1)) / 7 + 1,
            Self::Day => i64::from(civil_from_days(days).2),
            Self::DayOfWeek => (days + 4).rem_euclid(7) + 1,
            Self::IsoDayOfWeek => iso_day(),
            Self::DayOfYear => days - days_from_civil(year(), 1, 1) + 1,
            Self::Hour => ms_of_day / 3_600_000,
            Self::Minute => ms_of_day % 3_600_000 / 60_000,
            Self::Second => ms_of_day % 60_000 / 1000,
            Self::Millisecond => ms_of_day % 1000,
            Self::Microsecond => ms_of_day % 1000 * 1000,
            Self::Nanosecond => ms_of_day % 1000 * 1_000_000,
            Self::Epoch => ms / 1000,
        }
    }

    /// Rounds a day down to the start of this calendar unit, or up to the next start if `ceil` is set.
    fn calendar_floor(self, days: i64, ceil: bool) -> i64 {
        let (year, month, _) = civil_from_days(days);
        let period_start = |length: i64, first: i64| (year - first).div_euclid(length) * length + first;
        let (start, months) = match self {
            Self::Millennium => (days_from_civil(period_start(1000, 1), 1, 1), 12_000),
            Self::Century => (days_from_civil(period_start(100, 1), 1, 1), 1200),
            Self::Decade => (days_from_civil(period_start(10, 0), 1, 1), 120),
            Self::Year => (days_from_civil(year, 1, 1), 12),
            Self::Quarter => (days_from_civil(year, (month - 1) / 3 * 3 + 1, 1), 3),
            Self::Week => (days - (days + 4).rem_euclid(7), 0),
            _ => (days_from_civil(year, month, 1), 1),
        };
        match self {
            _ if !ceil => start,
            // Flink's CEIL leaves only the start of the first quarter unchanged.
            Self::Quarter if month > 3 => add_months(start, months),
            _ if start == days => start,
            Self::Week => start + 7,
            _ => add_months(start, months),
        }
    }
}

/// Parses the time unit in the literal argument at position `at`.
fn field_at(args: &Args<'_>, at: usize) -> Result<Field, EvalError> {
    let unit = args.str(at).get(0).unwrap_or_default().to_ascii_uppercase();
    let unit = unit.strip_prefix("SQL_TSI_").unwrap_or(&unit);
    Field::of(unit).ok_or_else(|| EvalError::new(format!("{unit} is not a time unit")))
}

/// Reads argument `at` as local milliseconds since the epoch, and its sub-millisecond nanoseconds.
pub(super) fn local_millis(
    args: &Args<'_>,
    at: usize,
) -> Result<(Int64Array, Option<Int64Array>), EvalError> {
    let (ms, sub_ms_nanos) = millis(args.values[at].array())?;
    if matches!(args.types[at].kind, TypeKind::TimestampLtz(_)) {
        let offset = args.ctx.time_zone.offsets();
        return Ok((ms.unary(|v| v.wrapping_add(offset(v))), sub_ms_nanos));
    }
    Ok((ms, sub_ms_nanos))
}

pub(super) fn extract(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let field = field_at(args, 0)?;
    let input = args.values[1].array();
    if args.types[1].kind == TypeKind::IntervalYearMonth {
        let months = arrow_cast(input, &ArrowType::Int64)?;
        let months = months.as_primitive::<Int64Type>();
        return Ok(Arc::new(months.unary::<_, Int64Type>(|m| match field {
            Field::Year => m / 12,
            Field::Quarter => m % 12 / 3 + 1,
            _ => m % 12,
        })));
    }

    let (ms, sub_ms_nanos) = local_millis(args, 1)?;
    if args.types[1].kind == TypeKind::IntervalDayTime && field == Field::Day {
        return Ok(Arc::new(ms.unary::<_, Int64Type>(|v| v / DAY_MS)));
    }
    Ok(match (field, sub_ms_nanos) {
        (Field::Microsecond, Some(sub_ms_nanos)) => {
            Arc::new(binary::<_, _, _, Int64Type>(&ms, &sub_ms_nanos, |v, n| field.get(v) + n / 1000)?)
        }
        (Field::Nanosecond, Some(sub_ms_nanos)) => {
            Arc::new(binary::<_, _, _, Int64Type>(&ms, &sub_ms_nanos, |v, n| field.get(v) + n)?)
        }
        _ => Arc::new(ms.unary::<_, Int64Type>(|v| field.get(v))),
    })
}

/// `FLOOR(x TO unit)`, `CEIL(x TO unit)`.
pub(crate) fn floor(args: &Args<'_>, ceil: bool) -> Result<ArrayRef, EvalError> {
    let field = field_at(args, 1)?;
    let kind = &args.types[0].kind;
    let ms = match millis(args.values[0].array())? {
        // Flink considers sub-millisecond digits only in CEIL of a TIMESTAMP to MILLISECOND.
        (ms, Some(sub_ms_nanos))
            if ceil && field == Field::Millisecond && matches!(kind, TypeKind::Timestamp(_)) =>
        {
            binary::<_, _, _, Int64Type>(&ms, &sub_ms_nanos, |ms, nanos| ms + i64::from(nanos > 0))?
        }
        (ms, _) => ms,
    };
    let zone = matches!(kind, TypeKind::TimestampLtz(_)).then_some(args.ctx.time_zone);
    let is_date = *kind == TypeKind::Date;
    let round_local = |local: i64| match field.unit_ms() {
        Some(unit) if unit <= DAY_MS => {
            // Flink's CEIL to DAY moves a DATE to the next day.
            let ceil_offset = match (ceil, is_date) {
                (false, _) => 0,
                (true, true) if unit == DAY_MS => unit,
                (true, _) => unit - 1,
            };
            local.wrapping_add(ceil_offset).div_euclid(unit).wrapping_mul(unit)
        }
        // As in EXTRACT, Flink rounds a time before 1970 up to the next day.
        _ => field.calendar_floor(local / DAY_MS, ceil).wrapping_mul(DAY_MS),
    };
    let floored = match zone {
        None => ms.unary::<_, Int64Type>(round_local),
        Some(zone) => {
            let offsets = zone.offsets();
            ms.unary(|v| {
                let offset = offsets(v);
                round_local(v.wrapping_add(offset)).wrapping_sub(offset)
            })
        }
    };
    from_millis(&floored, args.values[0].array().data_type())
}

/// The number of whole months from `b` to `a`.
fn months_between(a: i64, b: i64) -> i64 {
    fn months_between_days(a: i64, b: i64) -> i64 {
        if a < b {
            return -months_between_days(b, a);
        }
        let (y1, m1, _) = civil_from_days(a);
        let (y2, m2, _) = civil_from_days(b);
        let months = (y1 - y2) * 12 + i64::from(m1) - i64::from(m2);
        if add_months(b, months) > a { months - 1 } else { months }
    }
    let day_a = a.div_euclid(DAY_MS);
    let day_b = b.div_euclid(DAY_MS);
    let months = months_between_days(day_a, day_b);
    let has_earlier_time_of_day = a.rem_euclid(DAY_MS) < b.rem_euclid(DAY_MS);
    if has_earlier_time_of_day && add_months(day_b, months) == day_a { months - 1 } else { months }
}

pub(super) fn timestamp_diff(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let field = field_at(args, 0)?;
    let from = millis(args.values[1].array())?.0;
    let to = millis(args.values[2].array())?.0;
    let from = args.col(1, &from);
    let to = args.col(2, &to);

    let unit = field.unit_ms();
    let months_per_unit = match field {
        Field::Year => 12,
        Field::Quarter => 3,
        _ => 1,
    };

    let eval_row = |i| {
        let from = from.get(i)?;
        let to = to.get(i)?;
        Some(match unit {
            Some(unit) => to.wrapping_sub(from) / unit,
            None => months_between(to, from) / months_per_unit,
        } as i32)
    };
    Ok(Arc::new((0..args.rows).map(eval_row).collect::<Int32Array>()))
}

/// The stored value of a timestamp or interval in microseconds, without any time zone conversion.
pub(super) fn stored_micros(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    use arrow::datatypes::TimeUnit::{Microsecond, Nanosecond};
    let input = args.values[0].array();
    let stored = arrow_cast(input, &ArrowType::Int64)?;
    let stored = stored.as_primitive::<Int64Type>();
    Ok(Arc::new(match input.data_type() {
        ArrowType::Timestamp(Microsecond, _) => stored.clone(),
        ArrowType::Timestamp(Nanosecond, _) => stored.unary(|nanos| nanos.div_euclid(1000)),
        _ => stored.unary(|ms| ms.saturating_mul(1000)),
    }))
}
