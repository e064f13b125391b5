//! Submits a pipeline to a cluster, or replaces the pipeline of a job. The leader then follows its source.

use std::path::Path;

use serde_json::{Value, json};
use streamkeeper_cluster::name_conflict_reason;
use streamkeeper_cluster::rest::bodies::jobs::{JobList, JobSummary};
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::config::Config;
use streamkeeper_mirror::{DryRun, JobObservation, Rereads, Revision, check_options, printable_script};
use streamkeeper_node::sql::pipelines::set_revision;
use streamkeeper_sql::config::RESNAPSHOT;
use streamkeeper_sql::session::Session;

use super::catalog::{self, INSPECT_PATH};
use super::client::Client;
use super::jobs::str_field;
use super::submit::{describe_submission, plan_submissions, submit, wait_for_job};
use super::upgrade::{print_outcome, wait_for_first_checkpoint, wait_for_outcome};
use super::{ClusterTarget, settings};
use crate::Failure;
use crate::output::print;
use crate::pipeline::Pipeline;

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
    check_options(&pipeline.definition).map_err(|error| pipeline.failure(&error))?;
    let request = json!({ "operation": "print_pipeline", "definition": pipeline.definition });
    Ok(str_field(&client.post(INSPECT_PATH, &request)?, "script").to_owned())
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
    check_options(&pipeline.definition).map_err(|error| pipeline.failure(&error))?;
    let request = json!({
        "operation": "check_pipeline",
        "definition": pipeline.definition,
        "directory": std::env::current_dir().map_err(Failure::usage)?.to_string_lossy(),
        "rereads_all": resnapshots,
    });
    serde_json::from_value(Client::new(target, config)?.post(INSPECT_PATH, &request)?["report"].take())
        .map_err(|error| {
            Failure::job(format!("cannot parse the JobManager's report on the pipeline: {error}"))
        })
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
    check_options(&pipeline.definition).map_err(|error| pipeline.failure(&error))?;
    let request = json!({
        "operation": "start_pipeline",
        "definition": pipeline.definition,
        "directory": std::env::current_dir().map_err(Failure::usage)?.to_string_lossy(),
        "rereads_all": observation.rereads == Rereads::All,
        "takes_over": observation.claims_targets,
    });
    serde_json::from_value(client.post_once(INSPECT_PATH, &request)?["revision"].take()).map_err(|error| {
        Failure::job(format!("cannot parse the JobManager's version of the pipeline: {error}"))
    })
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
    let (id, response) = expand_and_submit(pipeline, &client, config, job_id)?;
    if target.json {
        print(&format!("{response}\n"))?;
    } else {
        print(&describe_submission(&response, &pipeline.definition.name))?;
    }
    if is_detached { Ok(()) } else { wait_for_job(&client, &id, target.json) }
}

/// Returns the job's id and the response.
pub(super) fn expand_and_submit(
    pipeline: &Pipeline,
    client: &Client,
    config: Config,
    job_id: Option<String>,
) -> Result<(String, Value), Failure> {
    client.check_operate_role()?;

    // The job's SQL depends on when it was expanded, so a repeated submission is recognized by its id and name.
    if let Some(id) = &job_id
        && client.job(id).is_ok_and(|job| job.name == pipeline.definition.name)
    {
        return Ok((id.clone(), json!({ "jobid": id, "already": true })));
    }

    // The expansion creates and alters the targets, so the running job is looked for first.
    if let Some(id) = find_running(pipeline, client, config.get(RESNAPSHOT) == Some("true"))? {
        return Ok((id.clone(), json!({ "jobid": id, "already": true })));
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
        let body = json!({ "definition": pipeline.definition, "dry_run": true });
        let compared = client.post(&format!("/v1/streamkeeper/jobs/{id}/pipeline"), &body)?;
        if compared["has_ended"] == true {
            continue;
        }
        conflict = Some(match (compared["already"] == true, resnapshots) {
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
    let body = json!({ "id": id, "definition": pipeline.definition });
    let response = client.post(&format!("/v1/streamkeeper/jobs/{job}/pipeline"), &body)?;
    let is_resumed = response["jobid"] == id;
    let text = if is_resumed {
        format!("Job has been submitted with JobID {id}. It resumes job {job}\n")
    } else if response["already"] == true {
        format!("Job {job} already runs this version.\n")
    } else if is_detached {
        format!("Job {job} will be upgraded: {id}\n")
    } else {
        return print_outcome(target, job, &wait_for_outcome(client, target, job, &id)?);
    };

    print(&if target.json { format!("{response}\n") } else { text })?;
    if is_resumed && !is_detached { wait_for_first_checkpoint(client, target, &id) } else { Ok(()) }
}
