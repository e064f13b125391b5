//! The job graph: tasks (chains of operators) and the exchanges between them.
//!
//! The graph holds factories, not instances, so any subset of its subtasks can be created at any time, in any
//! process. Types are erased here and nowhere else: within a vertex everything is typed, and [`Port`] carries
//! the type of a vertex's output, so that only inputs of that type can be connected to it.

mod bad_rows;
pub(crate) mod fence;
pub(crate) mod input_order;
pub mod latency;
pub mod pacing;
mod scaling;
pub mod serving;
pub mod shared_source;

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::sync::Arc;

use self::latency::LatencyBudget;
pub use self::scaling::Scaling;
use self::serving::{ProgressListener, ServedTable};
use crate::api::bad_rows::BadRowPolicy;
use crate::api::cleanup::Cleanup;
use crate::api::committer::Committer;
use crate::api::kafka_successor::KafkaSuccessor;
use crate::api::node::{OperatorNode, SourceNode};
use crate::api::results::Results;
use crate::api::source::{ReplayFn, Source, SplitEnumerator, WatermarkAlignment, WatermarkStrategy};
use crate::base::error::{Error, OperatorError, OperatorResult};
use crate::base::ids::VertexId;
use crate::data::batch::{Batch, Either};
use crate::data::key_group::MAX_MAX_PARALLELISM;
use crate::processing::output::{MakeSidePort, side_port};
use crate::processing::pacing::PacingPlan;
use crate::processing::pacing::queue::QueuedRows;
use crate::processing::pacing::replay::InputDecoder;
use crate::snapshot::entry::{StateEntry, StateSemantics};
use crate::snapshot::plan::{LAST_UNRECORDED_VERSION, PlanInfo};
use crate::snapshot::table_identity::KnownSinks;
use crate::spill::limits::StateLimits;
use crate::task;
use crate::task::inputs::{AnyInput, ConvertingReceiver, SamplingReceiver};
use crate::task::{BodyFactory, TaskFactory};
use crate::transport::channel::Receiver;
use crate::transport::exchange::{EdgeInput, Exchange, HASH_NAME, MakeEdge, connect};

/// The output of a vertex, or one of its side outputs, to connect inputs to.
pub struct Port<O> {
    vertex: VertexId,
    /// Index into [`Vertex::ports`].
    port: usize,
    output: PhantomData<fn() -> O>,
}

impl<O> Port<O> {
    /// The vertex that this port belongs to.
    pub fn vertex(&self) -> VertexId {
        self.vertex
    }
}

impl<O> Clone for Port<O> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<O> Copy for Port<O> {}

impl<O> std::fmt::Debug for Port<O> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "output {} of vertex {}", self.port, self.vertex)
    }
}

/// One input of a vertex. Several inputs may share an index: their rows mix (`UNION ALL`).
pub struct Input<I> {
    /// The upstream port that produces the rows.
    pub from: Port<I>,
    /// How the rows are partitioned.
    pub exchange: Exchange<I>,
    /// The index of the operator input that receives the rows.
    pub index: usize,
}

impl<X: Batch> Input<X> {
    /// Adapts this input to an operator that takes `I`, by applying `convert` to each batch.
    fn into_any_input<I: 'static>(self, convert: fn(X) -> I) -> AnyInput<I> {
        let exchange = self.exchange.clone();
        let keys = match &exchange {
            Exchange::Hash(keys) => Some(keys.clone()),
            _ => None,
        };
        AnyInput {
            from: (self.from.vertex, self.from.port),
            exchange: self.exchange.name(),
            index: self.index,
            decoder: InputDecoder::new(self.index, keys.clone(), convert),
            requires_alignment: matches!(exchange, Exchange::Broadcast | Exchange::Custom(_)),
            make_edge: Arc::new(move |setup| match &exchange {
                // Fall back to rebalancing if a rescale left the producer and consumer with different
                // parallelisms.
                Exchange::Forward if setup.producers.len() != setup.consumers.len() => {
                    connect(&Exchange::<X>::Rebalance, &setup)
                }
                exchange => connect(exchange, &setup),
            }),
            take_receivers: Arc::new(move |end, metrics| {
                let channels = end
                    .downcast::<EdgeInput<X>>()
                    .map_err(|_| OperatorError::fatal("type mismatch between an edge and its consumer"))?;
                let converted = channels.into_iter().map(|(producer, channel)| {
                    let channel = match &keys {
                        Some(keys) => SamplingReceiver::boxed(channel, keys.clone(), metrics.clone()),
                        None => channel,
                    };
                    (producer, Box::new(ConvertingReceiver(channel, convert)) as Box<dyn Receiver<I>>)
                });
                Ok(converted.collect())
            }),
        }
    }
}

