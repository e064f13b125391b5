//! The kinds of physical operators, and what the planner must know about each.

/// The kind of a physical operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OperatorKind {
    /// The source of a table.
    Source,
    /// A program's stream that is registered as a table. It is already in the graph.
    RegisteredStream,
    Values,
    /// The source of a `generate_series` that ends at the current time.
    ClockSeries,
    /// The source of the writes to a plain table.
    Writes,
    /// Spreads the rows of a source that has one subtask.
    Splits,
    /// Derives the changelog of a materialized table.
    Changes,
    Calc,
    Project,
    DropWatermarkColumn,
    /// Appends the values of `CONFIG` calls.
    ReadConfig,
    /// Stores each row with the values of its `CONFIG` calls.
    PinConfig,
    ChangelogNormalize,
    ExactRetractions,
    /// Adds the row kind column to insert-only rows.
    Inserts,
    Union,
    /// Runs the branches of a union that read one input.
    Expand,
    /// `UNNEST`, or a table function.
    Correlate,
    /// `FROM_CHANGELOG` or `TO_CHANGELOG`.
    ProcessTableFunction,
    MlPredict,
    TemporalFilter,
    LocalGroupAggregate,
    GroupAggregate,
    WindowTableFunction,
    LocalWindowAggregate,
    WindowAggregate,
    GlobalWindowAggregate,
    WindowRank,
    /// A Top-N, or a keep-last deduplication.
    Rank,
    /// A keep-first deduplication.
    Deduplicate,
    OverAggregate,
    Match,
    Sort,
    /// A LIMIT without an order, or a buffer that emits the final rows of a changelog.
    Limit,
    /// Appends the computed keys of a join.
    JoinKeys,
    WithoutJoinKeys,
    RuntimeFilter,
    Join,
    HashJoin,
    MultiJoin,
    WindowJoin,
    IntervalJoin,
    TemporalJoin,
    LookupJoin,
    /// Receives the dead letters of all tasks.
    DeadLetters,
    ConstraintEnforcer,
    SinkMaterializer,
    /// Holds a sink's rows during a backfill.
    BackfillStage,
    /// Merges the old and the new row of each update.
    Upserts,
    WriteAhead,
    /// Holds a sink's changes until the source is between two transactions.
    TransactionBuffer,
    /// The writer of a connector that writes and commits in separate operators.
    Writer,
    Sink,
    MaterializedTable,
    PlainTable,
}

/// The state that operators of a kind can have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StateKind {
    Stateless,
    /// Rows in memory only: a cache, or a buffer that is flushed before each barrier.
    Transient,
    Checkpointed,
    /// Checkpointed rows that the planner adds to a query, in order to complete or correct its retractions.
    Retractions,
}

/// How an operator affects which rows are late.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lateness {
    Neutral,
    /// It mixes the rows of several tables.
    MergesTables,
    /// It follows an exchange, and forwards late rows or emits older ones.
    ForwardsLateRows,
    /// It holds back the watermark until its input ends.
    HoldsWatermarks,
    /// Its result depends on which rows are late, and it delays the watermark.
    JoinsByInterval,
    /// Its result depends on which rows are late, and it forwards them.
    JoinsByVersion,
}

/// Where the row kinds of an operator's output come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RowKinds {
    Own,
    /// Each output row has the kind of its input row.
    Forwarded,
}

/// The properties of an [`OperatorKind`].
pub(crate) struct Traits {
    /// The text from which uids and state ids are derived. It must never change.
    pub(crate) label: &'static str,
    pub(crate) state: StateKind,
    pub(crate) lateness: Lateness,
    pub(crate) row_kinds: RowKinds,
}

