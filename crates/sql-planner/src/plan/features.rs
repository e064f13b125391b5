//! Plan features: the planner rules that change the graph, the partitioning or the state of a query that a
//! release could run.
//!
//! A plan version names a set of features. A job keeps the version that its state was written with, so a new
//! rule never has to accept old state: it asks [`PlanFeatures::has`], and is switched off for older jobs.
//!
//! Invariant: the features of a released version never change.

use streamkeeper_dataflow::plan::LATEST_VERSION;

/// Declares each feature as `Name since VERSION: "description",`.
macro_rules! features {
    ($($name:ident since $version:literal: $description:literal,)*) => {
        /// A planner rule that is disabled for jobs with an older plan version.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Feature {
            $(#[doc = $description] $name,)*
        }

        impl Feature {
            const ALL: &[Self] = &[$(Self::$name,)*];

            /// The first plan version that has the feature.
            pub fn since(self) -> u32 {
                match self {
                    $(Self::$name => $version,)*
                }
            }

            /// A noun phrase, which `EXPLAIN` and `info` list for a job that lacks the feature.
            pub fn description(self) -> &'static str {
                match self {
                    $(Self::$name => $description,)*
                }
            }
        }
    };
}

features! {
    WindowFiring since 1: "early and late firing of group windows (table.exec.emit.*)",
    GroupByWindowTime since 1: "one group for each processing-time window in GROUP BY window_time",
    ParsedTimestampPrecision since 1: "fractions of a millisecond in TO_TIMESTAMP_LTZ with a pattern",
    ComputedJoinKeys since 2: "hash joins on computed keys",
    TableReadsByKey since 2: "key lookups in batch queries of materialized tables",
    ExclusiveSlots since 2: "fencing of older processes from a materialized table's replication slot",
    OrderedChangeFiles since 3: "reading the files of a CDC table in order at any parallelism",
    OmittedAddedColumns since 3: "sink state that survives a column added to an Iceberg table",
    EntryTtl since 3: "state TTL for individual rows and DISTINCT values, which bounds busy keys",
    ExactFloatSums since 3: "floating-point sums and variances that stay exact under retractions",
    UnalignedCheckpoints since 3: "unaligned checkpoints, which do not wait for slow operators",
    UpsertKeys since 3: "upsert keys: materializers for keyed sinks, and retraction by key",
    UpsertWriteAhead since 3: "write-ahead buffers, with which upsert sinks converge after a failure",
}

impl Feature {
    /// Whether a query that uses the feature has other results without it.
    pub fn is_correction(self) -> bool {
        matches!(self, Self::WindowFiring | Self::GroupByWindowTime | Self::ParsedTimestampPrecision)
    }
}

/// The features that a job is planned with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlanFeatures {
    version: u32,
}

impl Default for PlanFeatures {
    fn default() -> Self {
        Self::of_version(LATEST_VERSION)
    }
}

impl PlanFeatures {
    /// The features of a plan version.
    pub fn of_version(version: u32) -> Self {
        Self { version }
    }

    /// The version that names this set. Rules ask [`Self::has`] instead.
    pub fn version(self) -> u32 {
        self.version
    }

    /// Whether the rule applies.
    pub fn has(self, feature: Feature) -> bool {
        self.version >= feature.since()
    }

    /// The features of new jobs that this set lacks.
    pub fn withheld(self) -> impl Iterator<Item = Feature> {
        Feature::ALL.iter().copied().filter(move |feature| !self.has(*feature))
    }
}
