//! Plan features: the optimizer rules that a job is planned with, and its [legacy](super::legacy) behavior.
//!
//! A rule changes the job graph, the partitioning or the state of a query. A job keeps the plan version that
//! its state was written with, so a new rule never has to accept old state: it checks [`PlanFeatures::has`],
//! and is disabled for older jobs.
//!
//! `table.optimizer.disabled-rules` switches a rule off by its name. The final rows of a query are the same
//! with any set of rules.
//!
//! Invariant: the rules of a released version never change.

use streamkeeper_dataflow::snapshot::plan::LATEST_VERSION;

use super::legacy::PlanChange;

/// Declares each rule as `Name since VERSION as "rule-name": "description",`.
macro_rules! features {
    ($($name:ident since $version:literal as $rule:literal: $description:literal,)*) => {
        /// An optimizer rule, which the user can disable, and which jobs with an older plan version lack.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Feature {
            $(#[doc = $description] $name,)*
        }

        impl Feature {
            /// All rules.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// The first plan version that has the feature.
            pub fn since(self) -> u32 {
                match self {
                    $(Self::$name => $version,)*
                }
            }

            /// The name in `table.optimizer.disabled-rules`.
            pub fn rule_name(self) -> &'static str {
                match self {
                    $(Self::$name => $rule,)*
                }
            }

            /// A noun phrase, which `EXPLAIN` and `info` list for a job that lacks the feature.
            pub(crate) fn description(self) -> &'static str {
                match self {
                    $(Self::$name => $description,)*
                }
            }
        }
    };
}

features! {
    Disjunctions since 3 as "disjunctions": "join keys and filters that are extracted from an OR",
    OuterJoinSimplification since 3 as "outer-join-simplification": "inner joins in place of filtered outer joins",
    TransitivePredicates since 3 as "transitive-predicates": "filters that are copied across join keys",
    SharedJoins since 3 as "shared-joins": "one join for all consumers of a view",
    GroupReduction since 3 as "group-reduction": "aggregations of only the groups that a join can match",
    SharedViews since 4 as "shared-views": "one plan for nested views that read their input several times",
    ExpressionKeys since 4 as "expression-keys": "join keys and indexes for all deterministic equalities",
    ImpliedKeys since 4 as "implied-keys": "join keys that follow from equalities with a third table",
    AsOfJoins since 4 as "as-of-joins": "as-of lookups that join only the nearest rows",
    SubquerySummaries since 4 as "subquery-summaries": "NOT IN and EXISTS that do not count all matches",
    UnusedOperators since 6 as "unused-operators": "no operators for windows and temporal joins whose columns are not read",
    JoinReordering since 3 as "join-reordering": "join orders without cross products, or by cost",

    SourcePredicates since 3 as "source-predicates": "pushdown of IN, OR and other predicates into sources",

    BatchHashJoin since 3 as "hash-join": "hash joins of bounded inputs, which store only one input",
    RuntimeFilters since 3 as "runtime-filters": "filters of a hash join's input by the keys of the other",
    StarJoins since 3 as "star-joins": "chains of joins that store their wide rows once",
    JoinRangeIndex since 3 as "range-index": "indexes for the inequalities of streaming joins",
    ExistsExtremes since 3 as "exists-extremes": "EXISTS with an inequality by the extreme of an updating subquery",

    LocalAggregation since 3 as "local-aggregation": "partial aggregation before a shuffle",
    AutomaticMiniBatch since 3 as "mini-batch": "mini-batch where intermediate changes cannot be seen",
    FinalAggregation since 3 as "final-aggregation": "aggregations that emit only the final rows of bounded input",
    FinalTopN since 4 as "final-top-n": "Top-Ns that emit only the final rows of bounded input",
    ChainedWriters since 4 as "chained-writers": "no shuffle before an upsert sink whose keys are already partitioned",
    KeptPartitioning since 6 as "kept-partitioning": "no shuffle before an aggregation, Top-N or undo log whose input has its key",
    WindowSlices since 3 as "window-slices": "slices for windows with ROLLUP, CUBE and GROUPING SETS",
}

/// The features that a job is planned with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlanFeatures {
    version: u32,
    /// One bit for each [`Feature`] that the user has switched off.
    disabled: u64,
    /// One bit for each [`PlanChange`] that is left out although the version has it.
    reverted: u64,
}

const _: () = assert!(Feature::ALL.len() <= u64::BITS as usize);
const _: () = assert!(PlanChange::ALL.len() <= u64::BITS as usize);

impl Default for PlanFeatures {
    fn default() -> Self {
        Self::of_version(LATEST_VERSION)
    }
}

impl PlanFeatures {
    /// The features of a plan version.
    pub fn of_version(version: u32) -> Self {
        Self { version, disabled: 0, reverted: 0 }
    }

    /// The same set with a rule switched off.
    #[must_use]
    pub fn without(self, rule: Feature) -> Self {
        Self { disabled: self.disabled | 1 << rule as u32, ..self }
    }

    /// The same set, but with the behavior of plan `version` as to `change`.
    #[must_use]
    pub fn with_behavior_of(self, version: u32, change: PlanChange) -> Self {
        let is_reverted = version < change.since();
        Self { reverted: self.reverted | u64::from(is_reverted) << change as u32, ..self }
    }

    /// The plan version. Planner rules test [`Self::has`] instead of comparing versions.
    pub fn version(self) -> u32 {
        self.version
    }

    /// Whether the feature is enabled: the plan version includes it, and the user has not disabled it.
    pub fn has(self, feature: Feature) -> bool {
        self.version >= feature.since() && self.disabled & 1 << feature as u32 == 0
    }

    /// Whether the job has a change. That is false only for a job with state of an older plan version.
    pub fn includes(self, change: PlanChange) -> bool {
        self.version >= change.since() && self.reverted & 1 << change as u32 == 0
    }

    /// The changes that this version lacks.
    pub fn missing_changes(self) -> impl Iterator<Item = PlanChange> {
        PlanChange::ALL.iter().copied().filter(move |change| self.version < change.since())
    }

    /// Describes the changes and rules of new jobs that this version lacks.
    pub fn withheld(self) -> impl Iterator<Item = &'static str> {
        let rules = Feature::ALL.iter().copied().filter(move |rule| self.version < rule.since());
        self.missing_changes().map(PlanChange::description).chain(rules.map(Feature::description))
    }
}
