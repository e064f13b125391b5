//! Merges the schemas of self-describing files, and compares a file's schema with the merged one.
//!
//! Invariant: a reader converts a value to the [`common_type`] without loss, or fails if that type cannot
//! hold the value.

use streamkeeper_types::schema::{DataType, Field, TypeKind};

use crate::codec::{SCAN_ADVICE, unknown_column_reason};

/// The number of decimal digits that survive a round trip through a double.
pub(crate) const DOUBLE_DIGITS: u8 = 15;
const MAX_DECIMAL_DIGITS: u8 = 38;

/// The numbers of digits before and after the point of an integer or decimal type.
fn exact_digits(kind: &TypeKind) -> Option<(u8, u8)> {
    Some(match kind {
        TypeKind::TinyInt => (3, 0),
        TypeKind::SmallInt => (5, 0),
        TypeKind::Int => (10, 0),
        TypeKind::BigInt => (19, 0),
        TypeKind::Decimal { precision, scale } => (precision.saturating_sub(*scale), *scale),
        _ => return None,
    })
}

fn common_number(first: &TypeKind, second: &TypeKind) -> Option<TypeKind> {
    let is_decimal = |kind: &TypeKind| matches!(kind, TypeKind::Decimal { .. });
    let fits_double = |kind: &TypeKind| match kind {
        TypeKind::Decimal { precision, .. } => *precision <= DOUBLE_DIGITS,
        other => matches!(other, TypeKind::Float | TypeKind::Double) || exact_digits(other).is_some(),
    };
    match (exact_digits(first), exact_digits(second)) {
        (Some(a), Some(b)) if is_decimal(first) || is_decimal(second) => {
            let integer_digits = a.0.max(b.0);
            let scale = a.1.max(b.1);
            Some(TypeKind::Decimal {
                precision: integer_digits.saturating_add(scale).min(MAX_DECIMAL_DIGITS),
                scale,
            })
        }
        (Some(a), Some(b)) => Some(if a >= b { first.clone() } else { second.clone() }),
        _ => (fits_double(first) && fits_double(second)).then_some(TypeKind::Double),
    }
}

/// The narrowest type that holds the values of both types, if there is one. If they are equivalent, it is
/// `first`.
pub(crate) fn common_type(first: &DataType, second: &DataType) -> Option<DataType> {
    use TypeKind as T;
    let boxed = |a: &DataType, b: &DataType| common_type(a, b).map(Box::new);
    let kind = match (&first.kind, &second.kind) {
        (a, b) if a == b => a.clone(),
        (T::Null, kind) | (kind, T::Null) => kind.clone(),
        (T::Timestamp(a), T::Timestamp(b) | T::TimestampLtz(b)) => T::Timestamp(*a.max(b)),
        (T::TimestampLtz(a), T::Timestamp(b) | T::TimestampLtz(b)) => T::TimestampLtz(*a.max(b)),
        (T::Time(a), T::Time(b)) => T::Time(*a.max(b)),
        // Treat strings and bytes as equivalent, because older writers store strings as bytes.
        (T::Varchar(_) | T::Varbinary(_), T::Varchar(_) | T::Varbinary(_)) => first.kind.clone(),
        (T::Array(a), T::Array(b)) => T::Array(boxed(a, b)?),
        (T::Map(key_a, a), T::Map(key_b, b)) => T::Map(boxed(key_a, key_b)?, boxed(a, b)?),
        (T::Row(a), T::Row(b)) => {
            let mut fields = a.clone();
            if !merge_columns(&mut fields, b) {
                return None;
            }
            T::Row(fields)
        }
        (a, b) => common_number(a, b)?,
    };
    Some(kind.into())
}

