//! The logical plan: a [DAG](dag) of relational operators whose expressions reference input columns by position.
//!
//! Invariant: a column that is a copy of an input column keeps its time attribute and its window role; a
//! computed column loses both. Windows and event time are therefore recognized through any number of renaming
//! projections.
//!
//! Each kind of node is a variant of [`Node`], and declares its inputs here and its columns in [`columns`].

pub mod batch;
pub mod changelog;
pub mod clock_series;
pub mod columns;
pub mod correlated;
pub mod dag;
pub mod describe;
pub mod digest;
pub mod exists_extremes;
pub mod features;
pub mod hash_join;
pub mod join;
pub mod join_indexes;
pub mod join_keys;
pub mod keys;
pub mod legacy;
pub mod ordinal_index;
pub mod replay;
pub mod retractions;
pub mod sink;
pub mod star_join;
pub(crate) mod subquery_errors;
pub mod subquery_summaries;
pub mod table;
pub mod temporal_filter;
pub mod updating_forms;
pub mod versions;
pub mod volatile;

use std::sync::Arc;
use std::time::Duration;

use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_sql_expr::expr::{ScalarExpr, and_all, inferred_integers, intrinsics};
use streamkeeper_sql_expr::models::Prediction;
use streamkeeper_sql_expr::pattern::Pattern;
use streamkeeper_sql_expr::spec::{
    self, AggregateCall, Firing, Frame, JoinKind, JoinSide, OpMapping, SortKey, WindowKind, WindowProperty,
};
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_parser::planning::{spend, spend_visit};
use streamkeeper_types::schema::{DataType, Field, TypeKind};

pub use self::dag::PlanRef;
use self::retractions::RowIdentity;
pub use self::table::Table;
use self::temporal_filter::TemporalCondition;

/// A column of a relation.
#[derive(Debug, Clone, PartialEq)]
pub struct Column {
    pub name: String,
    pub data_type: DataType,
    /// Whether this is an event-time attribute, whose progress the watermark tracks.
    pub rowtime: bool,
    /// Whether this is an event time that was used as a grouping key. It can define windows. Other operators
    /// treat it as a plain value, because groups are updated.
    pub grouped_time: bool,
    /// Whether this is a processing-time attribute, which holds the time at which its row was projected.
    pub proctime: bool,
    /// The window property (start, end or time) that the column holds, and its window.
    pub window: Option<(WindowProperty, Window)>,
    /// Whether the column holds [inferred integers](inferred_integers). Only the binder maintains and reads this.
    pub is_inferred: bool,
}

/// The window definition that produced a window column.
#[derive(Debug, Clone, Copy, Eq)]
pub struct Window {
    pub kind: WindowKind,
    /// Whether the event time is a TIMESTAMP_LTZ.
    pub ltz: bool,
    /// Whether these are processing-time windows.
    pub proctime: bool,
    /// The early and late firing settings. With `None`, an aggregation emits each window once, when it
    /// closes.
    pub firing: Option<Firing>,
    /// Whether the window is written as `GROUP BY TUMBLE(…)`, which Flink accepts on more inputs than a
    /// window TVF.
    pub is_group_window: bool,
}

/// Ignores the syntax: a group window and a window TVF define the same windows.
impl PartialEq for Window {
    fn eq(&self, other: &Self) -> bool {
        (self.kind, self.ltz, self.proctime, self.firing)
            == (other.kind, other.ltz, other.proctime, other.firing)
    }
}

impl Column {
    pub fn new(name: impl Into<String>, data_type: DataType) -> Self {
        Self {
            name: name.into(),
            data_type,
            rowtime: false,
            grouped_time: false,
            proctime: false,
            window: None,
            is_inferred: false,
        }
    }

    /// The column as a plain value that is no longer a time attribute.
    pub(crate) fn materialized(self) -> Self {
        Self { rowtime: false, grouped_time: false, proctime: false, ..self }
    }

    /// The column as a grouping key in the output of an unbounded aggregation.
    pub(crate) fn into_grouping_key(self) -> Self {
        Self { grouped_time: self.is_event_time(), window: None, ..self.materialized() }
    }

    /// Whether the column can define event-time windows.
    pub fn is_event_time(&self) -> bool {
        self.rowtime || self.grouped_time
    }

