//! PostgreSQL's view of the engine's types: their names, implicit conversions and decimal digits.
//!
//! A string literal, NULL or parameter has the type `unknown` until its context gives it one. A bound string
//! literal is recognized by its type CHAR; every other text expression is a VARCHAR or is not a literal.

use arrow::array::{Array, AsArray};
use sqlparser::ast;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{self, TextType};
use streamkeeper_types::schema::{DataType, MAX_LENGTH, TypeKind};

use super::interval::{interval_kind, is_interval};
use super::invalid;
use super::kernel::Input;
use crate::expr::ScalarExpr;
use crate::expr::types::{MAX_PRECISION, exact_digits, is_integer};

/// The function name of the placeholder call for a query parameter whose type is not inferred yet. The call's
/// argument is the parameter's index.
pub(super) const PARAMETER: &str = "parameter";

/// The minimum scale to which a `numeric` is reduced when its digits exceed the maximum precision.
pub(super) const MIN_SCALE: u32 = 16;

/// The type of a `numeric` without a precision. Its values are printed without trailing zeros.
pub const UNCONSTRAINED_NUMERIC: TypeKind =
    TypeKind::Decimal { precision: MAX_PRECISION, scale: MIN_SCALE as u8 };

/// Reduces a decimal to its smallest scale.
pub fn without_trailing_zeros(mut unscaled: i128, mut scale: u32) -> (i128, u32) {
    while scale > 0 && unscaled % 10 == 0 {
        unscaled /= 10;
        scale -= 1;
    }
    (unscaled, scale)
}

/// A PostgreSQL type. Within a category, each variant converts implicitly to the later ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PgType {
    Unknown,
    Boolean,
    SmallInt,
    Integer,
    BigInt,
    Numeric,
    Real,
    Double,
    Text,
    Bytea,
    Date,
    Timestamp,
    TimestampTz,
    Time,
    Interval,
    Array,
    /// A type that only Flink has.
    Other,
}

impl PgType {
    pub(super) fn is_datetime_or_interval(self) -> bool {
        matches!(self, Self::Date | Self::Timestamp | Self::TimestampTz | Self::Time | Self::Interval)
    }

    pub fn of(kind: &TypeKind) -> Self {
        use TypeKind as T;
        match kind {
            T::Null => Self::Unknown,
            T::Boolean => Self::Boolean,
            T::TinyInt | T::SmallInt => Self::SmallInt,
            T::Int => Self::Integer,
            T::BigInt => Self::BigInt,
            T::Decimal { .. } => Self::Numeric,
            T::Float => Self::Real,
            T::Double => Self::Double,
            T::Char(_) | T::Varchar(_) => Self::Text,
            T::Binary(_) | T::Varbinary(_) => Self::Bytea,
            T::Date => Self::Date,
            T::Timestamp(_) => Self::Timestamp,
            T::TimestampLtz(_) => Self::TimestampTz,
            T::Time(_) => Self::Time,
            T::IntervalYearMonth | T::IntervalDayTime => Self::Interval,
            T::Array(_) => Self::Array,
            row if is_interval(row) => Self::Interval,
            _ => Self::Other,
        }
    }

    pub fn of_expr(expr: &ScalarExpr) -> Self {
        match expr {
            ScalarExpr::Literal { data_type: DataType { kind: TypeKind::Char(_), .. }, .. }
            | ScalarExpr::Call { function: PARAMETER, .. } => Self::Unknown,
            other => Self::of(kind_of(other)),
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Boolean => "boolean",
            Self::SmallInt => "smallint",
            Self::Integer => "integer",
            Self::BigInt => "bigint",
            Self::Numeric => "numeric",
            Self::Real => "real",
            Self::Double => "double precision",
            Self::Text => "text",
            Self::Bytea => "bytea",
            Self::Date => "date",
            Self::Timestamp => "timestamp",
            Self::TimestampTz => "timestamp with time zone",
            Self::Time => "time",
            Self::Interval => "interval",
            Self::Array => "array",
            Self::Other => "record",
        }
    }

    pub fn is_integer(self) -> bool {
        (Self::SmallInt..=Self::BigInt).contains(&self)
    }

    pub fn is_number(self) -> bool {
        (Self::SmallInt..=Self::Double).contains(&self)
    }

