//! A *group* consists of the subtasks in this process whose changes can conflict: those of one table, and of the
//! tables that foreign keys link with it. The thread that has locked a group writes for all its members.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::MutexGuard;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::connection::SinkConnection;
use super::cycles::{Resolver, TableChanges, release_values, write_atomically};
use super::registry::{Member, MemberState};
use super::rejection::violates_foreign_key;
use super::waiting::{Validity, WaitingChange};
use crate::db::references::References;

/// While input arrives, the time between two retries is this multiple of a retry's duration.
const RETRY_BACKOFF_FACTOR: u32 = 4;
const MIN_RETRY_DELAY: Duration = Duration::from_millis(20);
/// The backoff ends early if the group has done nothing for this long.
const IDLE_RETRY_DELAY: Duration = Duration::from_millis(200);

/// How long a change waits before its row's unique values and references are released to other processes.
const RELEASE_DELAY: Duration = Duration::from_millis(400);
/// The time between two releases that achieve nothing.
const RELEASE_INTERVAL: Duration = Duration::from_millis(1000);

pub(super) fn references_of(members: &[Arc<Member>]) -> References<&str> {
    let keys = members.iter().flat_map(|member| &member.foreign_keys);
    keys.map(|key| (key.child.as_str(), key.parent.as_str())).collect()
}

pub(super) struct LockedMember<'a> {
    pub(super) member: &'a Member,
    pub(super) state: MutexGuard<'a, MemberState>,
}

pub(super) struct Group<'a> {
    references: References<&'a str>,
    /// Referenced tables come first, and the subtasks of a sink are adjacent.
    pub(super) locked: Vec<LockedMember<'a>>,
}

fn is_same_sink(first: &LockedMember<'_>, second: &LockedMember<'_>) -> bool {
    first.member.uid == second.member.uid
}

impl<'a> Group<'a> {
    pub(super) fn lock(members: &'a [Arc<Member>]) -> Self {
        let references = references_of(members);
        let mut locked =
            Vec::from_iter(members.iter().map(|member| LockedMember { member, state: member.lock() }));
        locked.sort_by_cached_key(|locked| {
            let member = locked.member;
            (references.rank(&member.table.as_str()), &member.uid, member.subtask)
        });
        Self { references, locked }
    }

    pub(super) fn states(&self) -> impl Iterator<Item = &MemberState> {
        self.locked.iter().map(|locked| &*locked.state)
    }

    pub(super) fn waiting(&self) -> impl Iterator<Item = &WaitingChange> {
        self.states().flat_map(|state| state.writer.waiting.values())
    }

    fn waiting_count(&self) -> usize {
        self.states().map(|state| state.writer.waiting.len()).sum()
    }

    /// Whether the group has all subtasks of its related tables. Others run in another process, or have not opened.
    pub(super) fn is_whole(&self) -> bool {
        let mut sink_counts: BTreeMap<&str, usize> = BTreeMap::new();
        for subtasks in self.locked.chunk_by(is_same_sink) {
            let member = subtasks[0].member;
            if subtasks.len() < member.parallelism {
                return false;
            }
            *sink_counts.entry(&member.table).or_default() += 1;
        }

        let mut neighbors = self.states().flat_map(|state| &state.writer.relations.neighbors);
        neighbors.all(|(table, count)| sink_counts.get(table.as_str()) >= Some(count))
    }

    pub(super) fn has_ended(&self) -> bool {
        self.states().all(|state| state.has_input_ended && state.writer.staging.is_none())
    }

    /// What is known about the waiting changes. Even a duplicate is valid if the other row's change waits.
    pub(super) fn validity(&self) -> Validity {
        let has_ended = self.has_ended();
        let may_be_valid = |WaitingChange { rejection, .. }: &WaitingChange| {
            rejection.would_cascade || (!has_ended && violates_foreign_key(&rejection.failure))
        };
        if !self.is_whole() || self.waiting().any(may_be_valid) {
            Validity::Unknown
        } else {
            Validity::Invalid
        }
    }

    /// The time since any member has processed input. It excludes the latest retry's backoff, because a long retry
    /// holds the input back.
    pub(super) fn idle_time(&self) -> Duration {
        let idle_times = self.states().map(|state| {
            let backoff = state.next_retry_at.saturating_duration_since(state.retried_at);
            state.active_at.elapsed().saturating_sub(backoff)
        });
        idle_times.min().unwrap_or_default()
    }

    /// A retry blocks all members, so retries must leave time for the input that resolves the conflicts.
    pub(super) fn is_retry_due(&self) -> bool {
        let is_idle =
            self.states().all(|state| state.active_at.max(state.retried_at).elapsed() >= IDLE_RETRY_DELAY);
        is_idle || self.states().all(|state| state.next_retry_at <= Instant::now())
    }

    /// Writes the buffered rows of all members.
    pub(super) fn flush(&mut self) -> OperatorResult<()> {
        let is_contended = self.states().any(|state| state.writer.is_contended);
        for LockedMember { state, .. } in &mut self.locked {
            state.writer.is_contended = is_contended;
            if state.writer.buffer.row_count() > 0 && state.writer.staging.is_none() {
                state.writer.flush()?;
                state.active_at = Instant::now();
            }
        }
        Ok(())
    }