    /// Whether a comparison with such a column can make a join an interval or window join.
    pub(crate) fn is_time(&self) -> bool {
        self.rowtime || self.proctime || self.window.is_some()
    }

    pub(crate) fn has_role(&self, role: WindowProperty) -> bool {
        self.window.is_some_and(|(r, _)| r == role)
    }
}

/// Builds the `window_start`, `window_end` or `window_time` column of a window.
pub(crate) fn property_column(property: WindowProperty, window: Window) -> Column {
    let (name, kind) = match property {
        WindowProperty::Start => ("window_start", TypeKind::Timestamp(3)),
        WindowProperty::End => ("window_end", TypeKind::Timestamp(3)),
        WindowProperty::Time if window.ltz => ("window_time", TypeKind::TimestampLtz(3)),
        WindowProperty::Time => ("window_time", TypeKind::Timestamp(3)),
    };
    Column {
        rowtime: property == WindowProperty::Time && !window.proctime,
        proctime: property == WindowProperty::Time && window.proctime,
        window: Some((property, window)),
        ..Column::new(name, DataType::from(kind).not_null())
    }
}

/// The columns of a relation, in order.
pub type Schema = Vec<Column>;

/// Converts plan columns to the fields that operators use.
pub fn fields(schema: &[Column]) -> Vec<Field> {
    schema.iter().map(|c| Field::new(c.name.clone(), c.data_type.clone())).collect()
}

/// The columns of a regular inner, left, semi or anti join.
pub(crate) fn join_schema(left: &[Column], right: &[Column], kind: JoinKind) -> Schema {
    let mut schema = left.to_vec();
    if matches!(kind, JoinKind::Semi | JoinKind::Anti) {
        return schema;
    }

    schema.extend_from_slice(right);
    schema.iter_mut().for_each(|column| column.proctime = false);
    if kind == JoinKind::Left {
        for padded in &mut schema[left.len()..] {
            padded.data_type.nullable = true;
            padded.window = None;
        }
    }
    schema
}

/// A reference to column `index` of `schema`.
pub fn column(schema: &[Column], index: usize) -> ScalarExpr {
    let c = &schema[index];
    ScalarExpr::Column { index, name: c.name.clone(), data_type: c.data_type.clone() }
}

/// Whether an expression over `schema` holds [inferred integers](inferred_integers).
pub(crate) fn is_inferred(expr: &ScalarExpr, schema: &[Column]) -> bool {
    inferred_integers::is_inferred(
        expr,
        &|column| matches!(column, ScalarExpr::Column { index, .. } if schema[*index].is_inferred),
    )
}

/// References to all columns of `schema`.
pub fn all_columns(schema: &[Column]) -> Vec<ScalarExpr> {
    (0..schema.len()).map(|i| column(schema, i)).collect()
}

/// A relational operator and its inputs.
#[derive(Debug)]
pub struct Plan {
    pub node: Node,
    pub schema: Schema,
}

impl Clone for Plan {
    fn clone(&self) -> Self {
        spend(1 + self.schema.len());
        Self { node: self.node.clone(), schema: self.schema.clone() }
    }
}

/// Maximum number of operators on a path through the plan. Chained operators call each other on the task's
/// stack.
const MAX_HEIGHT: usize = 500;

/// Maximum number of columns and nested fields of a query or join.
const MAX_FIELDS: usize = 100_000;

/// The number of ROW fields at all levels of a type. Each copy of the type copies them.
pub(crate) fn nested_field_count(data_type: &DataType) -> usize {
    match &data_type.kind {
        TypeKind::Row(fields) => fields.iter().map(|field| 1 + nested_field_count(&field.data_type)).sum(),
        TypeKind::Array(element) | TypeKind::Multiset(element) => nested_field_count(element),
        TypeKind::Map(key, value) => nested_field_count(key) + nested_field_count(value),
        _ => 0,
    }
}

fn check_consecutive_operators(count: usize) -> Result<(), SqlError> {
    if count <= MAX_HEIGHT {
        return Ok(());
    }
    let message = format!(
        "the query has more than {MAX_HEIGHT} consecutive operators; write an intermediate \
         result to a table, and read it in another job"
    );
    Err(SqlError::new(ErrorKind::Validation, message))
}

