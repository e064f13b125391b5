use std::collections::BTreeMap;

use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_sql_expr::expr::failed_results::OnFailure;
use streamkeeper_sql_expr::spec::{AggregateCall, Bound, Frame, SortKey};
use streamkeeper_sql_operators::first_rows::FirstRows;
use streamkeeper_sql_operators::harness::{Harness, batch};
use streamkeeper_sql_operators::over::OverSpec;
use streamkeeper_sql_operators::over::sorted::SortedOver;
use streamkeeper_sql_operators::over::timed::TimedOver;
use streamkeeper_types::schema::Field;

use crate::join_support::{Cluster, Random, at, bigint, lines, sorted, string, timestamp};

/// The input columns: key, event time, value and id.
pub(crate) fn columns() -> Vec<Field> {
    vec![string("k"), timestamp("ts"), bigint("v"), bigint("id")]
}

fn call(function: AggregateFunction, args: &[usize]) -> AggregateCall {
    let types: Vec<_> = args.iter().map(|arg| columns()[*arg].data_type.clone()).collect();
    AggregateCall {
        function,
        args: args.to_vec(),
        data_type: function.return_type(&types, false).unwrap(),
        arg_types: types,
        distinct: false,
        filter: None,
        name: function.sql_name().to_owned(),
        origin: String::new(),
        narrower_origin: None,
        on_failure: OnFailure::DropRow,
        is_strict: false,
        of_user: None,
    }
}

/// An OVER aggregation that computes the SUM and MIN of the values, and the row count.
pub(crate) fn spec(order: Option<usize>, frame: Frame) -> OverSpec {
    let mut output = columns();
    output.extend(["sum", "min", "n"].map(bigint));
    OverSpec {
        input: columns(),
        partition: vec![0],
        order: order.map(|column| SortKey { column, descending: false, nulls_first: true }),
        frame,
        aggregates: vec![
            call(AggregateFunction::Sum, &[2]),
            call(AggregateFunction::Min, &[2]),
            call(AggregateFunction::Count, &[]),
        ],
        output,
    }
}

/// The key, the sort value, the aggregated value and the id.
type Row = (u64, i64, i64, u64);

/// Formats a row with the aggregates over a frame of `values`.
fn format_result(row: &Row, values: &[i64]) -> String {
    let time = at(row.1).trim_end_matches(".000").to_owned();
    let sum = values.iter().sum::<i64>();
    let min = values.iter().min().unwrap();
    format!("[k{}, {time}, {}, {}, {sum}, {min}, {}]", row.0, row.2, row.3, values.len())
}

fn input_line(row: &Row) -> String {
    format!("k{}|{}|{}|{}", row.0, at(row.1), row.2, row.3)
}

#[test]
fn time_ordered_frames_match_a_sorted_reference_across_rescaling() {
    let frames =
        [(true, None), (false, None), (true, Some(0)), (true, Some(3)), (false, Some(0)), (false, Some(40))];
    for seed in streamkeeper_test_rounds::seeds(24, 120) {
        let mut random = Random(seed);
        let (rows_clause, preceding) = frames[seed as usize % frames.len()];
        let start = preceding.map_or(Bound::Unbounded, |preceding: i64| Bound::Offset(-preceding));
        let frame = Frame { rows: rows_clause, start, end: Bound::Offset(0) };
        let mut cluster = Cluster::new(|| TimedOver::new(spec(Some(1), frame)), &[&[0]], 1);
        let mut all = Vec::<Row>::new();
        let mut emitted = Vec::new();
        let mut id = 0;
        for step in 0..12 {
            let mut rows = Vec::new();
            for _ in 0..1 + random.below(40) {
                // Some times are equal, and none is late.
                let row =
                    (random.below(4), step * 20 + 1 + random.below(45) as i64, random.below(9) as i64, id);
                id += 1;
                rows.push(input_line(&row));
                all.push(row);
            }
            cluster.push(0, batch(&columns(), false, &lines(&rows)).unwrap());
            cluster.watermark((step + 1) * 20);
            if random.below(3) == 0 {
                emitted.extend(cluster.rescale(1 + random.below(3) as usize));
            }
        }
        cluster.watermark(i64::MAX);
        emitted.extend(cluster.take());
        all.sort_by_key(|row| (row.0, row.1));
        let mut expected = Vec::new();
        for (position, row) in all.iter().enumerate() {
            let partition_rows: Vec<(usize, &Row)> =
                all.iter().enumerate().filter(|(_, other)| other.0 == row.0).collect();
            let in_frame = |(at, other): &(usize, &Row)| match (rows_clause, preceding) {
                (true, None) => *at <= position,
                (false, None) => other.1 <= row.1,
                (true, Some(preceding)) => {
                    *at <= position
                        && partition_rows.iter().filter(|(i, _)| *i > *at && *i <= position).count() as i64
                            <= preceding
                }
                (false, Some(preceding)) => other.1 <= row.1 && row.1 - other.1 <= preceding,
            };
            let values: Vec<i64> =
                partition_rows.iter().copied().filter(in_frame).map(|(_, other)| other.2).collect();
            expected.push(format!("+I{}", format_result(row, &values)));
        }
        assert_eq!(sorted(emitted), sorted(expected), "seed {seed}");
    }
}

