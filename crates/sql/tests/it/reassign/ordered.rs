//! Key group reassignment of operators that store ordered rows: OVER, deduplication, MATCH_RECOGNIZE and the
//! sink materializer.

use std::time::Duration;

use streamkeeper_sql_expr::spec::{Bound, Frame, SortKey};
use streamkeeper_sql_operators::conflict::ConflictResolver;
use streamkeeper_sql_operators::first_rows::FirstRows;
use streamkeeper_sql_operators::match_recognize::MatchRecognize;
use streamkeeper_sql_operators::normalize::Normalize;
use streamkeeper_sql_operators::over::sorted::SortedOver;
use streamkeeper_sql_operators::over::timed::TimedOver;
use streamkeeper_sql_parser::parser::OnConflict;
use streamkeeper_test_rounds::sample;

use super::{Case, Input, check};
use crate::join_support::{Random, at};
use crate::{match_recognize, over};

fn row(random: &mut Random, now: i64) -> String {
    let time = at(now + random.below(900) as i64);
    format!("k{}|{time}|{}|{}", random.below(25), random.below(9), random.below(1000))
}

fn input(changelog: bool) -> Input {
    Input::new(over::columns(), changelog, &[0], row)
}

#[test]
fn over_state_survives_reassignment() {
    for (name, start) in sample([("all rows", Bound::Unbounded), ("some rows", Bound::Offset(-3))], 2) {
        let spec = over::spec(Some(1), Frame { rows: true, start, end: Bound::Offset(0) });
        let case = Case { sequenced_state: Some("over-rows"), ..Case::new(vec![input(false)]) };
        check(name, &case, || TimedOver::new(spec.clone()));
    }
    let spec = over::spec(None, Frame { rows: false, start: Bound::Unbounded, end: Bound::Offset(0) });
    let order = SortKey { column: 2, descending: false, nulls_first: true };
    let case = Case { sequenced_state: Some("over-sorted"), ..Case::new(vec![input(true)]) };
    check("by a value", &case, || SortedOver::new(&spec, order, true));
}

#[test]
fn first_row_deduplication_state_survives_reassignment() {
    check("first rows", &Case::new(vec![input(false)]), || FirstRows::new(over::columns(), vec![0], 1));
}

#[test]
fn changelog_normalize_state_survives_reassignment() {
    let make = || Normalize::new(over::columns(), vec![0], Duration::ZERO);
    check("last rows", &Case::new(vec![input(true)]), make);
}

#[test]
fn materializer_row_order_survives_reassignment() {
    for on_conflict in [OnConflict::Deduplicate, OnConflict::Nothing] {
        let case = Case { sequenced_state: Some("on-conflict"), ..Case::new(vec![input(true)]) };
        check(&format!("{on_conflict:?}"), &case, || {
            ConflictResolver::new(&over::columns(), &[0], on_conflict)
        });
    }
}

#[test]
fn partial_matches_survive_reassignment() {
    let input = Input::new(match_recognize::columns(), false, &[0], match_recognize::row);
    let case = Case { sequenced_state: Some("match-rows"), ..Case::new(vec![input]) };
    check("patterns", &case, || MatchRecognize::new(match_recognize::spec()));
}