/// An edge, with its types erased.
#[derive(Debug, Clone)]
pub struct Edge {
    /// The producing vertex.
    pub from: VertexId,
    /// The consuming vertex.
    pub to: VertexId,
    /// The partitioning, as returned by [`Exchange::name`].
    pub exchange: &'static str,
}

impl Edge {
    fn is_keyed(&self) -> bool {
        self.exchange == HASH_NAME
    }
}

/// An outgoing edge: its consumer, which of the consumer's inputs it is, and its channels.
#[derive(Clone)]
pub(crate) struct OutEdge {
    /// The edge's index in the graph. It is the same in every process that builds the graph.
    pub(crate) index: u32,
    pub(crate) to: VertexId,
    pub(crate) gate: usize,
    pub(crate) make_edge: MakeEdge,
}

/// One output of a vertex; the first is the main one, all others are side outputs.
#[derive(Clone, Default)]
pub(crate) struct VertexPort {
    /// `None` for the main output.
    pub(crate) side: Option<MakeSidePort>,
    /// The outgoing edges, which are added as consumers are connected.
    pub(crate) edges: Vec<OutEdge>,
}

/// Creates a source's split enumerator.
pub(crate) type EnumeratorFactory =
    Arc<dyn Fn(usize, Option<&[u8]>) -> OperatorResult<Box<dyn SplitEnumerator>> + Send + Sync>;

/// Calls [`Source::kafka_successor`].
pub(crate) type KafkaSuccessorFactory = Arc<dyn Fn() -> Option<Box<dyn KafkaSuccessor>> + Send + Sync>;

/// The uid and name of an operator in a chain. Fused operators count as one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChainedOperator {
    /// The operator's uid.
    pub uid: String,
    /// The operator's name.
    pub name: String,
}