    /// Writes the waiting changes again. Returns whether any has succeeded.
    pub(super) fn retry(&mut self) -> OperatorResult<bool> {
        let started_at = Instant::now();
        for locked in &mut self.locked {
            locked.state.writer.drop_dead_letters()?;
        }
        let count_before = self.waiting_count();
        if count_before == 0 {
            return Ok(false);
        }

        // Upserts wait for parent rows, and deletes for child rows.
        for locked in &mut self.locked {
            locked.state.writer.retry(|waiting| waiting.change().row.is_some())?;
        }
        for locked in self.locked.iter_mut().rev() {
            locked.state.writer.retry(|waiting| waiting.change().row.is_none())?;
        }
        if self.locked.iter().any(|locked| self.may_be_in_cycle(locked)) {
            self.resolve(write_atomically, Cancellation::Aborts)?;
        }

        let next_retry_at = Instant::now() + MIN_RETRY_DELAY.max(started_at.elapsed() * RETRY_BACKOFF_FACTOR);
        self.locked.iter_mut().for_each(|locked| locked.state.next_retry_at = next_retry_at);
        self.release_if_due()?;
        self.locked.iter_mut().for_each(|locked| locked.state.retried_at = Instant::now());
        Ok(self.waiting_count() < count_before)
    }

    fn is_cyclic(&self, locked: &LockedMember<'a>) -> bool {
        let table = locked.member.table.as_str();
        locked.state.writer.relations.is_cyclic || self.references.ancestors(&table).contains(&table)
    }

    fn may_be_in_cycle(&self, locked: &LockedMember<'a>) -> bool {
        let writer = &locked.state.writer;
        let has_shared_values =
            writer.sink.target.has_other_unique_keys || !writer.relations.update_referrers.is_empty();
        !writer.waiting.is_empty() && (has_shared_values || self.is_cyclic(locked))
    }

    fn release_if_due(&mut self) -> OperatorResult<()> {
        let is_due = |locked: &LockedMember<'a>| {
            let state = &locked.state;
            self.may_be_in_cycle(locked)
                && state.next_release_at <= Instant::now()
                && state.writer.waiting.values().any(|waiting| waiting.since.elapsed() >= RELEASE_DELAY)
        };
        if self.is_whole() || !self.locked.iter().any(is_due) {
            return Ok(());
        }

        let count_before = self.waiting_count();
        self.resolve(release_values, Cancellation::Waits)?;
        let interval = if self.waiting_count() < count_before { RELEASE_DELAY } else { RELEASE_INTERVAL };
        self.locked.iter_mut().for_each(|locked| locked.state.next_release_at = Instant::now() + interval);
        Ok(())
    }

    /// Passes the waiting changes of all members to `resolver`, and removes those that it writes.
    fn resolve(&mut self, resolver: Resolver, cancellation: Cancellation) -> OperatorResult<()> {
        let written_keys = self.run_resolver(resolver, cancellation)?;
        for LockedMember { member, state } in &mut self.locked {
            for key in written_keys.get(member.uid.as_str()).into_iter().flatten() {
                state.writer.on_resolved(key)?;
            }
        }
        Ok(())
    }

    /// Returns the written keys by the uid of their sink.
    fn run_resolver(
        &self,
        resolver: Resolver,
        cancellation: Cancellation,
    ) -> OperatorResult<BTreeMap<&'a str, Vec<Vec<u8>>>> {
        let mut sinks = Vec::from_iter(self.locked.chunk_by(is_same_sink));
        sinks.retain(|subtasks| subtasks.iter().any(|locked| !locked.state.writer.waiting.is_empty()));

        let mut uids = Vec::new();
        let mut tables = Vec::new();
        for subtasks in &sinks {
            let member = subtasks[0].member;
            let sql = subtasks[0].state.writer.cycle_sql().filter(|sql| !sql.target.keys.is_empty());
            let Some(sql) = sql.filter(|sql| sql.checked.table.is_transactional) else { continue };

            let waiting = subtasks.iter().flat_map(|locked| locked.state.writer.waiting.values());
            tables.push(TableChanges {
                sql,
                changes: waiting.map(WaitingChange::change).collect(),
                is_cyclic: self.is_cyclic(&subtasks[0]),
            });
            uids.push(member.uid.as_str());
        }

        let fences = sinks.iter().flat_map(|subtasks| &subtasks[0].state.writer.connection.fences);
        let connection = SinkConnection {
            fences: fences.cloned().collect(),
            ..sinks[0][0].state.writer.connection.clone()
        };
        let written = cancellation.run(|| connection.write(|session| resolver(session, &tables)))?;
        let keys =
            written.iter().map(|table| table.changes.iter().map(|change| change.key.to_vec()).collect());
        Ok(uids.into_iter().zip(keys).collect())
    }
}

/// What the cancellation of a task does to an operation.
#[derive(Clone, Copy)]
enum Cancellation {
    Aborts,
    /// The operation completes, because it must undo what it has committed.
    Waits,
}

impl Cancellation {
    fn run<T: Send>(self, operation: impl FnOnce() -> OperatorResult<T> + Send) -> OperatorResult<T> {
        match self {
            Self::Aborts => operation(),
            Self::Waits => std::thread::scope(|scope| {
                let thread =
                    std::thread::Builder::new().name("jdbc-release".into()).spawn_scoped(scope, operation);
                let thread = thread.map_err(|error| OperatorError::io("cannot start a thread", &error))?;
                thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            }),
        }
    }
}
