//! Slot placement: a pure function that assigns a job's slots to TaskManagers.
//!
//! A slot runs one subtask of each vertex (Flink's default slot sharing), so a job needs as many slots as its
//! highest parallelism.
//!
//! Invariant: a slot stays where it is while its TaskManager is available and has capacity. Each other slot of a
//! *packed* job joins the job's other slots, as long as their TaskManager has a core for each. The remaining slots
//! go to the TaskManager with the fewest slots of this job, and among those to the least utilized one, by
//! slots, CPU and state. Rebalancing by slot counts converges in one pass: a second pass moves nothing. The
//! result is deterministic.
//!
//! - `load`: the measured load of slots; `balance`: the moves that even it out
//! - `zones`: placement within one zone; `blocklist`: TaskManagers on which tasks keep failing
//! - `options`: settings

pub mod balance;
pub mod blocklist;
pub mod load;
pub mod options;
pub mod zones;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use streamkeeper_dataflow::base::ids::WorkerId;
use streamkeeper_dataflow::data::key_group::range_of;

/// A TaskManager on which slots can be placed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PlacementCandidate {
    /// The TaskManager's id.
    pub worker: WorkerId,
    /// The TaskManager's total number of slots.
    pub slots: usize,
    /// The number of slots that other jobs have reserved.
    pub used: usize,
    /// The TaskManager's zone; empty if it has no zone label.
    pub zone: String,
    /// The sum of the TaskManager's CPU share and memory share that other jobs use, in thousandths.
    pub pressure: usize,
    /// How many of the job's slots the TaskManager takes before the job is spread. It is 0 unless the job is packed.
    pub packed_slots: usize,
}

/// Assigns each of a job's slots to a TaskManager. `current` holds each slot's present TaskManager, if any.
/// Returns `None` if too few slots are free.
pub fn place(current: &[Option<WorkerId>], candidates: &[PlacementCandidate]) -> Option<Vec<WorkerId>> {
    let mut hosts: Vec<Host<'_>> = candidates.iter().map(Host::new).collect();
    hosts.sort_by(|a, b| a.candidate.worker.cmp(&b.candidate.worker));
    let mut placed: Vec<Option<usize>> = vec![None; current.len()];
    for (slot, worker) in current.iter().enumerate() {
        let host =
            worker.as_ref().and_then(|w| hosts.binary_search_by(|host| host.candidate.worker.cmp(w)).ok());
        if let Some(host) = host.filter(|host| hosts[*host].has_room()) {
            hosts[host].job_slots += 1;
            placed[slot] = Some(host);
        }
    }

    let mut unplaced_count = placed.iter().filter(|slot| slot.is_none()).count();
    for slot in placed.iter_mut().filter(|slot| slot.is_none()) {
        let best = best_packing_host(&hosts, unplaced_count).or_else(|| best_spreading_host(&hosts))?;
        hosts[best].job_slots += 1;
        unplaced_count -= 1;
        *slot = Some(best);
    }

    debug_assert!(!hosts.iter().any(Host::is_overbooked), "a TaskManager got more slots than it has free");
    placed.into_iter().map(|host| Some(hosts[host?].candidate.worker.clone())).collect()
}

