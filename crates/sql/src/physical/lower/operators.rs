//! Translates each plan node to its operator.

use sqlparser::tokenizer::Span;
use streamkeeper_sql_expr::expr::clock_bound::ClockBound;
use streamkeeper_sql_expr::expr::postgres::ClockSeries;
use streamkeeper_sql_expr::spec::{
    SortKey, WindowInput, WindowKind, WindowRankSpec, WindowTableFunctionSpec,
};
use streamkeeper_sql_operators::account::SqlOperator;
use streamkeeper_sql_operators::changelog_functions::{FromChangelog, ToChangelog};
use streamkeeper_sql_operators::exact_retractions::ExactRetractions;
use streamkeeper_sql_operators::input_screen::ValueRule;
use streamkeeper_sql_operators::processing_time::{ClockRole, ProcessingTimeAdapter};
use streamkeeper_sql_operators::temporal_filter::TemporalFilter;
use streamkeeper_sql_operators::window::WindowTableFunction;
use streamkeeper_sql_operators::window_rank::WindowRank;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_planner::plan::describe::describe;
use streamkeeper_sql_planner::plan::digest::digest;
use streamkeeper_sql_planner::plan::{JoinAlgorithm, Node, Plan, Window, WindowSource, changelog, fields};
use streamkeeper_types::row_kind::UPDATE_BEFORE;

use super::deferred_errors::retracts_dead_letters;
use super::stream::Stream;
use super::{Lowering, Request};
use crate::analysis::clock_windows::{clock_sources, consumes_clock_windows};
use crate::physical::kind::OperatorKind;

type BoxedOperator = Box<dyn SqlOperator>;

