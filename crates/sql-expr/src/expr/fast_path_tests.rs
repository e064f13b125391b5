//! Compares the kernels' vectorized and common-case fast paths with row-by-row reference implementations.

use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, AsArray, Decimal128Array, Int32Array, RecordBatch, StringArray,
    TimestampMillisecondArray,
};
use arrow::datatypes::Decimal128Type;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use streamkeeper_types::schema::TypeKind;
use streamkeeper_types::zone::Zone;

use super::cast_text::{decimal_text, parse_timestamp, value_text};
use super::decimal::{apply, fits, pow10, rescale};
use super::{
    EvalContext, ScalarExpr, call, cast, compile, fold, infer, literal_int, literal_null, literal_string,
};

fn column(index: usize, kind: TypeKind) -> ScalarExpr {
    ScalarExpr::Column { index, name: format!("c{index}"), data_type: kind.into() }
}

/// Evaluates `expr` on all rows but the first, so that the columns have an offset.
/// Returns `None` if a row fails.
fn evaluate_checked(expr: &ScalarExpr, columns: &[ArrayRef]) -> Option<ArrayRef> {
    let batch = RecordBatch::try_from_iter(columns.iter().map(|column| ("c", Arc::clone(column)))).unwrap();
    let batch = batch.slice(1, batch.num_rows() - 1);
    let values = compile(expr, &EvalContext::default()).unwrap().eval(&batch).ok()?;
    let values = values.into_array(batch.num_rows()).unwrap();
    assert_eq!(*values.data_type(), expr.data_type().to_arrow(), "{expr}");
    Some(values)
}

fn evaluate(expr: &ScalarExpr, columns: &[ArrayRef]) -> ArrayRef {
    evaluate_checked(expr, columns).unwrap_or_else(|| panic!("{expr} fails"))
}

fn texts(expr: &ScalarExpr, columns: &[ArrayRef]) -> Vec<String> {
    let values = evaluate(expr, columns);
    (0..values.len()).map(|row| value_text(&values, expr.data_type(), row, Zone::UTC)).collect()
}

fn or_null(value: Option<impl ToString>) -> String {
    value.map_or("NULL".into(), |value| value.to_string())
}

