//! The leader's side of the [lease](super).

use std::collections::BTreeMap;
use std::time::Duration;

use streamkeeper_dataflow::base::ids::WorkerId;

use super::{LeaseGrant, LeaseStamp, MAX_LEASE_MS, RENEWALS_PER_LEASE};

/// The response to a [`GrantorEffect`]. `requested_at` is the time of that effect.
#[derive(Debug, Clone)]
pub(crate) enum GrantorEvent {
    /// ZooKeeper has this stamp, and lists the other JobManagers with these ids.
    StampRead { requested_at: u64, stamp: LeaseStamp, standbys: Vec<String> },
    /// ZooKeeper has not responded.
    StampUnavailable,
    /// A standby follows this leader.
    StandbyConfirmed { requested_at: u64, standby: String },
}

/// An action that the grantor requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum GrantorEffect {
    Grant(WorkerId, LeaseGrant),
    /// Read the stamp from ZooKeeper, after changing it if `revokes` is set.
    ReadStamp {
        requested_at: u64,
        revokes: bool,
    },
    /// Ask the standbys whether they follow this leader.
    AskStandbys {
        requested_at: u64,
    },
}

/// The leader's record of one TaskManager's lease.
#[derive(Debug, Default)]
struct Tenant {
    /// When its latest request arrived.
    heard_at: u64,
    /// The time in that request, until it is granted.
    pending_request: Option<u64>,
    /// The stamp with which ZooKeeper still renews the lease. The lease has no known end while this is set.
    stamp: Option<LeaseStamp>,
    /// When the leader saw that stamp change.
    revoked_at: Option<u64>,
}

/// Grants leases, and knows when a TaskManager may be replaced. The default has granted none, and has no predecessor.
#[derive(Debug, Default)]
pub(crate) struct LeaseGrantor {
    epoch: u64,
    duration_ms: u64,
    /// When the leases of all earlier leaders have expired.
    inherited_until: u64,
    tenants: BTreeMap<WorkerId, Tenant>,
    stamp: Option<LeaseStamp>,
    /// The latest time at which no later leader had begun.
    confirmed_at: u64,
    /// The standbys that ZooKeeper has listed last, each with its latest confirmation.
    standbys: BTreeMap<String, u64>,
    is_reading_stamp: bool,
    next_confirmation_at: u64,
}

/// How long the leader waits for a lease of this duration. The margin covers the drift of clocks.
fn with_margin(duration_ms: u64) -> u64 {
    duration_ms + duration_ms / RENEWALS_PER_LEASE
}

impl LeaseGrantor {
    /// The grantor of a leader that was elected before `now`. The lease of a silent TaskManager is revoked and
    /// expires within about `heartbeat_timeout`.
    pub(crate) fn new(epoch: u64, heartbeat_timeout: Duration, now: u64) -> Self {
        let timeout_ms = u64::try_from(heartbeat_timeout.as_millis()).unwrap_or(u64::MAX);
        Self {
            epoch,
            duration_ms: MAX_LEASE_MS.min(timeout_ms / 5 * 3),
            inherited_until: now + with_margin(MAX_LEASE_MS),
            ..Self::default()
        }
    }

    /// From when a TaskManager holds no lease. `None` while it can still renew it.
    pub(crate) fn expiry(&self, worker: &WorkerId) -> Option<u64> {
        match self.tenants.get(worker) {
            Some(Tenant { stamp: Some(_), .. }) => None,
            Some(Tenant { revoked_at: Some(revoked_at), .. }) => {
                Some(self.inherited_until.max(revoked_at + with_margin(self.duration_ms)))
            }
            _ => Some(self.inherited_until),
        }
    }

    /// Whether a TaskManager holds no lease, so that it may be replaced.
    pub(crate) fn has_expired(&self, worker: &WorkerId, now: u64) -> bool {
        self.expiry(worker).is_some_and(|expiry| expiry <= now)
    }

    /// Drops the record of a TaskManager that is dead, or whose lease has expired.
    pub(crate) fn remove(&mut self, worker: &WorkerId) {
        self.tenants.remove(worker);
    }

