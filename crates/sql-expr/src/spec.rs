//! Operator specifications, which the planner builds. Column indices refer to the operator's input without
//! the row-kind column.

use std::sync::Arc;

use streamkeeper_connector_api::lookup::LookupSource;
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use crate::expr::aggregate::AggregateFunction;
use crate::expr::failed_results::OnFailure;
use crate::expr::{EvalContext, ExprRef, ScalarExpr};
use crate::udf::UserFunction;

/// How rows are assigned to windows by event time. All sizes are in milliseconds, and windows are
/// `[start, end)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WindowKind {
    /// Fixed windows: `[offset + n * size, offset + (n + 1) * size)`.
    Tumble {
        /// The window size.
        size_ms: i64,
        /// The offset of the window boundaries.
        offset_ms: i64,
    },
    /// Windows of length `size` that start every `slide`.
    Hop {
        /// The distance between the starts of consecutive windows.
        slide_ms: i64,
        /// The window size.
        size_ms: i64,
        /// The offset of the window boundaries.
        offset_ms: i64,
    },
    /// Windows that share a start every `max_size` and grow by `step`; `max_size % step == 0`.
    Cumulate {
        /// The amount by which each window is longer than the previous one.
        step_ms: i64,
        /// The size of the largest window.
        max_size_ms: i64,
        /// The offset of the window boundaries.
        offset_ms: i64,
    },
    /// Windows that close after `gap` passes without a row of the same key.
    Session {
        /// The maximum gap between consecutive rows of a session.
        gap_ms: i64,
    },
}

/// How an operator determines the windows of a row. Window starts and ends are TIMESTAMP(3) values in the
/// local time zone of the event-time column.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WindowInput {
    /// Windows are assigned from this event-time column.
    TimeColumn {
        /// The index of the time column, a TIMESTAMP(p ≤ 3) or TIMESTAMP_LTZ(p ≤ 3).
        column: usize,
        /// The IANA name of the session time zone, in which the windows of a TIMESTAMP_LTZ column are
        /// aligned.
        time_zone: Option<String>,
        /// The window type and its sizes.
        kind: WindowKind,
    },
    /// The rows carry their windows already (the output of a window TVF or of another window operator).
    Attached {
        /// Index of `window_start`.
        start: usize,
        /// Index of `window_end`.
        end: usize,
    },
}

/// A window property that an operator appends to its output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WindowProperty {
    /// `window_start`, TIMESTAMP(3).
    Start,
    /// `window_end`, TIMESTAMP(3).
    End,
    /// `window_time`: `window_end - 1 ms`, the rowtime attribute.
    Time,
}

/// One aggregate of an aggregation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AggregateCall {
    /// The aggregate function.
    pub function: AggregateFunction,
    /// Indices of its arguments in the input.
    pub args: Vec<usize>,
    /// Types of the arguments.
    pub arg_types: Vec<DataType>,
    /// Whether only distinct values are aggregated.
    pub distinct: bool,
    /// Index of a BOOLEAN column; rows that are not true are left out.
    pub filter: Option<usize>,
    /// The result's type.
    pub data_type: DataType,
    /// The result's name.
    pub name: String,
    /// Identifies the function and the checkpoint chain of its arguments, so that a restore can match its
    /// state. Empty if unknown.
    pub origin: String,
    /// For `SUM(CAST(x AS BIGINT))`, the origin of `SUM(x)`, whose state it can continue.
    pub narrower_origin: Option<String>,
    /// What happens to a row on which the call fails.
    pub on_failure: OnFailure,
    /// Whether an expression that fails on the call's result must fail the job.
    pub is_strict: bool,
    /// An aggregate UDF that replaces ARRAY_AGG: it accumulates the values one at a time, and its result is
    /// emitted instead of the array.
    pub of_user: Option<Arc<UserFunction>>,
}

impl AggregateCall {
    /// Identifies the function regardless of its registered name. For a UDF, this includes the accumulator
    /// layout.
    pub fn identity(&self) -> String {
        if let AggregateFunction::Postgres(function) = self.function {
            return function.identity();
        }
        let Some(function) = &self.of_user else { return self.function.sql_name().to_owned() };
        let layout = function.evaluation.accumulation().map(|accumulation| accumulation.layout());
        format!("{} {}", function.identity, layout.unwrap_or_default())
    }
}

