//! Derives the keys to read from a filter whose values are known only at execution.
//!
//! Invariant: a condition is removed from the filter only if exactly the rows of the derived keys satisfy it.

use arrow::array::{Array, ArrayRef, AsArray};
use arrow::compute::cast;
use arrow::datatypes::DataType as ArrowType;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_sql_expr::expr::parameter::compile_with_arguments;
use streamkeeper_sql_expr::expr::postgres::{PgType, any_equality};
use streamkeeper_sql_expr::expr::{EvalContext, ExprRef, ScalarExpr, operands};
use streamkeeper_sql_expr::shape::Shape;
use streamkeeper_types::schema::TypeKind;

use super::projection::{SINGLE_ROW, evaluate};
use crate::analysis::pushdown::InListPredicate;
use crate::analysis::table_keys::enumerate_keys;

/// The maximum number of keys that are read without a job.
pub(super) const MAX_KEYS: usize = 8192;

/// A value that a key column may have, or an array of such values.
struct Candidate<E> {
    expr: E,
    is_array: bool,
}

/// The values of a column for which a condition can hold.
struct AllowedValues<'a> {
    candidates: Vec<Candidate<&'a ScalarExpr>>,
    /// Whether the condition holds for each row that is found by these values.
    is_exact: bool,
}

struct KeyColumn {
    /// The column's position in the table.
    position: usize,
    stored_type: ArrowType,
    candidates: Vec<Candidate<ExprRef>>,
}

/// The compiled values of each key column.
pub(super) struct KeyCondition(Vec<KeyColumn>);

/// The keys of one execution.
pub(in crate::session) enum Keys {
    /// No row can match, because a column's values are NULL or out of its range.
    None,
    /// An array for each key column.
    Some(Vec<ArrayRef>),
    TooMany,
}

impl KeyCondition {
    /// Derives the keys from the `conditions` on a scan of `columns`. Also returns the conditions that the rows of
    /// these keys must still satisfy.
    pub(super) fn compile(
        shape: &Shape,
        columns: &[usize],
        conditions: &[ScalarExpr],
        ctx: &EvalContext,
    ) -> Option<(Self, Vec<ScalarExpr>)> {
        let mut key_columns = Vec::new();
        let mut remaining = conditions.to_vec();
        for &position in &shape.key {
            let scanned = columns.iter().position(|column| *column == position)?;
            let (condition, allowed) = conditions
                .iter()
                .find_map(|condition| Some((condition, allowed_values(condition, scanned)?)))?;
            if allowed.is_exact {
                remaining.retain(|other| other != condition);
            }

            let compile = |Candidate { expr, is_array }| {
                Some(Candidate { expr: compile_with_arguments(expr, ctx).ok()?, is_array })
            };
            key_columns.push(KeyColumn {
                position,
                stored_type: shape.columns[position].data_type.to_arrow(),
                candidates: allowed.candidates.into_iter().map(compile).collect::<Option<_>>()?,
            });
        }
        (!key_columns.is_empty()).then_some((Self(key_columns), remaining))
    }

    pub(super) fn is_one_key(&self) -> bool {
        self.0.iter().all(|column| matches!(column.candidates[..], [Candidate { is_array: false, .. }]))
    }

    /// Computes the keys from the thread's arguments.
    pub(super) fn keys(&self, shape: &Shape) -> OperatorResult<Keys> {
        let mut lists = Vec::with_capacity(self.0.len());
        let mut count: usize = 1;
        for column in &self.0 {
            let values = column.values()?;
            count = count.saturating_mul(values.len());
            lists.push(InListPredicate { column: column.position, values });
        }

        Ok(match count {
            0 => Keys::None,
            1 => Keys::Some(lists.into_iter().flat_map(|list| list.values).collect()),
            2..=MAX_KEYS => enumerate_keys(shape, &lists).map_or(Keys::TooMany, Keys::Some),
            _ => Keys::TooMany,
        })
    }
}

