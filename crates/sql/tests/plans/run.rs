//! Runs a query into each kind of destination, and returns what arrives there.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Once};
use std::time::Duration;

use arrow::array::RecordBatch;
use streamkeeper_connector_api::collect::{CollectSink, RowConsumer};
use streamkeeper_connector_api::connector::{Connector, SinkConnector};
use streamkeeper_connectors::registry::register;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::fencing::Fencing;
use streamkeeper_dataflow::api::sink;
use streamkeeper_dataflow::base::fencing::Writer;
use streamkeeper_dataflow::base::random::new_chain_id;
use streamkeeper_dataflow::checkpoint::coordinator::CoordinatorConfig;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::graph::{Input, JobGraph};
use streamkeeper_dataflow::job::{JobConfig, JobStatus, start};
use streamkeeper_dataflow::restart::RestartStrategy;
use streamkeeper_dataflow::transport::exchange::Exchange;
use streamkeeper_sql::session::Session;
use streamkeeper_sql_operators::harness::rows;
use streamkeeper_sql_parser::error::SqlError;

use super::cases::{Case, graph_of};

/// Collects changes as text, such as `+I[1, a]`.
#[derive(Default)]
pub(super) struct Changes(Mutex<Vec<String>>);

impl RowConsumer for Changes {
    fn rows(&self, batch: RecordBatch) -> OperatorResult<()> {
        self.0.lock().unwrap().extend(rows(&[batch]));
        Ok(())
    }
}

/// The consumer of each `memory` table, by the table's name.
static TABLES: Mutex<BTreeMap<String, Arc<Changes>>> = Mutex::new(BTreeMap::new());

const MEMORY: Connector = Connector {
    sink: Some(SinkConnector::new(Fencing::Unneeded, |table, _, _| {
        let changes = TABLES.lock().unwrap()[table.name.rsplit('.').next().unwrap()].clone();
        Ok((Arc::new(CollectSink::new(changes)), "memory".into()))
    })),
    ..Connector::new("memory")
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Destination {
    Sink,
    /// A client that receives each change.
    Changelog,
    /// A client that displays the final rows.
    Table,
    Stream,
}

/// Plans the job that sends the changes of a query to `changes`.
pub(super) fn plan(
    case: &Case,
    session: &mut Session,
    destination: Destination,
    changes: Arc<Changes>,
) -> Result<JobGraph, SqlError> {
    match destination {
        Destination::Changelog => session.collect_into(Some(changes)),
        Destination::Table => session.collect_final_rows_into(changes),
        Destination::Sink => return plan_insert(case, session, changes),
        Destination::Stream => {
            let (mut graph, stream) = case.stream(session)?;
            let parallelism = graph.vertices[stream.port.vertex()].parallelism;
            let input = Input { from: stream.port, exchange: Exchange::Forward, index: 0 };
            let consumer = sink::node("consumer", "consumer", Arc::new(CollectSink::new(changes)));
            graph.add_operator(parallelism, vec![input], consumer, Vec::new());
            return Ok(graph);
        }
    }
    graph_of(session, &case.query)
}

fn plan_insert(case: &Case, session: &mut Session, changes: Arc<Changes>) -> Result<JobGraph, SqlError> {
    static REGISTRATION: Once = Once::new();
    REGISTRATION.call_once(|| register(&MEMORY).unwrap());

    let mut tables = TABLES.lock().unwrap();
    let name = format!("memory_{}", tables.len());
    tables.insert(name.clone(), changes);
    drop(tables);

    let fields = case.bind(session)?.columns().into_iter().enumerate();
    let columns =
        Vec::from_iter(fields.map(|(at, field)| format!("c{at} {}", field.data_type.with_nullable(true))));
    let table = format!("CREATE TABLE {name} ({}) WITH ('connector' = 'memory')", columns.join(", "));
    graph_of(session, &format!("{table}; INSERT INTO {name} {}", case.query))
}

/// What a destination has received.
pub(super) struct Outcome {
    pub(super) changes: Vec<String>,
    pub(super) warnings: Vec<String>,
}

impl Outcome {
    /// Applies the changes, and returns the remaining rows, sorted. A source may retract a row that it never
    /// inserted, which is returned as `missing ROW`.
    pub(super) fn rows(&self) -> Vec<String> {
        let mut counts: BTreeMap<&str, isize> = BTreeMap::new();
        for change in &self.changes {
            *counts.entry(&change[3..change.len() - 1]).or_default() +=
                if change.starts_with('+') { 1 } else { -1 };
        }

        let mut rows = Vec::new();
        for (row, count) in counts {
            let text = if count < 0 { format!("missing {row}") } else { row.to_owned() };
            rows.extend(vec![text; count.unsigned_abs()]);
        }
        rows
    }

    pub(super) fn warns_of_ranks(&self) -> bool {
        self.warnings.iter().any(|warning| warning.contains("For standard ranks"))
    }
}

/// Runs the query of a case to its end.
pub(super) fn run(case: &Case, destination: Destination, parallelism: usize) -> Result<Outcome, String> {
    let changes = Arc::new(Changes::default());
    let mut session = case.session(parallelism).map_err(|error| error.message)?;
    let graph = plan(case, &mut session, destination, changes.clone()).map_err(|error| error.message)?;

    let chain_id = new_chain_id();
    let storage = CheckpointStorage::in_memory(&chain_id).unwrap();
    let config = JobConfig {
        name: case.name.clone(),
        chain_id,
        writer: Writer::default(),
        config: Arc::default(),
        allow_non_restored_state: false,
        checkpointing: CoordinatorConfig {
            interval_ms: None,
            early_interval_ms: None,
            timeout_ms: 60_000,
            min_pause_ms: 0,
            tolerable_failures: 0,
        },
        num_retained: 1,
        incremental: true,
        restart: RestartStrategy::None,
        channel_capacity_bytes: 1 << 20,
        buffer_timeout: Duration::from_millis(10),
        cancellation: Default::default(),
    };
    let status = start(graph, config, storage, None).unwrap().wait().map_err(|error| error.to_string())?;
    assert_eq!(status, JobStatus::Finished);

    let changes = std::mem::take(&mut *changes.0.lock().unwrap());
    Ok(Outcome { changes, warnings: session.take_warnings() })
}
