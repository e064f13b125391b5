//! A planner's decisions about pacing: which operators have an input queue, and when barriers overtake it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::base::ids::VertexId;

/// How the input of one operator is sliced.
///
/// At a checkpoint, the subtasks of a paced operator can be at different watermarks. No operator with keyed
/// state may be chained downstream of it at a parallelism above 1.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PacedOperator {
    /// The size of the first slice. Slow calls do not make a slice smaller than this.
    pub min_rows: usize,
    /// The maximum slice size. It bounds the duration of a call when an operator suddenly becomes slow.
    pub max_rows: usize,
    /// Identifies the kind of operator and its input columns, so that a changed job can inherit queued rows.
    /// If it is empty, queued rows are matched by uid only.
    pub input_type: String,
}

impl Default for PacedOperator {
    fn default() -> Self {
        Self { min_rows: 1, max_rows: 1024, input_type: String::new() }
    }
}

/// The configuration options that control pacing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PacingSettings {
    /// `execution.checkpointing.unaligned.enabled`, if it is set.
    pub is_unaligned: Option<bool>,
    /// How long after its trigger a barrier overtakes queued rows.
    pub aligned_timeout: Duration,
    /// Whether a checkpoint interval is configured.
    pub has_periodic_checkpoints: bool,
}

/// Describes the pacing of a job. By default, nothing is paced.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PacingPlan {
    /// The job's pacing options.
    pub settings: PacingSettings,
    /// The operators that can have an input queue, by uid.
    pub operators: BTreeMap<String, PacedOperator>,
    /// The uids of the operators whose pacing a planner has decided. A graph can have parts from several
    /// planners.
    pub planned: BTreeSet<String>,
    /// The uids of the operators whose results depend neither on the order nor on the subtask of their rows.
    pub order_insensitive: BTreeSet<String>,
    /// Whether some operator calls user code or an external system. If not, the job runs without queues.
    pub may_be_slow: bool,
    /// Whether each checkpoint must reflect all input before its barrier, such as whole transactions.
    pub requires_alignment: bool,
    /// The number of operators that may read the live configuration. If there are several, a barrier that
    /// changes the configuration stays aligned, because an overtaken row would see two revisions.
    pub config_readers: usize,
}

impl PacingPlan {
    /// Whether the paced operators get input queues. A bounded job without checkpoints needs none.
    pub(crate) fn is_enabled(&self, is_unbounded: bool) -> bool {
        (self.may_be_slow || self.settings.is_unaligned == Some(true))
            && (is_unbounded || self.settings.has_periodic_checkpoints)
    }

    /// Whether barriers may overtake queued rows.
    pub(crate) fn allows_overtaking(&self) -> bool {
        !self.requires_alignment && self.settings.is_unaligned != Some(false)
    }
}

/// An operator's vertex, and its index in the vertex's chain.
pub(crate) type Position = (VertexId, usize);