impl Lowering<'_> {
    pub(super) fn build_operator(&mut self, plan: &Plan, request: Request) -> Result<Stream, SqlError> {
        let is_changelog = changelog::is_changelog(plan);
        let need_before = request.needs_before;
        match &plan.node {
            Node::Scan { table, columns } => self.source(plan, table, columns, request),
            Node::Values { rows } => self.build_values(plan, rows),
            Node::Calc { input, filter, projection } => {
                self.calc(plan, input, filter.as_ref(), projection, &request)
            }
            Node::WindowTvf { input, time, window, keys } => {
                if let WindowKind::Session { .. } = window.kind {
                    reject_updating_input(input, plan)?;
                }
                let stream = self.build(input, need_before)?;
                let spec = WindowTableFunctionSpec {
                    input: fields(&input.schema),
                    window: self.time_windows(*time, *window),
                    keys: keys.clone(),
                    output: fields(&plan.schema),
                };
                let clock = window_clock(&WindowSource::Time { column: *time }, *window);
                let role = self.clock_role(plan);
                let node = self.operator_node(plan, OperatorKind::WindowTableFunction, move |_| {
                    with_processing_time(
                        Box::new(WindowTableFunction::new(spec.clone())),
                        clock.as_ref(),
                        role,
                    )
                });
                Ok(self.distribute(plan, vec![stream], node))
            }
            Node::WindowAggregate { .. } => self.window_aggregate(plan, need_before),
            Node::WindowRank { input, partition, start, end, order, rank_start, rank_end, output_rank } => {
                reject_updating_input(input, plan)?;
                let stream = self.build(input, false)?;
                let spec = WindowRankSpec {
                    input: fields(&input.schema),
                    partition: partition.clone(),
                    window_start: *start,
                    window_end: *end,
                    order: order.clone(),
                    rank_start: *rank_start,
                    rank_end: *rank_end,
                    output_rank: *output_rank,
                    output: fields(&plan.schema),
                };
                let window = input.schema[*start].window.map(|(_, w)| w);
                let zone = self.window_zone(window);
                let clock = attached_window_clock(window);
                let role = self.clock_role(plan);
                let node = self.operator_node(plan, OperatorKind::WindowRank, move |_| {
                    with_processing_time(
                        Box::new(WindowRank::new(spec.clone()).with_time_zone(zone.clone())),
                        clock.as_ref(),
                        role,
                    )
                });
                Ok(self.distribute(plan, vec![stream], node))
            }
            Node::Join { algorithm: JoinAlgorithm::Hash, .. } => {
                self.hash_join(plan, request.read_columns.as_ref())
            }
            Node::Join { left, right, kind, ttl, .. } => {
                self.build_join(plan, left, right, *kind, *ttl, request.read_columns.as_ref())
            }
            Node::MultiJoin { inputs, key, references, ttl } => {
                self.multi_join(plan, inputs, key, references, *ttl)
            }
            Node::TemporalJoin { .. } => self.temporal_join(plan, need_before),
            Node::LookupJoin { .. } => self.lookup_join(plan),
            Node::Rank { input, partition, order, newest_first, rank_start, rank_end, output_rank } => {
                let ranks = (*rank_start, *rank_end, *output_rank);
                self.rank(plan, input, (partition, order, *newest_first), ranks, &request)
            }
            Node::Deduplicate { input, keys, time, first: true } => self.first_rows(plan, input, keys, *time),
            Node::Match { input, partition, order, pattern } => {
                self.match_recognize(plan, input, (partition, order), pattern)
            }
            Node::Over { input, partition, order, frame, frame_scale, extended_frame, calls } => self.over(
                plan,
                input,
                (partition, order, *frame, *frame_scale),
                *extended_frame,
                calls,
                request.rank_limit,
            ),
            Node::Deduplicate { input, keys, time, .. } => {
                let latest = SortKey { column: *time, descending: true, nulls_first: false };
                self.rank(plan, input, (keys, &[latest], true), (1, 1, false), &request)
            }
            Node::Aggregate { input, keys, calls, ttl } => {
                self.aggregate(plan, input, (keys, calls), *ttl, need_before)
            }
            Node::ChangeCodes { input, read, codes } => {
                let stream = self.build(input, codes.iter().any(|(_, kind)| *kind == UPDATE_BEFORE))?;
                let output = fields(&plan.schema);
                let codes = codes.clone();
                let read = *read;
                if read.is_some() {
                    reject_updating_input(input, plan)?;
                }
                let is_insert_only = !is_changelog && read.is_some();
                let rule = ValueRule::OpCode(codes.iter().map(|(code, _)| code.clone()).collect());
                let mut node =
                    self.operator_node(plan, OperatorKind::ProcessTableFunction, move |_| match read {
                        Some(column) => {
                            Box::new(FromChangelog::new(&output, column, codes.clone(), !is_insert_only))
                        }
                        None => Box::new(ToChangelog::new(&output, codes.clone())),
                    });
                if let Some(column) = read {
                    self.screen_input(plan, &mut node, 0, vec![(column, rule)]);
                }
                Ok(self.chain(stream, node))
            }
            Node::Unnest { input, collection, outer, with_ordinality } => match ClockSeries::of(collection) {
                Some(series) => self.clock_series(plan, &series),
                None => self.unnest(plan, input, collection, *outer, *with_ordinality, &request),
            },
            Node::Predict { input, text, how } => self.predict(plan, input, *text, how),
            Node::Sort { input, order, offset, fetch } => self.sort(plan, input, order, *offset, *fetch),
            Node::TemporalFilter { input, condition } => {
                let stream = self.build(input, true)?;
                let columns = fields(&input.schema);
                let bound = ClockBound(self.compile(&condition.bound)?);
                let column = condition.column;
                let operator = condition.operator;
                let node = self.operator_node(plan, OperatorKind::TemporalFilter, move |_| {
                    Box::new(TemporalFilter::new(&columns, column, operator, bound.clone()))
                });
                // The filter must not be chained: only a task's first operator can delay the end of the
                // input.
                Ok(match self.config.parallelism {
                    1 => self.gather(stream, node),
                    _ => self.distribute(plan, vec![stream], node),
                })
            }
            Node::ExactRetractions { input, identity } => {
                let stream = self.build(input, true)?;
                let columns = fields(&plan.schema);
                let identity = identity.clone();
                let ttl = self.ttl_unless_exempt(plan, self.added_state_ttl());
                // A delete by key does no harm if the sink lacks the row.
                let drops_unmatched = request.delete_key.is_none() && retracts_dead_letters(input);
                let node = self.operator_node(plan, OperatorKind::ExactRetractions, move |settings| {
                    Box::new(
                        ExactRetractions::new(&columns, &identity, settings.ttl())
                            .dropping_unmatched(drops_unmatched),
                    )
                });
                Ok(self.distribute(plan, vec![stream], node.with_ttl(ttl)))
            }
            Node::Shared { input } => match self.usage.watermark_columns.field(plan) {
                Some(_) => self.build_with_watermarks(input, Request::changes(need_before)),
                None => self.build(input, need_before),
            },
            Node::Union { inputs } => self.union(plan, inputs, need_before),
            Node::RowNumber { function, .. } => Err(SqlError::validation(
                format!("{}() cannot be planned in this position", function.sql_name()),
                Span::empty(),
            )),
        }
    }

    /// How the operator of `plan` exchanges the time with others, if it runs on processing time.
    pub(super) fn clock_role(&self, plan: &Plan) -> ClockRole {
        if consumes_clock_windows(plan) && clock_sources(plan).is_some() {
            ClockRole::Follower
        } else if self.clock_emitters.contains(&digest(plan)) {
            ClockRole::Emitter
        } else {
            ClockRole::Standalone
        }
    }

    pub(super) fn window_zone(&self, window: Option<Window>) -> Option<String> {
        window.filter(|w| w.ltz)?;
        self.ctx.record_zone_use();
        Some(self.ctx.time_zone.to_string())
    }

    pub(super) fn time_windows(&self, column: usize, window: Window) -> WindowInput {
        WindowInput::TimeColumn { column, time_zone: self.window_zone(Some(window)), kind: window.kind }
    }
}

/// If `times` is set, wraps the operator so that it runs on processing time. `times` holds the time column of
/// each input.
pub(super) fn with_processing_time(
    operator: BoxedOperator,
    times: Option<&Vec<Option<usize>>>,
    role: ClockRole,
) -> BoxedOperator {
    match times {
        None => operator,
        Some(times) => Box::new(ProcessingTimeAdapter::new(operator, times.clone()).with_role(role)),
    }
}

/// The argument of [`with_processing_time`] for operators that read only the window bounds of their rows.
pub(super) fn attached_window_clock(window: Option<Window>) -> Option<Vec<Option<usize>>> {
    window.filter(|window| window.proctime).map(|_| Vec::new())
}

pub(super) fn window_clock(source: &WindowSource, window: Window) -> Option<Vec<Option<usize>>> {
    let times = match source {
        WindowSource::Time { column } => vec![Some(*column)],
        WindowSource::Attached { .. } => Vec::new(),
    };
    window.proctime.then_some(times)
}

pub(super) fn reject_updating_input(input: &Plan, plan: &Plan) -> Result<(), SqlError> {
    if !changelog::is_changelog(input) {
        return Ok(());
    }
    let producer = changelog::update_producer(input);
    Err(SqlError::validation(
        format!(
            "{} doesn't support consuming {} which is produced by node {}",
            describe(plan),
            changelog::changes_of(producer),
            describe(producer)
        ),
        Span::empty(),
    ))
}
