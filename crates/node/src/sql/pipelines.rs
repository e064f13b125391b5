//! Stores a pipeline in its job's spec, and connects its controller to the leader.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use streamkeeper_cluster::pipeline::{PipelineAction, PipelineController, PipelineJob, RevisionCause};
use streamkeeper_cluster::rest::bodies::inspection::{InspectRequest, Inspection, PipelineInspection};
use streamkeeper_cluster::{PlanError, open_definition, seal_statement};
use streamkeeper_connectors::secrets::is_secret_in;
use streamkeeper_coordination::jobs::{JobRole, JobSpec};
use streamkeeper_dataflow::api::bad_rows::DEAD_LETTER_TABLE;
use streamkeeper_dataflow::config::Config;
use streamkeeper_mirror::{
    Controller, Definition, DryRun, ErrorKind, FailedVersion, JobObservation, PIPELINE_DEAD_LETTER_TABLE,
    Rereads, Revision, State, printable_script, short_name,
};
use streamkeeper_sql::config::RESNAPSHOT;
use streamkeeper_sql::session::Session;

use super::job_files::LocalCopies;

/// The time between checks until the definition is known.
const INITIAL_INTERVAL: Duration = Duration::from_secs(1);

/// Makes `spec` run a version of a pipeline.
pub fn set_revision(spec: &mut JobSpec, definition: &Definition, revision: Revision) {
    // A job carries the JARs that its statements add.
    spec.statements.retain(|statement| statement.starts_with("ADD JAR "));
    spec.statements.extend(revision.statements);
    // The statements choose the pipeline's own dead-letter table, which a later version may lack.
    spec.configuration.retain(|key, value| key != DEAD_LETTER_TABLE || value != PIPELINE_DEAD_LETTER_TABLE);
    spec.details.role =
        JobRole::Pipeline { definition: json!(definition), state: Some(json!(revision.state)) };
}

/// Prints, checks or starts a pipeline for a client that cannot connect to its source and targets. A start creates
/// the targets, and returns the first version.
pub(super) fn inspect(
    request: &InspectRequest,
    defaults: &Config,
) -> Result<PipelineInspection<DryRun, Revision>, String> {
    let definition: Definition = serde_json::from_value(open_definition(request.definition.clone()))
        .map_err(|_| "the field `definition` is missing or invalid".to_owned())?;
    if matches!(request.operation, Some(Inspection::PrintPipeline)) {
        return printable_script(&definition).map(PipelineInspection::Script).map_err(|error| error.message);
    }
    let mut controller =
        Controller::new(definition, request.directory.as_str().into(), &Session::new(defaults.clone()));
    if matches!(request.operation, Some(Inspection::CheckPipeline)) {
        return controller
            .dry_run(request.rereads_all)
            .map(PipelineInspection::Report)
            .map_err(|error| error.message);
    }

    let rereads = if request.rereads_all { Rereads::All } else { Rereads::None };
    let observation =
        JobObservation { rereads, claims_targets: request.takes_over, ..JobObservation::default() };
    let mut revision = controller.start(None, &observation).map_err(|error| error.message)?;
    for statement in &mut revision.statements {
        *statement = seal_statement(statement, &is_secret_in);
    }
    Ok(PipelineInspection::Revision(revision))
}

/// Stores a pipeline's state outside ZooKeeper, for a cluster whose ZooKeeper data does not last.
pub trait VersionObserver: Send + Sync {
    /// Is called before a version with this state and these changes can start.
    ///
    /// # Errors
    /// If the version must not start.
    fn before_version(&self, state: &State, changes: &[String]) -> Result<(), PlanError>;

    /// Is called once or more after the version with this state has completed a checkpoint.
    ///
    /// # Errors
    /// If the state cannot be stored.
    fn on_checkpoint(&self, state: &State) -> Result<(), PlanError>;
}

#[derive(Default)]
pub(super) struct MirrorController {
    observer: Option<Arc<dyn VersionObserver>>,
    /// The state and the changes of the version that was returned last.
    next_version: Option<(State, Vec<String>)>,
    /// The controller, and the definition that it was created from.
    current: Option<(Controller, Value)>,
    /// The job's JARs, which must exist for as long as the controller uses them.
    files: Option<LocalCopies>,
}

fn unreadable(error: serde_json::Error) -> String {
    format!("cannot read the stored pipeline: {error}")
}

/// The state of a pipeline job; `None` if the job has another role.
fn stored_state(spec: &JobSpec) -> Result<Option<State>, String> {
    let JobRole::Pipeline { state: Some(state), .. } = spec.role() else { return Ok(None) };
    serde_json::from_value(state.clone()).map(Some).map_err(unreadable)
}

