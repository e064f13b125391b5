//! Tracks where event-time attributes are lost: a regular join emits rows in arbitrary order, so watermarks
//! no longer apply to their timestamps.
//!
//! Invariant: no operator that waits for watermarks receives a time attribute that has passed through a
//! regular join.

use sqlparser::tokenizer::Span;

use crate::error::SqlError;
use crate::plan::join::{JoinStrategy, classify};
use crate::plan::{Node, Plan};

/// The plan with the times of regular joins as plain columns, and which of its columns these are. `waits`: they stay event times instead, and
/// no watermark goes on before the rows of the join have ended.
///
/// # Errors
/// When windows, or the versions of a table, are made by such a time.
pub(super) fn materialize(plan: Plan, waits: bool) -> Result<(Plan, Vec<bool>), SqlError> {
    let (mut inputs, mut failed) = (Vec::new(), None);
    let mut plan = plan.map_inputs(&mut |input| match materialize(input, waits) {
        Ok((input, lost)) => {
            inputs.extend(lost);
            input
        }
        Err(error) => {
            failed.get_or_insert(error);
            Plan { node: Node::Values { rows: Vec::new() }, schema: Vec::new() }
        }
    });
    if let Some(error) = failed {
        return Err(error);
    }
    let is_lost = |column: usize| inputs.get(column).copied().unwrap_or(false);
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
    if waits && is_regular && lost.contains(&true) {
        let (schema, none) = (plan.schema.clone(), vec![false; lost.len()]);
        let node = Node::Sort { input: Box::new(plan), order: Vec::new(), offset: 0, fetch: None };
        return Ok((Plan { node, schema }, none));
    }
    for (column, lost) in plan.schema.iter_mut().zip(&lost) {
        column.rowtime &= !lost;
        column.grouped_time &= !lost;
    }
    Ok((plan, lost))
}
