use std::sync::Arc;

use streamkeeper_sql_expr::spec::{JoinKind, JoinSpec, TemporalJoinSpec};
use streamkeeper_sql_operators::harness::{Harness, batch};
use streamkeeper_sql_operators::join::TemporalJoin;
use streamkeeper_types::schema::Field;

use crate::join_support::{Cluster, Less, Random, at, bigint, lines, sorted, string, timestamp};

fn side_fields(prefix: &str) -> Vec<Field> {
    vec![string(&format!("{prefix}k")), timestamp(&format!("{prefix}t")), bigint(&format!("{prefix}v"))]
}

fn spec(kind: JoinKind, right_changelog: bool) -> TemporalJoinSpec {
    TemporalJoinSpec {
        join: JoinSpec {
            kind,
            left: side_fields("l"),
            right: side_fields("r"),
            left_keys: vec![0],
            right_keys: vec![0],
            condition: None,
            output: [side_fields("l"), side_fields("r")].concat(),
        },
        left_changelog: false,
        right_changelog,
        left_time: 1,
        right_time: 1,
        last_rows: false,
    }
}

fn format_row(key: &str, time: i64, value: u64) -> String {
    let time = at(time);
    format!("{key}, {}, {value}", time.strip_suffix(".000").unwrap_or(&time))
}

/// A row as `kind|key|time|value`, or without a kind.
fn row(kind: &str, key: &str, time: i64, value: u64) -> String {
    let kind = if kind.is_empty() { String::new() } else { format!("{kind}|") };
    format!("{kind}{key}|{}|{value}", at(time))
}

fn push_left(join: &mut Harness, rows: &[(&str, i64, u64)]) {
    let text = rows.iter().map(|(key, time, value)| row("", key, *time, *value)).collect::<Vec<_>>();
    join.push(0, batch(&side_fields("l"), false, &lines(&text)).unwrap()).unwrap();
}

fn push_right(join: &mut Harness, rows: &[(&str, &str, i64, u64)]) {
    let text = rows.iter().map(|(kind, key, time, value)| row(kind, key, *time, *value)).collect::<Vec<_>>();
    join.push(1, batch(&side_fields("r"), true, &lines(&text)).unwrap()).unwrap();
}

fn joined_row(l: (&str, i64, u64), r: Option<(&str, i64, u64)>) -> String {
    let r = r.map_or("null, null, null".to_owned(), |r| format_row(r.0, r.1, r.2));
    format!("+I[{}, {r}]", format_row(l.0, l.1, l.2))
}

#[test]
fn row_waits_for_the_watermark_and_joins_the_version_valid_at_its_time() {
    let mut join = Harness::open(TemporalJoin::new(spec(JoinKind::Left, true))).unwrap();

    push_left(&mut join, &[("a", 15, 1), ("a", 5, 2), ("b", 10, 3), ("null", 10, 4), ("a", 25, 5)]);
    push_right(&mut join, &[("+I", "a", 10, 100), ("-U", "a", 10, 100), ("+U", "a", 20, 200)]);
    assert!(join.take().is_empty());

    assert_eq!(join.watermark(9).unwrap(), 9);
    assert_eq!(join.take(), [joined_row(("a", 5, 2), None)]);

    join.watermark(19).unwrap();
    let expected = [
        joined_row(("a", 15, 1), Some(("a", 10, 100))),
        joined_row(("b", 10, 3), None),
        joined_row(("null", 10, 4), None),
    ];
    assert_eq!(sorted(join.take()), sorted(expected.to_vec()));

    join.watermark(30).unwrap();
    assert_eq!(join.take(), [joined_row(("a", 25, 5), Some(("a", 20, 200)))]);
}

