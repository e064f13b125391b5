//! Tests of a few keys whose state far exceeds the memory budget. The operators must emit the same rows as
//! with unlimited memory, and stay within the budget.

use std::collections::VecDeque;
use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::api::operator::Operator;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_sql_expr::spec::{AggregateCall, GroupAggregateSpec, JoinKind, JoinSpec, RegularJoinSpec};
use streamkeeper_sql_operators::group_aggregate::GroupAggregate;
use streamkeeper_sql_operators::harness::{Harness, batch};
use streamkeeper_sql_operators::join::RegularJoin;
use streamkeeper_types::schema::Field;

use crate::join_support::{Less, Random, bigint, lines, sorted, string};
use crate::window::call;

const MEMORY_BUDGET: usize = 96 << 10;

/// Two instances of an operator: one with unlimited memory, and one with a small budget.
struct OperatorPair<F> {
    make: F,
    memories: [Arc<StateMemory>; 2],
    tasks: [Harness; 2],
    /// The peak memory usage of each instance.
    peak_bytes: [usize; 2],
    /// Contains the spill directory.
    temp_dir: tempfile::TempDir,
}

impl<F: Fn() -> O, O: Operator<RecordBatch, RecordBatch> + 'static> OperatorPair<F> {
    fn new(make: F) -> Self {
        let temp_dir = tempfile::tempdir().unwrap();
        let memories = [usize::MAX, MEMORY_BUDGET]
            .map(|limit| Arc::new(StateMemory::new(limit, temp_dir.path().join("spill"))));
        let tasks =
            memories.clone().map(|memory| Harness::restore_within(memory, make(), &[], 0, 1).unwrap());
        Self { make, memories, tasks, peak_bytes: [0; 2], temp_dir }
    }

    /// Replaces the spill directory with a file, so that spilling fails. The directory must already have been
    /// used.
    fn break_spill_directory(&self) {
        let directory = self.temp_dir.path().join("spill");
        std::fs::remove_dir(&directory).unwrap();
        std::fs::write(&directory, "").unwrap();
    }

    /// Pushes a batch to both instances, and returns their outputs.
    fn push(&mut self, input: usize, batch: &RecordBatch) -> [Vec<String>; 2] {
        self.tasks.iter_mut().for_each(|task| task.push(input, batch.clone()).unwrap());
        self.peak_bytes = [0, 1].map(|at| self.peak_bytes[at].max(self.memories[at].used()));
        self.tasks.each_mut().map(Harness::take)
    }

    /// Restores both instances from a checkpoint of the instance with the small budget.
    fn restart(&mut self) {
        let state = self.tasks[1].checkpoint(true).unwrap();
        self.tasks = self
            .memories
            .clone()
            .map(|memory| Harness::restore_within(memory, (self.make)(), &state, 0, 1).unwrap());
    }

    fn assert_bounded(&self, what: &str) {
        let [unlimited, limited] = self.peak_bytes;
        assert!(
            unlimited > 4 * MEMORY_BUDGET && limited < 2 * MEMORY_BUDGET,
            "{what}: {limited} bytes with a memory limit, {unlimited} without"
        );
    }
}

fn columns(side: &str) -> Vec<Field> {
    vec![bigint(&format!("{side}k")), bigint(&format!("{side}v")), string(&format!("{side}s"))]
}

#[test]
fn large_distinct_and_min_max_state_of_few_groups_needs_little_memory() {
    check_aggregation(None);
}

#[test]
fn join_key_with_very_many_rows_needs_little_memory() {
    check_join(None);
}

#[test]
fn wide_keys_stay_in_memory_when_the_spill_directory_breaks() {
    check_aggregation(Some(60));
    check_join(Some(30));
}

