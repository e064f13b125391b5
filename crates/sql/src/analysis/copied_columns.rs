//! Traces the columns that a query copies from its tables.

use std::collections::{BTreeMap, BTreeSet};

use streamkeeper_connectors::bad_rows::KeyOnlyRetractions;
use streamkeeper_connectors::connector::changes_by_format;

use crate::expr::ScalarExpr;
use crate::plan::{Node, Plan, Table};

/// The first node below the projections and filters of `plan`.
fn origin(plan: &Plan) -> &Plan {
    match &plan.node {
        Node::Calc { input, .. } | Node::ExactRetractions { input, .. } => origin(input),
        _ => plan,
    }
}

/// The column of the [`origin`] that a column of `plan` copies or casts.
fn origin_column(plan: &Plan, column: usize) -> Option<usize> {
    match &plan.node {
        Node::Calc { input, projection, .. } => origin_column(input, copied_column(&projection[column])?),
        Node::ExactRetractions { input, .. } => origin_column(input, column),
        _ => Some(column),
    }
}

fn copied_column(expr: &ScalarExpr) -> Option<usize> {
    match expr {
        ScalarExpr::Column { index, .. } => Some(*index),
        ScalarExpr::Cast { input, .. } => copied_column(input),
        _ => None,
    }
}

/// The row of a table from which a row of a query derives.
pub(crate) struct SourceRow {
    /// The table's unqualified name.
    pub(crate) table: String,
    /// The name of each copied column, with the index of its copy.
    pub(crate) columns: Vec<(String, usize)>,
}

/// A column of a scan that a plan copies.
struct ScannedColumn<'a> {
    /// The operand of each node down to the scan, which distinguishes the inputs of a self-join.
    path: Vec<usize>,
    table: &'a Table,
    scan_width: usize,
    position: usize,
}

fn scanned_column(mut plan: &Plan, mut column: usize) -> Option<ScannedColumn<'_>> {
    let kind = &plan.schema[column].data_type.kind;
    let mut path = Vec::new();
    loop {
        let (operand, position) = match &plan.node {
            _ if plan.schema[column].data_type.kind != *kind => return None,
            Node::Scan { table, columns } => {
                return Some(ScannedColumn {
                    path,
                    table,
                    scan_width: columns.len(),
                    position: columns[column],
                });
            }
            Node::Calc { projection, .. } => (0, copied_column(&projection[column])?),
            Node::Union { .. } => return None,
            _ => plan.origin(column)?,
        };
        path.push(operand);
        plan = *plan.inputs().get(operand)?;
        column = position;
    }
}

/// Finds a table whose row the `columns` of `plan` identify, by its primary key or by all scanned columns. Of
/// several, it chooses the first one that supplies the most of the columns `preferred`.
pub(crate) fn source_row(plan: &Plan, columns: &BTreeSet<usize>, preferred: &[usize]) -> Option<SourceRow> {
    let mut scans = BTreeMap::new();
    for &column in columns.range(..plan.schema.len()) {
        let Some(ScannedColumn { path, table, scan_width, position }) = scanned_column(plan, column) else {
            continue;
        };
        let (.., copies) = scans.entry(path).or_insert((table, scan_width, BTreeMap::new()));
        copies.insert(table.scanned().nth(position)?.name.clone(), column);
    }

    let identified = scans.into_values().filter(|(table, scan_width, copies)| {
        let is_copied = |at: &usize| copies.contains_key(&table.columns[*at].field.name);
        copies.len() == *scan_width
            || (!table.primary_key.is_empty() && table.primary_key.iter().all(is_copied))
    });
    let (table, _, copies) = identified
        .rev()
        .max_by_key(|(.., copies)| copies.values().filter(|copy| preferred.contains(copy)).count())?;
    Some(SourceRow { table: table.path[2].clone(), columns: copies.into_iter().collect() })
}

/// Describes the retractions of `plan` that have only `key`. `None` unless another system writes its changelog.
pub(crate) fn key_only_retractions(plan: &Plan, key: &[usize]) -> Option<KeyOnlyRetractions> {
    let origin = origin(plan);
    let mut may_omit = match &origin.node {
        Node::Scan { table, columns, .. } if changes_by_format(&table.options) => {
            let table_key =
                Vec::from_iter(table.primary_key.iter().flat_map(|at| table.columns[*at].value.columns()));
            let is_value = |column: &usize| *column < table.physical.len() && !table_key.contains(column);
            columns.iter().map(is_value).collect()
        }
        Node::ChangeCodes { .. } => vec![true; origin.schema.len()],
        _ => return None,
    };
    for column in key.iter().filter_map(|column| origin_column(plan, *column)) {
        may_omit[column] = false;
    }

    let is_omitted = |column: &usize| origin_column(plan, *column).is_some_and(|column| may_omit[column]);
    Some(KeyOnlyRetractions {
        key: key.to_vec(),
        omitted: (0..plan.schema.len()).filter(is_omitted).collect(),
    })
}
