//! `DataStream` and its transformations and sinks.

use std::any::Any;
use std::cell::RefCell;
use std::fmt::Display;
use std::marker::PhantomData;
use std::rc::Rc;
use std::sync::Arc;

use streamkeeper_dataflow::api::node::OperatorNode;
use streamkeeper_dataflow::api::sink::{Sink, node};
use streamkeeper_dataflow::data::batch::Records;
use streamkeeper_dataflow::transport::exchange::{Exchange, Partitioner};

use crate::Data;
use crate::chain::{OperatorMeta, Stage};
use crate::collector::Collector;
use crate::env::Topology;
use crate::error::Result;
use crate::key::{KeyFn, KeyHash, KeyRef, KeySelector};
use crate::keyed::KeyedStream;
use crate::parallelism::Parallelism;
use crate::partition::{Global, PartitionFn, Shuffle};
use crate::pipeline::{Begin, Pipeline, Then};
use crate::process::{Process, ProcessFunction};
use crate::side_output::OutputTag;
use crate::sink::{Collected, Discard, ForEach, Print};
use crate::stages::{Filter, FlatMap, FlatMapWith, Inspect, Map, TryMap};
use crate::task_input::{FromPorts, FromSource, Upstream};
use crate::watermark::{TimestampAssigner, WatermarkGenerator, WatermarkStrategy};

/// A stream of records of type `T`.
///
/// `P` is the operator chain that produces the stream. Each operator extends this type, so that the chain is
/// compiled as one function. To accept any stream, take a `DataStream<T, impl Pipeline<Out = T>>`.
/// [`DataStream::shared`] ends the chain and returns a plain `DataStream<T>`, which can be cloned and read by
/// several operators.
///
/// A branch without a sink never runs, so the compiler warns about an unused stream:
///
/// ```compile_fail
/// #![deny(unused_must_use)]
/// let env = streamkeeper_datastream::StreamExecutionEnvironment::new();
/// env.from_sequence(0, 3).inspect(|n| println!("{n}"));
/// ```
///
/// ```
/// #![deny(unused_must_use)]
/// let env = streamkeeper_datastream::StreamExecutionEnvironment::new();
/// env.from_sequence(0, 3).inspect(|n| println!("{n}")).discard();
/// ```
#[must_use = "a stream does nothing until it ends in a sink, such as `print` or `sink_to`"]
pub struct DataStream<T: Data, P: Pipeline<Out = T> = FromPorts<T>> {
    pub(crate) topology: Rc<Topology>,
    pub(crate) pipeline: P,
}

/// The pipeline of a stream that several operators can read. See [`DataStream::shared`].
#[diagnostic::on_unimplemented(
    message = "this stream can be read by one operator only",
    label = "it is not shared",
    note = "call `shared()` on it first: that stream can be cloned, and has side outputs"
)]
pub trait Shared<T> {
    /// Returns the output ports of the upstream tasks.
    fn ports(&self) -> &FromPorts<T>;
}

impl<T> Shared<T> for FromPorts<T> {
    fn ports(&self) -> &Self {
        self
    }
}

impl<T: Data> Clone for DataStream<T> {
    fn clone(&self) -> Self {
        Self { topology: self.topology.clone(), pipeline: self.pipeline.clone() }
    }
}

impl<T: Data, P: Pipeline<Out = T>> DataStream<T, P> {
    pub(crate) fn new(topology: Rc<Topology>, pipeline: P) -> Self {
        Self { topology, pipeline }
    }

    /// Appends an operator.
    pub(crate) fn then<S: Stage<T>>(self, kind: &'static str, stage: S) -> DataStream<S::Out, Then<P, S>> {
        let meta = OperatorMeta::new(kind);
        let unclaimed = self.topology.unclaimed.borrow().clone();
        DataStream::new(self.topology, Then { pipeline: self.pipeline, stage, meta, unclaimed })
    }

    /// Adds the stream's task to the job graph, and returns its output ports. A stream that was only
    /// repartitioned has no task, so its ports are returned as they are, and a later partitioning replaces
    /// the earlier one.
    pub(crate) fn close(mut self) -> (Rc<Topology>, FromPorts<T>) {
        let pipeline: Box<dyn Any> = Box::new(self.pipeline.clone());
        if let Ok(ports) = pipeline.downcast::<FromPorts<T>>() {
            return (self.topology, *ports);
        }
        let uid = self.assign_uids();
        let port = P::Begin::add(&mut self.topology.graph.borrow_mut(), self.pipeline, Vec::new());
        let parallelism = Parallelism::of_task(&self.topology.graph.borrow(), port.vertex());
        let upstreams = vec![Upstream { port, exchange: Exchange::Forward, parallelism, uid }];
        (self.topology, FromPorts { upstreams, parallelism })
    }

