//! Incremental HOP aggregation returns the same results as recomputing each window from its rows.

use streamkeeper_sql_expr::expr::aggregate::AggregateFunction::*;
use streamkeeper_sql_expr::spec::{
    AggregateCall, WindowAggregateSpec, WindowInput, WindowKind, WindowProperty,
};
use streamkeeper_sql_operators::harness::{Harness, batch};
use streamkeeper_sql_operators::window::WindowAggregate;
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use crate::join_support::{Random, at, lines, sorted};
use crate::window::{call, field};

const SLIDE_MS: i64 = 10;
const SIZE_MS: i64 = 8 * SLIDE_MS;

fn columns() -> Vec<Field> {
    vec![
        field("k", TypeKind::BigInt),
        field("i", TypeKind::BigInt),
        field("x", TypeKind::Double),
        field("d", TypeKind::Decimal { precision: 6, scale: 2 }),
        Field::new("s", DataType::string()),
        field("keep", TypeKind::Boolean),
        field("ts", TypeKind::Timestamp(3)),
    ]
}

fn operator(kind: WindowKind, changelog: bool) -> WindowAggregate {
    let input = columns();
    let aggregate_call = |function, column, distinct| call(&input, function, &[column], distinct);
    let mut aggregates = vec![
        AggregateCall { filter: Some(5), ..aggregate_call(Count, 4, true) },
        aggregate_call(Sum, 1, true),
    ];
    aggregates.extend(
        [Sum, Avg, Min, Max]
            .into_iter()
            .flat_map(|f| (1..4).map(move |column| aggregate_call(f, column, false))),
    );
    aggregates.extend([
        aggregate_call(Count, 1, false),
        aggregate_call(Count, 4, true),
        aggregate_call(Max, 4, false),
    ]);
    if !changelog {
        aggregates.extend([
            aggregate_call(FirstValue, 1, false),
            aggregate_call(LastValue, 4, false),
            aggregate_call(ListAgg, 4, false),
        ]);
    }

    let mut output = vec![input[0].clone()];
    output.extend(aggregates.iter().map(|call| Field::new(call.name.clone(), call.data_type.clone())));
    output.push(field("window_end", TypeKind::Timestamp(3)));
    aggregates.extend(changelog.then(|| call(&input, Count, &[], false)));

    let window = WindowInput::TimeColumn { column: 6, time_zone: None, kind };
    let properties = vec![WindowProperty::End];
    WindowAggregate::new(WindowAggregateSpec {
        input,
        keys: vec![0],
        aggregates,
        window,
        changelog,
        properties,
        output,
    })
}

fn push(operator: &mut Harness, changelog: bool, rows: &[(i64, String)]) {
    let rows: Vec<String> = rows.iter().map(|(_, row)| row.clone()).collect();
    operator.push(0, batch(&columns(), changelog, &lines(&rows)).unwrap()).unwrap();
}

/// Recomputes the window that ends at `end` from all rows that have arrived.
fn recompute_window(end: i64, changelog: bool, rows: &[(i64, String)]) -> Vec<String> {
    let mut rows: Vec<_> =
        rows.iter().filter(|(time, _)| (end - SIZE_MS..end).contains(time)).cloned().collect();
    rows.sort_by_key(|(time, _)| time.div_euclid(SLIDE_MS));
    let kind = WindowKind::Tumble { size_ms: SIZE_MS, offset_ms: end.rem_euclid(SIZE_MS) };
    let mut tumble = Harness::open(operator(kind, changelog)).unwrap();
    push(&mut tumble, changelog, &rows);
    tumble.watermark(end - 1).unwrap();
    tumble.take()
}

fn row(random: &mut Random, time: i64) -> String {
    let mut pick = |values: &[&'static str]| values[random.below(values.len() as u64) as usize];
    let values = [
        pick(&["1", "1", "1", "2", "3", "null"]),
        pick(&["-2147483648", "-3", "1", "4", "2147483647", "null"]),
        pick(&["-1.5", "0.25", "7", "null"]),
        pick(&["-9.99", "0.01", "5.50", "null"]),
        pick(&["a", "b", "c", "d", "null"]),
        pick(&["true", "false"]),
    ];
    format!("{}|{}", values.join("|"), at(time))
}

#[test]
fn incremental_hop_matches_recomputation_with_late_rows_retractions_and_restores() {
    for seed in streamkeeper_test_rounds::seeds(4, 40) {
        let mut random = Random(seed);
        let changelog = seed % 2 == 1;
        let make =
            || operator(WindowKind::Hop { slide_ms: SLIDE_MS, size_ms: SIZE_MS, offset_ms: 0 }, changelog);
        let mut hop = Harness::open(make()).unwrap();
        let mut all = Vec::new();
        let mut live = Vec::<(i64, String)>::new();
        let mut end = 0;
        for step in 0..40 {
            let mut rows = Vec::new();
            // Steps 20 to 29 have no rows, which leaves a gap longer than a window.
            for _ in 0..if (20..30).contains(&step) { 0 } else { random.below(5) } {
                if changelog && !live.is_empty() && random.below(3) == 0 {
                    let (time, row) = live.remove(random.below(live.len() as u64) as usize);
                    rows.push((time, format!("-D|{row}")));
                    continue;
                }
                let delay = if random.below(6) == 0 { random.below(100) as i64 } else { 0 };
                let time = end + random.below(15) as i64 - delay;
                let row = row(&mut random, time);
                rows.push((time, if changelog { format!("+I|{row}") } else { row.clone() }));
                live.push((time, row));
            }
            push(&mut hop, changelog, &rows);
            all.extend(rows);
            if step == 0 {
                // Fire and discard the windows that end before the first compared one.
                hop.watermark(end - 1).unwrap();
                hop.take();
            }
            if random.below(15) == 0 {
                hop = Harness::restore(make(), &hop.checkpoint(true).unwrap(), 0, 1).unwrap();
            }
            let mut expected = Vec::new();
            for _ in 0..=random.below(2) {
                end += SLIDE_MS;
                expected.extend(recompute_window(end, changelog, &all));
            }
            hop.watermark(end - 1).unwrap();
            assert_eq!(sorted(hop.take()), sorted(expected), "seed {seed}, window end {end}");
        }
    }
}
