//! Zone-aware placement: keeps a job within one zone where it fits, because traffic between zones is slower
//! and often billed. TaskManagers without a label form one zone. Performs no I/O.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use streamkeeper_dataflow::base::ids::WorkerId;

use super::{PlacementCandidate, place};

/// Like [`place`], but within one zone if that is possible without moving a slot that could stay.
pub fn place_by_zone(
    current: &[Option<WorkerId>],
    candidates: &[PlacementCandidate],
) -> Option<Vec<WorkerId>> {
    let staying = count_slots_on(current, candidates);
    let zone = best_zone(current, candidates).filter(|zone| count_slots_on(current, zone) == staying);
    place(current, zone.as_deref().unwrap_or(candidates))
}

/// Places a job within the zone that requires the fewest moves. Returns `None` if the job fits into no zone.
pub fn regroup(current: &[Option<WorkerId>], candidates: &[PlacementCandidate]) -> Option<Vec<WorkerId>> {
    place(current, &best_zone(current, candidates)?)
}

/// Returns the candidates of the best zone that has room for the job: the zone that already hosts most of the
/// job's slots, with ties going to the least utilized zone.
fn best_zone(
    current: &[Option<WorkerId>],
    candidates: &[PlacementCandidate],
) -> Option<Vec<PlacementCandidate>> {
    let mut zones: BTreeMap<&str, Vec<PlacementCandidate>> = BTreeMap::new();
    for candidate in candidates {
        zones.entry(&candidate.zone).or_default().push(candidate.clone());
    }
    let free_slots =
        |zone: &[PlacementCandidate]| zone.iter().map(|host| host.slots - host.used).sum::<usize>();
    let utilization = |zone: &[PlacementCandidate]| {
        let used: usize = zone.iter().map(|host| host.used * 1000 + host.slots * host.pressure).sum();
        used / zone.iter().map(|host| host.slots).sum::<usize>().max(1)
    };
    let fitting = zones.into_values().filter(|zone| free_slots(zone) >= current.len());
    fitting.min_by_key(|zone| (Reverse(count_slots_on(current, zone)), utilization(zone)))
}

/// How many of the slots are on one of `hosts`.
fn count_slots_on(current: &[Option<WorkerId>], hosts: &[PlacementCandidate]) -> usize {
    current.iter().flatten().filter(|worker| hosts.iter().any(|host| host.worker == **worker)).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Four hosts of two slots: `a` and `b` in one zone, `c` and `d` in another.
    fn hosts(used: [usize; 4]) -> Vec<PlacementCandidate> {
        let host = |((worker, zone), used): ((&str, &str), usize)| PlacementCandidate {
            worker: worker.into(),
            slots: 2,
            used,
            zone: zone.into(),
            ..PlacementCandidate::default()
        };
        [("a", "1"), ("b", "1"), ("c", "2"), ("d", "2")].into_iter().zip(used).map(host).collect()
    }

    fn slots(letters: &str) -> Vec<Option<WorkerId>> {
        letters.chars().map(|letter| (letter != '-').then(|| letter.to_string())).collect()
    }

    #[test]
    fn a_job_stays_within_one_zone_where_it_fits() {
        let placed = |current, used| place_by_zone(&slots(current), &hosts(used)).expect("room").concat();
        assert_eq!(placed("---", [0; 4]), "aba");
        assert_eq!(placed("---", [1, 0, 0, 0]), "cdc", "the less utilized zone");
        assert_eq!(placed("a--", [1, 0, 0, 0]), "abb", "the zone of its other slots");
        assert_eq!(placed("-----", [0; 4]), "abcda", "a job that fits into no zone should span both");
        assert_eq!(placed("ac-", [0; 4]), "acb", "no slot moves");
    }

    #[test]
    fn job_split_over_zones_regroups_with_the_fewest_moves() {
        assert_eq!(regroup(&slots("acd"), &hosts([0; 4])).expect("room").concat(), "ccd");
        assert_eq!(regroup(&slots("acd"), &hosts([1; 4])), None);
    }
}
