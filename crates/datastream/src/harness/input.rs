//! Builds a test harness from a job fragment, and feeds its one or two inputs.

use std::rc::Rc;
use std::sync::Arc;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::node::OperatorNode;
use streamkeeper_dataflow::api::operator::{Operator, OperatorFactory};
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::batch::{Either, Records};
use streamkeeper_dataflow::data::key_group::DEFAULT_MAX_PARALLELISM;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_dataflow::transport::exchange::Exchange;

use super::{HarnessSnapshot, OperatorHarness};
use crate::Data;
use crate::chain::{Emit, Feed, Fused};
use crate::env::Topology;
use crate::error::Error;
use crate::parallelism::Parallelism;
use crate::pipeline::{Begin, Pipeline};
use crate::source::CollectionSource;
use crate::stream::DataStream;
use crate::task_input::{FromPorts, FromTwo, Upstream, fuse};

/// A function that returns the key hash of a single-record batch, or `None` if the input is not keyed.
pub(super) type Route<B> = Arc<dyn Fn(&B) -> OperatorResult<Option<u64>>>;

/// The operators and input routing of a harness.
pub(super) struct HarnessOperators<B, O> {
    pub(super) uid: String,
    pub(super) factory: OperatorFactory<B, Records<O>>,
    pub(super) inputs: usize,
    pub(super) route: Route<B>,
}

/// Creates a placeholder stream for one input of the harness.
fn input<T: Data + Sync>(topology: &Rc<Topology>, name: &str) -> DataStream<T> {
    let port = topology.graph.borrow_mut().add_source::<Records<T>>(
        name,
        name,
        1,
        Arc::new(CollectionSource::new(Vec::new())),
        None,
        Vec::new(),
    );
    let parallelism = Parallelism::explicit(1);
    let upstream = Upstream { port, exchange: Exchange::Forward, parallelism, uid: name.to_owned() };
    DataStream::new(topology.clone(), FromPorts { upstreams: vec![upstream], parallelism })
}

/// Extracts the operators of the stream's task, which must read directly from the harness's inputs.
fn operators<B, P>(
    mut stream: DataStream<P::Out, P>,
    inputs: &[&str],
) -> Result<OperatorNode<B, Records<P::Out>>, Error>
where
    B: Feed,
    P: Pipeline,
    P::Begin: Begin<Batch = B>,
    Fused<P::Running<Emit<P::Out>>>: Operator<B, Records<P::Out>>,
{
    if let Some(reason) = stream.topology.take_error() {
        return Err(Error::InvalidJob(reason));
    }
    if stream.pipeline.begin().parents() != inputs {
        return Err(Error::InvalidJob(
            "a test harness runs the operators of one task, but repartitioning after an operator (key_by, \
             rebalance, shared, …) starts another task; test that task in a separate harness"
                .into(),
        ));
    }

    stream.assign_uids();
    let node = fuse(stream.pipeline);
    node.ok_or_else(|| {
        Error::InvalidJob("the test harness has no operator to run; apply one to the input stream".into())
    })
}

/// Returns a function that hashes a record's key as the upstream exchange does.
fn route<T: Data>(upstreams: &[Upstream<T>]) -> impl Fn(&Records<T>) -> OperatorResult<Option<u64>> + use<T> {
    let exchange = upstreams.first().map(|upstream| upstream.exchange.clone());
    move |batch| {
        let Some(Exchange::Hash(keys)) = &exchange else { return Ok(None) };
        let mut hashes = Vec::new();
        keys.hash(batch, &mut hashes)?;
        Ok(hashes.first().copied())
    }
}

fn single_record<T>(value: T, timestamp: Timestamp) -> Records<T> {
    Records { values: vec![value], timestamps: vec![timestamp] }
}

impl<I: Data + Sync, O: Data> OperatorHarness<Records<I>, O> {
    /// Creates a harness for the operators that `job` applies to a stream. It runs as subtask 0 of 1, at
    /// processing time 0.
    ///
    /// # Errors
    /// Fails if the operators do not form a single task, or cannot be opened.
    pub fn new<P>(job: impl FnOnce(DataStream<I>) -> DataStream<O, P>) -> Result<Self, Error>
    where
        P: Pipeline<Begin = FromPorts<I>, Out = O>,
    {
        let topology = Rc::new(Topology::new(DEFAULT_MAX_PARALLELISM, 1));
        let stream = job(input(&topology, "input"));
        let route = Arc::new(route(&stream.pipeline.begin().upstreams));
        let OperatorNode { uid, factory, .. } = operators(stream, &["input"])?;
        Self::open(
            HarnessOperators { uid, factory, inputs: 1, route },
            &HarnessSnapshot::default(),
            0,
            1,
            (0, StateMemory::of_process()),
            false,
        )
    }

