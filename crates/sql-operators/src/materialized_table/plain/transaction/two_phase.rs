//! Commits the changes of several tables in a cluster: all of them or none, through any crash.
//!
//! 1. Each table is locked, and validates its changes.
//! 2. Each changed table but one stores its changes as a prepared write.
//! 3. The remaining table commits as usual. Its checkpoint decides the transaction.
//! 4. The prepared writes are applied. Without the client, their tables ask the deciding one for the outcome.
//!
//! A backup's gate can delay only the first prepared write, so the backup and the transaction never wait for each other.
//!
//! Invariant: the deciding write is attempted only in the session that was open before step 2, and its table
//! remembers it until step 4 is durable.

use std::cell::RefCell;

use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_queryable::writes::{DecidingWrite, TableHost, WriteRequest, WriteResponse};

use super::{Interruption, RenewingHost, TableTransaction};

impl TableTransaction {
    /// Takes the lock, sends the changes, and checks that the table accepts them. No further change may follow.
    ///
    /// # Errors
    /// When the table rejects the changes or is unavailable, or the lock is lost. Nothing is then changed.
    pub fn validate(&mut self, host: &dyn TableHost) -> OperatorResult<()> {
        let response = self.with_retries(host, |transaction| {
            if transaction.session.is_none() {
                transaction.acquire_for_commit(host)?;
            }
            let truncates = transaction.stage_changes()?;
            let max_table_bytes = transaction.max_bytes;
            transaction.send_request(WriteRequest::Validate { truncates, max_table_bytes }, None)
        })?;

        // The validation has read the table, so no other session may send the changes again.
        self.has_read = true;
        match response {
            WriteResponse::Finished(Err(reason)) => Err(self.write_error(reason)),
            _ => Ok(()),
        }
    }

    /// Commits [validated](Self::validate) tables. Those without changes stay locked until the end.
    ///
    /// # Errors
    /// As [`Self::commit`].
    pub fn commit_together(tables: Vec<Self>, host: &dyn TableHost) -> OperatorResult<()> {
        let (mut locked, mut changed): (Vec<_>, Vec<_>) =
            tables.into_iter().partition(|table| table.changes.lock().is_empty());
        let Some(mut deciding) = changed.pop() else { return Ok(()) };
        let decided_by = DecidingWrite {
            table: deciding.reader.name().clone(),
            schema: deciding.reader.expected_schema().clone(),
            id: deciding.id,
        };

        let mut prepared = Vec::new();
        while let Some(mut table) = changed.pop() {
            let waiting =
                RefCell::new(Vec::from_iter(changed.iter_mut().chain(&mut locked).chain([&mut deciding])));
            let renew = Box::new(|| waiting.borrow_mut().iter_mut().try_for_each(|table| table.heartbeat()));
            table.is_admitted = !prepared.is_empty();
            table.prepare(decided_by.clone(), &RenewingHost { host, renew })?;
            table.is_admitted = true;
            prepared.push(table);
        }

        deciding.is_admitted = !prepared.is_empty();
        locked.iter_mut().try_for_each(Self::confirm_lock)?;
        {
            // The other locks must outlast a wait at the gate.
            let waiting = RefCell::new(&mut locked);
            let renew = Box::new(|| waiting.borrow_mut().iter_mut().try_for_each(Self::heartbeat));
            deciding.apply(&RenewingHost { host, renew })?;
        }
        prepared.into_iter().try_for_each(|table| table.commit(host)).map_err(|cause| {
            let message = format!(
                "the transaction is committed, but not yet visible in all its tables: {}",
                cause.message()
            );
            OperatorError::from(SqlState::StatementCompletionUnknown.error(message))
        })?;

        locked.into_iter().chain([deciding]).for_each(Self::close);
        Ok(())
    }

    /// Stores the staged changes durably, without applying them.
    fn prepare(&mut self, decided_by: DecidingWrite, host: &dyn TableHost) -> OperatorResult<()> {
        let truncates = self.changes.lock().truncates;
        let request = WriteRequest::Prepare { truncates, decided_by, is_admitted: self.is_admitted };
        let response = self.send_through_gate(&request, host);
        match response.and_then(|response| self.await_outcome(response, host)) {
            Ok(outcome) => outcome.map_err(|reason| self.write_error(reason)),
            Err(Interruption::Transient(reason)) => Err(self.serialization_failure(&reason.message)),
            Err(Interruption::Final(error)) => Err(error),
        }
    }
}
