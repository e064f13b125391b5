//! Keyed state ([`ValueState`] and the other handles), and operator state for non-keyed functions
//! ([`OperatorStateWriter`]).
//!
//! Each key with state has a slot: a dense index, which is looked up once per record. A state is a column of
//! values indexed by slot. Invariant: a key has a slot only while it has a value or a timer, or while the
//! function runs for it.
//!
//! Changed keys are written to sorted runs, which checkpoints share. When state exceeds the process's budget
//! (`taskmanager.memory.managed.size`), idle keys are evicted with their values and timers, and reloaded on demand.

mod backend;
mod column;
mod fingerprint;
mod frames;
mod handles;
mod key_timers;
mod layout;
mod migration;
mod operator;
mod resident;
mod schema;
mod slots;
pub(crate) mod spill;
mod table;
mod timers;
mod ttl;
mod unclaimed;
mod values;

pub use backend::StateBackend;
pub use fingerprint::fingerprint;
pub(crate) use frames::encode_item;
pub use handles::{AggregatingState, ListState, MapState, ReducingState, ValueState};
pub(crate) use key_timers::KeyTimers;
pub(crate) use layout::Layout;
pub use operator::{OperatorStateReader, OperatorStateWriter};
pub(crate) use schema::Schema;
pub(crate) use slots::{KeySlot, Keys, LOOKUP_BATCH_KEYS};
pub use timers::TimeDomain;
pub(crate) use timers::Timers;
pub use ttl::{StateDescriptor, StateTtlConfig, StateVisibility, UpdateType};
pub(crate) use unclaimed::{UnclaimedPolicy, UnclaimedStates};
pub(crate) use values::Values;
