//! The incremental strategies of the updating OVER operator emit the same rows as recomputing each partition.

use std::time::Duration;

use proptest::prelude::*;
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction as F;
use streamkeeper_sql_expr::spec::{Bound, number_call};
use streamkeeper_types::schema::{DataType, TypeKind};

use super::sorted::SortedOver;
use super::*;
use crate::harness::{Harness, batch};

const ORDER: SortKey = SortKey { column: 1, descending: false, nulls_first: true };
const INTEGER_COLUMN: usize = 2;
const DOUBLE_COLUMN: usize = 3;
const OFFSET_COLUMN: usize = 4;
const DOUBLES: [&str; 6] = ["0.1", "0.7", "1e20", "-1e20", "3.3", "null"];

/// A partition, a sort key, a value, an offset, and whether the row retracts an earlier one instead.
type Change = (u8, u8, u8, Option<i8>, bool);

/// Batches, each with whether a checkpoint is restored after it.
fn batches() -> impl Strategy<Value = Vec<(Vec<Change>, bool)>> {
    let offset = prop::option::weighted(0.9, -2..4i8);
    let change = (0..2u8, 0..40u8, any::<u8>(), offset, prop::bool::weighted(0.25));
    prop::collection::vec((prop::collection::vec(change, 1..8), prop::bool::weighted(0.1)), 10..40)
}

fn input_fields() -> Vec<Field> {
    let types = [TypeKind::Int, TypeKind::Int, TypeKind::BigInt, TypeKind::Double, TypeKind::Int];
    ["k", "o", "i", "d", "offset"]
        .into_iter()
        .zip(types)
        .map(|(name, kind)| Field::new(name, kind.into()))
        .collect()
}

fn call(function: F, args: &[usize]) -> AggregateCall {
    let arg_types: Vec<DataType> =
        args.iter().map(|column| input_fields()[*column].data_type.clone()).collect();
    let data_type = match function {
        F::ArrayAgg => TypeKind::Array(Box::new(arg_types[0].clone())).into(),
        _ => arg_types[0].clone(),
    };
    AggregateCall { args: args.to_vec(), arg_types, data_type, ..number_call(function) }
}

fn spec(frame: Frame, aggregates: Vec<AggregateCall>) -> OverSpec {
    let results = (0..).zip(&aggregates).map(|(n, call)| Field::new(format!("r{n}"), call.data_type.clone()));
    let output = input_fields().into_iter().chain(results).collect();
    OverSpec { input: input_fields(), partition: vec![0], order: None, frame, aggregates, output }
}

/// The output for each batch.
fn run(make: impl Fn() -> SortedOver, batches: &[(Vec<Change>, bool)]) -> Vec<Vec<String>> {
    let mut operator = Harness::open(make()).unwrap();
    let mut live = Vec::new();
    let mut outputs = Vec::new();
    for (changes, restores) in batches {
        let mut lines = Vec::new();
        for (key, order, value, offset, retracts) in changes {
            if *retracts && !live.is_empty() {
                lines.push(format!("-D|{}", live.remove(usize::from(*value) % live.len())));
                continue;
            }
            let offset = offset.map_or("null".into(), |offset| offset.to_string());
            let row = format!(
                "{key}|{order}|{}|{}|{offset}",
                value % 5,
                DOUBLES[usize::from(*value) % DOUBLES.len()]
            );
            lines.push(format!("+I|{row}"));
            live.push(row);
        }
        let lines: Vec<&str> = lines.iter().map(String::as_str).collect();
        operator.push(0, batch(&input_fields(), true, &lines).unwrap()).unwrap();
        outputs.push(operator.take());
        if *restores {
            operator = Harness::restore(make(), &operator.snapshot().unwrap(), 0, 1).unwrap();
        }
    }
    outputs
}

fn assert_same_changelog(make: impl Fn() -> SortedOver, batches: &[(Vec<Change>, bool)]) {
    assert_eq!(run(&make, batches), run(|| make().recomputing_whole_partitions(), batches));
}

const RUNNING_FRAME: Frame = Frame { rows: false, start: Bound::Unbounded, end: Bound::Offset(0) };