/// Window aggregation by key and window. Output: the keys, the aggregates, the properties.
///
/// `TimeColumn` windows are sliced: rows are aggregated once per slice and slices are merged when a window
/// fires. Windows fire when the watermark reaches `end - 1`; rows whose windows have all fired are dropped
/// and counted.
#[derive(Debug, Clone)]
pub struct WindowAggregateSpec {
    /// Columns of the input.
    pub input: Vec<Field>,
    /// Indices of the grouping columns, without the window columns.
    pub keys: Vec<usize>,
    /// The aggregates.
    pub aggregates: Vec<AggregateCall>,
    /// The windows.
    pub window: WindowInput,
    /// Whether the input has a row-kind column. If so, the last aggregate is a `COUNT(*)` that is not in the
    /// output: a window whose rows were all retracted emits nothing.
    pub changelog: bool,
    /// The window properties to append to the output.
    pub properties: Vec<WindowProperty>,
    /// The output columns, in order.
    pub output: Vec<Field>,
}

/// Appends `window_start`, `window_end`, `window_time` to each row, once per window it is in.
#[derive(Debug, Clone)]
pub struct WindowTableFunctionSpec {
    /// Columns of the input.
    pub input: Vec<Field>,
    /// The window definition, always a `TimeColumn`. Session windows are computed per `keys`, when the
    /// watermark passes them.
    pub window: WindowInput,
    /// `PARTITION BY` of a session window.
    pub keys: Vec<usize>,
    /// Input columns, then the three window columns.
    pub output: Vec<Field>,
}

/// The start or the end of an OVER window's frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bound {
    /// The partition's first row, or its last.
    Unbounded,
    /// An offset from the current row, in rows or as a distance: FOLLOWING if positive, PRECEDING if
    /// negative, and CURRENT ROW if 0.
    Offset(i64),
}

/// The frame of an OVER window: the rows that are aggregated for each row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Frame {
    /// True for `ROWS`, whose bounds count rows. False for `RANGE`, whose bounds are distances (milliseconds
    /// for a time) and whose frame includes all peers.
    pub rows: bool,
    /// The start of the frame.
    pub start: Bound,
    /// The end of the frame.
    pub end: Bound,
}

/// A frame of the PostgreSQL dialect that [`Frame`] cannot describe. It is evaluated on whole partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExtendedFrame {
    pub units: FrameUnits,
    pub start: Bound,
    pub end: Bound,
    pub exclusion: FrameExclusion,
}

/// The unit of an [`ExtendedFrame`]'s offsets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FrameUnits {
    Rows,
    /// Peer groups.
    Groups,
    /// Distances between sort key values, as in [`Frame`]. If the key is NULL, any offset covers exactly the
    /// row's peers.
    Range,
    /// Distances that have no fixed length, such as months. The window has three extra sort keys of one type,
    /// computed from the first key: its value, and the values at the frame's start and end. Only the sign of
    /// an offset is meaningful.
    ComputedRange,
}

/// The rows that `EXCLUDE` removes from a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FrameExclusion {
    NoOthers,
    CurrentRow,
    /// The current row and its peers.
    Group,
    /// The peers, but not the current row.
    Ties,
}

impl ExtendedFrame {
    /// The frame in SQL. It is part of operator uids.
    pub fn text(self, scale: u8) -> String {
        let units = match self.units {
            FrameUnits::Rows => "ROWS",
            FrameUnits::Groups => "GROUPS",
            FrameUnits::Range | FrameUnits::ComputedRange => "RANGE",
        };
        let distance = |offset: i64| match (self.units, scale) {
            (FrameUnits::ComputedRange, _) => "value".to_owned(),
            (_, 0) => offset.unsigned_abs().to_string(),
            _ => format!("{}e-{scale}", offset.unsigned_abs()),
        };
        let bound = |bound, unbounded: &str| match bound {
            Bound::Unbounded => format!("UNBOUNDED {unbounded}"),
            Bound::Offset(0) => "CURRENT ROW".to_owned(),
            Bound::Offset(offset @ ..0) => format!("{} PRECEDING", distance(offset)),
            Bound::Offset(offset) => format!("{} FOLLOWING", distance(offset)),
        };
        let exclusion = match self.exclusion {
            FrameExclusion::NoOthers => "",
            FrameExclusion::CurrentRow => " EXCLUDE CURRENT ROW",
            FrameExclusion::Group => " EXCLUDE GROUP",
            FrameExclusion::Ties => " EXCLUDE TIES",
        };
        let start = bound(self.start, "PRECEDING");
        format!("{units} BETWEEN {start} AND {}{exclusion}", bound(self.end, "FOLLOWING"))
    }
}

/// One column to sort by.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SortKey {
    /// Index of the column.
    pub column: usize,
    /// Whether the order is descending.
    pub descending: bool,
    /// Whether NULLs come first. By default, Flink treats NULL as the smallest value: first for `ASC`, last
    /// for `DESC`.
    pub nulls_first: bool,
}

