//! Makes the scans of a table equal, so that a job reads the table once.

use std::collections::{BTreeMap, BTreeSet};

use streamkeeper_dataflow::snapshot::sink_results::ScannedColumns;
use streamkeeper_sql_planner::optimizer::calc_over;
use streamkeeper_sql_planner::plan::digest::table_text;
use streamkeeper_sql_planner::plan::{Column, Node, Plan, column};
use streamkeeper_types::schema::Field;

/// Makes all scans of a table read the same columns. These are the columns that any of the scans or the
/// watermark needs, and the `pinned` ones.
pub(super) fn widen_scans(plans: &mut [&mut Plan], pinned: &[&ScannedColumns]) {
    let mut needed: BTreeMap<String, BTreeSet<usize>> = BTreeMap::new();
    for plan in plans.iter().flat_map(|plan| plan.nodes()) {
        collect_scanned_columns(plan, pinned, &mut needed);
    }
    for plan in plans {
        plan.replace(|plan| plan.rewrite_up(&mut |node| widen_plan_scans(node, &needed)));
    }
}

fn collect_scanned_columns(
    plan: &Plan,
    pinned: &[&ScannedColumns],
    needed: &mut BTreeMap<String, BTreeSet<usize>>,
) {
    if let Node::Scan { table, columns } = &plan.node {
        let table_columns = needed.entry(table_text(table)).or_default();
        table_columns.extend(columns);
        for name in pinned.iter().filter_map(|tables| tables.get(&table.state_name())).flatten() {
            table_columns.extend(table.scanned().position(|field| field.name == *name));
        }
        if let Some(watermark) = &table.watermark {
            table_columns.extend(watermark.expression.columns());
        }
        if table_columns.is_empty() && !table.physical.is_empty() {
            table_columns.insert(0);
        }
    }
}

fn widen_plan_scans(plan: Plan, needed: &BTreeMap<String, BTreeSet<usize>>) -> Plan {
    let schema = plan.schema;
    match plan.node {
        Node::Scan { table, columns } => {
            let Some(table_columns) = needed.get(&table_text(&table)) else {
                return Plan { node: Node::Scan { table, columns }, schema };
            };
            let wide_columns: Vec<usize> = table_columns.iter().copied().collect();
            let fields: Vec<Field> = table.scanned().cloned().collect();
            let wide_schema: Vec<Column> = wide_columns
                .iter()
                .map(|c| Column::new(fields[*c].name.clone(), fields[*c].data_type.clone()))
                .collect();
            let projection = columns
                .iter()
                .map(|c| column(&wide_schema, wide_columns.iter().position(|w| w == c).unwrap_or(0)))
                .collect();
            let scan = Plan { node: Node::Scan { table, columns: wide_columns }, schema: wide_schema };
            calc_over(scan, None, projection, schema)
        }
        Node::Calc { input, filter, projection } => calc_over(input.into_plan(), filter, projection, schema),
        node => Plan { node, schema },
    }
}
