//! Converts a database's text of a value to a SQL type.

use streamkeeper_connector_api::table::TableDescriptor;
use streamkeeper_formats::column::Column;
use streamkeeper_formats::declared::{Kind, OptionSpec};
use streamkeeper_formats::infinity::InfinityMode;
use streamkeeper_formats::options::Options;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::TypeKind;
use streamkeeper_types::text::number::parse_i64;
use streamkeeper_types::text::time::{DAY_MS, to_epoch};
use streamkeeper_types::zone::Zone;

use super::Fit;
use super::legacy::Conversions;
use super::moment::{Moment, is_zero_date, time_of_day};
use super::number::Number;

/// The internal option for [`ReadRules::has_verbatim_timestamps`]. A mirror between MySQL servers sets it.
pub(crate) const VERBATIM_TIMESTAMPS: OptionSpec =
    OptionSpec { name: "verbatim-timestamps", kind: Kind::Legacy, default: "", help: "" };

/// The internal option for [`ReadRules::marks_replacements`]. A verification sets it on its sources.
pub(crate) const MARK_REPLACEMENTS: OptionSpec =
    OptionSpec { name: "mark-replacements", kind: Kind::Legacy, default: "", help: "" };

/// The internal option of a table whose types a catalog has inferred.
pub(crate) const INFERRED_TYPES: OptionSpec =
    OptionSpec { name: "inferred-types", kind: Kind::Legacy, default: "", help: "" };

/// The day of the marker for a replaced value. It is in 2260, within the range of every timestamp type.
const MARKER_DAY: i32 = 106_000;
const NANOS_PER_SECOND: i64 = 1_000_000_000;

/// A table's options for values that do not fit their columns.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReadRules {
    /// How to handle dates and timestamps outside a column's range.
    pub(crate) infinity: InfinityMode,
    pub(crate) conversions: Conversions,
    /// Whether MySQL's `timestamp` as STRING is its text in UTC, with all fractional digits. That is also the text
    /// of a `datetime` that stores it.
    pub(crate) has_verbatim_timestamps: bool,
    /// Whether a value that would be replaced by a limit or by NULL is read as a marker instead. It then differs
    /// from the replacement that a copy has stored.
    pub(crate) marks_replacements: bool,
    rounding: Rounding,
}

/// Which values may be rounded or truncated to their columns' types.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rounding {
    /// The user has declared the types, which is like a cast.
    All,
    /// The types were inferred, but the user's WATERMARK has limited a timestamp to milliseconds.
    Timestamps,
    /// The types were inferred.
    None,
}

impl ReadRules {
    pub(crate) const STRICT: Self = Self {
        infinity: InfinityMode::Fail,
        conversions: Conversions::Current,
        has_verbatim_timestamps: false,
        marks_replacements: false,
        rounding: Rounding::All,
    };

    pub(crate) fn from_options(
        table: &TableDescriptor,
        options: &Options<'_>,
    ) -> Result<Self, ConnectorError> {
        Ok(Self { infinity: InfinityMode::of(options)?, ..Self::without_infinity(table, options)? })
    }

    /// The rules of a connector that lacks `scan.infinity.mode`.
    pub(crate) fn without_infinity(
        table: &TableDescriptor,
        options: &Options<'_>,
    ) -> Result<Self, ConnectorError> {
        let conversions = Conversions::of(options)?;
        let is_inferred = table.inferred || options.bool(INFERRED_TYPES.name, false)?;
        let rounding = match is_inferred && conversions == Conversions::Current {
            false => Rounding::All,
            true if table.cuts_times => Rounding::Timestamps,
            true => Rounding::None,
        };
        Ok(Self {
            infinity: InfinityMode::Fail,
            conversions,
            rounding,
            has_verbatim_timestamps: options.bool(VERBATIM_TIMESTAMPS.name, false)?,
            marks_replacements: options.bool(MARK_REPLACEMENTS.name, false)?,
        })
    }

    /// Whether a value with this fit may be read as the type `declared`.
    #[inline]
    pub(crate) fn permits(self, fit: Fit, declared: &TypeKind) -> bool {
        fit == Fit::Exact
            || match self.rounding {
                Rounding::All => true,
                Rounding::Timestamps => {
                    matches!(declared, TypeKind::Timestamp(_) | TypeKind::TimestampLtz(_))
                }
                Rounding::None => false,
            }
    }

    /// Whether a `timestamp` of MySQL is read as this type without a time zone's rules.
    pub(crate) fn reads_timestamp_verbatim(self, declared: &TypeKind) -> bool {
        self.has_verbatim_timestamps && matches!(declared, TypeKind::Varchar(_))
    }

    /// Whether the table has [`Conversions::Version3`].
    pub(crate) fn is_legacy(self) -> bool {
        self.conversions == Conversions::Version3
    }

    /// Appends a scalar to the column `name`. A timestamp without an offset is in UTC.
    #[inline]
    pub(crate) fn push(self, column: &mut Column, name: &str, text: &[u8]) -> Option<Fit> {
        push_scalar(column, text).or_else(|| self.push_substitute(column, name, text))
    }