impl OperatorKind {
    pub(crate) fn traits(self) -> Traits {
        use Lateness::{
            ForwardsLateRows, HoldsWatermarks, JoinsByInterval, JoinsByVersion, MergesTables, Neutral,
        };
        use RowKinds::{Forwarded, Own};
        use StateKind::{Checkpointed, Retractions, Stateless, Transient};

        let (label, state, lateness, row_kinds) = match self {
            Self::Source => ("Source", Checkpointed, Neutral, Own),
            Self::RegisteredStream => ("Stream", Stateless, Neutral, Own),
            Self::Values => ("Values", Checkpointed, Neutral, Own),
            Self::ClockSeries => ("ClockSeries", Checkpointed, Neutral, Own),
            Self::Writes => ("Writes", Checkpointed, Neutral, Own),
            Self::Splits => ("Splits", Stateless, Neutral, Forwarded),
            Self::Changes => ("Changes", Checkpointed, Neutral, Own),
            Self::Calc => ("Calc", Stateless, Neutral, Forwarded),
            Self::Project => ("Project", Stateless, Neutral, Forwarded),
            Self::DropWatermarkColumn => ("DropWatermarkColumn", Stateless, Neutral, Forwarded),
            Self::ReadConfig => ("ReadConfig", Stateless, Neutral, Forwarded),
            Self::PinConfig => ("PinConfig", Retractions, ForwardsLateRows, Own),
            Self::ChangelogNormalize => ("ChangelogNormalize", Retractions, ForwardsLateRows, Own),
            Self::ExactRetractions => ("ExactRetractions", Retractions, ForwardsLateRows, Own),
            Self::Inserts => ("Inserts", Stateless, Neutral, Forwarded),
            Self::Union => ("Union", Stateless, MergesTables, Forwarded),
            Self::Expand => ("Expand", Stateless, Neutral, Forwarded),
            Self::Correlate => ("Correlate", Transient, Neutral, Forwarded),
            Self::ProcessTableFunction => ("ProcessTableFunction", Stateless, Neutral, Own),
            Self::MlPredict => ("MLPredict", Checkpointed, Neutral, Forwarded),
            Self::TemporalFilter => ("TemporalFilter", Checkpointed, Neutral, Own),
            Self::LocalGroupAggregate => ("LocalGroupAggregate", Transient, Neutral, Forwarded),
            Self::GroupAggregate => ("GroupAggregate", Checkpointed, ForwardsLateRows, Own),
            Self::WindowTableFunction => ("WindowTableFunction", Checkpointed, Neutral, Forwarded),
            Self::LocalWindowAggregate => ("LocalWindowAggregate", Transient, Neutral, Forwarded),
            Self::WindowAggregate => ("WindowAggregate", Checkpointed, Neutral, Own),
            Self::GlobalWindowAggregate => ("WindowAggregate", Checkpointed, Neutral, Own),
            Self::WindowRank => ("WindowRank", Checkpointed, Neutral, Own),
            Self::Rank => ("Rank", Checkpointed, ForwardsLateRows, Own),
            Self::Deduplicate => ("Deduplicate", Checkpointed, Neutral, Own),
            Self::OverAggregate => ("OverAggregate", Checkpointed, ForwardsLateRows, Own),
            Self::Match => ("Match", Checkpointed, Neutral, Own),
            Self::Sort => ("Sort", Checkpointed, HoldsWatermarks, Own),
            Self::Limit => ("Limit", Checkpointed, Neutral, Own),
            Self::JoinKeys => ("JoinKeys", Stateless, Neutral, Forwarded),
            Self::WithoutJoinKeys => ("WithoutJoinKeys", Stateless, Neutral, Forwarded),
            Self::RuntimeFilter => ("RuntimeFilter", Stateless, Neutral, Forwarded),
            Self::Join => ("Join", Checkpointed, Neutral, Own),
            Self::HashJoin => ("HashJoin", Checkpointed, HoldsWatermarks, Own),
            Self::MultiJoin => ("MultiJoin", Checkpointed, Neutral, Own),
            Self::WindowJoin => ("WindowJoin", Checkpointed, Neutral, Own),
            Self::IntervalJoin => ("IntervalJoin", Checkpointed, JoinsByInterval, Own),
            Self::TemporalJoin => ("TemporalJoin", Checkpointed, JoinsByVersion, Own),
            Self::LookupJoin => ("LookupJoin", Transient, Neutral, Forwarded),
            Self::DeadLetters => ("DeadLetters", Stateless, Neutral, Own),
            Self::ConstraintEnforcer => ("ConstraintEnforcer", Stateless, Neutral, Forwarded),
            Self::SinkMaterializer => ("OnConflict", Checkpointed, Neutral, Own),
            Self::BackfillStage => ("BackfillStage", Checkpointed, Neutral, Forwarded),
            Self::Upserts => ("Upserts", Transient, Neutral, Own),
            Self::WriteAhead => ("WriteAhead", Checkpointed, Neutral, Forwarded),
            Self::TransactionBuffer => ("TransactionBuffer", Checkpointed, Neutral, Forwarded),
            Self::Writer => ("Writer", Checkpointed, Neutral, Forwarded),
            Self::Sink => ("Sink", Checkpointed, Neutral, Forwarded),
            Self::MaterializedTable => ("MaterializedTable", Checkpointed, Neutral, Forwarded),
            Self::PlainTable => ("PlainTable", Checkpointed, Neutral, Forwarded),
        };
        Traits { label, state, lateness, row_kinds }
    }

    /// The name in EXPLAIN, the web UI and metrics.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::JoinKeys | Self::ReadConfig => "Calc",
            Self::WithoutJoinKeys | Self::DropWatermarkColumn => "Project",
            Self::PinConfig => "ChangelogNormalize",
            Self::GlobalWindowAggregate => "GlobalWindowAggregate",
            Self::SinkMaterializer => "SinkMaterializer",
            _ => self.traits().label,
        }
    }
}
