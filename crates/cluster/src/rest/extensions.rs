//! REST handlers for Streamkeeper's extensions to Flink's API, such as job submission, the catalog and leader
//! discovery.

use std::str::FromStr;

use axum::body::Body;
use axum::http::StatusCode;
use serde_json::json;
use streamkeeper_cluster_access::audit::catalog_object;
use streamkeeper_cluster_common::error::Error;
use streamkeeper_cluster_common::resumable::ResumableJob;
use streamkeeper_coordination::jobs::SubmitOutcome;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::snapshot::plan::LATEST_VERSION;

use super::api::{ApiState, Reply, RestError, RestRequest};
use super::bodies::catalog::{
    CatalogChanges, CatalogListing, CatalogNotices, DatabaseEntry, ObjectEntry, TableList,
};
use super::bodies::cluster::{CurrentUser, JobManagerStatus, Leader};
use super::bodies::jobs::{JobList, JobSummary, SubmitJobRequest, SubmitResponse};
use super::{events, ownership};
use crate::jobmanager::Submitted;
use crate::jobmanager::view::JobView;

/// The endpoint at which a JobManager reports the leader, from its local state.
pub(crate) const LEADER: &str = "/v1/streamkeeper/leader";

/// The endpoint at which a JobManager lists the other JobManagers.
pub(super) const JOB_MANAGERS: &str = "/v1/streamkeeper/jobmanagers";

/// `POST /v1/streamkeeper/jobs`.
pub(super) fn submit(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let SubmitJobRequest { id, spec, dry_run, replaced_jobs, later_specs, interface } =
        request.parse_body("a job submission")?;
    let id = match id {
        Some(id) => JobId::from_str(&id).map_err(RestError::bad_request)?,
        None => JobId::random(),
    };
    let spec = ownership::assign(spec, request);
    let in_syntax = |error| match error {
        Error::Resumable(job) => Error::Resumable(ResumableJob { interface, ..job }),
        other => other,
    };
    if !later_specs.is_empty() {
        api.handle.check_script_claims([vec![spec.clone()], later_specs].concat()).map_err(in_syntax)?;
    }
    let Submitted { job, outcome, warnings } = if dry_run {
        api.handle.check_submission(id, spec, &replaced_jobs).map_err(in_syntax)?
    } else {
        request.audit(format!("submit job {id} ({})", spec.name));
        api.handle.submit_or_find(id, spec).map_err(in_syntax)?
    };
    let response =
        SubmitResponse { jobid: job.to_string(), already: outcome == SubmitOutcome::AlreadyThere, warnings };
    Ok(Reply::new(if dry_run { StatusCode::OK } else { StatusCode::CREATED }, &response))
}

/// `GET /v1/streamkeeper/jobs`: a summary of each job, including its problems.
pub(super) fn jobs(api: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    let view = api.handle.view()?;
    let blocked_backfills = api.handle.blocked_backfills().unwrap_or_default();
    let plain_table_jobs = api.handle.plain_table_jobs()?;
    let named_jobs = api.handle.named_jobs()?;
    let summarize = |job: &JobView| JobSummary {
        jobid: job.id.clone(),
        name: job.name.clone(),
        state: job.state,
        submitted_ms: job.submitted_ms,
        started_ms: job.started_ms,
        ended_ms: job.ended_ms,
        restarts: job.restarts,
        parallelism: job.parallelism,
        can_rerun: job.can_rerun,
        is_plain_table: plain_table_jobs.contains(&job.id),
        problems: job.problems.iter().chain(blocked_backfills.get(&job.id)).cloned().collect(),
        is_named: named_jobs.contains(&job.id),
    };
    Ok(Reply::ok(&JobList { jobs: view.jobs.iter().map(summarize).collect() }))
}

/// `GET /v1/streamkeeper/catalog`: the current tables and views.
pub(super) fn catalog(api: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    let catalog = api.handle.catalog()?;
    let databases = catalog.databases().map(|(name, database)| DatabaseEntry {
        database: name.to_owned(),
        content: database.value.clone(),
        version: database.version,
    });
    let objects = catalog.objects().map(|(database, name, object)| ObjectEntry {
        database: database.to_owned(),
        object: name.to_owned(),
        content: object.value.clone(),
        version: object.version,
    });
    let problems = catalog.problems().map(|(name, reason)| (name.to_owned(), reason.to_owned())).collect();
    Ok(Reply::ok(&CatalogListing { databases: databases.collect(), objects: objects.collect(), problems }))
}

/// `POST /v1/streamkeeper/catalog`: changes tables and views atomically.
pub(super) fn change_catalog(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let CatalogChanges { changes, dry_run } = request.parse_body("a catalog change")?;
    let notices = if dry_run {
        api.handle.preview_catalog_change(&changes)?
    } else {
        changes.iter().for_each(|change| request.audit(catalog_object(change)));
        api.handle.change_catalog_with_notices(&changes)?
    };
    Ok(Reply::ok(&CatalogNotices { notices }))
}

/// `POST /v1/streamkeeper/catalog/inspect`: reads a source's schema or compares secrets, for a client that has only
/// their ciphertext or references.
pub(super) fn inspect(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let body = request.parse_body("an inspection")?;
    let response = api.handle.planner().sql().and_then(|sql| sql.inspect(&body));
    Ok(response.map_err(|error| RestError::bad_request(error.reason.to_string()))?.into())
}

/// `GET /v1/streamkeeper/tables`: the status of the materialized tables.
pub(super) fn tables(api: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    Ok(Reply::ok(&TableList { tables: api.handle.table_reports()? }))
}

/// `GET /v1/streamkeeper/openapi.json`: the OpenAPI description of the extensions.
pub(super) fn openapi(_: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    Ok(Reply::Text(super::api::JSON, Body::from(include_str!("openapi.json"))))
}

/// `GET /v1/streamkeeper/jobmanagers`: the live JobManagers, with their web UI addresses.
pub(super) fn job_managers(api: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    let own_id = api.handle.id();
    let scheme = api.options.scheme();
    let found =
        events::other_job_managers(api).map_err(|e| RestError::new(StatusCode::SERVICE_UNAVAILABLE, e))?;
    let others = found.iter().filter(|other| !other.rest_address.is_empty());
    let others =
        others.map(|other| json!({ "id": other.id, "url": format!("{scheme}://{}", other.rest_address) }));
    Ok(json!({ "id": own_id, "others": others.collect::<Vec<_>>() }).into())
}

/// `GET /v1/streamkeeper/leader`.
pub(super) fn leader(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let (leads, leader) = api.handle.leadership()?;
    let leader = leader.filter(|leader| leader.epoch > 0);
    Ok(Reply::ok(&JobManagerStatus {
        jobmanager: api.handle.id().to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        protocol: crate::PROTOCOL,
        plan_version: LATEST_VERSION,
        zone: api.options.configuration.get(crate::config::ZONE).map(|zone| zone.trim().to_owned()),
        leads,
        leader: leader.map(|leader| Leader {
            id: leader.leader,
            epoch: leader.epoch,
            rpc_address: leader.rpc_address,
            rest_address: leader.rest_address,
        }),
        problem: api.handle.cluster().trouble(),
        warning: api.options.warnings.iter().map(|warning| warning.text.clone()).reduce(|a, b| a + "\n" + &b),
        warnings: api.options.warnings.clone(),
        user: CurrentUser { name: request.user.clone(), role: request.role.name() },
    }))
}
