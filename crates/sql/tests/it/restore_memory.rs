//! Operators whose keys span several states restore within their memory budget, and emit the same rows
//! afterwards.

use std::sync::Arc;
use std::time::Duration;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::api::operator::Operator;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_sql_expr::spec::{Bound, Frame};
use streamkeeper_sql_operators::harness::{Harness, batch};
use streamkeeper_sql_operators::match_recognize::MatchRecognize;
use streamkeeper_sql_operators::over::timed::TimedOver;
use streamkeeper_types::schema::Field;

use crate::join_support::{at, lines, sorted};
use crate::run_support::has_runs;
use crate::{match_recognize, over};

const KEY_COUNT: usize = 3_000;
const MEMORY_BUDGET: usize = 512 << 10;

/// Checks the memory use of a restore. Every key gets two rows before the restore, and a third row after it.
/// `values` are the columns after the key and the time.
fn check<O>(columns: &[Field], values: [&str; 3], make: impl Fn() -> O)
where
    O: Operator<RecordBatch, RecordBatch> + 'static,
{
    let round = |operator: &mut Harness, round: usize, key_step: usize| {
        let time = 1 + round as i64;
        let row = |key| format!("{key:0>500}|{}|{}", at(time), values[round]);
        let rows: Vec<String> = (0..KEY_COUNT).step_by(key_step).map(row).collect();
        operator.push(0, batch(columns, false, &lines(&rows)).unwrap()).unwrap();
        operator.watermark(time).unwrap();
    };

    let mut running = Harness::open(make()).unwrap();
    round(&mut running, 0, 1);
    running.checkpoint(true).unwrap();
    round(&mut running, 1, 1);
    let states = [running.snapshot().unwrap(), running.checkpoint(true).unwrap()];
    assert!(has_runs(&states[1]));

    running.take_batches();
    round(&mut running, 2, 10);
    let expected = sorted(running.take());
    assert!(!expected.is_empty());

    let bytes: usize =
        states[0].iter().flat_map(|segment| &segment.frames).map(|(_, bytes)| bytes.len()).sum();
    for state in states {
        let memory = Arc::new(StateMemory::new(MEMORY_BUDGET, std::env::temp_dir()));
        let mut restored = Harness::restore_within(memory.clone(), make(), &state, 0, 1).unwrap();
        assert!(
            bytes > 8 * MEMORY_BUDGET && memory.used() < 3 * MEMORY_BUDGET,
            "{} bytes of memory used for {bytes} bytes of state",
            memory.used()
        );
        round(&mut restored, 2, 10);
        assert_eq!(sorted(restored.take()), expected);
    }
}

#[test]
fn over_restores_within_its_memory_budget() {
    let spec = over::spec(Some(1), Frame { rows: true, start: Bound::Offset(-1), end: Bound::Offset(0) });
    for ttl in [Duration::ZERO, Duration::from_secs(60)] {
        check(&over::columns(), ["1|1", "2|2", "4|3"], || TimedOver::new(spec.clone()).with_ttl(ttl));
    }
}

#[test]
fn match_recognize_restores_within_its_memory_budget() {
    let values = ["true|false|false", "false|true|false", "false|false|true"];
    check(&match_recognize::columns(), values, || MatchRecognize::new(match_recognize::spec()));
}
