//! Runs a pipeline in this process. Each new version of its job resumes from the last checkpoint.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use streamkeeper_cluster::pipeline::MAX_FAILED_STARTS;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::config::{CHECKPOINT_INTERVAL, Config, RECOVERY_PATH};
use streamkeeper_dataflow::job::trigger::Reply;
use streamkeeper_dataflow::job::{JobHandle, JobStatus};
use streamkeeper_dataflow::monitoring::table_status::{SourceStatus, TableStatus};
use streamkeeper_diagnostics::warn;
use streamkeeper_mirror::{
    Controller, ErrorKind, FailedVersion, JobObservation, Rereads, Revision, State, short_name,
};
use streamkeeper_sql::config::RESNAPSHOT;
use streamkeeper_sql::session::{Session, StatementResult};
use streamkeeper_sql_parser::parser::parse_script;

use super::state_directory::StateDirectory;
use super::status::StatusPrinter;
use crate::Failure;
use crate::configuration::set;
use crate::local_job::start_job;
use crate::mirror_control::{ControlSocket, JobProgress, JobScript, Request, Responder};
use crate::pipeline::Pipeline;

const DEFAULT_CHECKPOINT_INTERVAL: &str = "3 s";
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a new version waits for a final checkpoint of the old one. Without it, more changes are replayed.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(10);

struct LocalMirror<'a> {
    pipeline: &'a Pipeline,
    directory: &'a StateDirectory,
    config: Config,
    controller: Controller,
    printer: StatusPrinter,
    control: Option<ControlSocket>,
}

/// The version of the job that runs.
struct RunningVersion {
    id: JobId,
    job: JobHandle,
    state: State,
    script: JobScript,
}

impl RunningVersion {
    fn has_checkpoint(&self) -> bool {
        self.job.metrics().number_of_completed_checkpoints.get() > 0
    }

    fn restart_count(&self) -> u64 {
        self.job.metrics().num_restarts.get()
    }

    fn observe(&self, tables: &[TableStatus]) -> JobObservation {
        let mut observation = JobObservation::of_running(tables);
        observation.has_checkpoint = self.has_checkpoint();
        observation.is_blocked = source_status(&self.job).blocks_checkpoints;
        if !observation.has_checkpoint && self.restart_count() >= u64::from(MAX_FAILED_STARTS) {
            let cause = "the job kept restarting, with the error above".to_owned();
            observation.failed_version = Some(FailedVersion { state: self.state.clone(), cause });
        }
        observation
    }

    fn progress(&self, problems: &[String]) -> JobProgress {
        let obstacle = if self.job.status() != JobStatus::Running {
            Some("the job is restarting".to_owned())
        } else if self.state.is_rereading() && !self.has_checkpoint() {
            Some("the job is reading tables again".to_owned())
        } else {
            None
        };
        JobProgress {
            obstacle,
            attempt: format!("{} {}", self.id, self.restart_count()),
            positions: source_status(&self.job)
                .into_tables()
                .into_iter()
                .map(|status| (status.table, status.position))
                .collect(),
            problems: problems.to_vec(),
        }
    }
}

pub(super) fn run(
    pipeline: &Pipeline,
    mut config: Config,
    directory: &StateDirectory,
    is_quiet: bool,
) -> Result<(), Failure> {
    streamkeeper_node::interrupt::cancel_jobs_on_signal();
    set(&mut config, "execution.checkpointing.dir", &directory.checkpoints().display().to_string())?;
    if !config.entries().contains_key(CHECKPOINT_INTERVAL) {
        set(&mut config, CHECKPOINT_INTERVAL, DEFAULT_CHECKPOINT_INTERVAL)?;
    }
    let control = ControlSocket::bind(directory.path()).inspect_err(|error| {
        let path = directory.path().display();
        warn!(NoEffect, "`verify` is unavailable: cannot create a socket in {path}: {error}");
    });
    let mut mirror = LocalMirror {
        pipeline,
        directory,
        controller: pipeline.controller(&Session::new(config.clone())),
        config,
        printer: StatusPrinter::new(is_quiet),
        control: control.ok(),
    };

    let mut revision = mirror.first_revision()?;
    loop {
        let mut version = mirror.start(revision)?;
        let followed = mirror.follow(&mut version);
        version.job.cancel();
        let outcome = version.job.wait();

        let name = &pipeline.definition.name;
        revision = match (followed?, outcome) {
            (Some(next), _) => next,
            (None, Ok(JobStatus::Finished)) => return Ok(()),
            (None, Ok(_)) => {
                return Err(Failure::new(
                    format!("Mirror {name} has stopped. The same command resumes it"),
                    1,
                ));
            }
            (None, Err(error)) => mirror.revision_after_failure(&version.state, &error.to_string())?,
        };
        if directory.resumable_run()?.is_none() {
            directory.store(&revision.state)?;
            revision = mirror.first_revision()?;
        }
    }
}

