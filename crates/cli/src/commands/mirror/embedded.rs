//! Submits a pipeline to a cluster in this process, and waits for it. The cluster's leader follows the source.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use streamkeeper_cluster::job_files::MAX_SIZE_KEY;
use streamkeeper_cluster::{JobManagerHandle, PlanError, Planner};
use streamkeeper_cluster_common::error::Error as ClusterError;
use streamkeeper_coordination::jobs::{JobSpec, JobState};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::base::refusal::Syntax;
use streamkeeper_dataflow::config::{CHECKPOINT_INTERVAL, Config, RECOVERY_PATH, RETENTION};
use streamkeeper_diagnostics::warn;
use streamkeeper_mirror::{JobObservation, Rereads, State};
use streamkeeper_node::embedded::EmbeddedCluster;
use streamkeeper_node::interrupt::defer_signal;
use streamkeeper_node::sql::SqlPlanner;
use streamkeeper_node::sql::pipelines::VersionObserver;
use streamkeeper_sql::config::RESNAPSHOT;
use streamkeeper_sql::session::Session;

use super::requests;
use super::state_directory::StateDirectory;
use super::status::StatusPrinter;
use crate::Failure;
use crate::commands::cluster::pipeline_spec;
use crate::configuration::set;
use crate::doctor::collect_findings_as_json;
use crate::mirror_control::ControlSocket;
use crate::pipeline::Pipeline;

const DEFAULT_CHECKPOINT_INTERVAL: &str = "3 s";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the job may take to stop after a signal.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(60);

/// The directory and the output of a local mirror.
struct LocalMirror {
    directory: StateDirectory,
    printer: Mutex<StatusPrinter>,
}

impl VersionObserver for LocalMirror {
    fn before_version(&self, state: &State, changes: &[String]) -> Result<(), PlanError> {
        self.directory.store(state)?;
        changes.iter().for_each(|change| self.print(change));
        Ok(())
    }

    fn on_checkpoint(&self, state: &State) -> Result<(), PlanError> {
        Ok(self.directory.complete_rereads(state)?)
    }
}

pub(super) fn run(
    pipeline: &Pipeline,
    mut config: Config,
    directory: StateDirectory,
    is_quiet: bool,
) -> Result<(), Failure> {
    let checkpoints = directory.checkpoints().to_owned();
    set(&mut config, "execution.checkpointing.dir", &checkpoints.display().to_string())?;
    set(&mut config, RETENTION, "RETAIN_ON_CANCELLATION")?;
    if !config.entries().contains_key(CHECKPOINT_INTERVAL) {
        set(&mut config, CHECKPOINT_INTERVAL, DEFAULT_CHECKPOINT_INTERVAL)?;
    }
    let control = ControlSocket::bind(directory.path()).inspect_err(|error| {
        let path = directory.path().display();
        warn!(NoEffect, "`verify` is unavailable: cannot create a socket in {path}: {error}");
    });
    let mirror = Arc::new(LocalMirror { directory, printer: Mutex::new(StatusPrinter::new(is_quiet)) });
    let spec = mirror.first_version(pipeline, config.clone())?;

    // The cluster adds its configuration to each version, but these keys apply only to the first.
    config.reset(Some(RESNAPSHOT));
    config.reset(Some(RECOVERY_PATH));
    // The job reads its JARs from their paths.
    set(&mut config, MAX_SIZE_KEY, "0")?;
    let planner = |config: &Config, is_job_manager| -> Arc<dyn Planner> {
        let create = if is_job_manager { SqlPlanner::of_job_manager } else { SqlPlanner::of_task_manager };
        Arc::new(create(config.clone(), collect_findings_as_json).with_version_observer(mirror.clone()))
    };
    let cluster = EmbeddedCluster::start(&config, &checkpoints, &planner).map_err(Failure::job)?;
    let handle = cluster.handle();

    let earlier_chains = mirror.directory.chain_ids()?;
    let job = JobId::random();
    handle.submit_after_abandoned(job, spec).map_err(|error| match error {
        ClusterError::InvalidJob { refusal: Some(refusal), .. } => {
            Failure::job(refusal.describe(Syntax::Flags))
        }
        ClusterError::InvalidJob { reason, .. } => Failure::job(reason),
        other => Failure::job(other),
    })?;
    let is_interrupted =
        defer_signal().map_err(|error| Failure::job(format!("cannot install signal handlers: {error}")))?;
    mirror.wait(&handle, job, earlier_chains, control.ok().as_ref(), &is_interrupted)
}