/// A task of the graph: a chain of operators at one parallelism.
#[derive(Clone)]
pub struct Vertex {
    /// Uid of the first operator.
    pub uid: String,
    /// Names of its operators, joined by ` -> `.
    pub name: String,
    /// Number of subtasks.
    pub parallelism: usize,
    /// How the parallelism changes when the job is rescaled.
    pub scaling: Scaling,
    /// Uids of all its operators, in order.
    pub operators: Vec<String>,
    /// The chained operators, in the order in which they appear in `name`.
    pub chain: Vec<ChainedOperator>,
    /// Requests that channels are read in watermark order, so that lateness does not depend on the producers'
    /// speed.
    ///
    /// Inputs must be bounded. Upstream operators must forward each watermark at once, unless their inputs
    /// have no other consumer; otherwise tasks could deadlock. In a job with an idle timeout, the request
    /// applies only if all inputs are sources. It does not apply after a restore of input queues.
    pub reads_in_order: bool,
    /// The delay of its input that one of its operators tolerates, whatever follows.
    pub tolerated_delay: Option<LatencyBudget>,
    /// Whether readers see the vertex's rows only as of a checkpoint, although it has no committer.
    pub serves_checkpoints: bool,
    /// Whether all its rows leave through side outputs, as those of a shared source do.
    routes_tables: bool,
    /// How long its input may be delayed, given its own operators and all that follow.
    latency_budget: Option<LatencyBudget>,
    /// How long its input may be delayed under load, if it has no budget.
    longest_step: std::time::Duration,
    /// When the steps of the sources upstream reach the vertex.
    pub(crate) arrivals: Option<crate::base::tick::Arrivals>,
    /// The input that is read to its end before the others. See [`JobGraph::read_inputs_first`].
    pub(crate) first_input: Option<usize>,
    /// Whether the vertex emits or forwards transaction boundaries. See [`JobGraph::align_transactions`].
    pub(crate) aligns_transactions: bool,
    /// Whether a source emits few rows between two boundaries. See [`JobGraph::cut_frequently`].
    pub(crate) cuts_frequently: bool,
    /// Whether barriers overtake only the rows of one cut. See [`JobGraph::cut_frequently`].
    pub(crate) preserves_cuts: bool,
    pub(crate) body: BodyFactory,
    pub(crate) enumerator: Option<EnumeratorFactory>,
    /// The source's [`Source::replay`].
    pub(crate) replay: Option<ReplayFn>,
    pub(crate) kafka_successor: Option<KafkaSuccessorFactory>,
    /// Whether the vertex is an unbounded source.
    pub unbounded: bool,
    /// The watermark alignment settings of a source.
    pub(crate) alignment: Option<WatermarkAlignment>,
    /// Whether the vertex is a source with an idle timeout.
    can_idle: bool,
    pub(crate) committers: Vec<(String, Arc<dyn Committer>)>,
    /// These end the sessions of its sinks' replaced tasks.
    pub(crate) session_cleanups: Vec<Cleanup>,
    pub(crate) ports: Vec<VertexPort>,
    /// The index of the port for dead letters.
    pub(crate) dead_letter_port: Option<usize>,
    /// The policy of each operator that can meet bad rows, by uid.
    bad_row_policies: Vec<(String, BadRowPolicy)>,
    pub(crate) inputs: Vec<Edge>,
    /// Selects the state that every subtask restores. See [`JobGraph::restore_in_all_subtasks`].
    pub(crate) shared_state: Option<StateFilter>,
    /// The vertex's plan version. See [`JobGraph::set_plan_version`].
    plan_version: u32,
    /// How the graph was planned ([`JobGraph::plan_info`]). Set only on the first vertex.
    plan_info: Option<Arc<PlanInfo>>,
    /// The plan of which operators get their input in slices ([`JobGraph::pacing`]). Set only on the first
    /// vertex.
    pacing: Option<Arc<PacingPlan>>,
    /// The job's [`JobGraph::state_limits`]. Set only on the first vertex.
    state_limits: StateLimits,
    /// Resources that must live as long as the graph. See [`JobGraph::keep_alive`].
    resources: Vec<Arc<dyn Send + Sync>>,
}

/// Selects parts of a checkpoint.
pub(crate) type StateFilter = Arc<dyn Fn(&StateEntry) -> bool + Send + Sync>;

impl Vertex {
    pub(crate) fn new(uid: String, name: String, parallelism: usize) -> Self {
        Self {
            operators: vec![uid.clone()],
            chain: vec![ChainedOperator { uid: uid.clone(), name: name.clone() }],
            uid,
            name,
            parallelism,
            scaling: Scaling::default(),
            reads_in_order: false,
            tolerated_delay: None,
            serves_checkpoints: false,
            routes_tables: false,
            latency_budget: None,
            longest_step: std::time::Duration::ZERO,
            arrivals: None,
            first_input: None,
            aligns_transactions: false,
            cuts_frequently: false,
            preserves_cuts: false,
            body: Arc::new(|_, _| Err(OperatorError::fatal("a vertex has no body"))),
            enumerator: None,
            replay: None,
            kafka_successor: None,
            unbounded: false,
            alignment: None,
            committers: Vec::new(),
            session_cleanups: Vec::new(),
            ports: vec![VertexPort::default()],
            dead_letter_port: None,
            bad_row_policies: Vec::new(),
            inputs: Vec::new(),
            shared_state: None,
            plan_version: 1,
            plan_info: None,
            pacing: None,
            state_limits: StateLimits::default(),
            resources: Vec::new(),
            can_idle: false,
        }
    }

    /// Appends an operator to the chain.
    fn append<I, O>(&mut self, node: &OperatorNode<I, O>) {
        self.name.push_str(" -> ");
        self.name.push_str(&node.name);
        self.chain.push(ChainedOperator { uid: node.uid.clone(), name: node.name.clone() });
        self.operators.push(node.uid.clone());
        self.operators.extend(node.parts.iter().cloned());
        self.committers.extend(node.committer.clone().map(|committer| (node.uid.clone(), committer)));
        self.session_cleanups.extend(node.session_cleanup.clone());
    }

    /// The uids of an operator of its chain: its own, and those of operators that are fused into it.
    pub fn uids_of(&self, operator: usize) -> &[String] {
        self.chained_uids().get(operator).copied().unwrap_or_default()
    }

