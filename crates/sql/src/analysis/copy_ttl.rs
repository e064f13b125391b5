//! Keeps a state TTL from dropping the deletes of a copy: a query without state of its own, into a keyed sink.
//!
//! A `ChangelogNormalize` operator needs a key's stored row to retract it. If the key alone finds the row in
//! the sink, the operator forwards the deletes of expired keys. Otherwise its rows do not expire.

use std::collections::HashMap;

use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::expr::live_config::documents;
use streamkeeper_sql_planner::plan::digest::digest;
use streamkeeper_sql_planner::plan::sink::SinkPlan;
use streamkeeper_sql_planner::plan::{Node, Plan};

use super::delivery::{Delivery, SinkKind};

/// What a copy needs from its source in order to delete a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeleteNeeds {
    Key,
    OldRow,
}

/// The needs of each scan that a keyed sink copies, by the scan's digest. `logs_old_rows` tests whether a
/// sink's undo log stores the values of retractions.
pub(crate) fn copied_scans(
    sinks: &[(SinkPlan, Delivery)],
    is_shared: &dyn Fn(&Plan) -> bool,
    logs_old_rows: &dyn Fn(&SinkPlan, &Delivery) -> bool,
) -> HashMap<String, DeleteNeeds> {
    let mut scans = HashMap::new();
    for (sink, delivery) in sinks {
        if matches!(delivery.kind, SinkKind::InsertOnly | SinkKind::Changelog) {
            continue;
        }

        // The sink also reads the columns that partition it, and checks those that are NOT NULL.
        let mut read_columns = [delivery.key.as_slice(), &sink.table.partition_keys].concat();
        let columns = sink.table.physical.iter().enumerate();
        read_columns.extend(columns.filter(|(_, field)| !field.data_type.nullable).map(|(at, _)| at));

        let needs_only_key = delivery.kind == SinkKind::Upsert
            && delivery.materializer.is_none()
            && sink.table.jar.is_none()
            && !logs_old_rows(sink, delivery)
            && passes_key_only_deletes(&sink.plan, &read_columns, is_shared);
        add_scans(
            &sink.plan,
            if needs_only_key { DeleteNeeds::Key } else { DeleteNeeds::OldRow },
            &mut scans,
        );
    }
    scans
}

fn add_scans(plan: &Plan, needs: DeleteNeeds, scans: &mut HashMap<String, DeleteNeeds>) {
    // Record the other nodes too, so that a shared subplan is visited once.
    if scans.insert(digest(plan), needs).is_some() {
        return;
    }
    match &plan.node {
        Node::Calc { input, .. }
        | Node::ExactRetractions { input, .. }
        | Node::LookupJoin { input, .. }
        | Node::Unnest { input, .. }
        | Node::Shared { input } => add_scans(input, needs, scans),
        Node::Union { inputs } => inputs.iter().for_each(|input| add_scans(input, needs, scans)),
        _ => {}
    }
}

/// Whether a delete that has only the source's key passes through `plan`, with the right values in `columns`.
fn passes_key_only_deletes(plan: &Plan, columns: &[usize], is_shared: &dyn Fn(&Plan) -> bool) -> bool {
    if is_shared(plan) {
        return false;
    }
    match &plan.node {
        Node::Scan { table, columns: scanned } => {
            columns.iter().all(|column| table.primary_key.contains(&scanned[*column]))
        }
        Node::Calc { input, filter, projection } => {
            let outputs = columns.iter().map(|column| &projection[*column]);
            let fallible = projection.iter().filter(|output| can_fail_on_null(output));
            let read: Vec<usize> =
                outputs.chain(fallible).chain(filter).flat_map(ScalarExpr::columns).collect();
            let reads_config = projection.iter().chain(filter).any(|expr| !documents(expr).is_empty());
            !reads_config && passes_key_only_deletes(input, &read, is_shared)
        }
        _ => false,
    }
}

fn can_fail_on_null(expr: &ScalarExpr) -> bool {
    match expr {
        ScalarExpr::Cast { input, .. } if matches!(**input, ScalarExpr::Column { .. }) => false,
        _ => expr.can_fail(),
    }
}
