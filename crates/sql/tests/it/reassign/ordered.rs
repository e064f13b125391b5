//! Operators that keep rows in an order: OVER, the first rows of keys, patterns, and rows of one primary key.

use std::time::Duration;

use streamkeeper_sql::operators::conflict::ConflictResolver;
use streamkeeper_sql::operators::first_rows::FirstRows;
use streamkeeper_sql::operators::match_recognize::MatchRecognize;
use streamkeeper_sql::operators::normalize::Normalize;
use streamkeeper_sql::operators::over::sorted::SortedOver;
use streamkeeper_sql::operators::over::timed::TimedOver;
use streamkeeper_sql::operators::spec::{Bound, Frame, SortKey};
use streamkeeper_sql::parser::OnConflict;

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
fn frames_keep_their_rows() {
    for (name, start) in [("all rows", Bound::Unbounded), ("some rows", Bound::Offset(-3))] {
        let spec = over::spec(Some(1), Frame { rows: true, start, end: Bound::Offset(0) });
        let case = Case { numbered: Some("over-rows"), ..Case::new(vec![input(false)]) };
        check(name, &case, || TimedOver::new(spec.clone()));
    }
    let spec = over::spec(None, Frame { rows: false, start: Bound::Unbounded, end: Bound::Offset(0) });
    let order = SortKey { column: 2, descending: false, nulls_first: true };
    let case = Case { numbered: Some("over-sorted"), ..Case::new(vec![input(true)]) };
    check("by a value", &case, || SortedOver::new(&spec, order, true));
}

#[test]
fn first_rows_stay_the_first() {
    check("first rows", &Case::new(vec![input(false)]), || FirstRows::new(over::columns(), vec![0], 1));
}

#[test]
fn last_rows_stay_the_last() {
    let make = || Normalize::new(over::columns(), vec![0], Duration::ZERO);
    check("last rows", &Case::new(vec![input(true)]), make);
}

#[test]
fn rows_of_one_primary_key_keep_their_order() {
    for does in [OnConflict::Deduplicate, OnConflict::Nothing] {
        let case = Case { numbered: Some("on-conflict"), ..Case::new(vec![input(true)]) };
        check(&format!("{does:?}"), &case, || ConflictResolver::new(&over::columns(), &[0], does));
    }
}

#[test]
fn unfinished_matches_go_on() {
    let input = Input::new(match_recognize::columns(), false, &[0], match_recognize::row);
    let case = Case { numbered: Some("match-rows"), ..Case::new(vec![input]) };
    check("patterns", &case, || MatchRecognize::new(match_recognize::spec()));
}