    /// The [uids](Self::uids_of) of each operator of its chain.
    pub fn chained_uids(&self) -> Vec<&[String]> {
        let end = self.operators.len();
        let mut uids = self.operators.iter().enumerate();
        let mut starts = Vec::new();
        for chained in &self.chain {
            starts.push(uids.find(|(_, uid)| **uid == chained.uid).map_or(end, |(start, _)| start));
        }
        starts.push(end);
        starts.windows(2).map(|bounds| &self.operators[bounds[0]..bounds[1]]).collect()
    }

    /// Whether the vertex starts with a source.
    pub fn is_source(&self) -> bool {
        self.enumerator.is_some()
    }

    /// Whether the vertex has no outgoing edges, other than for dead letters.
    pub fn is_sink(&self) -> bool {
        let mut ports = self.ports.iter().enumerate();
        ports.all(|(index, port)| port.edges.is_empty() || self.dead_letter_port == Some(index))
    }

    /// The incoming edges of the vertex.
    pub fn inputs(&self) -> &[Edge] {
        &self.inputs
    }
}

/// The graph of a job. Clones share its factories.
#[derive(Clone)]
pub struct JobGraph {
    /// All vertices; an edge's producer comes before its consumer.
    pub vertices: Vec<Vertex>,
    /// Number of key groups.
    pub max_parallelism: u16,
    /// The semantics of operators' state by uid, used to match state to an operator whose uid has changed.
    /// Operators with stable uids need no entry.
    pub meanings: BTreeMap<String, StateSemantics>,
    /// Human-readable operator descriptions by uid: keys, conditions and columns.
    pub descriptions: BTreeMap<String, String>,
    /// The rows of a query, if a client fetches them from one of the sinks.
    pub results: Option<Results>,
    /// Whether the job keeps running after its input ends, to serve its state.
    pub stays: bool,
    /// Receives the progress of a job that `stays`.
    pub on_progress: Option<ProgressListener>,
    /// Whether the job's sources are paused.
    pub is_suspended: bool,
    /// The materialized table that the job refreshes.
    pub served_table: Option<ServedTable>,
}

impl JobGraph {
    /// An empty graph whose keyed state has `max_parallelism` key groups.
    pub fn new(max_parallelism: u16) -> Self {
        Self {
            vertices: Vec::new(),
            max_parallelism,
            meanings: BTreeMap::new(),
            descriptions: BTreeMap::new(),
            results: None,
            stays: false,
            on_progress: None,
            is_suspended: false,
            served_table: None,
        }
    }

    /// Adds a source and the operators chained to it.
    pub fn add_source<B: Batch>(
        &mut self,
        name: impl Into<String>,
        uid: impl Into<String>,
        parallelism: usize,
        source: Arc<dyn Source<B>>,
        watermarks: Option<Arc<dyn WatermarkStrategy<B>>>,
        rest: Vec<OperatorNode<B, B>>,
    ) -> Port<B> {
        let source = SourceNode { name: name.into(), uid: uid.into(), source, watermarks };
        self.push_source(source, parallelism, None, rest)
    }

    /// Adds a source, the operator `head` that takes its batches, and the operators chained to that.
    pub fn add_source_with<S: Batch, B: Batch>(
        &mut self,
        source: SourceNode<S>,
        parallelism: usize,
        head: OperatorNode<S, B>,
        rest: Vec<OperatorNode<B, B>>,
    ) -> Port<B> {
        self.push_source(source, parallelism, Some(head), rest)
    }

    fn push_source<S: Batch, B: Batch>(
        &mut self,
        source: SourceNode<S>,
        parallelism: usize,
        head: Option<OperatorNode<S, B>>,
        rest: Vec<OperatorNode<B, B>>,
    ) -> Port<B> {
        let enumerator_source = source.source.clone();
        let enumerator: EnumeratorFactory =
            Arc::new(move |parallelism, restored| enumerator_source.enumerator(parallelism, restored));

        let mut vertex = Vertex::new(source.uid.clone(), source.name.clone(), parallelism);
        vertex.enumerator = Some(enumerator);
        vertex.replay = source.source.replay();
        let successor_source = source.source.clone();
        vertex.kafka_successor = Some(Arc::new(move || successor_source.kafka_successor()));
        vertex.unbounded = !source.source.is_bounded();
        vertex.alignment = source.watermark_alignment();
        vertex.can_idle =
            source.watermarks.as_ref().is_some_and(|strategy| strategy.idle_timeout().is_some());

        head.iter().for_each(|head| vertex.append(head));
        rest.iter().for_each(|node| vertex.append(node));
        vertex.body = Arc::new(move |setup, _| task::source_body(&source, head.as_ref(), &rest, setup));
        self.push(vertex)
    }

