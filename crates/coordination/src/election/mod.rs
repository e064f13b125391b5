//! Leader election among JobManagers. Each candidate has a latch node. The winner writes itself into
//! `leader/epoch`, which fences its writes from then on.
//!
//! A lost connection only suspends leadership: writes wait, and leadership resumes if no other candidate has
//! taken over when ZooKeeper is reachable again. It is revoked only when the server expires the session, or
//! by another leader.
//!
//! - `core`: the candidate's pure state machine
//! - `task`: runs a candidate against ZooKeeper
//! - `leader`: leader retrieval, for all processes
//! - `leadership`: the leader's handle for fenced writes

mod core;
mod leader;
mod leadership;
#[cfg(test)]
mod simulation;
mod task;

pub use leader::LeaderDocument;
pub use leadership::Leadership;
pub use task::{CandidateInfo, Election, ElectionEvent, ElectionState};

#[deprecated(note = "renamed to `ElectionState`")]
#[doc(hidden)]
pub use self::ElectionState as Office;