#[test]
fn delete_ends_a_version_and_last_version_wins_on_equal_timestamps() {
    let mut join = Harness::open(TemporalJoin::new(spec(JoinKind::Inner, true))).unwrap();
    push_right(&mut join, &[("+I", "a", 10, 1), ("-D", "a", 20, 1), ("+I", "a", 30, 2), ("+U", "a", 30, 3)]);
    push_left(&mut join, &[("a", 9, 1), ("a", 19, 2), ("a", 20, 3), ("a", 29, 4), ("a", 30, 5)]);
    join.watermark(50).unwrap();
    let expected =
        [joined_row(("a", 19, 2), Some(("a", 10, 1))), joined_row(("a", 30, 5), Some(("a", 30, 3)))];
    assert_eq!(join.take(), expected);
}

#[test]
fn deletion_does_not_affect_earlier_rows_that_are_still_buffered() {
    // A DELETE row carries the start time of its version, not the end. The version ends after the right
    // input's watermark.
    let changes = |join: &mut Harness| {
        push_right(join, &[("+I", "a", 10, 1), ("+I", "b", 10, 2)]);
        join.input_watermark(1, 20);
        push_right(join, &[("-D", "a", 10, 1), ("-U", "b", 10, 2), ("+U", "b", 30, 3)]);
        join.input_watermark(1, 40);
        push_right(join, &[("+I", "a", 10, 4), ("-D", "b", 30, 3)]);
    };
    let rows = [("a", 15, 1), ("a", 20, 2), ("a", 21, 3), ("b", 25, 4), ("b", 40, 5), ("b", 41, 6)];
    let expected = sorted(vec![
        joined_row(rows[0], Some(("a", 10, 1))),
        joined_row(rows[1], Some(("a", 10, 1))),
        // The key was reinserted with its original timestamp.
        joined_row(rows[2], Some(("a", 10, 4))),
        joined_row(rows[3], Some(("b", 10, 2))),
        joined_row(rows[4], Some(("b", 30, 3))),
        joined_row(rows[5], None),
    ]);
    let open = || TemporalJoin::new(spec(JoinKind::Left, true));
    let mut join = Harness::open(open()).unwrap();
    changes(&mut join);
    let state = join.checkpoint(true).unwrap();
    for mut join in [join, Harness::restore(open(), &state, 0, 1).unwrap()] {
        push_left(&mut join, &rows);
        join.watermark(50).unwrap();
        assert_eq!(sorted(join.take()), expected);
        // Versions that no future row can match have been evicted.
        push_left(&mut join, &[("a", 55, 7), ("b", 55, 8)]);
        join.watermark(60).unwrap();
        assert_eq!(
            sorted(join.take()),
            sorted(vec![joined_row(("a", 55, 7), Some(("a", 10, 4))), joined_row(("b", 55, 8), None)])
        );
    }
}

#[test]
fn late_row_joins_the_retained_versions_at_the_next_watermark() {
    let mut join = Harness::open(TemporalJoin::new(spec(JoinKind::Left, true))).unwrap();
    push_right(&mut join, &[("+I", "a", 10, 1), ("+U", "a", 20, 2)]);
    join.watermark(30).unwrap();
    push_left(&mut join, &[("a", 12, 7), ("a", 22, 8)]);
    assert!(join.take().is_empty());
    join.watermark(31).unwrap();
    // The version at time 10 was evicted when the watermark passed 20.
    assert_eq!(join.take(), [joined_row(("a", 12, 7), None), joined_row(("a", 22, 8), Some(("a", 20, 2)))]);
    // A late version is still applied.
    push_right(&mut join, &[("+U", "a", 25, 3)]);
    push_left(&mut join, &[("a", 26, 9)]);
    join.watermark(32).unwrap();
    assert_eq!(join.take(), [joined_row(("a", 26, 9), Some(("a", 25, 3)))]);
}

#[test]
fn deduplicated_input_ignores_a_version_older_than_the_latest() {
    let spec = TemporalJoinSpec { last_rows: true, right_changelog: false, ..spec(JoinKind::Left, false) };
    let mut join = Harness::open(TemporalJoin::new(spec)).unwrap();
    let text = [row("", "a", 20, 1), row("", "a", 10, 2), row("", "a", 20, 3)];
    join.push(1, batch(&side_fields("r"), false, &lines(&text)).unwrap()).unwrap();
    push_left(&mut join, &[("a", 15, 1), ("a", 25, 2)]);
    join.watermark(30).unwrap();
    assert_eq!(join.take(), [joined_row(("a", 15, 1), None), joined_row(("a", 25, 2), Some(("a", 20, 3)))]);
}

