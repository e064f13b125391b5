//! A `generate_series` that ends at the current time, and so grows while a materialized view runs.

use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_types::schema::{DataType, TypeKind};

use super::casts::{cast_to, constant_interval};
use super::operators::arithmetic;
use super::types::{Target, kind_of};
use crate::expr::clock_bound::ClockBound;
use crate::expr::infer::typed_call;
use crate::expr::{EvalContext, ScalarExpr, compile, fold};

/// The function that marks a series as growing with the clock. It has no kernel: a source produces its
/// elements.
const CLOCK_SERIES: &str = "$clock_series";

/// A `generate_series` that grows with the clock. `start` and `bound` have the element type.
pub struct ClockSeries<'a> {
    /// The first element, a constant.
    pub start: &'a ScalarExpr,
    /// The end of the series, which depends on the clock alone and never decreases.
    pub bound: &'a ScalarExpr,
    step: &'a ScalarExpr,
}

impl<'a> ClockSeries<'a> {
    /// Marks a call of `generate_series` as growing with the clock. Returns `None` unless it is a
    /// timestamp series with a constant start, a positive constant step and a nondecreasing clock bound.
    pub fn mark(collection: &ScalarExpr, ctx: &EvalContext) -> Option<ScalarExpr> {
        let ScalarExpr::Call { function: "$series.timestamp" | "$series.timestamptz", args, data_type } =
            collection
        else {
            return None;
        };
        let ([start, bound, step], TypeKind::Array(element)) = (&args[..], &data_type.kind) else {
            return None;
        };

        let as_element = |value: &ScalarExpr| {
            let converted = cast_to(value.clone(), &Target::Exact(element.kind.clone()), ctx).ok()?;
            Some(fold(&converted, ctx))
        };
        let start = as_element(start)?;
        let bound = as_element(bound)?;
        let is_constant = matches!(&start, ScalarExpr::Literal { value, .. } if value.null_count() == 0);
        if !is_constant || constant_interval(step)?.length() <= 0 || !bound.is_of_clock_alone() {
            return None;
        }
        if !ClockBound(compile(&bound, ctx).ok()?).is_nondecreasing() {
            return None;
        }
        Some(typed_call(CLOCK_SERIES, vec![start, bound, step.clone()], data_type.clone()))
    }

    /// Destructures an expression that [`Self::mark`] returned. Returns `None` for any other expression.
    pub fn of(collection: &'a ScalarExpr) -> Option<Self> {
        let ScalarExpr::Call { function: CLOCK_SERIES, args, .. } = collection else { return None };
        let [start, bound, step] = &args[..] else { return None };
        Some(Self { start, bound, step })
    }

    /// An expression that computes the next element from the current one in column 0.
    pub fn successor(&self, ctx: &EvalContext) -> Result<ScalarExpr, SqlError> {
        let kind = kind_of(self.start).clone();
        let element = ScalarExpr::Column {
            index: 0,
            name: "element".to_owned(),
            data_type: DataType::from(kind.clone()),
        };
        cast_to(arithmetic("+", element, self.step.clone(), ctx)?, &Target::Exact(kind), ctx)
    }
}
