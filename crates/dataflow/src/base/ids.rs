//! The ids of vertices, subtasks, workers and checkpoints.

/// Index of a vertex in its graph.
pub type VertexId = usize;

/// Identifies a subtask, independently of its attempt.
pub type Subtask = (VertexId, usize);

/// Identifies one attempt of a subtask.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub struct TaskId {
    /// The vertex.
    pub vertex: VertexId,
    /// The subtask's index within the vertex.
    pub subtask: usize,
    /// The attempt number, from 0.
    pub attempt: u32,
}

/// Identifies one incarnation of a process that runs tasks.
pub type WorkerId = String;

/// The id of a job's checkpoint. Ids start at 1, and are not reused when the job is restored.
pub type CheckpointId = u64;
