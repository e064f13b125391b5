//! REST handlers for Flink's resource requirements API, which rescales a running job, and for the cluster's
//! scaling state.
//!
//! A job has a single parallelism here. If its vertices request different bounds, the highest ones apply, so
//! every vertex gets at least what it asked for. Vertices with a fixed parallelism keep it.

use std::collections::BTreeMap;

use serde_json::json;
use streamkeeper_cluster_scheduler::scaling::settings::ScalingSettings;

use super::api::{ApiState, Reply, RestError, RestRequest};
use super::bodies::jobs::{ParallelismBounds, ResourceRequirements, VertexRequirement};
use crate::jobmanager::view::scaling::JobScalingView;
use crate::jobmanager::view::{JobView, VertexDescription};

/// As a bound, this selects the default: 1 for the lower one, and the maximum parallelism for the upper one.
const DEFAULT_BOUND: i64 = -1;

/// `GET /v1/streamkeeper/scaling`.
pub(super) fn scaling(api: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    // Fail if this JobManager is no longer the leader: reporting 0 wanted slots would shrink the cluster.
    let view = api.handle.scaling_view(None).ok_or_else(|| {
        RestError::new(
            axum::http::StatusCode::SERVICE_UNAVAILABLE,
            "this JobManager is not the leader; retry",
        )
    })?;
    Ok(Reply::ok(&view))
}

/// `GET /jobs/:jobid/resource-requirements`.
pub(super) fn requirements(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let job = api.job(request)?;
    let scaling = requested_job_scaling(api, request)?;
    let vertex_entry = |(shape, is_scalable): (&VertexDescription, bool)| {
        let (lower, upper) = match scaling.as_ref() {
            Some(scaling) if is_scalable => {
                let job_bounds = (scaling.lower_bound, scaling.upper_bound);
                scaling.vertex_bounds.get(&shape.id).copied().unwrap_or(job_bounds)
            }
            _ => (1, u32::try_from(shape.parallelism).unwrap_or(u32::MAX)),
        };
        let parallelism = ParallelismBounds { lower_bound: Some(lower.into()), upper_bound: upper.into() };
        (shape.id.clone(), VertexRequirement { parallelism })
    };
    let vertices = vertices_with_scalability(&job, scaling.as_ref());
    Ok(Reply::ok(&ResourceRequirements::from_iter(vertices.map(vertex_entry))))
}

/// `PUT /jobs/:jobid/resource-requirements`.
pub(super) fn update_requirements(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let job = api.job(request)?;
    let requested: ResourceRequirements = request.parse_flink_body()?;
    let bounds = scalable_bounds(&job, requested_job_scaling(api, request)?.as_ref(), &requested)
        .map_err(RestError::bad_request)?;
    let upper = bounds.values().map(|(_, upper)| *upper).max();
    let upper = upper.ok_or_else(|| RestError::bad_request("the job is starting; try again"))?;
    check_autoscaler_bounds(&job, upper).map_err(RestError::bad_request)?;
    api.handle.require_resources(request.job()?, upper, &bounds)?;
    Ok(json!({}).into())
}

/// The scaling state of the job that a request names, unless the job has ended.
pub(super) fn requested_job_scaling(
    api: &ApiState,
    request: &RestRequest,
) -> Result<Option<JobScalingView>, RestError> {
    Ok(api.handle.scaling_view(Some(request.job()?)).and_then(|mut view| view.jobs.pop()))
}

/// A job's vertices, each with whether its parallelism follows the job's. If that is unknown, the vertices
/// with the highest parallelism are assumed to follow it.
fn vertices_with_scalability<'a>(
    job: &'a JobView,
    scaling: Option<&'a JobScalingView>,
) -> impl Iterator<Item = (&'a VertexDescription, bool)> {
    let highest = job.vertices.iter().map(|vertex| vertex.shape.parallelism).max().unwrap_or(0);
    job.vertices.iter().enumerate().map(move |(index, vertex)| {
        let is_scalable = scaling.and_then(|scaling| scaling.scalable.as_ref()?.get(index).copied());
        (&*vertex.shape, is_scalable.unwrap_or(vertex.shape.parallelism == highest))
    })
}

/// Validates the requirements. Returns the lower and upper bounds of the scalable vertices, by id.
fn scalable_bounds(
    job: &JobView,
    scaling: Option<&JobScalingView>,
    requested: &ResourceRequirements,
) -> Result<BTreeMap<String, (u32, u32)>, String> {
    if let Some(unknown) = requested.keys().find(|id| job.vertices.iter().all(|v| v.shape.id != **id)) {
        return Err(format!("the job has no vertex {unknown}"));
    }
    let max = u32::from(job.max_parallelism.max(1));
    let bound = |value: i64, default: u32| match value {
        DEFAULT_BOUND => Some(default),
        _ => u32::try_from(value).ok().filter(|value| (1..=max).contains(value)),
    };
    let mut bounds = BTreeMap::new();
    for (shape, is_scalable) in vertices_with_scalability(job, scaling) {
        let Some(VertexRequirement { parallelism }) = requested.get(&shape.id) else {
            return Err(format!("the requirements of vertex {} ({}) are missing", shape.id, shape.name));
        };
        let lower = bound(parallelism.lower_bound.unwrap_or(DEFAULT_BOUND), 1);
        let valid = lower.zip(bound(parallelism.upper_bound, max)).filter(|(lower, upper)| lower <= upper);
        let valid = valid.ok_or_else(|| {
            format!(
                "vertex {} ({}): the bounds must be at least 1 and at most {max} \
                 (pipeline.max-parallelism), and the lower bound must not exceed the upper bound",
                shape.id, shape.name
            )
        })?;

        if is_scalable {
            bounds.insert(shape.id.clone(), valid);
        }
    }
    Ok(bounds)
}

/// Rejects a parallelism that the job's autoscaler would revert at once.
fn check_autoscaler_bounds(job: &JobView, parallelism: u32) -> Result<(), String> {
    let autoscaler = ScalingSettings::of(&job.configuration).and_then(|settings| settings.autoscaler);
    let Some(autoscaler) = autoscaler.filter(|autoscaler| autoscaler.applies_decisions) else {
        return Ok(());
    };
    let min = autoscaler.min_parallelism;
    let max = autoscaler.max_parallelism;
    if (min..=max).contains(&parallelism) {
        return Ok(());
    }
    Err(format!(
        "cannot rescale to parallelism {parallelism}: the autoscaler holds the job between {min} and {max}; \
         upgrade the job with another job.autoscaler.vertex.min-parallelism or max-parallelism"
    ))
}