impl LocalMirror {
    fn print(&self, message: &str) {
        self.printer.lock().message(message);
    }

    /// Prepares the targets, and returns the job that starts the mirror or resumes it.
    fn first_version(&self, pipeline: &Pipeline, mut config: Config) -> Result<JobSpec, Failure> {
        let previous = self.directory.load()?;
        let is_requested = config.get(RESNAPSHOT) == Some("true");
        let may_resume = previous.is_some() && !is_requested && !pipeline.definition.is_bounded();
        let checkpoint = if may_resume { self.directory.latest_checkpoint()? } else { None };

        let mut observation = JobObservation { claims_targets: is_requested, ..JobObservation::default() };
        if let Some(checkpoint) = &checkpoint {
            set(&mut config, RECOVERY_PATH, &checkpoint.display().to_string())?;
        } else if is_requested || previous.is_some() || !self.directory.chain_ids()?.is_empty() {
            // A run that cannot be resumed may have written rows that the source has deleted since.
            observation.rereads = Rereads::All;
            set(&mut config, RESNAPSHOT, "true")?;
        }

        let mut session = Session::new(config);
        let revision = pipeline
            .controller(&session)
            .start(previous.as_ref(), &observation)
            .map_err(|error| pipeline.failure(&error))?;
        if checkpoint.is_none() {
            self.directory.discard_checkpoints()?;
        }

        let verb = if checkpoint.is_some() { "Resuming" } else { "Starting" };
        self.print(&format!("{verb} the mirror, with its state in {}", self.directory.path().display()));
        if let Some(slot) = revision.state.replication_slot(&pipeline.definition) {
            self.print(&format!("PostgreSQL retains its log until you drop the replication slot {slot}"));
        }

        let (state, changes) = (revision.state.clone(), revision.changes.clone());
        let spec = pipeline_spec(pipeline, revision, &mut session)?;
        self.before_version(&state, &changes).map_err(Failure::job)?;
        Ok(spec)
    }

    /// Reports on `job` and its successors until the last one has ended.
    fn wait(
        &self,
        handle: &JobManagerHandle,
        mut job: JobId,
        mut earlier_chains: Vec<String>,
        control: Option<&ControlSocket>,
        is_interrupted: &AtomicBool,
    ) -> Result<(), Failure> {
        let stopped = || Failure::job("The mirror has stopped. The same command resumes it");
        let mut interrupted_at = None;
        loop {
            if is_interrupted.load(Ordering::Relaxed) {
                if interrupted_at.get_or_insert_with(Instant::now).elapsed() > CANCEL_TIMEOUT {
                    return Err(stopped());
                }
                if let Err(error) = handle.cancel(job) {
                    tracing::debug!("the mirror's job has already ended: {error}");
                }
            }

            if let Some(report) = handle.pipeline_report(job).map_err(Failure::job)? {
                let error = report.job.error.as_ref().map(ToString::to_string).unwrap_or_default();
                match (report.successor, report.job.state) {
                    (Some(successor), _) => {
                        earlier_chains.push(std::mem::replace(&mut job, successor).to_string());
                        continue;
                    }
                    _ if !report.has_ended => {}
                    (None, JobState::Finished) => return Ok(()),
                    (None, JobState::Failed) => {
                        return Err(Failure::job(format!("mirror {} failed: {error}", report.job.name)));
                    }
                    (None, _) => return Err(stopped()),
                }

                self.printer.lock().tables(&report.tables);
                if report.job.history.completed > 0 {
                    earlier_chains.drain(..).for_each(|chain_id| self.directory.remove_chain(&chain_id));
                }
            }

            match control.and_then(ControlSocket::poll) {
                Some((request, responder)) => requests::serve(handle.clone(), job, request, responder),
                None => std::thread::sleep(POLL_INTERVAL),
            }
        }
    }
}
