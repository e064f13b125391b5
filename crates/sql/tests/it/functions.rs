//! Compares functions, operators and casts with Flink's results in `tests/cases/functions/*.case`. Each line
//! is `expression => TYPE => text`, or `=> error: …`.
//!
//! `differences.txt` must list exactly the cases that still differ from Flink, with Streamkeeper's result.
//! `UPDATE_EXPECT=1` regenerates it.

use std::fmt::Write as _;
use std::path::Path;
use std::sync::Arc;

use arrow::array::{Array, AsArray, RecordBatch, RecordBatchOptions};
use arrow::datatypes::Schema;
use sqlparser::ast::Ident;
use streamkeeper_sql::config;
use streamkeeper_sql::session::{Session, StatementResult};
use streamkeeper_sql_expr::expr::bind::{Scope, bind_expr};
use streamkeeper_sql_expr::expr::{ColumnarValue, EvalContext, ScalarExpr, cast, compile};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{parse_expression, parse_script};
use streamkeeper_types::schema::DataType;

struct NoColumns;

impl Scope for NoColumns {
    fn resolve(&self, parts: &[Ident]) -> Result<(ScalarExpr, usize), SqlError> {
        Err(SqlError::validation(
            format!("Column '{}' not found in any table", parts[0].value),
            parts[0].span,
        ))
    }
}

fn try_evaluate_to_text(expression: &str, ctx: &EvalContext) -> Result<String, String> {
    let ast = parse_expression(expression).map_err(|e| e.to_string())?;
    let bound = bind_expr(&ast, &NoColumns, ctx).map_err(|e| e.to_string())?;
    let data_type = bound.data_type().clone();
    let text = cast(bound, DataType::string(), false).map_err(|e| e.to_string())?;
    let compiled = compile(&text, ctx).map_err(|e| e.to_string())?;

    let row = RecordBatchOptions::new().with_row_count(Some(1));
    let batch =
        RecordBatch::try_new_with_options(Arc::new(Schema::empty()), vec![], &row).expect("one empty row");
    let (ColumnarValue::Array(value) | ColumnarValue::Scalar(value)) =
        compiled.eval(&batch).map_err(|e| e.to_string())?;

    assert_eq!(value.len(), 1, "{expression}");
    let text = if value.is_null(0) { "NULL" } else { value.as_string::<i32>().value(0) };
    let text = text.replace('\\', "\\\\").replace('\n', "\\n").replace('\r', "\\r");
    Ok(format!("{data_type} => {text}"))
}

/// Evaluates an expression to `TYPE => text` or `error: …`. Backslashes and line breaks in the text are
/// escaped.
fn evaluate_to_text(expression: &str, ctx: &EvalContext) -> String {
    try_evaluate_to_text(expression, ctx).unwrap_or_else(|error| format!("error: {error}"))
}

/// Compares a result with Flink's. Any two errors match, because the messages differ. Flink prints the NULL
/// of an overflowing NOT NULL decimal as an empty string.
fn matches_flink(ours: &str, flink: &str) -> bool {
    ours == flink
        || (ours.starts_with("error:") && flink.starts_with("error:"))
        || (flink.ends_with("=> ") && ours.ends_with("=> NULL"))
}

#[test]
fn function_results_match_flink() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cases/functions");
    let mut files: Vec<_> = std::fs::read_dir(&directory)
        .expect("the case directory exists")
        .map(|e| e.expect("readable").path())
        .collect();
    files.retain(|path| path.extension().is_some_and(|e| e == "case"));
    files.sort();

    let ctx = EvalContext::new("Europe/Berlin".parse().unwrap());
    let mut cases = 0;
    let mut differences = String::new();
    for path in &files {
        let text = std::fs::read_to_string(path).expect("text");
        for line in text.lines().filter(|line| !line.starts_with('#') && !line.trim().is_empty()) {
            let (expression, flink) =
                line.split_once(" => ").expect("a line has the form `expression => result`");
            let ours = evaluate_to_text(expression, &ctx);
            cases += 1;
            if !matches_flink(&ours, flink) {
                let _ = writeln!(differences, "{expression} => {flink}\n    ours: {ours}");
            }
        }
    }

    assert!(cases > 300, "only {cases} cases were found");
    expect_test::expect_file![directory.join("differences.txt")].assert_eq(&differences);
}

