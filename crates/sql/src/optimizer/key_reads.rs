//! Reads materialized tables by key in batch mode, so that the cost of a selective query does not depend on
//! the size of its tables.
//!
//! A filter that lists all values of the key becomes a key read, even if the query reads the table elsewhere
//! too. So does an equality on the first column of an index. A join of few rows with a table, on the table's whole key, becomes a lookup join.
//!
//! Invariant: all original conditions stay in the plan. Derived keys only narrow what is read.

use std::sync::Arc;

use streamkeeper_sql_expr::expr::live_config::documents;
use streamkeeper_sql_expr::expr::{ScalarExpr, call};
use streamkeeper_sql_expr::spec::JoinKind;
use streamkeeper_sql_planner::optimizer::calc_over;
use streamkeeper_sql_planner::plan::join::equalities;
use streamkeeper_sql_planner::plan::join_keys::lookup_keys;
use streamkeeper_sql_planner::plan::{Column, Node, Plan, PlanRef, Table, all_columns, column};

use crate::analysis::pushdown::{column_of, in_lists};
use crate::analysis::table_keys::{KEY_READ, MAX_LOOKUP_KEYS, enumerate_keys, shape};
use crate::analysis::tables::tables;

/// Rewrites an optimized batch plan to read materialized tables by key instead of scanning them, where
/// possible.
pub(crate) fn read_by_key(plan: Plan) -> Plan {
    if !tables(&plan).iter().any(|table| table.is_materialized()) {
        return plan;
    }
    rewrite(plan, &mut 0)
}

fn rewrite(plan: Plan, key_read_count: &mut usize) -> Plan {
    // Do not rewrite a shared plan, because all its copies must stay identical.
    if matches!(plan.node, Node::Shared { .. }) {
        return plan;
    }
    let mut plan = plan.map_inputs(&mut |input| rewrite(input, key_read_count));
    if TableAccess::of(&plan).is_some_and(|access| access.lists_keys() || access.lists_indexed_values()) {
        mark_as_key_read(&mut plan, key_read_count);
        return plan;
    }
    join_by_key(&plan, key_read_count).unwrap_or(plan)
}

fn mark_as_key_read(plan: &mut Plan, key_read_count: &mut usize) {
    match &mut plan.node {
        Node::Scan { table, .. } => {
            *key_read_count += 1;
            Arc::make_mut(table).options.insert(KEY_READ.to_owned(), key_read_count.to_string());
        }
        node => node.operands_mut().into_iter().for_each(|input| mark_as_key_read(input, key_read_count)),
    }
}

/// A snapshot of a materialized table with a key, under an optional filter and projection.
struct TableAccess<'a> {
    scan: &'a Plan,
    table: &'a Table,
    /// The table's columns that `scan` reads.
    columns: &'a [usize],
    filter: Option<&'a ScalarExpr>,
    projection: Vec<ScalarExpr>,
}

impl<'a> TableAccess<'a> {
    fn of(plan: &'a Plan) -> Option<Self> {
        let (scan, filter, projection) = match &plan.node {
            Node::Calc { input, filter, projection } => (&**input, filter.as_ref(), Some(projection)),
            _ => (plan, None, None),
        };
        let Node::Scan { table, columns } = &scan.node else { return None };
        let has_key = table.is_materialized() && !table.is_changelog() && !shape(table).key.is_empty();
        if !has_key {
            return None;
        }
        let projection = projection.cloned().unwrap_or_else(|| all_columns(&scan.schema));
        Some(Self { scan, table, columns, filter, projection })
    }

    fn lists_keys(&self) -> bool {
        self.filter.is_some_and(|filter| {
            enumerate_keys(&shape(self.table), &in_lists(filter, self.columns)).is_some()
        })
    }

    fn lists_indexed_values(&self) -> bool {
        if self.table.indexes.is_empty() {
            return false;
        }
        let Some(filter) = self.filter else { return false };
        let is_indexed =
            |column| self.table.indexes.iter().any(|index| index.columns.first() == Some(&column));
        in_lists(filter, self.columns).iter().any(|list| is_indexed(list.column))
    }

    /// The scanned column that an output column copies.
    fn scanned_column(&self, output: usize) -> Option<usize> {
        match self.projection.get(output)? {
            ScalarExpr::Column { index, .. } => Some(*index),
            _ => None,
        }
    }

