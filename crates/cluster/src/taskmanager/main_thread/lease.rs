//! Drives the TaskManager's side of its [lease](crate::lease).

use std::time::{Duration, Instant};

use streamkeeper_cluster_common::time::monotonic_ms;
use streamkeeper_dataflow::base::fencing::Lease;
use streamkeeper_diagnostics::warn;
use streamkeeper_zookeeper::spawn;

use super::{Event, TaskManagerThread};
use crate::lease::{LeaseGrant, LeaseStamp};
use crate::rpc::message::FromTaskManager;

impl TaskManagerThread {
    pub(super) fn renew_lease_if_due(&mut self) {
        let now = monotonic_ms();
        let Some(renewal) = self.lease_holder.poll(now) else { return };
        self.send(self.link.attempt(), &FromTaskManager::RequestLease(now));
        if renewal.reads_stamp {
            self.read_lease_stamp(now);
        }
        for job in self.jobs.values_mut() {
            job.end_lease_if_unresponsive(&self.lease);
        }
    }

    fn read_lease_stamp(&mut self, requested_at: u64) {
        let cluster = self.setup.coordination.clone();
        let events = self.events.clone();
        let read = async move {
            let stamp = cluster.lease_stamp().await;
            let stamp = stamp.inspect_err(|error| tracing::debug!("cannot renew the lease: {error}")).ok();
            // The receiver is gone once the TaskManager has stopped.
            let _ = events.send(Event::LeaseStampRead(requested_at, stamp));
        };
        match spawn(read) {
            Ok(task) => self.lease_stamp_read = Some(task),
            Err(error) => {
                warn!(Retry, "cannot renew the lease in ZooKeeper: {error}");
                self.lease_holder.on_stamp_read(requested_at, None);
            }
        }
    }

    /// Begins a new term if the tasks may have been replaced before this connection. Precedes each command.
    pub(super) fn check_lease_term(&mut self, attempt: u64) {
        if self.lease_holder.on_command(attempt, monotonic_ms()) {
            self.lease.end();
            self.lease = Lease::expired();
            self.jobs.values_mut().for_each(|job| job.begin_lease_term(&self.lease));
        }
    }

    pub(super) fn on_lease_granted(&mut self, grant: LeaseGrant) {
        self.lease_holder.on_grant(grant);
        self.publish_lease();
    }

    pub(super) fn on_lease_stamp_read(&mut self, requested_at: u64, stamp: Option<LeaseStamp>) {
        self.lease_holder.on_stamp_read(requested_at, stamp);
        self.publish_lease();
    }

    fn publish_lease(&self) {
        // Read the instant first, so that a pause between the two readings shortens the lease.
        let now = Instant::now();
        let remaining_ms = self.lease_holder.expires_at().saturating_sub(monotonic_ms());
        self.lease.renew_until(now + Duration::from_millis(remaining_ms));
    }
}
