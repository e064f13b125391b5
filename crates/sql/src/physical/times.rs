//! Tracks where event-time attributes are lost: a regular join emits rows in arbitrary order, so watermarks
//! no longer apply to their timestamps.
//!
//! Invariant: no operator that waits for watermarks receives a time attribute that has passed through a
//! regular join.

use sqlparser::tokenizer::Span;

use crate::error::SqlError;
use crate::plan::dag::Rewrites;
use crate::plan::join::{JoinStrategy, classify};
use crate::plan::{Node, Plan, PlanRef};

/// Turns the time attributes that pass through a regular join into plain columns. Returns the plan, and for
/// each column whether it lost its attribute. With `holds_watermarks`, the attributes are preserved instead,
/// and watermarks are held back until the join's input ends.
///
/// # Errors
/// When a window or a versioned table depends on a lost attribute.
pub(super) fn materialize(plan: Plan, holds_watermarks: bool) -> Result<(Plan, Vec<bool>), SqlError> {
    let (plan, lost) = materialize_node(plan, holds_watermarks, &mut Rewrites::default())?;
    Ok((plan.into_plan(), lost))
}

type Materialized = Result<(PlanRef, Vec<bool>), SqlError>;

fn materialize_node(
    plan: Plan,
    holds_watermarks: bool,
    rewrites: &mut Rewrites<Materialized>,
) -> Materialized {
    let materialize_input = |input, rewrites: &mut _| materialize_node(input, holds_watermarks, rewrites);
    let mut lost_in_inputs = Vec::new();
    let mut first_error = None;
    let mut plan = plan.map_input_refs(&mut |input| match rewrites.of(input, materialize_input) {
        Ok((input, lost)) => {
            lost_in_inputs.extend(lost);
            input
        }
        Err(error) => {
            first_error.get_or_insert(error);
            PlanRef::new(Plan::placeholder())
        }
    });
    if let Some(error) = first_error {
        return Err(error);
    }

    let is_lost = |column: usize| lost_in_inputs.get(column).copied().unwrap_or(false);
    if plan.node.waits_for().is_some_and(is_lost) {
        return Err(SqlError::validation(
            "A regular join of unbounded inputs does not preserve event-time (rowtime) attributes: \
             apply windows before the join, or use an interval join",
            Span::empty(),
        ));
    }

    let is_regular = classify(&plan).is_some_and(|join| join.strategy == JoinStrategy::Regular);
    let columns = plan.schema.iter().zip(plan.origins());
    let lost: Vec<bool> = columns
        .map(|(column, origins)| (is_regular && column.is_event_time()) || origins.into_iter().any(is_lost))
        .collect();
    if holds_watermarks && is_regular && lost.contains(&true) {
        let schema = plan.schema.clone();
        let none = vec![false; lost.len()];
        let node = Node::Sort { input: PlanRef::new(plan), order: Vec::new(), offset: 0, fetch: None };
        return Ok((PlanRef::new(Plan { node, schema }), none));
    }

    for (column, lost) in plan.schema.iter_mut().zip(&lost) {
        column.rowtime &= !lost;
        column.grouped_time &= !lost;
    }
    Ok((PlanRef::new(plan), lost))
}
