//! Read-only views of a cluster, which the REST API and the CLI display.
//!
//! - `vertices`, `metrics`: a job's graph, and its tasks' metrics
//! - `checkpoint_stats`, `notices`: its bounded history of checkpoints, failures and warnings; `checkpointing`: its
//!   checkpoint settings
//! - `lag`: its event-time lag; `calls`: the call in which a task is stuck
//! - `scaling`: the slots that jobs want, and their autoscalers
//! - `placement`: the TaskManagers' zones, load and drains

mod calls;
mod checkpoint_stats;
mod checkpointing;
pub(crate) mod lag;
pub(crate) mod metrics;
mod notices;
pub mod placement;
pub(crate) mod scaling;
mod unaligned;
pub(crate) mod vertices;

use std::collections::BTreeMap;
use std::sync::Arc;

use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::election::LeaderDocument;
use streamkeeper_coordination::jobs::{Job, JobResult, JobState};
use streamkeeper_dataflow::api::source::ASSIGNED_SPLITS;
use streamkeeper_dataflow::config::JobSettings;
use streamkeeper_dataflow::monitoring::hot_key::HotKey;
use streamkeeper_dataflow::monitoring::process::ProcessStatus;
use streamkeeper_dataflow::monitoring::table_status::SourceStatus;
use streamkeeper_dataflow::snapshot::plan::PlanInfo;
use streamkeeper_diagnostics::CodedError;

pub use self::calls::CallView;
pub use self::checkpoint_stats::{
    BarrierPassage, CheckpointAck, CheckpointHistory, CheckpointOutcome, CheckpointTimings, CheckpointView,
    CheckpointedSize, Failure, Failures, RestoredCheckpoint,
};
pub use self::checkpointing::CheckpointSettingsView;
pub use self::metrics::OperatorView;
pub use self::notices::{NoticeHistory, NoticeView};
pub use self::vertices::{OperatorDescription, VertexDescription};
use super::documents;
use super::documents::desired::last_upgrade;
pub use super::documents::desired::{UpgradeState, UpgradeStatus};
use super::documents::expiry;
pub use super::leader::job::execution::ExecutionState;
use crate::lineage::Flow;
use crate::plan_version::generations;
use crate::tables::TableMarker;

/// A cluster, as a JobManager sees it. Only the leader sees tasks and free slots.
#[derive(Debug, Clone, Default)]
pub struct ClusterView {
    /// The current or most recent leader.
    pub leader: Option<LeaderDocument>,
    /// Whether this JobManager is the leader.
    pub is_leader: bool,
    /// The TaskManagers.
    pub task_managers: Vec<TaskManagerView>,
    /// All active jobs, and the retained ended ones.
    pub jobs: Vec<JobView>,
}

/// A TaskManager.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TaskManagerView {
    /// The TaskManager's id.
    pub id: String,
    /// The advertised data exchange address.
    pub exchange_address: String,
    /// The total number of slots.
    pub slots: usize,
    /// The number of available slots.
    pub free_slots: usize,
    /// When the TaskManager's process started, in milliseconds since 1970.
    pub started_ms: u64,
    /// Whether the TaskManager is connected to the leader; always `false` on a standby.
    pub connected: bool,
    /// When the last message arrived, in Unix milliseconds; 0 if none has, and on a standby.
    pub last_heartbeat_ms: i64,
    /// The resource usage of the process; all 0 on a standby.
    pub process: ProcessStatus,
    /// How far the TaskManager's clock is ahead of this JobManager's, in milliseconds.
    pub ahead_ms: i64,
}