/// The kinds of relational operator, with their parameters and inputs.
#[derive(Debug, Clone)]
pub enum Node {
    /// Reads the physical columns `columns` of a table.
    Scan { table: Arc<Table>, columns: Vec<usize> },
    /// Constant rows.
    Values { rows: Vec<Vec<ScalarExpr>> },
    /// Projects rows that pass the filter.
    Calc { input: PlanRef, filter: Option<ScalarExpr>, projection: Vec<ScalarExpr> },
    /// Appends the windows of each row. `time` is the event-time column.
    WindowTvf { input: PlanRef, time: usize, window: Window, keys: Vec<usize> },
    /// An unbounded aggregation, which emits the keys followed by the aggregates. `ttl` overrides the
    /// configured state TTL.
    Aggregate { input: PlanRef, keys: Vec<usize>, calls: Vec<AggregateCall>, ttl: Option<Duration> },
    /// Aggregation by window. Output: keys, aggregates, properties.
    WindowAggregate {
        input: PlanRef,
        keys: Vec<usize>,
        calls: Vec<AggregateCall>,
        source: WindowSource,
        window: Window,
        properties: Vec<WindowProperty>,
    },
    /// Appends `function`, which is ROW_NUMBER, RANK or DENSE_RANK. The optimizer converts the node to a
    /// Top-N if the rank is bounded, and otherwise to an OVER aggregation.
    RowNumber { input: PlanRef, function: AggregateFunction, partition: Vec<usize>, order: Vec<SortKey> },
    /// An OVER aggregation, which appends aggregates of each row's frame.
    Over {
        input: PlanRef,
        partition: Vec<usize>,
        order: Vec<SortKey>,
        frame: Frame,
        /// The number of decimal places in the offsets of `frame`: `1.5 PRECEDING` is -15 with a scale of 1.
        frame_scale: u8,
        /// A PostgreSQL-only frame. If it is set, it takes precedence, and `frame` covers the whole
        /// partition.
        extended_frame: Option<spec::ExtendedFrame>,
        calls: Vec<AggregateCall>,
    },
    /// A Top-N over all rows so far. `newest_first` breaks ties in favour of the latest row.
    Rank {
        input: PlanRef,
        partition: Vec<usize>,
        order: Vec<SortKey>,
        newest_first: bool,
        rank_start: u64,
        rank_end: u64,
        output_rank: bool,
    },
    /// A Top-N per window. `partition` excludes the window columns.
    WindowRank {
        input: PlanRef,
        partition: Vec<usize>,
        start: usize,
        end: usize,
        order: Vec<SortKey>,
        rank_start: u64,
        rank_end: u64,
        output_rank: bool,
    },
    /// A regular, interval or window join, as classified by the physical planner. `ttl` overrides the
    /// configured state TTL of each input.
    Join {
        left: PlanRef,
        right: PlanRef,
        kind: JoinKind,
        condition: Vec<ScalarExpr>,
        ttl: [Option<Duration>; 2],
        /// The build side of a hash join, if a hint or the statistics determine it.
        build: Option<BuildSide>,
        /// The join algorithm, which [`batch`] chooses after optimization.
        algorithm: JoinAlgorithm,
    },
    /// Joins each left row with the version of the right row that was valid at its event time. If `left_time`
    /// is a processing time, joins with the final rows of the right input.
    TemporalJoin {
        left: PlanRef,
        right: PlanRef,
        kind: JoinKind,
        condition: Vec<ScalarExpr>,
        /// The time attribute of the left input.
        left_time: usize,
        /// The right column that holds the start time of each version.
        right_time: usize,
        /// The primary key of the versioned table.
        key: Vec<usize>,
    },
    /// Joins each row with the current contents of a table. `table` is a scan below projections and filters,
    /// and is not a streaming input.
    LookupJoin {
        input: PlanRef,
        table: PlanRef,
        kind: JoinKind,
        condition: Vec<ScalarExpr>,
        /// The input key under which the join stores its results, so that it can retract exactly the rows
        /// that it emitted. If the key is empty, a retraction is looked up like any other row.
        stored_by: Vec<usize>,
    },
    /// MATCH_RECOGNIZE, which emits the partition columns followed by the measures.
    Match { input: PlanRef, partition: Vec<usize>, order: Vec<SortKey>, pattern: Box<Pattern> },
    /// Retains the last row of each key by event time, or the `first`. A first row is emitted once no earlier
    /// row can arrive.
    Deduplicate { input: PlanRef, keys: Vec<usize>, time: usize, first: bool },
    /// Retains rows while they satisfy a comparison with the clock. They are inserted and retracted as time
    /// passes.
    TemporalFilter { input: PlanRef, condition: TemporalCondition },
    /// Appends the elements of a collection.
    Unnest { input: PlanRef, collection: ScalarExpr, outer: bool, with_ordinality: bool },
    /// Appends a model's prediction for the column `text`, and emits a row for each result.
    Predict { input: PlanRef, text: usize, how: Prediction },
    /// FROM_CHANGELOG or TO_CHANGELOG. Takes row kinds from the op codes in the column `read`, and removes
    /// that column. Without `read`, prepends a column of op codes.
    ChangeCodes { input: PlanRef, read: Option<usize>, codes: OpMapping },
    /// Forwards its input unchanged, and keeps the optimizer from specializing that input for each consumer.
    /// All copies of the node stay identical and are computed once. They therefore agree even if the input is
    /// nondeterministic.
    Shared { input: PlanRef },
    /// The rows of the input, with each retraction replaced by the stored row that it retracts. It is added
    /// after optimization, by [`retractions::rewrite`].
    ExactRetractions { input: PlanRef, identity: RowIdentity },
    /// The multi-way join of a [`star_join`]. It extends each row of the first input, the fact table, with
    /// its match from each other input. `key` is an upsert key of the fact table. Every other input has three
    /// groups of columns: that key, the fact columns that `references` lists for the input, and the columns
    /// to append.
    MultiJoin { inputs: Vec<PlanRef>, key: Vec<usize>, references: Vec<Vec<usize>>, ttl: Option<Duration> },
    /// UNION ALL: all rows of all inputs.
    Union { inputs: Vec<PlanRef> },
    /// ORDER BY, OFFSET and FETCH over the final rows. With an empty `order`, rows stay in order of arrival.
    /// Without sort keys and limits, the node only materializes its input.
    Sort { input: PlanRef, order: Vec<SortKey>, offset: u64, fetch: Option<u64> },
}

