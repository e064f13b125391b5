//! Settles the waiting changes of a task at a barrier, and at the end of its input.
//!
//! A barrier cuts the input between two source transactions, where the source's constraints held. So the members
//! of a group with conflicts wait there for each other: once all have arrived, all valid changes can be written.

use std::sync::Arc;
use std::time::{Duration, Instant};

use streamkeeper_dataflow::{OperatorError, OperatorResult, interrupt};

use super::group::{Group, LockedMember, references_of};
use super::registry::{Boundary, Member, Registry};
use super::rendezvous;
use super::waiting::WaitingChange;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long a barrier waits for subtasks that show no progress. A changelog then declines the checkpoint.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);

/// Like [`BARRIER_TIMEOUT`], at the end of the input, where the errors of waiting changes become final. It also
/// applies while a cascade waits for other subtasks.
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
    let has_cascades = has_cascades(&members);
    if !has_cascades && !task.iter().any(|member| member.lock().writer.is_contended) {
        return Ok(());
    }

    let wait = Wait { own, boundary, has_cascades, started_at: Instant::now() };
    while !wait.poll(&mut Group::lock(&registry.related(&own.table)))? {
        interrupt::sleep(POLL_INTERVAL)?;
    }
    Ok(())
}

/// Whether a delete from one of the members' tables can cascade to another.
fn has_cascades(members: &[Arc<Member>]) -> bool {
    let mut keys = members.iter().flat_map(|member| &member.foreign_keys);
    keys.any(|key| key.cascades() && members.iter().any(|member| member.table == key.parent))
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
            if !wait_until_published(other)? && has_cascades(members) {
                return Err(OperatorError::recoverable(format_args!(
                    "cannot replace the rows of table {}: the resnapshot of table {} makes no progress, and its \
                     deletes could cascade to them. Check that table's source and bad rows",
                    member.table, other.table
                )));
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

/// Returns false if the subtask stalls with staged rows.
fn wait_until_published(member: &Member) -> OperatorResult<bool> {
    let started_at = Instant::now();
    loop {
        let state = member.lock();
        if state.writer.staging.is_none() {
            return Ok(true);
        }
        // A subtask that has passed a barrier publishes only at the next one, which this wait would block.
        let active_at = if state.barrier.is_some() { started_at } else { state.active_at.max(started_at) };
        if active_at.elapsed() >= BACKLOG_TIMEOUT {
            return Ok(false);
        }

        drop(state);
        interrupt::sleep(POLL_INTERVAL)?;
    }
}

/// The wait of one task at a boundary.
struct Wait<'a> {
    own: &'a Member,
    boundary: Boundary,
    has_cascades: bool,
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

        let has_lagging_member = group.locked.iter().any(|locked| self.lags(locked));
        if has_lagging_member && group.waiting().any(WaitingChange::awaits_cascade) {
            // After the end of the input, no checkpoint can be declined instead.
            return active_at.elapsed() > END_TIMEOUT
                || (!is_last && resolved_at.elapsed() > BACKLOG_TIMEOUT);
        }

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
        if group.is_at_cut(self.boundary) {
            if !is_starting {
                self.on_cut(group)?;
            } else if self.needs_rendezvous(group) {
                return Ok(false);
            }
        }
        if is_complete {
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
        self.give_up(group).map(|()| true)
    }

    fn needs_rendezvous(&self, group: &Group<'_>) -> bool {
        let is_after_end =
            self.boundary != Boundary::EndOfInput && group.states().all(|state| state.has_input_ended);
        let has_deletes = group.states().any(|state| state.writer.sink.changelog.is_some());
        self.has_cascades && has_deletes && !is_after_end && group.spans_processes()
    }

    /// Settles the changes of the whole group, unless another task has done so at this boundary.
    fn on_cut(&self, group: &mut Group<'_>) -> OperatorResult<()> {
        if group.states().all(|state| state.cut == Some(self.boundary)) {
            return Ok(());
        }

        if self.needs_rendezvous(group) {
            rendezvous::attend(group, self.boundary)?;
        } else if !group.spans_processes() {
            while group.retry()? {}
            group.cascade()?;
        }
        group.locked.iter_mut().for_each(|locked| locked.state.cut = Some(self.boundary));
        Ok(())
    }

    /// Reports the task's changes that still cannot be written.
    fn give_up(&self, group: &mut Group<'_>) -> OperatorResult<()> {
        while self.has_waiting_changes(group) && group.retry()? {}

        let mut own = group.locked.iter_mut().filter(|locked| self.is_own(locked));
        own.try_for_each(|locked| locked.state.writer.report(|_| true))
    }
}
