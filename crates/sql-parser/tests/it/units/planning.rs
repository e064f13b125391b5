//! Tests of `sql-parser/src/planning/mod.rs`.

use streamkeeper_sql_parser::planning::{MAX_STEPS, bounded, spend};

#[test]
fn planning_fails_only_above_the_step_limit() {
    let spent = |steps| bounded(|| (0..4).for_each(|_| spend(steps)));
    assert_eq!(spent(MAX_STEPS / 4), Ok(()));
    let error = spent(MAX_STEPS / 4 + 1).expect_err("the step limit is exceeded");
    assert!(error.message.contains("4000000 nodes"), "{error}");
    // Nested calls share the limit of the outer call.
    let together = bounded(|| spent(MAX_STEPS / 4).and_then(|()| spent(1)));
    assert_eq!(together, Err(error));
    spend(usize::MAX);
}
