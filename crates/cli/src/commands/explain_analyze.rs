//! `EXPLAIN ANALYZE`: runs a query to completion, or for a limited time if it is unbounded, and shows each
//! operator's rows, time and state size.
//!
//! It writes no output, and leaves no files behind.

use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use streamkeeper_dataflow::base::error::TriggerError;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::config::Config;
use streamkeeper_dataflow::graph::{ChainedOperator, JobGraph, Vertex};
use streamkeeper_dataflow::job::trigger::{Reply, Trigger};
use streamkeeper_dataflow::job::{JobHandle, JobStatus, VertexProgress, open};
use streamkeeper_diagnostics::secret::hidden;
use streamkeeper_sql::session::PlannedJob;
use tempfile::TempDir;

use crate::Failure;
use crate::local_job::{remove_checkpoints, start_job};
use crate::output::numbers::{count, format_size};
use crate::output::progress::WaitIndicator;

/// How long an unbounded query runs.
pub(crate) const UNBOUNDED_RUN_TIME: Duration = Duration::from_secs(10);

/// Timeout of the final measurement of state size.
const STATE_SIZE_TIMEOUT: Duration = Duration::from_secs(2);

const SAVEPOINT_NAME: &str = "state";

/// The measurements of one operator.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct OperatorProfile {
    pub(crate) description: String,
    pub(crate) rows_in: i64,
    pub(crate) rows_out: i64,
    pub(crate) busy_ms: i64,
    /// The state size in bytes, if known.
    pub(crate) state_bytes: Option<u64>,
}

/// The measurements of one operator chain.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct TaskProfile {
    pub(crate) subtasks: usize,
    /// The upstream tasks, each with its exchange type.
    pub(crate) inputs: Vec<(usize, String)>,
    pub(crate) operators: Vec<OperatorProfile>,
}

/// Runs the job in this process.
pub(crate) fn run_locally(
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
    let is_unbounded = graph.vertices.iter().any(|vertex| vertex.unbounded);
    let (_, job) = start_job(job, &config, None, true)?;
    let started_at = Instant::now();
    let mut state_sizes = StateSizes::default();
    let should_stop = || is_interrupted() || (is_unbounded && started_at.elapsed() >= UNBOUNDED_RUN_TIME);
    let indicator = WaitIndicator::start("Running", quiet);

    // Measure state at growing intervals to limit the overhead.
    let mut next_measurement = Duration::from_secs(1);
    while !job.is_done() && !should_stop() {
        std::thread::sleep(Duration::from_millis(10));
        if started_at.elapsed() >= next_measurement {
            next_measurement *= 2;
            state_sizes.trigger_savepoint(&job);
        }
        state_sizes.poll_savepoint(&graph, Duration::ZERO);
    }

    let elapsed = started_at.elapsed();
    let mut tasks = task_profiles(&graph, &job);
    state_sizes.trigger_savepoint(&job);
    state_sizes.poll_savepoint(&graph, STATE_SIZE_TIMEOUT);
    drop(indicator);
    state_sizes.apply_to(&mut tasks);

    let checkpoints = job.checkpoints().map(Path::to_path_buf);
    job.cancel();
    let final_status = job.wait().map_err(|error| Failure::job(format!("the query failed in {error}")))?;
    if let Some(checkpoints) = checkpoints {
        remove_checkpoints(&checkpoints);
    }
    Ok(format_profile(&tasks, elapsed, final_status == JobStatus::Finished))
}

/// Measures the operators' state size with savepoints that are deleted immediately.
#[derive(Default)]
struct StateSizes {
    /// The directory and result channel of the savepoint in progress.
    pending_savepoint: Option<(TempDir, Receiver<Result<CheckpointId, TriggerError>>)>,
    /// State bytes by vertex and operator. Empty before the first measurement.
    bytes_by_operator: Vec<Vec<u64>>,
}

impl StateSizes {
    /// Begins a savepoint, unless one is being taken.
    fn trigger_savepoint(&mut self, job: &JobHandle) {
        if self.pending_savepoint.is_some() || job.is_done() {
            return;
        }
        // Without a temporary directory, the state size stays unknown.
        let Ok(directory) = tempfile::Builder::new().prefix("explain-analyze-").tempdir() else { return };
        let (sender, receiver) = channel();
        let reply = Reply::new(move |outcome| drop(sender.send(outcome)));
        job.trigger(Trigger::Savepoint(directory.path().join(SAVEPOINT_NAME)), reply);
        self.pending_savepoint = Some((directory, receiver));
    }

    /// Waits up to `timeout` for the pending savepoint. If it completes, reads the state sizes from it.
    fn poll_savepoint(&mut self, graph: &JobGraph, timeout: Duration) {
        let Some((directory, receiver)) = &self.pending_savepoint else { return };
        let outcome = receiver.recv_timeout(timeout);
        if outcome == Err(RecvTimeoutError::Timeout) {
            return;
        }

        if let (Ok(Ok(_)), Ok((_, manifest))) = (outcome, open(&directory.path().join(SAVEPOINT_NAME))) {
            let state_size = |uids: &[String]| {
                let states = manifest.states.iter().filter(|state| uids.contains(&state.uid));
                states.map(|state| state.length).sum()
            };
            let operator_sizes = |vertex: &Vertex| {
                (0..vertex.chain.len()).map(|index| state_size(vertex.uids_of(index))).collect()
            };
            self.bytes_by_operator = graph.vertices.iter().map(operator_sizes).collect();
        }
        self.pending_savepoint = None;
    }

