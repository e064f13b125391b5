//! Finds the table rows from which the rows of an operator stem, for the positions of its dead letters.

use std::collections::BTreeMap;

use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_planner::plan::{Node, Plan, Table};

use super::copied_columns::copied_column;

/// Bounds the search in a plan whose shared subplans have exponentially many paths.
const MAX_VISITED_NODES: usize = 1000;

/// A row of a table, as far as a row of an operator copies it.
pub(crate) struct SourceRow {
    /// The table's unqualified name.
    pub(crate) table: String,
    /// The name of each copied column, with the index of its copy.
    pub(crate) columns: Vec<(String, usize)>,
    /// Whether these are the primary key, or all scanned columns.
    pub(crate) is_identifying: bool,
}

/// Columns of a plan, each with the index of its copy in the operator's row.
pub(crate) type Copies = BTreeMap<usize, usize>;

/// The source rows from which a row with columns of `inputs` can stem: one for each branch of a union. Of joined
/// rows, it chooses the one that supplies the most `arguments` of the expressions that can fail.
pub(crate) fn source_rows(inputs: &[(&Plan, Copies)], arguments: &[usize]) -> Vec<SourceRow> {
    Search { arguments, visited_nodes: 0 }.best_of(inputs)
}

/// The columns that are most likely to hold a bad value: those of the innermost expressions that can fail.
pub(crate) fn suspect_columns<'a>(expressions: impl IntoIterator<Item = &'a ScalarExpr>) -> Vec<usize> {
    let expressions = Vec::from_iter(expressions);
    let columns = innermost_columns(expressions.iter().copied(), ScalarExpr::can_fail);
    // An overflow is the least likely cause.
    if columns.is_empty() {
        innermost_columns(expressions, ScalarExpr::can_fail_or_overflow)
    } else {
        columns
    }
}

fn innermost_columns<'a>(
    expressions: impl IntoIterator<Item = &'a ScalarExpr>,
    is_suspect: fn(&ScalarExpr) -> bool,
) -> Vec<usize> {
    let mut columns = Vec::new();
    for expr in expressions.into_iter().filter(|expr| is_suspect(expr)) {
        let inner = innermost_columns(expr.children(), is_suspect);
        columns.extend(if inner.is_empty() { expr.columns() } else { inner });
    }
    columns
}

struct Search<'a> {
    arguments: &'a [usize],
    visited_nodes: usize,
}

impl Search<'_> {
    fn best_of(&mut self, inputs: &[(&Plan, Copies)]) -> Vec<SourceRow> {
        let arguments = self.arguments;
        let rank = |row: &SourceRow| {
            let argument_count = row.columns.iter().filter(|(_, copy)| arguments.contains(copy)).count();
            (argument_count, row.is_identifying)
        };
        let traced = inputs.iter().rev().map(|(input, copies)| self.trace(input, copies));
        traced.max_by_key(|rows| rows.iter().map(rank).max()).unwrap_or_default()
    }

    fn trace(&mut self, plan: &Plan, copies: &Copies) -> Vec<SourceRow> {
        self.visited_nodes += 1;
        if copies.is_empty() || self.visited_nodes > MAX_VISITED_NODES {
            return Vec::new();
        }

        match &plan.node {
            Node::Scan { table, columns } => vec![scanned_row(table, columns, copies)],
            Node::Union { inputs } => inputs.iter().flat_map(|input| self.trace(input, copies)).collect(),
            // A group stems from one row only if its key identifies that row.
            Node::Aggregate { .. } | Node::WindowAggregate { .. } | Node::Match { .. } => {
                let mut rows = self.best_of(&input_copies(plan, copies));
                rows.retain(|row| row.is_identifying);
                rows
            }
            _ => self.best_of(&input_copies(plan, copies)),
        }
    }
}

/// Maps columns of `plan` to the input columns that they copy.
fn input_copies<'a>(plan: &'a Plan, copies: &Copies) -> Vec<(&'a Plan, Copies)> {
    let mut inputs = Vec::from_iter(plan.inputs().into_iter().map(|input| (input, Copies::new())));
    for (&column, &copy) in copies {
        let origin = match &plan.node {
            Node::Calc { projection, .. } => copied_column(&projection[column]).map(|position| (0, position)),
            _ => plan.origin(column),
        };
        if let Some((operand, position)) = origin
            && let Some((input, copies)) = inputs.get_mut(operand)
            && input.schema[position].data_type.kind == plan.schema[column].data_type.kind
        {
            copies.insert(position, copy);
        }
    }
    inputs
}

fn scanned_row(table: &Table, scanned: &[usize], copies: &Copies) -> SourceRow {
    let names = Vec::from_iter(table.scanned().map(|field| &field.name));
    let columns =
        Vec::from_iter(copies.iter().map(|(column, copy)| (names[scanned[*column]].clone(), *copy)));

    let is_copied = |key: &usize| columns.iter().any(|(name, _)| *name == table.columns[*key].field.name);
    let has_key = !table.primary_key.is_empty() && table.primary_key.iter().all(is_copied);
    SourceRow {
        table: table.path[2].clone(),
        is_identifying: has_key || columns.len() == scanned.len(),
        columns,
    }
}
