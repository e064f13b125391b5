//! Binds literals and derives their types: `1` is INT, `2147483648` BIGINT, `0.908` DECIMAL(4, 3), `1e3`
//! DOUBLE, `'x'` CHAR(1).

use std::sync::Arc;

use arrow::array::{ArrayRef, BinaryArray, Decimal128Array, Float64Array};
use sqlparser::ast::{DataType as AstType, Expr as Ast, Value};
use sqlparser::tokenizer::Span;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser;
use streamkeeper_types::schema::{DataType, TypeKind};

use crate::expr::cast_text::{parse_date, parse_timestamp};
use crate::expr::subset::unnamed_batch;
use crate::expr::{
    ColumnarValue, EvalContext, ScalarExpr, cast, compile, literal, literal_bigint, literal_boolean,
    literal_int, literal_null, literal_string,
};

pub(super) fn bind_value(value: &Value, span: Span) -> Result<ScalarExpr, SqlError> {
    match value {
        Value::Null => Ok(literal_null(TypeKind::Null.into())),
        Value::Boolean(flag) => Ok(literal_boolean(*flag)),
        Value::Number(text, _) => numeric_literal(text, span),
        Value::SingleQuotedString(text)
        | Value::UnicodeStringLiteral(text)
        | Value::NationalStringLiteral(text) => Ok(literal_string(text)),
        Value::HexStringLiteral(text) => binary_literal(text, span),
        other => Err(SqlError::unsupported(format!("the literal {other}"), span)),
    }
}

/// Binds a negated number as one literal: `-9223372036854775808` is a BIGINT, although its absolute value is
/// out of range.
pub(super) fn bind_negative_number(expr: &Ast, span: Span) -> Option<Result<ScalarExpr, SqlError>> {
    match expr {
        Ast::Value(value) => match &value.value {
            Value::Number(text, _) => Some(numeric_literal(&format!("-{text}"), span)),
            _ => None,
        },
        _ => None,
    }
}

fn numeric_literal(text: &str, span: Span) -> Result<ScalarExpr, SqlError> {
    let invalid = |why: &str| SqlError::validation(format!("Numeric literal '{text}' {why}"), span);
    if text.contains(['e', 'E']) {
        let value: f64 = text.parse().map_err(|_| invalid("is not a valid number"))?;
        if !value.is_finite() {
            return Err(invalid("out of range of DOUBLE"));
        }
        return Ok(literal(
            // Adding zero normalizes -0.0, which has no literal.
            Arc::new(Float64Array::from(vec![value + 0.0])),
            DataType::from(TypeKind::Double).not_null(),
        ));
    }

    let Some((whole, fraction)) = text.split_once('.') else {
        let value: i64 = text.parse().map_err(|_| invalid("out of range"))?;
        return Ok(i32::try_from(value).map_or_else(|_| literal_bigint(value), literal_int));
    };
    let digits = format!("{whole}{fraction}");
    let unscaled: i128 = digits.parse().map_err(|_| invalid("has more than 38 digits"))?;
    let precision = digits.trim_start_matches('-').len();
    if precision > 38 {
        return Err(invalid("has more than 38 digits"));
    }

    let precision = precision.max(1) as u8;
    let scale = fraction.len() as u8;
    let array = Decimal128Array::from(vec![unscaled])
        .with_precision_and_scale(precision, scale as i8)
        .map_err(|e| invalid(&e.to_string()))?;
    Ok(literal(Arc::new(array), DataType::from(TypeKind::Decimal { precision, scale }).not_null()))
}

fn binary_literal(text: &str, span: Span) -> Result<ScalarExpr, SqlError> {
    let bytes = hex::decode(text)
        .map_err(|_| SqlError::validation(format!("X'{text}' is not a valid binary literal"), span))?;
    let length = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
    let array: ArrayRef = Arc::new(BinaryArray::from(vec![bytes.as_slice()]));
    Ok(literal(array, DataType::from(TypeKind::Binary(length)).not_null()))
}

/// Binds a typed literal, such as `DATE '2020-01-01'` or `TIME '10:00:00.123'`. The precision of a TIME or
/// TIMESTAMP is its number of fractional digits.
pub(super) fn bind_typed_string(
    data_type: &AstType,
    text: &Value,
    span: Span,
) -> Result<ScalarExpr, SqlError> {
    let Value::SingleQuotedString(text) = text else {
        return Err(SqlError::validation(
            "invalid typed literal: expected a form such as DATE '2020-01-01'",
            span,
        ));
    };
    let mut kind = parser::data_type(data_type).map_err(|e| e.at(span))?.kind;
    if let TypeKind::Timestamp(precision) | TypeKind::Time(precision) = &mut kind {
        *precision = text.rsplit_once('.').map_or(0, |(_, fraction)| fraction.len().min(9) as u8);
    }

    let invalid = || SqlError::validation(format!("Illegal {kind} literal '{text}'"), span);
    let mut text = text.trim().to_owned();
    if matches!(kind, TypeKind::Timestamp(_)) {
        // Reject an invalid day of the month here, because the CAST below would clamp it.
        parse_date(&text).ok_or_else(invalid)?;
        // Append the minutes and seconds, which a literal may omit.
        let colons = text.matches(':').count();
        if text.contains(' ') && colons < 2 {
            text.push_str(if colons == 0 { ":00:00" } else { ":00" });
        }
    }

    // Use microseconds if the literal overflows nanoseconds, as '9999-12-31 23:59:59.999999999' does.
    let overflows_nanos =
        parse_timestamp(&text).is_some_and(|time| time.and_utc().timestamp_nanos_opt().is_none());
    let data_type = DataType::from(match kind {
        TypeKind::Timestamp(7..) if overflows_nanos => TypeKind::Timestamp(6),
        _ => kind.clone(),
    })
    .not_null();
    let expr = cast(literal_string(&text), data_type.clone(), false).map_err(|_| invalid())?;
    let ctx = EvalContext::default();
    let compiled = compile(&expr, &ctx).map_err(|_| invalid())?;
    let row = unnamed_batch(Vec::new(), 1).map_err(|_| invalid())?;
    match compiled.eval(&row).map_err(|_| invalid())? {
        ColumnarValue::Array(value) | ColumnarValue::Scalar(value)
            if !arrow::array::Array::is_null(&value, 0) =>
        {
            Ok(literal(value, data_type))
        }
        _ => Err(invalid()),
    }
}
