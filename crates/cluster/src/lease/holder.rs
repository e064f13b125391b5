//! The TaskManager's side of the [lease](super).

use super::{LeaseGrant, LeaseStamp, MAX_LEASE_MS, RENEWALS_PER_LEASE};

/// A renewal that is due. The TaskManager always asks the leader, if it has a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Renewal {
    /// Whether to read the stamp from ZooKeeper too, because the leader is late.
    pub(crate) reads_stamp: bool,
}

/// Decides when a TaskManager renews its lease, and until when it holds it.
#[derive(Debug, Default)]
pub(crate) struct LeaseHolder {
    expires_at: u64,
    last_grant: Option<LeaseGrant>,
    next_renewal_at: u64,
    is_reading_stamp: bool,
    /// The latest connection on which the leader has accepted the registration.
    admitted_connection: u64,
}

impl LeaseHolder {
    pub(crate) fn expires_at(&self) -> u64 {
        self.expires_at
    }

    pub(crate) fn next_renewal_at(&self) -> u64 {
        self.next_renewal_at
    }

    /// Returns the renewal that is due, if any.
    pub(crate) fn poll(&mut self, now: u64) -> Option<Renewal> {
        if now < self.next_renewal_at {
            return None;
        }
        let interval = self.last_grant.map_or(MAX_LEASE_MS, |grant| grant.duration_ms) / RENEWALS_PER_LEASE;
        self.next_renewal_at = now + interval.max(1);

        let is_leader_late =
            self.last_grant.is_some_and(|grant| now >= grant.requested_at + interval * 3 / 2);
        let reads_stamp = is_leader_late && !self.is_reading_stamp;
        self.is_reading_stamp |= reads_stamp;
        Some(Renewal { reads_stamp })
    }

    /// Must precede each command of the leader. Returns whether a new term begins, because the tasks may have been
    /// replaced since the previous connection.
    pub(crate) fn on_command(&mut self, connection: u64, now: u64) -> bool {
        let is_first = std::mem::replace(&mut self.admitted_connection, connection) != connection;
        is_first && now >= self.expires_at
    }

    pub(crate) fn on_grant(&mut self, grant: LeaseGrant) {
        self.expires_at = self.expires_at.max(grant.requested_at.saturating_add(grant.valid_ms));
        self.last_grant = Some(grant);
    }

    /// Handles the result of a read that was sent at `requested_at`. `None` means that it has failed.
    pub(crate) fn on_stamp_read(&mut self, requested_at: u64, stamp: Option<LeaseStamp>) {
        self.is_reading_stamp = false;
        if let Some(grant) = self.last_grant.filter(|grant| Some(grant.stamp) == stamp) {
            self.expires_at = self.expires_at.max(requested_at.saturating_add(grant.duration_ms));
        }
    }
}