/// A job. Times are milliseconds since 1970, 0 for never.
#[derive(Debug, Clone, PartialEq)]
pub struct JobView {
    /// The job id, as 32 hexadecimal digits.
    pub id: String,
    /// The job's name.
    pub name: String,
    /// Whether the job returns its rows to the submitting client.
    pub is_query: bool,
    /// Whether the job is the shadow job of a backfill.
    pub is_shadow: bool,
    /// The materialized table that the job refreshes; `None` once the job has ended.
    pub table: Option<TableMarker>,
    /// The job's state.
    pub state: JobState,
    /// When the job was submitted.
    pub submitted_ms: u64,
    /// When the job first ran.
    pub started_ms: u64,
    /// When the job ended.
    pub ended_ms: u64,
    /// The time of the last stored state change.
    pub since_ms: u64,
    /// The number of restarts.
    pub restarts: u32,
    /// The error that failed the job.
    pub error: Option<CodedError>,
    /// Whether the job has ended and can be rerun.
    pub can_rerun: bool,
    /// Messages that describe what the job is waiting for, and its invalid documents.
    pub problems: Vec<String>,
    /// Describes the slots that the job lacks in order to start, if any. It is also one of the problems.
    pub slot_shortage: Option<String>,
    /// The ids of the job's retained completed checkpoints.
    pub checkpoints: Vec<u64>,
    /// The ids of older checkpoints that are retained because rows were lost after them.
    pub kept_checkpoints: Vec<u64>,
    /// The checkpoint directory, including the job's subdirectory; empty before the first checkpoint.
    pub checkpoint_directory: String,
    /// The job's parallelism. A standby reports 0 for the cluster's default.
    pub parallelism: u32,
    /// The requested parallelism.
    pub wanted_parallelism: u32,
    /// The status of the last requested upgrade.
    pub upgrade: Option<UpgradeStatus>,
    /// The configuration with which the job was submitted; empty once the job has ended.
    pub configuration: BTreeMap<String, String>,
    /// The execution settings; `None` on a standby, and before the job is planned.
    pub settings: Option<JobSettings>,
    /// The checkpoint settings; `None` on a standby, and before the job is planned.
    pub checkpointing: Option<CheckpointSettingsView>,
    /// The checkpoints since this JobManager became the leader.
    pub history: Arc<CheckpointHistory>,
    /// The failures since this JobManager became the leader.
    pub failures: Arc<Failures>,
    /// The time of the next restart attempt, in Unix milliseconds; 0 if none is scheduled.
    pub next_try_ms: i64,
    /// The job's notices to the user since this JobManager became the leader.
    pub notices: Arc<NoticeHistory>,
    /// The planner's information about the job's plan; `None` on a standby, and before the job is planned.
    pub plan: Option<Arc<PlanInfo>>,
    /// The tables that a user's job reads and writes; empty on a standby, and before the job is planned.
    pub flows: Arc<[Flow]>,
    /// `pipeline.max-parallelism`; 0 when this JobManager does not lead, or the job does not run.
    pub max_parallelism: u16,
    /// The job's vertices; empty on a standby, or if the job is not running.
    pub vertices: Vec<VertexView>,
}

/// A job vertex with its subtasks.
#[derive(Debug, Clone, PartialEq)]
pub struct VertexView {
    /// The vertex's static description.
    pub shape: Arc<VertexDescription>,
    /// The vertex's subtasks.
    pub subtasks: Vec<SubtaskView>,
}

