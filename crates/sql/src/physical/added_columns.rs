//! Lets the operators of a job that replicates a CDC table restore state that was written before columns were
//! added.
//!
//! The stored rows get NULL in those columns. That is sound only for connectors which verify, when they are
//! restored, that the rows they emitted had no values there.

use std::ops::Range;

use streamkeeper_types::schema::Field;

use super::{Builder, meaning};
use crate::expr::ScalarExpr;
use crate::parser::OnConflict;
use crate::plan::sink::SinkPlan;
use crate::plan::{Node, Plan, Table};

/// The maximum number of adjacent columns that one restore can insert in the middle of a row.
const MAX_INSERTED_COLUMNS: usize = 8;

/// An earlier row layout, which lacks a range of columns that were added since.
pub(super) struct NarrowerLayout {
    added: Range<usize>,
}

impl NarrowerLayout {
    /// The layout that lacks no column.
    pub(super) const COMPLETE: Self = Self { added: 0..0 };

    /// Selects the items of this layout's columns from a list that has one item per current column.
    pub(super) fn select<'a, T>(&self, columns: &'a [T]) -> impl Iterator<Item = &'a T> + use<'a, T> {
        columns[..self.added.start].iter().chain(&columns[self.added.end..])
    }

    /// Maps a current column, which must not be an added one, to its position in this layout.
    pub(super) fn position(&self, column: usize) -> usize {
        if column < self.added.start { column } else { column - self.added.len() }
    }

    /// Applies [`Self::position`] to each of the columns.
    pub(super) fn positions(&self, columns: &[usize]) -> Vec<usize> {
        columns.iter().map(|column| self.position(*column)).collect()
    }
}

/// Lists the possible earlier layouts. Each one lacks a range of adjacent columns for which `may_be_new` is
/// set.
fn narrower_layouts(may_be_new: &[bool]) -> Vec<NarrowerLayout> {
    let mut layouts = Vec::new();
    for start in 0..may_be_new.len() {
        let last_end = start + may_be_new[start..].iter().take_while(|is_candidate| **is_candidate).count();
        let ends =
            (start + 1..=last_end).filter(|end| end - start <= MAX_INSERTED_COLUMNS || *end == last_end);
        layouts.extend(ends.map(|end| NarrowerLayout { added: start..end }));
    }
    layouts
}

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

impl Builder<'_> {
    /// Declares the narrower layouts from which a normalizer can restore its state. `read` lists the scanned
    /// columns that `fields` describes.
    pub(super) fn declare_narrower_normalizers(
        &mut self,
        uid: &str,
        table: &Table,
        read: &[usize],
        fields: &[Field],
        keys: &[usize],
    ) {
        let may_be_new =
            Vec::from_iter((0..read.len()).map(|at| !keys.contains(&at) && is_verified(table, read[at])));
        let ids = meaning::narrower_normalizer_ids(table, fields, keys, &narrower_layouts(&may_be_new));
        self.plan_info.migrates_from.insert(uid.to_owned(), ids);
    }

    /// Declares the earlier layouts from which a regular join can restore its state. In each layout, one
    /// input has fewer columns.
    pub(super) fn declare_narrower_joins(&mut self, uid: &str, plan: &Plan, kind: &str) {
        let Node::Join { left, right, condition, .. } = &plan.node else { return };
        let layouts = |input: &Plan, offset: usize| {
            let is_new = |at| !is_used_by(condition, offset + at) && copies_verified_column(input, at);
            narrower_layouts(&Vec::from_iter((0..input.schema.len()).map(is_new)))
        };
        let left_layouts = layouts(left, 0).into_iter().map(|layout| [layout, NarrowerLayout::COMPLETE]);
        let right_layouts =
            layouts(right, left.schema.len()).into_iter().map(|layout| [NarrowerLayout::COMPLETE, layout]);

        let layouts = Vec::from_iter(left_layouts.chain(right_layouts));
        if !layouts.is_empty() {
            self.plan_info
                .migrates_from
                .insert(uid.to_owned(), meaning::narrower_join_ids(plan, kind, &layouts));
        }
    }

    /// Declares the layouts from which a multi-way join can restore its state.
    pub(super) fn declare_narrower_multi_joins(&mut self, uid: &str, plan: &Plan, kind: &str) {
        let may_be_new = Vec::from_iter((0..plan.schema.len()).map(|at| is_carried_by_multi_join(plan, at)));
        let ids = meaning::narrower_multi_join_ids(plan, kind, &narrower_layouts(&may_be_new));
        self.plan_info.migrates_from.insert(uid.to_owned(), ids);
    }

    pub(super) fn declare_narrower_materializers(
        &mut self,
        uid: &str,
        sink: &SinkPlan,
        on_conflict: OnConflict,
        primary_key: &[usize],
    ) {
        let is_new = |at| !primary_key.contains(&at) && copies_verified_column(&sink.plan, at);
        let may_be_new = Vec::from_iter((0..sink.plan.schema.len()).map(is_new));
        let ids = meaning::narrower_materializer_ids(
            sink,
            on_conflict,
            primary_key,
            &narrower_layouts(&may_be_new),
        );
        self.plan_info.migrates_from.insert(uid.to_owned(), ids);
    }
}
