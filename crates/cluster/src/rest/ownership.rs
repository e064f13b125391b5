//! Restricts the rows of a query to the user who submitted it. Fetching rows also consumes them.
//!
//! Invariant: the owner is the authenticated submitter, whatever the submitted spec claims. A query that was
//! submitted without authentication has no owner.

use std::time::{Duration, Instant};

use axum::http::StatusCode;
use streamkeeper_coordination::Error as CoordinationError;
use streamkeeper_coordination::jobs::{JobRole, JobSpec, JobStore};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_zookeeper::block_on;

use super::api::{ApiState, RestError, RestRequest};

/// How long an owner stays cached after the latest fetch. The cache lets clients keep fetching rows
/// while ZooKeeper is unavailable.
const CACHE_TTL: Duration = Duration::from_secs(60);

/// Records the submitting user as the owner of a query.
pub(super) fn assign(mut spec: JobSpec, request: &RestRequest) -> JobSpec {
    if let (JobRole::Query { owner }, Some(user)) = (&mut spec.details.role, &request.user) {
        *owner = Some(user.clone());
    }
    spec
}

/// Fails unless the client may fetch the rows of `job`.
pub(super) fn check(api: &ApiState, request: &RestRequest, job: JobId) -> Result<(), RestError> {
    let Some(user) = &request.user else { return Ok(()) };
    match owner(api, job, user)? {
        Some(owner) if owner != *user => {
            let message =
                format!("The rows of job {job} belong to the user who submitted it, not to {user}.");
            Err(RestError::new(StatusCode::FORBIDDEN, message))
        }
        _ => Ok(()),
    }
}

fn owner(api: &ApiState, job: JobId, user: &str) -> Result<Option<String>, RestError> {
    let mut cache = api.query_owners.lock();
    cache.retain(|_, (_, fetched)| fetched.elapsed() < CACHE_TTL);
    if let Some((owner, fetched)) =
        cache.get_mut(&job).filter(|(owner, _)| owner.as_ref().is_none_or(|owner| owner == user))
    {
        *fetched = Instant::now();
        return Ok(owner.clone());
    }

    drop(cache);
    let spec = match block_on(JobStore::new(api.handle.cluster().clone()).get(&job.to_string())) {
        Err(CoordinationError::NoJob { .. }) => {
            return Err(RestError::not_found(format!("Job {job} not found")));
        }
        found => found.map_err(streamkeeper_cluster_common::error::Error::from)?.spec,
    };

    // A job that has ended has neither a spec nor rows.
    let Some(spec) = spec else { return Ok(None) };
    let owner = match spec.value.details.role {
        JobRole::Query { owner } => owner,
        _ => None,
    };
    api.query_owners.lock().insert(job, (owner.clone(), Instant::now()));
    Ok(owner)
}