    /// The factory of a vertex's tasks. It holds the graph, and with it the graph's
    /// [resources](Self::keep_alive).
    pub(crate) fn task_factory(self: &Arc<Self>, vertex: VertexId) -> TaskFactory {
        let graph = Arc::clone(self);
        TaskFactory {
            name: self.vertices[vertex].name.clone(),
            body: Arc::new(move |setup, reused| (graph.vertices[vertex].body)(setup, reused)),
        }
    }

    /// Whether a vertex reads its channels in watermark order.
    ///
    /// In a job with an idle timeout, only a vertex that reads directly from sources may do so. While a
    /// source is idle, its consumers' watermarks overtake it. A vertex further downstream would then block
    /// such a consumer, and deadlock waiting for the source that this consumer backpressures.
    pub(crate) fn has_ordered_gate(&self, v: VertexId) -> bool {
        let vertex = &self.vertices[v];
        let reads_only_sources = || vertex.inputs.iter().all(|edge| self.vertices[edge.from].is_source());
        vertex.reads_in_order && (reads_only_sources() || !self.vertices.iter().any(|other| other.can_idle))
    }

    /// Adds an operator with its inputs, and the operators chained to it. A sink is an operator with an
    /// unconnected output ([`crate::api::sink::node`]).
    pub fn add_operator<I: Batch, O: Batch>(
        &mut self,
        parallelism: usize,
        inputs: Vec<Input<I>>,
        head: OperatorNode<I, O>,
        rest: Vec<OperatorNode<O, O>>,
    ) -> Port<O> {
        let inputs = inputs.into_iter().map(|input| input.into_any_input(|batch| batch)).collect();
        self.push_operator(parallelism, inputs, head, rest)
    }

    /// Adds an operator with inputs of two types, and the operators chained to it.
    pub fn add_two_input_operator<A: Batch, B: Batch, O: Batch>(
        &mut self,
        parallelism: usize,
        first: Vec<Input<A>>,
        second: Vec<Input<B>>,
        head: OperatorNode<Either<A, B>, O>,
        rest: Vec<OperatorNode<O, O>>,
    ) -> Port<O> {
        let first = first.into_iter().map(|input| input.into_any_input(Either::First));
        let second = second.into_iter().map(|input| input.into_any_input(Either::Second));
        self.push_operator(parallelism, first.chain(second).collect(), head, rest)
    }

    /// Returns the port of the side output `tag`, whose batches are of type `X`. `emitter` is an output port
    /// of the emitting vertex.
    pub fn side_output<O, X: Batch>(&mut self, emitter: Port<O>, tag: impl Into<String>) -> Port<X> {
        let tag = tag.into();
        let make: MakeSidePort = Arc::new(move |outputs, edges| side_port::<X>(&tag, outputs, edges));
        let ports = &mut self.vertices[emitter.vertex].ports;
        ports.push(VertexPort { side: Some(make), edges: Vec::new() });
        Port { vertex: emitter.vertex, port: ports.len() - 1, output: PhantomData }
    }

    fn push_operator<I: QueuedRows, O: Batch>(
        &mut self,
        parallelism: usize,
        inputs: Vec<AnyInput<I>>,
        head: OperatorNode<I, O>,
        rest: Vec<OperatorNode<O, O>>,
    ) -> Port<O> {
        let to = self.vertices.len();
        let mut vertex = Vertex::new(head.uid.clone(), head.name.clone(), parallelism);
        vertex.operators.extend(head.parts.iter().cloned());
        vertex.committers.extend(head.committer.clone().map(|committer| (head.uid.clone(), committer)));
        vertex.session_cleanups.extend(head.session_cleanup.clone());
        rest.iter().for_each(|node| vertex.append(node));

        let edges: usize = self.vertices.iter().map(|vertex| vertex.inputs.len()).sum();
        for (gate, input) in inputs.iter().enumerate() {
            let (from, port) = input.from;
            vertex.inputs.push(Edge { from, to, exchange: input.exchange });
            let edge = OutEdge { index: (edges + gate) as u32, to, gate, make_edge: input.make_edge.clone() };
            self.vertices[from].ports[port].edges.push(edge);
        }
        vertex.body =
            Arc::new(move |setup, reused| task::operator_body(&head, &rest, &inputs, setup, reused));
        self.push(vertex)
    }

