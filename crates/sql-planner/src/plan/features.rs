//! Plan features: the planner rules that change the job graph, the partitioning or the state of a query that
//! an earlier release could run.
//!
//! A plan version names a set of features. A job keeps the version that its state was written with, so a new
//! rule never has to accept old state: it checks [`PlanFeatures::has`], and is disabled for older jobs.
//!
//! A feature that is only an optimization also has a rule name, by which `table.optimizer.disabled-rules`
//! switches it off. The final rows of a query are the same with any set of rules.
//!
//! Invariant: the features of a released version never change.

use streamkeeper_dataflow::snapshot::plan::LATEST_VERSION;

/// Declares each feature as `Name since VERSION: "description",`, with `as "rule-name"` after the version if it
/// can be switched off.
macro_rules! features {
    ($($name:ident since $version:literal $(as $rule:literal)?: $description:literal,)*) => {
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

            /// The name in `table.optimizer.disabled-rules`, if the feature can be switched off.
            pub fn rule_name(self) -> Option<&'static str> {
                match self {
                    $(Self::$name => None$(.or(Some($rule)))?,)*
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
    OrderedChangeFiles since 3: "reading the files of a CDC table in order at any parallelism",
    OmittedAddedColumns since 3: "sink state that survives a column added to an Iceberg table",
    EntryTtl since 3: "state TTL for individual rows and DISTINCT values, which bounds busy keys",
    ExactFloatSums since 3: "floating-point sums and variances that stay exact under retractions",
    UpsertKeys since 3: "upsert keys: materializers for keyed sinks, and retraction by key",
    UpsertWriteAhead since 3: "undo logs, with which upsert sinks converge after a failure",
    PostgresResults since 3: "PostgreSQL's results for empty input, FILTER, lag and percentiles in its dialect",
    DeepViews since 3: "planning of deeply nested views in linear time",
    WindowsAfterJoins since 3: "windows that include the rows which a regular join emits after their end",
    StreamsAsSinks since 4: "batch mode and Top-N for queries that a program converts to streams",
    BoundedWindows since 4: "standard ranks for a SELECT on bounded tables",
    DeclaredCapabilities since 4: "plans that follow the declared capabilities of connectors and functions",
    SeparateKeyDeletes since 4: "deletes without values that reach a keyed sink through a shared expression",
    VolatileQueries since 4: "one evaluation of each query that calls RAND, UUID or a non-deterministic UDF",
    LazySubqueryErrors since 4: "subqueries that fail only for the outer rows that use their value",
    PostgresColumns since 4: "PostgreSQL's uuid, json and unpadded numeric, and the defaults and constraints of plain tables",
    PostgresFloatKeys since 4: "keys in which -0 equals 0, in the PostgreSQL dialect",
    JvmTimeZone since 4: "-Duser.timezone as the default of the session time zone",
    DatabaseConversions since 4: "equal values through CDC and JDBC, serverTimezone, and errors for values that do not fit",
    RelatedTables since 4: "JDBC sinks that wait for related tables, and lose no rows to cascading deletes",
    ManyToManyEstimates since 4: "join orders that use composite keys and sampled distinct counts",
    SharedReaders since 4: "one reader for the CDC tables of a database, with checkpoints between its transactions",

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
    WindowSlices since 3 as "window-slices": "slices for windows with ROLLUP, CUBE and GROUPING SETS",
}

impl Feature {
    /// The features that can be switched off.
    pub fn rules() -> impl Iterator<Item = Self> {
        Self::ALL.iter().copied().filter(|feature| feature.rule_name().is_some())
    }

    /// Whether the feature corrects query results, so that an affected query returns different results
    /// without it.
    pub fn is_correction(self) -> bool {
        matches!(self, Self::WindowFiring | Self::GroupByWindowTime | Self::ParsedTimestampPrecision)
    }
}

/// The features that a job is planned with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlanFeatures {
    version: u32,
    /// One bit for each [`Feature`] that the user has switched off.
    disabled: u64,
}

const _: () = assert!(Feature::ALL.len() <= u64::BITS as usize);

impl Default for PlanFeatures {
    fn default() -> Self {
        Self::of_version(LATEST_VERSION)
    }
}

impl PlanFeatures {
    /// The features of a plan version.
    pub fn of_version(version: u32) -> Self {
        Self { version, disabled: 0 }
    }

    /// The same set with a rule switched off.
    #[must_use]
    pub fn without(self, rule: Feature) -> Self {
        Self { disabled: self.disabled | 1 << rule as u32, ..self }
    }

    /// The plan version. Planner rules test [`Self::has`] instead of comparing versions.
    pub fn version(self) -> u32 {
        self.version
    }

    /// Whether the feature is enabled: the plan version includes it, and the user has not disabled it.
    pub fn has(self, feature: Feature) -> bool {
        self.version >= feature.since() && self.disabled & 1 << feature as u32 == 0
    }

    /// The features of new jobs that this version lacks.
    pub fn withheld(self) -> impl Iterator<Item = Feature> {
        Feature::ALL.iter().copied().filter(move |feature| self.version < feature.since())
    }
}
