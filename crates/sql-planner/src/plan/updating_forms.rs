//! Replaces an operator that waits for watermarks with one that updates its results instead.
//!
//! Downstream of a regular join, a row of any age can still be added or retracted, so no window is ever complete.
//!
//! | operator | updating form |
//! |---|---|
//! | aggregation by TUMBLE, HOP or CUMULATE | `GROUP BY` the window's bounds |
//! | window Top-N | Top-N that is partitioned by the window's bounds |
//! | deduplication | Top-1 by time |
//!
//! Invariant: the updating form has the same columns. Its current rows are what the original operator would
//! compute from the input's current rows if none of them were late.

use streamkeeper_sql_expr::expr::{ScalarExpr, call, cast, literal_interval_day_time};
use streamkeeper_sql_expr::spec::{SortKey, WindowKind, WindowProperty};

use super::{Column, Node, Plan, PlanRef, Window, WindowSource, column, property_column};

/// Rewrites a node that waits for watermarks to one that updates its results. Returns `None` if the node has
/// no such form.
pub fn updating_form(plan: &Plan) -> Option<Plan> {
    let node = match plan.node.clone() {
        Node::WindowAggregate { .. } => return grouped_by_window_bounds(plan),
        Node::WindowRank { input, mut partition, start, end, order, rank_start, rank_end, output_rank } => {
            partition.extend([start, end]);
            Node::Rank { input, partition, order, newest_first: false, rank_start, rank_end, output_rank }
        }
        Node::Deduplicate { input, keys, time, first } => Node::Rank {
            input,
            partition: keys,
            order: vec![SortKey { column: time, descending: !first, nulls_first: first }],
            newest_first: !first,
            rank_start: 1,
            rank_end: 1,
            output_rank: false,
        },
        _ => return None,
    };
    Some(Plan { node, schema: plan.schema.clone() })
}

fn grouped_by_window_bounds(plan: &Plan) -> Option<Plan> {
    let Node::WindowAggregate { input, keys, calls, source, window, properties } = &plan.node else {
        return None;
    };
    let (input, bounds) = match *source {
        WindowSource::Attached { start, end } => (input.clone(), [start, end]),
        WindowSource::Time { .. } if matches!(window.kind, WindowKind::Session { .. }) => return None,
        WindowSource::Time { column } => {
            (with_windows(input, column, *window), [input.schema.len(), input.schema.len() + 1])
        }
    };

    let start = keys.len();
    let end = start + 1;
    let mut schema = plan.schema[..keys.len()].to_vec();
    schema.extend(bounds.map(|bound| input.schema[bound].clone().into_grouping_key()));
    schema.extend_from_slice(&plan.schema[keys.len()..][..calls.len()]);

    let copied = (0..keys.len()).chain(end + 1..schema.len());
    let mut projection: Vec<ScalarExpr> = copied.map(|index| column(&schema, index)).collect();
    for property in properties {
        projection.push(match property {
            WindowProperty::Start => column(&schema, start),
            WindowProperty::End => column(&schema, end),
            WindowProperty::Time => window_time(column(&schema, end), *window)?,
        });
    }

    let keys = [keys.as_slice(), &bounds].concat();
    let node = Node::Aggregate { input, keys, calls: calls.clone(), ttl: None };
    let input = PlanRef::new(Plan { node, schema });
    Some(Plan { node: Node::Calc { input, filter: None, projection }, schema: plan.schema.clone() })
}

/// Appends the start, the end and the time of each window of a row, as plain values.
fn with_windows(input: &PlanRef, time: usize, window: Window) -> PlanRef {
    let mut schema = input.schema.clone();
    for property in [WindowProperty::Start, WindowProperty::End, WindowProperty::Time] {
        schema.push(Column { window: None, ..property_column(property, window).materialized() });
    }
    let node = Node::WindowTvf { input: input.clone(), time, window, keys: Vec::new() };
    PlanRef::new(Plan { node, schema })
}

/// The last millisecond of a window.
fn window_time(end: ScalarExpr, window: Window) -> Option<ScalarExpr> {
    let local_time = call("-", vec![end, literal_interval_day_time(1)]).ok()?;
    cast(local_time, property_column(WindowProperty::Time, window).data_type, false).ok()
}
