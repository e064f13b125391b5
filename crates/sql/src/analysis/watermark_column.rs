//! Passes the value of CURRENT_WATERMARK from a source to its readers as a hidden column.
//!
//! An operator's watermark changes only between batches, so a source would have to cut its batches at every
//! advance, which on an unbounded table is nearly every row. Instead it appends the watermark that precedes
//! each row, and Calcs forward that column as far as the last Calc that calls the function. A call downstream
//! of any other operator still reads that operator's watermark, and needs the batch cuts.
//!
//! Invariants: the column has the values that the cuts would produce. It follows the columns of the plan's
//! schema, and no consumer other than a Calc receives it.

use std::collections::BTreeMap;

use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_planner::plan::changelog::is_changelog;
use streamkeeper_sql_planner::plan::digest::{digest, table_text};
use streamkeeper_sql_planner::plan::{Node, Plan, Table};
use streamkeeper_types::schema::{DataType, Field};

use super::event_time::{EventTimeUse, LateRows, remaining_uses};
use crate::planner_config::PlannerConfig;

const COLUMN_NAME: &str = "$watermark";

/// The nodes of a job whose output has the watermark column.
#[derive(Debug, Default)]
pub(crate) struct WatermarkColumns {
    /// The type of the column, by the digest of the node.
    types: BTreeMap<String, DataType>,
    /// How the operators that do not read the column use the watermarks of each table, by table digest.
    remaining_uses: BTreeMap<String, EventTimeUse>,
}

impl WatermarkColumns {
    /// Decides which nodes of `plans` emit the watermark column. `downstream` describes how the watermarks of
    /// their results are used.
    pub(crate) fn of(plans: &[&Plan], downstream: EventTimeUse, config: &PlannerConfig) -> Self {
        let mut columns = Self::default();
        if config.batch {
            return columns;
        }

        for plan in plans.iter().flat_map(|plan| plan.nodes()) {
            let Node::Calc { input, filter, projection } = &plan.node else { continue };
            let Some(data_type) = projection.iter().chain(filter).find_map(call_type) else { continue };
            for node in path_to_source(input).unwrap_or_default() {
                columns.types.insert(digest(node), data_type.clone());
            }
        }

        if !columns.types.is_empty() {
            let has_column = |plan: &Plan| columns.field(plan).is_some();
            columns.remaining_uses = remaining_uses(plans.iter().copied(), downstream, &has_column);
        }
        columns
    }

    /// The watermark column of a node's output, if it has one.
    pub(crate) fn field(&self, plan: &Plan) -> Option<Field> {
        if self.types.is_empty() {
            return None;
        }
        self.types.get(&digest(plan)).map(|data_type| Field::new(COLUMN_NAME, data_type.clone()))
    }

    /// A reference to the watermark column of a node's output, if it has one.
    pub(crate) fn column(&self, plan: &Plan) -> Option<ScalarExpr> {
        let Field { name, data_type, .. } = self.field(plan)?;
        Some(ScalarExpr::Column { index: plan.schema.len(), name, data_type })
    }

    /// The table's watermark use by the operators that do not read the watermark column. The source must
    /// still cut its batches for these operators.
    pub(crate) fn remaining_use(&self, table: &Table) -> EventTimeUse {
        match self.remaining_uses.get(&table_text(table)) {
            // Do not emit watermarks only every few thousand rows: they would lag behind the column, which
            // would then have different values after a restore.
            Some(EventTimeUse::JoinEviction) => {
                EventTimeUse::Late { step_ms: 1, rows: LateRows::UpToWatermark }
            }
            Some(remaining) => *remaining,
            None => EventTimeUse::CurrentWatermark,
        }
    }
}

/// Replaces the calls of CURRENT_WATERMARK in `expr` with `column`.
pub(crate) fn read_column(expr: &ScalarExpr, column: &ScalarExpr) -> ScalarExpr {
    expr.rewrite(&|node| if node.is_watermark() { column.clone() } else { node })
}

/// The result type of CURRENT_WATERMARK, if `expr` calls it.
fn call_type(expr: &ScalarExpr) -> Option<&DataType> {
    let mut pending = vec![expr];
    while let Some(expr) = pending.pop() {
        if expr.is_watermark() {
            return Some(expr.data_type());
        }
        pending.extend(expr.children());
    }
    None
}

/// The nodes from `plan` down to its scan, if all of them see the watermarks of the source unchanged.
fn path_to_source(mut plan: &Plan) -> Option<Vec<&Plan>> {
    let mut path = Vec::new();
    loop {
        path.push(plan);
        match &plan.node {
            Node::Calc { input, .. } | Node::Shared { input } => plan = input,
            Node::Scan { table, .. } => {
                let is_built_in = table.stream.is_none() && table.jar.is_none() && !table.is_materialized();
                let can_append_column = is_built_in && table.watermark.is_some() && !is_changelog(plan);
                return can_append_column.then_some(path);
            }
            _ => return None,
        }
    }
}
