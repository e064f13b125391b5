//! A node of the physical plan: one operator, with everything that the planner has decided about it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::api::bad_rows::{BadRowPolicy, ErrorTimeout};
use streamkeeper_dataflow::api::node::OperatorNode;
use streamkeeper_dataflow::api::source::{Source, WatermarkStrategy};
use streamkeeper_dataflow::graph::Port;
use streamkeeper_dataflow::processing::pacing::PacedOperator;
use streamkeeper_dataflow::snapshot::entry::StateSemantics;
use streamkeeper_dataflow::snapshot::plan::{CanonicalState, ChangelogConsumer};
use streamkeeper_sql_operators::account::{SqlOperator, TtlOptions};
use streamkeeper_sql_operators::input_screen::InputScreen;
use streamkeeper_sql_operators::join::StoredKeys;
use streamkeeper_sql_operators::result_screen::ResultScreenSpec;
use streamkeeper_sql_operators::write_ahead::UndoScope;
use streamkeeper_sql_planner::plan::changelog::ChangelogMode;
use streamkeeper_sql_planner::plan::describe::describe;
use streamkeeper_sql_planner::plan::{BuildSide, Plan};
use streamkeeper_types::pushdown::Pushdown;
use streamkeeper_types::schema::Field;

use super::kind::{Lateness, OperatorKind};

/// The position of a node in its plan.
pub(crate) type NodeId = usize;

/// One operator of a job.
pub(crate) struct PhysicalNode {
    pub(crate) kind: OperatorKind,
    pub(crate) uid: String,
    /// The name in the job graph. It includes the table of a source or sink.
    pub(crate) name: String,
    /// The keys, conditions and columns, in the form `Name(attribute=[…], …)`.
    pub(crate) description: Option<String>,
    pub(crate) inputs: Vec<Edge>,
    /// The names of the output columns. A node that is added without any takes those of its first input.
    pub(crate) columns: Vec<String>,
    pub(crate) changelog_mode: ChangelogMode,
    pub(crate) lateness: Lateness,
    pub(crate) pacing: Pacing,
    /// What a restore must know about the operator's state. `None` if it has no state to inherit.
    pub(crate) state: Option<State>,
    /// Identifies that state across equivalent queries.
    pub(crate) canonical_state: Option<CanonicalState>,
    /// The state TTL of the first and the second input. Zero means that state never expires.
    pub(crate) ttls: [Duration; 2],
    pub(crate) state_options: Option<StateOptions>,
    /// How long the operator may defer the error of a row.
    pub(crate) error_timeout: Option<ErrorTimeout>,
    /// The input columns in which the retraction of a bad row can differ from that row.
    pub(crate) inexact_columns: Vec<usize>,
    pub(crate) bad_row_policy: Option<BadRowPolicy>,
    /// Set if the errors of the operator's aggregate functions are bad rows.
    pub(crate) result_screen: Option<ResultScreenSpec>,
    pub(crate) input_screens: Vec<InputScreen>,
    /// The name of the table that a source reads.
    pub(crate) source_table: Option<String>,
    pub(crate) join: Option<JoinLayout>,
    /// The scope of the sink's undo log, for the operators that write or prepare it.
    pub(crate) undo_scope: Option<UndoScope>,
    pub(crate) implementation: Implementation,
}

/// An input of a node.
#[derive(Debug, Clone)]
pub(crate) struct Edge {
    pub(crate) from: NodeId,
    pub(crate) distribution: Distribution,
    /// The operator input that receives the rows. The inputs of a union share one.
    pub(crate) index: usize,
}

/// How the rows of an input reach the subtasks of an operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Distribution {
    /// By a direct call, within one task.
    Chained,
    Forward,
    Rebalance,
    Broadcast,
    /// By the hash of these columns.
    Hash(Vec<usize>),
}

/// Whether and how an operator is [paced](streamkeeper_dataflow::processing::pacing).
#[derive(Debug, Clone, Default)]
pub(crate) struct Pacing {
    /// The operator's input queue, if it can have one.
    pub(crate) queue: Option<PacedOperator>,
    /// Whether it calls user code or an external system.
    pub(crate) may_be_slow: bool,
    /// Whether its results depend neither on the order nor on the subtask of its rows.
    pub(crate) is_order_insensitive: bool,
    pub(crate) reads_config: bool,
}

/// Describes the checkpointed state of an operator.
#[derive(Debug, Clone, Default)]
pub(crate) struct State {
    pub(crate) semantics: StateSemantics,
    /// The semantic ids of other state that the operator can migrate, such as rows with fewer columns.
    pub(crate) migrates_from: Option<BTreeSet<String>>,
    /// Set if the operator must see its whole input changelog.
    pub(crate) consumer: Option<ChangelogConsumer>,
    /// The id of the only sink that the state serves.
    pub(crate) sink: Option<String>,
}

impl From<StateSemantics> for State {
    fn from(semantics: StateSemantics) -> Self {
        Self { semantics, ..Self::default() }
    }
}

/// The options of an operator's state that follow from the plan version and the upstream operators.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StateOptions {
    pub(crate) ttl: TtlOptions,
}

/// How a join spreads its stored rows over its subtasks.
pub(crate) enum JoinLayout {
    /// Both inputs are stored by their keys.
    Keyed { stored_keys: Arc<StoredKeys>, has_computed_keys: bool },
    /// The build input is stored, and read first.
    Hash(BuildSide),
}