    /// Ends the current task, and starts one with the given parallelism.
    pub(crate) fn new_task(self, parallelism: Parallelism) -> DataStream<T> {
        let (topology, ports) = self.close();
        DataStream::new(topology, FromPorts { parallelism, ..ports })
    }

    /// Generates a uid for each operator of the task that has none, and returns the last operator's uid.
    pub(crate) fn assign_uids(&mut self) -> String {
        let parents = self.pipeline.begin().parents();
        let pipeline = &mut self.pipeline;
        self.topology.assign_uids(parents, |visit| pipeline.visit(visit))
    }

    /// Transforms each record.
    ///
    /// ```
    /// # use streamkeeper_datastream::StreamExecutionEnvironment;
    /// let env = StreamExecutionEnvironment::new();
    /// let doubled = env.from_collection([1, 2, 3]).map(|n| n * 2).collect();
    /// env.execute("map")?;
    /// assert_eq!(doubled.take(), [2, 4, 6]);
    /// # Ok::<(), streamkeeper_datastream::Error>(())
    /// ```
    pub fn map<O, F>(self, function: F) -> DataStream<O, Then<P, Map<F, O>>>
    where
        O: Data,
        F: FnMut(T) -> O + Clone + Send + Sync + 'static,
    {
        self.then("Map", Map::new(function))
    }

    /// Transforms each record with a fallible function. An error fails the task.
    pub fn try_map<O, F>(self, function: F) -> DataStream<O, Then<P, TryMap<F, O>>>
    where
        O: Data,
        F: FnMut(T) -> Result<O> + Clone + Send + Sync + 'static,
    {
        self.then("Map", TryMap::new(function))
    }

    /// Retains the records for which the function returns `true`.
    pub fn filter<F>(self, function: F) -> DataStream<T, Then<P, Filter<F, T>>>
    where
        F: FnMut(&T) -> bool + Clone + Send + Sync + 'static,
    {
        self.then("Filter", Filter::new(function))
    }

    /// Transforms each record into zero or more records.
    ///
    /// ```
    /// # use streamkeeper_datastream::StreamExecutionEnvironment;
    /// let env = StreamExecutionEnvironment::new();
    /// let numbers = env.from_collection([1u32, 3]).flat_map(|n| 0..n).collect();
    /// env.execute("flat map")?;
    /// assert_eq!(numbers.take(), [0, 0, 1, 2]);
    /// # Ok::<(), streamkeeper_datastream::Error>(())
    /// ```
    pub fn flat_map<O, V, F>(self, function: F) -> DataStream<O, Then<P, FlatMap<F, V>>>
    where
        O: Data,
        V: IntoIterator<Item = O> + 'static,
        F: FnMut(T) -> V + Clone + Send + Sync + 'static,
    {
        self.then("Flat Map", FlatMap::new(function))
    }

    /// Transforms each record into zero or more records, which the function emits through a [`Collector`].
    /// Unlike with [`DataStream::flat_map`], the function can iterate over data borrowed from the record.
    ///
    /// ```
    /// # use streamkeeper_datastream::StreamExecutionEnvironment;
    /// let env = StreamExecutionEnvironment::new();
    /// let words = env
    ///     .from_collection(["to be".to_owned()])
    ///     .flat_map_with(|line, out| line.split(' ').for_each(|word| out.collect(word.to_owned())))
    ///     .collect();
    /// env.execute("words")?;
    /// assert_eq!(words.take(), ["to", "be"]);
    /// # Ok::<(), streamkeeper_datastream::Error>(())
    /// ```
    pub fn flat_map_with<O, F>(self, function: F) -> DataStream<O, Then<P, FlatMapWith<F, O>>>
    where
        O: Data,
        F: FnMut(T, &mut Collector<O>) + Clone + Send + Sync + 'static,
    {
        self.then("Flat Map", FlatMapWith::new(function))
    }

    /// Calls a function with a reference to each record, and forwards the record unchanged.
    pub fn inspect<F>(self, function: F) -> DataStream<T, Then<P, Inspect<F, T>>>
    where
        F: FnMut(&T) + Clone + Send + Sync + 'static,
    {
        self.then("Inspect", Inspect::new(function))
    }

