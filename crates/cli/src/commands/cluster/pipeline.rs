//! Submits a pipeline to a cluster, or replaces the pipeline of a job. The leader then follows its source.

use std::path::Path;

use serde_json::json;
use streamkeeper_cluster::name_conflict_reason;
use streamkeeper_cluster::rest::bodies::inspection::{InspectRequest, Inspection, PipelineInspection};
use streamkeeper_cluster::rest::bodies::jobs::{JobList, JobSummary, SubmitResponse};
use streamkeeper_cluster::rest::bodies::upgrades::PipelineRequest;
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::config::Config;
use streamkeeper_mirror::{DryRun, JobObservation, Rereads, Revision, check_options, printable_script};
use streamkeeper_node::sql::pipelines::set_revision;
use streamkeeper_sql::config::RESNAPSHOT;
use streamkeeper_sql::session::Session;

use super::catalog::{self, INSPECT_PATH};
use super::client::Client;
use super::submit::{describe_submission, plan_submissions, submit, wait_for_job};
use super::upgrade::{print_outcome, wait_for_first_checkpoint, wait_for_outcome};
use super::{ClusterTarget, settings};
use crate::Failure;
use crate::output::print;
use crate::pipeline::Pipeline;
use crate::rest_client::Response;

/// Reads a pipeline file, whose connections are those of the cluster.
pub(crate) fn read_pipeline(
    path: &Path,
    target: &ClusterTarget,
    config: &Config,
) -> Result<Pipeline, Failure> {
    Pipeline::read(path, &|name| {
        let mut session = Session::new(config.clone());
        let loaded = Client::new(target, config).and_then(|client| catalog::load(&client, &mut session));
        loaded.map_err(|failure| failure.message)?;
        session.connection_options(name).map_err(|error| error.message)
    })
}

/// Prints the SQL of a pipeline that is meant for a cluster.
pub(crate) fn print_pipeline(
    pipeline: &Pipeline,
    target: &ClusterTarget,
    config: &Config,
) -> Result<(), Failure> {
    print(&script_of(pipeline, &Client::new(target, config)?)?)
}

/// A pipeline's SQL without secrets. This reads the source's tables, and changes no target.
pub(super) fn script_of(pipeline: &Pipeline, client: &Client) -> Result<String, Failure> {
    if !pipeline.definition.has_cluster_secrets() {
        return printable_script(&pipeline.definition).map_err(|error| pipeline.failure(&error));
    }
    let request = inspection(pipeline, Inspection::PrintPipeline)?;
    let Inspected::Script(script) = client.post_as(INSPECT_PATH, &request)?.body else {
        return Err(other_inspection_error());
    };
    Ok(script)
}

type Inspected = PipelineInspection<DryRun, Revision>;

/// The request for an operation on a pipeline whose secrets only the cluster can read.
fn inspection(pipeline: &Pipeline, operation: Inspection) -> Result<InspectRequest, Failure> {
    check_options(&pipeline.definition).map_err(|error| pipeline.failure(&error))?;
    let directory = std::env::current_dir().map_err(Failure::usage)?.display().to_string();
    let definition = json!(pipeline.definition);
    Ok(InspectRequest { operation: Some(operation), definition, directory, ..Default::default() })
}

fn other_inspection_error() -> Failure {
    Failure::job("the JobManager has responded with the result of another operation on the pipeline")
}

/// Makes the dry run of a new pipeline. The JobManager makes it if only the cluster can read the pipeline's secrets.
pub(crate) fn check_pipeline(
    pipeline: &Pipeline,
    target: Option<&ClusterTarget>,
    config: &Config,
    resnapshots: bool,
) -> Result<DryRun, Failure> {
    let Some(target) = target.filter(|_| pipeline.definition.has_cluster_secrets()) else {
        let mut controller = pipeline.controller(&Session::new(config.clone()));
        return controller.dry_run(resnapshots).map_err(|error| pipeline.failure(&error));
    };
    let request =
        InspectRequest { rereads_all: resnapshots, ..inspection(pipeline, Inspection::CheckPipeline)? };
    let response = Client::new(target, config)?.post_as(INSPECT_PATH, &request)?;
    let Inspected::Report(report) = response.body else { return Err(other_inspection_error()) };
    Ok(report)
}

/// Creates a pipeline's targets, and returns its first version.
fn first_revision(
    pipeline: &Pipeline,
    client: &Client,
    session: &Session,
    observation: &JobObservation,
) -> Result<Revision, Failure> {
    if !pipeline.definition.has_cluster_secrets() {
        return pipeline
            .controller(session)
            .start(None, observation)
            .map_err(|error| pipeline.failure(&error));
    }
    let request = InspectRequest {
        rereads_all: observation.rereads == Rereads::All,
        takes_over: observation.claims_targets,
        ..inspection(pipeline, Inspection::StartPipeline)?
    };
    let response = Response::parse(client.post_once(INSPECT_PATH, &request)?)?;
    let Inspected::Revision(revision) = response.body else { return Err(other_inspection_error()) };
    Ok(revision)
}

