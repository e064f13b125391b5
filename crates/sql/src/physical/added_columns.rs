//! Lets the operators of a CDC mirror restore state that was written before columns were added.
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

/// Maximum number of adjacent columns that one restore can add elsewhere than at the end.
const MAX_INSERTED_COLUMNS: usize = 8;

/// A row layout without a range of its columns.
pub(super) struct NarrowerLayout {
    added: Range<usize>,
}

impl NarrowerLayout {
    /// Selects the remaining items from a list with one item for each column.
    pub(super) fn select<'a, T>(&self, columns: &'a [T]) -> impl Iterator<Item = &'a T> + use<'a, T> {
        columns[..self.added.start].iter().chain(&columns[self.added.end..])
    }

    /// The positions of remaining columns in this layout.
    pub(super) fn positions(&self, columns: &[usize]) -> Vec<usize> {
        columns.iter().map(|at| if *at < self.added.start { *at } else { at - self.added.len() }).collect()
    }
}

/// The layouts that lack adjacent columns, all of which `may_be_new`.
fn narrower_layouts(may_be_new: &[bool]) -> Vec<NarrowerLayout> {
    let mut layouts = Vec::new();
    for start in 0..may_be_new.len() {
        let last_end = start + may_be_new[start..].iter().take_while(|it| **it).count();
        let ends =
            (start + 1..=last_end).filter(|end| end - start <= MAX_INSERTED_COLUMNS || *end == last_end);
        layouts.extend(ends.map(|end| NarrowerLayout { added: start..end }));
    }
    layouts
}

pub(super) fn is_cdc(table: &Table) -> bool {
    (table.connector() == "postgres-cdc" || table.connector() == "mysql-cdc") && table.jar.is_none()
}

/// Whether the source verifies a scanned column when a restored job starts to read it.
fn is_verified(table: &Table, column: usize) -> bool {
    is_cdc(table) && table.physical.get(column).is_some_and(|field| field.data_type.nullable)
}

/// Whether an output column copies a verified source column that the plan has no other use for.
fn copies_verified_column(plan: &Plan, column: usize) -> bool {
    match &plan.node {
        Node::Scan { table, columns } => is_verified(table, columns[column]),
        Node::Calc { input, filter, projection } => {
            let ScalarExpr::Column { index, .. } = &projection[column] else { return false };
            let uses = projection.iter().chain(filter).filter(|expr| expr.columns().contains(index));
            copies_verified_column(input, *index) && uses.count() == 1
        }
        _ => false,
    }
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
        let ids = meaning::of_narrower_normalizers(table, fields, keys, &narrower_layouts(&may_be_new));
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
        let ids = meaning::of_narrower_materializers(
            sink,
            on_conflict,
            primary_key,
            &narrower_layouts(&may_be_new),
        );
        self.plan_info.migrates_from.insert(uid.to_owned(), ids);
    }
}