impl LocalMirror<'_> {
    fn first_revision(&mut self) -> Result<Revision, Failure> {
        let previous = self.directory.load()?;
        let has_checkpoint = self.directory.resumable_run()?.is_some();
        let is_requested = self.config.get(RESNAPSHOT) == Some("true");
        let resumes =
            previous.is_some() && has_checkpoint && !is_requested && !self.pipeline.definition.is_bounded();

        // A run that cannot be resumed may have written rows that the source has deleted since.
        let mut observation = JobObservation::default();
        if !resumes && (is_requested || previous.is_some() || has_checkpoint) {
            observation.rereads = Rereads::All;
            set(&mut self.config, RESNAPSHOT, "true")?;
        }
        let revision = self
            .controller
            .start(previous.as_ref(), &observation)
            .map_err(|error| self.pipeline.failure(&error))?;
        if !resumes {
            self.directory.discard_checkpoints()?;
        }

        let verb = if resumes { "Resuming" } else { "Starting" };
        self.printer
            .message(&format!("{verb} the mirror, with its state in {}", self.directory.path().display()));
        if let Some(slot) = revision.state.replication_slot(&self.pipeline.definition) {
            self.printer
                .message(&format!("PostgreSQL retains its log until you drop the replication slot {slot}"));
        }
        Ok(revision)
    }

    /// A schema change can fail the job before the controller has seen it, and so can a table's reread.
    fn revision_after_failure(&mut self, state: &State, cause: &str) -> Result<Revision, Failure> {
        let failed_version = Some(FailedVersion { state: state.clone(), cause: cause.to_owned() });
        let Some(next) = self.step(state, &JobObservation { failed_version, ..JobObservation::default() })?
        else {
            return Err(Failure::job(format!("mirror {} failed in {cause}", self.pipeline.definition.name)));
        };
        warn!(Retry, "the job restarts with new SQL, after it failed in {cause}");
        Ok(next)
    }

    fn start(&mut self, revision: Revision) -> Result<RunningVersion, Failure> {
        revision.changes.iter().for_each(|change| self.printer.message(change));
        let restore_path = self.directory.resumable_run()?;
        if let Some(path) = &restore_path {
            self.config.reset(Some(RESNAPSHOT));
            set(&mut self.config, RECOVERY_PATH, &path.display().to_string())?;
        }

        let mut session = Session::new(self.config.clone());
        let mut last_result = None;
        for text in &revision.statements {
            let reject = |error| Failure::sql(&error, text, None);
            for statement in parse_script(text).map_err(reject)? {
                last_result = Some(session.execute(&statement.node).map_err(reject)?);
            }
        }
        let Some(StatementResult::Job(planned)) = last_result else {
            return Err(Failure::usage("the pipeline defines no job"));
        };
        // The first start has printed the same warnings.
        if restore_path.is_none() {
            self.printer.problems(session.take_warnings());
        }

        let script = JobScript {
            text: revision.statements.join(";\n"),
            settings: self.config.entries().clone().into_iter().collect(),
            plan_version: planned.graph.plan_info().map(|info| info.record.version),
            directory: std::env::current_dir().ok(),
        };
        self.directory.store(&revision.state)?;
        let (_name, job) = start_job(*planned, session.config(), restore_path.as_deref(), true)?;
        if revision.state.is_rereading() {
            // A barrier that already waits for the snapshots passes before further DDL can block it.
            job.trigger_aligned_checkpoint(Reply::new(drop));
        }
        Ok(RunningVersion { id: JobId::random(), job, state: revision.state, script })
    }

    /// Waits until the job has ended, or has a next version.
    fn follow(&mut self, version: &mut RunningVersion) -> Result<Option<Revision>, Failure> {
        let mut checked_at = Instant::now();
        loop {
            let is_done = version.job.is_done();
            if version.has_checkpoint() && version.state.is_rereading() {
                version.state.complete_rereads();
                self.directory.store(&version.state)?;
            }
            if is_done {
                return Ok(None);
            }

            let mut next = None;
            if checked_at.elapsed() >= self.pipeline.definition.check_interval {
                next = self.check(version)?;
                checked_at = Instant::now();
            }
            if next.is_none()
                && let Some((request, responder)) = self.control.as_ref().and_then(ControlSocket::poll)
            {
                next = self.serve(version, request, responder);
            }

            if next.is_some() {
                if !version.state.is_rereading() {
                    await_checkpoint(&version.job);
                }
                return Ok(next);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn check(&mut self, version: &RunningVersion) -> Result<Option<Revision>, Failure> {
        let tables = source_status(&version.job).into_tables();
        self.printer.tables(&tables);

        // The first checkpoint waits for the tables that are read again, which frequent DDL must not starve.
        if !version.has_checkpoint()
            && version.restart_count() == 0
            && !source_status(&version.job).blocks_checkpoints
        {
            return Ok(None);
        }
        self.step(&version.state, &version.observe(&tables))
    }

    /// Serves a request of `verify`. Returns the job's next version, if the request needs one.
    fn serve(
        &mut self,
        version: &RunningVersion,
        request: Request,
        responder: Responder,
    ) -> Option<Revision> {
        match request {
            Request::Script => responder.respond(&Ok(&version.script)),
            Request::Progress => responder.respond(&Ok(version.progress(self.controller.problems()))),
            Request::Checkpoint => version.job.trigger_aligned_checkpoint(Reply::new(move |outcome| {
                let failed = |reason| format!("the mirror's checkpoint failed: {reason}");
                responder.respond(&outcome.map(drop).map_err(failed));
            })),
            Request::Reread(tables) => {
                let mut observation = version.observe(&source_status(&version.job).into_tables());
                observation.rereads =
                    Rereads::Tables(tables.iter().map(|name| short_name(name).to_owned()).collect());

                let revised = self.controller.start(Some(&version.state), &observation);
                responder.respond(
                    &revised.as_ref().map(|_| ()).map_err(|error| format!("the repair failed: {error}")),
                );
                return revised.ok();
            }
        }
        None
    }

    /// Runs the controller. The job outlasts a failure to reach the source or the target.
    fn step(&mut self, state: &State, observation: &JobObservation) -> Result<Option<Revision>, Failure> {
        let stepped = self.controller.step(state, observation);
        let mut problems = self.controller.problems().to_vec();
        match &stepped {
            Err(error) if error.kind == ErrorKind::SchemaChanged => return Err(self.pipeline.failure(error)),
            Err(error) => problems.push(format!("cannot follow the source's schema: {error}")),
            Ok(_) => {}
        }
        self.printer.problems(problems);
        Ok(stepped.unwrap_or_default())
    }
}

fn source_status(job: &JobHandle) -> SourceStatus {
    let vertices = job.vertices();
    SourceStatus::merge(vertices.iter().flat_map(|vertex| &vertex.subtasks).map(|task| task.source_status()))
}

fn await_checkpoint(job: &JobHandle) {
    let (sender, receiver) = mpsc::channel();
    job.trigger_aligned_checkpoint(Reply::new(move |outcome| drop(sender.send(outcome))));

    let started_at = Instant::now();
    while started_at.elapsed() < SWITCH_TIMEOUT && !source_status(job).blocks_checkpoints {
        match receiver.recv_timeout(POLL_INTERVAL) {
            Err(RecvTimeoutError::Timeout) => {}
            outcome => return tracing::debug!(?outcome, "the checkpoint before the pipeline's next version"),
        }
    }
}