    fn push<O>(&mut self, vertex: Vertex) -> Port<O> {
        self.vertices.push(vertex);
        Port { vertex: self.vertices.len() - 1, port: 0, output: PhantomData }
    }

    /// Marks a vertex that exchanges or stores rows differently than with plan version 1. That changes the
    /// fingerprint, even if the operators are the same.
    pub fn set_plan_version(&mut self, vertex: VertexId, version: u32) {
        self.vertices[vertex].plan_version = version;
    }

    /// Describes how the graph was planned, if it has SQL operators.
    pub fn plan_info(&self) -> Option<&PlanInfo> {
        self.vertices.first()?.plan_info.as_deref()
    }

    /// Sets [`Self::plan_info`] of a graph that has vertices.
    pub fn set_plan_info(&mut self, info: PlanInfo) {
        if let Some(vertex) = self.vertices.first_mut() {
            vertex.plan_info = Some(Arc::new(info));
        }
    }

    /// Sets what the job's checkpoints record about its sinks, if the SQL planner has built the graph.
    pub fn set_known_sinks(&mut self, known: KnownSinks) {
        if let Some(info) = self.vertices.first_mut().and_then(|vertex| vertex.plan_info.as_mut()) {
            Arc::make_mut(info).known_sinks = known;
        }
    }

    /// Describes which operators are [paced](crate::processing::pacing), that is, get their input from a
    /// queue in slices.
    pub fn pacing(&self) -> Option<&PacingPlan> {
        self.vertices.first()?.pacing.as_deref()
    }

    /// Sets [`Self::pacing`] of a graph that has vertices.
    pub fn set_pacing(&mut self, plan: PacingPlan) {
        if let Some(vertex) = self.vertices.first_mut() {
            vertex.pacing = Some(Arc::new(plan));
        }
    }

    /// The limits on the job's state in each process.
    pub(crate) fn state_limits(&self) -> StateLimits {
        self.vertices.first().map(|vertex| vertex.state_limits).unwrap_or_default()
    }

    /// Limits the state of a graph that has vertices.
    pub fn set_state_limits(&mut self, limits: StateLimits) {
        if let Some(vertex) = self.vertices.first_mut() {
            vertex.state_limits = limits;
        }
    }

    /// Keeps a resource that the operators need, such as temporary files, alive until the graph and its
    /// clones are dropped.
    pub fn keep_alive(&mut self, resource: Arc<dyn Send + Sync>) {
        if let Some(vertex) = self.vertices.first_mut() {
            vertex.resources.push(resource);
        }
    }

    /// Makes the parts of keyed state that `filter` selects available to every subtask of the first operator
    /// of a vertex, in [`OperatorContext::segments`](crate::api::operator::OperatorContext::segments). The
    /// operator can then redistribute state that was stored under other keys.
    pub fn restore_in_all_subtasks(
        &mut self,
        vertex: VertexId,
        filter: impl Fn(&StateEntry) -> bool + Send + Sync + 'static,
    ) {
        self.vertices[vertex].shared_state = Some(Arc::new(filter));
    }

    /// Whether output stays invisible without checkpoints: the job is unbounded, and has a committing sink.
    pub fn needs_checkpoints(&self) -> bool {
        self.has_committers() && self.is_unbounded()
    }

    /// Whether the job is unbounded, and has a configured or implied checkpoint interval.
    pub(crate) fn expects_checkpoints(&self) -> bool {
        let has_interval = self.pacing().is_some_and(|plan| plan.settings.has_periodic_checkpoints);
        self.is_unbounded() && (has_interval || self.has_committers())
    }

    /// Whether any source may never end.
    pub fn is_unbounded(&self) -> bool {
        self.vertices.iter().any(|vertex| vertex.unbounded)
    }

