//! Plans ORDER BY and LIMIT. Sorted input must be bounded, or be ordered by a time attribute.

use std::time::Duration;

use sqlparser::tokenizer::Span;
use streamkeeper_sql_expr::spec::SortKey;
use streamkeeper_sql_operators::input_screen::ValueRule;
use streamkeeper_sql_operators::sort::{Sort, SortSpec};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_planner::plan::digest::table_text;
use streamkeeper_sql_planner::plan::features::Feature;
use streamkeeper_sql_planner::plan::{Node, Plan, changelog, fields};

use super::stream::Stream;
use super::{Lowering, Request};
use crate::analysis::table_indexes::FirstRows;
use crate::analysis::tables::tables;
use crate::physical::kind::{Lateness, OperatorKind};

impl Lowering<'_> {
    pub(super) fn sort(
        &mut self,
        plan: &Plan,
        input: &Plan,
        order: &[SortKey],
        offset: u64,
        fetch: Option<u64>,
    ) -> Result<Stream, SqlError> {
        if order.is_empty() && offset == 0 && fetch.is_none() {
            let expires = |ttl: &Option<Duration>| !self.config.ttl(*ttl).is_zero();
            match &input.node {
                Node::Over { input: rows, partition, order, frame, frame_scale, extended_frame, calls }
                    if self.has_batch_windows && !changelog::is_changelog(rows) =>
                {
                    let window = (&partition[..], &order[..], *frame, *frame_scale);
                    return self.batch_over(input, rows, window, *extended_frame, calls);
                }
                Node::Aggregate { input: rows, keys, calls, ttl }
                    if !changelog::is_changelog(rows) && !expires(ttl) =>
                {
                    return self.batch_aggregate(input, rows, keys, calls);
                }
                Node::Rank { input: rows, .. }
                    if self.config.features.has(Feature::FinalTopN)
                        && !changelog::is_changelog(rows)
                        && !expires(&None) =>
                {
                    return self.batch_rank(input);
                }
                _ => {}
            }
        }

        let mut request = Request::changes(true);
        request.first_rows =
            fetch.map(|fetch| FirstRows { order: order.to_vec(), count: fetch.saturating_add(offset) });
        if order.is_empty() {
            request.limit = fetch.map(|fetch| fetch.saturating_add(offset));
        }
        let stream = self.build_with_watermarks(input, request)?;
        let stream = self.drop_watermark_column(input, stream);

        let changelog = changelog::is_changelog(input);
        let unbounded_table =
            tables(input).into_iter().find(|table| self.plan.unbounded_tables.contains(&table_text(table)));
        let is_ascending_proctime = |key: &SortKey| !key.descending && input.schema[key.column].proctime;
        let is_arrival_order = matches!(order, [key] if is_ascending_proctime(key));
        let order = if unbounded_table.is_some() && is_arrival_order && !changelog { &[] } else { order };

        let first_is_time =
            order.first().is_some_and(|key| !key.descending && input.schema[key.column].rowtime);
        let by_time =
            unbounded_table.is_some() && first_is_time && !changelog && offset == 0 && fetch.is_none();
        if let Some(table) = unbounded_table
            && !by_time
            && (changelog || !order.is_empty())
        {
            let clause = if order.is_empty() { "OFFSET on updating input" } else { "ORDER BY" };
            let message = format!(
                "{clause}: table '{}' is unbounded, so the first rows are never final. Add a LIMIT \
                 to get a continuously updated Top-N, sort insert-only rows by ascending event time, \
                 rank rows within windows, or read a bounded table",
                table.name()
            );
            return Err(SqlError::validation(message, Span::empty()));
        }

        let spec = SortSpec {
            input: fields(&input.schema),
            changelog,
            order: order.to_vec(),
            offset,
            fetch,
            by_time,
        };
        let kind = if order.is_empty() { OperatorKind::Limit } else { OperatorKind::Sort };
        let mut node = self.operator_node(plan, kind, move |_| Box::new(Sort::new(spec.clone())));
        if by_time {
            self.screen_input(plan, &mut node, 0, vec![(order[0].column, ValueRule::EventTime)]);
        }
        if changelog {
            node.lateness = Lateness::HoldsWatermarks;
        }
        if order.is_empty() && offset == 0 && fetch.is_none() {
            node = node.described("fetch=[all final rows]");
        }
        Ok(self.distribute(plan, vec![stream], node))
    }
}
