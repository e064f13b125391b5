//! Cleans up the external side effects (transactions, uploads, hidden files) of a job that was cancelled or
//! has failed permanently, so that they block no other system.
//!
//! Invariants: the committables of the last completed checkpoint are committed before anything is aborted.
//! Those of a later savepoint are left for the job that starts from it. Only attempts of this master and its
//! predecessors are touched, since another master may be the leader by now. A stuck or unreachable system
//! delays the end of the job by at most [`SINK_CLEANUP_TIMEOUT`]. Output that blocks other clients is then left to
//! the job's [cleaner](crate::job::cleaner).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use streamkeeper_diagnostics::WarningKind;

use super::{Master, MasterEvent};
use crate::api::cleanup::Cleanup;
use crate::api::committer::{Committable, Committer};
use crate::api::sink::COMMITTABLES;
use crate::base::error::{Error, OperatorError};
use crate::base::fencing::FencingToken;
use crate::base::notice::{self, Notices};
use crate::checkpoint::savepoint;
use crate::job::version::remove_committables;
use crate::snapshot::state::{StateSegment, items};

/// How long sinks may take to commit or abort their pending output.
const SINK_CLEANUP_TIMEOUT: Duration = Duration::from_secs(20);

/// Delay before a retry after a transient error.
const CLEANUP_RETRY_DELAY: Duration = Duration::from_millis(500);

/// The cleanup work of one sink.
struct SinkCleanup {
    uid: String,
    committer: Arc<dyn Committer>,
    chain_id: String,
    attempt: u32,
    /// The committables of the last completed checkpoint, which are committed.
    committables: Vec<Committable>,
    /// The committables of a later savepoint, which are neither committed nor aborted.
    held: Vec<Committable>,
    /// Whether the sink has concluded. The lock is held during each try.
    has_concluded: Mutex<bool>,
}

impl SinkCleanup {
    fn conclude(&self) -> Result<(), OperatorError> {
        let mut has_concluded = self.has_concluded.lock();
        if !*has_concluded {
            self.committer.conclude(&self.chain_id, self.attempt, &self.committables, &self.held)?;
            *has_concluded = true;
        }
        Ok(())
    }

    /// The work that continues after the job's end, if the sink's output blocks other clients.
    fn in_background(self: Arc<Self>) -> Option<Cleanup> {
        let abort = self.committer.cleanup(&self.chain_id)?;
        let resource = format!("{} after the job's end", abort.resource());
        Some(Cleanup::new(resource, move |token| {
            self.conclude()?;
            // A token cannot exempt the held output.
            if self.held.is_empty() { abort.run(token) } else { Ok(()) }
        }))
    }

    fn run(&self, deadline: Instant) -> Result<(), OperatorError> {
        loop {
            match self.conclude() {
                Err(error) if error.is_recoverable() && Instant::now() + CLEANUP_RETRY_DELAY < deadline => {
                    std::thread::sleep(CLEANUP_RETRY_DELAY);
                }
                result => return result,
            }
        }
    }
}

impl Master {
    /// Handles the checkpoint results that arrived during shutdown. Returns false if leadership
    /// was lost.
    pub(super) fn drain_inbox(&mut self, inbox: &mpsc::Receiver<MasterEvent>) -> bool {
        while let Ok(event) = inbox.try_recv() {
            match event {
                MasterEvent::Written(checkpoint, result) => self.update_restore_point(checkpoint, &result),
                MasterEvent::Abandon => return false,
                _ => {}
            }
        }
        true
    }

    /// Commits the output of the last completed checkpoint, and aborts the sinks' other pending output.
    pub(super) fn clean_up_sinks(&self) {
        let cleanups = match self.plan_sink_cleanups() {
            Ok(cleanups) => cleanups,
            Err(error) => {
                let what =
                    "the job's pending output (transactions, uploads, hidden files) was not cleaned up";
                return notice::warn(
                    WarningKind::Growth,
                    format_args!("{what}, because its last checkpoint cannot be read: {error}"),
                );
            }
        };

        let cleanups = Vec::from_iter(cleanups.into_iter().map(|(name, cleanup)| (name, Arc::new(cleanup))));
        Self::conclude_within_timeout(&cleanups);
        self.remove_committed_output(&cleanups);
        cleanups.into_iter().for_each(|(_, cleanup)| self.continue_after_end(cleanup));
    }

