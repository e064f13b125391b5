//! Type inference for calls: coerces the arguments, and derives the result type.
//!
//! Invariant: in a resolved call, both operands of `=` have the same type, and both operands of decimal
//! arithmetic are DECIMAL.

use sqlparser::tokenizer::Span;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_types::schema::{DataType, MAX_LENGTH, TypeKind};

use super::cast::can_cast;
use super::functions::lookup;
use super::membership::any_of;
use super::tree::join_conditions;
use super::types::{
    common_type, decimal_result, exact_digits, is_approximate, is_integer, is_numeric, is_string,
};
use super::{ScalarExpr, coercion, literal_null};

/// An error from resolving a call. The caller adds the source location.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FunctionError {
    /// No such function.
    #[error("No match found for function signature {0}")]
    Unknown(String),
    /// No function has the name that the user has written.
    #[error("No match found for function signature {signature}{advice}")]
    NotFound {
        /// The name, with the argument types if they are known.
        signature: String,
        /// The function to use instead, as the end of a sentence. May be empty.
        advice: String,
    },
    /// Too few or too many arguments.
    #[error(
        "Invalid number of arguments to function '{function}'. Was expecting {expected} arguments, got {got}"
    )]
    Arguments {
        /// The function's name.
        function: String,
        /// The expected number of arguments.
        expected: String,
        /// The actual number of arguments.
        got: usize,
    },
    /// The function does not accept these argument types.
    #[error("Cannot apply '{function}' to arguments of type '{function}({types})'{}{}", supported_signature(.function), conversion_advice(.function, .types))]
    Types {
        /// The function's name.
        function: String,
        /// The types, separated by commas.
        types: String,
    },
    /// A function rejects its arguments, and gives the reason.
    #[error("function `{function}`: {reason}")]
    OfUser {
        /// The function's name.
        function: String,
        /// The reason that the function reported.
        reason: String,
    },
    /// A group window auxiliary function is used without a matching window.
    #[error("A group window auxiliary function requires a window with the same arguments in GROUP BY")]
    NoWindow,
    /// Flink does not support this cast.
    #[error("Cast function cannot convert value of type {from} to type {to}")]
    Cast {
        /// The value's type.
        from: String,
        /// The target type.
        to: String,
    },
}

impl From<FunctionError> for SqlError {
    fn from(error: FunctionError) -> Self {
        let undefined =
            |message| Self::new(ErrorKind::Validation, SqlState::UndefinedFunction.error(message));
        match error {
            FunctionError::NotFound { signature, advice } => {
                Self::from(FunctionError::Unknown(signature.clone())).of_undefined(signature, advice)
            }
            FunctionError::Unknown(ref call) => {
                undefined(error.to_string()).of_undefined(call, String::new())
            }
            FunctionError::Types { .. } => undefined(error.to_string()),
            _ => Self::new(ErrorKind::Validation, error.to_string()),
        }
    }
}

impl FunctionError {
    /// The error for a call at `span`.
    pub fn at(self, span: Span) -> SqlError {
        SqlError::from(self).at(span)
    }

    /// An error for an argument that has a valid type but an invalid value.
    pub(super) fn invalid(function: &str, reason: impl Into<String>) -> Self {
        Self::OfUser { function: function.into(), reason: reason.into() }
    }

    /// The error for a function that does not accept these argument types.
    pub(super) fn of_types(function: &str, types: &[DataType]) -> Self {
        let types: Vec<_> = types.iter().map(|data_type| format!("<{}>", data_type.kind)).collect();
        Self::Types { function: function.into(), types: types.join(", ") }
    }

    /// Advice for a string column that was passed where the function expects a number or a time.
    pub(super) fn string_column_advice(&self, column: &str) -> Option<String> {
        let Self::Types { function, types } = self else { return None };
        let advice = match expected_instead_of_string(function, types)? {
            ExpectedType::Time => {
                format!("use TO_DATE({column}, 'dd.MM.yyyy') to parse dates such as '31.12.2025'")
            }
            ExpectedType::Number => {
                format!(
                    "use CAST({column} AS DOUBLE) to convert strings to numbers, or TRY_CAST to get NULL \
                 for invalid values"
                )
            }
        };
        Some(format!("{column} is a string: {advice}"))
    }
}