/// Creates a pipeline's targets, and submits its job.
pub(crate) fn submit_pipeline(
    pipeline: &Pipeline,
    target: &ClusterTarget,
    config: Config,
    job_id: Option<String>,
    is_detached: bool,
) -> Result<(), Failure> {
    let client = Client::new(target, &config)?;
    let response = expand_and_submit(pipeline, &client, config, job_id)?;
    target.report(&json!(response), &describe_submission(&response, &pipeline.definition.name))?;
    if is_detached { Ok(()) } else { wait_for_job(&client, &response.jobid, target.json) }
}

/// Creates a pipeline's targets and submits its job, unless that already runs.
pub(super) fn expand_and_submit(
    pipeline: &Pipeline,
    client: &Client,
    config: Config,
    job_id: Option<String>,
) -> Result<SubmitResponse, Failure> {
    client.check_operate_role()?;

    // The job's SQL depends on when it was expanded, so a repeated submission is recognized by its id and name.
    if let Some(id) = &job_id
        && client.job(id).is_ok_and(|job| job.name == pipeline.definition.name)
    {
        return Ok(SubmitResponse { jobid: id.clone(), already: true, warnings: Vec::new() });
    }

    // The expansion creates and alters the targets, so the running job is looked for first.
    if let Some(id) = find_running(pipeline, client, config.get(RESNAPSHOT) == Some("true"))? {
        return Ok(SubmitResponse { jobid: id, already: true, warnings: Vec::new() });
    }

    let claims_targets = config.get(RESNAPSHOT) == Some("true");
    let mut observation = JobObservation { claims_targets, ..JobObservation::default() };
    // A savepoint does not record which rules have produced the targets' rows.
    if claims_targets || config.job().recovery_path.is_some() {
        observation.rereads = Rereads::All;
    }
    let mut session = Session::new(config);
    session.inherit_settings(&settings::fetch(client)?);

    let revision = first_revision(pipeline, client, &session, &observation)?;
    submit(client, job_id, &pipeline_spec(pipeline, revision, &mut session)?)
}

/// Plans a pipeline's first version.
pub(crate) fn pipeline_spec(
    pipeline: &Pipeline,
    revision: Revision,
    session: &mut Session,
) -> Result<JobSpec, Failure> {
    let submission = plan_submissions(&revision.statements.join(";\n"), None, session)?.pop();
    let mut spec = submission.ok_or_else(|| Failure::usage("the pipeline defines no job"))?.spec;
    set_revision(&mut spec, &pipeline.definition, revision);
    Ok(spec)
}

/// The id of the live job that runs this pipeline. Fails if a different job has its name.
fn find_running(pipeline: &Pipeline, client: &Client, resnapshots: bool) -> Result<Option<String>, Failure> {
    let name = &pipeline.definition.name;
    let JobList::<JobSummary> { jobs } = client.get_as("/v1/streamkeeper/jobs")?.body;
    let mut conflict = None;
    for job in jobs.iter().filter(|job| job.is_named && job.name == *name) {
        let id = job.jobid.as_str();
        let body = PipelineRequest { id: None, definition: json!(pipeline.definition), dry_run: true };
        let compared = client.request_version(id, "pipeline", &body)?;
        if compared.has_ended == Some(true) {
            continue;
        }
        conflict = Some(match (compared.already, resnapshots) {
            (true, false) => return Ok(Some(id.to_owned())),
            (true, true) => format!("it already runs as job {id}: cancel that job before a resnapshot"),
            (false, _) => name_conflict_reason(id),
        });
    }
    conflict.map_or(Ok(None), |reason| Err(Failure::usage(format!("job {name} cannot be run: {reason}"))))
}

/// Replaces a job's pipeline. Only the targets whose rows change are read again.
pub(super) fn upgrade_pipeline(
    pipeline: &Pipeline,
    client: &Client,
    target: &ClusterTarget,
    job: &str,
    is_detached: bool,
) -> Result<(), Failure> {
    // Expand it here first, where errors have their lines.
    script_of(pipeline, client)?;

    let id = JobId::random().to_string();
    let body =
        PipelineRequest { id: Some(id.clone()), definition: json!(pipeline.definition), dry_run: false };
    let response = client.request_version(job, "pipeline", &body)?;
    let is_resumed = response.jobid == id;
    let text = if is_resumed {
        format!("Job has been submitted with JobID {id}. It resumes job {job}\n")
    } else if response.already {
        format!("Job {job} already runs this version.\n")
    } else if is_detached {
        format!("Job {job} will be upgraded: {id}\n")
    } else {
        return print_outcome(target, job, &wait_for_outcome(client, target, job, &id)?);
    };

    target.report(&response, &text)?;
    if is_resumed && !is_detached { wait_for_first_checkpoint(client, target, &id) } else { Ok(()) }
}
