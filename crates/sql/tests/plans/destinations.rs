//! A query gives the same rows in a sink, in a result and in a Rust stream.

use std::fmt::Write as _;
use std::sync::Arc;

use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_test_rounds::sample;

use super::cases::{Case, pipeline_cases, recorded_cases};
use super::run::{Destination, Outcome, plan, run};

/// Applies the remedy for a stream with two event times.
fn with_cast_times(case: &Case) -> Case {
    let fields = case.bind(&case.session(1).unwrap()).unwrap().columns();
    let names = Vec::from_iter((0..fields.len()).map(|at| format!("c{at}")));
    let columns = fields.iter().zip(&names).map(|(field, name)| {
        let is_timestamp = field.data_type.to_string().starts_with("TIMESTAMP(");
        if is_timestamp { format!("CAST({name} AS TIMESTAMP)") } else { name.clone() }
    });
    let query = format!(
        "SELECT {} FROM ({}) t ({})",
        Vec::from_iter(columns).join(", "),
        case.query,
        names.join(", ")
    );
    Case::new(&case.setup, &query)
}

/// Lists the destinations whose rows differ from the sink's. A query that fails must fail everywhere.
fn differences(case: &Case, parallelism: usize) -> String {
    let mut found = String::new();
    let sink = run(case, Destination::Sink, parallelism);
    for destination in [Destination::Changelog, Destination::Table, Destination::Stream] {
        // A displayed table has standard ranks where a sink has Flink's. `ranks.rs` tests both.
        if destination == Destination::Table && sink.as_ref().is_ok_and(Outcome::warns_of_ranks) {
            continue;
        }

        let mut other = run(case, destination, parallelism);
        if other.as_ref().is_err_and(|error| error.contains("cast all but one to TIMESTAMP")) {
            other = run(&with_cast_times(case), destination, parallelism);
        }

        let [expected, actual] = [&sink, &other].map(|outcome| outcome.as_ref().map(Outcome::rows));
        if expected.as_ref().ok() != actual.as_ref().ok() {
            writeln!(found, "{}: the sink has {expected:?}, and the {destination:?} {actual:?}", case.name)
                .unwrap();
        }
    }
    found
}

#[test]
fn recorded_cases_have_the_same_rows_in_each_destination() {
    let mut found = String::new();
    for mut case in sample(recorded_cases(), 21) {
        if case.query.starts_with("CREATE") {
            case.query.drain(..case.query.find("SELECT").unwrap());
        }
        found += &differences(&case, 1);
    }
    assert!(found.is_empty(), "{found}");
}

/// Unbounded queries do not end, so their operators are compared instead of their rows.
#[test]
fn stream_has_the_operators_of_an_insert() {
    for case in sample(pipeline_cases(), 13).iter().filter(|case| !case.query.contains("CONFIG")) {
        let [sink, stream] = [Destination::Sink, Destination::Stream].map(|destination| {
            let mut session = case.session(3).unwrap();
            // SQL in a program reads no statistics.
            session.set("table.optimizer.disabled-rules", "join-reordering,runtime-filters").unwrap();
            let graph = plan(case, &mut session, destination, Arc::default()).unwrap();
            let mut operators = Vec::from_iter(
                graph.vertices.into_iter().flat_map(|vertex| vertex.chain).map(|operator| operator.name),
            );
            operators.pop();
            // An INSERT casts its columns to those of the table.
            operators.retain(|name| name != "Calc");
            operators
        });
        assert_eq!(sink, stream, "{}", case.name);
    }
}

#[test]
fn same_rows_are_late_in_each_destination() {
    let directory = tempfile::tempdir().unwrap();
    let mut setup = String::new();
    for (table, rows_per_second, stride) in [("a", 10, 13), ("b", 3, 7)] {
        let mut rows = String::new();
        for id in 0..9000_i64 {
            let delay = if id % stride == 0 { id % 40 } else { 0 };
            writeln!(rows, "{},{}", id % 50, 1_700_000_000 + id / rows_per_second - delay).unwrap();
        }

        let path = directory.path().join(table);
        std::fs::write(&path, rows).unwrap();
        setup += &format!(
            "CREATE TABLE {table} (k INT, s BIGINT, ts AS TO_TIMESTAMP_LTZ(s, 0), WATERMARK FOR ts AS ts) \
             WITH ('connector' = 'filesystem', 'path' = '{}', 'format' = 'csv');",
            path.display()
        );
    }

    for query in [
        "SELECT SUM(n) FROM (SELECT COUNT(*) n FROM (TABLE a UNION ALL TABLE b) GROUP BY TUMBLE(ts, INTERVAL '10' SECOND))",
        "SELECT COUNT(*) FROM a JOIN b ON a.k = b.k AND a.ts BETWEEN b.ts - INTERVAL '2' SECOND AND b.ts",
    ] {
        let case = Case::new(&setup, query);
        assert_eq!(run(&case, Destination::Stream, 1).unwrap().rows().len(), 1);
        assert_eq!(differences(&case, 1), "");

        for version in [0, 3] {
            let savepoint = format!("{EMPTY_SAVEPOINTS}/plan-version-{version}");
            let case =
                Case::new(&format!("SET 'execution.state-recovery.path' = '{savepoint}'; {setup}"), query);
            let sink = run(&case, Destination::Sink, 1).unwrap();
            let stream = run(&case, Destination::Stream, 1).unwrap();
            assert_eq!(stream.rows(), sink.rows(), "{query} at plan version {version}");
        }
    }
}

const EMPTY_SAVEPOINTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/empty-savepoints");

const BATCH_MODE: &str = "SET 'execution.runtime-mode' = 'batch';";

#[test]
fn stream_in_batch_mode_has_only_final_rows() {
    let case = Case::new(BATCH_MODE, "SELECT k, SUM(v) FROM (VALUES (1, 2), (1, 3)) t (k, v) GROUP BY k");
    assert_eq!(run(&case, Destination::Stream, 2).unwrap().changes, ["+I[1, 5]"]);

    let session = case.session(1).unwrap();
    let inserts = session.add_query(&case.bind(&session).unwrap(), None, false, &mut JobGraph::new(128));
    assert!(!inserts.unwrap().changelog);
}

#[test]
fn unbounded_stream_in_batch_mode_is_planned_with_a_warning() {
    let setup = format!("{BATCH_MODE} CREATE TABLE t (k INT) WITH ('connector' = 'datagen')");
    let case = Case::new(&setup, "SELECT COUNT(*) FROM t");
    let mut session = case.session(1).unwrap();

    assert!(case.stream(&session).unwrap().1.changelog);
    assert!(session.take_warnings().concat().contains("despite batch mode"));
}

#[test]
fn later_statement_of_a_program_leaves_ordered_reads_in_place() {
    let case = recorded_cases().into_iter().find(|case| case.name == "interval_join_late").unwrap();
    let session = case.session(1).unwrap();
    let (mut graph, _) = case.stream(&session).unwrap();
    session.add_query(&case.bind(&session).unwrap(), None, true, &mut graph).unwrap();

    assert_eq!(graph.vertices.iter().filter(|vertex| vertex.reads_in_order).count(), 2);
}
