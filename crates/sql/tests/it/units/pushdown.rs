//! Tests of `sql/src/analysis/pushdown/mod.rs`.

use streamkeeper_sql::analysis::pushdown::filters;
use streamkeeper_sql_expr::expr::{ScalarExpr, call, literal_bigint};
use streamkeeper_types::comparison::Comparison;
use streamkeeper_types::schema::TypeKind;

#[test]
fn comparisons_with_constants_are_pushed_down() {
    let column = |kind: TypeKind| ScalarExpr::Column { index: 1, name: "a".into(), data_type: kind.into() };
    let pushed_filters = |function, args| {
        let filters = filters(&call(function, args).unwrap(), &[4, 7]);
        filters.into_iter().map(|f| (f.column, f.comparison, f.value.data_type().clone())).collect::<Vec<_>>()
    };
    let long = column(TypeKind::BigInt);
    let bigint = arrow::datatypes::DataType::Int64;
    assert_eq!(
        pushed_filters("<", vec![long.clone(), literal_bigint(5)]),
        [(7, Comparison::Less, bigint.clone())]
    );
    assert_eq!(
        pushed_filters("<", vec![literal_bigint(5), long.clone()]),
        [(7, Comparison::Greater, bigint)]
    );
    assert_eq!(pushed_filters("<", vec![long.clone(), long.clone()]), []);
    assert_eq!(pushed_filters("<>", vec![long, literal_bigint(5)]), []);
}
