//! Connects nodes: by a chain where possible, and otherwise by an exchange between two tasks.

use streamkeeper_sql_expr::spec::JoinSide;
use streamkeeper_sql_planner::plan::Plan;
use streamkeeper_sql_planner::plan::changelog::is_changelog;

use super::Lowering;
use super::partitioning::Partitioning;
use crate::physical::dag::Task;
use crate::physical::distribution::distribution;
use crate::physical::node::{Distribution, Edge, Implementation, NodeId, PhysicalNode};

/// The output of a node, to which further operators can be connected.
#[derive(Clone)]
pub(super) struct Stream {
    pub(super) last: NodeId,
    /// The nodes of the task that ends in `last`. Empty once that task is closed.
    pub(super) open_chain: Vec<NodeId>,
    pub(super) parallelism: usize,
    /// The uid from which downstream operators derive theirs. It is usually that of the last node.
    pub(super) uid: String,
    /// `None` if it is unknown. Appending an operator clears it, unless that is known to keep it.
    pub(super) partitioning: Option<Partitioning>,
}

/// Hash partitioning by these columns. With no columns, all rows go to one subtask.
#[derive(Debug, Clone)]
pub(super) struct HashPartitioning(pub(super) Vec<usize>);

impl Lowering<'_> {
    /// Adds a source.
    pub(super) fn start(&mut self, node: PhysicalNode, parallelism: usize) -> Stream {
        let is_in_graph = matches!(node.implementation, Implementation::Existing(_));
        let mut stream = self.start_task(Vec::new(), node, parallelism);
        if is_in_graph {
            stream.open_chain.clear();
        }
        stream
    }

    pub(super) fn start_task(&mut self, inputs: Vec<Edge>, node: PhysicalNode, parallelism: usize) -> Stream {
        let uid = node.uid.clone();
        let last = self.plan.add(node, inputs);
        Stream { last, open_chain: vec![last], parallelism, uid, partitioning: None }
    }

    /// Appends an operator with the same parallelism. It starts a new task if the stream's task is closed.
    pub(super) fn chain(&mut self, mut stream: Stream, node: PhysicalNode) -> Stream {
        let distribution =
            if stream.open_chain.is_empty() { Distribution::Forward } else { Distribution::Chained };
        stream.uid.clone_from(&node.uid);
        stream.last = self.plan.add(node, vec![Edge { from: stream.last, distribution, index: 0 }]);
        stream.open_chain.push(stream.last);
        stream.partitioning = None;
        stream
    }

    /// Like [`Self::chain`], for an operator that leaves the columns of the stream's key unchanged and in place.
    pub(super) fn chain_keeping_key(&mut self, stream: Stream, node: PhysicalNode) -> Stream {
        Stream { partitioning: stream.partitioning.clone(), ..self.chain(stream, node) }
    }

    /// Ends the stream's task, so that no further operator is chained to it.
    pub(super) fn close(&mut self, mut stream: Stream) -> Stream {
        let nodes = std::mem::take(&mut stream.open_chain);
        if !nodes.is_empty() {
            self.plan.tasks.push(Task { nodes, parallelism: stream.parallelism, reads_in_order: false });
        }
        stream
    }

    fn exchange(&mut self, stream: Stream, distribution: Distribution, index: usize) -> Edge {
        Edge { from: self.close(stream).last, distribution, index }
    }

    /// Connects the operator of `plan` to its inputs, with the partitioning that it requires.
    pub(super) fn distribute(&mut self, plan: &Plan, inputs: Vec<Stream>, node: PhysicalNode) -> Stream {
        match distribution(plan) {
            Some(keys) => {
                let inputs = inputs.into_iter().zip(keys.into_iter().map(HashPartitioning)).collect();
                Stream { partitioning: Partitioning::of_output(plan), ..self.connect(inputs, node) }
            }
            None => self.merge(inputs, node, is_changelog(plan)),
        }
    }

    /// Connects an operator whose state is keyed by `key`, and whose output has the columns of its input.
    pub(super) fn connect_keyed(&mut self, stream: Stream, key: Vec<usize>, node: PhysicalNode) -> Stream {
        let partitioning = Partitioning::by(&key);
        Stream { partitioning, ..self.connect(vec![(stream, HashPartitioning(key))], node) }
    }

    /// Connects an operator to its inputs, each hash-partitioned by its keys.
    pub(super) fn connect(
        &mut self,
        mut inputs: Vec<(Stream, HashPartitioning)>,
        node: PhysicalNode,
    ) -> Stream {
        let is_single_subtask = inputs.iter().any(|(_, HashPartitioning(keys))| keys.is_empty());
        let parallelism = if is_single_subtask { 1 } else { self.config.parallelism };
        if let [(stream, HashPartitioning(keys))] = &inputs[..]
            && ((parallelism == 1 && stream.parallelism == 1) || self.can_chain_keyed(stream, keys, &node))
        {
            return self.chain(inputs.remove(0).0, node);
        }

        let mut edges = Vec::new();
        for (index, (stream, HashPartitioning(keys))) in inputs.into_iter().enumerate() {
            let distribution = if parallelism > 1 { Distribution::Hash(keys) } else { unkeyed(&stream, 1) };
            edges.push(self.exchange(stream, distribution, index));
        }
        self.start_task(edges, node, parallelism)
    }

    /// Sends all rows to a single subtask. The operator starts a new task, so it can apply backpressure.
    pub(super) fn gather(&mut self, stream: Stream, node: PhysicalNode) -> Stream {
        let distribution = unkeyed(&stream, 1);
        let edge = self.exchange(stream, distribution, 0);
        self.start_task(vec![edge], node, 1)
    }

    /// Merges all inputs into one operator, in arrival order. `is_changelog_input` is set if the inputs are
    /// changelogs. The output of a subtask is then not spread over several subtasks, so that each retraction
    /// stays in order with its row.
    pub(super) fn merge(
        &mut self,
        mut inputs: Vec<Stream>,
        node: PhysicalNode,
        is_changelog_input: bool,
    ) -> Stream {
        if inputs.len() == 1 {
            return self.chain(inputs.remove(0), node);
        }

        let parallelism = match inputs.iter().map(|stream| stream.parallelism).min() {
            Some(parallelism) if is_changelog_input => parallelism,
            _ => self.config.parallelism,
        };
        let mut edges = Vec::new();
        for stream in inputs {
            let distribution = unkeyed(&stream, parallelism);
            edges.push(self.exchange(stream, distribution, 0));
        }
        self.start_task(edges, node, parallelism)
    }

    /// Connects a broadcast join: each subtask of the probe input feeds one join subtask, which also receives
    /// all build rows.
    pub(super) fn broadcast(
        &mut self,
        [left, right]: [Stream; 2],
        build: JoinSide,
        node: PhysicalNode,
    ) -> Stream {
        let (parallelism, of_left, of_right) = match build {
            JoinSide::Left => (right.parallelism, Distribution::Broadcast, Distribution::Forward),
            JoinSide::Right => (left.parallelism, Distribution::Forward, Distribution::Broadcast),
        };
        let edges = vec![self.exchange(left, of_left, 0), self.exchange(right, of_right, 1)];
        self.start_task(edges, node, parallelism)
    }
}

/// The distribution of a stream to an operator that may get any row in any subtask.
fn unkeyed(stream: &Stream, parallelism: usize) -> Distribution {
    if stream.parallelism == parallelism { Distribution::Forward } else { Distribution::Rebalance }
}
