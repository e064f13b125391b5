//! Tests of MATCH_RECOGNIZE across batch boundaries and restores. Other tests compare its matches with
//! Flink's.

use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext};
use streamkeeper_dataflow::base::time::ManualClock;
use streamkeeper_dataflow::snapshot::state::{RestoredState, StateWriter};
use streamkeeper_sql_expr::pattern::{PatternElement, SkipStrategy};
use streamkeeper_sql_operators::harness::{Harness, batch};
use streamkeeper_sql_operators::match_recognize::{Condition, MatchRecognize, MatchSpec};
use streamkeeper_types::schema::{Field, TypeKind};

use crate::join_support::{Cluster, Random, at, lines, sorted, string, timestamp};

/// The input columns: key, event time, and whether each of three variables accepts the row.
pub(crate) fn columns() -> Vec<Field> {
    let accepted = ["a", "b", "c"].map(|name| Field::new(name, TypeKind::Boolean.into()));
    [string("k"), timestamp("ts")].into_iter().chain(accepted).collect()
}

pub(crate) fn row(random: &mut Random, now: i64) -> String {
    let accepts = [(); 3].map(|()| random.below(5) < 3);
    let time = at(now + random.below(900) as i64);
    format!("k{}|{time}|{}|{}|{}", random.below(25), accepts[0], accepts[1], accepts[2])
}

/// The pattern `A B+ C`. A match emits only its key.
pub(crate) fn spec() -> MatchSpec {
    let element = |(name, most): (&str, Option<u32>)| {
        let greedy = most.is_none();
        PatternElement { name: name.to_owned(), least: 1, most, greedy }
    };
    MatchSpec {
        input: columns(),
        partition: vec![0],
        time: Some(1),
        order: Vec::new(),
        elements: [("A", Some(1)), ("B", None), ("C", Some(1))].map(element).to_vec(),
        conditions: [2, 3, 4].map(Condition::Column).to_vec(),
        skip: SkipStrategy::PastLastRow,
        within_ms: Some(20_000),
        measures: Vec::new(),
        output: vec![string("k")],
    }
}

#[test]
fn matches_do_not_depend_on_restores_or_batch_boundaries() {
    for seed in streamkeeper_test_rounds::seeds(10, 100) {
        let mut random = Random(seed);
        let mut cluster = Cluster::new(|| MatchRecognize::new(spec()), &[&[0]], 1);
        let mut reference = Harness::open(MatchRecognize::new(spec())).unwrap();
        let mut emitted = Vec::new();
        for step in 0..20 {
            let rows: Vec<String> = (0..random.below(60)).map(|_| row(&mut random, step * 1_000)).collect();
            if !rows.is_empty() {
                reference.push(0, batch(&columns(), false, &lines(&rows)).unwrap()).unwrap();
                for part in rows.chunks(1 + random.below(20) as usize) {
                    cluster.push(0, batch(&columns(), false, &lines(part)).unwrap());
                }
            }
            cluster.watermark(step * 1_000);
            reference.watermark(step * 1_000).unwrap();
            if random.below(3) == 0 {
                emitted.extend(cluster.rescale(1 + random.below(4) as usize));
            }
        }
        cluster.watermark(i64::MAX);
        reference.watermark(i64::MAX).unwrap();
        emitted.extend(cluster.take());
        let expected = sorted(reference.take());
        assert!(expected.len() > 20, "seed {seed}: {} matches", expected.len());
        assert_eq!(sorted(emitted), expected, "seed {seed}");
    }
}

#[test]
fn stale_deadline_of_a_completed_match_does_not_affect_other_keys() {
    let mut matches = Harness::open(MatchRecognize::new(spec())).unwrap();
    let mut push = |rows: &[(&str, i64, usize)], watermark: i64| {
        let accepted = |which| [0, 1, 2].map(|variable| (variable == which).to_string()).join("|");
        let row =
            |(key, time, which): &(&str, i64, usize)| format!("{key}|{}|{}", at(*time), accepted(*which));
        let rows: Vec<String> = rows.iter().map(row).collect();
        matches.push(0, batch(&columns(), false, &lines(&rows)).unwrap()).unwrap();
        matches.watermark(watermark).unwrap();
        matches.take()
    };
    assert_eq!(push(&[("old", 1, 0), ("old", 2, 1)], 2), Vec::<String>::new());
    assert_eq!(push(&[("old", 3, 2)], 30_000), ["+I[old]"]);
    // Each key has only a part of the pattern, so neither matches.
    let rows = [("one", 30_001, 0), ("two", 30_002, 1), ("two", 30_003, 2)];
    assert_eq!(push(&rows, 40_000), Vec::<String>::new());
}

#[test]
fn too_many_partial_matches_fail_with_advice_to_add_within() {
    let element = |name: &str| PatternElement { name: name.to_owned(), least: 1, most: None, greedy: false };
    let elements = vec![element("A"), element("B"), PatternElement { most: Some(1), ..element("C") }];
    let matches = MatchRecognize::new(MatchSpec { elements, within_ms: None, ..spec() });
    let mut matches = Harness::open(matches.with_most_attempts(1_000)).unwrap();
    let rows = vec![format!("k|{}|true|true|false", at(0)); 200];
    matches.push(0, batch(&columns(), false, &lines(&rows)).unwrap()).unwrap();
    let error = matches.watermark(i64::MAX).unwrap_err().to_string();
    assert!(error.contains("add a WITHIN clause to the pattern"), "{error}");
}

#[test]
fn processing_time_partial_match_survives_a_restore_until_its_deadline() {
    let rows = |lines: &[&str]| {
        let lines: Vec<String> = lines.iter().map(|accepts| format!("k|{}|{accepts}", at(0))).collect();
        batch(&columns(), false, &self::lines(&lines)).unwrap()
    };
    let match_count_after_restore = |restored_at: i64| {
        let matches = || MatchRecognize::new(MatchSpec { time: None, ..spec() });
        let mut context = OperatorContext::detached("operator", 0, 1);
        let mut before = matches();
        let mut found: Vec<RecordBatch> = Vec::new();
        before.open(&context).unwrap();
        before.on_batch(0, rows(&["true|false|false", "false|true|false"]), &mut found).unwrap();
        let mut writer = StateWriter::new("operator");
        before.snapshot(1).unwrap().expect("the operator has state")(&mut writer).unwrap();

        context.restored = RestoredState::share(&writer.into_segments(), 0, 1, |_| true).unwrap();
        context.clock = Arc::new(ManualClock::new(restored_at));
        let mut after = matches();
        after.open(&context).unwrap();
        after.on_batch(0, rows(&["false|false|true"]), &mut found).unwrap();
        found.iter().map(RecordBatch::num_rows).sum::<usize>()
    };
    assert_eq!(match_count_after_restore(19_999), 1);
    assert_eq!(match_count_after_restore(20_000), 0);
}
