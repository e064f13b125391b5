//! Joins.

use std::sync::Arc;

use streamkeeper_sql::operators::join::{IntervalJoin, RegularJoin, TemporalJoin, WindowJoin};
use streamkeeper_sql::operators::spec::{
    IntervalJoinSpec, JoinKind, JoinSpec, RegularJoinSpec, TemporalJoinSpec, WindowJoinSpec,
};
use streamkeeper_types::schema::Field;

use super::{BEHIND_MS, Case, Input, check};
use crate::join_support::{Less, Random, at, bigint, string, timestamp};

/// Key, event time, value, window.
fn side(prefix: &str) -> Vec<Field> {
    let name = |suffix: &str| format!("{prefix}{suffix}");
    vec![
        string(&name("k")),
        timestamp(&name("t")),
        bigint(&name("v")),
        timestamp(&name("s")),
        timestamp(&name("e")),
    ]
}

/// A row that is `early` ms before now at most.
fn row(early: i64) -> impl Fn(&mut Random, i64) -> String {
    move |random, now| {
        let time = now + random.below(1500 + early as u64) as i64 - early;
        let key = if random.below(9) == 0 { "null".to_owned() } else { format!("k{}", random.below(25)) };
        let start = time.div_euclid(1000) * 1000;
        format!("{key}|{}|{}|{}|{}", at(time), random.below(4), at(start), at(start + 1000))
    }
}

fn join(kind: JoinKind, condition: bool) -> JoinSpec {
    let semi = matches!(kind, JoinKind::Semi | JoinKind::Anti);
    JoinSpec {
        kind,
        left: side("l"),
        right: side("r"),
        left_keys: vec![0],
        right_keys: vec![0],
        condition: condition.then(|| Arc::new(Less::new(2, 7)) as _),
        output: if semi { side("l") } else { [side("l"), side("r")].concat() },
    }
}

fn case(changelog: [bool; 2], early: i64, keys: &[usize]) -> Case {
    let input = |index: usize| Input::new(side(["l", "r"][index]), changelog[index], keys, row(early));
    Case::new(vec![input(0), input(1)])
}

const ALL: [JoinKind; 6] =
    [JoinKind::Inner, JoinKind::Left, JoinKind::Right, JoinKind::Full, JoinKind::Semi, JoinKind::Anti];

#[test]
fn regular_joins_keep_their_rows() {
    for (kind, changelog) in
        streamkeeper_test_rounds::pairs(&ALL, &[[true, true], [false, true], [false, false]])
    {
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
fn interval_joins_keep_their_rows() {
    for kind in [JoinKind::Inner, JoinKind::Left, JoinKind::Full] {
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
fn window_joins_keep_their_rows() {
    for kind in ALL {
        for keys in [&[0][..], &[]] {
            let (left_keys, right_keys) = (keys.to_vec(), keys.to_vec());
            let join = JoinSpec { left_keys, right_keys, ..join(kind, kind == JoinKind::Full) };
            let spec = WindowJoinSpec { join, left_window: (3, 4), right_window: (3, 4) };
            let by = if keys.is_empty() { &[3, 4] } else { keys };
            let name = format!("{kind:?} by {keys:?}");
            check(&name, &case([false; 2], 1500, by), || WindowJoin::new(spec.clone()));
        }
    }
}

#[test]
fn temporal_joins_keep_what_waits_and_its_versions() {
    for (kind, left, right) in
        [(JoinKind::Inner, false, true), (JoinKind::Left, true, true), (JoinKind::Left, false, false)]
    {
        let spec = TemporalJoinSpec {
            join: join(kind, false),
            left_changelog: left,
            right_changelog: right,
            left_time: 1,
            right_time: 1,
            last_rows: false,
        };
        // A late row is joined with what is there then, which a restore may change.
        let case = Case {
            in_time: true,
            uneven: false,
            numbered: Some("left"),
            ..case([left, right], BEHIND_MS - 600, &[0])
        };
        check(&format!("{kind:?}, changelogs {left} {right}"), &case, || TemporalJoin::new(spec.clone()));
    }
}
