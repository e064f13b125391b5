//! Changelog mode inference: determines which relations update or delete rows that they have emitted.

use streamkeeper_sql_expr::spec::{Bound, Frame, JoinKind, SortKey};

use super::join::is_assertion;
use super::{JoinAlgorithm, Node, Plan, PlanRef};

/// Whether the relation's stream has a row-kind column.
pub fn is_changelog(plan: &Plan) -> bool {
    match &plan.node {
        Node::Scan { table, .. } => table.is_changelog(),
        Node::Aggregate { input, calls, .. } => !calls.is_empty() || input_is_changelog(input),
        Node::Join { algorithm: JoinAlgorithm::Hash, .. } => false,
        Node::Join { left, right, kind, condition, .. } if is_assertion(*kind, condition) => {
            input_is_changelog(left) || input_is_changelog(right)
        }
        Node::Join { left, right, kind, .. } => {
            let inner = matches!(kind, JoinKind::Inner | JoinKind::Semi);
            (!inner && !crate::plan::join::is_append_join(plan))
                || input_is_changelog(left)
                || input_is_changelog(right)
        }
        Node::Deduplicate { first, .. } => !first,
        Node::Over { input, order, frame, .. } => !is_timed(input, order, *frame),
        // With no sort keys, rows rank in order of arrival, so a later row never displaces an earlier one.
        Node::Rank { input, order, newest_first, .. } => {
            !order.is_empty() || *newest_first || input_is_changelog(input)
        }
        Node::WindowAggregate { window, .. } => window.firing.is_some(),
        Node::Sort { .. } => false,
        Node::TemporalFilter { .. } | Node::MultiJoin { .. } => true,
        Node::ChangeCodes { read, codes, .. } => read.is_some() && codes.iter().any(|(_, kind)| *kind != 0),
        // Each left row is joined once, and retains its row kind.
        Node::TemporalJoin { left, .. } => input_is_changelog(left),
        _ => plan.input_refs().into_iter().any(input_is_changelog),
    }
}

fn input_is_changelog(input: &PlanRef) -> bool {
    #[derive(Clone)]
    struct IsChangelog(bool);

    input.property(|input| IsChangelog(is_changelog(input))).0
}

/// The row kinds of a stream, apart from inserts. It is displayed in Flink's notation, such as `I,UB,UA`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChangelogMode {
    update_before: bool,
    update_after: bool,
    delete: bool,
}

impl ChangelogMode {
    pub const INSERT_ONLY: Self = Self { update_before: false, update_after: false, delete: false };
    pub const UPSERT: Self = Self { update_before: false, update_after: true, delete: true };
    pub const ALL: Self = Self { update_before: true, update_after: true, delete: true };

    /// The mode of a relation. `needs_before` is whether the consumer needs UPDATE_BEFORE rows.
    pub fn of(plan: &Plan, needs_before: bool) -> Self {
        let (update_after, delete) = updates_and_deletes(plan);
        let update_before = update_after && (needs_before || matches!(plan.node, Node::Scan { .. }));
        Self { update_before, update_after, delete }
    }

    /// The row kinds that either stream has.
    #[must_use]
    pub fn union(self, other: Self) -> Self {
        Self {
            update_before: self.update_before || other.update_before,
            update_after: self.update_after || other.update_after,
            delete: self.delete || other.delete,
        }
    }
}

impl std::fmt::Display for ChangelogMode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("I")?;
        for (is_emitted, kind) in
            [(self.update_before, ",UB"), (self.update_after, ",UA"), (self.delete, ",D")]
        {
            if is_emitted {
                f.write_str(kind)?;
            }
        }
        Ok(())
    }
}

fn updates_and_deletes(plan: &Plan) -> (bool, bool) {
    #[derive(Clone)]
    struct UpdatesAndDeletes((bool, bool));

    if !is_changelog(plan) {
        return (false, false);
    }
    let of_input = |input: &PlanRef| input.property(|input| UpdatesAndDeletes(updates_and_deletes(input))).0;
    let inputs = plan.input_refs().into_iter().map(of_input);
    let (updates, deletes) =
        inputs.fold((false, false), |(u, d), (update, delete)| (u || update, d || delete));
    match &plan.node {
        Node::Aggregate { calls, .. } => (!calls.is_empty() || updates, deletes),
        Node::Deduplicate { input, .. } => (true, is_changelog(input)),
        Node::Over { .. } | Node::WindowAggregate { .. } => (true, deletes),
        Node::Join { kind: JoinKind::Inner | JoinKind::Semi, .. } | Node::Calc { filter: None, .. } => {
            (updates, deletes)
        }
        Node::Scan { .. }
        | Node::Rank { .. }
        | Node::Join { .. }
        | Node::MultiJoin { .. }
        | Node::ChangeCodes { .. } => (true, true),
        Node::TemporalFilter { .. } => (false, true),
        // A filter can drop the new row of an update, which turns it into a delete.
        Node::Calc { .. } | Node::LookupJoin { .. } => (updates, true),
        _ => (updates, deletes),
    }
}

/// Whether the inputs of `plan` must emit UPDATE_BEFORE rows. `before` is whether `plan` itself must.
pub fn needs_before(plan: &Plan, before: bool) -> bool {
    match &plan.node {
        Node::Calc { filter, .. } => before || filter.is_some(),
        Node::Union { .. } | Node::Unnest { .. } | Node::TemporalJoin { .. } | Node::WindowTvf { .. } => {
            before
        }
        _ => true,
    }
}

/// Whether the results of an OVER window become final as time advances. That requires an ascending order by a
/// time attribute, and a frame with a bounded end.
pub fn is_timed(input: &Plan, order: &[SortKey], frame: Frame) -> bool {
    let is_time = |key: &SortKey| input.schema[key.column].rowtime || input.schema[key.column].proctime;
    order.first().is_some_and(|key| is_time(key) && !key.descending) && frame.end != Bound::Unbounded
}

/// The node that error messages name as the source of the plan's updates. This is the nearest stateful node
/// that emits a changelog. If there is none, it is the node at which the changelog starts.
pub fn update_producer(plan: &Plan) -> &Plan {
    match plan.inputs().into_iter().find(|input| is_changelog(input)) {
        Some(input)
            if !matches!(
                plan.node,
                Node::Aggregate { .. }
                    | Node::WindowAggregate { .. }
                    | Node::Join { .. }
                    | Node::MultiJoin { .. }
                    | Node::Deduplicate { .. }
                    | Node::Rank { .. }
                    | Node::Over { .. }
                    | Node::ChangeCodes { .. }
            ) =>
        {
            update_producer(input)
        }
        _ => plan,
    }
}

/// The kinds of change that an [`update_producer`] emits, worded as in Flink's error messages.
pub fn changes_of(producer: &Plan) -> &'static str {
    match producer.node {
        Node::Join { .. } | Node::MultiJoin { .. } | Node::Scan { .. } => "update and delete changes",
        _ => "update changes",
    }
}