#[test]
fn left_row_kinds_are_preserved() {
    let spec = TemporalJoinSpec { left_changelog: true, ..spec(JoinKind::Left, true) };
    let mut join = Harness::open(TemporalJoin::new(spec)).unwrap();
    push_right(&mut join, &[("+I", "a", 10, 1)]);
    let text = [row("+I", "a", 11, 1), row("-U", "a", 11, 1), row("+U", "a", 12, 2), row("-D", "b", 12, 3)];
    join.push(0, batch(&side_fields("l"), true, &lines(&text)).unwrap()).unwrap();
    join.watermark(30).unwrap();
    let version = format_row("a", 10, 1);
    let expected = [
        format!("+I[{}, {version}]", format_row("a", 11, 1)),
        format!("-U[{}, {version}]", format_row("a", 11, 1)),
        format!("+U[{}, {version}]", format_row("a", 12, 2)),
        format!("-D[{}, null, null, null]", format_row("b", 12, 3)),
    ];
    assert_eq!(sorted(join.take()), sorted(expected.to_vec()));
}

#[test]
fn late_retractions_match_the_rows_that_were_emitted() {
    for seed in streamkeeper_test_rounds::seeds(8, 60) {
        let mut random = Random(seed);
        let kind = [JoinKind::Inner, JoinKind::Left][seed as usize % 2];
        let spec = TemporalJoinSpec { left_changelog: true, ..spec(kind, true) };
        let mut cluster = Cluster::new(|| TemporalJoin::new(spec.clone()), &[&[0], &[0]], 1);
        let mut live = Vec::<Row>::new();
        let mut emitted = Vec::new();
        let mut value = 0;
        for step in 0..60i64 {
            // The last step deletes all remaining rows.
            let is_end = step == 59;
            let mut lefts = Vec::new();
            let mut rights = Vec::new();
            let mut time = || (step * 10 + random.below(60) as i64 - 30).max(0);
            let times = [time(), time(), time(), time()];
            for time in times {
                value += 1;
                let new = Row(format!("k{}", random.below(3)), time, value);
                if random.below(2) == 0 {
                    lefts.push(row("+I", &new.0, new.1, new.2));
                    live.push(new);
                } else {
                    let kind = if random.below(3) == 0 { "-D" } else { "+U" };
                    rights.push(row(kind, &new.0, new.1, new.2));
                }
            }
            for _ in 0..if is_end { live.len() } else { random.below(3) as usize } {
                if let Some(removed) = (!live.is_empty()).then(|| random.below(live.len() as u64)) {
                    let removed = live.swap_remove(removed as usize);
                    lefts.push(row("-D", &removed.0, removed.1, removed.2));
                }
            }
            for (input, text, fields) in [(0, lefts, side_fields("l")), (1, rights, side_fields("r"))] {
                cluster.push(input, batch(&fields, true, &lines(&text)).unwrap());
            }
            cluster.watermark(step * 10);
            emitted.extend(cluster.take());
            if random.below(4) == 0 {
                emitted.extend(cluster.rescale(1 + random.below(3) as usize));
            }
        }
        cluster.watermark(i64::MAX);
        emitted.extend(cluster.take());
        let mut rows = std::collections::BTreeMap::<&str, i32>::new();
        for change in &emitted {
            *rows.entry(&change[2..]).or_default() += if change.starts_with('+') { 1 } else { -1 };
        }
        rows.retain(|_, count| *count != 0);
        assert!(emitted.len() > 50 && rows.is_empty(), "seed {seed}: {rows:#?}");
    }
}

#[derive(Clone)]
struct Row(String, i64, u64);

