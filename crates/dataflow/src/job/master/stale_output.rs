//! Aborts the pending output of sinks that an upgrade has replaced or removed, such as open Kafka
//! transactions.
//!
//! Invariants: all sinks have committed the restored checkpoint first. Only output of attempts before the
//! durable assignment is aborted, so no running task loses any.

use std::sync::Arc;

use streamkeeper_diagnostics::WarningKind;

use super::Master;
use crate::api::committer::Committer;
use crate::base::error::Error;
use crate::base::ids::VertexId;
use crate::base::notice::{self, Notices};

impl Master {
    /// Runs after the sinks of the deployed `vertices` have recovered.
    pub(super) fn abort_stale_output(&self, vertices: &[VertexId]) -> Result<(), Error> {
        if self.restarting.keys().any(|region| !vertices.contains(region)) {
            return Ok(());
        }

        let attempt = self.oldest_attempt();
        // A job that starts from a checkpoint restarts its attempt numbers, so all pending output is stale.
        let is_new_run = self.latest.is_some() && attempt == 0 && vertices.len() == self.graph.vertices.len();
        if attempt == 0 && !is_new_run {
            return Ok(());
        }

        let namespaces = self.graph.committers_by_namespace();
        if !is_new_run {
            let removed = self.handover.take_committers(|namespace| !namespaces.contains_key(namespace));
            self.abort_in_background(removed, attempt);
        }

        let before_attempt = if is_new_run { None } else { Some(attempt) };
        for (vertex, committer) in namespaces.into_values() {
            let committer = Arc::clone(committer);
            let chain_id = self.config.chain_id.clone();
            self.run_committer(move || committer.abort_stale_output(&chain_id, before_attempt)).map_err(
                |source| Error::Task { operator: vertex.name.clone(), subtask: 0, attempt, source },
            )?;
        }
        Ok(())
    }

    /// The job must not wait for the target of a removed sink, whose outage may be the reason for the
    /// upgrade.
    fn abort_in_background(&self, committers: Vec<Arc<dyn Committer>>, attempt: u32) {
        if committers.is_empty() {
            return;
        }

        let chain_id = self.config.chain_id.clone();
        let notices = Notices::current();
        let abort = move || {
            notices.enter();
            for committer in committers {
                if let Err(error) = committer.abort_stale_output(&chain_id, Some(attempt)) {
                    warn_abort_failed(&error);
                }
            }
        };
        if let Err(error) = std::thread::Builder::new().name("abort-output".into()).spawn(abort) {
            warn_abort_failed(&error);
        }
    }
}

fn warn_abort_failed(error: &dyn std::fmt::Display) {
    notice::warn(
        WarningKind::Growth,
        format_args!("the transactions of a removed sink stay open until they time out: {error}"),
    );
}
