//! Leader election among JobManagers. Each candidate has a *latch node*, an ephemeral sequential znode. The
//! winner writes itself into `leader/epoch`, which fences its writes from then on.
//!
//! A lost connection only suspends leadership: writes wait, and leadership resumes if no other candidate has
//! been elected when ZooKeeper is reachable again. It is revoked only when the server expires the session, or
//! by another leader.
//!
//! # Example
//!
//! JobManager A stalls until its session expires, and B becomes the leader:
//!
//! ```text
//! step                              latch nodes   leader/epoch
//! A and B join                      a-1, b-2      no leader, version 0
//! A has the lowest node: acquires   a-1, b-2      A, epoch 1, version 1
//! A writes, checking version 1      a-1, b-2      (accepted)
//! A's session expires               b-2           A, epoch 1, version 1
//! B's watch on a-1 fires: acquires  b-2           B, epoch 2, version 2
//! A writes, checking version 1      b-2           (rejected: A is fenced)
//! ```
//!
//! The latch nodes only decide which candidate acquires leadership next. Safety comes from the version check,
//! so it does not depend on A noticing that it was replaced.
//!
//! # Modules
//!
//! - `documents`: the contents of the znodes
//! - `core`: the candidate's pure state machine
//! - `task`: runs a candidate against ZooKeeper
//! - `leader`: leader retrieval, for all processes
//! - `leadership`: the leader's handle for fenced writes
//! - `lease_stamp`: what renews the leases of TaskManagers

mod core;
mod documents;
mod leader;
mod leadership;
mod lease_stamp;
#[cfg(test)]
mod simulation;
mod task;

pub use documents::{CandidateInfo, LeaderDocument};
pub use leadership::Leadership;
pub use lease_stamp::LeaseStamp;
pub use task::{Election, ElectionEvent, ElectionState};
