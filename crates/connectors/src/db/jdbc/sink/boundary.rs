//! Settles the waiting changes of a task at a barrier, and at the end of its input.
//!
//! A barrier cuts the input between two source transactions, where the source's constraints held. So the members
//! of a group with conflicts wait there for each other: once all have arrived, all valid changes can be written.
//! Independent sources have no common cut, so a task also waits for the rows that others receive after the barrier.

use std::sync::Arc;
use std::time::{Duration, Instant};

use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::group::{Group, LockedMember, references_of};
use super::registry::{Boundary, Member, MemberState, Registry};
use super::waiting::Validity;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long a barrier waits for subtasks that show no progress. A changelog then declines the checkpoint.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);

/// Like [`BARRIER_TIMEOUT`], at the end of the input, where the errors of waiting changes become final.
const END_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a boundary waits for subtasks that process input, but resolve no conflict.
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(60);

/// The factor by which the timeout of a waiting change grows while the group has a backlog.
pub(super) const BACKLOG_FACTOR: u32 = 12;

/// Handles the arrival of `own` at a boundary. The last member of a task to arrive acts for all of them.
pub(super) fn settle(own: &Member, registry: &Registry, boundary: Boundary) -> OperatorResult<()> {
    let members = registry.related(&own.table);
    let task = Vec::from_iter(members.iter().filter(|member| member.shares_task_with(own)).cloned());
    if !task.iter().all(|member| member.lock().has_received(boundary)) {
        return Ok(());
    }
    publish_in_order(&task, &members, boundary)?;

    if !task.iter().any(|member| member.lock().writer.is_contended) {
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
            if !wait_until_published(other)? && can_cascade(other, members) {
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

/// Whether the deletes of `parent` can cascade to a member's table, because it does not wait for that.
fn can_cascade(parent: &Member, members: &[Arc<Member>]) -> bool {
    let neighbors = &parent.lock().writer.relations.neighbors;
    let mut keys = members.iter().flat_map(|member| &member.foreign_keys);
    keys.any(|key| key.cascades() && key.parent == parent.table && !neighbors.contains_key(&key.child))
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
    started_at: Instant,
}

impl Wait<'_> {
    fn is_own(&self, locked: &LockedMember<'_>) -> bool {
        locked.member.shares_task_with(self.own)
    }

    fn lags(&self, locked: &LockedMember<'_>) -> bool {
        !self.is_own(locked) && locked.state.lags_behind(self.boundary)
    }

    /// The task's members that have waiting changes.
    fn blocked<'g>(&'g self, group: &'g Group<'_>) -> impl Iterator<Item = &'g MemberState> {
        let own = group.locked.iter().filter(|locked| self.is_own(locked));
        own.map(|locked| &*locked.state).filter(|state| !state.writer.waiting.is_empty())
    }

    fn has_waiting_changes(&self, group: &Group<'_>) -> bool {
        self.blocked(group).next().is_some()
    }

    /// How long the task's changes may wait for related tables. `None` if they have none.
    fn lag_timeout(&self, group: &Group<'_>) -> Option<Duration> {
        let related = self.blocked(group).filter(|state| state.writer.has_related_tables());
        related.map(|state| state.writer.sink.lag_timeout).max()
    }

    /// Whether another task can still receive the changes that this one waits for.
    fn expects_later_changes(&self, group: &Group<'_>) -> bool {
        self.lag_timeout(group).is_some()
            && group.locked.iter().any(|locked| !self.is_own(locked) && !locked.state.has_input_ended)
    }

    /// Whether a member has resolved nothing since it declined a checkpoint with the same changes. Its own later
    /// input may have to supersede them, as in a replay, and another wait would only delay that.
    fn is_stuck(&self, group: &Group<'_>) -> bool {
        self.blocked(group).any(|MemberState { writer, declined_at, .. }| {
            let mut changes = writer.waiting.values();
            writer.has_related_tables()
                && changes.any(|waiting| Some(waiting.since.max(writer.resolved_at)) < *declined_at)
        })
    }

    fn has_timed_out(&self, group: &Group<'_>, is_last: bool) -> bool {
        let own = group.locked.iter().filter(|locked| self.is_own(locked));
        let resolved_at =
            own.map(|locked| locked.state.writer.resolved_at).fold(self.started_at, Instant::max);
        let lagging = group.locked.iter().filter(|locked| self.lags(locked));
        let active_at = lagging.map(|locked| locked.state.active_at).fold(resolved_at, Instant::max);

        let (idle_timeout, backlog_timeout) = match self.lag_timeout(group) {
            _ if !is_last => (BARRIER_TIMEOUT, BACKLOG_TIMEOUT),
            Some(timeout) => (timeout, timeout.saturating_mul(BACKLOG_FACTOR)),
            None => (END_TIMEOUT, BACKLOG_TIMEOUT),
        };
        active_at.elapsed() > idle_timeout || resolved_at.elapsed() > backlog_timeout
    }

    /// Writes what can be written. Returns whether the wait is over.
    fn poll(&self, group: &mut Group<'_>) -> OperatorResult<bool> {
        let is_last = group.locked.iter().any(|locked| self.is_own(locked) && locked.state.has_input_ended);
        let have_all_arrived = !group.locked.iter().any(|locked| self.lags(locked));

        group.flush()?;
        if have_all_arrived && group.is_whole() {
            group.cascade_if_ended()?;
            if !self.expects_later_changes(group) {
                return self.give_up(group).map(|()| true);
            }
        }

        if self.has_waiting_changes(group) && group.is_retry_due() {
            group.retry()?;
        }
        if !self.has_waiting_changes(group) && (have_all_arrived || is_last) {
            return Ok(true);
        }
        if self.has_timed_out(group, is_last) || (!is_last && have_all_arrived && self.is_stuck(group)) {
            return self.give_up(group).map(|()| true);
        }
        Ok(false)
    }

    /// The last task to arrive writes for all, before its later input can obstruct them. The others retry only
    /// if their changes cannot wait any longer, because a retry for each task would starve the input.
    fn retry_before_leaving(&self, group: &mut Group<'_>) -> OperatorResult<()> {
        let have_all_arrived = !group.locked.iter().any(|locked| self.lags(locked));
        let has_retried = group.states().all(|state| state.retried_boundary == Some(self.boundary));
        let is_final =
            self.blocked(group).any(|state| state.has_input_ended || !state.writer.has_related_tables());
        if is_final || (have_all_arrived && !has_retried) {
            while group.retry()? {}
        }

        if have_all_arrived {
            group.locked.iter_mut().for_each(|locked| locked.state.retried_boundary = Some(self.boundary));
        }
        Ok(())
    }

    /// Reports the task's changes that still cannot be written, unless they may wait for related tables.
    fn give_up(&self, group: &mut Group<'_>) -> OperatorResult<()> {
        self.retry_before_leaving(group)?;

        let now = Instant::now();
        let validity = group.validity();
        for LockedMember { state, .. } in group.locked.iter_mut().filter(|locked| self.is_own(locked)) {
            if state.writer.waiting.is_empty() {
                continue;
            }
            state.declined_at = Some(now);

            // With a steady share of dead letters, each barrier finds a change that has not yet timed out.
            let declining_for = state.declining_since.get_or_insert(now).elapsed();
            let is_overdue = state.writer.screen.bad_rows().has_dead_letters()
                && (state.writer.sink.is_timeout_bad_row || validity == Validity::Invalid)
                && declining_for >= state.writer.sink.lag_timeout;
            if state.has_input_ended || is_overdue || !state.writer.has_related_tables() {
                state.writer.report(validity, |_| true)?;
            }
        }
        Ok(())
    }
}