    pub(super) fn is_float(self) -> bool {
        matches!(self, Self::Real | Self::Double)
    }

    pub(super) fn is_datetime(self) -> bool {
        (Self::Date..=Self::TimestampTz).contains(&self)
    }

    pub(super) fn converts_to(self, to: Self) -> bool {
        let is_same_category = self.is_number() && to.is_number() || self.is_datetime() && to.is_datetime();
        self == to || self == Self::Unknown || is_same_category && self < to
    }

    /// The engine's type for a value of this type whose precision and scale are unknown.
    pub(super) fn kind(self) -> TypeKind {
        match self {
            Self::Boolean => TypeKind::Boolean,
            Self::SmallInt => TypeKind::SmallInt,
            Self::Integer => TypeKind::Int,
            Self::BigInt => TypeKind::BigInt,
            Self::Numeric => decimal(u32::from(MAX_PRECISION), MIN_SCALE),
            Self::Real => TypeKind::Float,
            Self::Double => TypeKind::Double,
            Self::Bytea => TypeKind::Varbinary(MAX_LENGTH),
            Self::Date => TypeKind::Date,
            Self::Timestamp => TypeKind::Timestamp(6),
            Self::TimestampTz => TypeKind::TimestampLtz(6),
            Self::Time => TypeKind::Time(3),
            Self::Interval => interval_kind(),
            Self::Unknown | Self::Text | Self::Array | Self::Other => TypeKind::Varchar(MAX_LENGTH),
        }
    }
}

pub(super) fn kind_of(expr: &ScalarExpr) -> &TypeKind {
    &expr.data_type().kind
}

pub(super) fn array_of(element: TypeKind) -> TypeKind {
    TypeKind::Array(Box::new(element.into()))
}

/// The text of a literal that is not NULL.
pub(super) fn literal_text(expr: &ScalarExpr) -> Option<&str> {
    let ScalarExpr::Literal { value, .. } = expr else { return None };
    value.as_string_opt::<i32>().filter(|texts| texts.is_valid(0)).map(|texts| texts.value(0))
}

/// The value of an integer literal that is not NULL.
pub(super) fn literal_integer(expr: &ScalarExpr) -> Option<i64> {
    match expr {
        ScalarExpr::Literal { value, data_type } if is_integer(&data_type.kind) => {
            *i64::read(value).ok()?.first()?
        }
        _ => None,
    }
}

/// The maximum number of digits before and after the decimal point of an exact numeric expression.
pub(super) fn max_digits(expr: &ScalarExpr) -> (u32, u32) {
    match literal_integer(expr) {
        Some(value) => (value.unsigned_abs().checked_ilog10().unwrap_or(0) + 1, 0),
        None => exact_digits(kind_of(expr))
            .map_or((22, MIN_SCALE), |(precision, scale)| (precision - scale, scale)),
    }
}

/// The DECIMAL with `whole` integer digits and `scale` decimal places. If that exceeds 38 digits, the scale
/// is reduced first, but not below 16. Then the integer digits are reduced, and a value that overflows them
/// is an error.
pub(super) fn decimal(whole: u32, scale: u32) -> TypeKind {
    let max_precision = u32::from(MAX_PRECISION);
    let scale = scale.min(max_precision.saturating_sub(whole).max(MIN_SCALE));
    TypeKind::Decimal { precision: (whole + scale).clamp(1, max_precision) as u8, scale: scale as u8 }
}

/// The type that a cast converts to.
#[derive(Debug, Clone, PartialEq)]
pub enum Target {
    /// A type without modifiers, which keeps the digits of its input.
    Plain(PgType),
    /// A type with a length, precision or scale.
    Exact(TypeKind),
    Array(Box<Target>),
}

impl Target {
    /// The type of `kind` without its modifiers.
    pub fn without_modifiers(kind: &TypeKind) -> Self {
        match (PgType::of(kind), kind) {
            (_, TypeKind::Array(element)) => Self::Array(Box::new(Self::without_modifiers(&element.kind))),
            (PgType::Other, _) => Self::Exact(kind.clone()),
            _ if TextType::of(kind).is_some() => Self::Exact(kind.clone()),
            (plain, _) => Self::Plain(plain),
        }
    }