/// What runs a node.
pub(crate) enum Implementation {
    Source(SourceSpec),
    /// The output of a vertex that the graph already has.
    Existing(Port<RecordBatch>),
    Operator(SqlOperatorFactory),
    /// Runs other nodes, which precede it in its task.
    Expand(ExpandSpec),
    /// A connector's sink or writer, which has to bound its own buffers.
    Connector(OperatorNode<RecordBatch, RecordBatch>),
}

/// The branches of an [`Expand`](streamkeeper_sql_operators::expand::Expand), and their common output.
pub(crate) struct ExpandSpec {
    /// The nodes of each branch, in order. The first nodes have the same input.
    pub(crate) branches: Vec<Vec<NodeId>>,
    pub(crate) output: Vec<Field>,
    pub(crate) is_changelog: bool,
}

/// A source, and what the plan asks of it.
pub(crate) struct SourceSpec {
    pub(crate) source: Arc<dyn Source<RecordBatch>>,
    pub(crate) watermarks: Option<Arc<dyn WatermarkStrategy<RecordBatch>>>,
    /// The rows and nested fields that the job needs. The source may emit more.
    pub(crate) pushdown: Option<Pushdown>,
    pub(crate) limit: Option<u64>,
    pub(crate) index: Option<IndexUse>,
}

/// The index through which a source reads a table.
pub(crate) struct IndexUse {
    /// The canonical text of the table reference, which identifies the scan in the logical plan.
    pub(crate) table: String,
    pub(crate) name: String,
    /// The number of matching rows after which the read ends.
    pub(crate) limit: Option<u64>,
}

impl SourceSpec {
    pub(crate) fn new(source: Arc<dyn Source<RecordBatch>>) -> Self {
        Self { source, watermarks: None, pushdown: None, limit: None, index: None }
    }
}

/// Creates the operator instance of one subtask.
pub(crate) type SqlOperatorFactory = Arc<dyn Fn(OperatorSettings) -> Box<dyn SqlOperator> + Send + Sync>;

/// The properties of the finished plan with which an operator is created.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OperatorSettings {
    /// The node's [`PhysicalNode::ttls`].
    pub(crate) ttls: [Duration; 2],
    /// The node's [`PhysicalNode::undo_scope`], if the job takes periodic checkpoints.
    pub(crate) undo_scope: Option<UndoScope>,
    /// Whether any sink makes changes visible that a restore does not revert.
    pub(crate) has_early_writes: bool,
}

impl OperatorSettings {
    /// The state TTL of an operator that has one for all inputs.
    pub(crate) fn ttl(self) -> Duration {
        debug_assert_eq!(self.ttls[0], self.ttls[1]);
        self.ttls[0]
    }
}

impl PhysicalNode {
    pub(crate) fn new(kind: OperatorKind, uid: String, implementation: Implementation) -> Self {
        Self {
            kind,
            uid,
            name: kind.name().to_owned(),
            description: None,
            inputs: Vec::new(),
            columns: Vec::new(),
            changelog_mode: ChangelogMode::INSERT_ONLY,
            lateness: kind.traits().lateness,
            pacing: Pacing::default(),
            state: None,
            canonical_state: None,
            ttls: [Duration::ZERO; 2],
            state_options: None,
            error_timeout: None,
            inexact_columns: Vec::new(),
            bad_row_policy: None,
            result_screen: None,
            input_screens: Vec::new(),
            source_table: None,
            join: None,
            undo_scope: None,
            implementation,
        }
    }

    pub(crate) fn operator(
        kind: OperatorKind,
        uid: String,
        make: impl Fn(OperatorSettings) -> Box<dyn SqlOperator> + Send + Sync + 'static,
    ) -> Self {
        Self::new(kind, uid, Implementation::Operator(Arc::new(make)))
    }

    pub(crate) fn connector(kind: OperatorKind, operator: OperatorNode<RecordBatch, RecordBatch>) -> Self {
        let name = operator.name.clone();
        Self { name, ..Self::new(kind, operator.uid.clone(), Implementation::Connector(operator)) }
    }

    /// Takes the description, columns and changelog mode of the logical node that this one computes.
    pub(crate) fn computing(mut self, plan: &Plan) -> Self {
        self.columns = plan.schema.iter().map(|column| column.name.clone()).collect();
        self.changelog_mode = ChangelogMode::of(plan, true);
        self.description = Some(describe(plan));
        self
    }

    /// Replaces the attributes of the description.
    pub(crate) fn described(mut self, attributes: &str) -> Self {
        self.description = Some(format!("{}({attributes})", self.kind.name()));
        self
    }

    pub(crate) fn with_state(mut self, state: impl Into<State>) -> Self {
        self.state = Some(state.into());
        self
    }

    pub(crate) fn with_ttl(mut self, ttl: Duration) -> Self {
        self.ttls = [ttl; 2];
        self
    }

    pub(crate) fn emitting(mut self, mode: ChangelogMode) -> Self {
        self.changelog_mode = mode;
        self
    }

    pub(crate) fn source(&self) -> Option<&SourceSpec> {
        match &self.implementation {
            Implementation::Source(source) => Some(source),
            _ => None,
        }
    }

    /// The branches that the node runs. Empty unless it is an Expand.
    pub(crate) fn branches(&self) -> &[Vec<NodeId>] {
        match &self.implementation {
            Implementation::Expand(spec) => &spec.branches,
            _ => &[],
        }
    }

    /// Whether this is a sink that commits at checkpoints.
    pub(crate) fn has_committer(&self) -> bool {
        matches!(&self.implementation, Implementation::Connector(operator) if operator.committer.is_some())
    }
}
