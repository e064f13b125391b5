//! The changes of the planner that the state of an older job cannot support.
//!
//! Each changes uids, the task layout, or the rows in state and sinks. A new job has all of them. Only a job
//! that restores state of an older plan version is planned without one.
//!
//! Invariant: a correction is listed here only if stored state depends on the old behavior. All others apply
//! to restored jobs too.

/// What a job loses without a change.
#[derive(PartialEq, Eq)]
enum Effect {
    /// An affected query has wrong results without it.
    Correction,
    Improvement,
}

/// Declares each change as `Name since VERSION, EFFECT: "description",`.
macro_rules! changes {
    ($($name:ident since $version:literal, $effect:ident: $description:literal,)*) => {
        /// A change that jobs with an older plan version lack.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum PlanChange {
            $(#[doc = $description] $name,)*
        }

        impl PlanChange {
            pub(super) const ALL: &[Self] = &[$(Self::$name,)*];

            /// The first plan version that has the change.
            pub fn since(self) -> u32 {
                match self {
                    $(Self::$name => $version,)*
                }
            }

            /// Whether an affected query has wrong results without the change. The job then warns of it.
            pub fn is_correction(self) -> bool {
                let effect = match self {
                    $(Self::$name => Effect::$effect,)*
                };
                effect == Effect::Correction
            }

            /// A noun phrase, which `EXPLAIN` and `info` list for a job that lacks the change.
            pub fn description(self) -> &'static str {
                match self {
                    $(Self::$name => $description,)*
                }
            }
        }
    };
}

changes! {
    WindowFiring since 1, Correction: "early and late firing of group windows (table.exec.emit.*)",
    GroupByWindowTime since 1, Correction: "one group for each processing-time window in GROUP BY window_time",
    ParsedTimestampPrecision since 1, Correction: "fractions of a millisecond in TO_TIMESTAMP_LTZ with a pattern",
    ComputedJoinKeys since 2, Improvement: "hash joins on computed keys",
    TableReadsByKey since 2, Improvement: "key lookups in batch queries of materialized tables",
    OrderedChangeFiles since 3, Correction: "reading the files of a CDC table in order at any parallelism",
    OmittedAddedColumns since 3, Improvement: "sink state that survives a column added to an Iceberg table",
    EntryTtl since 3, Improvement: "state TTL for individual rows and DISTINCT values, which bounds busy keys",
    ExactFloatSums since 3, Correction: "floating-point sums and variances that stay exact under retractions",
    UpsertKeys since 3, Correction: "upsert keys: materializers for keyed sinks, and retraction by key",
    UpsertWriteAhead since 3, Correction: "undo logs, with which upsert sinks converge after a failure",
    PostgresResults since 3, Correction: "PostgreSQL's results for empty input, FILTER, lag and percentiles in its dialect",
    DeepViews since 3, Improvement: "planning of deeply nested views in linear time",
    WindowsAfterJoins since 3, Correction: "windows that include the rows which a regular join emits after their end",
    StreamsAsSinks since 4, Improvement: "batch mode and Top-N for queries that a program converts to streams",
    BoundedWindows since 4, Improvement: "standard ranks for a SELECT on bounded tables",
    DeclaredCapabilities since 4, Improvement: "plans that follow the declared capabilities of connectors and functions",
    SeparateKeyDeletes since 4, Correction: "deletes without values that reach a keyed sink through a shared expression",
    VolatileQueries since 4, Correction: "one evaluation of each query that calls RAND, UUID or a non-deterministic UDF",
    LazySubqueryErrors since 4, Correction: "subqueries that fail only for the outer rows that use their value",
    PostgresColumns since 4, Improvement: "PostgreSQL's uuid, json and unpadded numeric, and the defaults and constraints of plain tables",
    PostgresFloatKeys since 4, Correction: "keys in which -0 equals 0, in the PostgreSQL dialect",
    JvmTimeZone since 4, Improvement: "-Duser.timezone as the default of the session time zone",
    DatabaseConversions since 4, Correction: "equal values through CDC and JDBC, serverTimezone, and errors for values that do not fit",
    RelatedTables since 4, Correction: "JDBC sinks that wait for related tables, and lose no rows to cascading deletes",
    ManyToManyEstimates since 4, Improvement: "join orders that use composite keys and sampled distinct counts",
    SharedReaders since 4, Improvement: "one reader for the CDC tables of a database, with checkpoints between its transactions",
    CdcNotations since 5, Improvement: "JDBC values in the notations of CDC",
    UnmatchedConstants since 5, Improvement: "materializers that keep their state when a constant column changes",
    DeferredOverflows since 5, Improvement: "overflows in rows without a key that wait for their retraction",
    StandardOperators since 5, Correction: "standard results for tied ranks and LAG, temporal joins on further columns, and UNNEST of NULL rows",
    DeduplicatedEvents since 5, Improvement: "aggregates and joins that tolerate repeated change events without a setting",
    ExactlyOnceAppends since 5, Improvement: "exactly-once appends to Kafka, databases and Elasticsearch without an option",
    PythonAccumulators since 5, Improvement: "Python aggregates that receive each row once",
    InferredFractions since 5, Correction: "fractions in AVG and division of integers whose type was inferred",
    ExactSinks since 5, Correction: "materializers despite upsert-materialize NONE, and exact retractions of lookups in changelog sinks",
    FusedBranches since 5, Improvement: "one task for all grouping sets, and for the UNION ALL branches that read one input",
    StrictStatements since 5, Improvement: "errors for invalid settings, hidden UDFs, and queries that can lose or retain rows",
}
