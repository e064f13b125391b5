//! Windows, which split a stream into finite groups of records.
//!
//! [`KeyedStream::window`](crate::KeyedStream::window) takes an assigner, which assigns each record to
//! windows. A trigger decides when a window fires: by default, when the watermark or the clock passes its
//! end. An evictor may remove records first. Depending on its function, a window stores a reduced record, an
//! accumulator, or all its records.
//!
//! ```
//! use std::time::Duration;
//! use streamkeeper_datastream::StreamExecutionEnvironment;
//! use streamkeeper_datastream::window::{CountTrigger, GlobalWindows, PurgingTrigger};
//!
//! let env = StreamExecutionEnvironment::new();
//! let pairs = env
//!     .from_collection(1..=5i64)
//!     .key_by(|_| 0)
//!     .window(GlobalWindows)
//!     .trigger(PurgingTrigger::of(CountTrigger::of(2)))
//!     .reduce(|a, b| a + b)
//!     .collect();
//! env.execute("sums of two")?;
//! assert_eq!(pairs.take(), [3, 7]);
//! # Ok::<(), streamkeeper_datastream::Error>(())
//! ```
//!
//! A result's timestamp is the last millisecond of its window, so windows can be chained. A record that
//! arrives after its window's end plus the allowed lateness is late: it is dropped and counted
//! (`numLateRecordsDropped`), or sent to a side output.
//!
//! - [`WindowAssigner`]s: tumbling, sliding and session windows in event or processing time, and
//!   [`GlobalWindows`]
//! - [`Trigger`]s: [`EventTimeTrigger`], [`ProcessingTimeTrigger`], [`CountTrigger`], [`DeltaTrigger`], and
//!   continuous and purging triggers
//! - [`Evictor`]s: [`CountEvictor`], [`TimeEvictor`], [`DeltaEvictor`]
//! - [`WindowedStream`] and [`ProcessWindowFunction`]: settings and window functions
//! - [`JoinedStreams`] and [`CoGroupedStreams`]: window joins
//!
//! There are two operators. In the common case, aligned event-time windows with the default trigger and no
//! evictor, each window is a pane: one map of keys that is emitted and dropped as a whole, without timers.
//! All other windows are stored by key, with timers.
mod aligned;
mod assigner;
mod earliest;
mod entry;
mod evictor;
mod fold;
mod function;
mod general;
mod join;
mod merging;
mod operator;
mod panes;
mod session;
mod state;
mod store;
mod stream;
mod time_window;
mod trigger;
mod triggers;

pub use assigner::{
    Aligned, AlignedAs, SlidingEventTimeWindows, SlidingProcessingTimeWindows, TumblingEventTimeWindows,
    TumblingProcessingTimeWindows, WindowAssigner, WindowAssignerContext,
};
pub use entry::AllKeys;
pub use evictor::{CountEvictor, DeltaEvictor, Evictor, TimeEvictor, TimestampedValue};
pub use fold::{
    Aggregated, Evict, Evicted, Eviction, Folded, Gather, Listed, NoEvictor, Processed, Reduced, WindowFold,
};
pub use function::{Apply, ApplyOne, PassThrough, ProcessWindowFunction, WindowContext};
pub use join::{
    Both, BothFn, CoGroup, CoGroupedStreams, EqualTo, Groups, Join, JoinedStreams, Pairs, PairsWith, Tagged,
    TwoStreams, UnionKey, Where, WithWindow,
};
pub use operator::{WindowLogic, Windows};
pub use session::{
    DynamicGap, EventTimeSessionWindows, GlobalWindows, ProcessingTimeSessionWindows, SessionGap,
};
pub use state::{WindowState, WindowStates};
pub use stream::WindowedStream;
pub use time_window::{GlobalWindow, TimeWindow, Window};
pub use trigger::{Trigger, TriggerContext, TriggerResult};
pub use triggers::{
    ContinuousEventTimeTrigger, ContinuousProcessingTimeTrigger, CountTrigger, DeltaTrigger,
    EventTimeTrigger, NeverTrigger, ProcessingTimeTrigger, PurgingTrigger,
};
