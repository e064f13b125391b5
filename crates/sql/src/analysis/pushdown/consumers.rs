//! Determines the rows and nested fields that each scan must deliver, from the Calcs above it.
//!
//! A table is scanned once for all its consumers, so the scan gets the OR of their filters and the union of
//! their fields. Any operator other than a Calc needs all of its input, so operator state never holds
//! incomplete rows.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use arrow::array::AsArray;
use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_planner::plan::digest::digest;
use streamkeeper_sql_planner::plan::{Node, Plan};
use streamkeeper_types::predicate::Predicate;
use streamkeeper_types::pushdown::Pushdown;
use streamkeeper_types::schema::TypeKind;
use streamkeeper_types::zone::Zone;

use super::predicate::implied_by;

/// A column's index, followed by the index of a field at each level of nesting.
type FieldPath = Vec<usize>;

/// The rows and fields of a node's output that a consumer needs.
struct Demand {
    predicate: Predicate,
    paths: BTreeSet<FieldPath>,
}

/// The pushdown for each scan of the plans, keyed by the scan's digest.
pub(crate) fn of_scans<'a>(
    plans: impl IntoIterator<Item = &'a Plan>,
    zone: Zone,
) -> BTreeMap<String, Pushdown> {
    let mut scans: BTreeMap<String, (&Plan, Vec<Demand>)> = BTreeMap::new();
    let mut visited = HashSet::new();
    let mut pending: Vec<&Plan> = plans.into_iter().collect();
    while let Some(top) = pending.pop() {
        let mut calcs = Vec::new();
        let mut bottom = top;
        while let Node::Calc { input, .. } | Node::Shared { input } = &bottom.node {
            calcs.push(bottom);
            bottom = input;
        }

        if let Node::Scan { .. } = bottom.node {
            let everything = Demand::everything(top.schema.len());
            let demand = calcs.into_iter().fold(everything, |demand, calc| demand.on_input_of(calc, zone));
            scans.entry(digest(bottom)).or_insert((bottom, Vec::new())).1.push(demand);
        } else if visited.insert(std::ptr::from_ref(bottom)) {
            pending.extend(bottom.inputs());
        }
    }
    scans.into_iter().map(|(digest, (scan, demands))| (digest, pushdown(scan, demands))).collect()
}

impl Demand {
    fn everything(column_count: usize) -> Self {
        Self { predicate: Predicate::TRUE, paths: (0..column_count).map(|column| vec![column]).collect() }
    }

    /// Translates a demand on the output of a Calc into the demand on its input.
    fn on_input_of(self, calc: &Plan, zone: Zone) -> Self {
        let Node::Calc { filter, projection, .. } = &calc.node else { return self };
        let forwarded = self.predicate.remap_columns(|column| match projection[column] {
            ScalarExpr::Column { index, .. } => Some(index),
            _ => None,
        });
        let filter_predicate = filter.as_ref().map(|filter| implied_by(filter, zone));

        let mut paths = BTreeSet::new();
        for (column, output) in projection.iter().enumerate() {
            let Some(source) = field_path(output) else {
                collect_paths(output, &mut paths);
                continue;
            };
            let needed = self.paths.range(vec![column]..vec![column + 1]);
            paths.extend(needed.map(|path| [&source, &path[1..]].concat()));
        }
        filter.iter().for_each(|filter| collect_paths(filter, &mut paths));
        Self { predicate: Predicate::all(filter_predicate.into_iter().chain([forwarded])), paths }
    }
}

/// Combines the demands on a scan, and adds the fields that its watermark needs.
fn pushdown(scan: &Plan, demands: Vec<Demand>) -> Pushdown {
    let mut paths: BTreeSet<FieldPath> =
        demands.iter().flat_map(|demand| demand.paths.iter().cloned()).collect();
    if let Node::Scan { table, columns } = &scan.node
        && let Some(watermark) = &table.watermark
    {
        let mut physical_paths = BTreeSet::new();
        collect_paths(&watermark.expression, &mut physical_paths);
        collect_paths(&table.columns[watermark.column].value, &mut physical_paths);
        for path in physical_paths {
            let column = columns.iter().position(|column| *column == path[0]);
            paths.extend(column.map(|column| [&[column], &path[1..]].concat()));
        }
    }

    let mut field_paths = BTreeMap::new();
    for (column, field) in scan.schema.iter().enumerate() {
        if matches!(field.data_type.kind, TypeKind::Row(_)) && !paths.contains(&vec![column]) {
            let nested = paths.range(vec![column]..vec![column + 1]).map(|path| path[1..].to_vec());
            field_paths.insert(column, nested.collect());
        }
    }
    let predicate = Predicate::any(demands.into_iter().map(|demand| demand.predicate));
    Pushdown { predicate, filters_rows: true, field_paths }
}

/// The path that an expression reads, if it is a column or a field of one.
fn field_path(expr: &ScalarExpr) -> Option<FieldPath> {
    match expr {
        ScalarExpr::Column { index, .. } => Some(vec![*index]),
        ScalarExpr::Call { function: "FIELD", args, .. } => {
            let [row, ScalarExpr::Literal { value, .. }] = args.as_slice() else { return None };
            let TypeKind::Row(fields) = &row.data_type().kind else { return None };
            let name = value.as_string_opt::<i32>()?.value(0);
            let mut path = field_path(row)?;
            path.push(fields.iter().position(|field| field.name == name)?);
            Some(path)
        }
        _ => None,
    }
}

fn collect_paths(expr: &ScalarExpr, paths: &mut BTreeSet<FieldPath>) {
    let mut pending = vec![expr];
    while let Some(expr) = pending.pop() {
        if let Some(path) = field_path(expr) {
            paths.insert(path);
        } else {
            pending.extend(expr.children());
        }
    }
}
