use std::sync::Arc;

use arrow::array::AsArray;
use arrow::datatypes::TimestampMillisecondType;
use streamkeeper_sql_expr::spec::{IntervalJoinSpec, JoinKind, JoinSpec};
use streamkeeper_sql_operators::harness::{Harness, batch, rows};
use streamkeeper_sql_operators::join::IntervalJoin;
use streamkeeper_types::schema::Field;

use crate::join_support::{Cluster, Less, Random, at, bigint, lines, sorted, string, timestamp};

fn side_fields(prefix: &str) -> Vec<Field> {
    vec![string(&format!("{prefix}k")), timestamp(&format!("{prefix}t")), bigint(&format!("{prefix}v"))]
}

fn spec(kind: JoinKind, lower_ms: i64, upper_ms: i64, condition: bool) -> IntervalJoinSpec {
    IntervalJoinSpec {
        join: JoinSpec {
            kind,
            left: side_fields("l"),
            right: side_fields("r"),
            left_keys: vec![0],
            right_keys: vec![0],
            condition: condition.then(|| Arc::new(Less::new(2, 5)) as _),
            output: [side_fields("l"), side_fields("r")].concat(),
        },
        left_time: 1,
        right_time: 1,
        lower_ms,
        upper_ms,
    }
}

fn row(key: &str, time: i64, value: u64) -> String {
    format!("{key}|{}|{value}", at(time))
}

fn format_row(row: Option<&(String, i64, u64)>) -> String {
    match row {
        None => "null, null, null".into(),
        Some((key, time, value)) => {
            let time = at(*time);
            format!("{key}, {}, {value}", time.strip_suffix(".000").unwrap_or(&time))
        }
    }
}

#[test]
fn left_interval_join_pads_a_row_once_no_match_can_arrive() {
    let spec = spec(JoinKind::Left, -100, 50, false);
    let mut join = Harness::open(IntervalJoin::new(spec.clone())).unwrap();

    let left = [row("a", 1000, 1), row("b", 1000, 2), row("null", 1000, 3)];
    join.push(0, batch(&spec.join.left, false, &lines(&left)).unwrap()).unwrap();
    let null = ("null".to_owned(), 1000, 3);
    assert_eq!(join.take(), [format!("+I[{}, null, null, null]", format_row(Some(&null)))]);

    let right =
        [row("a", 950, 4), row("a", 949, 5), row("a", 1100, 6), row("a", 1101, 7), row("null", 1000, 8)];
    join.push(1, batch(&spec.join.right, false, &lines(&right)).unwrap()).unwrap();
    let a = ("a".to_owned(), 1000, 1);
    let matching_rows = [("a".to_owned(), 950, 4), ("a".to_owned(), 1100, 6)];
    let expected = matching_rows.map(|r| format!("+I[{}, {}]", format_row(Some(&a)), format_row(Some(&r))));
    assert_eq!(sorted(join.take()), sorted(expected.to_vec()));

    assert_eq!(join.watermark(1099).unwrap(), 999);
    assert!(join.take().is_empty());
    assert_eq!(join.watermark(1100).unwrap(), 1000);
    assert_eq!(
        join.take(),
        [format!("+I[{}, null, null, null]", format_row(Some(&("b".to_owned(), 1000, 2))))]
    );

    // A late row matches the rows that are still stored. If it has no match, it is emitted at the next
    // watermark.
    let late = [row("a", 1055, 9), row("c", 1000, 10)];
    join.push(0, batch(&spec.join.left, false, &lines(&late)).unwrap()).unwrap();
    let first_match = format!(
        "+I[{}, {}]",
        format_row(Some(&("a".to_owned(), 1055, 9))),
        format_row(Some(&("a".to_owned(), 1101, 7)))
    );
    let second_match = format!(
        "+I[{}, {}]",
        format_row(Some(&("a".to_owned(), 1055, 9))),
        format_row(Some(&("a".to_owned(), 1100, 6)))
    );
    let unmatched = format!("+I[{}, null, null, null]", format_row(Some(&("c".to_owned(), 1000, 10))));
    assert_eq!(sorted(join.take()), sorted(vec![first_match, second_match]));

    assert_eq!(join.watermark(1101).unwrap(), 1001);
    assert_eq!(join.take(), [unmatched]);

    assert_eq!(join.watermark(i64::MAX).unwrap(), i64::MAX);
    assert!(join.take().is_empty());
}

