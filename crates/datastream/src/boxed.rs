//! Type-erased pipelines. Operators that are appended later cannot be inlined with the erased ones.
//!
//! Invariant: an appended operator with equal input and output types stays in the task, as a separate runtime
//! operator. An operator that changes the record type starts a new task.

use std::any::Any;
use std::sync::Arc;

use streamkeeper_dataflow::api::node::OperatorNode;
use streamkeeper_dataflow::data::batch::Records;
use streamkeeper_dataflow::graph::{Input, JobGraph, Port};
use streamkeeper_dataflow::transport::exchange::Exchange;

use crate::Data;
use crate::chain::{OperatorMeta, Push};
use crate::parallelism::Parallelism;
use crate::pipeline::{Begin, Pipeline, Rest, Then, WATERMARK_OPERATOR_KIND};
use crate::stream::DataStream;
use crate::task_input::{FromPorts, cast_same_type, fuse};
use crate::watermark::{
    AssignTimestampsAndWatermarks, TimestampAssigner, WatermarkGenerator, WatermarkStrategy,
};

/// A function that adds the erased pipeline's task to the graph, followed by the given runtime operators.
type AddTaskFn<T> = Arc<dyn Fn(&mut JobGraph, Rest<T>) -> Port<Records<T>> + Send + Sync>;

/// A type-erased pipeline. Created by [`DataStream::boxed`].
pub struct Boxed<T> {
    add: AddTaskFn<T>,
    /// The uid of the pipeline's last operator.
    uid: String,
    parallelism: usize,
}

impl<T> Clone for Boxed<T> {
    fn clone(&self) -> Self {
        Self { add: self.add.clone(), uid: self.uid.clone(), parallelism: self.parallelism }
    }
}

impl<T: Data, P: Pipeline<Out = T>> DataStream<T, P> {
    /// Erases the operators from the stream's type, so that one variable can hold streams that were built
    /// differently.
    ///
    /// This costs one dynamic call per batch, and an additional task if the next operator changes the record
    /// type.
    ///
    /// ```
    /// # use streamkeeper_datastream::StreamExecutionEnvironment;
    /// # let only_even = true;
    /// let env = StreamExecutionEnvironment::new();
    /// let mut numbers = env.from_collection(1..=4).boxed();
    /// if only_even {
    ///     numbers = numbers.filter(|n| n % 2 == 0).boxed();
    /// }
    /// let numbers = numbers.collect();
    /// env.execute("numbers")?;
    /// assert_eq!(numbers.take(), [2, 4]);
    /// # Ok::<(), streamkeeper_datastream::Error>(())
    /// ```
    pub fn boxed(mut self) -> DataStream<T, Boxed<T>> {
        let uid = self.assign_uids();
        let Self { topology, pipeline } = self;
        let parallelism = pipeline.begin().parallelism();
        let add = move |graph: &mut JobGraph, rest: Rest<T>| P::Begin::add(graph, pipeline.clone(), rest);
        DataStream::new(topology, Boxed { add: Arc::new(add), uid, parallelism })
    }
}

/// Casts `value` to `B` if both types are the same, or else returns it as the error.
fn try_cast<A: 'static, B: 'static>(value: A) -> Result<B, A> {
    let mut value = Some(value);
    let any: &mut dyn Any = &mut value;
    match (any.downcast_mut::<Option<B>>().and_then(Option::take), value) {
        (Some(value), _) => Ok(value),
        (None, Some(value)) => Err(value),
        (None, None) => unreachable!("it is taken only as what it is"),
    }
}

impl<T: Data> Begin for Boxed<T> {
    type Batch = Records<T>;

    fn parallelism(&self) -> usize {
        self.parallelism
    }

    fn parents(&self) -> Vec<String> {
        vec![self.uid.clone()]
    }

    fn add<P: Pipeline<Begin = Self>>(
        graph: &mut JobGraph,
        pipeline: P,
        rest: Rest<P::Out>,
    ) -> Port<Records<P::Out>> {
        let begin = pipeline.begin().clone();
        let is_chainable = can_chain(pipeline.clone());
        let Some(head) = fuse(pipeline) else {
            return cast_same_type((begin.add)(graph, cast_same_type(rest)));
        };
        let head =
            if is_chainable { try_cast::<_, OperatorNode<Records<T>, Records<T>>>(head) } else { Err(head) };
        let head = match head {
            Ok(head) => {
                let rest: Rest<T> = cast_same_type(rest);
                return cast_same_type((begin.add)(graph, std::iter::once(head).chain(rest).collect()));
            }
            Err(head) => head,
        };

        let upstream = (begin.add)(graph, Vec::new());
        let parallelism = Parallelism::of_task(graph, upstream.vertex());
        let input = Input { from: upstream, exchange: Exchange::Forward, index: 0 };
        let port = graph.add_operator(parallelism.subtasks, vec![input], head, rest);
        parallelism.record_scaling(graph, port.vertex());
        port
    }
}

/// Returns whether the pipeline can follow other runtime operators in a task. A pipeline that assigns
/// watermarks cannot, because only a task's first operator is polled for generated watermarks.
fn can_chain(mut pipeline: impl Pipeline) -> bool {
    let mut is_chainable = true;
    pipeline.visit(&mut |operator| is_chainable &= operator.kind != WATERMARK_OPERATOR_KIND);
    is_chainable
}

impl<T: Data> Pipeline for Boxed<T> {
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
