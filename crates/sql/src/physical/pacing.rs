//! Decides which operators are [paced](streamkeeper_dataflow::pacing): those that call user code or an external
//! system, and those that multiply rows, which would otherwise flood the queue of a slow operator.
//!
//! Invariant: no operator whose state depends on the watermark is paced, so its subtasks agree on the watermark
//! at each checkpoint.

use streamkeeper_dataflow::config::parse_duration;
use streamkeeper_dataflow::pacing::PacedOperator;

use super::digest::fields_text;
use super::{Builder, fingerprint};
use crate::expr::ScalarExpr;
use crate::expr::live_config::documents;
use crate::plan::changelog::is_changelog;
use crate::plan::describe::describe;
use crate::plan::features::Feature;
use crate::plan::sink::SinkPlan;
use crate::plan::{Node, Plan, Table, fields};

/// The maximum rows per slice of an input batch for a paced lookup or sink, whose calls have a high fixed
/// cost.
const MAX_REQUEST_ROWS: usize = 4096;

/// The minimum rows per slice of an input batch for a paced operator that cancels opposite changes within a
/// batch.
const MIN_NETTED_ROWS: usize = 32;

fn calls_udf(expr: &ScalarExpr) -> bool {
    matches!(expr, ScalarExpr::User { .. }) || expr.children().iter().any(calls_udf)
}

/// Whether lookups in the table, or writes to it, wait for an external server that processes each row.
fn is_remote(table: &Table) -> bool {
    table.capabilities().is_remote
}

fn scans_any(plan: &Plan, predicate: fn(&Table) -> bool) -> bool {
    super::sort::tables(plan).into_iter().any(predicate)
}

/// Whether the table's source aligns its barriers with transactions. Each barrier then marks a consistent
/// state, which the job's checkpoints must reflect.
fn aligns_transactions(table: &Table) -> bool {
    let delay = table.options.get("scan.transaction.max-checkpoint-delay");
    table.is_materialized()
        || delay.is_some_and(|delay| parse_duration(delay).is_ok_and(|delay| !delay.is_zero()))
}

/// A fingerprint of the operator's identity, and of the columns and changelog mode of its inputs.
fn input_type(operator: &str, inputs: &[&Plan]) -> String {
    let columns = inputs.iter().map(|input| (fields_text(&fields(&input.schema)), is_changelog(input)));
    let columns: Vec<String> =
        columns.map(|(fields, has_changes)| format!("{fields} {has_changes}")).collect();
    fingerprint(&format!("{operator}\n{}", columns.join("\n")))
}

impl Builder<'_> {
    /// Decides whether to pace the operator `uid`, which is of this `kind` and implements `plan` or a part of
    /// it.
    pub(super) fn pace_operator(&mut self, uid: &str, plan: &Plan, kind: &str) {
        let mut operator = PacedOperator::default();
        let mut is_plain_calc = false;
        let may_be_slow = match (&plan.node, kind) {
            (Node::Calc { filter, projection, .. }, "Calc") => {
                is_plain_calc = projection.iter().chain(filter).all(|expr| documents(expr).is_empty());
                self.pacing.config_readers += usize::from(!is_plain_calc);
                projection.iter().chain(filter).any(calls_udf)
            }
            (Node::Unnest { collection, .. }, "Correlate") => calls_udf(collection),
            (Node::Predict { .. }, "MLPredict") => true,
            (Node::LookupJoin { table, condition, .. }, "LookupJoin") => {
                operator.max_rows = MAX_REQUEST_ROWS;
                scans_any(table, is_remote) || condition.iter().any(calls_udf)
            }
            (Node::Join { condition, .. }, "Join") => condition.iter().any(calls_udf),
            (Node::MultiJoin { .. }, "MultiJoin") => false,
            (Node::Aggregate { calls, .. }, "GroupAggregate")
                if calls.iter().any(|call| call.of_user.is_some() && call.built_in().is_none()) =>
            {
                true
            }
            _ => return,
        };
        self.pacing.may_be_slow |= may_be_slow;

        let is_stateful =
            matches!(plan.node, Node::Join { .. } | Node::MultiJoin { .. } | Node::Aggregate { .. });
        match (is_stateful, is_changelog(plan)) {
            (true, true) => operator.min_rows = MIN_NETTED_ROWS,
            (false, false) => self.pacing.order_insensitive.extend([uid.to_owned()]),
            _ => {}
        }
        if kind == "Calc" && !may_be_slow && self.config.pacing.is_unaligned != Some(true) {
            return;
        }

        // Identify an operator other than a plain Calc by its full description, because it can have
        // additional input columns, such as computed keys.
        let identity = if is_plain_calc { kind.to_owned() } else { describe(plan) };
        operator.input_type = input_type(&identity, &plan.inputs());
        self.pacing.operators.insert(uid.to_owned(), operator);
    }

    /// Decides whether to pace the operator `uid`, which computes the `keys` of a join's `input`.
    pub(super) fn pace_join_keys(&mut self, uid: &str, input: &Plan, keys: &[ScalarExpr]) {
        if keys.iter().any(calls_udf) {
            let operator =
                PacedOperator { input_type: input_type("JoinKeys", &[input]), ..PacedOperator::default() };
            self.pacing.may_be_slow = true;
            self.pacing.operators.insert(uid.to_owned(), operator);
        }
    }

    /// Decides whether to pace the operator `uid`, which writes to `sink`. `has_changes` is set if the rows
    /// have a row kind.
    pub(super) fn pace_sink(&mut self, uid: &str, sink: &SinkPlan, has_changes: bool) {
        let table = &sink.table;
        let is_unordered = table.capabilities().ignores_insert_order;
        if is_unordered && !has_changes && table.primary_key.is_empty() {
            self.pacing.order_insensitive.insert(uid.to_owned());
        }

        if is_remote(table) {
            let input_type = input_type(&format!("{} {has_changes}", table.name()), &[&sink.plan]);
            let operator =
                PacedOperator { min_rows: MIN_NETTED_ROWS, max_rows: MAX_REQUEST_ROWS, input_type };
            self.pacing.may_be_slow = true;
            self.pacing.operators.insert(uid.to_owned(), operator);
        }
    }

    /// Stores the pacing decisions in the graph. Call it after all `plans` have been added to the graph.
    pub(super) fn finish_pacing<'p>(&mut self, mut plans: impl Iterator<Item = &'p Plan>) {
        let mut pacing = std::mem::take(&mut self.pacing);
        pacing.settings = self.config.pacing;
        pacing.requires_alignment |= !self.config.features.has(Feature::UnalignedCheckpoints)
            || self.config.resnapshot
            || plans.any(|plan| scans_any(plan, aligns_transactions));

        let uids = self.graph.vertices.iter().flat_map(|vertex| &vertex.operators);
        pacing.planned.extend(uids.filter(|uid| !self.existing_uids.contains(*uid)).cloned());
        self.graph.set_pacing(pacing);
    }
}
