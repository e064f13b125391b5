//! Translates `GROUP BY` without windows to operators.

use std::time::Duration;

use streamkeeper_sql_expr::spec::{AggregateCall, GroupAggregateSpec};
use streamkeeper_sql_operators::aggregate::{EXACT_ORIGIN_PREFIX, sums_floats};
use streamkeeper_sql_operators::group_aggregate::{GroupAggregate, LocalGroupAggregate};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_planner::plan::Plan;
use streamkeeper_sql_planner::plan::changelog::{self, ChangelogMode};
use streamkeeper_sql_planner::plan::features::Feature;
use streamkeeper_sql_planner::plan::fields;
use streamkeeper_sql_planner::plan::legacy::PlanChange;

use super::Lowering;
use super::stream::Stream;
use crate::analysis::demand::{Demand, depends_on_order};
use crate::physical::kind::OperatorKind;
use crate::physical::meaning;
use crate::planner_config::AggregatePhases;

impl Lowering<'_> {
    /// Copies an operator's aggregate calls, and sets the `origin` of each call. The origin identifies the
    /// call's state, and selects the state's layout.
    pub(super) fn aggregate_calls(&self, input: &Plan, calls: &[AggregateCall]) -> Vec<AggregateCall> {
        let mut calls = meaning::with_origins(input, calls);
        if self.config.features.includes(PlanChange::ExactFloatSums) {
            for call in calls.iter_mut().filter(|call| sums_floats(call)) {
                call.origin.insert_str(0, EXACT_ORIGIN_PREFIX);
            }
        }
        calls
    }

    pub(super) fn aggregate(
        &mut self,
        plan: &Plan,
        input: &Plan,
        (keys, calls): (&[usize], &[AggregateCall]),
        ttl: Option<Duration>,
        need_before: bool,
    ) -> Result<Stream, SqlError> {
        let mut stream = self.build(input, true)?;
        let mut spec = GroupAggregateSpec {
            input: fields(&input.schema),
            keys: keys.to_vec(),
            aggregates: self.aggregate_calls(input, calls),
            input_changelog: changelog::is_changelog(input),
            emit_update_before: need_before,
            output: fields(&plan.schema),
            output_changelog: changelog::is_changelog(plan),
        };
        self.tolerate_failed_results(plan, &mut spec.aggregates, &mut spec.output);

        let ttl = self.config.ttl(ttl);
        let demand = self.mini_batch_demand(plan, &spec);
        let mini_batch = self.config.mini_batch == Some(true)
            || demand.is_some()
            || self.usage.of(plan).needs.amplifies_updates;
        // A failed attempt may have written an intermediate result to the sink. In the replay, the same
        // changes may cancel out within one batch. The unchanged result must then be emitted to overwrite the
        // intermediate one.
        let emits_unchanged =
            demand == Some(Demand::RewrittenRows) && !calls.iter().all(AggregateCall::is_monotonic);

        if mini_batch || calls.is_empty() {
            stream = self.aggregate_locally(plan, stream, &spec, false);
        }

        let node = self.operator_node(plan, OperatorKind::GroupAggregate, move |settings| {
            let operator =
                GroupAggregate::new(spec.clone()).with_ttl(settings.ttl()).with_mini_batch(mini_batch);
            Box::new(operator.with_unchanged_results(emits_unchanged))
        });
        let node = self.screen_results(plan, node, need_before);
        let node = node.with_ttl(ttl).emitting(ChangelogMode::of(plan, need_before));
        Ok(self.distribute(plan, vec![stream], node))
    }

    /// The [`Demand`] of an aggregation's consumers, if they need not see every change. Mini-batch is then
    /// enabled automatically.
    fn mini_batch_demand(&self, plan: &Plan, spec: &GroupAggregateSpec) -> Option<Demand> {
        let is_automatic =
            self.config.mini_batch.is_none() && self.config.features.has(Feature::AutomaticMiniBatch);
        // A mini-batch applies its additions before its retractions, which can change order-dependent
        // results.
        let has_same_results = !spec.input_changelog || !spec.aggregates.iter().any(depends_on_order);
        if !is_automatic || !has_same_results || !spec.output_changelog {
            return None;
        }
        Some(self.usage.of(plan).needs.demand).filter(|demand| *demand < Demand::Changes)
    }

    /// Appends the local phase of an aggregation, if it can have one. The local phase does not affect the
    /// aggregation's uid or state, so a checkpoint can be restored at any parallelism.
    fn aggregate_locally(
        &mut self,
        plan: &Plan,
        stream: Stream,
        spec: &GroupAggregateSpec,
        is_buffering: bool,
    ) -> Stream {
        let phases = self.config.aggregate_phases;
        let is_enabled =
            self.config.features.has(Feature::LocalAggregation) && phases != AggregatePhases::One;
        let is_shuffled = stream.parallelism > 1 && !self.is_partitioned_by(&stream, &spec.keys);
        if !is_enabled || !is_shuffled || !LocalGroupAggregate::supports(spec) {
            return stream;
        }

        let spec = spec.clone();
        let mut node = self.operator_node(plan, OperatorKind::LocalGroupAggregate, move |_| {
            let operator = LocalGroupAggregate::new(spec.clone()).with_buffering(is_buffering);
            Box::new(operator.with_bypass(phases == AggregatePhases::Auto))
        });
        // The keys stay at their positions in the input.
        node.columns.clear();
        self.chain(stream, node)
    }

    /// Plans an aggregation that emits each result once, at the end of the input.
    pub(super) fn batch_aggregate(
        &mut self,
        plan: &Plan,
        input: &Plan,
        keys: &[usize],
        calls: &[AggregateCall],
    ) -> Result<Stream, SqlError> {
        let stream = self.build(input, false)?;
        let mut spec = GroupAggregateSpec {
            input: fields(&input.schema),
            keys: keys.to_vec(),
            aggregates: self.aggregate_calls(input, calls),
            input_changelog: false,
            emit_update_before: false,
            output: fields(&plan.schema),
            output_changelog: false,
        };
        self.tolerate_failed_results(plan, &mut spec.aggregates, &mut spec.output);

        let stream = self.aggregate_locally(plan, stream, &spec, true);
        let node = self.operator_node(plan, OperatorKind::GroupAggregate, move |_| {
            Box::new(GroupAggregate::new(spec.clone()).at_end())
        });
        let node = self.screen_results(plan, node, false);
        Ok(self.distribute(plan, vec![stream], node.emitting(ChangelogMode::INSERT_ONLY)))
    }
}
