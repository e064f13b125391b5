//! Decides whether a replay from a checkpoint overwrites everything that the failed attempt wrote to an
//! upsert sink.
//!
//! That holds if the replay emits a change for every key that the failed attempt changed. It does not hold
//! where changes cancel within a batch, or where they depend on the order in which the rows of several inputs
//! or subtasks arrive.
//!
//! Invariant: any updating node that [`is_replay_safe`] does not list counts as unsafe.

use streamkeeper_sql_expr::spec::{AggregateCall, JoinKind};

use super::changelog::is_changelog;
use super::versions::unique_key;
use super::{Node, Plan, Table};

/// Whether a replay after a failure emits every `key` value that the failed attempt emitted. The analysis
/// assumes that mini-batch is disabled.
pub fn is_replay_safe(plan: &Plan, key: &[usize]) -> bool {
    if !is_changelog(plan) {
        return true;
    }

    let is_key_below = |end: usize| key.iter().all(|column| *column < end);
    match &plan.node {
        Node::Scan { table, .. } if table.resumes_without_old_rows() => {
            unique_key(plan).is_some_and(|primary_key| key.iter().all(|column| primary_key.contains(column)))
        }
        Node::Scan { table, .. } => replays_changes(table),
        Node::Calc { input, filter, projection } => {
            // Whether a row is emitted for a key depends on the filter's columns as well as on the key
            // columns.
            let deciding: Vec<_> = key.iter().map(|column| &projection[*column]).chain(filter).collect();
            let input_key: Vec<usize> = deciding.iter().flat_map(|expression| expression.columns()).collect();
            deciding.iter().all(|expression| expression.is_deterministic())
                && is_replay_safe(input, &input_key)
        }
        Node::Aggregate { input, keys, calls, .. } => {
            !is_changelog(input) && is_key_below(keys.len()) && changes_regardless_of_order(calls)
        }
        Node::Deduplicate { input, keys, .. } => {
            !is_changelog(input) && key.iter().all(|column| keys.contains(column))
        }
        Node::Rank { input, partition, .. } => {
            let is_position = |column: &usize| partition.contains(column) || *column == input.schema.len();
            !is_changelog(input) && key.iter().all(is_position)
        }
        Node::LookupJoin { input, kind: JoinKind::Left, .. } => {
            is_key_below(input.schema.len()) && is_replay_safe(input, key)
        }
        Node::ChangeCodes { input, .. } => !is_changelog(input),
        Node::Shared { input } => is_replay_safe(input, key),
        Node::Union { inputs } => inputs.iter().all(|input| is_replay_safe(input, key)),
        _ => false,
    }
}

/// Whether the table's source re-reads each change after a restore. A materialized table's does not, and the
/// behaviour of a registered stream is unknown.
fn replays_changes(table: &Table) -> bool {
    table.capabilities().replays_changes && !table.is_materialized() && table.stream.is_none()
}

/// Whether the order of inserts is irrelevant to whether they change a group's result. This matters because
/// an unchanged result is not emitted. A rounded average, for example, can change in one order and stay
/// constant in another.
fn changes_regardless_of_order(calls: &[AggregateCall]) -> bool {
    calls.iter().any(AggregateCall::counts_rows)
        || calls.iter().all(AggregateCall::changes_regardless_of_order)
}
