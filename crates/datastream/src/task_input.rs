//! Task inputs: upstream tasks ([`FromPorts`]), two typed inputs ([`FromTwo`]), or a source ([`FromSource`]).

use std::any::Any;
use std::sync::Arc;

use streamkeeper_dataflow::api::node::{OperatorNode, SourceNode};
use streamkeeper_dataflow::api::operator::OperatorFactory;
use streamkeeper_dataflow::data::batch::{Either, Records, Rows};
use streamkeeper_dataflow::graph::{Input, JobGraph, Port};
use streamkeeper_dataflow::transport::exchange::Exchange;

use crate::Data;
use crate::chain::{Emit, Fused, OperatorMeta, Push};
use crate::parallelism::Parallelism;
use crate::pipeline::{Begin, Pipeline, Rest, Then};
use crate::stream::DataStream;
use crate::watermark::{
    AssignTimestampsAndWatermarks, TimestampAssigner, WatermarkGenerator, WatermarkStrategy,
};

/// The output of an upstream task, and how it is partitioned for the next task.
#[derive(Clone)]
pub(crate) struct Upstream<T> {
    pub(crate) port: Port<Records<T>>,
    pub(crate) exchange: Exchange<Records<T>>,
    /// The parallelism of the upstream task.
    pub(crate) parallelism: Parallelism,
    /// The uid of the upstream task's last operator.
    pub(crate) uid: String,
}

impl<T: Data> Upstream<T> {
    fn input(&self, parallelism: Parallelism, index: usize) -> Input<Records<T>> {
        let exchange = match &self.exchange {
            // Forwarding requires equal parallelism. Otherwise rebalance, as Flink does.
            Exchange::Forward if self.parallelism.subtasks != parallelism.subtasks => Exchange::Rebalance,
            exchange => exchange.clone(),
        };
        Input { from: self.port, exchange, index }
    }
}

/// A task input that reads from an upstream task, or from several after a union.
#[derive(Clone)]
pub struct FromPorts<T> {
    pub(crate) upstreams: Vec<Upstream<T>>,
    pub(crate) parallelism: Parallelism,
}

impl<T: Data> FromPorts<T> {
    /// Repartitions the input with `exchange`, to `parallelism` subtasks.
    pub(crate) fn repartition(self, exchange: &Exchange<Records<T>>, parallelism: Parallelism) -> Self {
        let upstreams = self.upstreams.into_iter();
        let upstreams = upstreams.map(|upstream| Upstream { exchange: exchange.clone(), ..upstream });
        Self { upstreams: upstreams.collect(), parallelism }
    }

    /// Combines this input and `second` for a two-input operator, which gets this input's parallelism.
    pub(crate) fn and<B>(self, second: FromPorts<B>) -> FromTwo<T, B> {
        FromTwo { first: self.upstreams, second: second.upstreams, parallelism: self.parallelism }
    }

    /// Returns the graph inputs for the consuming operator.
    pub(crate) fn inputs(&self) -> Vec<Input<Records<T>>> {
        self.upstreams.iter().map(|upstream| upstream.input(self.parallelism, 0)).collect()
    }
}

/// A task input that reads from a source.
#[derive(Clone)]
pub struct FromSource<T> {
    pub(crate) node: Arc<SourceNode<Records<T>>>,
    pub(crate) parallelism: Parallelism,
}

fn clone_source_node<T>(node: &SourceNode<Records<T>>) -> SourceNode<Records<T>> {
    SourceNode {
        name: node.name.clone(),
        uid: node.uid.clone(),
        source: node.source.clone(),
        watermarks: node.watermarks.clone(),
    }
}

/// The two inputs of a two-input operator.
#[derive(Clone)]
pub struct FromTwo<A, B> {
    pub(crate) first: Vec<Upstream<A>>,
    pub(crate) second: Vec<Upstream<B>>,
    pub(crate) parallelism: Parallelism,
}

