//! One attempt to read a database: its members, and the errors that concern only one of them.

use std::cell::Cell;
use std::ops::Range;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::Settings;
use super::catalog_query::{Catalogs, query_catalogs};
use super::fence::session_fence;
use super::job_slot::slot_name;
use super::pgoutput::Lsn;
use super::relations::WalCaptureSpec;
use super::shared_progress::SharedProgress;
use super::stream::Stream;
use super::temporary_slot::TemporarySlot;
use crate::db::cdc::{ChangeSender, DivergenceMode};
use crate::db::postgres::client::Connection;
use crate::db::postgres::session_fence::SessionFence;

/// Why an attempt ends early.
#[derive(Debug)]
pub(super) enum Interruption {
    /// The source was closed, or a member was suspended.
    Stopped,
    Failed(OperatorError),
    /// An error that concerns only the member with this index.
    MemberFailed(usize, OperatorError),
}

impl From<OperatorError> for Interruption {
    fn from(error: OperatorError) -> Self {
        Self::Failed(error)
    }
}

pub(super) type AttemptResult<T> = Result<T, Interruption>;

pub(super) struct Attempt<'a> {
    /// The members' settings, with the slot and the divergence mode that their progress determines.
    pub(super) members: Vec<Settings>,
    pub(super) sender: &'a ChangeSender<SharedProgress>,
    /// The temporary slot, while no stream is open.
    pub(super) temporary_slot: Cell<Option<TemporarySlot>>,
    /// The fence of the sessions, if the slot is persistent.
    pub(super) slot_fence: Option<SessionFence>,
}

impl<'a> Attempt<'a> {
    pub(super) fn new(
        members: &[Settings],
        emitted: &SharedProgress,
        sender: &'a ChangeSender<SharedProgress>,
    ) -> Self {
        let first = &members[0];
        let suffix = emitted.first_started().map_or(&first.slot_suffix, |progress| &progress.slot_suffix);
        let is_slot_temporary = match emitted.first_started() {
            Some(progress) => progress.is_slot_temporary,
            None => first.start.creates_slot() && (first.is_slot_temporary || !sender.can_resume),
        };

        let configured_slot = first.configured_slot().filter(|_| !is_slot_temporary);
        let fence = session_fence(&sender.token, configured_slot.as_deref());

        let mut members = members.to_vec();
        for settings in &mut members {
            fence.label(&mut settings.address);
            settings.slot = slot_name(&first.slot, suffix);
            settings.slot_suffix.clone_from(suffix);
            settings.is_slot_temporary = is_slot_temporary;

            // A suspension restarts the reader, which a temporary slot does not survive.
            if is_slot_temporary && settings.spec.divergence == DivergenceMode::Suspend {
                settings.spec.divergence = DivergenceMode::Fail;
            }
        }
        Self { members, sender, temporary_slot: Cell::new(None), slot_fence: configured_slot.map(|_| fence) }
    }

    /// The settings of the connection, the slot and the publication, on which all members agree.
    pub(super) fn database(&self) -> &Settings {
        &self.members[0]
    }

    pub(super) fn all_members(&self) -> Range<usize> {
        0..self.members.len()
    }

    pub(super) fn specs(&self) -> Vec<WalCaptureSpec> {
        self.members.iter().map(|settings| settings.spec.clone()).collect()
    }

    pub(super) fn check_open(&self) -> AttemptResult<()> {
        if self.sender.signals.is_closed() { Err(Interruption::Stopped) } else { Ok(()) }
    }

    pub(super) fn send(
        &self,
        batches: Vec<(usize, RecordBatch)>,
        progress: &SharedProgress,
    ) -> AttemptResult<()> {
        if self.sender.send(batches, progress) { Ok(()) } else { Err(Interruption::Stopped) }
    }

    /// Suspends a member if its divergence mode and the error allow that. Otherwise returns the error.
    pub(super) fn suspend(&self, member: usize, error: OperatorError) -> OperatorResult<()> {
        if error.is_recoverable() || self.members[member].spec.divergence != DivergenceMode::Suspend {
            return Err(error);
        }
        self.sender.suspend(member, &error);
        Ok(())
    }

    /// Runs a step for these members. Suspensions end the attempt only afterwards, so that DDL on many tables
    /// restarts the reader once.
    pub(super) fn for_each_member(
        &self,
        members: impl IntoIterator<Item = usize>,
        mut step: impl FnMut(usize, &Settings) -> OperatorResult<()>,
    ) -> AttemptResult<()> {
        let mut outcome = Ok(());
        for member in members {
            if let Err(error) = step(member, &self.members[member]) {
                self.suspend(member, error)?;
                outcome = Err(Interruption::Stopped);
            }
        }
        outcome
    }

    /// Reads the current catalogs of these members with one query.
    pub(super) fn query_catalogs(
        &self,
        connection: &mut Connection,
        members: impl IntoIterator<Item = usize>,
        progress: &SharedProgress,
    ) -> OperatorResult<Catalogs> {
        let request =
            |member: usize| (member, &self.members[member], progress.member(member).tables.as_slice());
        query_catalogs(connection, &Vec::from_iter(members.into_iter().map(request)))
    }

    pub(super) fn open_stream(&self, from: Lsn) -> AttemptResult<Stream<'_>> {
        self.await_lease()?;
        Ok(Stream::start(self.database(), self.temporary_slot.take(), from, &self.sender.signals)?)
    }

    /// Closes a stream so that another one can be opened later.
    pub(super) fn close_stream(&self, stream: Stream<'_>) -> OperatorResult<()> {
        if self.database().is_slot_temporary {
            self.temporary_slot.set(Some(TemporarySlot::copy_of(&stream.slot, self.database())?));
        }
        Ok(())
    }
}