    /// Applies a process function, which can read timestamps and the watermark, and emit to side outputs.
    pub fn process<F: ProcessFunction<T>>(self, function: F) -> DataStream<F::Out, Then<P, Process<F>>> {
        self.then("Process", Process(function))
    }

    /// Assigns event-time timestamps to the records, and generates watermarks.
    ///
    /// Directly after a source, the strategy runs inside the source: each split has its own watermark, and
    /// the reader emits their minimum. After any other operator, it runs as a separate operator and ignores
    /// upstream watermarks.
    ///
    /// ```
    /// # use streamkeeper_datastream::{StreamExecutionEnvironment, WatermarkStrategy};
    /// let env = StreamExecutionEnvironment::new();
    /// let strategy = WatermarkStrategy::for_monotonous_timestamps().with_timestamp_assigner(|second: &i64, _| second * 1_000);
    /// let seconds = env.from_collection([1, 2, 3]).assign_timestamps_and_watermarks(strategy).collect();
    /// env.execute("seconds")?;
    /// assert_eq!(seconds.take(), [1, 2, 3]);
    /// # Ok::<(), streamkeeper_datastream::Error>(())
    /// ```
    pub fn assign_timestamps_and_watermarks<G, A>(
        self,
        strategy: WatermarkStrategy<T, G, A>,
    ) -> DataStream<T, P::Watermarked<G, A>>
    where
        G: WatermarkGenerator<T>,
        A: TimestampAssigner<T>,
    {
        if let Err(reason) = strategy.check(P::IS_SOURCE) {
            self.topology.reject(reason);
        }
        DataStream::new(self.topology, self.pipeline.watermarked(strategy))
    }

    /// Ends the operator chain, so that the stream can be cloned, read by several operators, and have side
    /// outputs.
    ///
    /// ```
    /// # use streamkeeper_datastream::StreamExecutionEnvironment;
    /// let env = StreamExecutionEnvironment::new();
    /// let numbers = env.from_collection([1, 2, 3, 4]).map(|n| n * 10).shared();
    /// let small = numbers.clone().filter(|n| *n < 25).collect();
    /// let all = numbers.collect();
    /// env.execute("shared")?;
    /// assert_eq!((small.take(), all.take()), (vec![10, 20], vec![10, 20, 30, 40]));
    /// # Ok::<(), streamkeeper_datastream::Error>(())
    /// ```
    pub fn shared(self) -> DataStream<T> {
        let (topology, ports) = self.close();
        DataStream::new(topology, ports)
    }

    /// Repartitions the stream with `exchange`, to the default parallelism.
    fn exchange(self, exchange: Exchange<Records<T>>) -> DataStream<T> {
        let parallelism = self.topology.parallelism();
        let (topology, ports) = self.close();
        DataStream::new(topology, ports.repartition(&exchange, parallelism))
    }

    /// Distributes batches of records evenly across the downstream subtasks.
    pub fn rebalance(self) -> DataStream<T> {
        self.exchange(Exchange::Rebalance)
    }

    /// Distributes records like [`DataStream::rebalance`], but each subtask sends only to its own subset of
    /// the downstream subtasks.
    pub fn rescale(self) -> DataStream<T> {
        self.exchange(Exchange::Rescale)
    }

    /// Sends each record to every downstream subtask.
    pub fn broadcast(self) -> DataStream<T> {
        self.exchange(Exchange::Broadcast)
    }

    /// Sends each record to a random downstream subtask.
    pub fn shuffle(self) -> DataStream<T> {
        self.exchange(Exchange::Custom(Arc::new(Shuffle::default())))
    }

    /// Sends all records to the first downstream subtask.
    pub fn global(self) -> DataStream<T> {
        self.exchange(Exchange::Custom(Arc::new(Global)))
    }

    /// Sends each record to the subtask whose index `partition` returns, given the record and the downstream
    /// parallelism.
    pub fn partition_custom<F>(self, partition: F) -> DataStream<T>
    where
        F: Fn(&T, usize) -> usize + Send + Sync + 'static,
    {
        let partitioner: Arc<dyn Partitioner<Records<T>>> = Arc::new(PartitionFn(partition));
        self.exchange(Exchange::Custom(partitioner))
    }

    /// Partitions the stream by key. Records with the same key go to the same subtask, and share keyed state.
    pub fn key_by<K, F>(self, key: F) -> KeyedStream<T, KeyFn<F>>
    where
        F: Fn(&T) -> K + Clone + Send + Sync + 'static,
        KeyFn<F>: KeySelector<T, Key = K>,
    {
        self.key_by_selector(KeyFn(key))
    }

