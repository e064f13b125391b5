//! Aligns the change streams of a table's shards at common versions, as a task aligns checkpoint barriers.
//!
//! Invariant: a boundary is reported only when every shard has sent exactly the rows of the same version. A
//! shard that has reached a version is not read further until no other shard is behind it.

use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use streamkeeper_queryable::Version;
use streamkeeper_queryable::versions::Provenance;

/// How often a waiting thread checks whether the read has ended.
const END_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// An event in the merged stream of all shards.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum AlignmentEvent {
    /// Every shard has sent its initial rows.
    SnapshotEnd,
    /// The rows sent so far make up this table version. `None` means that a shard is
    /// [`ShardPosition::Unversioned`].
    Boundary(Option<Provenance>),
}

#[derive(Clone)]
enum ShardPosition {
    Initial,
    /// The shard runs an earlier Streamkeeper release, or has sent rows of two table versions.
    Unversioned,
    At(Provenance),
}

struct Positions {
    shards: Vec<ShardPosition>,
    reported_version: Option<Version>,
}

/// Aligns the shards of a table at version boundaries. The threads that read the shards share it.
pub(super) struct ShardAligner {
    positions: Mutex<Positions>,
    position_changed: Condvar,
}

impl ShardAligner {
    pub(super) fn new(shards: usize) -> Self {
        let positions = Positions { shards: vec![ShardPosition::Initial; shards], reported_version: None };
        Self { positions: Mutex::new(positions), position_changed: Condvar::new() }
    }

    /// Records that a shard has sent all rows of a version, and reports the resulting events. Then waits for
    /// the lagging shards while `should_continue` returns `true`.
    pub(super) fn on_version(
        &self,
        shard: usize,
        reached: Option<&Provenance>,
        report: &dyn Fn(AlignmentEvent),
        should_continue: &dyn Fn() -> bool,
    ) {
        let mut positions = self.positions.lock();
        positions.advance(shard, reached).into_iter().for_each(report);
        self.position_changed.notify_all();
        while reached.is_some_and(|reached| positions.is_any_behind(reached.version)) && should_continue() {
            self.position_changed.wait_for(&mut positions, END_POLL_INTERVAL);
        }
    }
}

impl Positions {
    /// Moves a shard to the version that it has reached, and returns the resulting events.
    fn advance(&mut self, shard: usize, reached: Option<&Provenance>) -> Vec<AlignmentEvent> {
        let is_initial = |position: &ShardPosition| matches!(position, ShardPosition::Initial);
        let position = reached.cloned().map_or(ShardPosition::Unversioned, ShardPosition::At);
        let before = std::mem::replace(&mut self.shards[shard], position);
        if self.shards.iter().any(is_initial) {
            return Vec::new();
        }
        let mut events = Vec::from_iter(is_initial(&before).then_some(AlignmentEvent::SnapshotEnd));
        if self.shards.iter().any(|position| matches!(position, ShardPosition::Unversioned)) {
            events.push(AlignmentEvent::Boundary(None));
        } else if let ShardPosition::At(first) = &self.shards[0]
            && self.shards.iter().all(|shard| matches!(shard, ShardPosition::At(at) if at.version == first.version))
            // Report each version only once: a heartbeat repeats a version while another shard may already be
            // sending the next one.
            && self.reported_version.replace(first.version) != Some(first.version)
        {
            events.push(AlignmentEvent::Boundary(Some(first.clone())));
        }
        events
    }

    fn is_any_behind(&self, version: Version) -> bool {
        self.shards.iter().any(|position| match position {
            ShardPosition::Initial => true,
            ShardPosition::Unversioned => false,
            ShardPosition::At(reached) => reached.version < version,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boundary_is_reported_once_all_shards_reach_the_same_version() {
        let at = |checkpoint| Provenance { version: Version { attempt: 0, checkpoint }, inputs: Vec::new() };
        let mut positions = Positions { shards: vec![ShardPosition::Initial; 2], reported_version: None };
        assert_eq!(positions.advance(0, Some(&at(5))), []);
        assert!(positions.is_any_behind(at(5).version));
        assert_eq!(positions.advance(1, Some(&at(6))), [AlignmentEvent::SnapshotEnd]);
        assert!(!positions.is_any_behind(at(5).version) && positions.is_any_behind(at(6).version));
        assert_eq!(positions.advance(0, Some(&at(6))), [AlignmentEvent::Boundary(Some(at(6)))]);
        assert_eq!(positions.advance(1, Some(&at(6))), [], "a heartbeat");
        assert_eq!(positions.advance(1, None), [AlignmentEvent::Boundary(None)]);
    }
}
