//! Adds a physical plan to a job graph. Nothing is decided here.
//!
//! Invariants: every SQL operator runs inside [`AccountedOperator`], which charges its memory. Every operator
//! that checkpoints state declares its semantics.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::api::node::OperatorNode;
use streamkeeper_dataflow::api::operator::OperatorFactory;
use streamkeeper_dataflow::base::ids::VertexId;
use streamkeeper_dataflow::graph::serving::ServedTable;
use streamkeeper_dataflow::graph::shared_source::ScanChain;
use streamkeeper_dataflow::graph::{Input, JobGraph, Port};
use streamkeeper_dataflow::task::table_router::{SharedTable, TableRouter};
use streamkeeper_dataflow::transport::exchange::Exchange;
use streamkeeper_queryable::versions::report_progress;
use streamkeeper_sql_expr::spec::JoinSide;
use streamkeeper_sql_operators::account::{AccountedOperator, Footprint};
use streamkeeper_sql_operators::expand::{Branch, Expand};
use streamkeeper_sql_operators::join::hash::BUILD_STATE;
use streamkeeper_sql_operators::keyed::legacy::EditedKeys;
use streamkeeper_sql_operators::keys::HashKeys;
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_planner::plan::changelog::ChangelogMode;
use streamkeeper_sql_planner::plan::legacy::PlanChange;

use super::dag::{PhysicalPlan, Task};
use super::kind::{OperatorKind, StateKind};
use super::meaning::truncate_description;
use super::named_keys::NamedKeys;
use super::node::{
    Distribution, ExpandSpec, Implementation, JoinLayout, NodeId, OperatorSettings, PhysicalNode, SourceSpec,
    SqlOperatorFactory,
};

/// A table of a reader that is in the graph.
struct SharedScan {
    reader: Port<RecordBatch>,
    router: Arc<TableRouter>,
    table: usize,
}

impl PhysicalPlan {
    /// Adds the plan to the graph for which it was lowered. Returns the port of each [output](Self::outputs).
    ///
    /// # Errors
    /// When the resulting graph is invalid. It must then be discarded.
    pub(crate) fn instantiate(&self, graph: &mut JobGraph) -> Result<Vec<Port<RecordBatch>>, SqlError> {
        let mut ports = HashMap::new();
        for (id, node) in self.nodes.iter().enumerate() {
            if let Implementation::Existing(port) = node.implementation {
                ports.insert(id, port);
            }
        }

        let scans = self.add_readers(graph);
        let mut first_inputs = Vec::new();
        let mut dead_letters = Vec::new();
        for task in &self.tasks {
            let port = if scans.contains_key(&task.nodes[0]) {
                self.add_scans(task, &scans, graph)
            } else {
                self.add_vertex(task, &ports, &dead_letters, graph)
            };
            self.route_transaction_markers(task, port.vertex(), &scans, graph);

            let nodes = task.nodes.iter().map(|id| &self.nodes[*id]);
            let policies = nodes.filter_map(|node| Some((node.uid.clone(), node.bad_row_policy.clone()?)));
            dead_letters.extend(graph.set_bad_row_policies(port.vertex(), policies.collect()));
            ports.extend(task.nodes.iter().map(|id| (*id, port)));
            graph.vertices[port.vertex()].reads_in_order = task.reads_in_order;
            graph.vertices[port.vertex()].tolerated_delay = self.tolerated_delay(task);

            let mut nodes = task.nodes.iter().map(|id| &self.nodes[*id]);
            let table = nodes.find(|node| node.kind == OperatorKind::MaterializedTable);
            graph.vertices[port.vertex()].serves_checkpoints = table.is_some();
            if let Some((table, register_standby)) = table.zip(self.register_standby.clone()) {
                graph.served_table =
                    Some(ServedTable { vertex: port.vertex(), uid: table.uid.clone(), register_standby });
            }

            let Some(join) = &self.nodes[task.nodes[0]].join else { continue };
            share_join_state(join, port.vertex(), graph);
            if let JoinLayout::Hash(build) = join {
                first_inputs.push((port.vertex(), usize::from(build.side == JoinSide::Right)));
            }
        }
        graph.read_inputs_first(&first_inputs);
        if self.cuts_frequently {
            graph.cut_frequently();
        }

        self.describe_operators(graph);
        self.describe_pacing(graph);
        graph.stays |= self.serves_table;
        graph.on_progress = Some(report_progress);
        if self.results.is_some() {
            graph.results.clone_from(&self.results);
        }

        graph.validate().map_err(|error| SqlError::new(ErrorKind::Validation, error.to_string()))?;
        Ok(self.outputs.iter().map(|output| ports[&output.node]).collect())
    }

