//! Gives each volatile node, which calls a function such as `RAND`, exactly one evaluation.
//!
//! A job builds one operator for each digest. So two things must hold:
//!
//! - Nodes that were written separately have different digests. The binder [labels](label_calls) their calls.
//! - The copies of one node retain the same digest. [`share_copies`] puts a [`Node::Shared`] between the node
//!   and its consumers, so that no rule adapts it to only one of them.

use std::collections::HashMap;

use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::expr::call_site::{CallSite, has_label, lacks_label, with_default_owner};

use super::columns::ColumnUse;
use super::dag::Rewrites;
use super::digest::{digest, input_digest};
use super::{Node, Plan, PlanRef};

/// Whether the top node has a labelled call.
pub(crate) fn is_volatile(plan: &Plan) -> bool {
    plan.node.expressions().into_iter().any(has_label)
}

/// Whether any node of the plan has a labelled call.
pub(crate) fn contains_volatile(plan: &Plan) -> bool {
    #[derive(Clone)]
    struct ContainsVolatile(bool);

    let of_input = |input: &PlanRef| input.property(|input| ContainsVolatile(contains_volatile(input))).0;
    is_volatile(plan) || plan.input_refs().into_iter().any(of_input)
}

/// Whether the top node shares a volatile subplan between its consumers.
pub fn is_shared_volatile(plan: &Plan) -> bool {
    matches!(plan.node, Node::Shared { .. }) && contains_volatile(plan)
}

/// Whether any node of the plan has a volatile call without a label.
pub(crate) fn has_unlabelled_calls(plan: &Plan) -> bool {
    #[derive(Clone)]
    struct HasUnlabelledCalls(bool);

    let of_input =
        |input: &PlanRef| input.property(|input| HasUnlabelledCalls(has_unlabelled_calls(input))).0;
    plan.node.expressions().into_iter().any(lacks_label) || plan.input_refs().into_iter().any(of_input)
}

/// Labels the volatile calls that have no label yet.
pub(crate) fn label_calls(plan: Plan, site: CallSite<'_>) -> Plan {
    map_expressions(plan, has_unlabelled_calls, &|expr| site.label(expr), &mut Rewrites::default())
}

/// Makes the labels of a job's statements distinct, since each statement is bound alone. The labels of views
/// and tables stay equal.
pub(crate) fn separate_statements(plans: &mut [Plan]) {
    for (number, plan) in plans.iter_mut().enumerate().skip(1) {
        let relabel = |expr: &ScalarExpr| with_default_owner(expr, &number.to_string());
        plan.replace(|plan| map_expressions(plan, contains_volatile, &relabel, &mut Rewrites::default()));
    }
}

/// Applies `change` to the expressions of the subplans that satisfy `is_affected`.
fn map_expressions(
    mut plan: Plan,
    is_affected: fn(&Plan) -> bool,
    change: &dyn Fn(&ScalarExpr) -> ScalarExpr,
    rewrites: &mut Rewrites<PlanRef>,
) -> Plan {
    if !is_affected(&plan) {
        return plan;
    }

    for column_use in plan.node.column_uses() {
        if let ColumnUse::Expression(expr) = column_use {
            *expr = change(expr);
        }
    }
    plan.map_input_refs(&mut |input| {
        rewrites
            .of(input, |input, rewrites| PlanRef::new(map_expressions(input, is_affected, change, rewrites)))
    })
}

/// Wraps each volatile node that a job reads more than once in a [`Node::Shared`].
pub(crate) fn share_copies(plans: &mut [Plan]) {
    let read_counts = count_reads(plans);
    let mut rewrites = Rewrites::default();
    for plan in plans {
        plan.replace(|plan| share(plan, &read_counts, &mut rewrites));
    }
}

/// Counts the reads of the subplans that contain a volatile node, by digest. A count is exact up to two.
fn count_reads(plans: &[Plan]) -> HashMap<String, usize> {
    let mut counts: HashMap<String, usize> = HashMap::new();
    let roots = plans.iter().filter(|plan| contains_volatile(plan));
    let mut pending: Vec<(String, &Plan)> = roots.map(|plan| (digest(plan), plan)).collect();
    while let Some((digest, plan)) = pending.pop() {
        let count = counts.entry(digest).or_default();
        *count += 1;

        // The optimizer may copy any other node for each consumer, and each copy reads the inputs.
        let is_evaluated_once = is_volatile(plan) || is_shared_volatile(plan);
        if *count == 1 || (*count == 2 && !is_evaluated_once) {
            let inputs = plan.input_refs().into_iter().filter(|input| contains_volatile(input));
            pending.extend(inputs.map(|input| (input_digest(input), &**input)));
        }
    }
    counts
}

fn share(plan: Plan, read_counts: &HashMap<String, usize>, rewrites: &mut Rewrites<PlanRef>) -> Plan {
    if !contains_volatile(&plan) {
        return plan;
    }

    let has_copies = is_volatile(&plan) && read_counts[&digest(&plan)] > 1;
    let plan = plan.map_input_refs(&mut |input| {
        rewrites.of(input, |input, rewrites| PlanRef::new(share(input, read_counts, rewrites)))
    });
    if !has_copies {
        return plan;
    }
    Plan { schema: plan.schema.clone(), node: Node::Shared { input: PlanRef::new(plan) } }
}
