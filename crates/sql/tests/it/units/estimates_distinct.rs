//! Tests of `sql-planner/src/optimizer/estimates/distinct.rs`.

use streamkeeper_sql_expr::expr::ordinals::Ordinal;
use streamkeeper_sql_planner::optimizer::estimates::distinct::repetitions;

#[test]
fn repetitions_are_extrapolated_unless_the_sample_is_sorted() {
    let estimate = |value: fn(Ordinal) -> Ordinal| repetitions(&Vec::from_iter((0..1000).map(value)), 100.0);
    assert_eq!(estimate(|row| row), 1.0);
    assert_eq!(estimate(|row| row / 4), 4.0);
    assert_eq!(estimate(|_| 7), 100_000.0);
    assert!((24_000.0..26_000.0).contains(&estimate(|row| row % 4)));
    // A tenth of the rows share their value with 10,000 others.
    assert!((900.0..1_100.0).contains(&estimate(|row| if row % 10 == 0 { 0 } else { row })));
}