impl Row {
    fn parts(&self) -> (&str, i64, u64) {
        (&self.0, self.1, self.2)
    }
}

#[test]
fn temporal_join_matches_a_search_of_all_versions_across_rescaling() {
    for seed in streamkeeper_test_rounds::seeds(8, 32) {
        let mut random = Random(seed);
        let kind = [JoinKind::Inner, JoinKind::Left][seed as usize % 2];
        let mut spec = spec(kind, seed % 4 < 2);
        let condition = seed % 8 < 4;
        spec.join.condition = condition.then(|| Arc::new(Less::new(2, 5)) as _);
        let mut cluster = Cluster::new(|| TemporalJoin::new(spec.clone()), &[&[0], &[0]], 1);
        let mut lefts = Vec::<Row>::new();
        let mut rights = Vec::<(Row, bool)>::new();
        let mut emitted = Vec::new();
        let mut value = 0;
        for step in 0..30 {
            let is_left = random.below(2) == 0;
            let mut text = Vec::new();
            for _ in 0..1 + random.below(40) {
                let key = format!("k{}", random.below(4));
                let time = step * 10 + random.below(60) as i64;
                value += 1;
                let shuffled = value * 7919 % 1009;
                let deleted = spec.right_changelog && random.below(4) == 0;
                let next = Row(key, time, shuffled);
                let kind = match (is_left || !spec.right_changelog, deleted) {
                    (true, _) => "",
                    (false, true) => "-D",
                    (false, false) => "+U",
                };
                text.push(row(kind, &next.0, time, shuffled));
                if is_left { lefts.push(next) } else { rights.push((next, deleted)) }
            }
            let (input, fields) = if is_left { (0, side_fields("l")) } else { (1, side_fields("r")) };
            let changelog = !is_left && spec.right_changelog;
            cluster.push(input, batch(&fields, changelog, &lines(&text)).unwrap());
            cluster.watermark((step + 1) * 10 - 1);
            emitted.extend(cluster.take());
            if random.below(4) == 0 {
                emitted.extend(cluster.rescale(1 + random.below(3) as usize));
            }
        }
        cluster.watermark(i64::MAX);
        emitted.extend(cluster.take());
        let version = |l: &Row| {
            let candidates = rights.iter().filter(|(r, _)| r.0 == l.0 && r.1 <= l.1);
            // Among versions with the same latest time, the last to arrive wins.
            let newest = candidates.max_by_key(|(r, _)| r.1)?;
            (!newest.1 && (!condition || l.2 < newest.0.2)).then_some(&newest.0)
        };
        let expected = lefts.iter().filter_map(|l| match version(l) {
            Some(r) => Some(joined_row(l.parts(), Some(r.parts()))),
            None => (kind == JoinKind::Left).then(|| joined_row(l.parts(), None)),
        });
        assert_eq!(sorted(emitted), sorted(expected.collect()), "seed {seed}");
    }
}

#[test]
fn rows_of_a_key_are_emitted_in_arrival_order_after_a_restore() {
    let spec = spec(JoinKind::Left, true);
    let mut cluster = Cluster::new(|| TemporalJoin::new(spec.clone()), &[&[0], &[0]], 1);
    let push = |cluster: &mut Cluster<_>, time: i64, value: i64| {
        let text = [row("", "a", time, value as u64)];
        cluster.push(0, batch(&side_fields("l"), false, &lines(&text)).unwrap());
    };

    for round in 0..10i64 {
        // The emitted row frees a storage slot, which the last row reuses.
        push(&mut cluster, round, 0);
        push(&mut cluster, 1000 - 2 * round, 2 * round);
        cluster.watermark(round);
        push(&mut cluster, 1000 - 2 * round - 1, 2 * round + 1);
    }

    cluster.take();
    cluster.rescale(3);
    cluster.rescale(2);

    cluster.watermark(2000);
    let expected = (0..20i64).map(|round| joined_row(("a", 1000 - round, round as u64), None));
    assert_eq!(cluster.take(), expected.collect::<Vec<_>>());
}
