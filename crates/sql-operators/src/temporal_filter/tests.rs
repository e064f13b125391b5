//! Random changes, clock advances, restores and rescales, against the condition evaluated on all input rows.

use std::collections::BTreeMap;

use proptest::prelude::*;
use streamkeeper_dataflow::base::time::ManualClock;
use streamkeeper_dataflow::data::key_group::{DEFAULT_MAX_PARALLELISM, key_group, subtask_of};
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_sql_expr::expr::{EvalContext, call, compile};

use super::*;
use crate::harness::{Harness, batch};
use crate::keys::hash_columns;

#[derive(Debug, Clone)]
enum Step {
    /// Each row has a key, a time in seconds or NULL, and is added or removed.
    Changes(Vec<(u8, Option<i64>, bool)>),
    Wait(i64),
    /// Restores a checkpoint at this parallelism, after a downtime in seconds.
    Restore(usize, i64),
    Checkpoint,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let row = (0..4u8, prop::option::weighted(0.95, 0..40i64), prop::bool::weighted(0.65));
    let step = prop_oneof![
        3 => prop::collection::vec(row, 1..80).prop_map(Step::Changes),
        3 => (1..5i64).prop_map(Step::Wait),
        1 => (1..4usize, 0..4i64).prop_map(|(parallelism, downtime)| Step::Restore(parallelism, downtime)),
        1 => Just(Step::Checkpoint),
    ];
    prop::collection::vec(step, 1..25)
}

fn check_against_model(steps: &[Step], operator: &str, memory_limit: usize) {
    let fields = [Field::new("k", TypeKind::Int.into()), Field::new("t", TypeKind::BigInt.into())];
    let bound = compile(&call("UNIX_TIMESTAMP", Vec::new()).unwrap(), &EvalContext::default()).unwrap();
    let start = |state: &[_], parallelism: usize, now: i64| -> Vec<Harness> {
        let subtask = |subtask| {
            let filter = TemporalFilter::new(&fields, 1, operator, ClockBound(bound.clone()));
            let memory = Arc::new(StateMemory::new(memory_limit, std::env::temp_dir()));
            let clock = Arc::new(ManualClock::new(now * 1000));
            Harness::restore_with_clock(clock, memory, filter, state, subtask, parallelism).unwrap()
        };
        (0..parallelism).map(subtask).collect()
    };
    let rows = |lines: &[String]| {
        batch(&fields, true, &lines.iter().map(String::as_str).collect::<Vec<_>>()).unwrap()
    };

    let mut tasks = start(&[], 1, 0);
    let mut now = 0;
    let mut input = BTreeMap::<_, i64>::new();
    let mut output = BTreeMap::<_, i64>::new();

    for step in steps {
        match step {
            Step::Changes(changes) => {
                let mut lines = vec![Vec::new(); tasks.len()];
                for (key, time, adds) in changes.iter().copied() {
                    let count = input.entry((key, time)).or_default();
                    if !adds && *count == 0 {
                        continue;
                    }
                    *count += if adds { 1 } else { -1 };
                    let time = time.map_or("null".to_owned(), |time| time.to_string());
                    let line = format!("{}|{key}|{time}", if adds { "+U" } else { "-U" });
                    let mut hashes = Vec::new();
                    hash_columns(&rows(std::slice::from_ref(&line)).columns()[..2], 1, &mut hashes).unwrap();
                    let group = key_group(hashes[0], DEFAULT_MAX_PARALLELISM);
                    lines[subtask_of(group, tasks.len(), DEFAULT_MAX_PARALLELISM)].push(line);
                }
                for (task, lines) in tasks.iter_mut().zip(lines).filter(|(_, lines)| !lines.is_empty()) {
                    task.push(0, rows(&lines)).unwrap();
                }
            }
            Step::Wait(seconds) => now += seconds,
            Step::Restore(parallelism, downtime) => {
                let state: Vec<_> =
                    tasks.iter_mut().flat_map(|task| task.checkpoint(true).unwrap()).collect();
                now += downtime;
                tasks = start(&state, *parallelism, now);
            }
            Step::Checkpoint => tasks.iter_mut().for_each(|task| drop(task.checkpoint(true).unwrap())),
        }

        for task in &mut tasks {
            task.set_time(now * 1000);
            // Fire the timer only if the operator has set it.
            if task.next_processing_time().is_some_and(|due| due <= now * 1000) {
                task.processing_time(now * 1000).unwrap();
            }
            for change in task.take() {
                let count = output.entry(change[2..].to_owned()).or_default();
                *count += if change.starts_with("+I") { 1 } else { -1 };
                assert!(*count >= 0, "{change} retracts a row that is not there");
            }
        }

        let holds = |time: &i64| match operator {
            ">" => *time > now,
            ">=" => *time >= now,
            "<" => *time < now,
            _ => *time <= now,
        };
        let expected_row = |((key, time), count): (&(u8, Option<i64>), &i64)| {
            if *count > 0 { Some((format!("[{key}, {}]", time.filter(holds)?), *count)) } else { None }
        };
        output.retain(|_, count| *count > 0);
        assert_eq!(output, input.iter().filter_map(expected_row).collect(), "at {now} s, after {step:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn output_materializes_to_the_rows_that_currently_satisfy_the_condition(
        steps in steps(),
        operator in prop::sample::select(vec!["<", "<=", ">", ">="]),
        memory_limit in prop::sample::select(vec![usize::MAX, 1]),
    ) {
        check_against_model(&steps, operator, memory_limit);
    }
}