    /// Replaces `uuid`, `json` and `jsonb` with `text`.
    pub(super) fn without_text_types(self) -> Self {
        match self {
            Self::Exact(kind) if TextType::of(&kind).is_some() => Self::Plain(PgType::Text),
            Self::Array(element) => Self::Array(Box::new(element.without_text_types())),
            other => other,
        }
    }

    /// The type that a cast names. Flink's type names are accepted too.
    pub(super) fn from_ast(data_type: &ast::DataType) -> Result<Self, SqlError> {
        let name = data_type.to_string().replace('"', "").to_lowercase();
        Self::parse(name.trim_start_matches("pg_catalog."))
            .or_else(|| parser::data_type(data_type).ok().map(|flink| Self::Exact(flink.kind)))
            .ok_or_else(|| SqlError::catalog(format!("type \"{name}\" does not exist")))
    }

    fn parse(name: &str) -> Option<Self> {
        if let Some(element) = name.strip_suffix("[]") {
            return Some(Self::Array(Box::new(Self::parse(element)?)));
        }

        if let Some(text_type) = TextType::named(name) {
            return Some(Self::Exact(text_type.kind()));
        }

        let parts: Vec<&str> = name.split(['(', ')']).collect();
        let numbers = parts.get(1).into_iter().flat_map(|numbers| numbers.split(','));
        let numbers: Vec<u32> = numbers.map(|number| number.trim().parse().ok()).collect::<Option<_>>()?;

        let plain = match &*[parts[0], parts.get(2).copied().unwrap_or("")].concat() {
            "char" | "character" if numbers.is_empty() => return Some(Self::Exact(TypeKind::Varchar(1))),
            "text" | "string" | "name" | "varchar" | "character varying" | "bpchar" | "char"
            | "character" => PgType::Text,
            "bool" | "boolean" => PgType::Boolean,
            "int2" | "smallint" => PgType::SmallInt,
            "int4" | "int" | "integer" => PgType::Integer,
            "int8" | "bigint" | "oid" => PgType::BigInt,
            "float" if numbers.first().is_some_and(|bits| *bits <= 24) => {
                return Some(Self::Plain(PgType::Real));
            }
            "float" => return Some(Self::Plain(PgType::Double)),
            "float4" | "real" => PgType::Real,
            "float8" | "double" | "double precision" => PgType::Double,
            "numeric" | "decimal" | "dec" => PgType::Numeric,
            "bytea" => PgType::Bytea,
            "date" => PgType::Date,
            "time" | "time without time zone" => PgType::Time,
            "timestamp" | "timestamp without time zone" => PgType::Timestamp,
            "timestamptz" | "timestamp with time zone" => PgType::TimestampTz,
            "interval" => PgType::Interval,
            _ => return None,
        };

        let Some(&first) = numbers.first() else { return Some(Self::Plain(plain)) };
        let fraction = first.min(6) as u8;
        let scale = numbers.get(1).copied().unwrap_or(0);
        let precision = first.min(MAX_PRECISION.into());
        Some(Self::Exact(match plain {
            PgType::Text if first > 0 => TypeKind::Varchar(first.min(MAX_LENGTH)),
            PgType::Numeric if first > 0 && scale <= precision => {
                TypeKind::Decimal { precision: precision as u8, scale: scale as u8 }
            }
            PgType::Time => TypeKind::Time(fraction.min(3)),
            PgType::Timestamp => TypeKind::Timestamp(fraction),
            PgType::TimestampTz => TypeKind::TimestampLtz(fraction),
            _ => return None,
        }))
    }
}

/// The error for argument types that no operator or function overload accepts.
pub(super) fn no_overload_error(what: &str, args: &[ScalarExpr]) -> SqlError {
    let names: Vec<_> = args.iter().map(|arg| PgType::of_expr(arg).name()).collect();
    invalid(match &names[..] {
        _ if what.starts_with(char::is_alphabetic) => {
            SqlState::UndefinedFunction.error(format!("function {what}({}) does not exist", names.join(", ")))
        }
        [left, right] => {
            SqlState::UndefinedFunction.error(format!("operator does not exist: {left} {what} {right}"))
        }
        _ => {
            SqlState::UndefinedFunction.error(format!("operator does not exist: {what} {}", names.join(", ")))
        }
    })
}