/// Checks an aggregation. The spill directory becomes unusable in round `breaks_at`.
fn check_aggregation(breaks_at: Option<u64>) {
    use AggregateFunction::{Count, Max, Min, Sum};
    let input = columns("");
    let calls: Vec<AggregateCall> =
        [(Count, 1, true), (Count, 2, true), (Min, 1, false), (Max, 2, false), (Sum, 1, false)]
            .map(|(function, column, distinct)| call(&input, function, &[column], distinct))
            .to_vec();
    for keys in [&[0][..], &[]] {
        let results = calls.iter().map(|call| Field::new(call.name.clone(), call.data_type.clone()));
        let spec = GroupAggregateSpec {
            input: input.clone(),
            keys: keys.to_vec(),
            input_changelog: true,
            emit_update_before: true,
            output_changelog: true,
            output: keys.iter().map(|key| input[*key].clone()).chain(results).collect(),
            aggregates: calls.clone(),
        };
        let mut pair = OperatorPair::new(|| GroupAggregate::new(spec.clone()));
        let mut random = Random(3);
        let mut live = VecDeque::new();
        // The oldest rows have the smallest values and are retracted first, so the new minimum is repeatedly
        // a spilled value.
        for round in 0..150 {
            if breaks_at == Some(round) {
                pair.break_spill_directory();
            }
            let change = |row: u64| {
                if round >= 75 || (round >= 20 && row.is_multiple_of(5)) {
                    return live.pop_front().map(|row| format!("-D|{row}"));
                }
                let row =
                    format!("{}|{}|s{}", random.below(3), round * 60 + random.below(400), random.below(9000));
                live.push_back(row.clone());
                Some(format!("+I|{row}"))
            };
            let changes: Vec<String> = (0..100).filter_map(change).collect();
            if changes.is_empty() {
                break;
            }
            let [expected, actual] = pair.push(0, &batch(&input, true, &lines(&changes)).unwrap());
            assert_eq!(actual, expected, "by {keys:?}, round {round}");
            match round % 25 {
                10 | 15 | 22 => drop(pair.tasks[1].checkpoint(true).unwrap()),
                18 => drop(pair.tasks[1].checkpoint(false).unwrap()),
                24 => pair.restart(),
                _ => {}
            }
        }
        assert!(live.is_empty());
        if breaks_at.is_none() {
            pair.assert_bounded(&format!("by {keys:?}"));
        }
    }
}

/// Checks a regular join. The spill directory becomes unusable in round `breaks_at`.
fn check_join(breaks_at: Option<u64>) {
    let sides = [columns("l"), columns("r")];
    for (kind, changelog) in
        [(JoinKind::Inner, false), (JoinKind::Left, false), (JoinKind::Full, true), (JoinKind::Anti, true)]
    {
        let join = JoinSpec {
            kind,
            left: sides[0].clone(),
            right: sides[1].clone(),
            left_keys: vec![0],
            right_keys: vec![0],
            condition: Some(Arc::new(Less::new(1, 4))),
            output: if kind == JoinKind::Anti { sides[0].clone() } else { sides.concat() },
        };
        let spec = RegularJoinSpec {
            join,
            left_changelog: changelog,
            right_changelog: changelog,
            output_changelog: true,
        };
        let mut pair = OperatorPair::new(|| RegularJoin::new(spec.clone()));
        let mut random = Random(5);
        let mut live = [Vec::new(), Vec::new()];
        for round in 0..60 {
            if breaks_at == Some(round) {
                pair.break_spill_directory();
            }
            let input = usize::from(round % 4 == 3);
            let (rows, values) = [(200, 5000), (2, 300)][input];
            let change = |_| {
                let live: &mut Vec<String> = &mut live[input];
                if changelog && !live.is_empty() && random.below(4) == 0 {
                    return format!("-D|{}", live.swap_remove(random.below(live.len() as u64) as usize));
                }
                let row =
                    format!("{}|{}|some text {}", random.below(2), random.below(values), random.below(3));
                live.push(row.clone());
                if changelog { format!("+I|{row}") } else { row }
            };
            let changes: Vec<String> = (0..rows).map(change).collect();
            let actual = pair.push(input, &batch(&sides[input], changelog, &lines(&changes)).unwrap());
            // With updating input, the order of matches is unspecified.
            let [expected, actual] = actual.map(|rows| if changelog { sorted(rows) } else { rows });
            assert_eq!(actual, expected, "{kind:?}, round {round}");
            match round % 20 {
                11 | 15 | 16 => drop(pair.tasks[1].checkpoint(true).unwrap()),
                13 => drop(pair.tasks[1].checkpoint(false).unwrap()),
                17 => pair.restart(),
                _ => {}
            }
        }
        if breaks_at.is_none() {
            pair.assert_bounded(&format!("{kind:?}"));
        }
    }
}
