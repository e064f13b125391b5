//! Spills keyed state: when memory is full, idle keys are moved to local disk, and reloaded when their next
//! row arrives.
//!
//! Each spill writes the colder half of the keys as a run that is sorted by *spill key*: the key group
//! followed by 48 bits of the key's hash ([`place`](streamkeeper_dataflow::spill::place)). Reloading takes a
//! key's rows out of their run.
//!
//! ```text
//! event                       in memory    on disk
//! rows for a, b, c, d, a, c   a b c d
//! memory is full              a c          run 1: b d
//! rows for b, e, a, b         a b c e      run 1: d                 b is reloaded, e is new
//! memory is full              a b          run 1: d   run 2: c e
//! ```
//!
//! Different keys can share a spill key, so a reload may return more keys than were requested.
//!
//! Invariant: while all keys fit in memory, the only overhead is counting bytes once per batch.
//!
//! Each module imports only from those that are listed before it:
//!
//! - [`row_format`]: the encoding of a spilled row; [`transfer`]: moving rows out of and into an operator
//! - [`state`]: [`ColdState`], to which the remaining modules add methods
//! - [`write`](mod@write): writing a run; [`policy`]: when to spill, and which keys
//! - [`reload`]: reloading keys; [`snapshot`]: reading spilled rows for checkpoints and scans

mod policy;
mod reload;
mod row_format;
mod snapshot;
mod state;
mod transfer;
mod write;

pub(crate) use self::policy::warn_about_spilling;
pub(super) use self::state::ColdState;
pub(super) use self::transfer::{keys_per_chunk, wide_keys};
