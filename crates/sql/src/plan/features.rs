//! Plan features: the planner rules that change the graph, the partitioning or the state of a query that a
//! release could run.
//!
//! A plan version names a set of features. A job keeps the version that its state was written with, so a new rule
//! never has to accept old state: it asks [`PlanFeatures::has`], and is switched off for older jobs.

/// A planner rule that older jobs go without.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Feature {
    /// Keyed sinks get a materializer where they need one, and rows are retracted by key.
    UpsertKeys,
}

impl Feature {
    /// The first plan version that has the feature.
    fn since(self) -> i64 {
        match self {
            Self::UpsertKeys => 3,
        }
    }
}

/// The features that a job is planned with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PlanFeatures {
    version: i64,
}

impl PlanFeatures {
    /// The features of a plan version.
    pub(crate) fn of_version(version: i64) -> Self {
        Self { version }
    }

    /// Whether the rule applies.
    pub(crate) fn has(self, feature: Feature) -> bool {
        self.version >= feature.since()
    }
}