#[test]
fn interval_join_matches_nested_loops_across_rescaling() {
    let kinds = [JoinKind::Inner, JoinKind::Left, JoinKind::Right, JoinKind::Full];
    for seed in streamkeeper_test_rounds::seeds(16, 32) {
        let mut random = Random(seed);
        let (lower, upper) = [(-30, 20), (0, 0), (5, 40), (-50, -10), (10, 5)][random.below(5) as usize];
        let spec = spec(kinds[seed as usize % 4], lower, upper, seed % 8 >= 4);
        let mut cluster = Cluster::new(|| IntervalJoin::new(spec.clone()), &[&[0], &[0]], 1);
        let mut sides: [Vec<(String, i64, u64)>; 2] = [Vec::new(), Vec::new()];
        let mut emitted = Vec::new();
        let mut value = 0;
        let mut forwarded = i64::MIN;
        for step in 0..30 {
            let input = random.below(2) as usize;
            let mut text = Vec::new();
            for _ in 0..1 + random.below(40) {
                let key = if random.below(20) == 0 { "null".into() } else { format!("k{}", random.below(4)) };
                let time = step * 10 + random.below(60) as i64;
                value += 1;
                let shuffled = value * 7919 % 1009;
                text.push(row(&key, time, shuffled));
                sides[input].push((key, time, shuffled));
            }
            let fields = if input == 0 { &spec.join.left } else { &spec.join.right };
            cluster.push(input, batch(fields, false, &lines(&text)).unwrap());
            let next = cluster.watermark((step + 1) * 10 - 1);
            for batch in cluster.take_batches() {
                for column in [1, 4] {
                    let times = batch.column(column).as_primitive::<TimestampMillisecondType>();
                    assert!(times.iter().flatten().all(|time| time > forwarded), "seed {seed}: late output");
                }
                emitted.extend(rows(&[batch]));
            }
            forwarded = next;
            if random.below(4) == 0 {
                emitted.extend(cluster.rescale(1 + random.below(3) as usize));
            }
        }
        cluster.watermark(i64::MAX);
        emitted.extend(cluster.take());
        let matches = |l: &(String, i64, u64), r: &(String, i64, u64)| {
            l.0 == r.0
                && l.0 != "null"
                && (lower..=upper).contains(&(l.1 - r.1))
                && (spec.join.condition.is_none() || l.2 < r.2)
        };
        let [left, right] = &sides;
        let mut expected = Vec::new();
        for l in left {
            let matching_rows = right.iter().filter(|r| matches(l, r)).collect::<Vec<_>>();
            expected.extend(
                matching_rows.iter().map(|r| format!("+I[{}, {}]", format_row(Some(l)), format_row(Some(r)))),
            );
            if matching_rows.is_empty() && matches!(spec.join.kind, JoinKind::Left | JoinKind::Full) {
                expected.push(format!("+I[{}, {}]", format_row(Some(l)), format_row(None)));
            }
        }
        if matches!(spec.join.kind, JoinKind::Right | JoinKind::Full) {
            let unmatched = right.iter().filter(|r| !left.iter().any(|l| matches(l, r)));
            expected.extend(unmatched.map(|r| format!("+I[{}, {}]", format_row(None), format_row(Some(r)))));
        }
        assert_eq!(sorted(emitted), sorted(expected), "seed {seed}");
    }
}
