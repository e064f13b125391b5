//! Runs random changelogs through every combination of triggers, with restores and spilling, against a model.

use std::collections::BTreeMap;

use streamkeeper_dataflow::base::time::MAX_WATERMARK;
use streamkeeper_dataflow::snapshot::state::StateSegment;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_sql_expr::spec::{WindowInput, WindowProperty, count_call};

use super::*;
use crate::harness::{Harness, batch};

const SIZE_MS: i64 = 1_000;
/// Longer than any test runs, so that only the test fires timers.
const DELAY_MS: i64 = 3_600_000;

fn input_fields() -> Vec<Field> {
    let time = |name| Field::new(name, TypeKind::Timestamp(3).into());
    vec![Field::new("k", TypeKind::Int.into()), time("window_start"), time("window_end")]
}

/// Counts by key and window.
fn open(firing: Firing, changelog: bool, memory: usize, state: &[StateSegment]) -> Harness {
    let input = input_fields();
    let count = count_call();
    let output = vec![input[0].clone(), Field::new("n", count.data_type.clone()), input[2].clone()];
    let aggregate = WindowAggregateSpec {
        input,
        keys: vec![0],
        aggregates: vec![count],
        window: WindowInput::Attached { start: 1, end: 2 },
        changelog,
        properties: vec![WindowProperty::End],
        output,
    };
    let spec = FiringSpec { aggregate, bounds: [1, 2], time_zone: None, firing, emit_update_before: true };
    let memory = Arc::new(StateMemory::new(memory, std::env::temp_dir()));
    Harness::restore_within(memory, FiringWindowAggregate::new(spec), state, 0, 1).unwrap()
}

/// A row of the window that ends after `end` seconds. `kind` is empty, or a row kind and `|`.
fn line(kind: &str, key: i64, end: i64) -> String {
    format!("{kind}{key}|1970-01-01T00:00:{:02}|1970-01-01T00:00:{end:02}", end - 1)
}

fn push(operator: &mut Harness, changelog: bool, lines: &[String]) {
    let lines: Vec<&str> = lines.iter().map(String::as_str).collect();
    operator.push(0, batch(&input_fields(), changelog, &lines).unwrap()).unwrap();
}

/// The count of each group, by window end in seconds and key.
type Counts = BTreeMap<(i64, i64), i64>;

/// Applies the operator's output, and checks that it retracts exactly what it has emitted.
fn apply(operator: &mut Harness, materialized: &mut Counts) {
    for changes in operator.take_batches() {
        let [keys, counts, ends] =
            [0, 1, 2].map(|at| streamkeeper_sql_expr::integer_columns::widen(changes.column(at)).unwrap());
        let kinds = changes.column(3).as_primitive::<arrow::datatypes::Int8Type>();
        for row in 0..changes.num_rows() {
            let group = (ends[row] / SIZE_MS, keys[row]);
            match kinds.value(row) {
                INSERT | UPDATE_AFTER => {
                    assert_eq!(materialized.insert(group, counts[row]), None, "{group:?}")
                }
                _ => assert_eq!(materialized.remove(&group), Some(counts[row]), "{group:?}"),
            }
        }
    }
}

fn simulate(firing: Firing, changelog: bool, memory: usize, mut seed: u64) {
    let mut below = |bound: i64| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (seed >> 33) as i64 % bound
    };

    let mut operator = open(firing, changelog, memory, &[]);
    let mut model = Counts::new();
    let mut materialized = Counts::new();
    let mut watermark = 2 * SIZE_MS;
    operator.watermark(watermark).unwrap();

    for step in 0..60 {
        let mut lines = Vec::new();
        for _ in 0..=below(5) {
            let end = watermark / SIZE_MS - 1 + below(5);
            let key = below(12);
            let retracts = changelog && below(3) == 0;
            let kind = if retracts {
                "-D|"
            } else if changelog {
                "+I|"
            } else {
                ""
            };
            lines.push(line(kind, key, end));
            if end * SIZE_MS - 1 + firing.lateness_ms > watermark {
                *model.entry((end, key)).or_default() += if retracts { -1 } else { 1 };
                model.retain(|_, count| *count > 0);
            }
        }
        push(&mut operator, changelog, &lines);

        let timers_fire = below(6) == 0;
        if timers_fire {
            operator.processing_time(DELAY_MS).unwrap();
        }
        if below(4) == 0 {
            watermark += below(800);
            operator.watermark(watermark).unwrap();
        }

        apply(&mut operator, &mut materialized);
        for group in model.keys().chain(materialized.keys()) {
            let is_open = group.0 * SIZE_MS - 1 > watermark;
            let expected = match if is_open { firing.early_delay_ms } else { Some(firing.late_delay_ms) } {
                None => None,
                Some(delay) if delay == 0 || timers_fire => model.get(group),
                Some(_) => continue,
            };
            assert_eq!(materialized.get(group), expected, "{firing:?}, {changelog}, step {step}, {group:?}");
        }

        if step % 5 == 0 {
            let state = operator.checkpoint(true).unwrap();
            if step % 20 == 10 {
                operator = open(firing, changelog, memory, &state);
            }
        }
    }

    operator.watermark(MAX_WATERMARK).unwrap();
    apply(&mut operator, &mut materialized);
    assert_eq!(materialized, model, "{firing:?}, {changelog}");
    assert_eq!(operator.next_processing_time(), None);
}

#[test]
fn each_trigger_emits_the_due_results_across_restores_and_spills() {
    let mut seed = 0;
    for early_delay_ms in [None, Some(0), Some(DELAY_MS)] {
        for (late_delay_ms, lateness_ms) in [(0, 0), (0, 1_500), (DELAY_MS, 1_500)] {
            for (changelog, memory) in [(false, 1), (true, 1), (true, usize::MAX)] {
                seed += 1;
                simulate(Firing { early_delay_ms, late_delay_ms, lateness_ms }, changelog, memory, seed);
            }
        }
    }
}

#[test]
fn pending_change_survives_a_restore_with_a_different_delay() {
    let firing = Firing { early_delay_ms: Some(DELAY_MS), late_delay_ms: 0, lateness_ms: 0 };
    let mut operator = open(firing, false, usize::MAX, &[]);
    let row = [line("", 7, 1)];
    push(&mut operator, false, &row);
    assert_eq!((operator.take().len(), operator.next_processing_time()), (0, Some(DELAY_MS)));
    operator.processing_time(DELAY_MS).unwrap();
    assert_eq!(operator.take(), ["+I[7, 1, 1970-01-01T00:00:01]"]);
    push(&mut operator, false, &row);
    let state = operator.snapshot().unwrap();
    let mut operator = open(Firing { early_delay_ms: Some(0), ..firing }, false, usize::MAX, &state);
    push(&mut operator, false, &row);
    let changes: Vec<String> = operator.take().iter().map(|change| change[..7].to_owned()).collect();
    assert_eq!(changes, ["-U[7, 1", "+U[7, 2", "-U[7, 2", "+U[7, 3"]);
}