/// How a join is executed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JoinAlgorithm {
    /// The join stores both inputs, and updates its result as rows arrive.
    Streaming,
    /// The join stores one of two bounded, insert-only inputs, and emits only final rows.
    Hash,
}

/// The input that a hash join stores.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BuildSide {
    pub side: JoinSide,
    /// Whether the input is small enough to be sent to every subtask, so that the other input needs no
    /// shuffle.
    pub is_broadcast: bool,
}

/// How a window aggregation assigns rows to windows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WindowSource {
    /// The input already has columns with the window bounds.
    Attached { start: usize, end: usize },
    /// The aggregation computes the windows from a time column.
    Time { column: usize },
}

impl Plan {
    /// Applies a filter and a projection. `names` are the output column names.
    pub fn calc(self, filter: Option<ScalarExpr>, projection: Vec<ScalarExpr>, names: Vec<String>) -> Self {
        // A processing-time attribute has no value until it is read, so a copy reads the clock again.
        let copy = |expr: ScalarExpr| match &expr {
            ScalarExpr::Column { index, .. } if self.schema[*index].proctime => {
                intrinsics::proctime().unwrap_or(expr)
            }
            _ => expr,
        };
        // A copy of `window_time` retains its window property, so grouping by the copy does not split the
        // window.
        let window = |expr: &ScalarExpr| match expr {
            ScalarExpr::Column { index, .. } => self.schema[*index].window,
            _ => None,
        };
        let windows: Vec<_> = projection.iter().map(window).collect();
        let projection: Vec<ScalarExpr> = projection.into_iter().map(copy).collect();
        let schema = projection
            .iter()
            .zip(names)
            .zip(windows)
            .map(|((expr, name), window)| match expr {
                ScalarExpr::Column { index, .. } => Column { name, ..self.schema[*index].clone() },
                other => Column {
                    window,
                    proctime: other.is_proctime(),
                    is_inferred: is_inferred(other, &self.schema),
                    ..Column::new(name, other.data_type().clone())
                },
            })
            .collect();
        Self { node: Node::Calc { input: PlanRef::new(self), filter, projection }, schema }
    }

