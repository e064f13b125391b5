//! The inequalities that a join can index, and the integers (*ordinals*) by which its indexes compare values.
//!
//! Invariant: if a value satisfies a bound, then the value's ordinal satisfies the bound's ordinal.

use std::sync::LazyLock;

use arrow::array::{Array, ArrayRef, RecordBatch};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_sql_expr::expr::ExprRef;
pub(super) use streamkeeper_sql_expr::expr::ordinals::Ordinal;
use streamkeeper_sql_expr::expr::ordinals::column_ordinals;

use super::content::ContentHasher;
use crate::calc::to_operator_error;

/// For keys with at most this many rows, a scan is faster than an index search.
pub(super) const MAX_SCANNED_ROWS: usize = if cfg!(test) { 4 } else { 32 };

/// A range predicate on a number or time of the indexed rows. Each row of the other input supplies the
/// bounds.
#[derive(Debug, Clone)]
pub struct RangeCondition {
    /// The value of an indexed row.
    pub value: ExprRef,
    /// At least one bound, in the unit and scale of `value`.
    pub bounds: Vec<RangeBound>,
    /// Whether the values outside the bounds match instead, as for `<>`. The bounds are then a lower and an upper
    /// one with the same limit, the value may be a string, and the join has no other range.
    pub is_complement: bool,
}

/// One bound of a [`RangeCondition`].
#[derive(Debug, Clone)]
pub struct RangeBound {
    /// The bound that a row of the other input sets.
    pub limit: ExprRef,
    /// Whether it is an upper bound.
    pub is_upper: bool,
    /// Whether a value that equals the bound is out of range.
    pub is_strict: bool,
}

impl RangeCondition {
    /// The values of indexed rows, negated if necessary so that the first bound is a lower one.
    pub(super) fn oriented_values(&self, rows: &RecordBatch) -> OperatorResult<Vec<Ordinal>> {
        let mut values = ordinals(&self.value, rows)?;
        if self.bounds[0].is_upper {
            values.iter_mut().filter(|value| **value != NULL).for_each(|value| *value = -*value);
        }
        Ok(values)
    }

    /// The lower bound that each row of the other input sets for the [`Self::oriented_values`].
    pub(super) fn thresholds(&self, rows: &RecordBatch) -> OperatorResult<Vec<Ordinal>> {
        lower_bounds(&self.bounds[0], rows)
    }
}

/// Evaluates an expression for all rows.
pub(super) fn evaluate(expr: &ExprRef, batch: &RecordBatch) -> OperatorResult<ArrayRef> {
    expr.eval(batch).and_then(|value| value.into_array(batch.num_rows())).map_err(to_operator_error)
}

/// The ordinal of NULL, which satisfies no bound.
pub(super) const NULL: Ordinal = Ordinal::MIN;

/// The lower bound that all values satisfy.
pub(super) const LOWEST: Ordinal = NULL + 1;

/// The ordinal of each row's value of `expr`.
pub(super) fn ordinals(expr: &ExprRef, batch: &RecordBatch) -> OperatorResult<Vec<Ordinal>> {
    let column = evaluate(expr, batch)?;
    let mut ordinals = ordinals_ignoring_nulls(&column)?;
    if let Some(nulls) = column.nulls() {
        (!nulls.inner()).set_indices().for_each(|row| ordinals[row] = NULL);
    }
    Ok(ordinals)
}

/// Strings have no ordered ordinals. Their content hashes suffice for a [complement](RangeCondition::is_complement).
fn ordinals_ignoring_nulls(column: &ArrayRef) -> OperatorResult<Vec<Ordinal>> {
    static HASHER: LazyLock<ContentHasher> = LazyLock::new(ContentHasher::new);

    if let Some(ordinals) = column_ordinals(column) {
        return Ok(ordinals);
    }
    let hashes = HASHER.hash_rows(std::slice::from_ref(column), column.len())?;
    Ok(hashes.into_iter().map(|hash| (hash >> 2) as Ordinal).collect())
}

/// The inclusive lower bound for each row. An upper bound is negated, so the compared values must be negated
/// too.
pub(super) fn lower_bounds(bound: &RangeBound, batch: &RecordBatch) -> OperatorResult<Vec<Ordinal>> {
    let mut limits = ordinals(&bound.limit, batch)?;
    for limit in &mut limits {
        *limit = match *limit {
            NULL => Ordinal::MAX,
            limit if bound.is_upper => -limit + Ordinal::from(bound.is_strict),
            limit => limit + Ordinal::from(bound.is_strict),
        };
    }
    Ok(limits)
}