/// Fuses a pipeline's operators into one node of the job graph. Returns `None` if it has no operators.
pub(crate) fn fuse<B, P>(mut pipeline: P) -> Option<OperatorNode<B, Records<P::Out>>>
where
    B: Rows,
    P: Pipeline,
    P::Begin: Begin<Batch = B>,
    Fused<P::Running<Emit<P::Out>>>: streamkeeper_dataflow::api::operator::Operator<B, Records<P::Out>>,
{
    let mut operators: Vec<OperatorMeta> = Vec::new();
    pipeline.visit(&mut |operator| operators.push(operator.clone()));

    let uids: Vec<String> = operators.iter().map(|o| o.uid.clone().unwrap_or_default()).collect();
    let (uid, parts) = uids.split_first()?;
    let names: Vec<&str> = operators.iter().map(|o| o.name.as_str()).collect();
    let name = names.join(" -> ");
    let uid = uid.clone();
    let parts = parts.to_vec();

    let factory: OperatorFactory<B, Records<P::Out>> =
        Arc::new(move || Box::new(Fused::new(pipeline.start(Emit::default()))));
    Some(OperatorNode { parts, ..OperatorNode::new(uid, name, factory) })
}

/// Casts between two type parameters that are known to be the same type, such as the input and output of a
/// pipeline without operators. Panics if the types differ.
pub(crate) fn cast_same_type<A: 'static, B: 'static>(value: A) -> B {
    let value: Box<dyn Any> = Box::new(value);
    match value.downcast::<B>() {
        Ok(value) => *value,
        Err(_) => unreachable!("a pipeline without operators emits what it takes"),
    }
}

impl<T: Data> Begin for FromPorts<T> {
    type Batch = Records<T>;

    fn parallelism(&self) -> usize {
        self.parallelism.subtasks
    }

    fn parents(&self) -> Vec<String> {
        self.upstreams.iter().map(|upstream| upstream.uid.clone()).collect()
    }

    fn add<P: Pipeline<Begin = Self>>(
        graph: &mut JobGraph,
        pipeline: P,
        rest: Rest<P::Out>,
    ) -> Port<Records<P::Out>> {
        let begin = pipeline.begin().clone();
        let inputs = begin.inputs();
        let subtasks = begin.parallelism.subtasks;

        let port = match fuse(pipeline) {
            Some(head) => graph.add_operator(subtasks, inputs, head, rest),
            None => {
                let rest: Rest<T> = cast_same_type(rest);
                let mut rest = rest.into_iter();
                let Some(head) = rest.next() else { unreachable!("a task has operators") };
                cast_same_type(graph.add_operator(subtasks, inputs, head, rest.collect()))
            }
        };

        begin.parallelism.record_scaling(graph, port.vertex());
        port
    }
}

impl<T: Data> Pipeline for FromPorts<T> {
    type Begin = Self;
    type Out = T;
    type Running<N: Push<T>> = N;
    type Cut = FromPorts<T>;
    type Watermarked<G: WatermarkGenerator<T>, A: TimestampAssigner<T>> =
        Then<Self, AssignTimestampsAndWatermarks<T, G, A>>;

    fn begin(&self) -> &Self {
        self
    }

    fn start<N: Push<T>>(&self, next: N) -> N {
        next
    }

    fn watermarked<G, A>(self, strategy: WatermarkStrategy<T, G, A>) -> Self::Watermarked<G, A>
    where
        G: WatermarkGenerator<T>,
        A: TimestampAssigner<T>,
    {
        Then::watermarks(self, strategy)
    }

    fn visit(&mut self, _: &mut dyn FnMut(&mut OperatorMeta)) {}

    fn cut(stream: DataStream<T, Self>, parallelism: usize) -> DataStream<T, FromPorts<T>> {
        stream.new_task(Parallelism::explicit(parallelism))
    }
}

impl<T: Data> Begin for FromSource<T> {
    type Batch = Records<T>;

    fn parallelism(&self) -> usize {
        self.parallelism.subtasks
    }

    fn parents(&self) -> Vec<String> {
        vec![self.node.uid.clone()]
    }