    /// Projects the first `width` columns.
    pub(crate) fn first_columns(self, width: usize) -> Self {
        let projection = (0..width).map(|at| column(&self.schema, at)).collect();
        let names = self.schema[..width].iter().map(|column| column.name.clone()).collect();
        self.calc(None, projection, names)
    }

    /// Builds the UNION ALL of `inputs`, which have the columns `schema`.
    pub(crate) fn union(inputs: Vec<Plan>, schema: Schema) -> Self {
        Self { node: Node::Union { inputs: inputs.into_iter().map(PlanRef::new).collect() }, schema }
    }

    /// Filters the plan to the rows for which all `conditions` are true.
    pub fn filter(self, conditions: Vec<ScalarExpr>) -> Self {
        if conditions.is_empty() {
            return self;
        }
        let projection = all_columns(&self.schema);
        let schema = self.schema.clone();
        let node = Node::Calc { input: PlanRef::new(self), filter: Some(and_all(conditions)), projection };
        Self { node, schema }
    }

    /// Appends a column for each expression that is not already a column. Returns the position of each
    /// expression.
    pub fn with_columns(self, exprs: &[ScalarExpr]) -> (Self, Vec<usize>) {
        let mut projection = all_columns(&self.schema);
        let mut positions = Vec::with_capacity(exprs.len());
        for expr in exprs {
            let found = projection.iter().position(|p| is_same_expr(p, expr));
            positions.push(found.unwrap_or_else(|| {
                projection.push(expr.clone());
                projection.len() - 1
            }));
        }
        if projection.len() == self.schema.len() {
            return (self, positions);
        }
        let mut names: Vec<String> = self.schema.iter().map(|c| c.name.clone()).collect();
        for i in names.len()..projection.len() {
            names.push(format!("$f{i}"));
        }
        (self.calc(None, projection, names), positions)
    }

    /// The calls of an aggregating node, and the output column of the first.
    pub fn aggregate_calls(&self) -> (&[AggregateCall], usize) {
        match &self.node {
            Node::Aggregate { keys, calls, .. } | Node::WindowAggregate { keys, calls, .. } => {
                (calls, keys.len())
            }
            Node::Over { input, calls, .. } => (calls, input.schema.len()),
            _ => (&[], 0),
        }
    }

    pub(crate) fn aggregate_calls_mut(&mut self) -> &mut [AggregateCall] {
        match &mut self.node {
            Node::Aggregate { calls, .. }
            | Node::WindowAggregate { calls, .. }
            | Node::Over { calls, .. } => calls,
            _ => &mut [],
        }
    }

    /// Rejects a plan whose operator chain is too deep for a task's stack.
    pub fn check_height(&self) -> Result<(), SqlError> {
        check_consecutive_operators(self.size().height)
    }

    /// Rejects a plan that has grown too large while it is bound. Each join has the columns of all earlier ones, so
    /// a chain of them takes quadratic memory. Each query can double the columns or the fields of its input.
    pub(crate) fn check_growth(&self) -> Result<(), SqlError> {
        spend(self.schema.len());
        let fields: usize = self.schema.iter().map(|column| 1 + nested_field_count(&column.data_type)).sum();
        if fields > MAX_FIELDS {
            let message = SqlState::StatementTooComplex.error(format!(
                "a query or join has more than {MAX_FIELDS} columns, counting the fields of ROW columns; \
                 select fewer columns"
            ));
            return Err(SqlError::new(ErrorKind::Validation, message));
        }
        check_consecutive_operators(self.size().join_height)
    }

    /// The number of rows after which a LIMIT completes the result, even if the input is unbounded.
    pub fn ends_after(&self) -> Option<u64> {
        match &self.node {
            Node::Sort { input, order, fetch, .. } if order.is_empty() && !changelog::is_changelog(input) => {
                *fetch
            }
            Node::Calc { input, filter: None, .. } => input.ends_after(),
            _ => None,
        }
    }

    /// The inputs, in order.
    pub fn inputs(&self) -> Vec<&Plan> {
        self.input_refs().into_iter().map(|input| &**input).collect()
    }