    /// Sends the readers' transaction markers to the vertex of `task`, if it needs them.
    fn route_transaction_markers(
        &self,
        task: &Task,
        vertex: VertexId,
        scans: &HashMap<NodeId, SharedScan>,
        graph: &mut JobGraph,
    ) {
        let has = |kind| task.nodes.iter().any(|id| self.nodes[*id].kind == kind);
        let readers = self.readers.iter().filter(|reader| {
            has(OperatorKind::TransactionBuffer)
                || (reader.marks_torn_barriers && has(OperatorKind::MaterializedTable))
        });
        let readers = Vec::from_iter(readers.map(|reader| scans[&reader.scans[0]].reader.vertex()));
        if !readers.is_empty() {
            graph.align_transactions(&readers, vertex);
        }
    }

    /// Adds the vertices of the shared readers. Returns their tables by source node.
    fn add_readers(&self, graph: &mut JobGraph) -> HashMap<NodeId, SharedScan> {
        let mut heads = vec![0; self.nodes.len()];
        for task in &self.tasks {
            task.nodes.iter().for_each(|id| heads[*id] = task.nodes[0]);
        }

        let mut scans = HashMap::new();
        for reader in &self.readers {
            let tables = reader.scans.iter().map(|&id| SharedTable {
                uid: self.nodes[id].uid.clone(),
                task_uid: self.nodes[heads[id]].uid.clone(),
                watermarks: self.nodes[id].source().and_then(|source| source.watermarks.clone()),
            });
            let router = Arc::new(TableRouter::new(Arc::clone(&reader.source), tables.collect()));
            let port = graph.add_source::<RecordBatch>(
                &reader.name,
                &reader.uid,
                1,
                router.clone(),
                None,
                Vec::new(),
            );
            for (table, id) in reader.scans.iter().enumerate() {
                scans.insert(*id, SharedScan { reader: port, router: Arc::clone(&router), table });
            }
        }
        scans
    }

    fn add_scans(
        &self,
        task: &Task,
        scans: &HashMap<NodeId, SharedScan>,
        graph: &mut JobGraph,
    ) -> Port<RecordBatch> {
        let mut chains = Vec::new();
        for nodes in task.nodes.chunk_by(|_, next| !scans.contains_key(next)) {
            chains.push(ScanChain {
                table: scans[&nodes[0]].table,
                name: self.nodes[nodes[0]].name.clone(),
                operators: nodes[1..].iter().map(|id| self.operator(&self.nodes[*id])).collect(),
            });
        }

        let further_tables = chains.len() - 1;
        let SharedScan { reader, router, .. } = &scans[&task.nodes[0]];
        let port = graph.add_table_scans(*reader, router, chains);
        if further_tables > 0 {
            // A checkpoint repeats the task's name for each operator, so it must not list them all.
            let first = self.nodes[task.nodes[0]].source_table.as_deref().unwrap_or_default();
            graph.vertices[port.vertex()].name = format!("Copies of {first} and {further_tables} more");
        }
        port
    }

