//! Tests that an accumulator's running results equal those of applying and evaluating one row at a time.

use std::sync::Arc;

use arrow::array::{AsArray, Float64Array, Int32Array, Int64Array};
use arrow::datatypes::DataType as ArrowType;
use proptest::prelude::*;
use streamkeeper_types::schema::{DataType, TypeKind};

use super::bitmap::{BitmapAccumulator, BitmapOperation};
use super::percentile::Percentile;
use super::value_counts::{ValueCountAccumulator, ValueCountResult};
use super::variance::Variance;
use super::*;

/// An input row: its group, its value, and whether it is added (1), skipped (0) or retracted (-1).
type Row = (u32, Option<i32>, i8);

/// Generates batches of rows. Most retractions remove an earlier row, and a few arrive before their insert.
fn batches() -> impl Strategy<Value = Vec<Vec<Row>>> {
    let row = (0..2u32, prop::option::weighted(0.95, -40..40i32), 0..100usize);
    prop::collection::vec(prop::collection::vec(row, 1..60), 1..6).prop_map(|batches| {
        let mut live = Vec::new();
        let mut row = |(group, value, choice): (u32, Option<i32>, usize)| match choice {
            0 => (group, value, -1),
            1..5 => (group, value, 0),
            5..30 if !live.is_empty() => {
                let (group, value) = live.swap_remove(choice % live.len());
                (group, value, -1)
            }
            _ => {
                live.push((group, value));
                (group, value, 1)
            }
        };
        batches.into_iter().map(|rows| rows.into_iter().map(&mut row).collect()).collect()
    })
}

fn integer_args(rows: &[Row]) -> Vec<ArrayRef> {
    vec![Arc::new(rows.iter().map(|row| row.1).collect::<Int32Array>())]
}

/// Asserts that the running and the row-by-row results agree after each batch, and returns them.
fn assert_running_matches_row_by_row<A: Accumulator>(
    make: impl Fn() -> A,
    batches: &[Vec<Row>],
    arguments: impl Fn(&[Row]) -> Vec<ArrayRef>,
) -> Vec<ArrayRef> {
    let [mut fast, mut plain] = [make(), make()];
    fast.grow(2);
    plain.grow(2);
    let compare = |rows: &Vec<Row>| {
        let (groups, steps): (Vec<u32>, Vec<i8>) = rows.iter().map(|row| (row.0, row.2)).unzip();
        let results = fast.running_results(&groups, &arguments(rows), Some(&steps)).unwrap();
        assert_eq!(
            &results,
            &running_row_by_row(&mut plain, &groups, &arguments(rows), Some(&steps)).unwrap()
        );
        assert_eq!(&fast.evaluate(&[0, 1]).unwrap(), &plain.evaluate(&[0, 1]).unwrap());
        assert_eq!(fast.state(&[0, 1]).unwrap(), plain.state(&[0, 1]).unwrap());
        results
    };
    batches.iter().map(compare).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn running_percentiles_match_row_by_row_results(batches in batches(), percentage in prop::sample::select(vec![0.0, 0.1, 0.5, 0.9, 1.0])) {
        let arguments = |rows: &[Row]| -> Vec<ArrayRef> {
            let values: Float64Array = rows.iter().map(|row| row.1.map(f64::from)).collect();
            vec![Arc::new(values), Arc::new(Float64Array::from(vec![percentage; rows.len()]))]
        };
        assert_running_matches_row_by_row(|| Percentile::new(&ArrowType::Float64).unwrap(), &batches, arguments);
        let list_arguments = |rows: &[Row]| {
            let percentages = Arc::new(Float64Array::from([percentage, 0.3].repeat(rows.len())));
            vec![arguments(rows).remove(0), rows::list_column(percentages, rows.iter().map(|_| 2)).unwrap()]
        };
        assert_running_matches_row_by_row(|| Percentile::new(&rows::list_type(&ArrowType::Float64)).unwrap(), &batches, list_arguments);
    }

    #[test]
    fn running_variances_and_multisets_match_row_by_row_results(batches in batches()) {
        assert_running_matches_row_by_row(|| Variance::new(AggregateFunction::VarSamp, ArrowType::Float64), &batches, integer_args);
        let multiset = DataType::from(TypeKind::Multiset(Box::new(TypeKind::Int.into()))).to_arrow();
        let collect = || ValueCountAccumulator::new(&ArrowType::Int32, ValueCountResult::All(multiset.clone()));
        assert_running_matches_row_by_row(|| collect().unwrap(), &batches, integer_args);
    }

    #[test]
    fn cardinality_results_match_the_bitmap_results(batches in batches()) {
        for operation in [BitmapOperation::Or, BitmapOperation::Xor] {
            let [counts, bitmaps] = [true, false]
                .map(|only_count| assert_running_matches_row_by_row(|| BitmapAccumulator::new(operation, only_count), &batches, integer_args));
            for (counts, bitmaps) in counts.iter().zip(bitmaps) {
                let count = |bytes| streamkeeper_sql_expr::expr::functions::bitmap::read(bytes).ok().map(|bitmap| bitmap.len() as i64);
                let expected: Int64Array = bitmaps.as_binary::<i32>().iter().map(|bytes| count(bytes?)).collect();
                prop_assert_eq!(counts.as_primitive(), &expected);
            }
        }
    }
}
