//! Reads the keyed state in the [incremental checkpoints of release
//! 0.2.0](streamkeeper_dataflow::snapshot::legacy), which consist of a base and deltas. Only a restore enters
//! this module.
//!
//! - [`deltas`]: applies the deltas to an operator's state
//! - [`edits`]: the changes within large keys; [`tombstones`]: the deleted keys

mod deltas;
mod edits;
mod tombstones;

pub use self::edits::EditedKeys;
pub(crate) use self::tombstones::DELETED_KEYS_STATE;
