//! Drives the leader's side of the TaskManagers' [leases](crate::lease).

use streamkeeper_dataflow::base::ids::WorkerId;

use super::{Dispatcher, Effect};
use crate::lease::GrantorEffect;
use crate::rpc::message::Command;

impl Dispatcher {
    pub(super) fn on_lease_request(&mut self, worker: &WorkerId, requested_at: u64) {
        if self.is_reachable(worker) {
            self.slots.lock().leases.on_request(worker, requested_at, self.now.ms);
        }
    }

    /// Grants the requested leases, and confirms the leadership when that is due.
    pub(super) fn poll_leases(&mut self) {
        let due = self.slots.lock().leases.poll(self.now.ms);
        self.effects.extend(due.into_iter().map(|effect| match effect {
            GrantorEffect::Grant(worker, grant) => Effect::Send(worker, Command::GrantLease(grant)),
            GrantorEffect::ReadStamp { requested_at, revokes } => {
                Effect::ReadLeaseStamp { requested_at, revokes }
            }
            GrantorEffect::AskStandbys { requested_at } => {
                Effect::SendToStandbys(Command::ConfirmLeader(requested_at))
            }
        }));
    }
}