/// Merges `new_columns` into `columns` by name: appends missing columns and widens existing ones. Returns
/// false if a column has no common type. That column is left unchanged.
pub(crate) fn merge_columns(columns: &mut Vec<Field>, new_columns: &[Field]) -> bool {
    let mut is_compatible = true;
    for field in new_columns {
        match columns.iter_mut().find(|existing| existing.name == field.name) {
            None => columns.push(field.clone()),
            Some(existing) => match common_type(&existing.data_type, &field.data_type) {
                Some(common) => existing.data_type = common,
                None => is_compatible = false,
            },
        }
    }
    is_compatible
}

/// Lowers the precision of all timestamps in a type to at most `digits`.
pub(crate) fn limit_precision(data_type: &mut DataType, digits: u8) {
    match &mut data_type.kind {
        TypeKind::Timestamp(precision) | TypeKind::TimestampLtz(precision) => {
            *precision = digits.min(*precision)
        }
        TypeKind::Array(item) => limit_precision(item, digits),
        TypeKind::Map(key, value) => {
            limit_precision(key, digits);
            limit_precision(value, digits);
        }
        TypeKind::Row(fields) => {
            fields.iter_mut().for_each(|field| limit_precision(&mut field.data_type, digits))
        }
        _ => {}
    }
}

/// The part of an inferred schema that a query reads.
#[derive(Debug, Clone, Copy)]
pub struct InferredProjection<'a> {
    pub columns: &'a [Field],
    /// Whether the query reads all columns of the table, as `SELECT *` does.
    pub is_complete: bool,
    /// Whether timestamps are truncated on purpose, because a column is a time attribute in milliseconds.
    pub truncates_timestamps: bool,
}

impl InferredProjection<'_> {
    /// Checks that the query loses no data of a file with the `stored` columns.
    ///
    /// # Errors
    /// When the inferred schema lacks a column, or a column's inferred type cannot hold its stored type.
    pub fn check(&self, stored: &[Field]) -> Result<(), String> {
        for (at, Field { name, data_type }) in stored.iter().enumerate() {
            if stored[..at].iter().any(|earlier| earlier.name == *name) {
                continue;
            }
            let Some(Field { data_type: inferred, .. }) = self.columns.iter().find(|c| c.name == *name)
            else {
                if self.is_complete {
                    return Err(format!("column {}", unknown_column_reason(name)));
                }
                continue;
            };
            let mismatch = || format!("column `{name}` has type {data_type}, but {inferred} in other files");
            let common = common_type(inferred, data_type).ok_or_else(|| {
                format!("{}: no type holds both, so read these files separately", mismatch())
            })?;
            let is_timestamp = matches!(common.kind, TypeKind::Timestamp(_) | TypeKind::TimestampLtz(_));
            if common.kind != inferred.kind && !(is_timestamp && self.truncates_timestamps) {
                return Err(format!(
                    "{}, so it would lose digits or fields; {SCAN_ADVICE}. Or declare the columns",
                    mismatch()
                ));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_type_is_symmetric_and_holds_both_types() {
        use TypeKind as T;
        let decimal = |precision, scale| T::Decimal { precision, scale };
        let array = |item: T| T::Array(Box::new(item.into()));
        for (first, second, expected) in [
            (T::Int, T::BigInt, Some(T::BigInt)),
            (T::BigInt, T::Float, Some(T::Double)),
            (T::Float, T::Double, Some(T::Double)),
            (T::Int, decimal(5, 2), Some(decimal(12, 2))),
            (decimal(38, 0), decimal(5, 2), Some(decimal(38, 2))),
            (decimal(5, 2), T::Double, Some(T::Double)),
            (decimal(30, 2), T::Double, None),
            (T::Timestamp(3), T::Timestamp(6), Some(T::Timestamp(6))),
            (array(T::Int), array(T::Double), Some(array(T::Double))),
            (T::Date, T::Int, None),
            (T::Boolean, T::Double, None),
        ] {
            let first = DataType::from(first);
            let second = DataType::from(second);
            let expected = expected.map(DataType::from);
            assert_eq!(common_type(&first, &second), expected, "{first}, {second}");
            assert_eq!(common_type(&second, &first), expected, "{second}, {first}");
        }
    }
}