    /// Processes one record with the given event time.
    ///
    /// # Errors
    /// Returns the error of an operator that fails.
    pub fn push(&mut self, value: I, timestamp: Timestamp) -> Result<(), Error> {
        self.process_batch(0, single_record(value, timestamp))
    }

    /// Processes records with their event times, as one batch.
    ///
    /// # Errors
    /// Returns the error of an operator that fails.
    pub fn push_all(&mut self, records: impl IntoIterator<Item = (I, Timestamp)>) -> Result<(), Error> {
        let (values, timestamps) = records.into_iter().unzip();
        self.process_batch(0, Records { values, timestamps })
    }

    /// Returns whether this record would be routed to this subtask.
    ///
    /// # Errors
    /// Fails if the record's key cannot be computed.
    pub fn takes(&self, value: &I) -> Result<bool, Error> {
        self.is_routed_here(&single_record(value.clone(), 0))
    }
}

impl<A: Data + Sync, B: Data + Sync, O: Data> OperatorHarness<Either<Records<A>, Records<B>>, O> {
    /// Creates a harness for the operators that `job` applies to two streams. It runs as subtask 0 of 1, at
    /// processing time 0.
    ///
    /// # Errors
    /// Fails if the operators do not form a single task, or cannot be opened.
    pub fn two_inputs<P>(
        job: impl FnOnce(DataStream<A>, DataStream<B>) -> DataStream<O, P>,
    ) -> Result<Self, Error>
    where
        P: Pipeline<Begin = FromTwo<A, B>, Out = O>,
    {
        let topology = Rc::new(Topology::new(DEFAULT_MAX_PARALLELISM, 1));
        let stream = job(input(&topology, "first"), input(&topology, "second"));
        let begin = stream.pipeline.begin();
        let first = route(&begin.first);
        let second = route(&begin.second);
        let route: Route<_> = Arc::new(move |batch: &Either<_, _>| match batch {
            Either::First(batch) => first(batch),
            Either::Second(batch) => second(batch),
        });

        let OperatorNode { uid, factory, .. } = operators(stream, &["first", "second"])?;
        Self::open(
            HarnessOperators { uid, factory, inputs: 2, route },
            &HarnessSnapshot::default(),
            0,
            1,
            (0, StateMemory::of_process()),
            false,
        )
    }

    /// Processes one record on the first input.
    ///
    /// # Errors
    /// Returns the error of an operator that fails.
    pub fn push_first(&mut self, value: A, timestamp: Timestamp) -> Result<(), Error> {
        self.process_batch(0, Either::First(single_record(value, timestamp)))
    }

    /// Processes one record on the second input.
    ///
    /// # Errors
    /// Returns the error of an operator that fails.
    pub fn push_second(&mut self, value: B, timestamp: Timestamp) -> Result<(), Error> {
        self.process_batch(1, Either::Second(single_record(value, timestamp)))
    }

    /// Advances the watermark of the first input. The operator's watermark is the minimum of both inputs.
    ///
    /// # Errors
    /// Returns the error of an operator that fails.
    pub fn watermark_first(&mut self, watermark: Timestamp) -> Result<(), Error> {
        self.input_watermark(0, watermark)
    }

    /// Advances the watermark of the second input. The operator's watermark is the minimum of both inputs.
    ///
    /// # Errors
    /// Returns the error of an operator that fails.
    pub fn watermark_second(&mut self, watermark: Timestamp) -> Result<(), Error> {
        self.input_watermark(1, watermark)
    }

    /// Returns whether this record of the first input would be routed to this subtask.
    ///
    /// # Errors
    /// Fails if the record's key cannot be computed.
    pub fn takes_first(&self, value: &A) -> Result<bool, Error> {
        self.is_routed_here(&Either::First(single_record(value.clone(), 0)))
    }

    /// Returns whether this record of the second input would be routed to this subtask.
    ///
    /// # Errors
    /// Fails if the record's key cannot be computed.
    pub fn takes_second(&self, value: &B) -> Result<bool, Error> {
        self.is_routed_here(&Either::Second(single_record(value.clone(), 0)))
    }
}
