//! Checks the multi-way join against a model, with randomly interleaved inputs, spills, restores and
//! rescales.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_test_rounds::Random;
use streamkeeper_types::schema::{DataType, TypeKind};

use super::*;
use crate::harness::{Harness, batch, with_partial_input};

/// The reference columns of each match input, as indices into the columns `id`, `a` and `b`.
const REFERENCES: [&[usize]; 3] = [&[1], &[1, 2], &[]];

fn row_columns() -> Vec<Field> {
    vec![
        Field::new("id", TypeKind::Int.into()),
        Field::new("a", TypeKind::Int.into()),
        Field::new("b", DataType::string()),
    ]
}

fn new_join(ttl: Duration) -> MultiJoin {
    let input = |reference: &[usize]| MatchInput {
        reference: reference.to_vec(),
        columns: vec![Field::new("name", DataType::string())],
    };
    MultiJoin::new(MultiJoinSpec {
        columns: row_columns(),
        key: vec![0],
        matches: REFERENCES.map(input).into(),
        ttl,
    })
}

fn push(task: &mut Harness, input: usize, changes: &[&str]) {
    let mut columns = row_columns();
    if input > 0 {
        columns = [0].iter().chain(REFERENCES[input - 1]).map(|column| columns[*column].clone()).collect();
        columns.push(Field::new("name", DataType::string()));
    }
    task.push(input, batch(&columns, true, changes).unwrap()).unwrap();
}

/// The values of a row, followed by those of its matches.
type JoinedRow = [String; 6];

/// The part of a result that an input delivers.
fn input_part(result: &JoinedRow, input: usize) -> String {
    let columns =
        if input == 0 { vec![0, 1, 2] } else { [&[0], REFERENCES[input - 1], &[2 + input]].concat() };
    columns.iter().map(|column| result[*column].as_str()).collect::<Vec<_>>().join("|")
}

/// Returns the changes of each input, and the final results by key.
fn random_changelogs(
    random: &mut Random,
    key_count: usize,
) -> (Vec<VecDeque<String>>, BTreeMap<usize, JoinedRow>) {
    let mut queues = vec![VecDeque::new(); 1 + REFERENCES.len()];
    let mut results = BTreeMap::new();
    for _ in 0..4 * key_count {
        let key = random.below(key_count);
        let old = results.remove(&key);
        if random.below(4) > 0 {
            let mut new: JoinedRow = std::array::from_fn(|_| ["null", "1", "2"][random.below(3)].to_owned());
            new[0] = key.to_string();
            results.insert(key, new);
        }

        for (input, queue) in queues.iter_mut().enumerate() {
            let before = old.as_ref().map(|old| input_part(old, input));
            let after = results.get(&key).map(|new| input_part(new, input));
            if before != after {
                queue.extend(before.map(|row| format!("-D|{row}")));
                queue.extend(after.map(|row| format!("+I|{row}")));
            }
        }
    }
    (queues, results)
}

/// Applies changes by key, as an upsert sink does. Additions and retractions of a key must alternate, and
/// each retraction must equal the added row.
fn apply(sink: &mut BTreeMap<usize, String>, changes: Vec<String>) {
    for change in changes {
        let row = change[3..change.len() - 1].to_owned();
        let key = row.split(',').next().unwrap().parse().unwrap();
        if change.starts_with('+') {
            assert_eq!(sink.insert(key, row), None, "{change}");
        } else {
            assert_eq!(sink.remove(&key), Some(row), "{change}");
        }
    }
}

#[test]
fn results_do_not_depend_on_the_order_of_inputs_or_on_spills_and_restores() {
    for seed in streamkeeper_test_rounds::seeds(3, 300) {
        let mut random = Random(seed);
        let spills = seed % 3 == 0;
        let (mut queues, results) = random_changelogs(&mut random, if spills { 1500 } else { 20 });
        let limit = if spills { 64 << 10 } else { 1 << 30 };
        let restore = |segments: &[_]| {
            let memory = Arc::new(StateMemory::new(limit, std::env::temp_dir()));
            Harness::restore_within(memory, new_join(Duration::ZERO), segments, 0, 1).unwrap()
        };

        let mut task = restore(&[]);
        let mut sink = BTreeMap::new();
        while queues.iter().any(|queue| !queue.is_empty()) {
            let input = random.below(queues.len());
            let count = queues[input].len().min(1 + random.below(if spills { 200 } else { 12 }));
            let changes: Vec<String> = queues[input].drain(..count).collect();
            if !changes.is_empty() {
                push(&mut task, input, &changes.iter().map(String::as_str).collect::<Vec<_>>());
            }
            apply(&mut sink, task.take());

            match random.below(30) {
                0 => task = restore(&task.checkpoint(true).unwrap()),
                1 => drop(task.checkpoint(true).unwrap()),
                2 => {
                    let segments = task.snapshot().unwrap();
                    task.reassign(&segments, 1, 2).unwrap();
                    task.reassign(&segments, 0, 1).unwrap();
                }
                _ => {}
            }
        }

        let expected = results.into_iter().map(|(key, row)| (key, row.join(", ")));
        assert_eq!(sink, expected.collect(), "seed {seed}");
    }
}

#[test]
fn row_is_emitted_once_it_has_all_matches_and_updated_in_place() {
    let mut task = Harness::open(new_join(Duration::ZERO)).unwrap();
    push(&mut task, 0, &["+I|7|1|x"]);
    push(&mut task, 1, &["+I|7|1|Ann"]);
    push(&mut task, 2, &["+I|7|1|x|null"]);
    assert_eq!(task.take(), [""; 0]);

    push(&mut task, 3, &["+I|7|paid"]);
    assert_eq!(task.take(), ["+I[7, 1, x, Ann, null, paid]"]);

    push(&mut task, 1, &["-U|7|1|Ann", "+U|7|1|Anna"]);
    assert_eq!(task.take(), ["-U[7, 1, x, Ann, null, paid]", "+U[7, 1, x, Anna, null, paid]"]);
}

#[test]
fn unmatched_retraction_is_forwarded_only_with_a_ttl() {
    for (ttl, expected) in [(0, &[][..]), (60, &["-D[7, 1, x, null, null, null]"])] {
        let mut task = Harness::open(with_partial_input(new_join(Duration::from_secs(ttl)))).unwrap();
        push(&mut task, 0, &["-D|7|1|x"]);
        assert_eq!(task.take(), expected);
    }
}
