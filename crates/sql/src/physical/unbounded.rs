//! Translates `GROUP BY` without windows, and `UNNEST`, to operators.

use std::time::Duration;

use super::demand::{Demand, depends_on_order};
use super::digest::digest;
use super::rank_limit::RankLimit;
use super::stream::Stream;
use super::{Builder, meaning};
use crate::error::SqlError;
use crate::expr::ScalarExpr;
use crate::operators::aggregate::{EXACT_ORIGIN_PREFIX, sums_floats};
use crate::operators::group_aggregate::{GroupAggregate, LocalGroupAggregate};
use crate::operators::rank::{Rank, RankSpec};
use crate::operators::unnest::Unnest;
use crate::plan::features::Feature;
use crate::plan::spec::{AggregateCall, GroupAggregateSpec, SortKey, UnnestSpec};
use crate::plan::{Plan, changelog, fields};

/// `table.optimizer.agg-phase-strategy`: whether an aggregation has a local phase before its shuffle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AggregatePhases {
    /// A local phase is added where possible, and bypassed at run time while it removes few rows.
    Auto,
    One,
    /// A local phase is added where possible, and never bypassed.
    Two,
}

impl Builder<'_> {
    /// Copies an operator's aggregate calls, and sets the `origin` of each call. The origin identifies the
    /// call's state, and selects the state's layout.
    pub(super) fn aggregate_calls(&self, input: &Plan, calls: &[AggregateCall]) -> Vec<AggregateCall> {
        let mut calls = meaning::with_origins(input, calls);
        if self.config.features.has(Feature::ExactFloatSums) {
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
        let spec = GroupAggregateSpec {
            input: fields(&input.schema),
            keys: keys.to_vec(),
            aggregates: self.aggregate_calls(input, calls),
            input_changelog: changelog::is_changelog(input),
            emit_update_before: need_before,
            output: fields(&plan.schema),
            output_changelog: changelog::is_changelog(plan),
        };

        let ttl = self.config.ttl(ttl);
        let demand = self.mini_batch_demand(plan, &spec);
        let mini_batch = self.config.mini_batch == Some(true)
            || demand.is_some()
            || self.amplified_aggregations.contains(&digest(plan));
        // A failed attempt may have written an intermediate result to the sink. In the replay, the same
        // changes may cancel out within one batch. The unchanged result must then be emitted to overwrite the
        // intermediate one.
        let emits_unchanged =
            demand == Some(Demand::RewrittenRows) && !calls.iter().all(AggregateCall::is_monotonic);

        if mini_batch || calls.is_empty() {
            stream = self.aggregate_locally(plan, stream, &spec, false);
        }

        let node = self.operator_node(plan, "GroupAggregate", move || {
            let operator = GroupAggregate::new(spec.clone()).with_ttl(ttl).with_mini_batch(mini_batch);
            Box::new(operator.with_unchanged_results(emits_unchanged))
        });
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
        Some(self.demands.on(plan)).filter(|demand| *demand < Demand::Changes)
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
        if !is_enabled || stream.parallelism == 1 || !LocalGroupAggregate::supports(spec) {
            return stream;
        }

        let spec = spec.clone();
        let node = self.operator_node(plan, "LocalGroupAggregate", move || {
            let operator = LocalGroupAggregate::new(spec.clone()).with_buffering(is_buffering);
            Box::new(operator.with_bypass(phases == AggregatePhases::Auto))
        });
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
        let spec = GroupAggregateSpec {
            input: fields(&input.schema),
            keys: keys.to_vec(),
            aggregates: self.aggregate_calls(input, calls),
            input_changelog: false,
            emit_update_before: false,
            output: fields(&plan.schema),
            output_changelog: false,
        };

        let stream = self.aggregate_locally(plan, stream, &spec, true);
        let node = self.operator_node(plan, "GroupAggregate", move || {
            Box::new(GroupAggregate::new(spec.clone()).at_end())
        });
        Ok(self.distribute(plan, vec![stream], node))
    }

    /// Plans a Top-N. `newest_first` breaks ties in favour of the newest row, and `output_rank` appends the
    /// rank as a column.
    pub(super) fn rank(
        &mut self,
        plan: &Plan,
        input: &Plan,
        (partition, order, newest_first): (&[usize], &[SortKey], bool),
        (rank_start, rank_end, output_rank): (u64, u64, bool),
        need_before: bool,
    ) -> Result<Stream, SqlError> {
        let limit_column = match self.rank_limit.take() {
            Some(RankLimit::Column(column)) => Some(column),
            _ => None,
        };

        let stream = self.build(input, true)?;
        let spec = RankSpec {
            input: fields(&input.schema),
            partition: partition.to_vec(),
            order: order.to_vec(),
            newest_first,
            rank_start,
            rank_end,
            output_rank,
            input_changelog: changelog::is_changelog(input),
            emit_update_before: need_before,
            output: fields(&plan.schema),
            output_changelog: changelog::is_changelog(plan),
        };

        let ttl = self.config.ttl(None);
        let mini_batch = self.config.mini_batch == Some(true);
        let node = self.operator_node(plan, "Rank", move || {
            let operator = Rank::new(spec.clone()).with_limit_column(limit_column).with_ttl(ttl);
            Box::new(operator.with_mini_batch(mini_batch))
        });
        Ok(self.distribute(plan, vec![stream], node))
    }

    pub(super) fn unnest(
        &mut self,
        plan: &Plan,
        input: &Plan,
        collection: &ScalarExpr,
        outer: bool,
        with_ordinality: bool,
        need_before: bool,
    ) -> Result<Stream, SqlError> {
        let stream = self.build(input, need_before)?;
        let spec = UnnestSpec {
            input: fields(&input.schema),
            collection: self.compile(collection)?,
            outer,
            with_ordinality,
            output: fields(&plan.schema),
            changelog: changelog::is_changelog(input),
        };

        let function = match collection {
            ScalarExpr::User { function, .. } => Some(function.clone()),
            _ => None,
        };
        let failed_row_columns = (need_before && function.is_none()).then(|| collection.columns());
        let node = self.operator_node(plan, "Correlate", move || {
            Box::new(
                Unnest::new(spec.clone())
                    .with_function(function.clone())
                    .with_failed_row_columns(failed_row_columns.clone()),
            )
        });
        Ok(self.chain(stream, node))
    }
}
