//! Runs a pipeline in this process. Each new version of its job resumes from the last checkpoint.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use streamkeeper_dataflow::config::{CHECKPOINT_INTERVAL, RECOVERY_PATH};
use streamkeeper_dataflow::job::trigger::Reply;
use streamkeeper_dataflow::job::{JobHandle, JobStatus};
use streamkeeper_dataflow::table_status::TableStatus;
use streamkeeper_mirror::{Controller, ErrorKind, JobObservation, Rereads, Revision, State};
use streamkeeper_sql::config::{Config, RESNAPSHOT};
use streamkeeper_sql::parser::parse_script;
use streamkeeper_sql::session::{Session, StatementResult};

use super::state_directory::StateDirectory;
use super::status::StatusPrinter;
use crate::Failure;
use crate::configuration::set;
use crate::local_job::start_job;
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
    let mut mirror = LocalMirror {
        pipeline,
        directory,
        controller: pipeline.controller(&Session::new(config.clone())),
        config,
        printer: StatusPrinter::new(is_quiet),
    };

    let mut revision = mirror.first_revision()?;
    loop {
        let job = mirror.start(&revision)?;
        let followed = mirror.follow(&job, &revision.state);
        job.cancel();
        let outcome = job.wait();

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
            // A schema change can fail the job before the controller has seen it.
            (None, Err(error)) => match mirror.step(&revision.state, &JobObservation::default())? {
                Some(next) => {
                    tracing::warn!(
                        "the job restarts with the source's new schema, after it failed in {error}"
                    );
                    next
                }
                None => return Err(Failure::job(format!("mirror {name} failed in {error}"))),
            },
        };
        if directory.resumable_run()?.is_none() {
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

    fn start(&mut self, revision: &Revision) -> Result<JobHandle, Failure> {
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
        // A restore warns of each changed query, which the controller has already dealt with.
        if restore_path.is_none() {
            self.printer.problems(session.take_warnings());
        }

        self.directory.store(&revision.state)?;
        Ok(start_job(*planned, session.config(), restore_path.as_deref(), true)?.1)
    }

    /// Waits until the job has ended, or has a next version.
    fn follow(&mut self, job: &JobHandle, state: &State) -> Result<Option<Revision>, Failure> {
        let mut checked_at = Instant::now();
        while !job.is_done() {
            if checked_at.elapsed() < self.pipeline.definition.check_interval {
                std::thread::sleep(POLL_INTERVAL);
                continue;
            }

            let tables = source_tables(job);
            self.printer.tables(&tables);
            // The first checkpoint waits for the tables that are read again, which frequent DDL must not starve.
            let metrics = job.metrics();
            let is_starting =
                metrics.number_of_completed_checkpoints.get() == 0 && metrics.num_restarts.get() == 0;
            if !is_starting && let Some(next) = self.step(state, &JobObservation::of_running(&tables))? {
                await_checkpoint(job);
                return Ok(Some(next));
            }
            checked_at = Instant::now();
        }
        Ok(None)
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

fn source_tables(job: &JobHandle) -> Vec<TableStatus> {
    let vertices = job.vertices();
    let metrics = Vec::from_iter(
        vertices.iter().flat_map(|vertex| &vertex.subtasks).flat_map(|task| task.own.snapshot()),
    );
    TableStatus::from_metrics(metrics.iter().map(|(name, value)| (name.as_str(), *value)))
}

fn await_checkpoint(job: &JobHandle) {
    let (sender, receiver) = mpsc::channel();
    job.trigger_aligned_checkpoint(Reply::new(move |outcome| drop(sender.send(outcome))));
    let outcome = receiver.recv_timeout(SWITCH_TIMEOUT);
    tracing::debug!(?outcome, "the checkpoint before the pipeline's next version");
}