/// The host that has most of the job's slots, or else can take most of its unplaced ones.
fn best_packing_host(hosts: &[Host<'_>], unplaced_count: usize) -> Option<usize> {
    let open = hosts.iter().enumerate().filter(|(_, host)| host.packing_room() > 0);
    let best = open.min_by_key(|(_, host)| {
        (Reverse(host.job_slots), Reverse(host.packing_room().min(unplaced_count)), host.load())
    });
    best.map(|(index, _)| index)
}

fn best_spreading_host(hosts: &[Host<'_>]) -> Option<usize> {
    let open = hosts.iter().enumerate().filter(|(_, host)| host.has_room());
    open.min_by_key(|(_, host)| (host.job_slots, host.load())).map(|(index, _)| index)
}

/// Evens out slot usage with few moves, and returns the new placements of the jobs that move. First each job
/// is spread separately, as in [`place`]. Then slots move one by one from the fullest TaskManagers to the
/// emptiest, while that improves the balance and keeps their job evenly spread. `hosts` has each
/// TaskManager's slot count. Jobs with slots outside `hosts` stay, like those that `is_movable` rejects.
pub fn rebalance<J: Ord + Copy>(
    jobs: &BTreeMap<J, Vec<WorkerId>>,
    hosts: &BTreeMap<WorkerId, usize>,
    is_movable: impl Fn(J) -> bool,
) -> BTreeMap<J, Vec<WorkerId>> {
    let ids: Vec<&WorkerId> = hosts.keys().collect();
    let slots: Vec<usize> = hosts.values().copied().collect();
    let mut balance = SlotBalance { used: vec![0; ids.len()], slots, jobs: Vec::new() };
    let mut movable = Vec::new();
    for (job, placed) in jobs {
        let host_indices: Vec<usize> =
            placed.iter().filter_map(|worker| ids.binary_search(&worker).ok()).collect();
        let mut counts = vec![0; ids.len()];
        for host in &host_indices {
            counts[*host] += 1;
            balance.used[*host] += 1;
        }
        if host_indices.len() == placed.len() && is_movable(*job) {
            movable.push((*job, placed));
            balance.jobs.push(counts);
        }
    }

    balance.even_out();
    let moved = movable.into_iter().zip(balance.jobs).map(|((job, placed), counts)| {
        let new = placement_with_counts(placed, &ids, counts);
        (job, new, placed)
    });
    moved.filter(|(_, new, placed)| new != *placed).map(|(job, new, _)| (job, new)).collect()
}

/// Returns a placement with `counts` slots per host that moves as few slots of `placed` as possible.
fn placement_with_counts(placed: &[WorkerId], ids: &[&WorkerId], mut counts: Vec<usize>) -> Vec<WorkerId> {
    debug_assert_eq!(counts.iter().sum::<usize>(), placed.len(), "a job must keep its number of slots");
    let mut new_placement = vec![None; placed.len()];
    for (slot, worker) in new_placement.iter_mut().zip(placed) {
        let host = ids.binary_search(&worker).ok().filter(|host| counts[*host] > 0);
        if let Some(host) = host {
            counts[host] -= 1;
            *slot = Some(worker.clone());
        }
    }

    let unassigned = counts.into_iter().zip(ids).flat_map(|(count, id)| std::iter::repeat_n(*id, count));
    let mut unassigned = unassigned.cloned();
    new_placement
        .into_iter()
        .zip(placed)
        .map(|(slot, old)| slot.or_else(|| unassigned.next()).unwrap_or_else(|| old.clone()))
        .collect()
}

/// The total, used and per-job slot counts of each host. A move either spreads a job more evenly, or evens
/// out the hosts without changing any job's spread. Rebalancing therefore terminates.
struct SlotBalance {
    slots: Vec<usize>,
    used: Vec<usize>,
    jobs: Vec<Vec<usize>>,
}

impl SlotBalance {
    fn even_out(&mut self) {
        // Repeat until nothing moves, because one move may free the slot that another job needs.
        while self.even_out_jobs() | self.even_out_hosts() {}
    }

    fn even_out_jobs(&mut self) -> bool {
        let mut has_moved = false;
        for job in 0..self.jobs.len() {
            while let Some((from, to)) = self.find_job_imbalance(job) {
                self.move_slot(job, from, to);
                has_moved = true;
            }
        }
        has_moved
    }

    /// Returns the host with the most slots of a job and the host with the fewest, if their counts differ by
    /// more than one.
    fn find_job_imbalance(&self, job: usize) -> Option<(usize, usize)> {
        let counts = &self.jobs[job];
        let fullest_host = (0..counts.len()).max_by_key(|host| (counts[*host], self.load(*host), *host))?;
        let hosts_with_room = (0..counts.len()).filter(|host| self.has_room(*host));
        let emptiest_host = hosts_with_room.min_by_key(|host| (counts[*host], self.load(*host), *host))?;
        (counts[fullest_host] > counts[emptiest_host] + 1).then_some((fullest_host, emptiest_host))
    }

    fn even_out_hosts(&mut self) -> bool {
        let mut has_moved = false;
        while let Some((job, from, to)) = self.find_host_leveling_move() {
            self.move_slot(job, from, to);
            has_moved = true;
        }
        has_moved
    }

    /// Finds a slot to move to the emptiest host, and returns its job, the source host and the target host.
    /// After the move, the target must be less utilized than the source was before.
    fn find_host_leveling_move(&self) -> Option<(usize, usize, usize)> {
        let hosts_with_room = (0..self.slots.len()).filter(|host| self.has_room(*host));
        let to = hosts_with_room.min_by_key(|host| (load(self.used[*host] + 1, self.slots[*host]), *host))?;
        let fuller =
            |from: &usize| self.used[*from] * self.slots[to] > (self.used[to] + 1) * self.slots[*from];
        let mut full: Vec<usize> = (0..self.slots.len()).filter(fuller).collect();
        full.sort_by_key(|host| Reverse(self.load(*host)));
        full.into_iter().find_map(|from| {
            let can_donate = |job: &usize| self.jobs[*job][from] > self.jobs[*job][to];
            // Prefer small jobs, because a move pauses the whole job.
            let size = |job: &usize| self.jobs[*job].iter().sum::<usize>();
            Some(((0..self.jobs.len()).filter(can_donate).min_by_key(size)?, from, to))
        })
    }

    fn move_slot(&mut self, job: usize, from: usize, to: usize) {
        debug_assert!(self.has_room(to), "a slot moves to a full TaskManager");
        debug_assert!(self.jobs[job][from] > self.jobs[job][to], "a move spreads its job less evenly");
        self.jobs[job][from] -= 1;
        self.jobs[job][to] += 1;
        self.used[from] -= 1;
        self.used[to] += 1;
    }

    fn has_room(&self, host: usize) -> bool {
        self.used[host] < self.slots[host]
    }

    fn load(&self, host: usize) -> usize {
        load(self.used[host], self.slots[host])
    }
}

/// A TaskManager's slot utilization, in thousandths.
fn load(used: usize, slots: usize) -> usize {
    used * 1000 / slots.max(1)
}

/// Chooses the preferred TaskManager of each slot after a rescale to `new` slots, as an index into `current`.
/// A slot prefers the TaskManager that holds most of its state. An entry is `None` if the slot has no
/// preference. `hosts` is the number of TaskManagers, and no TaskManager gets more than an even share of the
/// slots.
pub fn rescaled(current: &[WorkerId], new: usize, max_parallelism: u16, hosts: usize) -> Vec<Option<usize>> {
    let max_per_host = new.div_ceil(hosts.max(1));
    let mut assigned: BTreeMap<&WorkerId, usize> = BTreeMap::new();
    let mut best = Vec::with_capacity(new);
    for slot in 0..new {
        let new_range = range_of(slot, new, max_parallelism);
        let overlap = |old: usize| {
            let old_range = range_of(old, current.len(), max_parallelism);
            old_range.end.min(new_range.end).saturating_sub(old_range.start.max(new_range.start))
        };
        let is_eligible =
            |old: &usize| overlap(*old) > 0 && assigned.get(&current[*old]).is_none_or(|n| *n < max_per_host);
        let used = |old: usize| assigned.get(&current[old]).copied().unwrap_or(0);
        let found =
            (0..current.len()).filter(is_eligible).min_by_key(|old| (Reverse(overlap(*old)), used(*old)));
        if let Some(old) = found {
            *assigned.entry(&current[old]).or_default() += 1;
        }
        best.push(found);
    }
    best
}

struct Host<'a> {
    candidate: &'a PlacementCandidate,
    /// The number of slots that the job being placed has on this host.
    job_slots: usize,
}

impl<'a> Host<'a> {
    fn new(candidate: &'a PlacementCandidate) -> Self {
        Self { candidate, job_slots: 0 }
    }

    fn has_room(&self) -> bool {
        self.candidate.used + self.job_slots < self.candidate.slots
    }

    /// How many more of the job's slots can be packed here.
    fn packing_room(&self) -> usize {
        let free_slots = self.candidate.slots.saturating_sub(self.candidate.used);
        free_slots.min(self.candidate.packed_slots).saturating_sub(self.job_slots)
    }

    fn is_overbooked(&self) -> bool {
        self.job_slots > self.candidate.slots.saturating_sub(self.candidate.used)
    }

    fn load(&self) -> usize {
        load(self.candidate.used + self.job_slots, self.candidate.slots) + self.candidate.pressure
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn candidate(worker: &str, slots: usize, used: usize) -> PlacementCandidate {
        PlacementCandidate { worker: worker.into(), slots, used, ..PlacementCandidate::default() }
    }

    fn slot_counts(placed: &[WorkerId]) -> BTreeMap<&str, usize> {
        placed.iter().fold(BTreeMap::new(), |mut counts, worker| {
            *counts.entry(worker.as_str()).or_default() += 1;
            counts
        })
    }

    #[test]
    fn slots_are_spread_evenly_and_keep_their_hosts() {
        let both = [candidate("a", 4, 0), candidate("b", 4, 0)];
        let placed = place(&vec![None; 4], &both).expect("room");
        assert_eq!(placed, ["a", "b", "a", "b"]);
        let current: Vec<_> = placed.iter().cloned().map(Some).collect();
        let three = [candidate("c", 4, 0), candidate("b", 4, 0), candidate("a", 4, 0)];
        assert_eq!(place(&current, &three), Some(placed.clone()), "nothing moves");
        assert_eq!(place(&current, &three[..2]).expect("room"), ["c", "b", "c", "b"], "a is gone");
    }

    #[test]
    fn packed_job_takes_few_hosts_and_at_most_one_slot_per_core_before_it_spreads() {
        let placed = |current: &str, hosts: &[(&str, usize, usize)]| {
            let current: Vec<_> =
                current.chars().map(|host| (host != '-').then(|| host.to_string())).collect();
            let host = |(worker, used, cores): &(&str, usize, usize)| PlacementCandidate {
                packed_slots: *cores,
                ..candidate(worker, 4, *used)
            };
            place(&current, &Vec::from_iter(hosts.iter().map(host))).expect("room").concat()
        };
        assert_eq!(placed("----", &[("a", 0, 4), ("b", 0, 4)]), "aaaa");
        assert_eq!(placed("--", &[("a", 1, 4), ("b", 0, 4)]), "bb", "the less utilized host");
        assert_eq!(placed("---", &[("a", 0, 2), ("b", 1, 4)]), "bbb", "the host that takes all");
        assert_eq!(placed("b--", &[("a", 0, 4), ("b", 1, 4)]), "bbb", "the host of its other slots");
        assert_eq!(placed("------", &[("a", 0, 2), ("b", 0, 2)]), "aabbab");
    }

    /// Rebalances jobs, written as one host letter per slot, over hosts with the given slot counts.
    fn rebalance_letters(jobs: &[&str], hosts: &[(&str, usize)]) -> Vec<String> {
        let slots = |job: &&str| job.chars().map(String::from).collect::<Vec<_>>();
        let jobs: BTreeMap<usize, _> = jobs.iter().map(slots).enumerate().collect();
        let hosts = hosts.iter().map(|(host, slots)| ((*host).to_owned(), *slots)).collect();
        let moved = rebalance(&jobs, &hosts, |_| true);
        jobs.iter().map(|(job, placed)| moved.get(job).unwrap_or(placed).concat()).collect()
    }

    #[test]
    fn rebalance_moves_slots_to_emptier_hosts() {
        let three = [("a", 4), ("b", 4), ("c", 4)];
        assert_eq!(rebalance_letters(&["abab"], &three), ["abac"], "only one slot should move");
        assert_eq!(rebalance_letters(&["abab"], &three[..2]), ["abab"]);
        assert_eq!(
            rebalance_letters(&["a", "a", "a", "a"], &three[..2]),
            ["b", "b", "a", "a"],
            "half of the single-slot jobs should move"
        );
        assert_eq!(
            rebalance_letters(&["aab", "a", "a"], &three[..2]),
            ["aab", "b", "a"],
            "the smallest job should move"
        );
        assert_eq!(
            rebalance_letters(&["a", "a", "b"], &three[..2]),
            ["a", "a", "b"],
            "a difference of one slot should cause no move"
        );
        assert_eq!(rebalance_letters(&["aa", "b", "b"], &three[..2]), ["ab", "a", "b"]);
        assert_eq!(
            rebalance_letters(&["a", "a", "a"], &[("a", 8), ("b", 2)]),
            ["a", "a", "a"],
            "a is less utilized than b would be"
        );
        assert_eq!(
            rebalance_letters(&["aaaa", "a"], &[("a", 5), ("b", 1)]),
            ["aaab", "a"],
            "there is no more room"
        );
        assert_eq!(
            rebalance_letters(&["xa", "a", "a"], &three[..2]),
            ["xa", "b", "a"],
            "a job with a slot on an unknown host should not move"
        );
    }

    #[test]
    fn rescaled_slots_follow_their_state_and_stay_spread() {
        let slots = |current: &[&str], new, hosts| -> Vec<String> {
            let current: Vec<WorkerId> = current.iter().map(|worker| (*worker).to_owned()).collect();
            let best = rescaled(&current, new, 128, hosts);
            best.into_iter().map(|slot| slot.map_or("-".to_owned(), |slot| current[slot].clone())).collect()
        };
        assert_eq!(slots(&["a", "b"], 4, 2), ["a", "a", "b", "b"]);
        assert_eq!(slots(&["a", "b", "a", "b"], 2, 2), ["a", "b"]);
        assert_eq!(slots(&["a", "a", "b", "b"], 2, 2), ["a", "b"]);
        assert_eq!(
            slots(&["a"], 3, 3),
            ["a", "-", "-"],
            "slots beyond an even share should have no preferred host"
        );
        assert_eq!(slots(&["a", "b"], 3, 2), ["a", "b", "b"]);
    }

    #[test]
    fn least_used_host_is_chosen_and_placement_fails_without_enough_slots() {
        let candidates = [candidate("a", 4, 3), candidate("b", 4, 1)];
        assert_eq!(place(&[None], &candidates).expect("room"), ["b"]);
        assert_eq!(place(&vec![None; 4], &candidates).map(|p| slot_counts(&p)["b"]), Some(3));
        assert_eq!(place(&vec![None; 5], &candidates), None);
        let busy = PlacementCandidate { pressure: 600, ..candidate("b", 4, 1) };
        assert_eq!(place(&[None], &[candidate("a", 4, 3), busy]).expect("room"), ["a"]);
        assert_eq!(place(&[None], &[]), None);
        assert_eq!(place(&[], &[]), Some(vec![]));
    }

    fn cluster() -> impl Strategy<Value = (Vec<Option<WorkerId>>, Vec<PlacementCandidate>)> {
        let candidates = prop::collection::btree_map("[a-f]", (1usize..5, 0usize..5), 0..6).prop_map(|all| {
            let candidate = |(worker, (slots, used)): (String, (usize, usize))| PlacementCandidate {
                worker,
                slots,
                used: used.min(slots),
                ..PlacementCandidate::default()
            };
            all.into_iter().map(candidate).collect()
        });
        (prop::collection::vec(prop::option::of("[a-g]"), 0..12), candidates)
    }

    proptest! {
        #[test]
        fn placements_are_complete_sticky_balanced_and_independent_of_candidate_order((current, candidates) in cluster()) {
            let free_slots: usize = candidates.iter().map(|c| c.slots - c.used).sum();
            let placed = place(&current, &candidates);
            prop_assert_eq!(placed.is_some(), free_slots >= current.len());

            let reversed: Vec<_> = candidates.iter().rev().cloned().collect();
            prop_assert_eq!(&placed, &place(&current, &reversed));

            let Some(placed) = placed else { return Ok(()) };
            prop_assert_eq!(placed.len(), current.len());
            let counts = slot_counts(&placed);
            let count = |worker: &str| counts.get(worker).copied().unwrap_or(0);

            for c in &candidates {
                prop_assert!(c.used + count(&c.worker) <= c.slots);
                let before = current.iter().flatten().filter(|w| **w == c.worker).count();
                let kept = current.iter().zip(&placed).filter(|(b, n)| b.as_ref() == Some(n) && **n == c.worker);
                prop_assert_eq!(kept.count(), before.min(c.slots - c.used), "no move without need");
                if count(&c.worker) > before {
                    for other in candidates.iter().filter(|o| o.used + count(&o.worker) < o.slots) {
                        prop_assert!(count(&c.worker) <= count(&other.worker) + 1, "new slots are spread");
                    }
                }
            }
        }

        #[test]
        fn rebalance_is_even_within_capacity_and_idempotent(
            hosts in prop::collection::btree_map("[a-f]", 1usize..6, 1..6),
            parallelisms in prop::collection::vec(1usize..6, 0..12),
            seed in prop::collection::vec("[a-f]", 60),
        ) {
            // Place each job that fits on arbitrary hosts.
            let mut jobs: BTreeMap<usize, Vec<WorkerId>> = BTreeMap::new();
            let used = |jobs: &BTreeMap<usize, Vec<WorkerId>>, host: &WorkerId| {
                jobs.values().flatten().filter(|worker| *worker == host).count()
            };
            for (job, parallelism) in parallelisms.iter().enumerate() {
                let candidates: Vec<PlacementCandidate> = hosts
                    .iter()
                    .map(|(host, slots)| candidate(host, *slots, used(&jobs, host)))
                    .collect();
                let wanted: Vec<_> = (0..*parallelism).map(|slot| Some(seed[job * 5 + slot].clone())).collect();
                if let Some(placed) = place(&wanted, &candidates) {
                    jobs.insert(job, placed);
                }
            }

            let moved = rebalance(&jobs, &hosts, |_| true);
            let mut after = jobs.clone();
            after.extend(moved);
            for (host, slots) in &hosts {
                prop_assert!(used(&after, host) <= *slots);
            }

            for placed in after.values() {
                let counts = slot_counts(placed);
                let max_count = counts.values().max().copied().unwrap_or(0);
                for (host, _) in hosts.iter().filter(|(host, slots)| used(&after, host) < **slots) {
                    prop_assert!(max_count <= counts.get(host.as_str()).copied().unwrap_or(0) + 1, "each job is even");
                }
            }

            if parallelisms.iter().all(|parallelism| *parallelism == 1) {
                for (full, slots) in &hosts {
                    for (empty, empty_host_slots) in &hosts {
                        let gains = used(&after, full) * empty_host_slots > (used(&after, empty) + 1) * slots;
                        prop_assert!(!gains, "{full} is fuller than {empty}");
                    }
                }
            }

            prop_assert_eq!(rebalance(&after, &hosts, |_| true), BTreeMap::new());
        }
    }
}