    fn apply_to(&self, tasks: &mut [TaskProfile]) {
        for (task, bytes) in tasks.iter_mut().zip(&self.bytes_by_operator) {
            for (operator, bytes) in task.operators.iter_mut().zip(bytes) {
                operator.state_bytes = Some(*bytes);
            }
        }
    }
}

fn task_profiles(graph: &JobGraph, job: &JobHandle) -> Vec<TaskProfile> {
    let task = |(vertex, progress): (&Vertex, VertexProgress)| {
        let operator =
            |(index, chained): (usize, &ChainedOperator)| operator_profile(graph, &progress, index, chained);
        TaskProfile {
            subtasks: vertex.parallelism,
            inputs: vertex.inputs().iter().map(|edge| (edge.from, edge.exchange.to_owned())).collect(),
            operators: vertex.chain.iter().enumerate().map(operator).collect(),
        }
    };
    graph.vertices.iter().zip(job.vertices()).map(task).collect()
}

/// Sums the metrics of the operator at `index` of a chain over all subtasks.
fn operator_profile(
    graph: &JobGraph,
    progress: &VertexProgress,
    index: usize,
    chained: &ChainedOperator,
) -> OperatorProfile {
    let description =
        graph.descriptions.get(&chained.uid).map(|description| hidden(description).into_owned());
    let mut operator = OperatorProfile {
        description: description.unwrap_or_else(|| chained.name.clone()),
        ..OperatorProfile::default()
    };
    for measured in progress.subtasks.iter().filter_map(|metrics| metrics.operators().get(index).copied()) {
        operator.rows_in += measured.rows_in;
        operator.rows_out += measured.rows_out;
        operator.busy_ms += measured.busy_ms;
    }
    operator
}

/// Formats the profile as human-readable text.
pub(crate) fn format_profile(tasks: &[TaskProfile], elapsed: Duration, has_finished: bool) -> String {
    let ended = if has_finished { "The query finished" } else { "The query was stopped" };
    let mut out =
        format!("== Analysis ==\n{ended} after {:.1} s. Nothing was written.\n", elapsed.as_secs_f64());
    out.push_str(
        "Time is each operator's own time, summed over its subtasks, with its share of their total time.",
    );
    for (index, task) in tasks.iter().enumerate() {
        let subtasks = if task.subtasks == 1 { "subtask" } else { "subtasks" };
        let inputs: Vec<String> = task
            .inputs
            .iter()
            .map(|(from, exchange)| format!("task {} ({})", from + 1, exchange.to_lowercase()))
            .collect();
        let inputs =
            if inputs.is_empty() { String::new() } else { format!(", reads {}", inputs.join(" and ")) };
        out.push_str(&format!("\nTask {}: {} {subtasks}{inputs}\n", index + 1, task.subtasks));
        out.push_str("       rows in      rows out         time            state  operator\n");
        for operator in &task.operators {
            let rows = |rows: i64| count(rows.unsigned_abs());
            let share = 100.0 * operator.busy_ms as f64
                / (elapsed.as_millis().max(1) as f64 * task.subtasks.max(1) as f64);
            out.push_str(&format!(
                "{:>14}{:>14}{:>9.2} s {:>3.0} %{:>15}  {}\n",
                rows(operator.rows_in),
                rows(operator.rows_out),
                operator.busy_ms as f64 / 1e3,
                share.min(100.0),
                operator.state_bytes.filter(|bytes| *bytes > 0).map_or_else(|| "-".into(), format_size),
                operator.description,
            ));
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan_query(query: &str) -> (PlannedJob, Config) {
        use streamkeeper_sql::session::{Session, StatementResult};
        use streamkeeper_sql_parser::parser::parse_script;
        let script = format!(
            "CREATE TABLE g (n INT, k INT) WITH ('connector' = 'datagen', 'number-of-rows' = '1000', 'fields.k.max' = '9', 'fields.k.min' = '0');
             CREATE TABLE o (k INT, c BIGINT) WITH ('connector' = 'filesystem', 'path' = '/nowhere', 'format' = 'csv');
             EXPLAIN ANALYZE {query}"
        );
        let mut session = Session::new(streamkeeper_sql::config::new());
        for statement in parse_script(&script).expect("script should parse") {
            if let StatementResult::Job(job) =
                session.execute(&statement.node).expect("planning should succeed")
            {
                return (*job, session.config().clone());
            }
        }
        panic!("the script has no job")
    }

    #[test]
    fn explain_analyze_reports_operator_metrics() {
        for query in
            ["SELECT k, COUNT(*) FROM g GROUP BY k", "INSERT INTO o SELECT k, COUNT(*) FROM g GROUP BY k"]
        {
            let (job, config) = plan_query(query);
            let text = run_locally(job, &config, true, &|| false).expect("job should run");
            assert!(text.contains("The query finished"), "{text}");
            let line_with =
                |what: &str| text.lines().find(|line| line.contains(what)).expect(what).to_owned();
            assert!(line_with("TableSourceScan").starts_with("         1,000         1,000"), "{text}");
            assert!(line_with("Aggregate").trim_start().starts_with("1,000"), "{text}");
        }
    }
}
