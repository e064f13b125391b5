//! Decides when a delete may cascade to the rows of the job's tables.
//!
//! A parent's delete can meet child rows for three reasons: their changes lag, they are ahead and refer to a
//! later parent with the same key, or the input omits cascading actions. No timeout distinguishes these.
//!
//! Invariant: a delete cascades only at a *consistent cut*, where every subtask of the related tables has
//! received all input before one boundary, and none after it. An unbounded job without checkpoints has no
//! boundaries, so it cascades when its input pauses, or after a long wait.

use std::time::Duration;

use streamkeeper_dataflow::OperatorResult;

use super::super::target::is_true;
use super::group::{Group, LockedMember, referrers_of};
use super::registry::{Boundary, MemberState};
use super::rejection::MAX_QUERY_ROWS;

/// The minimum wait of the first cascade after a restore. It is below the default timeout for deferred errors.
const REPLAY_DELAY: Duration = Duration::from_secs(3);

/// Without checkpoints, a pause of the whole group that is this long counts as a cut.
const QUIET_PERIOD: Duration = Duration::from_secs(30);
/// The longest wait of a cascade in a job without checkpoints.
const MAX_WAIT: Duration = Duration::from_secs(600);

impl LockedMember<'_> {
    /// Whether the subtask has changes to cascade at a consistent cut.
    ///
    /// After a restore, the tables can have rows from beyond the cut. The replay rewrites such a row, but not its
    /// unchanged children. So the first cascade leaves the replay more than a checkpoint interval to catch up.
    pub(super) fn is_cascade_due(&self) -> bool {
        let MemberState { writer, has_input_ended, barrier_count, .. } = &*self.state;
        let may_replay = self.member.may_replay && !has_input_ended && !writer.relies_on_cascades;
        let mut cascading = writer.waiting.values().filter(|waiting| waiting.awaits_cascade());
        if may_replay && writer.defers_errors() {
            return *barrier_count > 1 && cascading.any(|waiting| waiting.since.elapsed() >= REPLAY_DELAY);
        }
        cascading.next().is_some()
    }
}

impl Group<'_> {
    /// Whether the subtasks in this process are at a consistent cut.
    pub(super) fn is_at_cut(&self, boundary: Boundary) -> bool {
        self.states().all(|state| !state.lags_behind(boundary) && !state.is_ahead_of(boundary))
    }

    /// Whether a cascade must proceed, because no checkpoint has arrived and none is to be expected.
    pub(super) fn is_cascade_overdue(&self) -> bool {
        if self.states().any(|state| state.barrier.is_some()) {
            return false;
        }

        let is_quiet = !self.spans_processes() && self.idle_time() >= QUIET_PERIOD;
        let mut cascading = self.waiting().filter(|waiting| waiting.awaits_cascade());
        cascading.any(|waiting| is_quiet || waiting.since.elapsed() >= MAX_WAIT)
    }

    /// Whether a cascade could hit a row that waits to move to another parent, and destroy more than its change
    /// restores.
    pub(super) fn has_moving_rows(&self) -> OperatorResult<bool> {
        for LockedMember { member, state } in &self.locked {
            let writer = &state.writer;
            let referrers = referrers_of(self.members, &member.table);
            let Some(sql) = writer.row_sql(&referrers) else { continue };

            let blocked = writer.waiting.values().filter(|waiting| !waiting.awaits_cascade());
            let conditions =
                Vec::from_iter(blocked.filter_map(|waiting| sql.move_condition(&waiting.change())));
            for conditions in conditions.chunks(MAX_QUERY_ROWS) {
                let query = format!("SELECT {}", conditions.join(" OR "));
                let rows = writer.connection.write(|session| session.query(&query))?;
                if rows.iter().flatten().flatten().any(|result| is_true(result)) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Determines which waiting rows refer to deleted rows.
    pub(super) fn mark_orphans(&mut self) {
        let writers = self.states().map(|state| &state.writer);
        let parents = Vec::from_iter(writers.filter(|writer| !writer.deleted_keys.is_empty()));
        let mut keys = Vec::new();
        for MemberState { writer, .. } in self.states() {
            keys.extend(writer.waiting.values().map(|waiting| writer.orphaning_key(waiting, &parents)));
        }

        let waiting = self.locked.iter_mut().flat_map(|locked| locked.state.writer.waiting.values_mut());
        waiting.zip(keys).for_each(|(waiting, key)| waiting.orphaned_by = key);
    }

    pub(super) fn is_cascade_due(&self) -> bool {
        self.locked.iter().any(LockedMember::is_cascade_due)
    }

    /// Writes the changes that await a cascade. They must be at a consistent cut, or overdue.
    pub(super) fn cascade(&mut self) -> OperatorResult<()> {
        loop {
            self.mark_orphans();
            if !self.is_cascade_due() || self.has_moving_rows()? {
                return Ok(());
            }

            let mut has_cascaded = false;
            for locked in self.locked.iter_mut().filter(|locked| locked.is_cascade_due()) {
                has_cascaded |= locked.state.writer.cascade()?;
            }
            if !has_cascaded {
                return Ok(());
            }
        }
    }
}