/// A subtask.
#[derive(Debug, Clone, PartialEq)]
pub struct SubtaskView {
    /// The subtask's execution state.
    pub state: ExecutionState,
    /// The state transitions of this attempt, with their times in Unix milliseconds.
    pub since: Vec<(ExecutionState, i64)>,
    /// The attempt number, starting at 0.
    pub attempt: u32,
    /// The current or most recent TaskManager; empty before deployment.
    pub worker: String,
    /// The metrics, under Flink's names; empty before the first report.
    pub metrics: Vec<(&'static str, i64)>,
    /// The per-second rates, under Flink's names; empty before the first report.
    pub rates: Vec<(&'static str, f64)>,
    /// The metrics of each chained operator; empty before the first report.
    pub operators: Vec<OperatorView>,
    /// The current call, if it has lasted more than a second.
    pub call: Option<CallView>,
    /// The most frequent input key, if it accounts for a large share of the rows.
    pub hot_key: Option<HotKey>,
    /// User-defined metrics.
    pub own: Vec<(String, f64)>,
    /// The status of the subtask's source.
    pub source: SourceStatus,
}

impl JobView {
    /// The path of a checkpoint, from which a new job can be restored.
    pub fn checkpoint_path(&self, checkpoint: u64) -> String {
        format!("{}/chk-{checkpoint}", self.checkpoint_directory)
    }

    /// A vertex's display name. Vertices with the same name are numbered, as in `Join #2`.
    pub(crate) fn title(&self, vertex: usize) -> String {
        let Some(name) = self.vertices.get(vertex).map(|vertex| &vertex.shape.name) else {
            return String::new();
        };
        let count_same_name =
            |vertices: &[VertexView]| vertices.iter().filter(|other| other.shape.name == *name).count();
        match count_same_name(&self.vertices) {
            1 => name.clone(),
            _ => format!("{name} #{}", count_same_name(&self.vertices[..=vertex])),
        }
    }

    /// Whether the splits of a source decide which subtasks of a vertex get rows, and the source is not known to
    /// have more splits than subtasks. Neither a higher parallelism nor other keys spread such a vertex's load.
    pub(crate) fn is_limited_by_splits(&self, vertex: usize) -> bool {
        let Some(VertexView { shape, subtasks }) = self.vertices.get(vertex) else { return false };
        match shape.inputs[..] {
            [] => {
                let metrics = subtasks.iter().flat_map(|subtask| &subtask.own);
                let splits = metrics.filter(|(name, _)| name == ASSIGNED_SPLITS).map(|(_, count)| count);
                splits.sum::<f64>() <= subtasks.len() as f64
            }
            [(input, "FORWARD")] => self.is_limited_by_splits(input),
            _ => false,
        }
    }

    /// The size of an operator's state in the latest checkpoint; `None` if this JobManager has seen none.
    pub(crate) fn state_bytes(&self, vertex: usize, operator: usize) -> Option<u64> {
        self.history.latest_completed()?.operators.get(&(vertex, operator)).copied()
    }
}

/// An operator's metrics, summed over the subtasks of its vertex.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct OperatorTotals {
    /// The number of rows received.
    pub rows_in: i64,
    /// The number of rows emitted.
    pub rows_out: i64,
    /// The busy time in milliseconds, excluding downstream operators.
    pub busy_ms: i64,
    /// The operator's recent share of the subtasks' time, in percent.
    pub busy_percent: f64,
}

impl VertexView {
    /// When the vertex's first subtask was deployed, in milliseconds since 1970; -1 if none has been.
    pub(crate) fn start_ms(&self) -> i64 {
        self.subtasks.iter().map(SubtaskView::start_ms).filter(|start| *start >= 0).min().unwrap_or(-1)
    }

    /// When the vertex's last subtask ended; -1 until all subtasks have ended.
    pub(crate) fn end_ms(&self) -> i64 {
        let ends = self.subtasks.iter().map(SubtaskView::end_ms);
        ends.fold(0, |latest: i64, end| if latest < 0 || end < 0 { -1 } else { latest.max(end) })
    }

    /// The metrics of each chained operator, summed over the subtasks.
    pub fn operators(&self) -> Vec<OperatorTotals> {
        let subtasks = self.subtasks.len().max(1) as f64;
        let total = |index: usize| {
            let operators = || self.subtasks.iter().filter_map(move |subtask| subtask.operators.get(index));
            let sum = |name: &str| operators().filter_map(|operator| operator.metric(name)).sum();
            let busy: f64 = operators().filter_map(|operator| operator.rate("busyTimeMsPerSecond")).sum();
            OperatorTotals {
                rows_in: sum("numRecordsIn"),
                rows_out: sum("numRecordsOut"),
                busy_ms: sum("accumulateBusyTimeMs"),
                busy_percent: busy / 10.0 / subtasks,
            }
        };
        (0..self.shape.chain.len()).map(total).collect()
    }

    /// The aggregate state of the subtasks. Failures take precedence, then unfinished states.
    pub fn state(&self) -> ExecutionState {
        const STATE_PRECEDENCE: [ExecutionState; 5] = [
            ExecutionState::Failed,
            ExecutionState::Canceled,
            ExecutionState::Created,
            ExecutionState::Deploying,
            ExecutionState::Running,
        ];
        let any_subtask_in =
            |state: &ExecutionState| self.subtasks.iter().any(|subtask| subtask.state == *state);
        STATE_PRECEDENCE.into_iter().find(any_subtask_in).unwrap_or(ExecutionState::Finished)
    }
}

impl SubtaskView {
    /// When the subtask was deployed, in milliseconds since 1970; -1 before deployment.
    pub(crate) fn start_ms(&self) -> i64 {
        let begun = self.since.iter().find(|(state, _)| *state != ExecutionState::Created);
        begun.map_or(-1, |(_, at)| *at)
    }