impl KeyColumn {
    /// The column's values without NULLs, each as an array of length 1. Stops after more than [`MAX_KEYS`].
    fn values(&self) -> OperatorResult<Vec<ArrayRef>> {
        let mut found = Vec::with_capacity(self.candidates.len());
        for Candidate { expr, is_array } in &self.candidates {
            let mut values = evaluate(expr, &SINGLE_ROW)?;
            if values.is_null(0) {
                continue;
            }
            if *is_array {
                values = values.as_list::<i32>().value(0);
            }

            // A value outside the range of its column becomes NULL, which no key contains.
            if *values.data_type() != self.stored_type {
                values = cast(&values, &self.stored_type)?;
            }
            if values.len() == 1 && found.len() <= MAX_KEYS {
                found.extend(values.is_valid(0).then_some(values));
                continue;
            }
            let valid = (0..values.len()).filter(|at| values.is_valid(*at));
            found.extend(valid.take(MAX_KEYS + 1 - found.len()).map(|at| values.slice(at, 1)));
        }
        Ok(found)
    }
}

/// Analyzes a combination of `=`, `IN` and `= ANY` with constants and arguments.
fn allowed_values(condition: &ScalarExpr, column: usize) -> Option<AllowedValues<'_>> {
    if let Some([side, array]) = any_equality(condition) {
        return compared_value(side, Candidate { expr: array, is_array: true }, column);
    }

    let ScalarExpr::Call { function, args, .. } = condition else { return None };
    let equals = |side, expr| compared_value(side, Candidate { expr, is_array: false }, column);
    match (*function, &args[..]) {
        ("=", [left, right]) => equals(left, right).or_else(|| equals(right, left)),
        ("IN", [side, list @ ..]) => union(list.iter().map(|value| equals(side, value))),
        ("OR", _) => union(operands("OR", condition).into_iter().map(|part| allowed_values(part, column))),
        ("AND", _) => {
            let allowed =
                operands("AND", condition).into_iter().find_map(|part| allowed_values(part, column))?;
            Some(AllowedValues { is_exact: false, ..allowed })
        }
        _ => None,
    }
}

fn union<'a>(alternatives: impl Iterator<Item = Option<AllowedValues<'a>>>) -> Option<AllowedValues<'a>> {
    let mut all = AllowedValues { candidates: Vec::new(), is_exact: true };
    for alternative in alternatives {
        let alternative = alternative?;
        all.candidates.extend(alternative.candidates);
        all.is_exact &= alternative.is_exact;
    }
    Some(all)
}

/// Analyzes `side = candidate`, where `side` must be the column, possibly under a cast.
fn compared_value<'a>(
    side: &ScalarExpr,
    candidate: Candidate<&'a ScalarExpr>,
    column: usize,
) -> Option<AllowedValues<'a>> {
    let operand = if let ScalarExpr::Cast { input, .. } = side { input } else { side };
    if !matches!(operand, ScalarExpr::Column { index, .. } if *index == column)
        || !candidate.expr.is_constant()
    {
        return None;
    }

    let stored = operand.data_type();
    let value = match &candidate.expr.data_type().kind {
        TypeKind::Array(element) if candidate.is_array => &**element,
        _ => candidate.expr.data_type(),
    };
    if ![side.data_type(), value].iter().all(|wider| preserves_identity(&stored.kind, &wider.kind)) {
        return None;
    }

    // A cast to the column's type may round a decimal or a timestamp to the key of another row.
    let is_exact = PgType::of(&stored.kind).is_integer() || stored.to_arrow() == value.to_arrow();
    Some(AllowedValues { candidates: vec![candidate], is_exact })
}

/// Whether two values of the type `from` are equal as values of the type `to` only if they are the same key.
fn preserves_identity(from: &TypeKind, to: &TypeKind) -> bool {
    use TypeKind as T;
    match (from, to) {
        (T::Varchar(from), T::Varchar(to)) | (T::Varbinary(from), T::Varbinary(to)) => from <= to,
        (T::Timestamp(from), T::Timestamp(to)) | (T::TimestampLtz(from), T::TimestampLtz(to)) => from <= to,
        (T::Decimal { scale: from, .. }, T::Decimal { scale: to, .. }) => from <= to,
        (T::Boolean | T::Date, _) => from == to,
        _ => {
            PgType::of(from).is_integer() && PgType::of(to).is_integer() && PgType::of(from) <= PgType::of(to)
        }
    }
}