/// The kind of type that a function expects where it was given a string.
enum ExpectedType {
    Time,
    Number,
}

fn expected_instead_of_string(function: &str, types: &str) -> Option<ExpectedType> {
    const TEMPORAL_FUNCTIONS: [&str; 7] =
        ["EXTRACT", "DATE_FORMAT", "TIMESTAMPDIFF", "TIMESTAMPADD", "CEIL", "FLOOR", "QUARTER"];
    const NUMERIC_FUNCTIONS: [&str; 9] = ["SUM", "AVG", "ABS", "ROUND", "+", "-", "*", "/", "%"];
    let is_text = ["<STRING>", "<CHAR(", "<VARCHAR("].iter().any(|text| types.contains(text));
    let has_time = ["<INTERVAL", "<DATE", "<TIME"].iter().any(|time| types.contains(time));
    match function {
        _ if !is_text => None,
        "+" | "-" if has_time => Some(ExpectedType::Time),
        name if NUMERIC_FUNCTIONS.contains(&name) => Some(ExpectedType::Number),
        name if TEMPORAL_FUNCTIONS.contains(&name) => Some(ExpectedType::Time),
        _ => None,
    }
}

/// The function's supported signature, as a suffix for an error message.
fn supported_signature(name: &str) -> String {
    lookup(name).map_or(String::new(), |function| format!(". Supported: {}", function.usage()))
}

/// Advice on converting a string to the expected date or number, as a suffix for an error message.
fn conversion_advice(function: &str, types: &str) -> &'static str {
    match expected_instead_of_string(function, types) {
        Some(ExpectedType::Number) => ". Use CAST(text AS DOUBLE) to convert a string to a number",
        Some(ExpectedType::Time) => ". Use TO_DATE(text, 'dd.MM.yyyy') to parse a date such as '31.12.2025'",
        None => "",
    }
}

pub(super) fn wrong_types(function: &str, args: &[ScalarExpr]) -> FunctionError {
    FunctionError::of_types(function, &args.iter().map(|arg| arg.data_type().clone()).collect::<Vec<_>>())
}

/// Builds `CAST(input AS data_type)`, or TRY_CAST. The result is nullable if the input is, and always for
/// TRY_CAST.
///
/// # Errors
/// When there is no such cast.
pub fn cast(input: ScalarExpr, data_type: DataType, try_cast: bool) -> Result<ScalarExpr, FunctionError> {
    let from = input.data_type();
    if !can_cast(&from.kind, &data_type.kind) {
        return Err(FunctionError::Cast { from: from.kind.to_string(), to: data_type.kind.to_string() });
    }
    let data_type = DataType { nullable: try_cast || from.nullable, kind: data_type.kind };
    if from.kind == TypeKind::Null {
        return Ok(literal_null(data_type));
    }
    let input = match data_type.kind {
        TypeKind::Timestamp(..=3) | TypeKind::TimestampLtz(..=3) => limit_to_millis(input),
        _ => input,
    };
    Ok(ScalarExpr::Cast { input: Box::new(input), data_type, try_cast })
}

/// Limits the result of a `TO_TIMESTAMP_LTZ` call on a string to millisecond precision. Earlier releases gave
/// all such calls this precision, so a query that needs no more precision keeps its operator uids.
pub(super) fn limit_to_millis(mut expr: ScalarExpr) -> ScalarExpr {
    if let ScalarExpr::Call { function: "TO_TIMESTAMP_LTZ", args, data_type } = &mut expr
        && is_string(&args[0].data_type().kind)
    {
        data_type.kind = TypeKind::TimestampLtz(3);
    }
    expr
}

pub(super) fn coerce(input: ScalarExpr, kind: &TypeKind) -> Result<ScalarExpr, FunctionError> {
    let needs_no_cast = input.data_type().kind == *kind
        || (is_string(kind) && is_string(&input.data_type().kind))
        || input.data_type().to_arrow() == DataType::from(kind.clone()).to_arrow();
    if needs_no_cast { Ok(input) } else { cast(input, kind.clone().into(), false) }
}

