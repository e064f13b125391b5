//! The disk tier of keyed state: [sorted runs](super::runs), for which the operator's table is a write-back
//! cache. The same runs hold spilled keys and are listed by checkpoints.
//!
//! ```text
//! event                 in memory (* = changed)   runs, of which the newest wins
//! rows for a, b, c      a* b* c*
//! memory is full        a* c*                     [b]
//! checkpoint            a  c                      [b] [a c]
//! row for b, delete c   a  b*                     [b] [a c]
//! memory is full        b*                        [b] [a c] [no c]        a is dropped without a write
//! restore                                         [b] [a c]               keys are loaded on demand
//! ```
//!
//! Invariants: the runs have the current state of each key that is unchanged or not in memory. Deleted keys are
//! deleted in the runs before those are read or written. While all keys are in memory, no batch reads the runs.
//!
//! Each module imports only from those that are listed before it:
//!
//! - [`transfer`]: moving rows out of and into an operator; [`residency`]: whether all keys are in memory
//! - [`exported`]: encoding copied keys; [`appends`]: encoding new rows
//! - [`state`]: [`ColdState`], to which the remaining modules add methods
//! - [`write`](mod@write): writing whole keys; [`patch`]: writing journals; [`early`]: writing before a barrier
//! - [`policy`]: when to evict, and which keys
//! - [`wide`], [`reload`]: loading keys; [`snapshot`]: checkpoints and scans

mod appends;
mod early;
mod exported;
mod patch;
mod policy;
mod reload;
mod residency;
mod snapshot;
mod state;
mod transfer;
mod wide;
mod write;

pub(crate) use self::policy::warn_about_spilling;
pub(super) use self::snapshot::SpilledKeys;
pub(super) use self::state::ColdState;
pub(super) use self::transfer::{keys_per_chunk, wide_keys};