    /// Whether any sink commits at checkpoints.
    pub fn has_committers(&self) -> bool {
        self.vertices.iter().any(|vertex| !vertex.committers.is_empty())
    }

    /// One committer, with its vertex, for each [namespace](Committer::output_namespace) of pending output.
    pub(crate) fn committers_by_namespace(&self) -> BTreeMap<&str, (&Vertex, &Arc<dyn Committer>)> {
        let mut namespaces = BTreeMap::new();
        for vertex in &self.vertices {
            for (_, committer) in &vertex.committers {
                if let Some(namespace) = committer.output_namespace() {
                    namespaces.insert(namespace, (vertex, committer));
                }
            }
        }
        namespaces
    }

    /// Whether the job is unbounded, and has a [latency-sensitive](Committer::is_latency_sensitive) committer.
    pub fn needs_early_checkpoints(&self) -> bool {
        let mut committers = self.vertices.iter().flat_map(|vertex| &vertex.committers);
        self.is_unbounded() && committers.any(|(_, committer)| committer.is_latency_sensitive())
    }

    /// Checks the invariants that the type system cannot: valid parallelisms and unique uids.
    ///
    /// # Errors
    /// When the graph is invalid. The message names the offending vertex.
    pub fn validate(&self) -> Result<(), Error> {
        let invalid = |message: String| Err(Error::InvalidJob(message));
        if self.max_parallelism == 0 || self.max_parallelism > MAX_MAX_PARALLELISM {
            return invalid(format!(
                "max parallelism {} is not in 1..={MAX_MAX_PARALLELISM}",
                self.max_parallelism
            ));
        }

        let mut uids = std::collections::HashSet::new();
        for vertex in &self.vertices {
            if vertex.parallelism == 0 || vertex.parallelism > usize::from(self.max_parallelism) {
                return invalid(format!(
                    "parallelism {} of `{}` is not in 1..={} (pipeline.max-parallelism)",
                    vertex.parallelism, vertex.name, self.max_parallelism
                ));
            }
            for uid in &vertex.operators {
                if !uids.insert(uid) {
                    return invalid(format!(
                        "two operators have the uid `{uid}`; one of them is in `{}`",
                        vertex.name
                    ));
                }
            }
            for edge in &vertex.inputs {
                let from = &self.vertices[edge.from];
                if edge.exchange == "FORWARD" && from.parallelism != vertex.parallelism {
                    return invalid(format!(
                        "`{}` ({} subtasks) cannot forward to `{}` ({} subtasks)",
                        from.name, from.parallelism, vertex.name, vertex.parallelism
                    ));
                }
            }
        }
        Ok(())
    }

    /// A hash of the tasks, operators and edges, to check that two processes have planned the same job.
    pub fn fingerprint(&self) -> u64 {
        let mut text = format!("v1 {}", self.max_parallelism);
        for vertex in &self.vertices {
            let inputs: Vec<_> = vertex.inputs.iter().map(|edge| (edge.from, edge.exchange)).collect();
            text.push_str(&format!("\n{:?} {} {inputs:?}", vertex.operators, vertex.parallelism));
            if vertex.plan_version > 1 {
                text.push_str(&format!(" plan version {}", vertex.plan_version));
            }
        }
        // Hash the plan record only for later versions, so that earlier ones keep their released
        // fingerprints.
        if let Some(PlanInfo { record, .. }) = self.plan_info()
            && record.version > LAST_UNRECORDED_VERSION
        {
            text.push_str(&format!("\nplan version {} {:?}", record.version, record.decisions));
        }
        if self.is_suspended {
            text.push_str("\nsuspended");
        }
        xxhash_rust::xxh3::xxh3_64(text.as_bytes())
    }

    /// The pipelined regions: sets of vertices connected by edges. A failure restarts one region;
    /// `regions()[v]` is the region of vertex v, the smallest vertex in it.
    pub fn regions(&self) -> Vec<VertexId> {
        let mut region: Vec<VertexId> = (0..self.vertices.len()).collect();
        for edge in self.vertices.iter().flat_map(|v| &v.inputs) {
            let a = region[edge.from];
            let b = region[edge.to];
            let low = a.min(b);
            let high = a.max(b);
            for r in &mut region {
                if *r == high {
                    *r = low;
                }
            }
        }
        region
    }
}