    fn add_vertex(
        &self,
        task: &Task,
        ports: &HashMap<NodeId, Port<RecordBatch>>,
        dead_letters: &[Port<RecordBatch>],
        graph: &mut JobGraph,
    ) -> Port<RecordBatch> {
        // An Expand runs the nodes before it, and takes the input of the first.
        let expand = task.nodes.iter().position(|id| self.nodes[*id].kind == OperatorKind::Expand);
        let operators = &task.nodes[expand.unwrap_or(0)..];
        let head = &self.nodes[operators[0]];
        let rest = operators[1..].iter().map(|id| self.operator(&self.nodes[*id])).collect();
        if let Some(SourceSpec { source, watermarks, .. }) = head.source() {
            return graph.add_source(
                &head.name,
                &head.uid,
                task.parallelism,
                source.clone(),
                watermarks.clone(),
                rest,
            );
        }

        if head.kind == OperatorKind::DeadLetters {
            let inputs =
                dead_letters.iter().map(|&from| Input { from, exchange: Exchange::Rebalance, index: 0 });
            return graph.add_operator(task.parallelism, inputs.collect(), self.operator(head), rest);
        }

        // The inputs of a union that share a task have one edge, from the last of them.
        let ends_task = |id: NodeId| {
            let node = &self.nodes[id];
            matches!(node.implementation, Implementation::Existing(_))
                || graph.vertices[ports[&id].vertex()].chain.last().is_some_and(|last| last.uid == node.uid)
        };
        let edges = &self.nodes[task.nodes[0]].inputs;
        let inputs = edges.iter().filter(|edge| ends_task(edge.from)).map(|edge| Input {
            from: ports[&edge.from],
            exchange: exchange(&edge.distribution),
            index: edge.index,
        });
        let inputs = inputs.collect();
        graph.add_operator(task.parallelism, inputs, self.operator(head), rest)
    }

    fn operator(&self, node: &PhysicalNode) -> OperatorNode<RecordBatch, RecordBatch> {
        let make = match &node.implementation {
            Implementation::Operator(make) => Arc::clone(make),
            Implementation::Expand(spec) => self.expand_factory(spec),
            Implementation::Connector(operator) => return operator.clone(),
            Implementation::Source(_) | Implementation::Existing(_) => unreachable!("a source has no input"),
        };
        let settings = OperatorSettings {
            ttls: node.ttls,
            undo_scope: if self.has_periodic_checkpoints { node.undo_scope } else { None },
            has_early_writes: self.has_early_writes,
        };
        debug_assert!(
            node.state.is_some()
                || node.kind.traits().state == StateKind::Transient
                || matches!(make(settings).footprint(), Footprint::Stateless),
            "operator {} would lose its state when a table option changes: declare its StateSemantics",
            node.name
        );

        let state_options = node.state_options;
        let result_screen = node.result_screen.clone();
        let input_screens = node.input_screens.clone();
        let gather_limits = self.gather_limits(node);
        let factory: OperatorFactory<RecordBatch, RecordBatch> = Arc::new(move || {
            let mut operator = make(settings);
            if let Some(options) = state_options {
                operator.set_ttl_options(options.ttl);
            }
            let operator = AccountedOperator::new(operator).with_input_screens(input_screens.clone());
            Box::new(operator.with_result_screen(result_screen.clone()).with_gathered_input(gather_limits))
        });
        let parts = node.branches().iter().flatten().map(|id| self.nodes[*id].uid.clone()).collect();
        OperatorNode { parts, ..OperatorNode::new(&node.uid, &node.name, factory) }
    }

    fn expand_factory(&self, spec: &ExpandSpec) -> SqlOperatorFactory {
        let operators = |ids: &Vec<NodeId>| ids.iter().map(|id| self.operator(&self.nodes[*id])).collect();
        let branches: Arc<[Branch]> = spec.branches.iter().map(operators).collect();
        let (output, is_changelog) = (spec.output.clone(), spec.is_changelog);
        Arc::new(move |_| Box::new(Expand::new(Arc::clone(&branches), &output, is_changelog)))
    }

    /// The nodes that this plan adds to the graph.
    fn new_nodes(&self) -> impl Iterator<Item = &PhysicalNode> {
        self.tasks.iter().flat_map(|task| &task.nodes).map(|id| &self.nodes[*id])
    }

