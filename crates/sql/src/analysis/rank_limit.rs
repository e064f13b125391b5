//! Extracts the upper bound from a filter on a rank column, such as `row_num <= 10`.
//!
//! The ranking operator may then skip the ranks that the filter would drop. The plan, the operator's uid
//! and its state stay the same.

use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_sql_expr::expr::{ScalarExpr, conjuncts};
use streamkeeper_sql_planner::optimizer::rank_bounds;
use streamkeeper_sql_planner::plan::{Node, Plan};
use streamkeeper_types::schema::TypeKind;

/// An upper bound of the ranks that pass a filter.
#[derive(Debug, Clone, Copy)]
pub(crate) enum RankLimit {
    /// The bound is this integer column, for a Top-N without a constant limit.
    Column(usize),
    /// The bound is a constant. This is used for `RANK` or `DENSE_RANK` in an OVER aggregation.
    Constant(u64),
}

impl RankLimit {
    /// The limit that `filter` sets on the last column of `input`.
    pub(crate) fn of(input: &Plan, filter: &ScalarExpr) -> Option<Self> {
        use AggregateFunction::{DenseRank, Rank};
        let rank = input.schema.len().checked_sub(1)?;
        match &input.node {
            Node::Rank { rank_end: u64::MAX, output_rank: true, .. } => {
                conjuncts(filter).iter().find_map(|condition| limit_column(condition, rank)).map(Self::Column)
            }
            Node::Over { calls, .. } if matches!(&calls[..], [call] if matches!(call.function, Rank | DenseRank)) =>
            {
                let conditions = conjuncts(filter);
                let limits = conditions.iter().filter_map(|condition| Some(rank_bounds(condition, rank)?.1));
                limits.min().filter(|last| *last < u64::MAX).map(Self::Constant)
            }
            _ => None,
        }
    }
}

/// The integer column that the column `rank` must not exceed under `condition`.
fn limit_column(condition: &ScalarExpr, rank: usize) -> Option<usize> {
    let ScalarExpr::Call { function, args, .. } = condition else { return None };
    let [a, b] = args.as_slice() else { return None };
    match (*function, integer_column(a)?, integer_column(b)?) {
        ("<" | "<=" | "=", low, high) if low == rank && high != rank => Some(high),
        (">" | ">=" | "=", high, low) if low == rank && high != rank => Some(high),
        _ => None,
    }
}

/// The position of an integer column, which may be widened to BIGINT.
pub(crate) fn integer_column(expr: &ScalarExpr) -> Option<usize> {
    use TypeKind::{BigInt, Int, SmallInt, TinyInt};
    match expr {
        ScalarExpr::Cast { input, data_type, .. } if data_type.kind == BigInt => integer_column(input),
        ScalarExpr::Column { index, data_type, .. } => {
            matches!(data_type.kind, TinyInt | SmallInt | Int | BigInt).then_some(*index)
        }
        _ => None,
    }
}
