//! Loads the recorded SQL cases, and prepares sessions for them.

use std::path::{Path, PathBuf};

use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_sql::config;
use streamkeeper_sql::session::{BoundQuery, QueryStream, Session, StatementResult};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{Statement, parse_script};

/// A query, and the statements that precede it.
pub(super) struct Case {
    pub(super) name: String,
    pub(super) setup: String,
    pub(super) query: String,
}

fn queries_directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../streamkeeper/tests/data/queries")
}

/// The cases whose results were recorded from Flink, sorted by name.
pub(super) fn recorded_cases() -> Vec<Case> {
    let mut cases = Vec::new();
    for file in std::fs::read_dir(queries_directory()).unwrap() {
        let path = file.unwrap().path();
        if path.extension().is_none_or(|extension| extension != "case") {
            continue;
        }

        let text = format!("\n{}", std::fs::read_to_string(path).unwrap());
        for part in text.split("\n== ").skip(1) {
            let (name, rest) = part.split_once('\n').unwrap();
            let script = rest.split_once("\n=>").unwrap().0.trim_end().trim_end_matches(';');
            let (setup, query) = script.rsplit_once(";\n").unwrap_or(("", script));
            // The tests choose the destination, so only the query of an INSERT is used.
            let start = if query.starts_with("INSERT") {
                query.find("SELECT").or(query.find("VALUES"))
            } else {
                None
            };
            let query = &query[start.unwrap_or(0)..];
            cases.push(Case { name: name.to_owned(), setup: setup.to_owned(), query: query.to_owned() });
        }
    }

    assert!(cases.len() > 500, "{} cases", cases.len());
    cases.sort_by(|a, b| a.name.cmp(&b.name));
    cases
}

impl Case {
    pub(super) fn new(setup: &str, query: &str) -> Self {
        Self { name: query.to_owned(), setup: setup.to_owned(), query: query.to_owned() }
    }

    /// A session that has run the statements before the query.
    pub(super) fn session(&self, parallelism: usize) -> Result<Session, SqlError> {
        let mut session = Session::new(config::new());
        session.set_base_directory(queries_directory());
        session.set("parallelism.default", &parallelism.to_string())?;
        session.create_temporary_function("slow", |value: i64| value)?;
        execute(&mut session, &self.setup)?;
        Ok(session)
    }

    pub(super) fn bind(&self, session: &Session) -> Result<BoundQuery, SqlError> {
        let Statement::Query(query) = parse_script(&self.query)?.remove(0).node else {
            return Err(SqlError::catalog(format!("{} does not end with a query", self.name)));
        };
        session.query(&query)
    }

    /// Adds the query to a new graph, as a program does that converts it to a changelog stream.
    pub(super) fn stream(&self, session: &Session) -> Result<(JobGraph, QueryStream), SqlError> {
        let mut graph = JobGraph::new(128);
        let stream = session.add_query(&self.bind(session)?, None, true, &mut graph)?;
        Ok((graph, stream))
    }
}

/// Executes a script without running its jobs. Returns the result of the last statement.
pub(super) fn execute(session: &mut Session, script: &str) -> Result<StatementResult, SqlError> {
    let mut result = StatementResult::Ok(String::new());
    for statement in parse_script(script)? {
        result = session.execute(&statement.node)?;
    }
    Ok(result)
}

pub(super) fn graph_of(session: &mut Session, script: &str) -> Result<JobGraph, SqlError> {
    match execute(session, script)? {
        StatementResult::Job(job) => Ok(job.graph),
        other => panic!("{script} is no job: {other:?}"),
    }
}

const KAFKA: &str = "'topic' = 'NAME', 'properties.bootstrap.servers' = '127.0.0.1:1'";
const JDBC: &str = "'connector' = 'jdbc', 'url' = 'jdbc:postgresql://127.0.0.1:1/db', 'table-name' = 'NAME'";

/// The queries of `shapes.tsv`, between the connectors that the recorded cases lack. Each has a table `sink`.
/// These cases are only planned.
pub(super) fn pipeline_cases() -> Vec<Case> {
    let cdc = "'connector' = 'postgres-cdc', 'hostname' = '127.0.0.1', 'port' = '1', 'username' = 'u', \
        'password' = 'p', 'database-name' = 'db', 'schema-name' = 'public', 'table-name' = 'NAME', \
        'slot.name' = 'NAME'";
    let upserts =
        format!("'connector' = 'upsert-kafka', {KAFKA}, 'key.format' = 'json', 'value.format' = 'json'");
    let topic = format!("'connector' = 'kafka', {KAFKA}, 'scan.startup.mode' = 'earliest-offset'");
    let events = format!("{topic}, 'format' = 'json'");
    let changes = format!("{topic}, 'format' = 'debezium-json'");
    let file = "'connector' = 'filesystem', 'path' = 'data/ev.csv', 'format' = 'csv'";
    let directory = "'connector' = 'filesystem', 'path' = '/nonexistent/out', 'format' = 'csv'";
    let checkpoints = "SET 'execution.checkpointing.interval' = '1 min';";
    let expiry = "SET 'table.exec.state.ttl' = '1 d'; SET 'table.exec.source.cdc-events-duplicate' = 'true'; \
        SET 'table.optimizer.non-deterministic-update.strategy' = 'TRY_RESOLVE';";
    let unaligned = "SET 'execution.checkpointing.unaligned.enabled' = 'true';";
    let pipelines = [
        ("cdc", checkpoints, cdc, &*events, JDBC),
        ("upserts", unaligned, &upserts, &events, &upserts),
        ("ttl", expiry, &changes, &events, JDBC),
        ("files", "", file, file, directory),
        ("batch", "SET 'execution.runtime-mode' = 'batch';", file, file, JDBC),
    ];

    let mut cases = Vec::new();
    for line in include_str!("../cases/plans/shapes.tsv").lines() {
        let (shape, query) = line.split_once('\t').unwrap();
        for (pipeline, settings, keyed, appended, sink) in pipelines {
            let mut setup = settings.to_owned();
            for (name, columns, options) in [
                ("o", "id INT PRIMARY KEY NOT ENFORCED, cid INT, v INT, s INT", keyed),
                ("c", "id INT PRIMARY KEY NOT ENFORCED, r INT, w INT", keyed),
                ("d", "id INT PRIMARY KEY NOT ENFORCED, w INT", JDBC),
                ("e", "id INT, cid INT, v INT, s INT, ts TIMESTAMP(3), WATERMARK FOR ts AS ts", appended),
                ("sink", "k BIGINT PRIMARY KEY NOT ENFORCED, a BIGINT, b BIGINT", sink),
            ] {
                setup +=
                    &format!("CREATE TABLE {name} ({columns}) WITH ({});", options.replace("NAME", name));
            }
            cases.push(Case { name: format!("{shape}/{pipeline}"), setup, query: query.to_owned() });
        }
    }
    cases
}