    /// The value that the scanned column `key` must have to match a probe row. It is a constant, or an
    /// expression over the `width` columns of the probe row.
    fn key_value(&self, key: usize, condition: &[ScalarExpr], width: usize) -> Option<ScalarExpr> {
        let joined = |conjunct: &ScalarExpr| {
            // The lookup evaluates the key for every probe row, so the key must not be able to fail.
            let [probe, table_column] =
                lookup_keys(vec![conjunct.clone()], width)?.keys.map(|mut keys| keys.pop());
            let (probe, ScalarExpr::Column { index, .. }) = (probe?, table_column?) else { return None };
            (self.scanned_column(index) == Some(key) && !probe.can_fail()).then_some(probe)
        };
        let constant = || {
            let mut lists = in_lists(self.filter?, self.columns).into_iter();
            let value = lists
                .find(|list| list.column == self.columns[key] && list.values.len() == 1)?
                .values
                .pop()?;
            Some(ScalarExpr::Literal { value, data_type: self.scan.schema[key].data_type.clone() })
        };
        condition.iter().find_map(joined).or_else(constant)
    }
}

/// Whether the plan is known to have few rows, such as a key read, VALUES or a global aggregation.
fn has_few_rows(plan: &Plan) -> bool {
    match &plan.node {
        Node::Scan { table, .. } => table.options.contains_key(KEY_READ),
        Node::Values { .. } => true,
        Node::Sort { fetch: Some(fetch), .. } if *fetch <= MAX_LOOKUP_KEYS as u64 => true,
        Node::Aggregate { keys, .. } if keys.is_empty() => true,
        Node::Join { left, kind: JoinKind::Semi | JoinKind::Anti, .. } => has_few_rows(left),
        Node::LookupJoin { input, table, .. } => has_few_rows(input) && has_few_rows(table),
        Node::Calc { .. }
        | Node::Aggregate { .. }
        | Node::Sort { .. }
        | Node::Union { .. }
        | Node::Join { .. }
        | Node::Over { .. }
        | Node::Rank { .. }
        | Node::RowNumber { .. } => plan.inputs().into_iter().all(has_few_rows),
        _ => false,
    }
}

/// Replaces a join between few rows and a table with a lookup join.
fn join_by_key(plan: &Plan, key_read_count: &mut usize) -> Option<Plan> {
    let Node::Join { left, right, kind, condition, .. } = &plan.node else { return None };
    let width = left.schema.len();
    let right_width = right.schema.len();
    // An index can match many rows, so a table that is read through one is rather looked up.
    let is_read_by_index = |plan: &Plan| TableAccess::of(plan).is_some_and(|access| !access.lists_keys());
    let (is_left_small, is_right_small) = match (has_few_rows(left), has_few_rows(right)) {
        (true, true) if is_read_by_index(right) => (true, false),
        (true, true) if is_read_by_index(left) => (false, true),
        sizes => sizes,
    };
    let is_swapped = match (is_left_small, is_right_small, kind) {
        (true, false, JoinKind::Inner | JoinKind::Left | JoinKind::Semi | JoinKind::Anti) => false,
        (false, true, JoinKind::Inner | JoinKind::Right | JoinKind::Semi) => true,
        _ => return None,
    };

    let (probe, table) = if is_swapped { (right, left) } else { (left, right) };
    let access = TableAccess::of(table)?;
    let new_position = |at: usize| {
        if !is_swapped {
            at
        } else if at < width {
            at + right_width
        } else {
            at - width
        }
    };
    let condition: Vec<_> = condition.iter().map(|conjunct| conjunct.remap_columns(&new_position)).collect();
    let probe = match kind {
        JoinKind::Semi if is_swapped => distinct_keys(probe, &condition)?,
        _ => (**probe).clone(),
    };

    let is_outer = !matches!(kind, JoinKind::Inner | JoinKind::Semi);
    let KeyJoin { joined, positions, marker } =
        key_join(probe, table, &access, &condition, is_outer, key_read_count)?;
    // A key matches at most one row, so semi and anti joins need no deduplication.
    let filter = match kind {
        JoinKind::Anti => Some(call("IS NULL", vec![column(&joined.schema, marker)]).ok()?),
        _ => None,
    };
    let projection =
        (0..plan.schema.len()).map(|at| column(&joined.schema, positions[new_position(at)])).collect();
    Some(calc_over(joined, filter, projection, plan.schema.clone()))
}

