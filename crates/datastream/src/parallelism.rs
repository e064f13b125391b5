//! The parallelism of a task, and whether it is explicit or the job's default.
//!
//! Invariant: an explicit parallelism is preserved when the job is rescaled.

use streamkeeper_dataflow::base::ids::VertexId;
use streamkeeper_dataflow::graph::{JobGraph, Scaling};

/// How many subtasks a task has.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Parallelism {
    pub(crate) subtasks: usize,
    is_explicit: bool,
}

impl Parallelism {
    /// Creates a parallelism that follows the job's default.
    pub(crate) fn job_default(subtasks: usize) -> Self {
        Self { subtasks, is_explicit: false }
    }

    /// Creates an explicit parallelism for one task.
    pub(crate) fn explicit(subtasks: usize) -> Self {
        Self { subtasks: subtasks.max(1), is_explicit: true }
    }

    /// Returns the parallelism of a task in the graph.
    pub(crate) fn of_task(graph: &JobGraph, task: VertexId) -> Self {
        let task = &graph.vertices[task];
        Self { subtasks: task.parallelism, is_explicit: task.scaling != Scaling::WithJob }
    }

    /// Records in the graph whether the task rescales with the job.
    pub(crate) fn record_scaling(self, graph: &mut JobGraph, task: VertexId) {
        graph.vertices[task].scaling = if self.is_explicit { Scaling::Own } else { Scaling::WithJob };
    }
}
