//! Keeps jobs off broken paths: pairs of TaskManagers that cannot connect, and TaskManagers that do not share a
//! checkpoint directory.
//!
//! Invariants: a job is placed on a broken pair only if no other placement is found. A job that takes checkpoints
//! gets no slot on a TaskManager that is known not to share its checkpoint directory.

use std::cmp::Reverse;

use streamkeeper_cluster_scheduler::placement::PlacementCandidate;
use streamkeeper_cluster_scheduler::placement::zones::place_by_zone;
use streamkeeper_dataflow::base::ids::WorkerId;

use super::SlotManager;
use super::path_health::describe_unshared;

/// Bounds the search for TaskManagers that all reach each other. It is exhaustive for up to ten suspects,
/// which are the TaskManagers that belong to a broken pair.
const MAX_SEARCH_STEPS: usize = 1024;

impl SlotManager {
    fn cannot_reach(&self, from: &WorkerId, to: &WorkerId) -> bool {
        let Some(addresses) = self.health.unreachable.get(from) else { return false };
        from != to
            && self.members.get(to).is_some_and(|member| addresses.contains(&member.worker.exchange_address))
    }

    /// Whether either of two TaskManagers cannot reach the other.
    pub(super) fn is_broken_pair(&self, a: &WorkerId, b: &WorkerId) -> bool {
        self.cannot_reach(a, b) || self.cannot_reach(b, a)
    }

    /// Whether a placement includes two TaskManagers of which one cannot reach the other.
    pub(crate) fn has_broken_pair(&self, slots: &[WorkerId]) -> bool {
        let mut reporters = self.health.unreachable.keys().filter(|worker| slots.contains(worker));
        reporters.any(|from| slots.iter().any(|to| self.cannot_reach(from, to)))
    }

    /// Describes each unreachable peer and each unshared checkpoint directory of a TaskManager.
    pub(crate) fn path_problems(&self, worker: &WorkerId) -> Vec<String> {
        let peers = self.members.iter().filter(|(peer, _)| self.cannot_reach(worker, peer));
        let peers = peers.map(|(peer, member)| {
            format!(
                "TaskManager {worker} cannot reach TaskManager {peer} at {}: check the network and the firewall \
                 between them (taskmanager.data.port)",
                member.worker.exchange_address
            )
        });
        let directories =
            self.health.unshared.keys().filter(|directory| self.health.lacks_directory(worker, directory));
        peers.chain(directories.map(|directory| describe_unshared(worker, directory))).collect()
    }

    /// Places a job on TaskManagers that all reach each other. Returns `None` if they have too few slots.
    pub(super) fn place_connected(
        &self,
        current: &[Option<WorkerId>],
        candidates: &[PlacementCandidate],
    ) -> Option<Vec<WorkerId>> {
        let broken_pairs = |host: &PlacementCandidate, among: &[PlacementCandidate]| {
            among.iter().filter(|other| self.is_broken_pair(&host.worker, &other.worker)).count()
        };
        let mut ranked = candidates.to_vec();
        ranked.sort_by_cached_key(|host| (broken_pairs(host, candidates), Reverse(host.slots - host.used)));

        // Either end of a broken pair may be at fault, so use as few such hosts as possible.
        let healthy_count = ranked.partition_point(|host| broken_pairs(host, candidates) == 0);
        let suspects = ranked.split_off(healthy_count);
        let mut steps_left = MAX_SEARCH_STEPS;
        self.add_suspects(current, &mut ranked, &suspects, &mut steps_left)
    }

