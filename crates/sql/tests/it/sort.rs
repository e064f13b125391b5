//! ORDER BY, OFFSET and FETCH of a whole result.

use streamkeeper_sql_expr::spec::SortKey;
use streamkeeper_sql_operators::harness::{Harness, batch};
use streamkeeper_sql_operators::sort::{Sort, SortSpec};
use streamkeeper_types::schema::{Field, TypeKind};

use crate::join_support::{Cluster, Random, at, bigint, lines, string, timestamp};

fn spec(input: Vec<Field>) -> SortSpec {
    let order = vec![SortKey { column: 0, descending: false, nulls_first: true }];
    SortSpec { input, changelog: false, order, offset: 0, fetch: None, by_time: false }
}

#[test]
fn sort_order_is_correct_across_restores() {
    for seed in 0..6 {
        let mut random = Random(seed);
        let mut spec = spec(vec![bigint("v"), bigint("id")]);
        spec.changelog = seed % 2 == 0;
        spec.order[0].descending = seed % 3 == 0;
        spec.offset = random.below(3);
        spec.fetch = (seed % 4 > 0).then(|| random.below(40));
        let operator_spec = spec.clone();
        let mut sort = Cluster::new(move || Sort::new(operator_spec.clone()), &[&[]], 1);
        let mut rows: Vec<(u64, u64)> = Vec::new();
        let mut id = 0;
        for _ in 0..4 {
            let mut changes = Vec::new();
            for _ in 0..4000 {
                if spec.changelog && !rows.is_empty() && random.below(3) == 0 {
                    let (v, id) = rows.swap_remove(random.below(rows.len() as u64) as usize);
                    changes.push(format!("-D|{v}|{id}"));
                } else {
                    id += 1;
                    // The values are unique, so that the result does not depend on the arrival order.
                    let v = random.below(1000) * 100_000 + id;
                    rows.push((v, id));
                    changes.push(if spec.changelog { format!("+I|{v}|{id}") } else { format!("{v}|{id}") });
                }
            }
            sort.push(0, batch(&spec.input, spec.changelog, &lines(&changes)).unwrap());
            assert_eq!(sort.watermark(7), i64::MIN);
            assert!(sort.rescale(1).is_empty());
        }
        rows.sort_unstable();
        if spec.order[0].descending {
            rows.reverse();
        }
        let fetch = spec.fetch.unwrap_or(u64::MAX) as usize;
        let expected: Vec<String> = rows
            .iter()
            .skip(spec.offset as usize)
            .take(fetch)
            .map(|(v, id)| format!("+I[{v}, {id}]"))
            .collect();
        assert_eq!(sort.watermark(i64::MAX), i64::MAX);
        assert_eq!(sort.take(), expected, "seed {seed}");
    }
}

#[test]
fn limit_without_order_by_emits_rows_immediately() {
    let spec = SortSpec { order: vec![], offset: 2, fetch: Some(3), ..spec(vec![string("k")]) };
    let operator_spec = spec.clone();
    let mut limit = Cluster::new(move || Sort::new(operator_spec.clone()), &[&[]], 1);
    limit.push(0, batch(&spec.input, false, &["a", "b", "c"]).unwrap());
    assert_eq!(limit.rescale(1), ["+I[c]"]);
    assert_eq!(limit.watermark(7), 7);
    limit.push(0, batch(&spec.input, false, &["d", "e", "f"]).unwrap());
    limit.watermark(i64::MAX);
    assert_eq!(limit.take(), ["+I[d]", "+I[e]"]);
}

#[test]
fn unbounded_input_is_sorted_by_event_time_up_to_the_watermark() {
    let spec = SortSpec { by_time: true, ..spec(vec![timestamp("t"), string("k")]) };
    let mut sort = Harness::open(Sort::new(spec.clone())).unwrap();
    let row = |ms: i64, k: &str| format!("{}|{k}", at(ms));
    let shown = |ms: i64, k: &str| format!("+I[{}, {k}]", at(ms));

    sort.push(
        0,
        batch(&spec.input, false, &lines(&[row(3001, "a"), row(1001, "b"), row(2001, "c")])).unwrap(),
    )
    .unwrap();
    assert_eq!(sort.watermark(2001).unwrap(), 2001);
    assert_eq!(sort.take(), [shown(1001, "b"), shown(2001, "c")]);

    sort.push(0, batch(&spec.input, false, &lines(&[row(2001, "late"), row(2002, "d")])).unwrap()).unwrap();
    assert_eq!(sort.metrics.num_late_records_dropped.get(), 1);

    sort.watermark(i64::MAX).unwrap();
    assert_eq!(sort.take(), [shown(2002, "d"), shown(3001, "a")]);
}

#[test]
fn sort_with_limit_returns_a_prefix_of_the_full_sort() {
    let keys = [
        (bigint("v"), ["-3", "0", "7", "8", "null"]),
        (string("v"), ["a", "ab", "b", "é", "null"]),
        (Field::new("v", TypeKind::Double.into()), ["-0.0", "0.0", "NaN", "-1.5", "null"]),
    ];
    for seed in streamkeeper_test_rounds::seeds(6, 120) {
        let mut random = Random(seed);
        let (key, values) = &keys[seed as usize % keys.len()];
        let mut spec = spec(vec![key.clone(), bigint("tie")]);
        spec.order[0] = SortKey { column: 0, descending: seed % 2 == 0, nulls_first: random.below(2) == 0 };
        spec.order.push(SortKey { column: 1, descending: true, nulls_first: false });
        let limit = 1 + random.below(4000);

        let mut unlimited = Harness::open(Sort::new(spec.clone())).unwrap();
        let mut limited = Harness::open(Sort::new(SortSpec { fetch: Some(limit), ..spec.clone() })).unwrap();
        for _ in 0..4 {
            let row = |_| format!("{}|{}", values[random.below(5) as usize], random.below(1000));
            let rows = batch(&spec.input, false, &lines(&Vec::from_iter((0..3000).map(row)))).unwrap();
            unlimited.push(0, rows.clone()).unwrap();
            limited.push(0, rows).unwrap();
        }

        unlimited.finish().unwrap();
        limited.finish().unwrap();
        assert!(limited.take() == unlimited.take()[..limit as usize], "seed {seed}");
    }
}