/// Window Top-N (and window deduplication): rows `rank_start..=rank_end` by `ROW_NUMBER()` per window and
/// partition, emitted when the window closes. Input is insert-only. Output: the input columns, then the rank
/// if `output_rank` is set.
#[derive(Debug, Clone)]
pub struct WindowRankSpec {
    /// Columns of the input.
    pub input: Vec<Field>,
    /// The partition columns, excluding the window columns.
    pub partition: Vec<usize>,
    /// Index of `window_start`.
    pub window_start: usize,
    /// Index of `window_end`.
    pub window_end: usize,
    /// The order; rows that compare equal keep their order of arrival.
    pub order: Vec<SortKey>,
    /// The first rank to emit, counted from 1.
    pub rank_start: u64,
    /// The last rank to emit, inclusive.
    pub rank_end: u64,
    /// Append the rank as BIGINT.
    pub output_rank: bool,
    /// Columns of the output.
    pub output: Vec<Field>,
}

/// The kinds of join.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JoinKind {
    /// Emits only matching pairs.
    Inner,
    /// Also emits unmatched left rows.
    Left,
    /// Also emits unmatched right rows.
    Right,
    /// Also emits the unmatched rows of both inputs.
    Full,
    /// Left rows with a match.
    Semi,
    /// Left rows without a match.
    Anti,
}

/// An input of a join.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JoinSide {
    /// The first input.
    Left,
    /// The second input.
    Right,
}

/// The parameters common to all joins. The output has the left columns, followed by the right columns except
/// in semi and anti joins.
#[derive(Debug, Clone)]
pub struct JoinSpec {
    /// The join type.
    pub kind: JoinKind,
    /// Columns of input 0.
    pub left: Vec<Field>,
    /// Columns of input 1.
    pub right: Vec<Field>,
    /// The left equi-join keys, pairwise of the same type as `right_keys`. A NULL key matches nothing.
    pub left_keys: Vec<usize>,
    /// The right equi-join keys.
    pub right_keys: Vec<usize>,
    /// The residual condition, over the left columns followed by the right columns.
    pub condition: Option<ExprRef>,
    /// Columns of the output.
    pub output: Vec<Field>,
}

/// Window join: joins the rows that have the same window and key when the window closes. Both inputs already
/// have window columns. It is insert-only.
#[derive(Debug, Clone)]
pub struct WindowJoinSpec {
    /// The keys (excluding the window columns), the condition and the output columns.
    pub join: JoinSpec,
    /// The positions of `window_start` and `window_end` in the left input.
    pub left_window: (usize, usize),
    /// The positions of `window_start` and `window_end` in the right input.
    pub right_window: (usize, usize),
}

/// Interval join: `left_time - right_time` in `[lower_ms, upper_ms]`, both inclusive. Inputs are insert-only.
/// The operator holds back the watermark. An outer join emits a NULL-padded row once the row can no longer
/// find a match.
#[derive(Debug, Clone)]
pub struct IntervalJoinSpec {
    /// The keys, the condition and the output columns.
    pub join: JoinSpec,
    /// The event-time column of the left input.
    pub left_time: usize,
    /// The event-time column of the right input.
    pub right_time: usize,
    /// Smallest `left_time - right_time`.
    pub lower_ms: i64,
    /// Largest `left_time - right_time`.
    pub upper_ms: i64,
}

/// Event-time temporal join, inner or left. A left row is buffered until the watermark reaches its time, and
/// is then joined with the version of its key that was valid at that time.
#[derive(Debug, Clone)]
pub struct TemporalJoinSpec {
    /// The keys, the condition and the output columns.
    pub join: JoinSpec,
    /// Whether the left input has a row-kind column. If so, the output has one too, with the same row kinds.
    pub left_changelog: bool,
    /// Whether the right input has a row-kind column. `-D` ends a version, and `-U` is ignored.
    pub right_changelog: bool,
    /// The event-time column of the left input.
    pub left_time: usize,
    /// The right column that holds the start time of each version.
    pub right_time: usize,
    /// Whether to ignore a right row that is older than the latest version of its key.
    pub last_rows: bool,
}

/// Lookup join, inner or left: joins each row with the table's contents at the time the row arrives. The
/// output has a row-kind column if the input has one.
#[derive(Clone)]
pub struct LookupJoinSpec {
    /// The keys, condition and output. The right side is the lookup table.
    pub join: JoinSpec,
    /// The table.
    pub table: Arc<dyn LookupSource>,
    /// The projections and filters to apply to the table's rows, in order.
    pub calcs: Vec<CalcSpec>,
    /// The positions of the right keys among the columns read from the table. `None` if a key is computed,
    /// because the table cannot be queried by such a key.
    pub asks_by: Option<Vec<usize>>,
}

/// Regular join: stores both inputs; consumes and produces changelogs.
#[derive(Debug, Clone)]
pub struct RegularJoinSpec {
    /// The keys, the condition and the output columns.
    pub join: JoinSpec,
    /// The left input has a row-kind column.
    pub left_changelog: bool,
    /// The right input has a row-kind column.
    pub right_changelog: bool,
    /// The output has a row-kind column (outer joins, or a changelog input).
    pub output_changelog: bool,
}