/// Deduplicates the subquery of a semi join, so that each outer row has at most one match. This requires a
/// condition that only equates columns, and that covers all columns of the subquery.
fn distinct_keys(probe: &Plan, condition: &[ScalarExpr]) -> Option<Plan> {
    let width = probe.schema.len();
    let compared = |conjunct: &ScalarExpr| {
        let ScalarExpr::Call { function: "=", args, .. } = conjunct else { return None };
        let a = column_of(args.first()?)?.0;
        let b = column_of(args.get(1)?)?.0;
        ((a < width) != (b < width)).then_some(a.min(b))
    };
    let compared: Vec<usize> = condition.iter().map(compared).collect::<Option<_>>()?;
    if !(0..width).all(|at| compared.contains(&at)) {
        return None;
    }

    let input = PlanRef::new(probe.clone());
    let keys = (0..width).collect();
    let node = Node::Aggregate { input, keys, calls: Vec::new(), ttl: None };
    Some(Plan { node, schema: probe.schema.clone() })
}

/// A lookup join, whose inputs have additional columns for the key.
struct KeyJoin {
    joined: Plan,
    /// The position in `joined` of each original column of the probe and of the table.
    positions: Vec<usize>,
    /// A column that is NULL exactly if an outer join found no match.
    marker: usize,
}

/// Joins `probe` with `table` by key. `condition` reads the columns of both, in this order.
fn key_join(
    probe: Plan,
    table: &Plan,
    access: &TableAccess<'_>,
    condition: &[ScalarExpr],
    is_outer: bool,
    key_read_count: &mut usize,
) -> Option<KeyJoin> {
    let width = probe.schema.len();
    let is_pure = |expr: &ScalarExpr| expr.is_deterministic() && documents(expr).is_empty();
    // The lookup operator compares only columns that it has read, not computed ones.
    let is_supported = access.projection.iter().chain(access.filter).chain(condition).all(is_pure)
        && equalities(condition, width)
            .0
            .iter()
            .all(|(_, table_column)| access.scanned_column(*table_column).is_some());

    let scanned =
        |key: &usize| if is_supported { access.columns.iter().position(|read| read == key) } else { None };
    let key: Vec<usize> = shape(access.table).key.iter().map(scanned).collect::<Option<_>>()?;
    let values: Vec<_> =
        key.iter().map(|key| access.key_value(*key, condition, width)).collect::<Option<_>>()?;

    let (probe, probe_keys) = probe.with_columns(&values);

    let mut projection = access.projection.clone();
    let mut schema = table.schema.clone();
    projection.extend(key.iter().map(|key| column(&access.scan.schema, *key)));
    schema.extend(key.iter().map(|key| access.scan.schema[*key].clone()));
    let input = PlanRef::new(access.scan.clone());
    let filter = access.filter.cloned();
    let mut keyed = Plan { node: Node::Calc { input, filter, projection }, schema };
    mark_as_key_read(&mut keyed, key_read_count);

    let padded = |table_column: &Column| {
        let data_type =
            table_column.data_type.clone().with_nullable(is_outer || table_column.data_type.nullable);
        Column { data_type, ..table_column.clone() }
    };
    let schema: Vec<Column> = probe.schema.iter().cloned().chain(keyed.schema.iter().map(padded)).collect();
    let first_table_column = probe.schema.len();
    let marker = first_table_column + table.schema.len();
    let positions: Vec<usize> = (0..width).chain(first_table_column..marker).collect();

    let mut condition: Vec<_> =
        condition.iter().map(|conjunct| conjunct.remap_columns(&|at| positions[at])).collect();
    for (table_column, probe_key) in (marker..).zip(probe_keys) {
        let equal = call("=", vec![column(&schema, probe_key), column(&schema, table_column)]).ok()?;
        // The lookup operator cannot use a comparison that needs a cast as a key.
        if equalities(std::slice::from_ref(&equal), first_table_column).0.is_empty() {
            return None;
        }
        condition.push(equal);
    }

    let kind = if is_outer { JoinKind::Left } else { JoinKind::Inner };
    let input = PlanRef::new(probe);
    let table = PlanRef::new(keyed);
    let node = Node::LookupJoin { input, table, kind, condition, stored_by: Vec::new() };
    Some(KeyJoin { joined: Plan { node, schema }, positions, marker })
}
