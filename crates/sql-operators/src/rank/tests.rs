//! Tests of rank limits that are pushed into an operator, of row expiry, and of the memory per row.

use std::collections::BTreeMap;

use arrow::array::{Int64Array, StringArray};
use proptest::prelude::*;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext};
use streamkeeper_dataflow::base::time::ManualClock;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_sql_expr::spec::{Bound, Frame, number_call};
use streamkeeper_types::schema::{DataType, TypeKind, to_arrow_schema};

use super::*;
use crate::harness::{Harness, batch};
use crate::over::OverSpec;
use crate::over::sorted::SortedOver;

const ORDER: SortKey = SortKey { column: 1, descending: true, nulls_first: false };

/// A partition, a sort key, a limit, and whether the row retracts an earlier one instead.
type Change = (u8, u8, Option<i8>, bool);

/// Batches, each with whether a checkpoint is restored after it.
fn batches() -> impl Strategy<Value = Vec<(Vec<Change>, bool)>> {
    let change = (0..3u8, 0..12u8, prop::option::weighted(0.9, -1..7i8), prop::bool::weighted(0.3));
    prop::collection::vec((prop::collection::vec(change, 1..20), prop::bool::weighted(0.2)), 1..10)
}

fn columns(count: usize) -> Vec<Field> {
    ["k", "v", "n", "r"][..count].iter().map(|name| Field::new(*name, TypeKind::BigInt.into())).collect()
}

/// The output for each batch.
fn run<O: Operator<RecordBatch, RecordBatch> + 'static>(
    make: impl Fn() -> O,
    batches: &[(Vec<Change>, bool)],
    changelog: bool,
) -> Vec<Vec<String>> {
    let mut operator = Harness::open(make()).unwrap();
    let mut live = Vec::new();
    let mut outputs = Vec::new();
    for (changes, restores) in batches {
        let mut lines = Vec::new();
        for (key, value, limit, retracts) in changes {
            if changelog && *retracts && !live.is_empty() {
                lines.push(format!("-D|{}", live.remove(usize::from(*value) % live.len())));
                continue;
            }
            let row = format!("{key}|{value}|{}", limit.map_or("null".into(), |limit| limit.to_string()));
            // A retraction may remove either of two equal rows, which changes the order of their ties.
            if changelog && live.contains(&row) {
                continue;
            }
            lines.push(if changelog { format!("+I|{row}") } else { row.clone() });
            live.push(row);
        }
        let lines: Vec<&str> = lines.iter().map(String::as_str).collect();
        operator.push(0, batch(&columns(3), changelog, &lines).unwrap()).unwrap();
        outputs.push(operator.take());
        if *restores {
            operator = Harness::restore(make(), &operator.snapshot().unwrap(), 0, 1).unwrap();
        }
    }
    outputs
}

/// A column of an output row such as `+I[1, 2, null, 1]`.
fn parse_column_value(row: &str, column: usize) -> Option<i64> {
    row[3..row.len() - 1].split(", ").nth(column)?.parse().ok()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn limit_column_pushdown_preserves_the_filtered_changelog(batches in batches(), changelog: bool) {
        let spec = RankSpec {
            input: columns(3),
            partition: vec![0],
            order: vec![ORDER],
            newest_first: false,
            rank_start: 1,
            rank_end: u64::MAX,
            output_rank: true,
            input_changelog: changelog,
            emit_update_before: true,
            output: columns(4),
            output_changelog: true,
        };
        let [limited, unlimited] = [Some(2), None].map(|column| {
            let mut rows = run(|| Rank::new(spec.clone()).with_limit_column(column), &batches, changelog).concat();
            rows.retain(|row| parse_column_value(row, 3) <= parse_column_value(row, 2));
            rows
        });
        prop_assert_eq!(limited, unlimited);
    }

    #[test]
    fn last_rank_pushdown_preserves_the_filtered_table(batches in batches(), changelog: bool, is_dense: bool, last in 0..5u64) {
        let function = if is_dense { AggregateFunction::DenseRank } else { AggregateFunction::Rank };
        let spec = OverSpec {
            input: columns(3),
            partition: vec![0],
            order: None,
            frame: Frame { rows: false, start: Bound::Unbounded, end: Bound::Unbounded },
            aggregates: vec![number_call(function)],
            output: columns(4),
        };
        let [limited, unlimited] = [Some(last), None].map(|last_rank| {
            let make = || SortedOver::recomputing(&spec, &[ORDER], 0, changelog).with_last_rank(last_rank);
            let mut table = BTreeMap::<String, i64>::new();
            let apply = |rows: Vec<String>| {
                for row in rows.iter().filter(|row| parse_column_value(row, 3) <= Some(last as i64)) {
                    *table.entry(row[2..].to_owned()).or_default() += if row.starts_with('+') { 1 } else { -1 };
                }
                table.retain(|_, count| *count != 0);
                table.clone()
            };
            run(make, &batches, changelog).into_iter().map(apply).collect::<Vec<_>>()
        });
        prop_assert_eq!(limited, unlimited);
    }
}

