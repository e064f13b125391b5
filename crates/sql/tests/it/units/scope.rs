//! Tests of `sql-planner/src/binder/scope.rs`.

use streamkeeper_sql_planner::binder::scope::suggestion;

#[test]
fn only_similar_names_are_suggested() {
    assert_eq!(suggestion("orgin", ["dest", "origin"].into_iter()), Some("origin"));
    assert_eq!(suggestion("ORIGIN", ["origin"].into_iter()), Some("origin"));
    assert_eq!(suggestion("x", ["origin"].into_iter()), None);
}
