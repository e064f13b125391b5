//! Applies the policy for bad rows to the values that an operator cannot accept, such as a NULL event time.

use streamkeeper_sql_operators::input_screen::{InputScreen, ValueRule};
use streamkeeper_sql_planner::plan::changelog::is_changelog;
use streamkeeper_sql_planner::plan::join::{JoinStrategy, classify};
use streamkeeper_sql_planner::plan::{Node, Plan, WindowSource, fields};

use super::Lowering;
use crate::analysis::source_rows::source_rows;
use crate::physical::kind::OperatorKind;
use crate::physical::node::PhysicalNode;

/// The time column of each input, if an operator of this kind always needs it.
fn time_columns(plan: &Plan, kind: OperatorKind) -> Vec<usize> {
    use OperatorKind as K;

    match (&plan.node, kind) {
        (Node::Deduplicate { time, first: true, .. }, K::Deduplicate)
        | (
            Node::WindowAggregate { source: WindowSource::Time { column: time }, .. },
            K::WindowAggregate | K::LocalWindowAggregate,
        ) => vec![*time],
        (Node::Match { order, .. }, K::Match) => Vec::from_iter(order.first().map(|key| key.column)),
        (Node::TemporalJoin { left_time, right_time, .. }, K::TemporalJoin) => vec![*left_time, *right_time],
        (_, K::IntervalJoin) => match classify(plan).map(|join| join.strategy) {
            Some(JoinStrategy::Interval { left_time, right_time, .. }) => vec![left_time, right_time],
            _ => Vec::new(),
        },
        _ => Vec::new(),
    }
}

impl Lowering<'_> {
    /// Screens the times that the operator of `plan` always needs.
    pub(super) fn screen_event_times(&mut self, plan: &Plan, node: &mut PhysicalNode) {
        for (input, column) in time_columns(plan, node.kind).into_iter().enumerate() {
            self.screen_input(plan, node, input, vec![(column, ValueRule::EventTime)]);
        }
    }

    /// Turns the rows of an input that violate the `rules` into bad rows, if the job can skip rows. The operator
    /// otherwise fails on them itself.
    pub(super) fn screen_input(
        &mut self,
        plan: &Plan,
        node: &mut PhysicalNode,
        input: usize,
        mut rules: Vec<(usize, ValueRule)>,
    ) {
        if !self.config.may_have_skipped_rows() {
            return;
        }

        let inputs = plan.inputs();
        let rows = inputs[input];
        // The operator assigns a processing time itself.
        rules.retain(|(column, _)| !rows.schema[*column].proctime);

        // The operator's other bad rows are results or pairs, whose values have the lower indices.
        let width = plan.schema.len() + inputs.iter().map(|input| input.schema.len()).sum::<usize>();
        let first_traced_value = (input + 1) * width;
        if self.config.dead_letter_table.is_some() {
            let copies = (0..rows.schema.len()).zip(first_traced_value..).collect();
            self.source_rows.entry(node.uid.clone()).or_default().extend(source_rows(&[(rows, copies)], &[]));
        }

        let fields = fields(&rows.schema);
        node.input_screens.push(InputScreen {
            input,
            fields,
            is_changelog: is_changelog(rows),
            rules,
            first_traced_value,
        });
    }
}
