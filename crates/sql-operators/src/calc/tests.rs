//! Compares a Calc that shares subexpressions with one that evaluates each expression by itself.

use std::sync::Arc;

use arrow::array::{ArrayRef, Int8Array, Int32Array, RecordBatch};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::Index;
use streamkeeper_sql_expr::expr::{EvalContext, ScalarExpr, call, compile, literal_int};
use streamkeeper_sql_expr::spec::CalcSpec;
use streamkeeper_types::schema::{Field, TypeKind};

use super::{Calc, FilteredProjection};
use crate::harness::Harness;

fn column(index: usize) -> ScalarExpr {
    ScalarExpr::Column { index, name: format!("c{index}"), data_type: TypeKind::Int.into() }
}

fn call_expr<const N: usize>(function: &str, args: [&ScalarExpr; N]) -> ScalarExpr {
    call(function, args.map(Clone::clone).into()).unwrap()
}

/// Builds integer expressions and conditions from earlier ones, so that they share subexpressions. Divisions
/// can fail.
fn expressions(steps: &[(u8, [Index; 3])]) -> (Vec<ScalarExpr>, Vec<ScalarExpr>) {
    let mut numbers = vec![literal_int(0), column(0), column(1), column(2)];
    let mut conditions = vec![call_expr("<>", [&numbers[1], &numbers[0]])];
    for (kind, [a, b, c]) in steps {
        let x = a.get(&numbers);
        let y = b.get(&numbers);
        let p = c.get(&conditions);
        let q = a.get(&conditions);
        match kind {
            0 => numbers.push(call_expr("+", [x, y])),
            1 => numbers.push(call_expr("/", [x, y])),
            2 => numbers.push(call_expr("CASE", [p, x, y])),
            3 => conditions.push(call_expr("<", [x, y])),
            4 => conditions.push(call_expr("AND", [p, q])),
            _ => conditions.push(call_expr("OR", [p, q])),
        }
    }
    (numbers, conditions)
}

/// The output of `calc` for a batch, or `None` if the evaluation fails.
fn output_rows(calc: Calc, batch: &RecordBatch) -> Option<Vec<String>> {
    let mut calc = Harness::open(calc).unwrap();
    calc.push(0, batch.clone()).ok()?;
    Some(calc.take())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(streamkeeper_test_rounds::count(1000, 20_000) as u32))]

    #[test]
    fn sharing_subexpressions_changes_neither_rows_nor_failures(
        steps in vec((0..6_u8, any::<[Index; 3]>()), 0..12),
        filter in option::of(any::<Index>()),
        outputs in option::weighted(0.8, vec(any::<Index>(), 0..4)),
        input in vec([option::weighted(0.9, -1..4), option::weighted(0.9, 0..9), option::of(1..3)], 1..6),
    ) {
        let (numbers, conditions) = expressions(&steps);
        let filter = filter.map(|at| at.get(&conditions));
        let outputs = outputs.map(|list| Vec::from_iter(list.iter().map(|at| at.get(&numbers).clone())));
        let values = |at: usize| Arc::new(input.iter().map(|row| row[at]).collect::<Int32Array>()) as ArrayRef;
        let kinds = Arc::new(Int8Array::from_iter_values((0..4).cycle().take(input.len())));
        let batch = RecordBatch::try_from_iter([values(0), values(1), values(2), kinds].map(|c| ("c", c))).unwrap();

        let ctx = EvalContext::default();
        let spec = CalcSpec {
            live: None,
            filter: filter.map(|filter| compile(filter, &ctx).unwrap()),
            projection: outputs.as_ref().map(|list| list.iter().map(|e| compile(e, &ctx).unwrap()).collect()),
            output: vec![Field::new("c", TypeKind::Int.into()); outputs.as_ref().map_or(3, Vec::len)],
            changelog: true,
        };
        let shared = FilteredProjection::compile(filter, outputs.as_deref(), &ctx).unwrap();
        prop_assert_eq!(output_rows(Calc::with_program(spec.clone(), shared), &batch), output_rows(Calc::new(spec), &batch));
    }
}
