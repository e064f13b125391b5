//! State: keyed, values that a function keeps for each key ([`ValueState`] and the others); and operator state, lists that a
//! function without keys keeps ([`OperatorStateWriter`]).
//!
//! Each key that has state has a slot, found once per record; a state is a column of values by slot, so that reading one
//! costs an index. Invariant: a key has a slot only while one of its states has a value, or while the function runs for it.
//!
//! When the state of a process has no room in its part of the memory (`taskmanager.memory.managed.size`), keys that were not used for long go to local
//! disk with their values and timers, as they would be written to a checkpoint, and come back when they are needed.

mod backend;
pub(crate) mod cold;
mod fingerprint;
mod frames;
mod handles;
mod held;
mod layout;
mod migration;
mod operator;
mod schema;
mod slots;
mod table;
mod timers;
mod ttl;
mod unclaimed;
mod values;

pub(crate) use backend::FOUND_AT_ONCE;
pub use backend::StateBackend;
pub use fingerprint::fingerprint;
pub(crate) use frames::{Frames, encode_item, encode_list};
pub use handles::{AggregatingState, ListState, MapState, ReducingState, ValueState};
pub(crate) use layout::Layout;
pub use operator::{OperatorStateReader, OperatorStateWriter};
pub(crate) use schema::Schema;
pub(crate) use slots::{Found, Keys};
pub use timers::TimeDomain;
pub(crate) use timers::Timers;
pub use ttl::{StateDescriptor, StateTtlConfig, StateVisibility, UpdateType};
pub(crate) use unclaimed::{UnclaimedPolicy, UnclaimedStates};
pub(crate) use values::Values;
