//! Decides when a standby replaces a leader that is alive, but that the TaskManagers cannot work with. Performs
//! no I/O.
//!
//! Invariant: leadership settles under any lasting fault. Deposing a leader for reachability strictly increases the slots
//! that reach the leader, and each JobManager becomes the leader at most once for unshared storage. A leader that is
//! cut off from a job's service asks to be replaced, which the cooldown limits.

use streamkeeper_coordination::membership::TaskManagers;

use crate::leader_report::{HANDOVER_KEY, Reachability, UNSHARED_STORAGE_KEY};

/// The minimum time between a JobManager's depositions of leaders that some TaskManagers still reach. It limits
/// the leader changes that an intermittent fault causes.
const COOLDOWN_MS: u64 = 60_000;

/// One JobManager's record of the leaders that it has deposed. Times are milliseconds of a monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct DeposePolicy {
    deposed_epoch: u64,
    cooldown_until: Option<u64>,
    /// Whether this JobManager has already led with unshared storage, or has deposed a leader for that
    /// reason.
    has_tried_storage: bool,
}

impl DeposePolicy {
    /// Records whether most TaskManagers lack this JobManager's storage while it is the leader.
    pub(crate) fn observe_as_leader(&mut self, epoch: u64, members: &TaskManagers) {
        self.has_tried_storage |= majority_lacks_storage(epoch, members);
    }

    /// The end of the cooldown.
    pub(crate) fn next_tick(&self) -> Option<u64> {
        self.cooldown_until
    }

    /// Ends the cooldown if it is over, and returns whether it did.
    pub(crate) fn end_cooldown(&mut self, now: u64) -> bool {
        self.cooldown_until.take_if(|until| *until <= now).is_some()
    }

    /// Returns the reason if `standby` should now depose the leader of `epoch`, and records that.
    pub(crate) fn decide(
        &mut self,
        standby: &str,
        epoch: u64,
        members: &TaskManagers,
        now: u64,
    ) -> Option<String> {
        if epoch == self.deposed_epoch {
            return None;
        }

        let mut leader_slots = 0;
        let mut standby_slots = 0;
        for (_, member) in members.iter() {
            let report = Reachability::from_document(member).filter(|report| report.epoch == epoch);
            if report.as_ref().is_none_or(|report| report.reaches_leader) {
                leader_slots += u64::from(member.slots);
            }
            if report.is_some_and(|report| report.standbys.contains(standby)) {
                standby_slots += u64::from(member.slots);
            }
        }

        let may_depose = leader_slots == 0 || self.cooldown_until.is_none();
        let reason = if standby_slots > leader_slots && may_depose {
            self.cooldown_until = Some(now + COOLDOWN_MS);
            format!(
                "TaskManagers with {leader_slots} slots reach its RPC port, and {standby_slots} reach this standby's"
            )
        } else if !self.has_tried_storage && majority_lacks_storage(epoch, members) {
            self.has_tried_storage = true;
            "most TaskManagers do not share its checkpoint directory".to_owned()
        } else if self.cooldown_until.is_none() && requests_handover(epoch, members) {
            self.cooldown_until = Some(now + COOLDOWN_MS);
            "it cannot reach a source or sink that a TaskManager reaches".to_owned()
        } else {
            return None;
        };
        self.deposed_epoch = epoch;
        Some(reason)
    }
}

fn requests_handover(epoch: u64, members: &TaskManagers) -> bool {
    members.iter().any(|(_, member)| member.details[HANDOVER_KEY] == epoch)
}

fn majority_lacks_storage(epoch: u64, members: &TaskManagers) -> bool {
    let lacking = members.iter().filter(|(_, member)| member.details[UNSHARED_STORAGE_KEY] == epoch);
    2 * lacking.count() > members.len()
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use streamkeeper_coordination::membership::TaskManagerDocument;

    use super::*;
    use crate::leader_report::REACHABILITY_KEY;

    fn members(details: impl Fn(usize) -> serde_json::Value) -> TaskManagers {
        let member = |n: usize| TaskManagerDocument {
            id: n.to_string(),
            slots: 1,
            details: details(n),
            ..Default::default()
        };
        (0..3).map(member).collect()
    }

    /// The reports of three TaskManagers. Bit `3 * j + t` of `paths` says that TaskManager t reaches JobManager j.
    fn reports(paths: u32, leader: usize, epoch: u64) -> TaskManagers {
        members(|task_manager| {
            let reaches = |job_manager: usize| paths & (1 << (3 * job_manager + task_manager)) != 0;
            let standbys = (0..3).filter(|n| *n != leader && reaches(*n)).map(|n| n.to_string()).collect();
            json!({ REACHABILITY_KEY: Reachability { epoch, reaches_leader: reaches(leader), standbys } })
        })
    }

    #[test]
    fn standby_grants_one_handover_per_cooldown() {
        let requests = |epoch: u64| members(|n| json!({ HANDOVER_KEY: (n == 0).then_some(epoch) }));
        let mut policy = DeposePolicy::default();
        assert_eq!(policy.decide("standby", 2, &requests(1), 0), None, "an earlier leader has asked");
        assert!(policy.decide("standby", 2, &requests(2), 0).is_some());
        assert_eq!(policy.decide("standby", 4, &requests(4), 1_000), None);
        assert!(policy.end_cooldown(COOLDOWN_MS));
        assert!(policy.decide("standby", 4, &requests(4), COOLDOWN_MS).is_some());
    }

    #[test]
    fn leadership_settles_on_the_most_reachable_job_manager_in_every_network() {
        for paths in 0..1_u32 << 9 {
            let mut job_managers: [DeposePolicy; 3] = Default::default();
            let mut leader = 0;
            let mut epoch = 1;
            for turn in 0..30 {
                let standby = turn % 3;
                let now = turn as u64 * COOLDOWN_MS;
                let members = reports(paths, leader, epoch);
                job_managers[standby].end_cooldown(now);
                if job_managers[standby].decide(&standby.to_string(), epoch, &members, now).is_some() {
                    leader = standby;
                    epoch += 1;
                }
            }

            let reached = |job_manager: usize| ((paths >> (3 * job_manager)) & 7).count_ones();
            assert!(epoch <= 3 && (0..3).all(|other| reached(other) <= reached(leader)), "{paths:09b}");
        }
    }

    #[test]
    fn cooldown_applies_unless_no_task_manager_reaches_the_leader() {
        let mut policy = DeposePolicy::default();
        assert!(policy.decide("1", 2, &reports(0b111_011, 0, 1), 0).is_none(), "the reports are outdated");
        assert!(policy.decide("1", 2, &reports(0b111_011, 0, 2), 0).is_some());
        assert!(policy.decide("1", 4, &reports(0b111_011, 0, 4), 1).is_none());
        assert!(policy.decide("1", 4, &reports(0b111_000, 0, 4), 1).is_some());
    }

    #[test]
    fn unshared_checkpoint_storage_causes_only_one_deposition() {
        let lacking = |count: usize, epoch: u64| {
            members(|n| json!({ UNSHARED_STORAGE_KEY: (n < count).then_some(epoch) }))
        };
        let mut policy = DeposePolicy::default();
        assert!(policy.decide("1", 1, &lacking(1, 1), 0).is_none());
        assert!(policy.decide("1", 1, &lacking(2, 1), 0).is_some());
        assert!(policy.decide("1", 3, &lacking(3, 3), 0).is_none());
    }
}