    /// The inputs, with access to their cached properties.
    pub fn input_refs(&self) -> Vec<&PlanRef> {
        let mut inputs = self.node.operand_refs();
        inputs.truncate(self.node.max_inputs());
        inputs
    }

    /// Applies `change` to each input of the node, without copying shared inputs.
    #[must_use]
    pub fn map_input_refs(mut self, change: &mut dyn FnMut(PlanRef) -> PlanRef) -> Self {
        let inputs = self.node.max_inputs();
        for input in self.node.operand_refs_mut().into_iter().take(inputs) {
            *input = change(std::mem::replace(input, PlanRef::new(Self::placeholder())));
        }
        self
    }

    /// Applies `change` to each input of the node.
    #[must_use]
    pub fn map_inputs(mut self, change: &mut dyn FnMut(Plan) -> Plan) -> Self {
        let inputs = self.node.max_inputs();
        self.node.operands_mut().into_iter().take(inputs).for_each(|input| input.replace(&mut *change));
        self
    }

    /// Replaces the plan in place with the result of `change`.
    pub fn replace(&mut self, change: impl FnOnce(Plan) -> Plan) {
        *self = change(std::mem::replace(self, Self::placeholder()));
    }

    /// An empty plan that stands in for one that has been moved out, or could not be built.
    pub fn placeholder() -> Self {
        Self { node: Node::Values { rows: Vec::new() }, schema: Vec::new() }
    }
}

/// The operands of a node, as shared or mutable references depending on `$node`.
macro_rules! operands {
    ($node:expr) => {
        match $node {
            Node::Scan { .. } | Node::Values { .. } => vec![],
            Node::Calc { input, .. }
            | Node::WindowTvf { input, .. }
            | Node::Aggregate { input, .. }
            | Node::WindowAggregate { input, .. }
            | Node::RowNumber { input, .. }
            | Node::Over { input, .. }
            | Node::Match { input, .. }
            | Node::Rank { input, .. }
            | Node::WindowRank { input, .. }
            | Node::Deduplicate { input, .. }
            | Node::TemporalFilter { input, .. }
            | Node::Unnest { input, .. }
            | Node::Predict { input, .. }
            | Node::ChangeCodes { input, .. }
            | Node::Shared { input }
            | Node::ExactRetractions { input, .. }
            | Node::Sort { input, .. } => vec![input],
            Node::Join { left, right, .. }
            | Node::TemporalJoin { left, right, .. }
            | Node::LookupJoin { input: left, table: right, .. } => vec![left, right],
            Node::Union { inputs } | Node::MultiJoin { inputs, .. } => Vec::from_iter(inputs),
        }
    };
}

impl Node {
    /// The relations whose columns the node can read: its inputs, and the table of a lookup join.
    pub fn operands(&self) -> Vec<&Plan> {
        self.operand_refs().into_iter().map(|operand| &**operand).collect()
    }

    /// Mutable references to the operands. Shared operands are copied first.
    pub fn operands_mut(&mut self) -> Vec<&mut Plan> {
        self.operand_refs_mut().into_iter().map(|operand| &mut **operand).collect()
    }

    /// The operands, with access to their cached properties.
    pub fn operand_refs(&self) -> Vec<&PlanRef> {
        spend_visit();
        operands!(self)
    }

    pub(crate) fn operand_refs_mut(&mut self) -> Vec<&mut PlanRef> {
        operands!(self)
    }

    /// The maximum number of operands that are streaming inputs.
    fn max_inputs(&self) -> usize {
        if matches!(self, Self::LookupJoin { .. }) { 1 } else { usize::MAX }
    }
}

/// Whether two expressions are equal, ignoring column names.
pub(crate) fn is_same_expr(a: &ScalarExpr, b: &ScalarExpr) -> bool {
    let nameless = |e: &ScalarExpr| {
        e.rewrite(&|node| match node {
            ScalarExpr::Column { index, data_type, .. } => {
                ScalarExpr::Column { index, name: String::new(), data_type }
            }
            other => other,
        })
    };
    match (a, b) {
        (ScalarExpr::Column { index: a, .. }, ScalarExpr::Column { index: b, .. }) => a == b,
        _ => nameless(a) == nameless(b),
    }
}