    fn add<P: Pipeline<Begin = Self>>(
        graph: &mut JobGraph,
        pipeline: P,
        rest: Rest<P::Out>,
    ) -> Port<Records<P::Out>> {
        let begin = pipeline.begin().clone();
        let source = clone_source_node(&begin.node);
        let subtasks = begin.parallelism.subtasks;

        let port = match fuse(pipeline) {
            Some(head) => graph.add_source_with(source, subtasks, head, rest),
            None => {
                let rest: Rest<T> = cast_same_type(rest);
                let SourceNode { name, uid, source, watermarks } = source;
                cast_same_type(graph.add_source(name, uid, subtasks, source, watermarks, rest))
            }
        };

        begin.parallelism.record_scaling(graph, port.vertex());
        port
    }
}

impl<T: Data> Pipeline for FromSource<T> {
    type Begin = Self;
    type Out = T;
    type Running<N: Push<T>> = N;
    type Cut = FromPorts<T>;
    type Watermarked<G: WatermarkGenerator<T>, A: TimestampAssigner<T>> = Self;
    const IS_SOURCE: bool = true;

    fn begin(&self) -> &Self {
        self
    }

    fn start<N: Push<T>>(&self, next: N) -> N {
        next
    }

    fn watermarked<G, A>(mut self, strategy: WatermarkStrategy<T, G, A>) -> Self
    where
        G: WatermarkGenerator<T>,
        A: TimestampAssigner<T>,
    {
        self.node =
            Arc::new(SourceNode { watermarks: Some(Arc::new(strategy)), ..clone_source_node(&self.node) });
        self
    }

    fn visit(&mut self, _: &mut dyn FnMut(&mut OperatorMeta)) {}

    fn cut(stream: DataStream<T, Self>, parallelism: usize) -> DataStream<T, FromPorts<T>> {
        stream.new_task(Parallelism::explicit(parallelism))
    }
}

impl<A: Data, B: Data> Begin for FromTwo<A, B> {
    type Batch = Either<Records<A>, Records<B>>;

    fn parallelism(&self) -> usize {
        self.parallelism.subtasks
    }

    fn parents(&self) -> Vec<String> {
        let first = self.first.iter().map(|upstream| upstream.uid.clone());
        first.chain(self.second.iter().map(|upstream| upstream.uid.clone())).collect()
    }

    fn add<P: Pipeline<Begin = Self>>(
        graph: &mut JobGraph,
        pipeline: P,
        rest: Rest<P::Out>,
    ) -> Port<Records<P::Out>> {
        let begin = pipeline.begin().clone();
        let Some(head) = fuse(pipeline) else { unreachable!("two inputs are always those of an operator") };
        let first = begin.first.iter().map(|upstream| upstream.input(begin.parallelism, 0)).collect();
        let second = begin.second.iter().map(|upstream| upstream.input(begin.parallelism, 1)).collect();
        let port = graph.add_two_input_operator(begin.parallelism.subtasks, first, second, head, rest);
        begin.parallelism.record_scaling(graph, port.vertex());
        port
    }
}

impl<A: Data, B: Data> Pipeline for FromTwo<A, B> {
    type Begin = Self;
    type Out = Either<A, B>;
    type Running<N: Push<Either<A, B>>> = N;
    type Cut = Self;
    type Watermarked<G: WatermarkGenerator<Self::Out>, W: TimestampAssigner<Self::Out>> =
        Then<Self, AssignTimestampsAndWatermarks<Self::Out, G, W>>;

    fn begin(&self) -> &Self {
        self
    }

    fn start<N: Push<Either<A, B>>>(&self, next: N) -> N {
        next
    }

    fn watermarked<G, W>(self, strategy: WatermarkStrategy<Self::Out, G, W>) -> Self::Watermarked<G, W>
    where
        G: WatermarkGenerator<Self::Out>,
        W: TimestampAssigner<Self::Out>,
    {
        Then::watermarks(self, strategy)
    }

    fn visit(&mut self, _: &mut dyn FnMut(&mut OperatorMeta)) {}

    fn cut(stream: DataStream<Either<A, B>, Self>, parallelism: usize) -> DataStream<Either<A, B>, Self> {
        let parallelism = Parallelism::explicit(parallelism);
        DataStream::new(stream.topology, Self { parallelism, ..stream.pipeline })
    }
}
