//! Chooses the index through which a query reads a snapshot of a materialized or plain table.

use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::spec::SortKey;
pub(crate) use streamkeeper_sql_operators::materialized_table::FirstRows;
use streamkeeper_sql_operators::materialized_table::IndexRead;
use streamkeeper_sql_planner::plan::Table;
use streamkeeper_types::predicate::Predicate;
use streamkeeper_types::zone::Zone;

use super::pushdown::implied_by;
use super::table_keys::shape;

/// A read through an index.
pub(crate) struct IndexScan {
    /// The index's name. `None` stands for the table's key.
    pub(crate) index: Option<String>,
    pub(crate) read: IndexRead,
}

/// Chooses the index that narrows a scan of `columns` most. `filter` and `first` refer to the scan's output, and only
/// the filter's literals narrow the read.
pub(crate) fn choose_index(
    table: &Table,
    columns: &[usize],
    filter: Option<&ScalarExpr>,
    first: Option<&FirstRows>,
    zone: Zone,
) -> Option<IndexScan> {
    let shape = shape(table);
    let predicate = filter.map_or(Predicate::TRUE, |filter| implied_by(filter, zone));
    let predicate = predicate.remap_columns(|scanned| columns.get(scanned).copied());
    let first = first.and_then(|first| remap_order(first, |scanned| columns.get(scanned).copied()));
    let plan = |columns: &[usize]| IndexRead::plan(&shape, columns, &predicate, first.as_ref());

    let by_key = plan(&shape.key).map(|read| IndexScan { index: None, read: read.undeclared() });
    let declared = table
        .indexes
        .iter()
        .filter_map(|index| Some(IndexScan { read: plan(&index.columns)?, index: Some(index.name.clone()) }));
    by_key.into_iter().chain(declared).max_by_key(|scan| scan.read.narrowing)
}

/// Renumbers the sorted columns. Returns `None` if one of them has no new position.
pub(crate) fn remap_order(first: &FirstRows, position: impl Fn(usize) -> Option<usize>) -> Option<FirstRows> {
    let order = first.order.iter().map(|key| Some(SortKey { column: position(key.column)?, ..*key }));
    Some(FirstRows { order: order.collect::<Option<_>>()?, count: first.count })
}