    /// Appends the substitute for a value that does not fit, if the rules have one.
    #[cold]
    pub(crate) fn push_substitute(self, column: &mut Column, name: &str, text: &[u8]) -> Option<Fit> {
        let is_out_of_range = match column {
            Column::Time(_) => text == b"24:00:00",
            Column::Date(_) | Column::Timestamp { .. } => {
                text.ends_with(b"infinity") || Moment::parse(text).is_some()
            }
            _ => false,
        };
        if is_out_of_range && self.marks_replacements && self.infinity != InfinityMode::Fail {
            return push_marker(column);
        }
        // The mode has its own warning.
        (is_out_of_range && self.infinity.push(column, name, text)).then_some(Fit::Exact)
    }
}

/// Appends a date or time that is neither a limit of its type nor NULL.
pub(crate) fn push_marker(column: &mut Column) -> Option<Fit> {
    if let Column::Time(column) = column {
        column.values.push(DAY_MS as i32 - 2);
        return Some(Fit::Exact);
    }
    push_moment(column, Moment { days: MARKER_DAY.into(), ..Moment::default() })
}

#[inline(always)]
fn push_scalar(column: &mut Column, text: &[u8]) -> Option<Fit> {
    fn push<T>(values: &mut Vec<T>, (value, fit): (T, Fit)) -> Fit {
        values.push(value);
        fit
    }

    Some(match column {
        Column::Text(_) if !text.is_ascii() && str::from_utf8(text).is_err() => return None,
        Column::Text(column) | Column::Binary(column) => {
            column.push(text);
            Fit::Exact
        }
        Column::Boolean(column) => push(&mut column.values, parse_boolean(text)?),
        Column::TinyInt(_) | Column::SmallInt(_) | Column::Int(_) | Column::BigInt(_) => {
            let integer = parse_i64(text).or_else(|| Number::parse(text)?.to_integer()?.try_into().ok())?;
            column.push_integer(integer).then_some(Fit::Exact)?
        }
        Column::Float(_) | Column::Double(_) if is_non_finite(text) => {
            column.push_number(text).then_some(Fit::Exact)?
        }
        Column::Float(column) => push(&mut column.values, Number::parse(text)?.to_float()?),
        Column::Double(column) => push(&mut column.values, Number::parse(text)?.to_double()?),
        Column::Decimal { values, precision, scale } => {
            let decimal = Number::parse(text)?.to_decimal(*precision, *scale);
            push(&mut values.values, decimal.filter(|(_, fit)| *fit == Fit::Exact)?)
        }
        Column::Time(column) => {
            let (time, fit) = time_of_day(text)?;
            column.values.push(time.millis() as i32);
            fit.max(time.fit_as_local()).max(time.fit_at_digits(3))
        }
        Column::Date(_) | Column::Timestamp { .. } => push_moment(column, Moment::parse(text)?)?,
        Column::List { .. } | Column::Map { .. } | Column::Row { .. } | Column::Null(_) => return None,
    })
}

/// Appends to a DATE or timestamp column.
#[inline]
pub(crate) fn push_moment(column: &mut Column, moment: Moment) -> Option<Fit> {
    match column {
        Column::Date(column) => {
            column.values.push(moment.days.try_into().ok()?);
            Some(Fit::exact_if(moment.nanos == 0))
        }
        Column::Timestamp { values, per_second, zoned } => {
            let moment = if *zoned { moment.to_utc(Zone::UTC) } else { moment };
            values.values.push(to_epoch(moment.days, moment.nanos, *per_second)?);
            let is_whole_tick = moment.nanos % (NANOS_PER_SECOND / *per_second) == 0;
            Some(moment.fit_as_local().max(Fit::exact_if(is_whole_tick)))
        }
        _ => None,
    }
}

fn is_non_finite(text: &[u8]) -> bool {
    matches!(text, b"NaN" | b"Infinity" | b"-Infinity")
}

fn parse_boolean(text: &[u8]) -> Option<(bool, Fit)> {
    let is_any =
        |words: [&str; 3]| words.iter().any(|word| text.trim_ascii().eq_ignore_ascii_case(word.as_bytes()));
    if is_any(["t", "1", "true"]) {
        return Some((true, Fit::Exact));
    }
    if is_any(["f", "0", "false"]) {
        return Some((false, Fit::Exact));
    }

    let number = Number::parse(text)?;
    Some((!number.is_zero(), Fit::exact_if(matches!(number.to_integer(), Some(0 | 1)))))
}

/// The remedy for a value that does not fit a column of this type.
pub(crate) fn remedy(kind: &TypeKind, text: &[u8]) -> &'static str {
    match kind {
        TypeKind::Char(_) | TypeKind::Varchar(_) => {
            "it is not Unicode text: declare the column as BYTES to read it"
        }
        _ if str::from_utf8(text).is_err() => "declare the column as BYTES to read it",
        _ if is_non_finite(text) => "declare the column as DOUBLE to read it",
        TypeKind::Date | TypeKind::Timestamp(_) | TypeKind::TimestampLtz(_)
            if text.ends_with(b"infinity") =>
        {
            "declare the column as STRING, or set 'scan.infinity.mode' to LIMIT or NULL, to read it"
        }
        TypeKind::Date | TypeKind::Timestamp(_) | TypeKind::TimestampLtz(_) if is_zero_date(text) => {
            "declare the column as STRING, or set 'jdbc.properties.zeroDateTimeBehavior' = 'CONVERT_TO_NULL', to read it"
        }
        TypeKind::Array(_) => {
            "declare the array's dimensions and a wider element type, or STRING, to read it"
        }
        _ => "declare a wider type or STRING to read it",
    }
}
