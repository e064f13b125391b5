//! Completes a [`PreparedWrite`] whose transaction was interrupted.
//!
//! Its client normally completes it. If the client disappears or the job restarts, a thread asks the deciding table
//! for the outcome. That request displaces the client's session there, so the outcome is final.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::{Limit, warn};
use streamkeeper_net::backoff::Backoff;
use streamkeeper_queryable::writes::{DecidingWrite, WriteRequest, WriteResponse};
use streamkeeper_queryable::{ShardError, directory};

use super::PreparedWrite;
use super::session::{announce_change, apply_write};
use crate::materialized_table::shard::{Committer, Shard, ShardState};

/// How long a client that is still connected has to complete its prepared write.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(60);

/// How long one attempt waits for the deciding table's checkpoint, before it locates that table again.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(10);

const BACKOFF: Backoff = Backoff::from_millis(20, 1000);

impl PreparedWrite {
    /// Starts the thread that completes the write unless its client does. It ends with the write, or with the shard.
    pub(in crate::materialized_table) fn watch(
        self: Arc<Self>,
        shard: Arc<Shard>,
        committer: Committer,
    ) -> OperatorResult<()> {
        let thread = std::thread::Builder::new().name("prepared-write".into()).spawn(move || {
            // After an error the shard is closed, and its successor restores the write.
            let _ = self.await_client(&shard).and_then(|()| self.resolve(&shard, &committer));
        });
        thread.map(drop).map_err(|error| OperatorError::io("a thread for a prepared write", &error))
    }

    fn is_pending(&self, state: &ShardState) -> bool {
        state.prepared.as_ref().is_some_and(|prepared| prepared.id == self.id)
    }

    fn await_client(&self, shard: &Shard) -> OperatorResult<()> {
        let deadline = Instant::now() + CLIENT_TIMEOUT;
        loop {
            let seen = shard.writer_wakeups.current();
            let remaining = deadline.saturating_duration_since(Instant::now());
            let has_client = !remaining.is_zero() && !self.is_abandoned.load(Ordering::Acquire);
            if !has_client || !shard.with_state(|state| Ok(self.is_pending(state)))? {
                return Ok(());
            }
            shard.writer_wakeups.wait_past(seen, remaining);
        }
    }

    fn resolve(&self, shard: &Shard, committer: &Committer) -> OperatorResult<()> {
        let table = &self.decided_by.table;
        let mut backoff = BACKOFF;
        while shard.with_state(|state| Ok(self.is_pending(state)))? {
            let is_committed = match is_committed(&self.decided_by) {
                Ok(is_committed) => is_committed,
                Err(ShardError::Passing(reason) | ShardError::Unleased(reason)) => {
                    tracing::debug!("an interrupted transaction waits for table `{table}`: {reason}");
                    std::thread::sleep(backoff.next_delay());
                    continue;
                }
                Err(error) => {
                    warn!(
                        Limit(Limit::DroppedTable),
                        "an interrupted transaction has lost its table `{table}`: {error}"
                    );
                    false
                }
            };

            let outcome = if is_committed { "committed" } else { "rolled back" };
            tracing::info!("an interrupted transaction is {outcome}, as in table `{table}`");
            shard.with_state(|state| {
                if state.prepared.take_if(|prepared| prepared.id == self.id).is_some() && is_committed {
                    apply_write(&shard.shape, state, self.id, self.truncates, self.rows.clone())?;
                }
                Ok(())
            })?;
            announce_change(shard, committer);
        }
        Ok(())
    }
}

/// Asks the deciding table whether its write is committed.
fn is_committed(write: &DecidingWrite) -> Result<bool, ShardError> {
    let directory = directory().map_err(|error| ShardError::Passing(error.into()))?;
    let location = directory.find(&write.table, true)?;
    let shard = location.shards.first().ok_or_else(|| ShardError::Gone("it has been replaced".into()))?;
    let mut session = shard.open_write(write.id, &write.schema)?;

    let started_at = Instant::now();
    let mut response = session.call(WriteRequest::Resolve, None)?;
    while response == WriteResponse::Pending && started_at.elapsed() < RESOLVE_TIMEOUT {
        response = session.call(WriteRequest::Await, None)?;
    }
    match response {
        WriteResponse::Finished(outcome) => Ok(outcome.is_ok()),
        _ => Err(ShardError::Passing("its job does not complete a checkpoint".into())),
    }
}
