//! Watermark alignment: no source in a group runs further ahead of the slowest than its maximum drift. A pure
//! state machine.
//!
//! Invariant: each member's limit is the minimum watermark of the group's non-idle members, plus its own
//! maximum drift. A member counts from its start, before it has read any record.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::api::source::WatermarkAlignment;
use crate::base::ids::Subtask;
use crate::base::time::{MAX_WATERMARK, MIN_WATERMARK, Timestamp};

struct Member {
    group: String,
    max_drift_ms: i64,
    /// The member's watermark, or [`MAX_WATERMARK`] if it is idle.
    watermark: Timestamp,
}

/// The watermark alignment groups of a job.
#[derive(Default)]
pub(super) struct AlignmentGroups {
    members: BTreeMap<Subtask, Member>,
}

/// The maximum watermark that each subtask may reach.
pub(super) type WatermarkLimits = Vec<(Subtask, Timestamp)>;

impl AlignmentGroups {
    /// Registers a source that starts or restarts. Returns the watermark limits of its group.
    pub(super) fn join(&mut self, subtask: Subtask, alignment: &WatermarkAlignment) -> WatermarkLimits {
        let member = Member {
            group: alignment.group.clone(),
            max_drift_ms: saturating_millis(alignment.max_drift),
            watermark: MIN_WATERMARK,
        };
        self.members.insert(subtask, member);
        self.limits(&alignment.group)
    }

    /// Records a member's watermark, or `None` if it is idle. Returns the limits that have changed.
    pub(super) fn report(&mut self, subtask: Subtask, watermark: Option<Timestamp>) -> WatermarkLimits {
        let Some(group) = self.members.get(&subtask).map(|member| member.group.clone()) else {
            return Vec::new();
        };
        let before = self.min_watermark(&group);
        if let Some(member) = self.members.get_mut(&subtask) {
            member.watermark = watermark.unwrap_or(MAX_WATERMARK);
        }
        if self.min_watermark(&group) == before { Vec::new() } else { self.limits(&group) }
    }

    /// The members that `subtask` has to wait for. An idle subtask waits for no member, since its watermark
    /// is unknown.
    pub(super) fn blockers(&self, subtask: Subtask) -> impl Iterator<Item = Subtask> {
        let waiting = self.members.get(&subtask).filter(|member| member.watermark < MAX_WATERMARK);
        let blocks = move |other: &Member| {
            waiting.is_some_and(|member| {
                other.group == member.group
                    && other.watermark.saturating_add(member.max_drift_ms) < member.watermark
            })
        };
        self.members.iter().filter(move |(_, other)| blocks(other)).map(|(subtask, _)| *subtask)
    }

    fn min_watermark(&self, group: &str) -> Timestamp {
        let members = self.members.values().filter(|member| member.group == group);
        members.map(|member| member.watermark).min().unwrap_or(MAX_WATERMARK)
    }

    fn limits(&self, group: &str) -> WatermarkLimits {
        let slowest = self.min_watermark(group);
        let members = self.members.iter().filter(|(_, member)| member.group == group);
        members.map(|(subtask, member)| (*subtask, slowest.saturating_add(member.max_drift_ms))).collect()
    }
}

fn saturating_millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn alignment(group: &str, max_drift_ms: u64) -> WatermarkAlignment {
        WatermarkAlignment {
            group: group.into(),
            max_drift: Duration::from_millis(max_drift_ms),
            update_interval: Duration::from_secs(1),
        }
    }

    #[test]
    fn slowest_active_source_limits_the_watermarks_of_its_group() {
        let a = (0, 0);
        let b = (0, 1);
        let c = (5, 0);
        let mut groups = AlignmentGroups::default();
        groups.join(a, &alignment("g", 10));
        groups.join(b, &alignment("g", 10));
        assert_eq!(groups.join(c, &alignment("other", 7)), [(c, MIN_WATERMARK + 7)]);
        assert_eq!(groups.report(a, Some(100)), [], "b has no watermark yet");
        assert_eq!(groups.report(b, Some(50)), [(a, 60), (b, 60)]);
        assert_eq!(groups.report(a, Some(120)), []);
        assert_eq!(groups.report(b, None), [(a, 130), (b, 130)]);
        assert_eq!(groups.report(a, None), [(a, MAX_WATERMARK), (b, MAX_WATERMARK)]);
        assert_eq!(groups.report((9, 9), Some(1)), [], "the subtask is in no group");
    }

    #[test]
    fn restarted_source_resets_the_group_watermark_and_max_drift_is_per_source() {
        let a = (0, 0);
        let b = (1, 0);
        let mut groups = AlignmentGroups::default();
        groups.join(a, &alignment("g", 10));
        groups.join(b, &alignment("g", 1_000));
        groups.report(a, Some(100));
        assert_eq!(groups.report(b, Some(90)), [(a, 100), (b, 1_090)]);
        assert_eq!(
            groups.join(a, &alignment("g", 10)),
            [(a, MIN_WATERMARK + 10), (b, MIN_WATERMARK + 1_000)]
        );
        assert_eq!(groups.report(a, Some(80)), [(a, 90), (b, 1_080)]);
    }
}
