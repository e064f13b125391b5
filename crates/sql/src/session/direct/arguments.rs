//! Parses the parameter values of a prepared statement.
//!
//! A value's type depends on its text: `1.50` has two decimal places. A plan is therefore specific to the types of
//! its arguments, and a statement can have several plans.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, Int16Array, Int32Array, Int64Array, StringArray, new_null_array};
use streamkeeper_sql_expr::expr::postgres::{Target, cast_to};
use streamkeeper_sql_expr::expr::{EvalContext, ScalarExpr, literal_null, literal_string};
use streamkeeper_types::schema::{DataType, MAX_LENGTH, TypeKind};
use streamkeeper_types::zone::Zone;

use super::reuse::MAX_PRECISION;

/// A `numeric` argument has at least this many integer digits, so that values of different sizes share a plan.
const MIN_INTEGER_DIGITS: u8 = 12;

/// The parameter values of one execution.
pub struct Arguments {
    pub(in crate::session) types: Vec<DataType>,
    /// An array of length 1 for each value.
    values: Arc<[ArrayRef]>,
}

impl Arguments {
    /// Parses values in PostgreSQL's text format. Returns `None` if one is invalid, or is not a constant.
    pub fn parse(kinds: &[TypeKind], texts: &[Option<String>], zone: Zone) -> Option<Self> {
        let mut types = Vec::with_capacity(kinds.len());
        let mut values = Vec::with_capacity(kinds.len());
        for (kind, text) in kinds.iter().zip(texts) {
            let text = text.as_deref();
            // As literals, these texts can be cast to the current time.
            if matches!(text, Some("now" | "today")) {
                return None;
            }

            let (value, kind) = match text.and_then(|text| parse_common(text, kind)) {
                Some(value) => (value, kind.clone()),
                None => parse_as_literal(text, kind, zone)?,
            };
            types.push(DataType { kind, nullable: true });
            values.push(value);
        }
        Some(Self { types, values: values.into() })
    }

    /// The types of the values, for which a plan is specific.
    pub fn types(&self) -> &[DataType] {
        &self.types
    }

    pub(super) fn values(&self) -> Arc<[ArrayRef]> {
        self.values.clone()
    }

    /// Whether each value is NULL, or has the type at its position.
    pub(in crate::session) fn fit(&self, types: &[DataType]) -> bool {
        let mut expected = types.iter().zip(&self.types).zip(&*self.values);
        expected.all(|((expected, actual), value)| expected == actual || value.is_null(0))
    }

    /// The values for a plan whose types they [fit](Self::fit).
    pub(in crate::session) fn values_as(&self, types: &[DataType]) -> Arc<[ArrayRef]> {
        let typed = |(value, data_type): (&ArrayRef, &DataType)| {
            if value.is_null(0) { new_null_array(&data_type.to_arrow(), 1) } else { value.clone() }
        };
        self.values.iter().zip(types).map(typed).collect()
    }
}

/// A shortcut of [`parse_as_literal`] for texts and plain decimal integers.
fn parse_common(text: &str, kind: &TypeKind) -> Option<ArrayRef> {
    match kind {
        TypeKind::SmallInt => Some(Arc::new(Int16Array::from_value(text.parse().ok()?, 1))),
        TypeKind::Int => Some(Arc::new(Int32Array::from_value(text.parse().ok()?, 1))),
        TypeKind::BigInt => Some(Arc::new(Int64Array::from_value(text.parse().ok()?, 1))),
        TypeKind::Varchar(MAX_LENGTH) => Some(Arc::new(StringArray::from_iter_values([text]))),
        _ => None,
    }
}

/// The value and the type of `CAST('text' AS kind)`, where the type has no modifiers.
fn parse_as_literal(text: Option<&str>, kind: &TypeKind, zone: Zone) -> Option<(ArrayRef, TypeKind)> {
    let ctx = EvalContext::new(zone);
    let untyped = text.map_or_else(|| literal_null(TypeKind::Null.into()), literal_string);
    let mut typed = cast_to(untyped, &Target::without_modifiers(kind), &ctx).ok()?;
    if let TypeKind::Decimal { precision, scale } = typed.data_type().kind {
        let precision = (MIN_INTEGER_DIGITS + scale).clamp(precision, MAX_PRECISION);
        typed = cast_to(typed, &Target::Exact(TypeKind::Decimal { precision, scale }), &ctx).ok()?;
    }

    let ScalarExpr::Literal { value, data_type } = typed else { return None };
    Some((value, data_type.kind))
}