/// Builds a call of the function or operator with the upper-case SQL name `name`. Coerces the arguments, and
/// infers the result type.
///
/// # Errors
/// When there is no such function, or it does not accept these arguments.
pub fn call(name: &str, args: Vec<ScalarExpr>) -> Result<ScalarExpr, FunctionError> {
    let args = coercion::coerce_comparison(name, args)?;
    let require_arity = |n: usize| {
        let got = args.len();
        if got == n {
            Ok(())
        } else {
            Err(FunctionError::Arguments { function: name.into(), expected: n.to_string(), got })
        }
    };
    let nullable = args.iter().any(|a| a.data_type().nullable);
    let boolean = DataType::from(TypeKind::Boolean);
    match name {
        "-" if args.len() == 1 => {
            let data_type = args[0].data_type().clone();
            let interval = matches!(data_type.kind, TypeKind::IntervalDayTime | TypeKind::IntervalYearMonth);
            if !interval && !is_numeric(&data_type.kind) {
                return Err(wrong_types(name, &args));
            }
            Ok(typed_call("-", args, data_type))
        }
        "+" if args.len() == 1 => args.into_iter().next().ok_or_else(|| FunctionError::Unknown("+".into())),
        "+" | "-" | "*" | "/" | "%" => {
            require_arity(2)?;
            infer_arithmetic(name, args, nullable)
        }
        "=" | "<>" | "<" | "<=" | ">" | ">=" | "IS DISTINCT FROM" | "IS NOT DISTINCT FROM" => {
            require_arity(2)?;
            let nullable = nullable && !name.starts_with("IS");
            if name.starts_with(['<', '>'])
                && name != "<>"
                && args.iter().any(|a| a.data_type().to_arrow().is_nested())
            {
                return Err(wrong_types(name, &args));
            }
            Ok(typed_call(
                static_operator_name(name),
                coerce_to_comparable(name, args)?,
                boolean.with_nullable(nullable),
            ))
        }
        "AND" | "OR" => {
            if args.len() < 2 {
                require_arity(2)?;
            }
            let args = coerce_to_booleans(name, args)?;
            join_conditions(static_operator_name(name), args)
                .ok_or_else(|| FunctionError::Unknown(name.into()))
        }
        "NOT" => {
            require_arity(1)?;
            Ok(typed_call("NOT", coerce_to_booleans(name, args)?, boolean.with_nullable(nullable)))
        }
        "IS NULL" | "IS NOT NULL" => {
            require_arity(1)?;
            Ok(typed_call(static_operator_name(name), args, boolean.not_null()))
        }
        "IS UNKNOWN" => call("IS NULL", coerce_to_booleans(name, args)?),
        "IS NOT UNKNOWN" => call("IS NOT NULL", coerce_to_booleans(name, args)?),
        "IS TRUE" | "IS NOT TRUE" | "IS FALSE" | "IS NOT FALSE" => {
            require_arity(1)?;
            Ok(typed_call(static_operator_name(name), coerce_to_booleans(name, args)?, boolean.not_null()))
        }
        "BETWEEN" | "NOT BETWEEN" => {
            require_arity(3)?;
            let [x, low, high]: [ScalarExpr; 3] = args.try_into().expect("counted");
            let inside = call("AND", vec![call(">=", vec![x.clone(), low])?, call("<=", vec![x, high])?])?;
            if name == "BETWEEN" { Ok(inside) } else { call("NOT", vec![inside]) }
        }
        "IN" | "NOT IN" => {
            let Some((x, list)) = args.split_first().filter(|(_, list)| !list.is_empty()) else {
                return Err(FunctionError::Arguments {
                    function: name.into(),
                    expected: "2 or more".into(),
                    got: args.len(),
                });
            };
            let membership = any_of(x, list)?;
            if name == "IN" { Ok(membership) } else { call("NOT", vec![membership]) }
        }
        "LIKE" | "NOT LIKE" => {
            if args.len() != 3 {
                require_arity(2)?;
            }
            let like = typed_call("LIKE", coerce_to_strings(name, args)?, boolean.with_nullable(nullable));
            if name == "LIKE" { Ok(like) } else { call("NOT", vec![like]) }
        }
        "||" => {
            require_arity(2)?;
            let args = coerce_to_strings(name, args)?;
            let kind = match (&args[0].data_type().kind, &args[1].data_type().kind) {
                (TypeKind::Char(m), TypeKind::Char(n)) => TypeKind::Char(m.saturating_add(*n)),
                (TypeKind::Char(m) | TypeKind::Varchar(m), TypeKind::Char(n) | TypeKind::Varchar(n)) => {
                    TypeKind::Varchar(m.saturating_add(*n).min(MAX_LENGTH))
                }
                _ => TypeKind::Varchar(MAX_LENGTH),
            };
            Ok(typed_call("||", args, DataType { kind, nullable }))
        }
        "CASE" => infer_case(args),
        other => match lookup(other) {
            Some(function) => function.call(args),
            None => Err(unknown_function_error(other, &args)),
        },
    }
}

