//! Converts the metrics that a job's tasks have reported into a sample for the autoscaler. Performs no I/O.

use std::collections::BTreeSet;

use streamkeeper_cluster_scheduler::scaling::load::{JobSample, SubtaskSample, VertexRole, VertexSample};
use streamkeeper_cluster_scheduler::scaling::operators::OperatorSample;
use streamkeeper_dataflow::api::source::{ASSIGNED_SPLITS, PENDING_RECORDS};

use super::execution::Execution;
use super::execution_graph::ExecutionGraph;
use crate::jobmanager::view::CallView;
use crate::jobmanager::view::metrics::{named_values, operator_views};

impl ExecutionGraph {
    /// Samples the job's load. Returns `None` until all tasks have reported, and for a job with bounded
    /// input: such a job is always saturated, so its load says nothing about the parallelism that it needs.
    pub(crate) fn load_sample(
        &self,
        fixed: &BTreeSet<usize>,
        excluded: &BTreeSet<String>,
        now_ms: u64,
    ) -> Option<JobSample> {
        self.vertices.iter().find(|vertex| vertex.is_unbounded)?;
        let mut sample = JobSample { at_ms: now_ms, ..JobSample::default() };
        for (index, shape) in self.vertices.iter().enumerate() {
            let mut subtasks = Vec::with_capacity(shape.parallelism);
            for subtask in 0..shape.parallelism {
                let task = self.executions.get(&(index, subtask))?;
                subtasks.push(subtask_sample(task)?);
                // Sum the attempts of each vertex's subtask 0, which changes the generation on every
                // deployment: attempt numbers only increase, and a deployment increases at least one of
                // these.
                sample.generation += if subtask == 0 { u64::from(task.attempt) } else { 0 };
                let call = if task.is_terminal() { None } else { task.call };
                let call = call.map(|(call, at_ms)| CallView::new(call, now_ms.saturating_sub(at_ms), shape));
                let longest_ms = sample.external_call.as_ref().map_or(0, |(_, ms)| *ms);
                if let Some(call) = call.filter(|call| call.is_outside && call.ms > longest_ms) {
                    sample.external_call = Some((call.what, call.ms));
                }
            }
            let role = match () {
                () if fixed.contains(&index) => VertexRole::Fixed,
                () if excluded.contains(&shape.id) => VertexRole::Excluded,
                () => VertexRole::Scalable,
            };
            let inputs = shape.inputs.iter().map(|(from, _)| *from).collect();
            let name = shape.name.clone();
            let is_forwarded = matches!(shape.inputs[..], [(_, "FORWARD")]);
            sample.vertices.push(VertexSample { name, role, inputs, is_forwarded, subtasks });
        }
        // Include the number of vertices, because a rescale can change it and so lower the sum.
        sample.generation = (sample.generation << 16) + self.vertices.len() as u64;
        Some(sample)
    }

    /// The current totals of each chained operator.
    pub(crate) fn operator_samples(&self) -> Vec<OperatorSample> {
        let mut samples = Vec::new();
        for (vertex, shape) in self.vertices.iter().enumerate() {
            let tasks = (0..shape.parallelism).filter_map(|subtask| self.executions.get(&(vertex, subtask)));
            let chains: Vec<_> = tasks.map(|task| operator_views(task.samples.values(), &[])).collect();
            for (index, operator) in shape.chain.iter().enumerate() {
                let total = |name: &str| {
                    chains.iter().filter_map(|chain| chain.get(index)?.metric(name)).sum::<i64>()
                };
                samples.push(OperatorSample {
                    vertex,
                    id: operator.id.clone(),
                    name: operator.alert_label(),
                    records_in: total("numRecordsIn") as f64,
                    busy_ms: total("accumulateBusyTimeMs") as f64,
                });
            }
        }
        samples
    }
}

fn subtask_sample(task: &Execution) -> Option<SubtaskSample> {
    let metrics = named_values(task.samples.values());
    let metric = |name: &str| metrics.iter().find(|(key, _)| *key == name).map(|(_, value)| *value as f64);
    let gauge = |name: &str| task.user_metrics.iter().find(|(key, _)| key == name).map(|(_, value)| *value);
    let busy_ms = metric("accumulateBusyTimeMs")?;
    Some(SubtaskSample {
        records_in: metric("numRecordsIn")?,
        records_out: metric("numRecordsOut")?,
        busy_ms,
        elapsed_ms: busy_ms + metric("accumulateIdleTimeMs")? + metric("accumulateBackPressuredTimeMs")?,
        pending: gauge(PENDING_RECORDS),
        splits: gauge(ASSIGNED_SPLITS).map(|splits| splits as u32),
        hot_key: task.hot_key.clone(),
    })
}