    /// Partitions the stream by a key that is borrowed from the record. Unlike [`DataStream::key_by`], it
    /// does not copy the key for lookups.
    pub fn key_by_ref<Q, F>(self, key: F) -> KeyedStream<T, KeyRef<F, Q>>
    where
        Q: ?Sized + KeyHash + 'static,
        F: Fn(&T) -> &Q + Clone + Send + Sync + 'static,
        KeyRef<F, Q>: KeySelector<T>,
    {
        self.key_by_selector(KeyRef(key, PhantomData))
    }

    pub(crate) fn key_by_selector<S: KeySelector<T>>(self, selector: S) -> KeyedStream<T, S> {
        let parallelism = self.topology.parallelism();
        let (topology, ports) = self.close();
        let exchange = Exchange::Hash(crate::key::exchange(&selector));
        KeyedStream { topology, from: ports.repartition(&exchange, parallelism), selector }
    }

    /// Merges two streams of the same type. Their records interleave in an undefined order.
    pub fn union<Q: Pipeline<Out = T>>(self, other: DataStream<T, Q>) -> DataStream<T> {
        let (topology, mut ports) = self.close();
        let (_, other) = other.close();
        if ports.parallelism.subtasks != other.parallelism.subtasks {
            ports.parallelism = topology.parallelism();
        }
        ports.upstreams.extend(other.upstreams);
        DataStream::new(topology, ports)
    }

    /// Writes the stream to a sink.
    pub fn sink_to(self, sink: impl Sink<Records<T>> + 'static) -> DataStreamSink {
        self.add_sink("Sink", Arc::new(sink))
    }

    /// Ends the stream in a function that is called for each record. It is at-least-once: a restart repeats
    /// the records since the last completed checkpoint.
    ///
    /// ```
    /// # use streamkeeper_datastream::StreamExecutionEnvironment;
    /// let (sender, alarms) = std::sync::mpsc::channel();
    /// let env = StreamExecutionEnvironment::new();
    /// env.from_collection([3, 90, 7]).filter(|load| *load > 80).for_each(move |load| sender.send(load).map_err(Into::into));
    /// env.execute("alarms")?;
    /// assert_eq!(alarms.into_iter().collect::<Vec<_>>(), [90]);
    /// # Ok::<(), streamkeeper_datastream::Error>(())
    /// ```
    pub fn for_each<F>(self, function: F) -> DataStreamSink
    where
        F: FnMut(T) -> Result + Clone + Send + Sync + 'static,
    {
        self.add_sink("For Each", Arc::new(ForEach(function)))
    }

    /// Prints each record to standard output. With several subtasks, each line starts with `n> `, the
    /// subtask's number counted from 1.
    pub fn print(self) -> DataStreamSink
    where
        T: Display,
    {
        self.add_sink("Print to Std. Out", Arc::new(Print))
    }

    /// Ends the stream in a sink that discards all records, for example in a benchmark.
    pub fn discard(self) -> DataStreamSink {
        self.add_sink("Discard", Arc::new(Discard))
    }

    /// Collects the records in this process's memory. It is not supported in a cluster.
    pub fn collect(self) -> Collected<T> {
        self.topology.require_local_execution("collect()");
        let collected = Collected::default();
        self.add_sink("Collect", Arc::new(collected.clone()));
        collected
    }

    fn add_sink(mut self, kind: &'static str, sink: Arc<dyn Sink<Records<T>>>) -> DataStreamSink {
        let settings =
            Rc::new(RefCell::new(SinkSettings { meta: OperatorMeta::new(kind), parallelism: None }));
        let sink_settings = settings.clone();
        let upstream = self.assign_uids();
        let topology = self.topology.clone();
        topology.add_sink(move |topology| {
            let SinkSettings { meta, parallelism } = sink_settings.borrow().clone();
            let uid =
                meta.uid.unwrap_or_else(|| topology.generate_uid(meta.kind, std::slice::from_ref(&upstream)));
            let sink: OperatorNode<Records<T>, Records<T>> = node(uid, meta.name, sink);
            let task_parallelism = self.pipeline.begin().parallelism();
            match parallelism {
                Some(parallelism) if parallelism != task_parallelism => {
                    let (topology, ports) = self.close();
                    let begin = FromPorts { parallelism: Parallelism::explicit(parallelism), ..ports };
                    FromPorts::add(&mut topology.graph.borrow_mut(), begin, vec![sink]);
                }
                _ => {
                    let graph = &mut topology.graph.borrow_mut();
                    let port = P::Begin::add(graph, self.pipeline, vec![sink]);
                    if let Some(parallelism) = parallelism {
                        // Exclude the whole task from rescaling, because it contains a sink with an explicit
                        // parallelism.
                        Parallelism::explicit(parallelism).record_scaling(graph, port.vertex());
                    }
                }
            }
        });
        DataStreamSink { settings }
    }
}

