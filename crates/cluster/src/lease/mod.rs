//! A TaskManager's lease. Both sides are pure state machines, whose times are milliseconds of their own monotonic
//! clocks.
//!
//! Invariant: while a task or standby shard holds its lease, no successor of it has been started.
//!
//! Every renewal counts from when its request was *sent*, so a delayed response or a frozen process gains no time.
//!
//! 1. **The leader grants the lease** ([`LeaseGrantor`]) each second, and replaces no TaskManager before its lease has
//!    expired. Only the death of a process, or its own word, ends a lease early.
//! 2. **A leader grants only time that its successor waits out.** A new leader replaces no TaskManager for
//!    [`MAX_LEASE_MS`], so a grant ends that long after the last *confirmation* that no later leader had begun.
//!    ZooKeeper confirms that. During its outage, all standbys together confirm it, provided that most TaskManagers
//!    still reach the leader. A deposed leader in a minority gets neither.
//! 3. **ZooKeeper renews the lease** ([`LeaseHolder`]) while the leader is silent, for as long as it shows the
//!    [`LeaseStamp`] of the last grant. An election changes the stamp. So does a leader that misses a TaskManager's
//!    requests, and it counts the lease from then.
//! 4. **A lease that has expired between two connections starts a new term.** The tasks of an earlier term hold no
//!    lease until a job master adopts them, so a replaced task never holds one again.
//!
//! Peers alone renew nothing, because a leader with ZooKeeper may replace any number of TaskManagers.
//!
//! The protocol assumes that:
//!
//! - clocks keep running, and drift by less than the grantor's margin;
//! - a port that refuses connections belongs to a dead process;
//! - a ZooKeeper leader that has lost its quorum stops serving before its successor starts, within that margin;
//! - a TaskManager that is still connected receives `Close`. An upgrade does not wait for it, so if the connection
//!   fails just then, the old version's tasks keep their lease until it expires;
//! - no JobManager is added while all others and most TaskManagers are cut off from a working ZooKeeper. To both sides,
//!   that looks like an ordinary failure of the other.

mod grantor;
mod holder;
#[cfg(test)]
mod simulation;

use serde::{Deserialize, Serialize};
pub(crate) use streamkeeper_coordination::election::LeaseStamp;

pub(crate) use self::grantor::{GrantorEffect, GrantorEvent, LeaseGrantor};
pub(crate) use self::holder::LeaseHolder;

/// The longest lease under any configuration. It is a constant, because a leader does not know its predecessor's.
const MAX_LEASE_MS: u64 = 6_000;

/// How often a lease is renewed within its duration.
const RENEWALS_PER_LEASE: u64 = 6;

/// The leader's response to a request for the lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LeaseGrant {
    /// When the request was sent, on the TaskManager's clock.
    requested_at: u64,
    /// How long after the request the lease expires. It is at most `duration_ms`.
    valid_ms: u64,
    /// The duration of a renewal by ZooKeeper.
    duration_ms: u64,
    stamp: LeaseStamp,
}
