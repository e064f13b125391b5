//! Key group reassignment of joins.

use std::sync::Arc;

use streamkeeper_sql_expr::spec::{
    IntervalJoinSpec, JoinKind, JoinSpec, RegularJoinSpec, TemporalJoinSpec, WindowJoinSpec,
};
use streamkeeper_sql_operators::join::{IntervalJoin, RegularJoin, TemporalJoin, WindowJoin};
use streamkeeper_test_rounds::{pairs, sample};
use streamkeeper_types::schema::Field;

use super::{Case, Input, WATERMARK_LAG_MS, check};
use crate::join_support::{Less, Random, at, bigint, string, timestamp};

/// The columns of one input: key, event time, value and window bounds.
fn side_fields(prefix: &str) -> Vec<Field> {
    let name = |suffix: &str| format!("{prefix}{suffix}");
    vec![
        string(&name("k")),
        timestamp(&name("t")),
        bigint(&name("v")),
        timestamp(&name("s")),
        timestamp(&name("e")),
    ]
}

/// Generates rows whose event time is at most `max_delay_ms` ms before the current time.
fn row(max_delay_ms: i64) -> impl Fn(&mut Random, i64) -> String {
    move |random, now| {
        let time = now + random.below(1500 + max_delay_ms as u64) as i64 - max_delay_ms;
        let key = if random.below(9) == 0 { "null".to_owned() } else { format!("k{}", random.below(25)) };
        let start = time.div_euclid(1000) * 1000;
        format!("{key}|{}|{}|{}|{}", at(time), random.below(4), at(start), at(start + 1000))
    }
}

fn join(kind: JoinKind, condition: bool) -> JoinSpec {
    let semi = matches!(kind, JoinKind::Semi | JoinKind::Anti);
    JoinSpec {
        kind,
        left: side_fields("l"),
        right: side_fields("r"),
        left_keys: vec![0],
        right_keys: vec![0],
        condition: condition.then(|| Arc::new(Less::new(2, 7)) as _),
        output: if semi { side_fields("l") } else { [side_fields("l"), side_fields("r")].concat() },
    }
}

fn case(changelog: [bool; 2], max_delay_ms: i64, keys: &[usize]) -> Case {
    let input =
        |index: usize| Input::new(side_fields(["l", "r"][index]), changelog[index], keys, row(max_delay_ms));
    Case::new(vec![input(0), input(1)])
}

const JOIN_KINDS: [JoinKind; 6] =
    [JoinKind::Inner, JoinKind::Left, JoinKind::Right, JoinKind::Full, JoinKind::Semi, JoinKind::Anti];

#[test]
fn regular_join_state_survives_reassignment() {
    for (kind, changelog) in sample(pairs(&JOIN_KINDS, &[[true, true], [false, true], [false, false]]), 3) {
        let spec = RegularJoinSpec {
            join: join(kind, changelog[0]),
            left_changelog: changelog[0],
            right_changelog: changelog[1],
            output_changelog: true,
        };
        let name = format!("{kind:?}, changelogs {changelog:?}");
        check(&name, &case(changelog, 0, &[0]), || RegularJoin::new(spec.clone()));
    }
}

#[test]
fn interval_join_state_survives_reassignment() {
    for kind in sample([JoinKind::Full, JoinKind::Left, JoinKind::Inner], 3) {
        let spec = IntervalJoinSpec {
            join: join(kind, kind == JoinKind::Left),
            left_time: 1,
            right_time: 1,
            lower_ms: -900,
            upper_ms: 400,
        };
        check(&format!("{kind:?}"), &case([false; 2], 1500, &[0]), || IntervalJoin::new(spec.clone()));
    }
}

#[test]
fn window_join_state_survives_reassignment() {
    for kind in sample(JOIN_KINDS, 6) {
        for keys in [&[0][..], &[]] {
            let left_keys = keys.to_vec();
            let right_keys = keys.to_vec();
            let join = JoinSpec { left_keys, right_keys, ..join(kind, kind == JoinKind::Full) };
            let spec = WindowJoinSpec { join, left_window: (3, 4), right_window: (3, 4) };
            let partition_keys = if keys.is_empty() { &[3, 4] } else { keys };
            let name = format!("{kind:?} by {keys:?}");
            check(&name, &case([false; 2], 1500, partition_keys), || WindowJoin::new(spec.clone()));
        }
    }
}

#[test]
fn temporal_join_pending_rows_and_versions_survive_reassignment() {
    for (kind, left, right) in sample(
        [(JoinKind::Left, true, true), (JoinKind::Inner, false, true), (JoinKind::Left, false, false)],
        3,
    ) {
        let spec = TemporalJoinSpec {
            join: join(kind, false),
            left_changelog: left,
            right_changelog: right,
            left_time: 1,
            right_time: 1,
            last_rows: false,
        };
        // Avoid late rows: they join the versions that are still stored, which a restore may change.
        let case = Case {
            retracts_on_time: true,
            uneven_watermarks: false,
            sequenced_state: Some("left"),
            ..case([left, right], WATERMARK_LAG_MS - 600, &[0])
        };
        check(&format!("{kind:?}, changelogs {left} {right}"), &case, || TemporalJoin::new(spec.clone()));
    }
}
