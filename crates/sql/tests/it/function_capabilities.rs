//! Checks the declared NULL propagation of functions against their kernels, and its use by the optimizer.

use arrow::array::{Array, RecordBatch, new_null_array};
use streamkeeper_dataflow::snapshot::plan::LATEST_VERSION;
use streamkeeper_sql_expr::expr::{
    EvalContext, ScalarExpr, call, cast, compile, evaluate_constant, functions, literal_boolean, literal_int,
    literal_null, literal_string,
};
use streamkeeper_types::schema::TypeKind;

use crate::script_support::Scripts;

const OPERATORS: [&str; 14] = ["=", "<>", "<", "<=", ">", ">=", "+", "-", "*", "/", "%", "NOT", "LIKE", "||"];

fn is_strict(function: &'static str, plan_version: u32) -> bool {
    let call = ScalarExpr::Call { function, args: vec![literal_int(0)], data_type: TypeKind::Int.into() };
    !call.strict_operands(plan_version).is_empty()
}

fn strict_functions(plan_version: u32) -> Vec<&'static str> {
    let names = functions::named().map(|function| function.name).chain(OPERATORS);
    names.filter(|name| is_strict(name, plan_version)).collect()
}

/// All lists of one to three sample values.
fn argument_lists() -> Vec<Vec<ScalarExpr>> {
    let mut samples = vec![
        literal_int(0),
        literal_int(2),
        literal_string(""),
        literal_string("DAY"),
        literal_boolean(true),
    ];
    for (text, kind) in [
        ("1", TypeKind::Double),
        ("1.5", TypeKind::Decimal { precision: 5, scale: 2 }),
        ("2026-01-31 12:00:00", TypeKind::Timestamp(3)),
    ] {
        samples.push(cast(literal_string(text), kind.into(), false).unwrap());
    }

    let mut lists = Vec::new();
    for first in &samples {
        lists.push(vec![first.clone()]);
        for second in &samples {
            lists.push(vec![first.clone(), second.clone()]);
            lists.extend(samples.iter().map(|third| vec![first.clone(), second.clone(), third.clone()]));
        }
    }
    lists
}

/// Whether a call returns NULL if the argument at `position` is a NULL column, and also if it is a NULL
/// constant. `None` if the call is invalid.
fn propagates_null(name: &str, args: &[ScalarExpr], position: usize, ctx: &EvalContext) -> Option<bool> {
    let data_type = args[position].data_type().clone().with_nullable(true);
    let nulls = new_null_array(&data_type.to_arrow(), 2);
    let batch = RecordBatch::try_from_iter([("x", nulls)]).unwrap();

    let mut args = args.to_vec();
    args[position] = ScalarExpr::Column { index: 0, name: "x".to_owned(), data_type: data_type.clone() };
    let expr = call(name, args).ok()?;
    let of_column = compile(&expr, ctx).ok()?.eval(&batch).ok()?.into_array(2).unwrap();

    let of_constant = evaluate_constant(&expr.inline_columns(&[literal_null(data_type)]), ctx);
    Some(of_column.null_count() == 2 && of_constant.is_none_or(|value| value.is_null(0)))
}

#[test]
fn strict_functions_return_null_for_a_null_in_any_position() {
    let ctx = EvalContext::new(streamkeeper_types::zone::Zone::UTC);
    let lists = argument_lists();
    let mut violations = Vec::new();
    for name in strict_functions(LATEST_VERSION) {
        let mut results = Vec::new();
        for args in lists.iter().filter(|args| call(name, args.to_vec()).is_ok()) {
            results
                .extend((0..args.len()).filter_map(|position| propagates_null(name, args, position, &ctx)));
        }

        assert!(!results.is_empty(), "{name} accepts none of the samples");
        if results.contains(&false) {
            violations.push(name);
        }
    }
    assert!(violations.is_empty(), "not strict: {violations:?}");

    let texts = ["a", "b", "c"].map(literal_string);
    assert_eq!(propagates_null("CONCAT_WS", &texts, 1, &ctx), Some(false));
}

#[test]
fn strict_functions_of_plan_version_3_never_change() {
    assert_eq!(strict_functions(3).join(" "), "LOWER UPPER ABS = <> < <= > >= + - * / % NOT LIKE");
}

#[test]
fn outer_join_becomes_inner_only_below_a_strict_filter() {
    let mut scripts = Scripts::new("SET 'execution.runtime-mode' = 'streaming'");
    scripts.table("a", "id INT", "csv", "1\n2\n3\n");
    scripts.table("b", "id INT, s STRING", "csv", "1,x\n2,yy\n");

    for (filter, inner_since, rows) in [
        ("UPPER(s) = 'X'", Some(3), "1"),
        ("CHAR_LENGTH(s) < 2", Some(4), "1"),
        ("SUBSTR(s || 'z', 2) <> 'z'", Some(4), "2"),
        ("CONCAT_WS('-', s, 'z') <> 'x-z'", None, "2 3"),
        ("CHAR_LENGTH(COALESCE(s, '')) < 2", None, "1 3"),
        ("NOT IS_DIGIT(s)", None, "1 2 3"),
    ] {
        let query = format!("SELECT a.id FROM a LEFT JOIN b ON a.id = b.id WHERE {filter}");
        for version in 2..=LATEST_VERSION {
            scripts.restore_version(version);
            assert_eq!(scripts.rows(&query).join(" "), rows, "{filter}, version {version}");

            let plan = scripts.changes(&format!("EXPLAIN {query}")).concat();
            let is_inner = inner_since.is_some_and(|since| version >= since);
            assert_eq!(plan.contains("InnerJoin"), is_inner, "{filter}, version {version}\n{plan}");
        }
    }
}