fn unknown_function_error(name: &str, args: &[ScalarExpr]) -> FunctionError {
    let types: Vec<_> = args.iter().map(|a| format!("<{}>", a.data_type().kind)).collect();
    let signature = format!("{name}({})", types.join(", "));
    FunctionError::NotFound { signature, advice: super::equivalents::advice(name) }
}

/// Checks the number of arguments.
pub(super) fn check_arity(
    name: &str,
    args: &[ScalarExpr],
    min_args: usize,
    max_args: usize,
) -> Result<(), FunctionError> {
    let got = args.len();
    if (min_args..=max_args).contains(&got) {
        return Ok(());
    }
    let expected = match max_args {
        usize::MAX => format!("{min_args} or more"),
        _ if min_args == max_args => min_args.to_string(),
        _ => format!("{min_args} to {max_args}"),
    };
    Err(FunctionError::Arguments { function: name.into(), expected, got })
}

pub(super) fn typed_call(function: &'static str, args: Vec<ScalarExpr>, data_type: DataType) -> ScalarExpr {
    ScalarExpr::Call { function, args, data_type }
}

fn static_operator_name(name: &str) -> &'static str {
    const NAMES: &[&str] = &[
        "+",
        "-",
        "*",
        "/",
        "%",
        "=",
        "<>",
        "<",
        "<=",
        ">",
        ">=",
        "IS DISTINCT FROM",
        "IS NOT DISTINCT FROM",
        "AND",
        "OR",
        "IS NULL",
        "IS NOT NULL",
        "IS TRUE",
        "IS NOT TRUE",
        "IS FALSE",
        "IS NOT FALSE",
    ];
    NAMES.iter().find(|n| **n == name).expect("every caller's name is in the table")
}

pub(super) fn coerce_to_strings(name: &str, args: Vec<ScalarExpr>) -> Result<Vec<ScalarExpr>, FunctionError> {
    if !args.iter().all(|a| is_string(&a.data_type().kind) || a.data_type().kind == TypeKind::Null) {
        return Err(wrong_types(name, &args));
    }
    args.into_iter().map(|a| coerce(a, &TypeKind::Varchar(MAX_LENGTH))).collect()
}

pub(super) fn coerce_to_booleans(
    name: &str,
    args: Vec<ScalarExpr>,
) -> Result<Vec<ScalarExpr>, FunctionError> {
    if !args.iter().all(|a| matches!(a.data_type().kind, TypeKind::Boolean | TypeKind::Null)) {
        return Err(wrong_types(name, &args));
    }
    args.into_iter().map(|a| coerce(a, &TypeKind::Boolean)).collect()
}

pub(super) fn coerce_to_comparable(
    name: &str,
    args: Vec<ScalarExpr>,
) -> Result<Vec<ScalarExpr>, FunctionError> {
    let a = &args[0].data_type().kind;
    let b = &args[1].data_type().kind;
    let mixes_date_and_other =
        (*a == TypeKind::Date) != (*b == TypeKind::Date) && *a != TypeKind::Null && *b != TypeKind::Null;
    let types: Vec<_> = args.iter().map(|a| a.data_type().clone()).collect();
    match common_type(&types) {
        Some(common) if !mixes_date_and_other => args.into_iter().map(|a| coerce(a, &common.kind)).collect(),
        _ => Err(wrong_types(name, &args)),
    }
}

