//! Tests of CONFIG: which documents a job reads, where it is rejected, and how rows see a configuration
//! change.

use std::sync::Arc;

use arrow::array::{AsArray, Int64Array, RecordBatch};
use arrow::datatypes::Int64Type;
use streamkeeper_dataflow::api::operator::Operator;
use streamkeeper_dataflow::data::live_config::{ConfigDocument, ConfigSnapshot};
use streamkeeper_sql::config;
use streamkeeper_sql::session::{Session, StatementResult};
use streamkeeper_sql_expr::expr::{EvalContext, ScalarExpr, call, cast, literal_string};
use streamkeeper_sql_expr::spec::{CalcSpec, LiveCalc};
use streamkeeper_sql_operators::calc::Calc;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::parse_script;
use streamkeeper_types::schema::{DataType, Field, TypeKind, to_arrow_schema};

const DDL: &str = "
CREATE TABLE bid (auction BIGINT, price BIGINT, channel STRING) WITH ('connector' = 'datagen', 'number-of-rows' = '1');
CREATE TABLE auction (id BIGINT, seller BIGINT) WITH ('connector' = 'datagen', 'number-of-rows' = '1');
CREATE TABLE files (auction BIGINT, num BIGINT) WITH ('connector' = 'filesystem', 'path' = 'out', 'format' = 'csv');
CREATE TABLE changes (auction BIGINT, num BIGINT) WITH ('connector' = 'print');
";

fn run(text: &str) -> Result<StatementResult, SqlError> {
    let mut session = Session::new(config::new());
    for statement in parse_script(DDL).expect("valid DDL") {
        session.execute(&statement.node).expect("valid DDL");
    }
    let mut last = StatementResult::Ok(String::new());
    for statement in parse_script(text)? {
        last = session.execute(&statement.node)?;
    }
    Ok(last)
}

/// The documents that the job of `query` reads.
fn config_documents_of(query: &str) -> Result<Vec<String>, String> {
    // Use the changelog sink for updating queries. With an insert-only sink, an outer join of bounded tables
    // would not update its rows.
    let sink = if query.contains("COUNT") || query.contains("LEFT JOIN") { "changes" } else { "files" };
    let text = format!("INSERT INTO {sink} {query}");
    match run(&text) {
        Ok(StatementResult::Job(job)) => Ok(job.config_documents.into_iter().collect()),
        Ok(other) => panic!("{other:?}"),
        Err(error) => Err(error.render(&text, None)),
    }
}

#[test]
fn planned_job_lists_its_config_documents() {
    let query = "SELECT auction, CAST(CONFIG('limits', 'deep.x') AS BIGINT) FROM bid \
                 WHERE price > CAST(CONFIG('rules', '/threshold') AS BIGINT) AND CONFIG_REVISION('rules') > 0";
    assert_eq!(config_documents_of(query), Ok(vec!["limits".to_owned(), "rules".to_owned()]));
    let in_aggregate_argument =
        "SELECT auction, SUM(price * CAST(CONFIG('job', 'factor') AS BIGINT)) FROM bid GROUP BY auction";
    assert_eq!(config_documents_of(in_aggregate_argument), Ok(vec!["job".to_owned()]));
    let joined = "SELECT b.auction, b.price FROM bid b JOIN auction a ON a.id = b.auction \
                  WHERE b.price > CAST(CONFIG('rules', 'threshold') AS BIGINT)";
    assert_eq!(config_documents_of(joined), Ok(vec!["rules".to_owned()]));
    let having = "SELECT auction, COUNT(*) FROM bid GROUP BY auction \
                  HAVING COUNT(*) > CAST(CONFIG('rules', 'threshold') AS BIGINT)";
    assert_eq!(config_documents_of(having), Ok(vec!["rules".to_owned()]));
}

#[test]
fn config_function_is_rejected_with_invalid_arguments_or_in_unsupported_clauses() {
    for (query, reason) in [
        (
            "SELECT auction, CAST(CONFIG('rules', channel) AS BIGINT) FROM bid",
            "requires the key name as a literal",
        ),
        ("SELECT auction, CAST(CONFIG('rules') AS BIGINT) FROM bid", "CONFIG"),
        ("SELECT auction, CONFIG_REVISION(1) FROM bid", "CONFIG_REVISION"),
        (
            "SELECT b.auction, b.price FROM bid b JOIN auction a \
             ON a.id = b.auction AND a.seller + b.price > CAST(CONFIG('rules', 'threshold') AS BIGINT)",
            "not in join conditions",
        ),
        (
            "SELECT b.auction, a.seller + CAST(CONFIG('rules', 'threshold') AS BIGINT) \
             FROM bid b LEFT JOIN auction a ON a.id = b.auction",
            "CONFIG is not allowed on updating input without a unique key",
        ),
        ("SELECT * FROM (VALUES (1, CONFIG_REVISION('rules')))", "CONFIG"),
    ] {
        let error = config_documents_of(query).expect_err(query);
        assert!(error.contains(reason), "{query}: {error}");
    }
}

/// The Calc emits the rows above a configured threshold, with the document's revision. The threshold and the
/// revision are constant until the configuration changes.
#[test]
fn rows_are_evaluated_with_the_current_configuration() {
    let bigint = || DataType::from(TypeKind::BigInt);
    let field = |name: &str| Field { name: name.into(), data_type: bigint() };

    let price = ScalarExpr::Column { index: 0, name: "price".into(), data_type: bigint() };
    let threshold = call("CONFIG", vec![literal_string("rules"), literal_string("threshold")])
        .expect("the argument types are valid");
    let threshold = cast(threshold, bigint(), false).expect("castable");
    let revision =
        call("CONFIG_REVISION", vec![literal_string("rules")]).expect("the argument types are valid");

    let live = LiveCalc {
        filter: Some(call(">", vec![price.clone(), threshold]).expect("the argument types are valid")),
        projection: Some(vec![price, revision]),
        context: EvalContext::default(),
    };
    let mut calc = Calc::new(CalcSpec {
        live: Some(Arc::new(live)),
        filter: None,
        projection: None,
        output: vec![field("price"), field("revision")],
        changelog: false,
    });

    let batch = RecordBatch::try_new(
        to_arrow_schema(&[field("price")]),
        vec![Arc::new(Int64Array::from(vec![3, 7]))],
    )
    .expect("a batch");

    let mut seen = Vec::new();
    for (revision, threshold) in
        [(4, serde_json::json!(5)), (5, serde_json::json!("2")), (6, serde_json::json!(null))]
    {
        let document = ConfigDocument { revision, data: serde_json::json!({"threshold": threshold}) };
        calc.on_config(&Arc::new(ConfigSnapshot::from_iter([("rules".to_owned(), document)])))
            .expect("the configuration is valid");
        let mut out = Vec::new();
        calc.on_batch(0, batch.clone(), &mut out).expect("the batch is evaluated");
        for batch in &out {
            let column = |i: usize| batch.column(i).as_primitive::<Int64Type>().values().to_vec();
            seen.extend(column(0).into_iter().zip(column(1)));
        }
    }

    assert_eq!(seen, [(7, 4), (3, 5), (7, 5)]);
}