    /// Records a request of a registered TaskManager. The next [`Self::poll`] grants it, if it can.
    pub(crate) fn on_request(&mut self, worker: &WorkerId, requested_at: u64, now: u64) {
        let tenant = self.tenants.entry(worker.clone()).or_default();
        tenant.heard_at = now;
        tenant.pending_request = Some(requested_at);
    }

    /// Drops the pending request of a TaskManager whose connection has ended.
    pub(crate) fn on_disconnected(&mut self, worker: &WorkerId) {
        if let Some(tenant) = self.tenants.get_mut(worker) {
            tenant.pending_request = None;
        }
    }

    pub(crate) fn on_event(&mut self, event: GrantorEvent, now: u64) {
        match event {
            GrantorEvent::StampRead { requested_at, stamp, standbys } => {
                self.is_reading_stamp = false;
                self.on_stamp_read(requested_at, stamp, standbys, now);
            }
            GrantorEvent::StampUnavailable => self.is_reading_stamp = false,
            GrantorEvent::StandbyConfirmed { requested_at, standby } => {
                if let Some(confirmed_at) = self.standbys.get_mut(&standby) {
                    *confirmed_at = requested_at.max(*confirmed_at);
                }
            }
        }
    }

    fn on_stamp_read(&mut self, requested_at: u64, stamp: LeaseStamp, standbys: Vec<String>, now: u64) {
        if stamp.epoch != self.epoch {
            // The leader is deposed, so it must not rely on its standbys either.
            self.stamp = None;
            return;
        }

        for tenant in self.tenants.values_mut() {
            if tenant.stamp.take_if(|granted| *granted != stamp).is_some() {
                tenant.revoked_at = Some(now);
            }
        }
        self.stamp = Some(stamp);
        self.confirmed_at = self.confirmed_at.max(requested_at);
        self.standbys = standbys.into_iter().map(|standby| (standby, requested_at)).collect();
    }

    /// Returns the actions that are due.
    pub(crate) fn poll(&mut self, now: u64) -> Vec<GrantorEffect> {
        let mut effects = Vec::new();
        if !self.tenants.is_empty() && now >= self.next_confirmation_at {
            self.next_confirmation_at = now + (self.duration_ms / RENEWALS_PER_LEASE).max(1);
            effects.push(GrantorEffect::AskStandbys { requested_at: now });
            if !std::mem::replace(&mut self.is_reading_stamp, true) {
                let revokes =
                    self.tenants.values().any(|tenant| tenant.stamp.is_some() && self.is_silent(tenant, now));
                effects.push(GrantorEffect::ReadStamp { requested_at: now, revokes });
            }
        }
        self.grant_pending_requests(now, &mut effects);
        effects
    }

    /// When [`Self::poll`] is due, or when a lease expires that only an earlier leader can have granted.
    pub(crate) fn next_tick(&self, now: u64) -> Option<u64> {
        let confirmation = (!self.tenants.is_empty()).then_some(self.next_confirmation_at);
        confirmation.into_iter().chain(Some(self.inherited_until).filter(|until| *until > now)).min()
    }

    fn is_silent(&self, tenant: &Tenant, now: u64) -> bool {
        now >= tenant.heard_at + self.duration_ms / 2
    }

    fn grant_pending_requests(&mut self, now: u64, effects: &mut Vec<GrantorEffect>) {
        let Some(stamp) = self.stamp else { return };
        let silent_count = self.tenants.values().filter(|tenant| self.is_silent(tenant, now)).count();
        if 2 * silent_count < self.tenants.len() {
            let confirmed_by_standbys = self.standbys.values().copied().min().unwrap_or(now);
            self.confirmed_at = self.confirmed_at.max(confirmed_by_standbys);
        }

        let valid_ms = (self.confirmed_at + MAX_LEASE_MS).saturating_sub(now).min(self.duration_ms);
        if valid_ms == 0 {
            return;
        }
        for (worker, tenant) in &mut self.tenants {
            let Some(requested_at) = tenant.pending_request.take() else { continue };
            tenant.stamp = Some(stamp);
            let grant = LeaseGrant { requested_at, valid_ms, duration_ms: self.duration_ms, stamp };
            effects.push(GrantorEffect::Grant(worker.clone(), grant));
        }
    }
}