impl<T: Data, P: Pipeline<Out = T>> DataStream<T, P> {
    /// Returns another handle to a [shared](DataStream::shared) stream, for another operator.
    #[expect(
        clippy::should_implement_trait,
        reason = "it does; by this one the compiler says what other streams lack"
    )]
    pub fn clone(&self) -> Self
    where
        P: Shared<T>,
    {
        Self::new(self.topology.clone(), self.pipeline.clone())
    }

    /// Returns a side output of the operator that precedes [`DataStream::shared`].
    pub fn side_output<X: Data>(&self, tag: &OutputTag<X>) -> DataStream<X>
    where
        P: Shared<T>,
    {
        let upstreams = self.pipeline.ports().upstreams.iter().map(|upstream| Upstream {
            port: self.topology.graph.borrow_mut().side_output(upstream.port, tag.id()),
            exchange: Exchange::Forward,
            parallelism: upstream.parallelism,
            uid: format!("{}:{}", upstream.uid, tag.id()),
        });
        let upstreams: Vec<_> = upstreams.collect();
        let parallelism = self.pipeline.ports().parallelism;
        DataStream::new(self.topology.clone(), FromPorts { upstreams, parallelism })
    }
}

impl<T: Data> DataStream<T, FromSource<T>> {
    /// Sets the source's display name.
    pub fn name(mut self, name: &str) -> Self {
        if let Some(node) = Arc::get_mut(&mut self.pipeline.node) {
            node.name = name.to_owned();
        }
        self
    }

    /// Sets the source's uid, which identifies its splits in checkpoints.
    pub fn uid(mut self, uid: &str) -> Self {
        if let Some(node) = Arc::get_mut(&mut self.pipeline.node) {
            node.uid = uid.to_owned();
        }
        self
    }

    /// Sets the number of the source's parallel readers.
    pub fn set_parallelism(mut self, parallelism: usize) -> Self {
        self.pipeline.parallelism = Parallelism::explicit(parallelism);
        self
    }
}

impl<P: Pipeline, S: Stage<P::Out>> DataStream<S::Out, Then<P, S>> {
    /// Sets the display name of the last operator.
    pub fn name(mut self, name: &str) -> Self {
        self.pipeline.meta.name = name.to_owned();
        self
    }

    /// Sets the uid of the last operator, which identifies its state in checkpoints even if the rest of the
    /// job changes.
    pub fn uid(mut self, uid: &str) -> Self {
        self.pipeline.meta.uid = Some(uid.to_owned());
        self
    }
}

impl<P: Pipeline, S: Stage<P::Out>> DataStream<S::Out, Then<P, S>> {
    /// Sets the parallelism of the last operator. Upstream operators keep their parallelism, and run in a
    /// separate task.
    pub fn set_parallelism(self, parallelism: usize) -> DataStream<S::Out, Then<P::Cut, S>> {
        let Then { pipeline, stage, meta, unclaimed } = self.pipeline;
        let upstream = P::cut(DataStream::new(self.topology, pipeline), parallelism.max(1));
        DataStream::new(upstream.topology, Then { pipeline: upstream.pipeline, stage, meta, unclaimed })
    }
}

#[derive(Clone)]
struct SinkSettings {
    meta: OperatorMeta,
    parallelism: Option<usize>,
}

/// A sink that was added to the job. Its methods set the sink's name, uid and parallelism.
pub struct DataStreamSink {
    settings: Rc<RefCell<SinkSettings>>,
}

impl DataStreamSink {
    /// Sets the sink's display name.
    pub fn name(self, name: &str) -> Self {
        self.settings.borrow_mut().meta.name = name.to_owned();
        self
    }

    /// Sets the sink's uid, which identifies its pending commits in checkpoints.
    pub fn uid(self, uid: &str) -> Self {
        self.settings.borrow_mut().meta.uid = Some(uid.to_owned());
        self
    }

    /// Sets the sink's parallelism. The default is that of the upstream operator.
    pub fn set_parallelism(self, parallelism: usize) -> Self {
        self.settings.borrow_mut().parallelism = Some(parallelism.max(1));
        self
    }
}