/// OVERLAPS and BETWEEN SYMMETRIC are rewritten before evaluation. The cases cover their boundaries, operand
/// orders and negations.
#[test]
fn overlaps_and_between_symmetric_match_flink() {
    let ctx = EvalContext::new(streamkeeper_types::zone::Zone::UTC);
    let cases = [
        ("(DATE '2024-02-01', DATE '2024-01-01') OVERLAPS (DATE '2024-03-01', DATE '2024-01-15')", "TRUE"),
        ("(DATE '2024-01-01', DATE '2024-02-01') OVERLAPS (DATE '2024-02-02', DATE '2024-03-01')", "FALSE"),
        ("(DATE '2024-02-02', DATE '2024-03-01') OVERLAPS (DATE '2024-01-01', DATE '2024-02-01')", "FALSE"),
        ("(DATE '2024-01-01', INTERVAL '31' DAY) OVERLAPS (DATE '2024-02-01', DATE '2024-03-01')", "TRUE"),
        ("(DATE '2024-01-01', INTERVAL '30' DAY) OVERLAPS (DATE '2024-02-01', DATE '2024-03-01')", "FALSE"),
        ("2 NOT BETWEEN SYMMETRIC 3 AND 1", "FALSE"),
        ("4 BETWEEN SYMMETRIC 3 AND 1 OR FALSE", "FALSE"),
        ("1 BETWEEN SYMMETRIC 3 AND 1 AND FALSE", "FALSE"),
        ("2 BETWEEN ASYMMETRIC 3 AND 1", "FALSE"),
        ("2 NOT BETWEEN ASYMMETRIC 1 AND 3", "FALSE"),
    ];
    for (expression, expected) in cases {
        assert_eq!(
            evaluate_to_text(expression, &ctx),
            format!("BOOLEAN NOT NULL => {expected}"),
            "{expression}"
        );
        let text = parse_expression(expression).expect("valid").to_string();
        assert_eq!(evaluate_to_text(&text, &ctx), format!("BOOLEAN NOT NULL => {expected}"), "{text}");
    }
    let trim = parse_expression("TRIM(LEADING FROM '  a ')").expect("valid").to_string();
    assert_eq!(trim, "TRIM(LEADING ' ' FROM '  a ')");
    assert!(parse_expression("2 BETWEEN SYMMETRIC 3").is_err());
    assert!(evaluate_to_text("DATE '2024-01-01' OVERLAPS DATE '2024-01-01'", &ctx).starts_with("error:"));
}

/// Elements under a NULL or outside a slice must not be cast, because they may be invalid.
#[test]
fn array_cast_skips_null_and_sliced_out_elements() {
    use arrow::array::{ArrayRef, ListBuilder, StringBuilder};
    let ctx = EvalContext::new(streamkeeper_types::zone::Zone::UTC);
    let mut lists = ListBuilder::new(StringBuilder::new());
    for list in
        [Some(vec![Some("x")]), Some(vec![Some("1"), None]), None, Some(vec![]), Some(vec![Some("3")])]
    {
        lists.append_option(list);
    }
    let texts: ArrayRef = Arc::new(lists.finish());

    let array = |kind: &str| {
        bind_expr(
            &parse_expression(&format!("CAST(NULL AS ARRAY<{kind}>)")).expect("valid"),
            &NoColumns,
            &ctx,
        )
        .expect("a type")
        .data_type()
        .clone()
    };

    let column = ScalarExpr::Column { index: 0, name: "c".into(), data_type: array("STRING") };
    let expr = compile(&cast(column, array("INT"), false).expect("castable"), &ctx).expect("compiled");
    let evaluate_cast = |rows: ArrayRef| {
        let batch = RecordBatch::try_from_iter([("c", rows)]).expect("one column");
        expr.eval(&batch).map(|value| value.into_array(batch.num_rows()).expect("an array"))
    };

    let numbers = evaluate_cast(texts.slice(1, 4)).expect("all visible elements are numbers");
    let numbers = numbers.as_list::<i32>();
    let lists: Vec<_> = numbers
        .iter()
        .map(|l| l.map(|l| l.as_primitive::<arrow::datatypes::Int32Type>().iter().collect::<Vec<_>>()))
        .collect();
    assert_eq!(lists, [Some(vec![Some(1), None]), None, Some(vec![]), Some(vec![Some(3)])]);

    assert!(evaluate_cast(texts).is_err());
}

#[test]
fn describe_function_matches_flink() {
    let mut session = Session::new(config::new());
    let mut described = |text: &str| {
        let statements = parse_script(text).expect("SQL");
        match session.execute(&statements[0].node) {
            Ok(StatementResult::Table { columns, rows }) => {
                assert_eq!(columns, ["info name", "info value"]);
                rows.iter().map(|row| row.join(": ")).collect::<Vec<_>>().join("; ")
            }
            Ok(other) => panic!("expected a table result: {other:?}"),
            Err(error) => error.message,
        }
    };
    assert_eq!(
        described("DESCRIBE FUNCTION upper"),
        "is system function: true; is temporary: false; gives: the string in upper case"
    );
    assert_eq!(
        described("DESCRIBE FUNCTION EXTENDED `SUBSTR`"),
        "is system function: true; is temporary: false; kind: SCALAR; requirements: []; is deterministic: true; \
         supports constant folding: true; signature: SUBSTR(STRING, INT [, INT]); \
         gives: the substring from a position, with an optional maximum length"
    );
    assert!(described("DESC FUNCTION EXTENDED rand").contains("is deterministic: false"));
    assert!(described("DESC FUNCTION EXTENDED variance").contains("kind: AGGREGATE"));
    assert_eq!(described("DESCRIBE FUNCTION f"), "Function with the identifier 'f' doesn't exist.");
}
