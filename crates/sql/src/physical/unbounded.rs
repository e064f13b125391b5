//! Translates `GROUP BY` without windows, and `UNNEST`, to operators.

use std::time::Duration;

use super::digest::digest;
use super::rank_limit::RankLimit;
use super::stream::Stream;
use super::{Builder, meaning};
use crate::error::SqlError;
use crate::expr::ScalarExpr;
use crate::operators::aggregate::{EXACT_ORIGIN_PREFIX, sums_floats};
use crate::operators::group_aggregate::GroupAggregate;
use crate::operators::rank::{Rank, RankSpec};
use crate::operators::unnest::Unnest;
use crate::plan::features::Feature;
use crate::plan::spec::{AggregateCall, GroupAggregateSpec, SortKey, UnnestSpec};
use crate::plan::{Plan, changelog, fields};

impl Builder<'_> {
    /// The calls of an operator, with the origins that identify their state and select its layout.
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
        let stream = self.build(input, true)?;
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
        let mini_batch = self.config.mini_batch || self.amplified_aggregations.contains(&digest(plan));
        let operator = move || GroupAggregate::new(spec.clone()).with_ttl(ttl).with_mini_batch(mini_batch);
        let node = self.node(plan, "GroupAggregate", move || Box::new(operator()));
        Ok(self.distribute(plan, vec![stream], node))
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
        let node =
            self.node(plan, "GroupAggregate", move || Box::new(GroupAggregate::new(spec.clone()).at_end()));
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
        let node = self.node(plan, "Rank", move || {
            Box::new(Rank::new(spec.clone()).with_limit_column(limit_column).with_ttl(ttl))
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
        let node = self.node(plan, "Correlate", move || {
            Box::new(
                Unnest::new(spec.clone())
                    .with_function(function.clone())
                    .with_failed_row_columns(failed_row_columns.clone()),
            )
        });
        Ok(self.chain(stream, node))
    }
}
