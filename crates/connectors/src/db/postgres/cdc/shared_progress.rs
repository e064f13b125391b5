//! The progress of all members of a reader. Does no I/O.
//!
//! Invariant: a member has emitted the changes up to its own position or the stream's, whichever is later. So
//! the stream advances without visiting idle members, and a member that is ahead skips what it has emitted.

use std::sync::Arc;

use super::pgoutput::Lsn;
use super::progress::{Progress, Table};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct SharedProgress {
    members: Vec<Arc<Progress>>,
    /// The stream's resume position: all members have emitted the transactions that end before it.
    pub(super) next: Lsn,
    /// The commit LSN of the transaction that is being received, and the number of its changes so far.
    pub(super) within: Option<(Lsn, u64)>,
    /// The position from which all members show the same state of the database.
    consistent_at: Lsn,
}

impl SharedProgress {
    pub(super) fn new(members: Vec<Progress>) -> Self {
        let started = || members.iter().filter(|member| member.has_started());
        Self {
            next: started().map(|member| member.next).min().unwrap_or_default(),
            within: None,
            consistent_at: started().map(Progress::first_consistent_lsn).max().unwrap_or_default(),
            members: members.into_iter().map(Arc::new).collect(),
        }
    }

    /// A member's tables and catalog. Its position may be outdated.
    pub(super) fn member(&self, member: usize) -> &Progress {
        &self.members[member]
    }

    pub(super) fn first_started(&self) -> Option<&Progress> {
        self.members.iter().map(Arc::as_ref).find(|member| member.has_started())
    }

    /// A copy of a member's progress, with its current position.
    pub(super) fn resolve(&self, member: usize) -> Progress {
        let mut progress = self.member(member).clone();
        if progress.has_started() {
            progress.within = progress.within.max(self.within);
            progress.advance_to(self.position(member));
        }
        progress
    }

    pub(super) fn resolve_all(&self) -> Vec<Progress> {
        (0..self.members.len()).map(|member| self.resolve(member)).collect()
    }

    /// Replaces the progress of a member that has started.
    pub(super) fn store(&mut self, member: usize, progress: Progress) {
        self.consistent_at = self.consistent_at.max(progress.first_consistent_lsn());
        self.members[member] = Arc::new(progress);
    }

    /// Changes the progress of a member that has started, unless `change` fails.
    pub(super) fn try_update<E>(
        &mut self,
        member: usize,
        change: impl FnOnce(&mut Progress) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut progress = self.resolve(member);
        change(&mut progress)?;
        self.store(member, progress);
        Ok(())
    }

    /// The LSN before which the member has emitted all transactions.
    pub(super) fn position(&self, member: usize) -> Lsn {
        self.next.max(self.members[member].next)
    }

    /// Whether the member's snapshot is incomplete.
    pub(super) fn has_unread(&self, member: usize) -> bool {
        let progress = self.member(member);
        !progress.has_started()
            || self.position(member) < progress.snapshot_end
            || progress.tables.iter().any(|table| !table.is_read)
    }

    /// Whether the emitted changes of all members end with the same whole transaction.
    pub(super) fn is_consistent(&self) -> bool {
        self.within.is_none() && self.next >= self.consistent_at
    }

    /// Whether a checkpoint should wait: for the stream to become consistent, or for the end of a snapshot
    /// that could not be resumed. The stream stands still during snapshots, so no checkpoint waits for it to
    /// catch up then.
    pub(super) fn defers_checkpoint(&self) -> bool {
        if self.tables().any(Table::needs_snapshot) {
            return self.within.is_some() || self.is_in_keyless_snapshot();
        }
        !self.is_consistent()
    }

    pub(super) fn is_in_keyless_snapshot(&self) -> bool {
        self.tables().any(Table::is_unresumable)
    }

    fn tables(&self) -> impl Iterator<Item = &Table> {
        self.members.iter().flat_map(|member| &member.tables)
    }

    /// Advances the stream to `lsn`, before which the WAL has no more changes to emit.
    pub(super) fn advance_to(&mut self, lsn: Lsn) {
        self.next = self.next.max(lsn);
        self.within = self.within.filter(|(commit, _)| *commit >= lsn);
    }
}