    fn conclude_within_timeout(cleanups: &[(String, Arc<SinkCleanup>)]) {
        let (result_sender, results) = mpsc::channel();
        let deadline = Instant::now() + SINK_CLEANUP_TIMEOUT;
        let mut waiting: Vec<String> = Vec::new();
        for (name, cleanup) in cleanups {
            let cleanup = Arc::clone(cleanup);
            let result_sender = result_sender.clone();
            let notices = Notices::current();
            let sink_name = name.clone();
            let run = move || {
                notices.enter();
                // The receiver is gone after a timeout.
                let _ = result_sender.send((sink_name, cleanup.run(deadline)));
            };
            match std::thread::Builder::new().name("conclude".into()).spawn(run) {
                Ok(_) => waiting.push(name.clone()),
                Err(error) => warn_cleanup_failed(name, &error),
            }
        }
        drop(result_sender);

        while !waiting.is_empty() {
            match results.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok((name, result)) => {
                    if let Some(at) = waiting.iter().position(|other| *other == name) {
                        waiting.swap_remove(at);
                    }
                    if let Err(error) = result {
                        warn_cleanup_failed(&name, &error);
                    }
                }
                Err(RecvTimeoutError::Timeout) => {
                    let timeout_message =
                        format!("the cleanup timed out after {} s", SINK_CLEANUP_TIMEOUT.as_secs());
                    return waiting.iter().for_each(|name| warn_cleanup_failed(name, &timeout_message));
                }
                Err(RecvTimeoutError::Disconnected) => {
                    return waiting
                        .iter()
                        .for_each(|name| warn_cleanup_failed(name, &"its committer panicked"));
                }
            }
        }
    }

    /// Removes the committables of the concluded sinks from the last checkpoint, as a stop does. The job can then
    /// resume from it after the sinks have expired those transactions.
    fn remove_committed_output(&self, cleanups: &[(String, Arc<SinkCleanup>)]) {
        // A cleanup that has timed out still holds the lock.
        let committed = cleanups.iter().map(|(_, sink)| sink).filter(|sink| {
            !sink.committables.is_empty()
                && sink.has_concluded.try_lock().is_some_and(|has_concluded| *has_concluded)
        });
        let sinks = BTreeSet::from_iter(committed.map(|sink| &sink.uid));
        if let Some(latest) = self.latest.filter(|_| !sinks.is_empty())
            && let Err(error) = remove_committables(&self.storage, latest, |uid| sinks.contains(uid))
        {
            tracing::info!("the last checkpoint still lists its committed output: {error}");
        }
    }

    fn continue_after_end(&self, sink: Arc<SinkCleanup>) {
        // The process of a local run may start the next one, with the same attempt numbers.
        if self.workers.is_in_process() {
            return;
        }

        // The token must not cover other sinks, which may not have committed yet.
        let token = FencingToken { oldest_running: 0, ..self.config.writer.token(sink.attempt, 0) };
        if let Some(cleanup) = sink.in_background() {
            self.update_cleanups(|schedule, now| {
                // A sink may conclude without a part of its target, such as a broker that is down.
                schedule.on_tasks_replaced();
                schedule.add(cleanup, token, now);
            });
        }
    }

    /// The cleanup work of each sink, with the name of its task.
    fn plan_sink_cleanups(&self) -> Result<Vec<(String, SinkCleanup)>, Error> {
        let sinks =
            || self.graph.vertices.iter().enumerate().filter(|(_, vertex)| !vertex.committers.is_empty());
        if sinks().next().is_none() {
            return Ok(Vec::new());
        }
        let committables = |name: &str| name == COMMITTABLES.0;
        let last = match self.latest {
            None => None,
            Some(checkpoint) => {
                let last = self
                    .storage
                    .read_for_graph(&self.graph, checkpoint, |entry| committables(&entry.name))?;
                // Skip an imported checkpoint, because its output was committed when this job started.
                last.manifest.origin.is_none().then_some(last)
            }
        };
        let later_savepoint = match &self.handover.savepoint_after(self.latest) {
            None => None,
            Some((checkpoint, path)) => {
                let savepoint = savepoint::storage(path)?;
                Some(savepoint.read_where(*checkpoint, |entry| committables(&entry.name))?)
            }
        };
        let none = Vec::new();
        let last: &[StateSegment] = last.as_ref().map_or(&none, |last| &last.segments);
        let later_savepoint: &[StateSegment] = later_savepoint.as_ref().map_or(&none, |read| &read.segments);

        let mut cleanups = Vec::new();
        for (v, vertex) in sinks() {
            // Skip a vertex that was never deployed, because it has no output. `self.tasks` cannot show that,
            // since tasks may be lost together with their worker and master.
            if !self.deployed_vertices.contains(&v) {
                continue;
            }
            let Some(attempt) = self.attempts.get(&v).copied() else { continue };

            for (uid, committer) in &vertex.committers {
                let cleanup = SinkCleanup {
                    uid: uid.clone(),
                    committer: committer.clone(),
                    chain_id: self.config.chain_id.clone(),
                    attempt: attempt + 1,
                    committables: items(last, uid, COMMITTABLES.0),
                    held: items(later_savepoint, uid, COMMITTABLES.0),
                    has_concluded: Mutex::new(false),
                };
                cleanups.push((vertex.name.clone(), cleanup));
            }
        }
        Ok(cleanups)
    }
}

fn warn_cleanup_failed(sink: &str, why: &dyn std::fmt::Display) {
    notice::warn(
        WarningKind::Growth,
        format_args!(
            "{sink}: its pending output (transactions, uploads, hidden files) may be left open, and \
         block readers until it times out: {why}"
        ),
    );
}
