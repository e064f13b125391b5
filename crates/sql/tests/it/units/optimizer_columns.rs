//! Tests of `sql-planner/src/optimizer/columns.rs`.

use streamkeeper_sql_planner::optimizer::columns::retained_columns;

#[test]
fn column_pruning_retains_one_column_when_none_is_read() {
    assert_eq!(retained_columns(vec![], &[0], &[3]), [0]);
    assert_eq!(retained_columns(vec![2, 1, 2], &[0], &[3]), [1, 2]);
    assert_eq!(retained_columns(vec![4], &[0, 3, 5, 5], &[3, 2, 0, 2]), [0, 4, 5]);
}
