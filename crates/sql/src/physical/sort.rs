//! Plans ORDER BY and LIMIT. Sorted input must be bounded, or be ordered by a time attribute.

use std::time::Duration;

use sqlparser::tokenizer::Span;
use streamkeeper_connectors::table::{ScanRequest, create_source};
use streamkeeper_dataflow::sql_state::SqlState;
use streamkeeper_formats::file::files::local_path;
use streamkeeper_types::ConnectorError;

use super::digest::{digest, table_text};
use super::stream::Stream;
use super::{Builder, descriptor};
use crate::error::{ErrorKind, SqlError};
use crate::operators::sort::{Sort, SortSpec};
use crate::plan::clock_series::has_clock_series;
use crate::plan::spec::SortKey;
use crate::plan::{Node, Plan, Table, changelog, fields};

/// Whether all inputs of the plan are bounded.
///
/// # Errors
/// When the source of a table cannot be created.
pub(super) fn has_bounded_input(plan: &Plan, base_dir: &std::path::Path) -> Result<bool, SqlError> {
    for table in tables(plan) {
        if !is_bounded(table, base_dir)? {
            return Ok(false);
        }
    }
    Ok(!has_clock_series(plan))
}

/// Whether the plan reads at least one table, and all of them are files with an inferred schema.
pub(crate) fn reads_only_files(plan: &Plan) -> bool {
    let tables = tables(plan);
    !tables.is_empty() && tables.iter().all(|table| table.inferred)
}

/// The paths of the `filesystem` tables that the plan reads, including those of lookup joins.
pub(crate) fn input_paths(plan: &Plan, base_dir: &std::path::Path) -> Vec<std::path::PathBuf> {
    let tables = plan.nodes_with_lookups().into_iter().filter_map(scanned_table);
    let paths =
        tables.filter(|table| table.capabilities().reads_files).filter_map(|table| table.options.get("path"));
    // An invalid path is reported when its source is created.
    paths.filter_map(|path| local_path(path, base_dir).ok()).collect()
}

/// Whether the plan reads at least one table, and all of them are snapshots of materialized tables.
pub(crate) fn reads_only_table_snapshots(plan: &Plan) -> bool {
    let tables = tables(plan);
    !tables.is_empty() && tables.iter().all(|table| table.is_materialized() && !table.is_changelog())
}

/// Rewrites a LIMIT on unbounded input as a Top-N, if later changes can displace the first rows.
pub(crate) fn unbounded_limits_to_top_n(plan: Plan, base_dir: &std::path::Path) -> Plan {
    plan.rewrite_up(&mut |node| unbounded_limit_to_top_n(node, base_dir))
}

fn unbounded_limit_to_top_n(Plan { node, schema }: Plan, base_dir: &std::path::Path) -> Plan {
    let node = match node {
        Node::Sort { input, order, offset, fetch: Some(fetch @ 1..) }
            if (!order.is_empty() || changelog::is_changelog(&input))
                && has_bounded_input(&input, base_dir) == Ok(false) =>
        {
            Node::Rank {
                input,
                partition: Vec::new(),
                order,
                newest_first: false,
                rank_start: offset.saturating_add(1),
                rank_end: offset.saturating_add(fetch),
                output_rank: false,
            }
        }
        node => node,
    };
    Plan { node, schema }
}

/// Rejects the sources that batch mode cannot read: unbounded tables and changelogs.
pub(super) fn check_batch_sources(plan: &Plan, base_dir: &std::path::Path) -> Result<(), SqlError> {
    for table in tables(plan) {
        if table.is_changelog() {
            let message = SqlState::NotSupportedInBatchMode.tag(format!(
                "Querying a table in batch mode is currently only possible for INSERT-only table sources. But the source for table '{}' \
                 produces other changelog messages than just INSERT.",
                table.name()
            ));
            return Err(SqlError::validation(message, Span::empty()));
        }
        if !is_bounded(table, base_dir)? {
            let message = SqlState::NotSupportedInBatchMode.tag(format!(
                "Querying an unbounded table '{}' in batch mode is not allowed. The table source is unbounded.",
                table.name()
            ));
            return Err(SqlError::validation(message, Span::empty()));
        }
    }
    Ok(())
}

fn is_bounded(table: &Table, base_dir: &std::path::Path) -> Result<bool, SqlError> {
    if table.is_materialized() {
        return Ok(!table.is_changelog());
    }
    let scan = || match &table.jar {
        Some(jar) => jar.create_source(&descriptor(table, base_dir), &[], 1, false),
        None => create_source(&descriptor(table, base_dir), &ScanRequest::default()),
    };
    let configuration_error = |e: ConnectorError| SqlError::new(ErrorKind::Configuration, e.to_string());
    Ok(table.stream.is_none() && scan().map_err(configuration_error)?.source.is_bounded())
}

pub(super) fn tables(plan: &Plan) -> Vec<&Table> {
    plan.nodes().into_iter().filter_map(scanned_table).collect()
}

fn scanned_table(plan: &Plan) -> Option<&Table> {
    match &plan.node {
        Node::Scan { table, .. } => Some(table),
        _ => None,
    }
}

impl Builder<'_> {
    /// Whether `plan` only projects a scan that has no other consumer.
    fn allows_limit_pushdown(&self, plan: &Plan) -> bool {
        self.is_used_once(&digest(plan))
            && match &plan.node {
                Node::Scan { .. } => true,
                Node::Calc { input, filter: None, .. } => self.allows_limit_pushdown(input),
                _ => false,
            }
    }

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
                    if self.config.batch =>
                {
                    let window = (&partition[..], &order[..], *frame, *frame_scale);
                    return self.batch_over(input, rows, window, *extended_frame, calls);
                }
                Node::Aggregate { input: rows, keys, calls, ttl }
                    if !changelog::is_changelog(rows) && !expires(ttl) =>
                {
                    return self.batch_aggregate(input, rows, keys, calls);
                }
                _ => {}
            }
        }

        self.limit = match fetch {
            Some(fetch) if order.is_empty() && self.allows_limit_pushdown(input) => {
                Some(fetch.saturating_add(offset))
            }
            _ => None,
        };
        let stream = self.build(input, true)?;
        self.limit = None;

        let changelog = changelog::is_changelog(input);
        let unbounded_table =
            tables(input).into_iter().find(|table| self.unbounded_tables.contains(&table_text(table)));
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
        let kind = if order.is_empty() { "Limit" } else { "Sort" };
        let node = self.operator_node(plan, kind, move || Box::new(Sort::new(spec.clone())));
        if changelog {
            self.merging.delaying.insert(node.uid.clone());
        }
        Ok(self.distribute(plan, vec![stream], node))
    }
}
