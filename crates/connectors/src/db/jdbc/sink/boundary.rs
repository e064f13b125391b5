//! Settles the waiting changes of a task at a barrier, and at the end of its input.
//!
//! A barrier cuts the input between two source transactions, where the source's constraints held. So the members
//! of a group with conflicts wait there for each other: once all have arrived, all valid changes can be written.

use std::sync::Arc;
use std::time::{Duration, Instant};

use streamkeeper_dataflow::{OperatorResult, interrupt};

use super::group::{Group, LockedMember, references_of};
use super::registry::{Boundary, Member, Registry};
use super::waiting::CASCADE_TIMEOUT;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long a barrier waits for subtasks that show no progress. A changelog then declines the checkpoint.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);

/// Like [`BARRIER_TIMEOUT`], at the end of the input, where the errors of waiting changes become final.
const END_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a boundary waits for subtasks that process input, but resolve no conflict.
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(60);

/// How long the job's other sinks may take to open after this one.
pub(super) const STARTUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Handles the arrival of `own` at a boundary. The last member of a task to arrive acts for all of them.
pub(super) fn settle(own: &Member, registry: &Registry, boundary: Boundary) -> OperatorResult<()> {
    let members = registry.related(&own.table);
    let task = Vec::from_iter(members.iter().filter(|member| member.shares_task_with(own)).cloned());
    if !task.iter().all(|member| member.lock().has_received(boundary)) {
        return Ok(());
    }
    publish_in_order(&task, &members, boundary)?;

    // A delete from before the barrier must not cascade to a row from after it.
    let mut keys = members.iter().flat_map(|member| &member.foreign_keys);
    let has_cascades =
        keys.any(|key| key.cascades() && members.iter().any(|member| member.table == key.parent));
    if !has_cascades && !task.iter().any(|member| member.lock().writer.is_contended) {
        return Ok(());
    }

    let wait = Wait { own, boundary, started_at: Instant::now() };
    while !wait.poll(&mut Group::lock(&registry.related(&own.table)))? {
        interrupt::sleep(POLL_INTERVAL)?;
    }
    Ok(())
}

/// Publishes the task's staged rows after those of the referenced tables.
fn publish_in_order(task: &[Arc<Member>], members: &[Arc<Member>], boundary: Boundary) -> OperatorResult<()> {
    let is_ready = |member: &&Arc<Member>| {
        let writer = &member.lock().writer;
        let bad_rows = writer.screen.bad_rows();
        // Publishing can reject rows, whose dead letters must precede the end of the input.
        let may_publish =
            bad_rows.has_dead_letters() || (boundary != Boundary::EndOfInput && !bad_rows.has_pending());
        writer.staging.is_some() && may_publish
    };
    let references = references_of(members);
    let mut ready = Vec::from_iter(task.iter().filter(is_ready));
    ready.sort_by_cached_key(|member| references.rank(&member.table.as_str()));

    for member in ready {
        let rank = references.rank(&member.table.as_str());
        let earlier = members.iter().filter(|other| references.rank(&other.table.as_str()) < rank);
        for other in earlier.filter(|other| !other.shares_task_with(member)) {
            let started_at = Instant::now();
            while other.lock().writer.staging.is_some() && started_at.elapsed() < BACKLOG_TIMEOUT {
                interrupt::sleep(POLL_INTERVAL)?;
            }
        }

        // Exclude the other members, because a deadlock in the database would lose the staging table.
        let mut group = Group::lock(members);
        let locked = group.locked.iter_mut().find(|locked| std::ptr::eq(locked.member, Arc::as_ptr(member)));
        let state = &mut locked.expect("a subtask is a member of its group").state;
        state.writer.publish()?;
        state.active_at = Instant::now();
    }
    Ok(())
}

/// Whether to cascade although the changes of child rows may still arrive, instead of declining the checkpoint.
fn is_cascade_due(locked: &LockedMember<'_>) -> bool {
    let writer = &locked.state.writer;
    writer.relies_on_cascades
        || writer
            .waiting
            .values()
            .any(|waiting| waiting.awaits_cascade() && waiting.since.elapsed() >= CASCADE_TIMEOUT)
}

/// The wait of one task at a boundary.
struct Wait<'a> {
    own: &'a Member,
    boundary: Boundary,
    started_at: Instant,
}

impl Wait<'_> {
    fn is_own(&self, locked: &LockedMember<'_>) -> bool {
        locked.member.shares_task_with(self.own)
    }

    fn lags(&self, locked: &LockedMember<'_>) -> bool {
        !self.is_own(locked) && locked.state.lags_behind(self.boundary)
    }

    fn has_waiting_changes(&self, group: &Group<'_>) -> bool {
        group.locked.iter().any(|locked| self.is_own(locked) && !locked.state.writer.waiting.is_empty())
    }

    fn has_timed_out(&self, group: &Group<'_>, is_last: bool) -> bool {
        let own = group.locked.iter().filter(|locked| self.is_own(locked));
        let resolved_at =
            own.map(|locked| locked.state.writer.resolved_at).fold(self.started_at, Instant::max);
        let lagging = group.locked.iter().filter(|locked| self.lags(locked));
        let active_at = lagging.map(|locked| locked.state.active_at).fold(resolved_at, Instant::max);

        let timeout = if is_last { END_TIMEOUT } else { BARRIER_TIMEOUT };
        active_at.elapsed() > timeout || resolved_at.elapsed() > BACKLOG_TIMEOUT
    }

    /// Writes what can be written. Returns whether the wait is over.
    fn poll(&self, group: &mut Group<'_>) -> OperatorResult<bool> {
        let is_last = group.locked.iter().any(|locked| self.is_own(locked) && locked.state.has_input_ended);
        let is_starting =
            self.boundary == Boundary::EndOfInput && self.own.opened_at.elapsed() < STARTUP_TIMEOUT;
        let have_all_arrived = !group.locked.iter().any(|locked| self.lags(locked));
        let is_complete = have_all_arrived && !is_starting && !group.spans_processes();

        group.flush()?;
        if is_complete {
            if group.states().all(|state| state.is_at_boundary) {
                while group.retry()? {}
                group.cascade(|locked| !locked.member.may_replay || is_cascade_due(locked))?;
            }
            return self.give_up(group).map(|()| true);
        }

        if self.has_waiting_changes(group) && group.is_retry_due() {
            group.retry()?;
        }
        if !self.has_waiting_changes(group) && (have_all_arrived || is_last) {
            return Ok(true);
        }
        if !self.has_timed_out(group, is_last) {
            return Ok(false);
        }

        if have_all_arrived {
            group.cascade(|locked| self.is_own(locked) && is_cascade_due(locked))?;
        }
        self.give_up(group).map(|()| true)
    }

    /// Reports the task's changes that still cannot be written.
    fn give_up(&self, group: &mut Group<'_>) -> OperatorResult<()> {
        group.cascade(|locked| {
            let can_decline = !locked.state.has_input_ended && locked.state.writer.defers_errors();
            self.is_own(locked) && !can_decline
        })?;
        while self.has_waiting_changes(group) && group.retry()? {}

        let mut own = group.locked.iter_mut().filter(|locked| self.is_own(locked));
        own.try_for_each(|locked| locked.state.writer.report(|_| true))
    }
}
