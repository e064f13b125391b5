//! Translates regular joins, interval joins and window joins.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use streamkeeper_sql_expr::expr::{ScalarExpr, and_all};
use streamkeeper_sql_expr::spec::{IntervalJoinSpec, JoinKind, JoinSpec, RegularJoinSpec, WindowJoinSpec};
use streamkeeper_sql_operators::join::{IntervalJoin, RegularJoin, WindowJoin};
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_planner::plan::join::{JoinStrategy, classify};
use streamkeeper_sql_planner::plan::{Plan, changelog, fields};

use super::Lowering;
use super::join_indexes::condition_text;
use super::join_keys::{KeyedJoin, not_in_columns};
use super::operators::{attached_window_clock, with_processing_time};
use super::partitioning::Partitioning;
use super::stream::{HashPartitioning, Stream};
use crate::physical::distribution::join_partitioning;
use crate::physical::kind::OperatorKind;
use crate::physical::node::JoinLayout;

impl Lowering<'_> {
    pub(super) fn build_join(
        &mut self,
        plan: &Plan,
        left: &Plan,
        right: &Plan,
        kind: JoinKind,
        ttl: [Option<Duration>; 2],
        read_columns: Option<&BTreeSet<usize>>,
    ) -> Result<Stream, SqlError> {
        let Some(mut join) = classify(plan) else {
            return Err(SqlError::new(ErrorKind::Validation, "this node is not a join"));
        };

        let mut computed_keys = self.computed_keys(plan);
        let index = self.ordinal_index(plan);
        if let Some(index) = &index
            && (self.withholds_changes(plan) || self.config.dead_letter_table.is_some())
        {
            let residual = computed_keys.as_mut().map_or(&mut join.residual, |keys| &mut keys.residual);
            residual.splice(0..0, index.prefilter.iter().cloned());
        }

        let has_computed_keys = computed_keys.is_some();
        let has_no_keys = join.left_keys.is_empty() && !has_computed_keys;
        let not_in = if has_no_keys && index.is_none() {
            not_in_columns(&join.residual, left.schema.len())
        } else {
            None
        };
        let keyed = match computed_keys {
            Some(keys) => self.keyed_join(plan, [left, right], kind, keys)?,
            None => {
                let keys = (join.left_keys, join.right_keys);
                KeyedJoin::by_columns(self.join_spec(plan, (left, right), kind, keys, join.residual)?)
            }
        };

        let spec = keyed.spec.clone();
        let partitioning = join_partitioning(join.strategy, [&spec.left_keys, &spec.right_keys]);
        let stored = self.stored_keys(&keyed, &partitioning)?;
        let stored = Arc::new(if join.strategy == JoinStrategy::Regular {
            stored.without_null_keys()
        } else {
            stored
        });

        let streams = [self.join_input(&keyed, 0, left, true)?, self.join_input(&keyed, 1, right, true)?];
        let keys = Arc::clone(&stored);
        let mut node = match join.strategy {
            JoinStrategy::Window { left: left_window, right: right_window } => {
                let window = left.schema[left_window.0].window.map(|(_, w)| w);
                let zone = self.window_zone(window);
                let clock = attached_window_clock(window);
                let role = self.clock_role(plan);
                let spec = WindowJoinSpec { join: spec, left_window, right_window };
                self.operator_node(plan, OperatorKind::WindowJoin, move |_| {
                    let join = WindowJoin::new(spec.clone()).with_time_zone(zone.clone());
                    with_processing_time(Box::new(join.with_stored_keys(&keys)), clock.as_ref(), role)
                })
            }
            JoinStrategy::Interval { left_time, right_time, lower_ms, upper_ms } => {
                let clock = left.schema[left_time].proctime.then(|| vec![Some(left_time), Some(right_time)]);
                let role = self.clock_role(plan);
                let spec = IntervalJoinSpec { join: spec, left_time, right_time, lower_ms, upper_ms };
                self.operator_node(plan, OperatorKind::IntervalJoin, move |_| {
                    with_processing_time(
                        Box::new(IntervalJoin::new(spec.clone()).with_stored_keys(&keys)),
                        clock.as_ref(),
                        role,
                    )
                })
            }
            JoinStrategy::Regular => {
                let spec = RegularJoinSpec {
                    join: spec,
                    left_changelog: changelog::is_changelog(left),
                    right_changelog: changelog::is_changelog(right),
                    output_changelog: changelog::is_changelog(plan),
                };

                let handling = self.change_handling(plan);
                let ranges = self.range_indexes(plan, &handling, read_columns)?;
                let text = condition_text(plan);
                let read_columns = keyed.read_columns(read_columns);
                self.operator_node(plan, OperatorKind::Join, move |settings| {
                    let join = RegularJoin::new(spec.clone())
                        .with_condition_text(text.clone())
                        .with_not_in_columns(not_in)
                        .with_read_columns(&read_columns)
                        .with_range_indexes(ranges.clone());
                    Box::new(
                        join.with_ttl(settings.ttls)
                            .with_stored_keys(&keys)
                            .with_change_handling(handling.clone()),
                    )
                })
            }
        };

        self.trace_pairs(&node.uid, plan, &keyed.spec);
        node.join = Some(JoinLayout::Keyed { stored_keys: stored, has_computed_keys });
        if join.strategy == JoinStrategy::Regular {
            node.ttls = ttl.map(|hint| self.config.ttl(hint));
        }
        let mut stream =
            self.connect(streams.into_iter().zip(partitioning.map(HashPartitioning)).collect(), node);
        if join.strategy == JoinStrategy::Regular && !has_computed_keys {
            stream.partitioning = Partitioning::of_join(&keyed.spec);
        }
        Ok(self.join_output(&keyed, plan, stream))
    }

    pub(super) fn join_spec(
        &self,
        plan: &Plan,
        (left, right): (&Plan, &Plan),
        kind: JoinKind,
        (left_keys, right_keys): (Vec<usize>, Vec<usize>),
        residual: Vec<ScalarExpr>,
    ) -> Result<JoinSpec, SqlError> {
        let condition =
            if residual.is_empty() { None } else { Some(self.compile_condition(&and_all(residual))?) };
        Ok(JoinSpec {
            kind,
            left: fields(&left.schema),
            right: fields(&right.schema),
            left_keys,
            right_keys,
            condition,
            output: fields(&plan.schema),
        })
    }
}