    /// When the subtask ended; -1 if it has not ended.
    pub(crate) fn end_ms(&self) -> i64 {
        match self.since.last() {
            Some((state, at)) if state.is_terminal() => *at,
            _ => -1,
        }
    }

    /// Looks up a rate by name.
    pub(crate) fn rate(&self, name: &str) -> Option<f64> {
        self.rates.iter().find(|(rate_name, _)| *rate_name == name).map(|(_, rate)| *rate)
    }

    /// Looks up a metric by name.
    pub(crate) fn metric(&self, name: &str) -> Option<i64> {
        self.metrics.iter().find(|(metric_name, _)| *metric_name == name).map(|(_, value)| *value)
    }
}

/// Builds a job's view from its ZooKeeper documents alone.
pub(crate) fn view_from_documents(id: &str, job: &Job) -> JobView {
    let status = job.status.as_ref().map(|status| &status.value);
    let result: Option<&JobResult> = job.result.as_ref().map(|result| &result.value);
    let spec = job.spec.as_ref().map(|spec| &spec.value);
    let pointer = job.checkpoint.as_ref().map(|pointer| &pointer.value);
    JobView {
        id: id.to_owned(),
        name: spec.map(|s| s.name.clone()).or(result.map(|r| r.name.clone())).unwrap_or_default(),
        is_query: match spec {
            Some(spec) => spec.role().is_query(),
            None => result.is_some_and(|result| result.details[documents::QUERY_KEY] == true),
        },
        is_shadow: match spec {
            Some(spec) => generations(spec).is_shadow(),
            None => result.is_some_and(documents::is_shadow_result),
        },
        table: spec.and_then(TableMarker::of),
        state: result.map(|r| r.state).or(status.map(|s| s.state)).unwrap_or_default(),
        submitted_ms: spec.map(|s| s.submitted_ms).or(result.map(|r| r.submitted_ms)).unwrap_or(0),
        started_ms: status.map(|s| s.started_ms).or(result.map(|r| r.started_ms)).unwrap_or(0),
        ended_ms: result.map_or(0, |r| r.ended_ms),
        since_ms: status.map_or(0, |s| s.since_ms),
        restarts: status.map(|s| s.restarts).or(result.map(|r| r.restarts)).unwrap_or(0),
        error: result
            .and_then(JobResult::failure)
            .or(status.and_then(|s| s.error.clone()).map(CodedError::from)),
        can_rerun: result.is_some_and(|result| {
            documents::retained_spec::is_retained(result) && !documents::is_shadow_result(result)
        }),
        problems: documents::document_problems(job),
        slot_shortage: None,
        checkpoints: pointer
            .map(|p| p.retained.clone())
            .or(result.map(|r| expiry::unexpired_checkpoints(r, now_ms()).retained))
            .unwrap_or_default(),
        kept_checkpoints: pointer
            .or(result.map(|r| &r.checkpoint))
            .map(|p| p.kept.clone())
            .unwrap_or_default(),
        checkpoint_directory: pointer
            .or(result.map(|r| &r.checkpoint))
            .filter(|pointer| !pointer.directory.is_empty())
            .map(|pointer| format!("{}/{}", pointer.directory, pointer.chain_id))
            .unwrap_or_default(),
        parallelism: spec.map(|s| s.parallelism).or(result.map(|r| r.parallelism)).unwrap_or(0),
        wanted_parallelism: 0,
        upgrade: last_upgrade(job),
        configuration: spec.map(|s| s.configuration.clone()).unwrap_or_default(),
        settings: None,
        checkpointing: result.and_then(CheckpointSettingsView::from_result),
        history: Arc::default(),
        failures: Arc::default(),
        next_try_ms: 0,
        notices: Arc::default(),
        plan: None,
        flows: Arc::default(),
        max_parallelism: 0,
        vertices: Vec::new(),
    }
}
