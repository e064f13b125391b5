//! Translates window aggregations to operators: in one phase, in two phases, or with early and late firing.

use streamkeeper_diagnostics::WarningKind;
use streamkeeper_sql_expr::expr::call;
use streamkeeper_sql_expr::spec::{CalcSpec, WindowAggregateSpec, WindowInput, WindowKind, count_call};
use streamkeeper_sql_operators::calc::Calc;
use streamkeeper_sql_operators::window::{
    FiringSpec, FiringWindowAggregate, LocalWindowAggregate, WindowAggregate,
};
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_planner::plan::changelog::{self, ChangelogMode};
use streamkeeper_sql_planner::plan::{Node, Plan, WindowSource};
use streamkeeper_sql_planner::plan::{column, fields};

use super::Lowering;
use super::operators::{window_clock, with_processing_time};
use super::stream::{HashPartitioning, Stream};
use crate::physical::kind::OperatorKind;
use crate::planner_config::AggregatePhases;

impl Lowering<'_> {
    pub(super) fn window_aggregate(&mut self, plan: &Plan, need_before: bool) -> Result<Stream, SqlError> {
        let Node::WindowAggregate { input, keys, calls, source, window, properties } = &plan.node else {
            return Err(SqlError::new(ErrorKind::Validation, "this node is not a window aggregation"));
        };
        let mut stream = self.build(input, true)?;
        if let (true, WindowSource::Time { column }) = (self.config.batch, *source) {
            stream = self.without_null_times(plan, input, column, stream)?;
        }

        let time_zone = self.window_zone(Some(*window));
        let clock = window_clock(source, *window);
        let role = self.clock_role(plan);
        let mut spec = WindowAggregateSpec {
            input: fields(&input.schema),
            keys: keys.clone(),
            aggregates: self.aggregate_calls(input, calls),
            window: match *source {
                WindowSource::Attached { start, end } => WindowInput::Attached { start, end },
                WindowSource::Time { column } => self.time_windows(column, *window),
            },
            changelog: changelog::is_changelog(input),
            properties: properties.clone(),
            output: fields(&plan.schema),
        };
        self.tolerate_failed_results(plan, &mut spec.aggregates, &mut spec.output);

        if let (Some(firing), WindowSource::Attached { start, end }) = (window.firing, *source) {
            let spec = FiringSpec {
                aggregate: spec,
                bounds: [start, end],
                time_zone,
                firing,
                emit_update_before: need_before,
            };
            let node = self.operator_node(plan, OperatorKind::WindowAggregate, move |_| {
                with_processing_time(Box::new(FiringWindowAggregate::new(spec.clone())), clock.as_ref(), role)
            });
            let node = self.screen_results(plan, node, need_before);
            return Ok(self.distribute(
                plan,
                vec![stream],
                node.emitting(ChangelogMode::of(plan, need_before)),
            ));
        }
        // A processing-time group window gets here if only late firing is enabled. It has no late rows.
        let supports_firing = window.is_group_window && !matches!(window.kind, WindowKind::Session { .. });
        if self.config.fires_early_or_late && !supports_firing {
            self.config.reject_unless_restored(
                WarningKind::NoEffect,
                "'table.exec.emit.…' applies only to GROUP BY TUMBLE(…) and HOP(…); session windows and window \
                 table functions don't support early-fire and late-fire: RESET these keys, or use a group window",
            )?;
        }

        spec.aggregates.extend(spec.changelog.then(count_call));
        let is_sliced = match spec.window {
            WindowInput::TimeColumn { kind: WindowKind::Hop { slide_ms, size_ms, .. }, .. } => {
                size_ms % slide_ms == 0
            }
            WindowInput::TimeColumn { kind, .. } => !matches!(kind, WindowKind::Session { .. }),
            WindowInput::Attached { .. } => false,
        };
        let allows_two_phases =
            self.config.parallelism > 1 && self.config.aggregate_phases != AggregatePhases::One;
        if is_sliced && allows_two_phases && !spec.changelog && clock.is_none() {
            return Ok(self.two_phase_window_aggregate(plan, stream, &spec));
        }
        let node = self.operator_node(plan, OperatorKind::WindowAggregate, move |_| {
            let aggregate = WindowAggregate::new(spec.clone()).with_time_zone(time_zone.clone());
            with_processing_time(Box::new(aggregate), clock.as_ref(), role)
        });
        let node = self.screen_results(plan, node, false);
        Ok(self.distribute(plan, vec![stream], node))
    }

    /// Drops the rows of `input` whose time is NULL. In batch mode such rows belong to no window, whereas in
    /// streaming mode they fail the job.
    fn without_null_times(
        &mut self,
        plan: &Plan,
        input: &Plan,
        time: usize,
        stream: Stream,
    ) -> Result<Stream, SqlError> {
        if !input.schema[time].data_type.nullable {
            return Ok(stream);
        }

        let has_time = call("IS NOT NULL", vec![column(&input.schema, time)]).map_err(SqlError::from)?;
        let spec = CalcSpec {
            live: None,
            filter: Some(self.compile(&has_time)?),
            projection: None,
            output: fields(&input.schema),
            changelog: changelog::is_changelog(input),
        };
        let node = self.operator_node(plan, OperatorKind::Calc, move |_| Box::new(Calc::new(spec.clone())));
        Ok(self.chain(stream, node.described(&format!("where=[{has_time}]"))))
    }

    /// Pre-aggregates before the exchange. The global phase has the uid and the state of the one-phase
    /// aggregation, so a checkpoint can be restored at any parallelism.
    fn two_phase_window_aggregate(
        &mut self,
        plan: &Plan,
        stream: Stream,
        spec: &WindowAggregateSpec,
    ) -> Stream {
        let keys = LocalWindowAggregate::output_keys(spec);
        let local_spec = spec.clone();
        let mut local = self.operator_node(plan, OperatorKind::LocalWindowAggregate, move |_| {
            Box::new(LocalWindowAggregate::new(local_spec.clone()))
        });
        // The partial results have their own columns, followed by the keys.
        local.columns = vec![String::new(); keys.first().copied().unwrap_or(0)];
        local.columns.extend(spec.keys.iter().map(|key| spec.input[*key].name.clone()));

        let spec = spec.clone();
        let global = self.operator_node(plan, OperatorKind::GlobalWindowAggregate, move |_| {
            Box::new(WindowAggregate::of_groups(spec.clone()))
        });
        let global = self.screen_results(plan, global, false);
        self.screen_partial_results(plan, &mut local);
        let stream = self.chain(stream, local);
        self.connect(vec![(stream, HashPartitioning(keys))], global)
    }
}