proptest! {
    #[test]
    fn case_takes_the_first_true_branch(rows in vec([option::of(0..6), option::of(0..6)], 1..150)) {
        let columns = [0, 1].map(|at| Arc::new(rows.iter().map(|row| row[at]).collect::<Int32Array>()) as ArrayRef);
        let below = |at, bound| call("<", vec![column(at, TypeKind::Int), literal_int(bound)]).unwrap();
        let expected = |[a, b]: &[Option<i32>; 2]| match (*a, *b) {
            (Some(..2), _) => *b,
            (_, Some(..1)) => None,
            (_, Some(..4)) => Some(7),
            _ => *a,
        };
        for kind in [TypeKind::Int, TypeKind::SmallInt, TypeKind::Decimal { precision: 12, scale: 0 }, TypeKind::Varchar(20)] {
            let typed = |value| cast(value, kind.clone().into(), false).unwrap();
            let (a, b) = (typed(column(0, TypeKind::Int)), typed(column(1, TypeKind::Int)));
            let parts = vec![below(0, 2), b, below(1, 1), literal_null(kind.clone().into()), below(1, 4), typed(literal_int(7)), a];
            let found = texts(&infer::infer_case(parts).unwrap(), &columns);
            prop_assert_eq!(found, rows[1..].iter().map(|row| or_null(expected(row))).collect::<Vec<_>>());
        }
    }

    #[test]
    fn decimal_columns_agree_with_single_values(
        rows in vec([option::of(any::<i128>()), option::of(any::<i128>())], 2..6),
        precisions in [6u8..=38, 6u8..=38],
        scales in [0u8..=6, 0u8..=6],
        digits in 1u8..=38,
    ) {
        let value = |row: &[Option<i128>; 2], at: usize| row[at].map(|v| v % pow10(digits.min(precisions[at]).into()));
        let columns = [0, 1].map(|at| {
            let values: Decimal128Array = rows.iter().map(|row| value(row, at)).collect();
            Arc::new(values.with_precision_and_scale(precisions[at], scales[at] as i8).unwrap()) as ArrayRef
        });

        let operands = [0, 1].map(|at| column(at, TypeKind::Decimal { precision: precisions[at], scale: scales[at] }));
        let decimals = |expr: &ScalarExpr| {
            evaluate_checked(expr, &columns).map(|values| values.as_primitive::<Decimal128Type>().iter().collect::<Vec<_>>())
        };
        let result_type = |expr: &ScalarExpr| match expr.data_type().kind {
            TypeKind::Decimal { precision, scale } => (precision, scale),
            _ => unreachable!(),
        };

        for (name, op) in [("+", '+'), ("-", '-'), ("*", '*')] {
            let expr = call(name, operands.to_vec()).unwrap();
            let expected_value = |row| match (value(row, 0), value(row, 1)) {
                (Some(a), Some(b)) => apply(op, (a, scales[0].into()), (b, scales[1].into()), result_type(&expr)).map(Some),
                _ => Some(None),
            };
            prop_assert_eq!(decimals(&expr), rows[1..].iter().map(expected_value).collect::<Option<Vec<_>>>(), "{}", expr);
        }

        let rounded = call("ROUND", vec![operands[0].clone(), literal_int(2)]).unwrap();
        let (precision, scale) = result_type(&rounded);
        let round = |row| match value(row, 0) {
            Some(v) => rescale(v, scales[0].into(), scale.into()).filter(|v| fits(*v, precision)).map(Some),
            None => Some(None),
        };
        prop_assert_eq!(decimals(&rounded), rows[1..].iter().map(round).collect::<Option<Vec<_>>>());
        let text = cast(operands[0].clone(), streamkeeper_types::schema::DataType::string(), false).unwrap();
        let format = |row| or_null(value(row, 0).map(|v| decimal_text(v, scales[0].into())));
        prop_assert_eq!(texts(&text, &columns), rows[1..].iter().map(format).collect::<Vec<_>>());
    }

    #[test]
    fn string_columns_agree_with_single_values(rows in vec(option::of("[abAÄß\"]{0,5}"), 1..12)) {
        let columns = [Arc::new(rows.iter().cloned().collect::<StringArray>()) as ArrayRef];
        let text = column(0, TypeKind::Varchar(9));
        let check = |name: &str, extra_arg: Option<&str>, reference: &dyn Fn(&str) -> String| {
            let extra_arg = extra_arg.map(|constant| fold(&literal_string(constant), &EvalContext::default()));
            let expr = call(name, std::iter::once(text.clone()).chain(extra_arg).collect()).unwrap();
            let expected: Vec<_> = rows[1..].iter().map(|row| or_null(row.as_deref().map(reference))).collect();
            assert_eq!(texts(&expr, &columns), expected, "{expr}");
        };

        check("UPPER", None, &str::to_uppercase);
        check("CHAR_LENGTH", None, &|text| text.chars().count().to_string());
        check("LOWER", None, &str::to_lowercase);
        check("||", Some("x"), &|text| format!("{text}x"));
        check("LIKE", Some("a%b%"), &|text| (text.starts_with('a') && text.contains('b')).to_string().to_uppercase());
        check("TO_BASE64", None, &|text| {
            let mut encoded = String::new();
            streamkeeper_text::base64::append(text.as_bytes(), &mut encoded);
            encoded
        });
    }

    #[test]
    fn date_format_of_a_column_agrees_with_single_values(
        first_ms in -100_000i64..100_000,
        distances in vec(option::weighted(0.95, prop_oneof![Just(0i64), 0i64..3, -900i64..900]), 2..6),
        pattern in proptest::sample::select(&["yyyy-MM-dd", "HH:mm", "ss", "ss.SSS", "SSSSSS", ""]),
    ) {
        let times = distances.iter().map(|distance| Some(first_ms + (*distance)?));
        let times: ArrayRef = Arc::new(times.collect::<TimestampMillisecondArray>());
        let expr = call("DATE_FORMAT", vec![column(0, TypeKind::Timestamp(3)), literal_string(pattern)]).unwrap();
        let expr = fold(&expr, &EvalContext::default());
        let expected: Vec<_> = (1..times.len()).flat_map(|row| texts(&expr, &[times.slice(row - 1, 2)])).collect();
        prop_assert_eq!(texts(&expr, &[times]), expected);
    }

    /// A leading zero in the year does not change the value, but takes the general parser.
    #[test]
    fn fast_timestamp_parser_agrees_with_the_general_one(text in r"[12][0-9]{3}-[01][0-3]-[0-3][0-9] [0-2][0-4]:[056][0-9]:[056]0(\.[0-9x]{0,10})?") {
        prop_assert_eq!(parse_timestamp(&text), parse_timestamp(&format!("0{text}")));
    }
}
