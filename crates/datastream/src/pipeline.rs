//! Pipelines: the input and the operators of a task that is being defined.
//!
//! Invariant: a pipeline is only a description. It can be started any number of times, in any subtask.

use std::marker::PhantomData;

use streamkeeper_dataflow::api::node::OperatorNode;
use streamkeeper_dataflow::data::batch::Records;
use streamkeeper_dataflow::graph::{JobGraph, Port};

use crate::Data;
use crate::chain::{Feed, Linked, OperatorMeta, Push, Stage};
use crate::parallelism::Parallelism;
use crate::state::{UnclaimedPolicy, UnclaimedStates};
use crate::stream::DataStream;
use crate::task_input::FromPorts;
use crate::watermark::{
    AssignTimestampsAndWatermarks, TimestampAssigner, WatermarkGenerator, WatermarkStrategy,
};

/// The runtime operators that follow a chain, such as a sink.
pub type Rest<O> = Vec<OperatorNode<Records<O>, Records<O>>>;

/// The input of a task: a source, or upstream tasks.
pub trait Begin: Clone + Send + Sync + 'static {
    /// The type of the input batches.
    type Batch: Feed;

    /// Returns the number of subtasks.
    fn parallelism(&self) -> usize;

    /// Returns the uids of the upstream operators. Generated uids depend on them.
    fn parents(&self) -> Vec<String>;

    /// Adds the task of `pipeline`, followed by `rest`, to the graph.
    fn add<P: Pipeline<Begin = Self>>(
        graph: &mut JobGraph,
        pipeline: P,
        rest: Rest<P::Out>,
    ) -> Port<Records<P::Out>>;
}

/// The record type of the task input `B`.
pub(crate) type Item<B> = <<B as Begin>::Batch as Feed>::Item;

/// The input and the operators of a task that is being defined. A function that accepts any stream takes a
/// `DataStream<T, impl Pipeline<Out = T>>`.
pub trait Pipeline: Clone + Send + Sync + 'static {
    /// The input of the task.
    type Begin: Begin;
    /// The output type of the last operator.
    type Out: Data;
    /// The running chain, followed by `N`.
    type Running<N: Push<Self::Out>>: Push<Item<Self::Begin>, Last = N::Last>;
    /// The pipeline that [`Self::cut`] returns, to which an operator with its own parallelism is appended.
    type Cut: Pipeline<Out = Self::Out>;
    /// The pipeline with a watermark strategy. A source without operators applies the strategy itself; any
    /// other pipeline gets one more stage.
    type Watermarked<G: WatermarkGenerator<Self::Out>, A: TimestampAssigner<Self::Out>>: Pipeline<
        Out = Self::Out,
    >;
    /// Whether the pipeline is a source without operators.
    const IS_SOURCE: bool = false;

    /// Returns the input of the task.
    fn begin(&self) -> &Self::Begin;

    /// Starts the chain in one subtask.
    fn start<N: Push<Self::Out>>(&self, next: N) -> Self::Running<N>;

    /// Applies a watermark strategy.
    fn watermarked<G, A>(self, strategy: WatermarkStrategy<Self::Out, G, A>) -> Self::Watermarked<G, A>
    where
        G: WatermarkGenerator<Self::Out>,
        A: TimestampAssigner<Self::Out>;

    /// Calls `visit` with each operator's name and uid, in order.
    fn visit(&mut self, visit: &mut dyn FnMut(&mut OperatorMeta));

    /// Ends the task if it has operators, so that appended operators run with `parallelism`.
    fn cut(stream: DataStream<Self::Out, Self>, parallelism: usize) -> DataStream<Self::Out, Self::Cut>;
}

/// The kind of the operator that assigns timestamps and watermarks.
pub(crate) const WATERMARK_OPERATOR_KIND: &str = "Timestamps/Watermarks";

/// A pipeline followed by one more stage.
#[derive(Clone)]
pub struct Then<P, S> {
    pub(crate) pipeline: P,
    pub(crate) stage: S,
    pub(crate) meta: OperatorMeta,
    pub(crate) unclaimed: UnclaimedPolicy,
}

impl<P, T: Data, G, A> Then<P, AssignTimestampsAndWatermarks<T, G, A>> {
    /// Appends an operator that assigns timestamps and watermarks.
    pub(crate) fn watermarks(pipeline: P, strategy: WatermarkStrategy<T, G, A>) -> Self {
        let meta = OperatorMeta::new(WATERMARK_OPERATOR_KIND);
        Self {
            pipeline,
            stage: AssignTimestampsAndWatermarks(strategy),
            meta,
            unclaimed: UnclaimedPolicy::default(),
        }
    }
}

impl<P: Pipeline, S: Stage<P::Out>> Pipeline for Then<P, S> {
    type Begin = P::Begin;
    type Out = S::Out;
    type Running<N: Push<S::Out>> = P::Running<Linked<S, N, P::Out>>;
    type Cut = FromPorts<S::Out>;
    type Watermarked<G: WatermarkGenerator<S::Out>, A: TimestampAssigner<S::Out>> =
        Then<Self, AssignTimestampsAndWatermarks<S::Out, G, A>>;

    fn begin(&self) -> &P::Begin {
        self.pipeline.begin()
    }

    fn start<N: Push<S::Out>>(&self, next: N) -> Self::Running<N> {
        let meta = self.meta.clone();
        let stage = self.stage.clone();
        let logic = stage.logic();
        let unclaimed = UnclaimedStates::new(self.unclaimed.clone());
        self.pipeline.start(Linked { meta, stage, logic, unclaimed, next, input: PhantomData })
    }

    fn watermarked<G, A>(self, strategy: WatermarkStrategy<S::Out, G, A>) -> Self::Watermarked<G, A>
    where
        G: WatermarkGenerator<S::Out>,
        A: TimestampAssigner<S::Out>,
    {
        Then::watermarks(self, strategy)
    }

    fn visit(&mut self, visit: &mut dyn FnMut(&mut OperatorMeta)) {
        self.pipeline.visit(visit);
        visit(&mut self.meta);
    }

    fn cut(stream: DataStream<S::Out, Self>, parallelism: usize) -> DataStream<S::Out, FromPorts<S::Out>> {
        stream.new_task(Parallelism::explicit(parallelism))
    }
}
