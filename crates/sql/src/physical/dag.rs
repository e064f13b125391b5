//! The physical plan of a statement: a DAG of operators, grouped into tasks.
//!
//! Invariants: each node and each task follows its inputs. The order of the tasks is that of the graph's
//! vertices, which is part of its fingerprint, so it must not change for a released plan version.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use streamkeeper_connector_api::table::TableDescriptor;
use streamkeeper_dataflow::api::results::Results;
use streamkeeper_dataflow::api::shared_source::SharedSource;
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::graph::serving::RegisterStandby;
use streamkeeper_dataflow::processing::pacing::PacingSettings;
use streamkeeper_dataflow::snapshot::plan::{ChangelogConsumer, PlanInfo};
use streamkeeper_sql_operators::materialized_table::FollowedTables;
use streamkeeper_sql_planner::plan::changelog::ChangelogMode;

use super::kind::{OperatorKind, RowKinds, StateKind};
use super::latency::AllowedDelays;
use super::node::{Edge, NodeId, PhysicalNode};

/// Everything that the planner has decided about the job of a statement.
#[derive(Default)]
pub(crate) struct PhysicalPlan {
    pub(crate) nodes: Vec<PhysicalNode>,
    pub(crate) tasks: Vec<Task>,
    /// The readers that have a task of their own. Their vertices precede those of `tasks`.
    pub(crate) readers: Vec<ReaderTask>,
    /// The last node of each sink's pipeline, in statement order.
    pub(crate) outputs: Vec<Output>,
    /// The sink of the dead-letter table. Its task is the last, and its inputs are side outputs instead of edges.
    pub(crate) dead_letter_sink: Option<NodeId>,
    /// The plan record, the sinks and the risks. The nodes describe the state.
    pub(crate) info: PlanInfo,
    /// The live configuration documents that the job reads.
    pub(crate) config_documents: BTreeSet<String>,
    /// The digests of the tables that are unbounded, or not known to be bounded.
    pub(crate) unbounded_tables: BTreeSet<String>,
    /// The scanned tables of built-in connectors, with the options that their sources get.
    pub(crate) sources: Vec<TableDescriptor>,
    /// The tables that are read from shared readers, narrowed to the needed columns, by the key of their database.
    pub(crate) subscriptions: BTreeMap<String, Vec<TableDescriptor>>,
    /// The rows of a query, if a client fetches them.
    pub(crate) results: Option<Results>,
    /// Whether the job keeps running after its input ends, to serve a table.
    pub(crate) serves_table: bool,
    /// The materialized tables that the job reads as changelogs, if there are any.
    pub(crate) followed_tables: Option<Arc<FollowedTables>>,
    /// Registers the standby shards of the job's materialized table.
    pub(crate) register_standby: Option<RegisterStandby>,
    pub(crate) has_periodic_checkpoints: bool,
    /// Whether any sink makes changes visible that a restore does not revert.
    pub(crate) has_early_writes: bool,
    pub(crate) delays: AllowedDelays,
    /// The pacing options. `None` if the job is never paced.
    pub(crate) pacing: Option<PacingSettings>,
    /// Whether each checkpoint must reflect all input before its barrier.
    pub(crate) requires_alignment: bool,
    /// Whether aligned checkpoints would keep a transaction buffer free of state.
    pub(crate) prefers_alignment: bool,
    /// Whether sinks wait for transaction boundaries that pass a slow operator.
    pub(crate) cuts_frequently: bool,
}

/// The reader of a database, which sends each table's rows to the table's source node.
pub(crate) struct ReaderTask {
    pub(crate) uid: String,
    pub(crate) name: String,
    pub(crate) source: Arc<dyn SharedSource>,
    /// The source node of each table.
    pub(crate) scans: Vec<NodeId>,
    /// Whether the job's materialized table must learn which barriers fall within a snapshot or transaction.
    pub(crate) marks_torn_barriers: bool,
}

/// A chain of operators that becomes one vertex of the job graph.
pub(crate) struct Task {
    /// The operators, each of which is chained to the previous one. There is at least one. A task that copies
    /// several tables has one such chain after the other. So do the branches of an Expand, which start its task.
    pub(crate) nodes: Vec<NodeId>,
    pub(crate) parallelism: usize,
    /// Whether the task reads its inputs in event-time order.
    pub(crate) reads_in_order: bool,
}

/// The end of a sink's pipeline.
pub(crate) struct Output {
    pub(crate) node: NodeId,
    /// The uid from which a program derives those of the stream's consumers.
    pub(crate) uid: String,
}

impl PhysicalPlan {
    /// The followed table of a job that only filters and projects it. Direct calls pass each of its rows to the sink,
    /// so the output is complete whenever the source is between two versions.
    pub(crate) fn resumable_input(&self) -> Option<Arc<FollowedTables>> {
        use OperatorKind::{Calc, Changes, DropWatermarkColumn, Project, Sink, Source};

        let is_direct = |node: &PhysicalNode| {
            matches!(node.kind, Source | Changes | Calc | Project | DropWatermarkColumn | Sink)
                && !node.pacing.may_be_slow
                && !node.pacing.reads_config
        };
        let is_one_chain = self.tasks.len() == 1 && self.nodes.iter().all(is_direct);
        if is_one_chain { self.followed_tables.clone() } else { None }
    }

    /// Adds a node, and completes the properties that it takes from its inputs.
    pub(crate) fn add(&mut self, mut node: PhysicalNode, inputs: Vec<Edge>) -> NodeId {
        let traits = node.kind.traits();
        if traits.row_kinds == RowKinds::Forwarded {
            let modes = inputs.iter().map(|edge| self.nodes[edge.from].changelog_mode);
            node.changelog_mode = modes.fold(ChangelogMode::INSERT_ONLY, ChangelogMode::union);
        }
        if node.columns.is_empty()
            && let Some(first) = inputs.first()
        {
            node.columns.clone_from(&self.nodes[first.from].columns);
        }
        if traits.state == StateKind::Retractions
            && let Some(state) = &mut node.state
        {
            state.consumer = Some(ChangelogConsumer::Implicit);
        }

        node.inputs = inputs;
        self.nodes.push(node);
        self.nodes.len() - 1
    }

    /// The number of edges that leave each node. The branches of an Expand share one.
    pub(crate) fn consumer_counts(&self) -> Vec<usize> {
        let mut counts = vec![0; self.nodes.len()];
        for edge in self.nodes.iter().flat_map(|node| &node.inputs) {
            counts[edge.from] += 1;
        }
        for branch in self.nodes.iter().flat_map(|node| node.branches().iter().skip(1)) {
            counts[self.nodes[branch[0]].inputs[0].from] -= 1;
        }
        counts
    }

    /// Whether output stays invisible without checkpoints, once this plan is part of `graph`.
    pub(crate) fn needs_checkpoints(&self, graph: &JobGraph) -> bool {
        let commits = graph.has_committers() || self.nodes.iter().any(PhysicalNode::has_committer);
        let mut sources = self.nodes.iter().filter_map(PhysicalNode::source);
        let is_unbounded = graph.vertices.iter().any(|vertex| vertex.unbounded)
            || sources.any(|spec| !spec.source.is_bounded());
        commits && is_unbounded
    }
}
