//! `EXPLAIN ANALYZE`: runs a query to completion, or for a limited time if it is unbounded, and shows each
//! operator's rows, time and state size.
//!
//! It writes no output, and leaves no files behind.

use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use streamkeeper_dataflow::config::Config;
use streamkeeper_dataflow::config::secret::hidden;
use streamkeeper_dataflow::element::CheckpointId;
use streamkeeper_dataflow::graph::{ChainedOperator, JobGraph, Vertex};
use streamkeeper_dataflow::job::trigger::{Reply, Trigger};
use streamkeeper_dataflow::job::{JobHandle, JobStatus, VertexProgress, open};
use streamkeeper_sql::session::PlannedJob;
use tempfile::TempDir;

use crate::Failure;
use crate::commands::sql::{remove_checkpoints, start};
use crate::output::numbers::{count, size};
use crate::output::progress::WaitIndicator;

/// How long an unbounded query runs.
pub(crate) const UNBOUNDED_RUN_TIME: Duration = Duration::from_secs(10);

/// Timeout of the final measurement of state size.
const STATE_SIZE_TIMEOUT: Duration = Duration::from_secs(2);

const SAVEPOINT: &str = "state";

/// The measurements of one operator.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct OperatorProfile {
    pub(crate) does: String,
    pub(crate) rows_in: i64,
    pub(crate) rows_out: i64,
    pub(crate) busy_ms: i64,
    /// The state size in bytes, if known.
    pub(crate) state: Option<u64>,
}

/// The measurements of one operator chain.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct TaskProfile {
    pub(crate) subtasks: usize,
    /// The upstream tasks, each with its exchange type.
    pub(crate) reads: Vec<(usize, String)>,
    pub(crate) operators: Vec<OperatorProfile>,
}

/// Runs the job in this process.
pub(crate) fn here(
    job: PlannedJob,
    config: &Config,
    quiet: bool,
    is_interrupted: &dyn Fn() -> bool,
) -> Result<String, Failure> {
    let mut config = config.clone();
    for (key, value) in [("restart-strategy.type", "none"), ("execution.checkpointing.interval", "0 ms")] {
        config.set(key, value).map_err(Failure::usage)?;
    }
    let graph = job.graph.clone();
    let is_endless = graph.vertices.iter().any(|vertex| vertex.unbounded);
    let (_, job) = start(job, &config, None, true)?;
    let (began, mut states) = (Instant::now(), StateSizes::default());
    let is_over = || is_interrupted() || (is_endless && began.elapsed() >= UNBOUNDED_RUN_TIME);
    let waiting = WaitIndicator::for_what("Running", quiet);
    // Measure state at growing intervals to limit the overhead.
    let mut next = Duration::from_secs(1);
    while !job.is_done() && !is_over() {
        std::thread::sleep(Duration::from_millis(10));
        if began.elapsed() >= next {
            next *= 2;
            states.ask(&job);
        }
        states.look(&graph, Duration::ZERO);
    }
    let (took, mut tasks) = (began.elapsed(), tasks(&graph, &job));
    states.ask(&job);
    states.look(&graph, STATE_SIZE_TIMEOUT);
    drop(waiting);
    states.put_into(&mut tasks);
    let checkpoints = job.checkpoints().map(Path::to_path_buf);
    job.cancel();
    let ended = job.wait().map_err(|error| Failure::job(format!("the query failed in {error}")))?;
    if let Some(checkpoints) = checkpoints {
        remove_checkpoints(&checkpoints);
    }
    Ok(shown(&tasks, took, ended == JobStatus::Finished))
}

/// Measures the operators' state size with savepoints that are deleted immediately.
#[derive(Default)]
struct StateSizes {
    /// The directory and result channel of the savepoint in progress.
    asked: Option<(TempDir, Receiver<Result<CheckpointId, String>>)>,
    /// State bytes by vertex and operator. Empty before the first measurement.
    bytes: Vec<Vec<u64>>,
}

impl StateSizes {
    /// Begins a savepoint, unless one is being taken.
    fn ask(&mut self, job: &JobHandle) {
        if self.asked.is_some() || job.is_done() {
            return;
        }
        // Without a temporary directory, the state size stays unknown.
        let Ok(place) = tempfile::Builder::new().prefix("explain-analyze-").tempdir() else { return };
        let (told, answer) = channel();
        let reply = Reply::new(move |outcome| drop(told.send(outcome)));
        job.trigger(Trigger::Savepoint(place.path().join(SAVEPOINT)), reply);
        self.asked = Some((place, answer));
    }

    /// Reads the savepoint if it is complete within this time.
    fn look(&mut self, graph: &JobGraph, patience: Duration) {
        let Some((place, answer)) = &self.asked else { return };
        let outcome = answer.recv_timeout(patience);
        if outcome == Err(RecvTimeoutError::Timeout) {
            return;
        }
        if let (Ok(Ok(_)), Ok((_, manifest))) = (outcome, open(&place.path().join(SAVEPOINT))) {
            let of = |uids: &[String]| {
                let states = manifest.states.iter().filter(|state| uids.contains(&state.uid));
                states.map(|state| state.length).sum()
            };
            let of_vertex =
                |vertex: &Vertex| (0..vertex.chain.len()).map(|at| of(vertex.uids_of(at))).collect();
            self.bytes = graph.vertices.iter().map(of_vertex).collect();
        }
        self.asked = None;
    }