/// Unbounded `GROUP BY`. Output: keys, aggregates, row kind. One change per input row (no mini-batch): `+I`
/// for a new key, `-U` (if `emit_update_before`) and `+U` when the result changed, `-D` when the last row was
/// retracted. A row that changes no aggregate's value emits nothing, as in Flink without state TTL.
#[derive(Debug, Clone)]
pub struct GroupAggregateSpec {
    /// Columns of the input.
    pub input: Vec<Field>,
    /// Grouping columns; empty for a global aggregation (one row, which exists from the first input row on).
    pub keys: Vec<usize>,
    /// The aggregates.
    pub aggregates: Vec<AggregateCall>,
    /// The input has a row-kind column.
    pub input_changelog: bool,
    /// The consumer needs `-U` rows.
    pub emit_update_before: bool,
    /// The output columns, without the row kind. With no aggregates this is `SELECT DISTINCT`, which is
    /// insert-only if its input is.
    pub output: Vec<Field>,
    /// The output has a row-kind column.
    pub output_changelog: bool,
}

/// `CROSS JOIN UNNEST(array | map | multiset)`, and `LEFT JOIN … ON TRUE`. Output: input columns, then the
/// elements' columns.
#[derive(Debug, Clone)]
pub struct UnnestSpec {
    /// Columns of the input.
    pub input: Vec<Field>,
    /// The collection to unnest.
    pub collection: ExprRef,
    /// Keep rows whose collection is empty or NULL.
    pub outer: bool,
    /// Append the position, from 1.
    pub with_ordinality: bool,
    /// Input columns, then element columns (a ROW's fields, a MAP's key and value), then the ordinality.
    pub output: Vec<Field>,
    /// The input has a row-kind column.
    pub changelog: bool,
}

/// A combined projection and filter. It preserves the row-kind column, if there is one.
#[derive(Debug, Clone)]
pub struct CalcSpec {
    /// The uncompiled expressions, if they read the configuration or the watermark. `filter` and `projection`
    /// are recompiled when the configuration or the watermark changes.
    pub live: Option<Arc<LiveCalc>>,
    /// The filter. Rows for which it is not true are dropped.
    pub filter: Option<ExprRef>,
    /// The output columns. `None` forwards all input columns unchanged.
    pub projection: Option<Vec<ExprRef>>,
    /// Columns of the output.
    pub output: Vec<Field>,
    /// The input has a row-kind column.
    pub changelog: bool,
}

/// The expressions of a [`CalcSpec`] that reads the configuration or the watermark.
#[derive(Debug, Clone)]
pub struct LiveCalc {
    /// The uncompiled form of [`CalcSpec::filter`].
    pub filter: Option<ScalarExpr>,
    /// The uncompiled form of [`CalcSpec::projection`].
    pub projection: Option<Vec<ScalarExpr>>,
    /// The context in which the expressions are compiled.
    pub context: EvalContext,
}

/// The mapping between the operation codes of FROM_CHANGELOG or TO_CHANGELOG and row kinds.
pub type OpMapping = Vec<(String, i8)>;

/// When a window aggregation emits updates before and after a window closes (`table.exec.emit.*`). A delay is
/// in processing time, and zero means after every row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Firing {
    /// The delay of early firings. With `None`, nothing is emitted before the window closes.
    pub early_delay_ms: Option<i64>,
    /// The delay of firings for late rows.
    pub late_delay_ms: i64,
    /// How long a closed window still accepts rows, in event time.
    pub lateness_ms: i64,
}

/// The columns by which a retraction is matched to stored rows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RowIdentity {
    pub columns: Vec<usize>,
    pub multiplicity: Multiplicity,
}

/// How many rows can share a [`RowIdentity`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Multiplicity {
    /// One: the columns are an upsert key, and a repeated insert replaces the row.
    One,
    /// Any number of interchangeable rows. A retraction removes one of them.
    Many,
    /// The rows that one input row was expanded to. The first retraction removes them all.
    Group,
}

/// A call of `COUNT(*)`.
pub fn count_call() -> AggregateCall {
    AggregateCall { name: "$count".to_owned(), ..number_call(AggregateFunction::Count) }
}

/// A call of ROW_NUMBER, RANK or DENSE_RANK.
pub fn number_call(function: AggregateFunction) -> AggregateCall {
    AggregateCall {
        function,
        args: Vec::new(),
        arg_types: Vec::new(),
        distinct: false,
        filter: None,
        data_type: DataType::from(TypeKind::BigInt).not_null(),
        name: "$row_number".to_owned(),
        origin: String::new(),
        narrower_origin: None,
        on_failure: OnFailure::DropRow,
        is_strict: false,
        of_user: None,
    }
}