    /// Extends `chosen` by suspects that reach all of its members, with backtracking, until the job fits.
    fn add_suspects(
        &self,
        current: &[Option<WorkerId>],
        chosen: &mut Vec<PlacementCandidate>,
        suspects: &[PlacementCandidate],
        steps_left: &mut usize,
    ) -> Option<Vec<WorkerId>> {
        if chosen.iter().map(|host| host.slots - host.used).sum::<usize>() >= current.len() {
            return place_by_zone(current, chosen);
        }

        for (index, suspect) in suspects.iter().enumerate() {
            *steps_left = steps_left.checked_sub(1)?;
            if chosen.iter().any(|host| self.is_broken_pair(&host.worker, &suspect.worker)) {
                continue;
            }
            chosen.push(suspect.clone());
            if let Some(placed) = self.add_suspects(current, chosen, &suspects[index + 1..], steps_left) {
                return Some(placed);
            }
            chosen.pop();
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use streamkeeper_dataflow::base::job_id::JobId;
    use streamkeeper_dataflow::executor::order::Worker;

    use super::*;

    const JOB: JobId = JobId([1; 16]);

    /// TaskManagers with these numbers of slots, named by their index.
    fn cluster(sizes: &[usize]) -> SlotManager {
        let mut slots = SlotManager::default();
        for (n, size) in sizes.iter().enumerate() {
            slots.register(Worker { id: n.to_string(), exchange_address: n.to_string() }, *size);
        }
        slots
    }

    #[test]
    fn placement_avoids_task_manager_pairs_without_connectivity_when_possible() {
        let sizes = [1, 3, 2, 1];
        let pairs = [(0, 1), (0, 2), (3, 0), (1, 2), (3, 1), (2, 3)];
        for network in 0..1 << pairs.len() {
            let broken: Vec<_> =
                (0..pairs.len()).filter(|n| network & (1 << n) != 0).map(|n| pairs[n]).collect();
            let is_connected =
                |hosts: &u32| broken.iter().all(|(a, b)| hosts & (1 << a) == 0 || hosts & (1 << b) == 0);
            let room = |hosts: u32| (0..4).filter(|n| hosts & (1 << n) != 0).map(|n| sizes[n]).sum::<usize>();
            let max_room = (0..16).filter(is_connected).map(room).max().unwrap();

            for needed in 1..=7 {
                let mut slots = cluster(&sizes);
                for (from, to) in &broken {
                    slots.health.unreachable.entry(from.to_string()).or_default().insert(to.to_string());
                }
                assert!(slots.place(JOB, &vec![None; needed]).is_some());
                assert_eq!(
                    slots.has_broken_pair(slots.reserved(JOB)),
                    needed > max_room,
                    "{broken:?}, {needed}"
                );
            }
        }
    }

    #[test]
    fn job_moves_off_a_cut_off_task_manager_only_to_one_that_is_not() {
        let mut slots = cluster(&[1, 1]);
        let [first, second] = ["0", "1"].map(String::from);
        slots.reserve(JOB, vec![first.clone()]);
        slots.health.record_cut_off(JOB, &first, "db:5432", 100);
        assert!(slots.reserve_preferred(JOB));
        assert_eq!(slots.reserved(JOB), ["1"]);

        slots.health.record_cut_off(JOB, &second, "kafka:9092", 200);
        assert!(!slots.reserve_preferred(JOB));
        assert!(slots.place(JOB, &[Some(second)]).is_some(), "a restart still finds a slot");
        assert_eq!(slots.reserved(JOB), ["1"]);

        slots.health.expire_cut_offs(100);
        assert!(slots.is_preferred(JOB, &first));
        assert_eq!(Vec::from_iter(slots.health.missed_endpoints(&[JOB].into(), &first)), ["db:5432"]);
    }

    #[test]
    fn unshared_directory_excludes_a_task_manager_only_for_jobs_that_use_it() {
        let mut slots = cluster(&[1, 1]);
        slots.health.unshared.insert("/a".into(), ["0".into()].into());
        slots.health.directories.insert(JOB, "/a".into());
        assert!(slots.place(JOB, &[None, None]).is_none() && slots.health.storage_problem(JOB).is_some());

        slots.health.directories.insert(JOB, "/b".into());
        assert!(slots.place(JOB, &[None, None]).is_some());
    }
}