    fn put_into(&self, tasks: &mut [TaskProfile]) {
        for (task, bytes) in tasks.iter_mut().zip(&self.bytes) {
            for (operator, bytes) in task.operators.iter_mut().zip(bytes) {
                operator.state = Some(*bytes);
            }
        }
    }
}

fn tasks(graph: &JobGraph, job: &JobHandle) -> Vec<TaskProfile> {
    let task = |(vertex, progress): (&Vertex, VertexProgress)| {
        let operator = |(at, chained): (usize, &ChainedOperator)| {
            let does = graph.descriptions.get(&chained.uid).map(|does| hidden(does).into_owned());
            let mut operator = OperatorProfile {
                does: does.unwrap_or_else(|| chained.name.clone()),
                ..OperatorProfile::default()
            };
            for used in progress.subtasks.iter().filter_map(|metrics| metrics.operators().get(at).copied()) {
                operator.rows_in += used.rows_in;
                operator.rows_out += used.rows_out;
                operator.busy_ms += used.busy_ms;
            }
            operator
        };
        TaskProfile {
            subtasks: vertex.parallelism,
            reads: vertex.inputs().iter().map(|edge| (edge.from, edge.exchange.to_owned())).collect(),
            operators: vertex.chain.iter().enumerate().map(operator).collect(),
        }
    };
    graph.vertices.iter().zip(job.vertices()).map(task).collect()
}

/// Formats the profile as human-readable text.
pub(crate) fn shown(tasks: &[TaskProfile], took: Duration, has_ended: bool) -> String {
    let ended = if has_ended { "The query finished" } else { "The query was stopped" };
    let mut out =
        format!("== Analysis ==\n{ended} after {:.1} s. Nothing was written.\n", took.as_secs_f64());
    out.push_str(
        "Time is each operator's own time, summed over its subtasks, with its share of their total time.",
    );
    for (at, task) in tasks.iter().enumerate() {
        let subtasks = if task.subtasks == 1 { "subtask" } else { "subtasks" };
        let reads: Vec<String> = task
            .reads
            .iter()
            .map(|(from, exchange)| format!("task {} ({})", from + 1, exchange.to_lowercase()))
            .collect();
        let reads = if reads.is_empty() { String::new() } else { format!(", reads {}", reads.join(" and ")) };
        out.push_str(&format!("\nTask {}: {} {subtasks}{reads}\n", at + 1, task.subtasks));
        out.push_str("       rows in      rows out         time            state  operator\n");
        for operator in &task.operators {
            let rows = |rows: i64| count(rows.unsigned_abs());
            let share = 100.0 * operator.busy_ms as f64
                / (took.as_millis().max(1) as f64 * task.subtasks.max(1) as f64);
            out.push_str(&format!(
                "{:>14}{:>14}{:>9.2} s {:>3.0} %{:>15}  {}\n",
                rows(operator.rows_in),
                rows(operator.rows_out),
                operator.busy_ms as f64 / 1e3,
                share.min(100.0),
                operator.state.filter(|bytes| *bytes > 0).map_or_else(|| "-".into(), size),
                operator.does,
            ));
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn planned(query: &str) -> (PlannedJob, Config) {
        use streamkeeper_sql::parser::parse_script;
        use streamkeeper_sql::session::{Session, StatementResult};
        let script = format!(
            "CREATE TABLE g (n INT, k INT) WITH ('connector' = 'datagen', 'number-of-rows' = '1000', 'fields.k.max' = '9', 'fields.k.min' = '0');
             CREATE TABLE o (k INT, c BIGINT) WITH ('connector' = 'filesystem', 'path' = '/nowhere', 'format' = 'csv');
             EXPLAIN ANALYZE {query}"
        );
        let mut session = Session::new(streamkeeper_sql::config::new());
        for statement in parse_script(&script).expect("it is SQL") {
            if let StatementResult::Job(job) = session.execute(&statement.node).expect("it is planned") {
                return (*job, session.config().clone());
            }
        }
        panic!("there is a job")
    }

    #[test]
    fn explain_analyze_reports_operator_metrics() {
        for query in
            ["SELECT k, COUNT(*) FROM g GROUP BY k", "INSERT INTO o SELECT k, COUNT(*) FROM g GROUP BY k"]
        {
            let (job, config) = planned(query);
            let text = here(job, &config, true, &|| false).expect("it runs");
            assert!(text.contains("The query finished"), "{text}");
            let of = |what: &str| text.lines().find(|line| line.contains(what)).expect(what).to_owned();
            assert!(of("TableSourceScan").starts_with("         1,000         1,000"), "{text}");
            assert!(of("Aggregate").trim_start().starts_with("1,000"), "{text}");
        }
    }
}
