//! Matches paused tasks to new subtasks in a rescale, so that most key groups stay with the task that already
//! holds their state.
//!
//! Invariant: a task becomes at most one new subtask, which has the same operators and owns key groups whose
//! state the task holds. The matching is deterministic.

use std::ops::Range;

/// A paused task or a new subtask, as an input of the matching.
pub(super) struct MatchCandidate<'a> {
    /// The uids of the task's operators.
    pub(super) operators: &'a [String],
    pub(super) key_groups: Range<u16>,
}

/// The intersection of two ranges.
pub(super) fn intersection(a: &Range<u16>, b: &Range<u16>) -> Range<u16> {
    let start = a.start.max(b.start);
    let end = a.end.min(b.end);
    if start < end { start..end } else { 0..0 }
}

/// For each `new` subtask, the index of the paused task to reuse. Pairs are matched greedily by key-group
/// overlap.
pub(super) fn match_paused_tasks(
    paused: &[MatchCandidate<'_>],
    new: &[MatchCandidate<'_>],
) -> Vec<Option<usize>> {
    let mut pairs: Vec<(usize, usize, usize)> = Vec::new();
    for (n, to) in new.iter().enumerate() {
        for (s, from) in paused.iter().enumerate().filter(|(_, from)| from.operators == to.operators) {
            let overlap = intersection(&from.key_groups, &to.key_groups).len();
            if overlap > 0 {
                pairs.push((overlap, s, n));
            }
        }
    }
    pairs.sort_by(|a, b| b.0.cmp(&a.0).then_with(|| (a.1, a.2).cmp(&(b.1, b.2))));

    let mut taken = vec![false; paused.len()];
    let mut chosen = vec![None; new.len()];
    for (_, s, n) in pairs {
        if !taken[s] && chosen[n].is_none() {
            (taken[s], chosen[n]) = (true, Some(s));
        }
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::key_group::range_of;

    fn matched_tasks(
        operators: &[String],
        old: &[(usize, usize)],
        new: &[(usize, usize)],
    ) -> Vec<Option<usize>> {
        let sides = |tasks: &[(usize, usize)]| -> Vec<MatchCandidate<'_>> {
            let side = |(subtask, parallelism): &(usize, usize)| MatchCandidate {
                operators,
                key_groups: range_of(*subtask, *parallelism, 128),
            };
            tasks.iter().map(side).collect()
        };
        match_paused_tasks(&sides(old), &sides(new))
    }

    #[test]
    fn matching_prefers_the_largest_key_group_overlap() {
        let operators = ["a".to_owned(), "b".to_owned()];
        let up = matched_tasks(&operators, &[(0, 2), (1, 2)], &[(0, 4), (1, 4), (2, 4), (3, 4)]);
        assert_eq!(up, [Some(0), None, Some(1), None], "each old task is reused only once");
        let down = matched_tasks(&operators, &[(0, 4), (1, 4), (2, 4), (3, 4)], &[(0, 2), (1, 2)]);
        assert_eq!(down, [Some(0), Some(2)]);
        assert_eq!(
            matched_tasks(&operators, &[(0, 3), (2, 3)], &[(2, 3), (0, 3)]),
            [Some(1), Some(0)],
            "the subtasks only swap places"
        );
        assert_eq!(matched_tasks(&operators, &[(0, 2)], &[(1, 2)]), [None], "the key groups do not overlap");
        assert_eq!(matched_tasks(&operators, &[], &[(0, 1)]), [None]);
    }

    #[test]
    fn task_is_reused_only_for_the_same_operators() {
        let one = ["a".to_owned()];
        let other = ["a".to_owned(), "b".to_owned()];
        let chosen = match_paused_tasks(
            &[MatchCandidate { operators: &one, key_groups: 0..128 }],
            &[MatchCandidate { operators: &other, key_groups: 0..128 }],
        );
        assert_eq!(chosen, [None]);
    }
}