    /// Stores what the web UI and a restore must know. A graph with several statements has the oldest of their
    /// plan versions.
    fn describe_operators(&self, graph: &mut JobGraph) {
        let mut info = graph.plan_info().cloned().unwrap_or_default();
        if self.info.record.version <= info.record.version {
            info.record.version = self.info.record.version;
            info.withheld_features.clone_from(&self.info.withheld_features);
            info.missing_corrections.clone_from(&self.info.missing_corrections);
        }
        info.record.decisions.extend(self.info.record.decisions.clone());
        info.has_unprotected_sink |= self.info.has_unprotected_sink;
        info.lossy_construct = info.lossy_construct.or_else(|| self.info.lossy_construct.clone());
        info.loss_causes.extend(self.info.loss_causes.clone());
        info.sinks.extend(self.info.sinks.clone());
        info.results.extend(self.info.results.clone());
        info.tables.clone_from(&self.info.tables);
        info.probes.0.extend(self.info.probes.0.clone());
        info.backfill_operators.extend(self.info.backfill_operators.clone());
        info.backfill_stages.extend(self.info.backfill_stages.clone());
        info.audits.0.extend(self.info.audits.0.clone());
        info.source_tables.extend(self.info.source_tables.clone());
        info.replacing_sources.extend(self.info.replacing_sources.clone());
        info.has_cdc_source |= self.info.has_cdc_source;
        info.converts_database_values |= self.info.converts_database_values;
        // A reader stores its progress with its tables. Its own state serves no sink, so a restore may drop it.
        info.sink_state.extend(self.readers.iter().map(|reader| (reader.uid.clone(), String::new())));

        for node in self.new_nodes() {
            let uid = &node.uid;
            if let Some(description) = &node.description {
                graph.descriptions.insert(uid.clone(), truncate_description(description.clone()));
            }

            if node.changelog_mode == ChangelogMode::INSERT_ONLY {
                info.insert_only_operators.insert(uid.clone());
            }

            let Some(state) = node.state.clone() else { continue };
            graph.meanings.insert(uid.clone(), state.semantics);
            info.canonical_states.extend(node.canonical_state.clone().map(|state| (uid.clone(), state)));
            info.migrates_from.extend(state.migrates_from.map(|ids| (uid.clone(), ids)));
            info.changelog_consumers.extend(state.consumer.map(|consumer| (uid.clone(), consumer)));
            info.sink_state.extend(state.sink.map(|sink| (uid.clone(), sink)));
        }
        graph.set_plan_info(info);
    }

    fn describe_pacing(&self, graph: &mut JobGraph) {
        let Some(settings) = self.pacing else { return };
        let mut plan = graph.pacing().cloned().unwrap_or_default();
        plan.settings = settings;
        // A slow operator can take longer for one transaction than a checkpoint may wait.
        plan.requires_alignment |=
            self.requires_alignment || (self.prefers_alignment && !self.cuts_frequently);

        for PhysicalNode { uid, pacing, .. } in self.new_nodes() {
            plan.planned.insert(uid.clone());
            plan.may_be_slow |= pacing.may_be_slow;
            plan.config_readers += usize::from(pacing.reads_config);
            if pacing.is_order_insensitive {
                plan.order_insensitive.insert(uid.clone());
            }
            if let Some(queue) = &pacing.queue {
                plan.operators.insert(uid.clone(), queue.clone());
            }
        }
        graph.set_pacing(plan);
    }
}

fn exchange(distribution: &Distribution) -> Exchange<RecordBatch> {
    match distribution {
        Distribution::Chained => unreachable!("the first operator of a task is not chained"),
        Distribution::Forward => Exchange::Forward,
        Distribution::Rebalance => Exchange::Rebalance,
        Distribution::Broadcast => Exchange::Broadcast,
        Distribution::Hash(keys) => Exchange::Hash(Arc::new(NamedKeys(HashKeys::new(keys.clone())))),
    }
}

/// Makes all subtasks of a join restore the state that is not stored by their keys.
fn share_join_state(join: &JoinLayout, vertex: VertexId, graph: &mut JobGraph) {
    match join {
        JoinLayout::Keyed { stored_keys, has_computed_keys } => {
            if *has_computed_keys {
                graph.set_plan_version(vertex, PlanChange::ComputedJoinKeys.since());
            }
            let keys = Arc::clone(stored_keys);
            graph.restore_in_all_subtasks(vertex, move |entry| keys.is_needed_by_all(entry));
        }
        JoinLayout::Hash(build) if build.is_broadcast => {
            graph.restore_in_all_subtasks(vertex, |entry| EditedKeys::state_of(&entry.name) == BUILD_STATE);
        }
        JoinLayout::Hash(_) => {}
    }
}
