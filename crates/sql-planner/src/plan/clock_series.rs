//! Rewrites a `generate_series` that ends at the current time so that, in a materialized view, it grows as
//! time passes.
//!
//! Such a series becomes an unbounded input of its own: an Unnest of a [`ClockSeries`] over one row without
//! columns. [`Node::Shared`] keeps the optimizer from changing that form.

use sqlparser::tokenizer::Span;
use streamkeeper_diagnostics::{Limit, WarningKind};
use streamkeeper_sql_expr::expr::postgres::ClockSeries;
use streamkeeper_sql_expr::expr::{EvalContext, ScalarExpr};
use streamkeeper_sql_expr::spec::JoinKind;
use streamkeeper_sql_parser::error::SqlError;

use super::{JoinAlgorithm, Node, Plan, PlanRef, Schema};

/// Rewrites each eligible `generate_series` so that it grows with the clock.
///
/// # Errors
/// When any other unnested collection reads the clock.
pub fn with_clock_series(plan: Plan, ctx: &EvalContext) -> Result<Plan, SqlError> {
    let mut has_frozen_clock = false;
    let plan = plan.rewrite_up(&mut |Plan { node, schema }| match node {
        Node::Unnest { input, collection, outer, with_ordinality } if collection.reads_clock() => {
            match ClockSeries::mark(&collection, ctx) {
                Some(series) if !outer && !with_ordinality => cross_join_series(input, series, schema),
                _ => {
                    has_frozen_clock = true;
                    Plan { node: Node::Unnest { input, collection, outer, with_ordinality }, schema }
                }
            }
        }
        node => Plan { node, schema },
    });
    if has_frozen_clock {
        ctx.reject_unless_restored(
            WarningKind::Limit(Limit::RestoredPlan),
            "generate_series and unnest cannot follow the current time in a materialized view, unless the series \
             has a constant start, a constant positive step and no WITH ORDINALITY: use such a series, and filter it",
            Span::empty(),
        )?;
    }
    Ok(plan)
}

/// Whether the plan has a growing series, and is therefore unbounded.
pub fn has_clock_series(plan: &Plan) -> bool {
    plan.nodes().iter().any(
        |plan| matches!(&plan.node, Node::Unnest { collection, .. } if ClockSeries::of(collection).is_some()),
    )
}

/// Builds the cross join of `input` with the series. The last column of `schema` holds the series' elements.
fn cross_join_series(input: PlanRef, series: ScalarExpr, schema: Schema) -> Plan {
    let element = schema[input.schema.len()..].to_vec();
    let one_row = Plan { node: Node::Values { rows: vec![Vec::new()] }, schema: Vec::new() };
    let node = Node::Unnest {
        input: PlanRef::new(one_row),
        collection: series,
        outer: false,
        with_ordinality: false,
    };
    let elements = PlanRef::new(Plan { node, schema: element.clone() });
    let elements = Plan { node: Node::Shared { input: elements }, schema: element };
    if matches!(&input.node, Node::Values { rows } if rows.len() == 1 && input.schema.is_empty()) {
        return elements;
    }

    let node = Node::Join {
        left: input,
        right: PlanRef::new(elements),
        kind: JoinKind::Inner,
        condition: Vec::new(),
        ttl: [None; 2],
        build: None,
        algorithm: JoinAlgorithm::Streaming,
    };
    Plan { node, schema }
}
