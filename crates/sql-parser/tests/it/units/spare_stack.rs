//! Tests of `sql-parser/src/planning/spare_stack.rs`.

use std::io;

use streamkeeper_sql_parser::planning::spare_stack::SpareStack;

#[test]
fn failed_spawn_is_retried_once_after_releasing_the_spare_stack() {
    let spare = SpareStack::new();
    let recovers = || {
        let mut results = vec![Ok(()), Err(io::ErrorKind::WouldBlock.into())];
        spare.spawn(|| results.pop().expect("at most two attempts")).is_ok()
    };
    spare.replenish();
    assert!(!recovers(), "nothing was reserved");
    spare.reserve(1 << 20);
    assert_eq!([recovers(), recovers()], [true, false]);
    spare.replenish();
    assert!(recovers());
}