#[test]
fn top_n_by_rank_reranks_remaining_rows_without_retracting_expired_ones() {
    let spec = spec(RUNNING_FRAME, vec![number_call(F::Rank)]);
    let top = SortedOver::recomputing(&spec, &[ORDER], 0, true).with_last_rank(Some(2));
    let mut task = Harness::open(top.with_ttl(Duration::from_secs(8))).unwrap();
    for (now, order) in [(0, 1), (5_000, 2), (5_000, 3), (9_000, 4)] {
        task.take();
        task.set_time(now);
        task.push(0, batch(&input_fields(), true, &[&format!("+I|0|{order}|0|0.5|0")]).unwrap()).unwrap();
    }
    assert_eq!(task.take(), ["-U[0, 2, 0, 0.5, 0, 2]", "+U[0, 2, 0, 0.5, 0, 1]", "+I[0, 3, 0, 0.5, 0, 2]"]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn rows_frames_match_full_recomputation(batches in batches(), start in -4..3i64, length in 0..4i64) {
        let frame = Frame { rows: true, start: Bound::Offset(start), end: Bound::Offset(start + length) };
        let integer_functions = [F::Sum, F::Avg, F::Min, F::FirstValue, F::LastValue, F::ArrayAgg];
        let mut calls = Vec::from(integer_functions.map(|function| call(function, &[INTEGER_COLUMN])));
        calls.extend([F::Sum, F::Avg, F::Max, F::VarSamp].map(|function| call(function, &[DOUBLE_COLUMN])));
        calls.push(AggregateCall { distinct: true, ..call(F::Count, &[INTEGER_COLUMN]) });
        prop_assert!(has_bounded_reach(frame, &calls));
        let spec = spec(frame, calls);
        assert_same_changelog(|| SortedOver::recomputing(&spec, &[ORDER], 0, true), &batches);
    }

    #[test]
    fn lag_and_lead_match_full_recomputation(batches in batches(), arguments in 1..4usize, is_lead: bool) {
        let function = if is_lead { F::Lead } else { F::Lag };
        let spec = spec(RUNNING_FRAME, vec![call(function, &[INTEGER_COLUMN, OFFSET_COLUMN, INTEGER_COLUMN][..arguments])]);
        assert_same_changelog(|| SortedOver::recomputing(&spec, &[ORDER], 0, true), &batches);
    }

    #[test]
    fn running_aggregates_match_full_recomputation(mut batches in batches(), rows: bool) {
        // Most rows are appended, and many tie with the last stored row.
        for (number, (changes, _)) in (0u8..).zip(&mut batches) {
            for (_, order, _, _, retracts) in changes {
                *retracts &= *order < 5;
                *order = number / 2 + *order / 36;
            }
        }
        let calls = vec![call(F::Sum, &[DOUBLE_COLUMN]), call(F::ArrayAgg, &[INTEGER_COLUMN]), call(F::Max, &[INTEGER_COLUMN])];
        let spec = spec(Frame { rows, ..RUNNING_FRAME }, calls);
        let mut running = run(|| SortedOver::running(&spec, &[ORDER], true), &batches);
        let mut recomputed = run(|| SortedOver::recomputing(&spec, &[ORDER], 0, true), &batches);
        running.iter_mut().chain(&mut recomputed).for_each(|changes| changes.sort());
        prop_assert_eq!(running, recomputed);
    }

    #[test]
    fn running_lag_matches_full_recomputation(mut batches in batches(), arguments in 1..4usize, rows: bool, drift in 0..4u8, least in 0..3i8) {
        // With a drift, most rows arrive near the end of their partition, and some are appended.
        for (number, (changes, _)) in (0u8..).zip(&mut batches) {
            for (_, order, _, offset, _) in changes {
                *order = if drift > 0 { number * drift + *order % 5 } else { *order };
                // An offset that grows by more than 1 is an error. NULL stands for 1.
                *offset = offset.map(|offset| least + offset.rem_euclid(2)).or((least > 1).then_some(least));
            }
        }
        let spec = spec(Frame { rows, ..RUNNING_FRAME }, vec![call(F::Lag, &[INTEGER_COLUMN, OFFSET_COLUMN, INTEGER_COLUMN][..arguments])]);
        assert_same_changelog(|| SortedOver::new(&spec, ORDER, true), &batches);
    }
}
