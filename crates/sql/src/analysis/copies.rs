//! Finds the queries that copy CDC tables row by row, and the columns that a second reader would reproduce.

use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_planner::plan::retractions::identifies_origin;
use streamkeeper_sql_planner::plan::{Node, Plan, PlanRef, Table};

use super::mirrors::is_snapshotted;

/// Why a second run of a query may have other rows than the first.
pub(crate) type Irreproducible = &'static str;

/// For each column of a copy, whether its value depends only on the source's row.
pub(crate) fn reproducible_columns(plan: &Plan) -> Result<Vec<bool>, Irreproducible> {
    match &plan.node {
        Node::Scan { table, columns } if is_snapshotted(table) => {
            Ok(columns.iter().map(|column| is_stored(table, *column)).collect())
        }
        Node::Scan { .. } => Err("it reads a table without a CDC snapshot"),
        Node::Shared { input } => of_input(input),
        Node::Calc { input, filter, projection } => {
            let input = of_input(input)?;
            let is_reproducible = |expr: &ScalarExpr| {
                expr.is_deterministic() && expr.columns().into_iter().all(|column| input[column])
            };
            if !filter.iter().all(is_reproducible) {
                return Err("its filter depends on more than the row");
            }
            Ok(projection.iter().map(is_reproducible).collect())
        }
        Node::Union { inputs } => {
            let mut columns = vec![true; plan.schema.len()];
            for input in inputs {
                for (column, is_reproducible) in columns.iter_mut().zip(of_input(input)?) {
                    *column &= is_reproducible;
                }
            }
            Ok(columns)
        }
        _ => Err("its query does more than project, filter and unite tables"),
    }
}

fn of_input(input: &PlanRef) -> Result<Vec<bool>, Irreproducible> {
    #[derive(Clone)]
    struct Cached(Result<Vec<bool>, Irreproducible>);

    input.property(|plan| Cached(reproducible_columns(plan))).0
}

/// Whether a scanned column has the same value in a snapshot as in the change that wrote the row.
fn is_stored(table: &Table, column: usize) -> bool {
    match column.checked_sub(table.physical.len()) {
        Some(position) => identifies_origin(&table.metadata[position].key),
        None => true,
    }
}
