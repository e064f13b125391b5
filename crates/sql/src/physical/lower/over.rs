//! Translates OVER aggregations. A window in ascending time order never updates its results; unsupported frames
//! and functions in such a window are rejected with Flink's messages.

use sqlparser::tokenizer::Span;
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_sql_expr::spec::{AggregateCall, ExtendedFrame, Frame, SortKey};
use streamkeeper_sql_operators::input_screen::ValueRule;
use streamkeeper_sql_operators::over::sorted::SortedOver;
use streamkeeper_sql_operators::over::timed::TimedOver;
use streamkeeper_sql_operators::over::unused::UnusedOver;
use streamkeeper_sql_operators::over::whole::BatchOver;
use streamkeeper_sql_operators::over::{OverSpec, has_bounded_reach};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_planner::plan::Plan;
use streamkeeper_sql_planner::plan::changelog::{self, ChangelogMode};
use streamkeeper_sql_planner::plan::describe::describe;
use streamkeeper_sql_planner::plan::fields;
use streamkeeper_sql_planner::plan::legacy::PlanChange;

use super::Lowering;
use super::operators::reject_updating_input;
use super::stream::Stream;
use crate::analysis::over::{depends_on_ties, incremental_order, is_standard_when_running, running_order};
use crate::analysis::rank_limit::RankLimit;
use crate::physical::kind::{Lateness, OperatorKind};

impl Lowering<'_> {
    /// Plans a streaming OVER aggregation. `frame_scale` is the scale of the frame's offsets.
    pub(super) fn over(
        &mut self,
        plan: &Plan,
        input: &Plan,
        (partition, order, frame, frame_scale): (&[usize], &[SortKey], Frame, u8),
        extended_frame: Option<ExtendedFrame>,
        calls: &[AggregateCall],
        rank_limit: Option<RankLimit>,
    ) -> Result<Stream, SqlError> {
        let last_rank = match rank_limit {
            Some(RankLimit::Constant(last)) => Some(last),
            _ => None,
        };
        let mut spec = OverSpec {
            input: fields(&input.schema),
            partition: partition.to_vec(),
            order: None,
            frame,
            aggregates: self.aggregate_calls(input, calls),
            output: fields(&plan.schema),
        };
        self.tolerate_failed_results(plan, &mut spec.aggregates, &mut spec.output);

        let ttl = self.config.ttl(None);
        if changelog::is_timed(input, order, frame) {
            let time = running_order(order, frame, calls)
                .map_err(|message| SqlError::validation(message, Span::empty()))?;
            reject_updating_input(input, plan)?;
            spec.order = (!input.schema[time.column].proctime).then_some(time);
            let stream = self.build(input, false)?;
            let mut node = self.operator_node(plan, OperatorKind::OverAggregate, move |settings| {
                let window = TimedOver::new(spec.clone()).with_ttl(settings.ttl());
                if spec.aggregates.is_empty() { Box::new(UnusedOver::new(window)) } else { Box::new(window) }
            });

            let lags = calls.iter().filter(|call| call.function == AggregateFunction::Lag);
            let mut rules = vec![(time.column, ValueRule::EventTime)];
            rules.extend(lags.filter_map(|call| Some((*call.args.get(1)?, ValueRule::LagOffset))));
            self.screen_input(plan, &mut node, 0, rules);
            let node = self.screen_results(plan, node, true);
            return Ok(self.distribute(plan, vec![stream], node.with_ttl(ttl)));
        }

        let is_running = match incremental_order(order, frame, calls) {
            Some(_) => {
                !depends_on_ties(calls) || !self.config.features.includes(PlanChange::StandardOperators)
            }
            None => is_standard_when_running(frame, calls),
        };
        // Warn unless new rows are appended to their partition. In descending order, they usually sort first.
        let is_appended = is_running && order.first().is_some_and(|key| !key.descending);
        if !is_appended && last_rank.is_none() && !has_bounded_reach(frame, calls) {
            self.config.warnings.add(WarningKind::Speed, format!(
                "{} stores all rows, and recomputes a partition whenever it changes; keep partitions small, or \
                 use batch mode",
                describe(plan)
            ));
        }
        let stream = self.build(input, true)?;
        let order = order.to_vec();
        let changelog = changelog::is_changelog(input);
        let node = self.operator_node(plan, OperatorKind::OverAggregate, move |settings| {
            let over = if is_running {
                SortedOver::running(&spec, &order, changelog)
            } else {
                SortedOver::recomputing(&spec, &order, frame_scale, changelog)
                    .with_extended_frame(extended_frame)
                    .with_last_rank(last_rank)
            };
            Box::new(over.with_ttl(settings.ttl()))
        });
        let node = self.screen_results(plan, node, true);
        Ok(self.distribute(plan, vec![stream], node.with_ttl(ttl)))
    }

    /// Plans an OVER aggregation that evaluates complete partitions at the end of the input.
    pub(super) fn batch_over(
        &mut self,
        plan: &Plan,
        input: &Plan,
        (partition, order, frame, frame_scale): (&[usize], &[SortKey], Frame, u8),
        extended_frame: Option<ExtendedFrame>,
        calls: &[AggregateCall],
    ) -> Result<Stream, SqlError> {
        let stream = self.build(input, false)?;
        let mut spec = OverSpec {
            input: fields(&input.schema),
            partition: partition.to_vec(),
            order: None,
            frame,
            aggregates: self.aggregate_calls(input, calls),
            output: fields(&plan.schema),
        };
        self.tolerate_failed_results(plan, &mut spec.aggregates, &mut spec.output);

        // Processing-time order is arrival order, so it needs no sort key.
        let order: Vec<SortKey> =
            order.iter().take_while(|key| !input.schema[key.column].proctime).copied().collect();
        let mut node = self.operator_node(plan, OperatorKind::OverAggregate, move |_| {
            Box::new(
                BatchOver::new(spec.clone(), order.clone())
                    .with_frame_scale(frame_scale)
                    .with_extended_frame(extended_frame),
            )
        });
        // Batch mode has no watermarks to hold back.
        if !self.config.batch {
            node.lateness = Lateness::HoldsWatermarks;
        }
        let node = self.screen_results(plan, node, true);
        Ok(self.distribute(plan, vec![stream], node.emitting(ChangelogMode::INSERT_ONLY)))
    }
}