/// A Top-N over a key and a value, without a rank column.
fn top_n_spec(rank_end: u64, input_changelog: bool) -> RankSpec {
    RankSpec {
        input: columns(2),
        partition: vec![0],
        order: vec![ORDER],
        newest_first: false,
        rank_start: 1,
        rank_end,
        output_rank: false,
        input_changelog,
        emit_update_before: true,
        output: columns(2),
        output_changelog: true,
    }
}

/// The output for batches that arrive at the given times, with a TTL of 80 ms and a restore before each.
fn run_with_ttl(spec: &RankSpec, batches: &[(Timestamp, &[&str])]) -> Vec<Vec<String>> {
    let mut state = Vec::new();
    let mut outputs = Vec::new();
    for (time, lines) in batches {
        let rank = Rank::new(spec.clone()).with_ttl(Duration::from_millis(80));
        let clock = Arc::new(ManualClock::new(*time));
        let mut rank =
            Harness::restore_with_clock(clock, StateMemory::of_process(), rank, &state, 0, 1).unwrap();
        rank.push(0, batch(&spec.input, spec.input_changelog, lines).unwrap()).unwrap();
        outputs.push(rank.take());
        state = rank.snapshot().unwrap();
    }
    outputs
}

#[test]
fn restored_rows_expire_by_their_write_times() {
    let changes: [(Timestamp, &[&str]); 3] =
        [(0, &["+I|1|9"]), (60, &["+I|1|5", "+I|1|3"]), (100, &["+I|1|1", "-D|1|9", "-D|1|5"])];
    assert_eq!(run_with_ttl(&top_n_spec(2, true), &changes)[2], ["+I[1, 3]", "-D[1, 5]", "+I[1, 1]"]);

    let inserts: [(Timestamp, &[&str]); 3] = [(0, &["1|9"]), (60, &["1|5"]), (100, &["1|3"])];
    assert_eq!(run_with_ttl(&top_n_spec(2, false), &inserts)[1..], [["+I[1, 5]"], ["+I[1, 3]"]]);
    // The discarded row does not renew its key.
    assert_eq!(run_with_ttl(&top_n_spec(1, false), &inserts)[1..], [vec![], vec!["+I[1, 3]"]]);
}

#[test]
fn state_memory_stays_within_twice_the_row_data_as_rows_are_replaced() {
    const KEY_COUNT: usize = 15_000;
    const BATCH_ROWS: usize = 1000;
    const TEXT_BYTES: usize = 120;
    let mut input = columns(2);
    input.push(Field::new("text", DataType::string()));
    let texts: ArrayRef = Arc::new(StringArray::from_iter_values(vec!["x".repeat(TEXT_BYTES); BATCH_ROWS]));

    for rank_end in [1, 10] {
        let mut rank = Rank::new(RankSpec {
            input: input.clone(),
            output: input.clone(),
            ..top_n_spec(rank_end, false)
        });
        rank.open(&OperatorContext::detached("rank", 0, 1)).unwrap();
        for first in (0..3 * KEY_COUNT as i64).step_by(BATCH_ROWS) {
            let values = first..first + BATCH_ROWS as i64;
            let keys = Int64Array::from_iter_values(
                values.clone().map(|value| value % (KEY_COUNT as i64 / rank_end as i64)),
            );
            let columns: Vec<ArrayRef> =
                vec![Arc::new(keys), Arc::new(Int64Array::from_iter_values(values)), texts.clone()];
            rank.on_batch(
                0,
                RecordBatch::try_new(to_arrow_schema(&input), columns).unwrap(),
                &mut Vec::new(),
            )
            .unwrap();
        }

        let row_bytes = rank.tiers.state.bytes(0) / KEY_COUNT;
        assert_eq!(rank.tiers.state.rows_kept(), KEY_COUNT);
        assert!((16 + TEXT_BYTES..2 * (16 + TEXT_BYTES)).contains(&row_bytes), "{row_bytes} bytes per row");
    }
}
