//! Broadcast state: data, such as rules, that is replicated to every subtask and updated while the job runs.
//!
//! Every subtask receives every record of the broadcast stream, and updates its broadcast state. A function
//! gets the state by `&mut` for broadcast records and by `&` for main-stream records, so the state is
//! identical in all subtasks if the function is deterministic.
//!
//! - [`state`]: the state and its descriptors
//! - [`process`]: non-keyed functions
//! - [`keyed`]: keyed functions
mod keyed;
mod process;
mod state;

use std::rc::Rc;

use streamkeeper_dataflow::transport::exchange::Exchange;

use crate::Data;
use crate::connect::{Connect, Two};
use crate::env::Topology;
use crate::key::KeySelector;
use crate::keyed::KeyedStream;
use crate::stream::DataStream;
use crate::task_input::FromPorts;

use crate::pipeline::Pipeline;
pub use keyed::{KeyedBroadcast, KeyedBroadcastContext, KeyedBroadcastProcessFunction};
pub use process::{Broadcast, BroadcastProcessFunction};
pub use state::{BroadcastDescriptor, BroadcastState, MapStateDescriptor};

/// A stream that is sent to every subtask, with the descriptor of its broadcast state. Created by
/// [`DataStream::broadcast_state`].
#[must_use = "a broadcast stream has no effect until it is passed to `connect`"]
pub struct BroadcastStream<R: Data, D> {
    from: FromPorts<R>,
    descriptor: D,
}

impl<R: Data, P: Pipeline<Out = R>> DataStream<R, P> {
    /// Turns the stream into a broadcast stream for [`DataStream::connect`] or [`KeyedStream::connect`], like
    /// Flink's `broadcast(descriptors)`. `descriptor` is a [`MapStateDescriptor`] or a tuple of several.
    ///
    /// See [`BroadcastProcessFunction`] for an example.
    pub fn broadcast_state<D: BroadcastDescriptor>(self, descriptor: D) -> BroadcastStream<R, D> {
        let (topology, ports) = self.close();
        if let Some(name) = state::find_duplicate_name(&descriptor) {
            topology.reject(format!(
                "broadcast state `{name}` is declared twice: state names must be unique within an operator"
            ));
        }
        let parallelism = ports.parallelism;
        BroadcastStream { from: ports.repartition(&Exchange::Broadcast, parallelism), descriptor }
    }
}

impl<T: Data, R: Data, D> Connect<DataStream<T>> for BroadcastStream<R, D> {
    type Connected = BroadcastConnectedStream<T, R, D>;

    fn after(self, left: DataStream<T>) -> Self::Connected {
        BroadcastConnectedStream { main: left, broadcast: self }
    }
}

impl<T: Data, S: KeySelector<T>, R: Data, D> Connect<KeyedStream<T, S>> for BroadcastStream<R, D> {
    type Connected = KeyedBroadcastConnectedStream<T, S, R, D>;

    fn after(self, left: KeyedStream<T, S>) -> Self::Connected {
        KeyedBroadcastConnectedStream { main: left, broadcast: self }
    }
}

/// A non-keyed stream connected with a broadcast stream.
#[must_use = "this adds no operator to the job until a function is applied, and the result ends in a sink"]
pub struct BroadcastConnectedStream<T: Data, R: Data, D> {
    main: DataStream<T>,
    broadcast: BroadcastStream<R, D>,
}

impl<T: Data, R: Data, D: BroadcastDescriptor> BroadcastConnectedStream<T, R, D> {
    /// Applies a broadcast process function to both streams, with the parallelism of the main stream.
    pub fn process<F>(self, function: F) -> DataStream<F::Out, Two<T, R, Broadcast<F, D>>>
    where
        F: BroadcastProcessFunction<T, R, Broadcast = D::State>,
    {
        let Self { main, broadcast } = self;
        let from = main.pipeline.and(broadcast.from);
        let stage = Broadcast { function, descriptor: broadcast.descriptor };
        DataStream::new(main.topology, from).then("Broadcast-Process", stage)
    }
}

/// A keyed stream connected with a broadcast stream.
#[must_use = "this adds no operator to the job until a function is applied, and the result ends in a sink"]
pub struct KeyedBroadcastConnectedStream<T: Data, S: KeySelector<T>, R: Data, D> {
    main: KeyedStream<T, S>,
    broadcast: BroadcastStream<R, D>,
}

impl<T, S, R, D> KeyedBroadcastConnectedStream<T, S, R, D>
where
    T: Data,
    S: KeySelector<T>,
    S::Key: Sync,
    R: Data,
    D: BroadcastDescriptor,
{
    /// Applies a keyed broadcast process function to both streams.
    #[expect(clippy::type_complexity, reason = "it is not written down by hand")]
    pub fn process<F>(self, function: F) -> DataStream<F::Out, Two<T, R, KeyedBroadcast<F, S, D>>>
    where
        F: KeyedBroadcastProcessFunction<S::Key, T, R, Broadcast = D::State>,
    {
        let Self { main, broadcast } = self;
        let topology: Rc<Topology> = main.topology;
        let stage = KeyedBroadcast { function, selector: main.selector, descriptor: broadcast.descriptor };
        DataStream::new(topology, main.from.and(broadcast.from)).then("Co-Process-Broadcast-Keyed", stage)
    }
}
