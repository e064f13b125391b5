//! Lets the operators of a job that replicates a CDC table restore state that was written before columns were
//! added.
//!
//! The stored rows get NULL in those columns. That is sound only for connectors which verify, when they are
//! restored, that the rows they emitted had no values there.

use std::collections::BTreeSet;

use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_parser::parser::OnConflict;
use streamkeeper_sql_planner::plan::sink::SinkPlan;
use streamkeeper_sql_planner::plan::{Node, Plan, Table};
use streamkeeper_types::schema::Field;

use super::kind::OperatorKind;
use super::meaning;
use super::narrower_layout::{NarrowerLayout, narrower_layouts};

pub(super) fn is_cdc(table: &Table) -> bool {
    table.capabilities().is_cdc
}

/// Whether the source verifies this column when a restored job first reads it. The source then checks that
/// the rows it emitted earlier had no value in the column.
fn is_verified(table: &Table, column: usize) -> bool {
    is_cdc(table) && table.physical.get(column).is_some_and(|field| field.data_type.nullable)
}

/// Whether the watermark depends on a scanned column. The source then reads the column even if the query does
/// not, so the column is never new to the source.
fn feeds_watermark(table: &Table, column: usize) -> bool {
    table.watermark.as_ref().is_some_and(|watermark| {
        [&watermark.expression, &table.columns[watermark.column].value]
            .iter()
            .any(|expr| expr.columns().contains(&column))
    })
}

/// Whether an output column is a copy of a [verified](is_verified) source column, and the plan uses that
/// source column for nothing else.
fn copies_verified_column(plan: &Plan, column: usize) -> bool {
    match &plan.node {
        Node::Scan { table, columns } => {
            is_verified(table, columns[column]) && !feeds_watermark(table, columns[column])
        }
        Node::Calc { input, filter, projection } => {
            let ScalarExpr::Column { index, .. } = &projection[column] else { return false };
            let uses = projection.iter().chain(filter).filter(|expr| expr.columns().contains(index));
            copies_verified_column(input, *index) && uses.count() == 1
        }
        Node::Join { left, right, condition, .. } => {
            let (input, input_column) = match column.checked_sub(left.schema.len()) {
                None => (left, column),
                Some(right_column) => (right, right_column),
            };
            !is_used_by(condition, column)
                && !has_duplicate_name(plan, column)
                && copies_verified_column(input, input_column)
        }
        Node::MultiJoin { .. } => is_carried_by_multi_join(plan, column) && !has_duplicate_name(plan, column),
        _ => false,
    }
}

/// Whether a multi-way join only passes this column through. The column must copy a [verified](is_verified)
/// source column, and be neither a key nor a foreign key of the join.
fn is_carried_by_multi_join(plan: &Plan, column: usize) -> bool {
    let Node::MultiJoin { inputs, key, references, .. } = &plan.node else { return false };
    let Some((input, input_column)) = plan.origin(column) else { return false };
    let is_used = key.iter().chain(references.iter().flatten()).any(|used| *used == column);
    !is_used && copies_verified_column(&inputs[input], input_column)
}

fn is_used_by(condition: &[ScalarExpr], column: usize) -> bool {
    condition.iter().any(|expr| expr.columns().contains(&column))
}

/// Whether another column has the same name, ignoring a numeric suffix. Stored columns are matched by name,
/// so a new column could be restored with the other column's values.
fn has_duplicate_name(plan: &Plan, column: usize) -> bool {
    let name = plan.schema[column].name.as_str();
    let suffixes = plan.schema.iter().filter_map(|other| other.name.strip_prefix(name));
    suffixes.filter(|suffix| suffix.bytes().all(|byte| byte.is_ascii_digit())).count() > 1
}

/// The state ids of the narrower layouts from which a normalizer can restore its state. `read` lists the scanned
/// columns that `fields` describes.
pub(super) fn narrower_normalizers(
    table: &Table,
    read: &[usize],
    fields: &[Field],
    keys: &[usize],
) -> BTreeSet<String> {
    let may_be_new =
        Vec::from_iter((0..read.len()).map(|at| !keys.contains(&at) && is_verified(table, read[at])));
    meaning::narrower_normalizer_ids(table, fields, keys, &narrower_layouts(&may_be_new))
}

/// The state ids of the earlier layouts from which a regular join can restore its state. In each layout, one
/// input has fewer columns.
pub(super) fn narrower_joins(plan: &Plan, kind: OperatorKind) -> Option<BTreeSet<String>> {
    let Node::Join { left, right, condition, .. } = &plan.node else { return None };
    let layouts = |input: &Plan, offset: usize| {
        let is_new = |at| !is_used_by(condition, offset + at) && copies_verified_column(input, at);
        narrower_layouts(&Vec::from_iter((0..input.schema.len()).map(is_new)))
    };
    let left_layouts = layouts(left, 0).into_iter().map(|layout| [layout, NarrowerLayout::COMPLETE]);
    let right_layouts =
        layouts(right, left.schema.len()).into_iter().map(|layout| [NarrowerLayout::COMPLETE, layout]);

    let layouts = Vec::from_iter(left_layouts.chain(right_layouts));
    (!layouts.is_empty()).then(|| meaning::narrower_join_ids(plan, kind.traits().label, &layouts))
}

/// The state ids of the layouts from which a multi-way join can restore its state.
pub(super) fn narrower_multi_joins(plan: &Plan) -> BTreeSet<String> {
    let may_be_new = Vec::from_iter((0..plan.schema.len()).map(|at| is_carried_by_multi_join(plan, at)));
    meaning::narrower_multi_join_ids(
        plan,
        OperatorKind::MultiJoin.traits().label,
        &narrower_layouts(&may_be_new),
    )
}

pub(super) fn narrower_materializers(
    sink: &SinkPlan,
    on_conflict: OnConflict,
    primary_key: &[usize],
) -> BTreeSet<String> {
    let is_new = |at| !primary_key.contains(&at) && copies_verified_column(&sink.plan, at);
    let may_be_new = Vec::from_iter((0..sink.plan.schema.len()).map(is_new));
    meaning::narrower_materializer_ids(sink, on_conflict, primary_key, &narrower_layouts(&may_be_new))
}