fn session_with_jars(spec: &JobSpec, files: &LocalCopies) -> Result<Session, String> {
    let mut config = streamkeeper_sql::config::new().and_keys(streamkeeper_cluster::config::KEYS);
    for (key, value) in &spec.configuration {
        config.set(key, value)?;
    }
    files.configure(spec, &mut config)?;
    Ok(Session::new(config))
}

impl MirrorController {
    pub(super) fn new(observer: Option<Arc<dyn VersionObserver>>) -> Self {
        Self { observer, ..Self::default() }
    }

    fn controller_for(&mut self, job: &PipelineJob<'_>) -> Result<&mut Controller, PlanError> {
        let controller = match self.current.take() {
            Some((controller, definition)) if definition == job.definition => controller,
            _ => {
                let definition = serde_json::from_value(job.definition.clone()).map_err(unreadable)?;
                let files = self.files.insert(LocalCopies::for_job(job.spec)?);
                let directory = job.spec.details.directory.clone().unwrap_or_default();
                let mut session = session_with_jars(job.spec, files)?;
                session.set_base_directory(directory.clone());
                Controller::new(definition, directory, &session)
            }
        };
        Ok(&mut self.current.insert((controller, job.definition.clone())).0)
    }
}

impl PipelineController for MirrorController {
    fn revise(&mut self, job: &PipelineJob<'_>, cause: RevisionCause) -> Result<PipelineAction, PlanError> {
        let state = stored_state(job.spec)?.ok_or("cannot read the stored pipeline: it has no state")?;
        if let Some(observer) = self.observer.as_ref().filter(|_| job.has_checkpoint) {
            observer.on_checkpoint(&state)?;
        }

        let controller = self.controller_for(job)?;
        let mut observation = job.tables.as_deref().map(JobObservation::of_running).unwrap_or_default();
        observation.has_checkpoint = job.has_checkpoint;
        observation.is_blocked = job.is_blocked;
        observation.is_restarting = job.is_restarting;
        observation.starts_over = job.starts_over;
        observation.bad_values.clone_from(&job.bad_values);
        // The failed version may be the user's upgrade to a SQL script.
        if let Some((spec, error)) = &job.failed_version
            && let Some(state) = stored_state(spec)?
        {
            observation.failed_version = Some(FailedVersion { state, cause: error.clone() });
        }
        if let RevisionCause::Reread(tables) = &cause {
            observation.rereads =
                Rereads::Tables(tables.iter().map(|name| short_name(name).to_owned()).collect());
        }

        let revised = match cause {
            RevisionCause::Check => controller.step(&state, &observation),
            RevisionCause::Reread(_) | RevisionCause::Edit => {
                controller.start(Some(&state), &observation).map(Some)
            }
        };
        let revision = match revised {
            Ok(Some(revision)) => revision,
            Ok(None) => return Ok(PipelineAction::Keep),
            Err(error) if error.kind == ErrorKind::SchemaChanged => {
                return Ok(PipelineAction::Fail(error.message));
            }
            Err(error) => {
                let may_pass = error.kind == ErrorKind::Unavailable;
                return Err(PlanError { may_pass, ..error.message.into() });
            }
        };

        let mut spec = job.spec.clone();
        spec.configuration.remove(RESNAPSHOT);
        if cause == RevisionCause::Edit {
            spec.configuration.extend(controller.definition().settings.clone());
        }
        let reason = revision.changes.join("; ");
        let next_version = (revision.state.clone(), revision.changes.clone());
        set_revision(&mut spec, controller.definition(), revision);
        self.next_version = Some(next_version);
        Ok(PipelineAction::Upgrade(Box::new(spec), reason))
    }

    fn before_upgrade(&mut self) -> Result<(), PlanError> {
        match self.observer.as_ref().zip(self.next_version.take()) {
            Some((observer, (state, changes))) => observer.before_version(&state, &changes),
            None => Ok(()),
        }
    }

    fn may_overlap(&self, definition: &Value, other: &Value) -> bool {
        let parse = |value: &Value| serde_json::from_value::<Definition>(value.clone());
        match (parse(definition), parse(other)) {
            (Ok(definition), Ok(other)) => definition.has_endpoints_of(&other),
            _ => true,
        }
    }

    fn problems(&self) -> Vec<String> {
        self.current.iter().flat_map(|(controller, _)| controller.problems()).cloned().collect()
    }

    fn interval(&self) -> Duration {
        self.current
            .as_ref()
            .map_or(INITIAL_INTERVAL, |(controller, _)| controller.definition().check_interval)
    }
}
