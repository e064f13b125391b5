//! Binds an INSERT to the schema that its target table had before columns were added.
//!
//! The added columns are left out rather than filled with NULL, so the job's plan and state remain the same.

use std::sync::Arc;

use streamkeeper_connector_api::catalog::added_columns;
use streamkeeper_sql_parser::parser::Insert;

use crate::plan::Table;
use crate::plan::features::PlanFeatures;
use crate::plan::legacy::PlanChange;
use crate::plan::table::TableColumn;

/// Returns the table without the columns that the INSERT omits and that were added to the table's schema
/// later.
pub(super) fn without_omitted_columns(
    table: Arc<Table>,
    insert: &Insert,
    query_width: Option<usize>,
    features: PlanFeatures,
) -> Arc<Table> {
    let mut omitted = added_columns(&table.options);
    if omitted.is_empty() || table.columns.len() != table.physical.len() {
        return table;
    }

    if insert.columns.is_empty() {
        let constants = insert.partition.iter().filter(|part| part.value.is_some()).count();
        let missing = query_width.map_or(0, |width| table.columns.len().saturating_sub(width + constants));
        let Some(first_omitted) = omitted.len().checked_sub(missing) else { return table };
        omitted.drain(..first_omitted);
    } else if features.includes(PlanChange::OmittedAddedColumns) {
        omitted.retain(|name| insert.columns.iter().all(|column| column.value != *name));
    } else {
        return table;
    }

    let is_retained = |at: &usize| {
        !omitted.contains(&table.physical[*at].name.as_str())
            || table.primary_key.contains(at)
            || table.partition_keys.contains(at)
    };
    let retained: Vec<usize> = (0..table.physical.len()).filter(is_retained).collect();
    let new_position = |old: usize| retained.partition_point(|at| *at < old);
    let column = |at: &usize| {
        let column = &table.columns[*at];
        TableColumn { value: column.value.remap_columns(&new_position), ..column.clone() }
    };
    Arc::new(Table {
        columns: retained.iter().map(column).collect(),
        physical: retained.iter().map(|at| table.physical[*at].clone()).collect(),
        primary_key: table.primary_key.iter().copied().map(new_position).collect(),
        partition_keys: table.partition_keys.iter().copied().map(new_position).collect(),
        watermark: None,
        ..Table::clone(&table)
    })
}