fn infer_arithmetic(name: &str, args: Vec<ScalarExpr>, nullable: bool) -> Result<ScalarExpr, FunctionError> {
    let a = args[0].data_type().kind.clone();
    let b = args[1].data_type().kind.clone();
    let is_left_interval = matches!(a, TypeKind::IntervalDayTime | TypeKind::IntervalYearMonth);
    if is_left_interval && a == b && matches!(name, "+" | "-") {
        return Ok(typed_call(static_operator_name(name), args, DataType { kind: a, nullable }));
    }

    let is_interval = |k: &TypeKind| matches!(k, TypeKind::IntervalDayTime | TypeKind::IntervalYearMonth);
    let is_temporal = |k: &TypeKind| {
        matches!(k, TypeKind::Date | TypeKind::Time(_) | TypeKind::Timestamp(_) | TypeKind::TimestampLtz(_))
    };
    if is_temporal(&a) && is_interval(&b) && matches!(name, "+" | "-") {
        return Ok(typed_call(static_operator_name(name), args, DataType { kind: a, nullable }));
    }
    if is_interval(&a) && is_temporal(&b) && name == "+" {
        return Ok(typed_call("+", args.into_iter().rev().collect(), DataType { kind: b, nullable }));
    }
    if name == "*" && is_interval(&b) && (is_integer(&a) || a == TypeKind::Null) {
        return infer_arithmetic(name, args.into_iter().rev().collect(), nullable);
    }
    if name == "*" && is_interval(&a) && (is_integer(&b) || b == TypeKind::Null) {
        let factor_kind = if a == TypeKind::IntervalDayTime { TypeKind::BigInt } else { TypeKind::Int };
        let mut args = args;
        args[1] = coerce(args[1].clone(), &factor_kind)?;
        return Ok(typed_call("*", args, DataType { kind: a, nullable }));
    }

    let a = if a == TypeKind::Null { b.clone() } else { a };
    let b = if b == TypeKind::Null { a.clone() } else { b };
    if !is_numeric(&a) || !is_numeric(&b) {
        return Err(wrong_types(name, &args));
    }
    let mut args = args.into_iter();
    let left = args.next().expect("counted");
    let right = args.next().expect("counted");
    if let (Some(l), Some(r), false) = (exact_digits(&a), exact_digits(&b), is_integer(&a) && is_integer(&b))
    {
        let decimal = |(p, s): (u32, u32)| TypeKind::Decimal { precision: p as u8, scale: s as u8 };
        let operands = vec![coerce(left, &decimal(l))?, coerce(right, &decimal(r))?];
        return Ok(typed_call(
            static_operator_name(name),
            operands,
            DataType { kind: decimal_result(name, l, r), nullable },
        ));
    }

    let operand_types = [DataType::from(a.clone()), DataType::from(b.clone())];
    let common = common_type(&operand_types).expect("two numbers have a common type").kind;
    let result = typed_call(
        static_operator_name(name),
        vec![coerce(left, &common)?, coerce(right, &common)?],
        DataType { kind: common.clone(), nullable },
    );
    // Cast MOD of integers to the divisor's type, as Flink does.
    if name == "%" && !is_approximate(&common) && common != b {
        cast(result, b.into(), false)
    } else {
        Ok(result)
    }
}

pub(super) fn infer_case(args: Vec<ScalarExpr>) -> Result<ScalarExpr, FunctionError> {
    if args.len() < 3 || args.len().is_multiple_of(2) {
        let got = args.len();
        return Err(FunctionError::Arguments { function: "CASE".into(), expected: "3 or more".into(), got });
    }
    let last = args.len() - 1;
    let is_value = |i: usize| i == last || i % 2 == 1;
    let types: Vec<_> =
        args.iter().enumerate().filter(|(i, _)| is_value(*i)).map(|(_, a)| a.data_type().clone()).collect();
    let Some(data_type) = common_type(&types) else { return Err(wrong_types("CASE", &args)) };
    let args = args.into_iter().enumerate().map(|(i, arg)| {
        if is_value(i) {
            coerce(arg, &data_type.kind)
        } else {
            Ok(coerce_to_booleans("CASE", vec![arg])?.remove(0))
        }
    });
    Ok(typed_call("CASE", args.collect::<Result<_, _>>()?, data_type))
}