#[test]
fn row_is_late_only_if_its_key_has_emitted_the_same_or_a_later_time() {
    let frame = Frame { rows: true, start: Bound::Offset(-1), end: Bound::Offset(0) };
    let mut over = Harness::open(TimedOver::new(spec(Some(1), frame))).unwrap();
    let mut push = |rows: &[Row]| {
        let texts: Vec<String> = rows.iter().map(input_line).collect();
        over.push(0, batch(&columns(), false, &lines(&texts)).unwrap()).unwrap();
        over.watermark(rows[0].1 + 100).unwrap();
        (over.take().len(), over.metrics.num_late_records_dropped.get())
    };
    assert_eq!(push(&[(1, 1000, 5, 1)]), (1, 0));
    // The row of key 2 is behind the watermark, but is accepted because its key has emitted nothing yet.
    assert_eq!(push(&[(2, 1050, 5, 2), (1, 1000, 6, 3), (1, 900, 7, 4)]), (1, 2));
}

#[test]
fn non_time_ordered_results_converge_to_a_sorted_reference() {
    for seed in streamkeeper_test_rounds::seeds(12, 40) {
        let mut random = Random(seed);
        let rows_clause = seed % 2 == 0;
        let changelog = seed % 4 < 2;
        let frame = Frame { rows: rows_clause, start: Bound::Unbounded, end: Bound::Offset(0) };
        let order = SortKey { column: 1, descending: false, nulls_first: true };
        let mut cluster = Cluster::new(|| SortedOver::new(&spec(None, frame), order, changelog), &[&[0]], 1);
        let mut live = Vec::<Row>::new();
        let mut emitted = Vec::new();
        let mut id = 0;
        for _ in 0..10 {
            let mut rows = Vec::new();
            for _ in 0..1 + random.below(30) {
                if changelog && !live.is_empty() && random.below(3) == 0 {
                    let row = live.remove(random.below(live.len() as u64) as usize);
                    rows.push(format!("-D|{}", input_line(&row)));
                    continue;
                }
                let row = (random.below(4), random.below(12) as i64, random.below(9) as i64, id);
                id += 1;
                live.push(row);
                rows.push(format!("{}{}", if changelog { "+I|" } else { "" }, input_line(&row)));
            }
            cluster.push(0, batch(&columns(), changelog, &lines(&rows)).unwrap());
            if random.below(3) == 0 {
                emitted.extend(cluster.rescale(1 + random.below(3) as usize));
            }
        }
        emitted.extend(cluster.take());
        let mut rows: BTreeMap<String, i32> = BTreeMap::new();
        for change in emitted {
            let count = rows.entry(change[2..].to_owned()).or_default();
            *count += if change.starts_with('+') { 1 } else { -1 };
            assert!((0..=1).contains(count), "seed {seed}: {change}");
        }
        rows.retain(|_, count| *count > 0);
        live.sort_by_key(|row| (row.0, row.1));
        let expected_row = |(position, row): (usize, &Row)| {
            let in_frame = |(at, other): &(usize, &Row)| {
                other.0 == row.0 && if rows_clause { *at <= position } else { other.1 <= row.1 }
            };
            let values: Vec<i64> =
                live.iter().enumerate().filter(in_frame).map(|(_, other)| other.2).collect();
            format_result(row, &values)
        };
        let expected = live.iter().enumerate().map(expected_row).collect();
        assert_eq!(rows.into_keys().collect::<Vec<_>>(), sorted(expected), "seed {seed}");
    }
}

#[test]
fn first_row_of_a_key_is_emitted_once_no_earlier_row_can_arrive() {
    for seed in 0..20 {
        let mut random = Random(seed);
        let mut cluster = Cluster::new(|| FirstRows::new(columns(), vec![0], 1), &[&[0]], 1);
        let mut first = BTreeMap::<u64, Row>::new();
        let mut emitted = Vec::new();
        let mut id = 0;
        for step in 0..10 {
            let mut rows = Vec::new();
            for _ in 0..1 + random.below(20) {
                let row = (random.below(30), step * 20 + random.below(60) as i64, 7, id);
                id += 1;
                rows.push(input_line(&row));
                let earliest = first.entry(row.0).or_insert(row);
                if row.1 < earliest.1 {
                    *earliest = row;
                }
            }
            cluster.push(0, batch(&columns(), false, &lines(&rows)).unwrap());
            cluster.watermark((step + 1) * 20 - 1);
            if random.below(3) == 0 {
                emitted.extend(cluster.rescale(1 + random.below(3) as usize));
            }
        }
        cluster.watermark(i64::MAX);
        emitted.extend(cluster.take());
        let ids = |row: &String| row.trim_end_matches(']').rsplit(", ").next().unwrap().to_owned();
        let expected = first.values().map(|row| row.3.to_string()).collect();
        assert_eq!(sorted(emitted.iter().map(ids).collect()), sorted(expected), "seed {seed}");
    }
}
