//! The route table: each path's handler and required role. Flink's paths are also served with a `/v1` prefix.
//!
//! Invariant: a path that is not listed here requires the highest role.

use std::sync::Arc;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::http::{HeaderValue, Method, StatusCode, Uri, header};
use axum::middleware::{from_fn_with_state, map_response};
use axum::response::Response;
use axum::routing::MethodFilter;
use streamkeeper_cluster_access::Role;

use super::api::{ApiState, MAX_BODY_BYTES, RestError, RestHandler, serve};
use super::{
    alerts, backup, checkpoints, cluster, configuration, documents, drain, events, extensions, files,
    flame_graph, forward, gateway, health, job_details, job_info, job_list, jobs, lineage, login, logs,
    metrics, origin_check, page, pipelines, projects, prometheus, rerun, rescaling, restorable, results,
    savepoints, scripts, task_managers, trend, upgrade, vertices, writes, zookeeper,
};
use crate::peer::{self, forward_signature};

/// The role that a route requires when authentication is enabled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RequiredRole {
    /// No authentication, for clients without credentials, such as load balancers.
    Unauthenticated,
    /// This role, or a higher one.
    Role(Role),
}

type Routes = &'static [(MethodFilter, RequiredRole, &'static str, RestHandler)];

const PUBLIC: RequiredRole = RequiredRole::Unauthenticated;
const SEE: RequiredRole = RequiredRole::Role(Role::See);
/// Required to run, change and stop jobs.
const OPERATE: RequiredRole = RequiredRole::Role(Role::Operate);
/// Required to change configuration that affects all jobs.
const ADMINISTER: RequiredRole = RequiredRole::Role(Role::Administer);

const GET: MethodFilter = MethodFilter::GET;
const POST: MethodFilter = MethodFilter::POST;
const DELETE: MethodFilter = MethodFilter::DELETE;

const FLINK_ROUTES: Routes = &[
    (GET, SEE, "/overview", cluster::overview),
    (GET, SEE, "/config", cluster::config),
    (GET, SEE, "/jobs", jobs::list),
    (GET, SEE, "/jobs/overview", jobs::overview),
    (GET, SEE, "/jobs/{jobid}", jobs::details),
    (MethodFilter::PATCH, OPERATE, "/jobs/{jobid}", jobs::cancel),
    (GET, SEE, "/jobs/{jobid}/status", jobs::status),
    (GET, SEE, "/jobs/metrics", metrics::aggregate_job_metrics),
    (GET, SEE, "/jobs/{jobid}/plan", job_info::plan),
    (GET, SEE, "/jobs/{jobid}/config", job_info::config),
    (GET, SEE, "/jobs/{jobid}/jobmanager/config", configuration::config_of_job),
    (GET, SEE, "/jobs/{jobid}/jobmanager/environment", configuration::environment_of_job),
    (GET, SEE, "/jobs/{jobid}/exceptions", job_info::exceptions),
    (GET, SEE, "/jobs/{jobid}/accumulators", job_info::accumulators),
    (GET, SEE, "/jobs/{jobid}/execution-result", job_info::result),
    (GET, SEE, "/jobs/{jobid}/metrics", metrics::get_job_metrics),
    (GET, SEE, "/jobs/{jobid}/checkpoints", checkpoints::statistics),
    (GET, SEE, "/jobs/{jobid}/checkpoints/config", checkpoints::config),
    (GET, SEE, "/jobs/{jobid}/checkpoints/details/{checkpointid}", checkpoints::details),
    (GET, SEE, "/jobs/{jobid}/checkpoints/details/{checkpointid}/subtasks/{vertexid}", checkpoints::subtasks),
    (GET, SEE, "/jobs/{jobid}/vertices/{vertexid}", vertices::details),
    (GET, SEE, "/jobs/{jobid}/vertices/{vertexid}/subtasktimes", vertices::subtask_times),
    (GET, SEE, "/jobs/{jobid}/vertices/{vertexid}/taskmanagers", vertices::task_managers),
    (GET, SEE, "/jobs/{jobid}/vertices/{vertexid}/accumulators", vertices::accumulators),
    (GET, SEE, "/jobs/{jobid}/vertices/{vertexid}/backpressure", vertices::back_pressure),
    (GET, SEE, "/jobs/{jobid}/vertices/{vertexid}/watermarks", vertices::watermarks),
    (GET, SEE, "/jobs/{jobid}/vertices/{vertexid}/metrics", metrics::get_vertex_metrics),
    (GET, SEE, "/jobs/{jobid}/vertices/{vertexid}/jm-operator-metrics", metrics::get_coordinator_metrics),
    (GET, SEE, "/jobs/{jobid}/vertices/{vertexid}/subtasks/metrics", metrics::aggregate_subtask_metrics),
    (GET, SEE, "/jobs/{jobid}/vertices/{vertexid}/subtasks/accumulators", vertices::subtask_accumulators),
    (GET, SEE, "/jobs/{jobid}/vertices/{vertexid}/subtasks/{subtaskindex}", vertices::subtask),
    (
        GET,
        SEE,
        "/jobs/{jobid}/vertices/{vertexid}/subtasks/{subtaskindex}/attempts/{attempt}",
        vertices::subtask,
    ),
    (
        GET,
        SEE,
        "/jobs/{jobid}/vertices/{vertexid}/subtasks/{subtaskindex}/metrics",
        metrics::get_subtask_metrics,
    ),
    (
        GET,
        SEE,
        "/jobs/{jobid}/vertices/{vertexid}/subtasks/{subtaskindex}/attempts/{attempt}/accumulators",
        vertices::attempt_accumulators,
    ),
    (GET, SEE, "/taskmanagers", task_managers::list),
    (GET, SEE, "/taskmanagers/metrics", metrics::aggregate_task_manager_metrics),
    (GET, SEE, "/taskmanagers/{taskmanagerid}", task_managers::details),
    (GET, SEE, "/taskmanagers/{taskmanagerid}/metrics", metrics::get_task_manager_metrics),
    (GET, SEE, "/taskmanagers/{taskmanagerid}/log", logs::task_manager_log),
    (GET, SEE, "/taskmanagers/{taskmanagerid}/stdout", logs::task_manager_stdout),
    (GET, SEE, "/taskmanagers/{taskmanagerid}/logs", logs::task_manager_logs),
    (GET, SEE, "/taskmanagers/{taskmanagerid}/logs/{filename}", logs::task_manager_named_log),
    (GET, SEE, "/jobmanager/config", configuration::config),
    (GET, SEE, "/jobmanager/environment", configuration::environment),
    (GET, SEE, "/jobmanager/metrics", metrics::get_job_manager_metrics),
    (GET, SEE, "/jobmanager/log", logs::log),
    (GET, SEE, "/jobmanager/stdout", logs::stdout),
    (GET, SEE, "/jobmanager/logs", logs::list),
    (GET, SEE, "/jobmanager/logs/{filename}", logs::named_log),
    (GET, SEE, "/applications/overview", job_info::applications),
    (GET, SEE, "/jars", cluster::jars),
    (GET, SEE, "/datasets", cluster::datasets),
    // Unsupported endpoints return an explicit error.
    (POST, ADMINISTER, "/jars/upload", job_info::unsupported),
    (DELETE, ADMINISTER, "/cluster", job_info::unsupported),
    (GET, SEE, "/jobmanager/thread-dump", job_info::unsupported),
    (GET, SEE, "/taskmanagers/{taskmanagerid}/thread-dump", job_info::unsupported),
    (GET, SEE, "/jobs/{jobid}/vertices/{vertexid}/flamegraph", flame_graph::vertex_flame_graph),
    (GET, SEE, "/jobs/{jobid}/resource-requirements", rescaling::requirements),
    (MethodFilter::PUT, OPERATE, "/jobs/{jobid}/resource-requirements", rescaling::update_requirements),
    (POST, OPERATE, "/jobs/{jobid}/checkpoints", savepoints::trigger_checkpoint),
    (GET, SEE, "/jobs/{jobid}/checkpoints/{triggerid}", savepoints::checkpoint_status),
    (POST, OPERATE, "/jobs/{jobid}/savepoints", savepoints::trigger_savepoint),
    (GET, SEE, "/jobs/{jobid}/savepoints/{triggerid}", savepoints::savepoint_status),
    (POST, OPERATE, "/jobs/{jobid}/stop", savepoints::stop),
    (POST, OPERATE, "/savepoint-disposal", savepoints::dispose),
    (GET, SEE, "/savepoint-disposal/{triggerid}", savepoints::disposal_status),
];

const EXTENSION_ROUTES: Routes = &[
    (POST, OPERATE, "/v1/streamkeeper/jobs", extensions::submit),
    (GET, SEE, "/v1/streamkeeper/jobs", extensions::jobs),
    (GET, SEE, "/v1/streamkeeper/jobs/{jobid}", job_details::job),
    (POST, OPERATE, "/v1/streamkeeper/jobs/{jobid}/rerun", rerun::rerun),
    (POST, OPERATE, "/v1/streamkeeper/jobs/{jobid}/reread", pipelines::reread),
    (POST, OPERATE, "/v1/streamkeeper/jobs/{jobid}/pipeline", pipelines::edit),
    (GET, OPERATE, "/v1/streamkeeper/jobs/{jobid}/results", results::fetch),
    (GET, SEE, "/v1/streamkeeper/jobs/{jobid}/upgrade", upgrade::last_status),
    (POST, OPERATE, "/v1/streamkeeper/jobs/{jobid}/upgrade", upgrade::upgrade),
    (DELETE, OPERATE, "/v1/streamkeeper/jobs/{jobid}/upgrade", upgrade::cancel_backfill),
    (POST, OPERATE, "/v1/streamkeeper/jobs/{jobid}/upgrade/confirm", upgrade::confirm_backfill),
    (GET, SEE, "/v1/streamkeeper/jobs/{jobid}/sql", scripts::job_script),
    (GET, SEE, "/v1/streamkeeper/files", files::limits),
    (POST, OPERATE, "/v1/streamkeeper/files", files::upload),
    (POST, OPERATE, "/v1/streamkeeper/sql", scripts::plan),
    (POST, OPERATE, "/v1/streamkeeper/scripts", gateway::script::register),
    (MethodFilter::PUT, OPERATE, "/v1/streamkeeper/scripts/{scriptid}", gateway::script::start),
    (GET, OPERATE, "/v1/streamkeeper/scripts/{scriptid}", gateway::script::poll),
    (DELETE, OPERATE, "/v1/streamkeeper/scripts/{scriptid}", gateway::script::cancel),
    (POST, OPERATE, scripts::REDACT_PATH, scripts::redact),
    (GET, OPERATE, "/v1/streamkeeper/lineage", lineage::of_object),
    (GET, OPERATE, "/v1/streamkeeper/lineage/overview", lineage::overview),
    (GET, SEE, "/v1/streamkeeper/overview", job_list::list),
    (GET, SEE, "/v1/streamkeeper/connectors", scripts::connectors),
    (GET, SEE, "/v1/streamkeeper/doctor", scripts::doctor),
    (GET, SEE, "/v1/streamkeeper/restorable", restorable::list),
    (GET, SEE, "/v1/streamkeeper/needed-checkpoints", restorable::list_needed_checkpoints),
    (GET, SEE, "/v1/streamkeeper/scaling", rescaling::scaling),
    (GET, SEE, "/v1/streamkeeper/trends", trend::trends),
    // Clients that submit jobs need the unredacted statements, which may contain passwords.
    (GET, OPERATE, "/v1/streamkeeper/catalog", extensions::catalog),
    (POST, OPERATE, "/v1/streamkeeper/catalog", extensions::change_catalog),
    (POST, OPERATE, "/v1/streamkeeper/catalog/inspect", extensions::inspect),
    (POST, OPERATE, "/v1/streamkeeper/writes", writes::submit),
    (MethodFilter::PUT, OPERATE, "/v1/streamkeeper/writes/{writeid}", writes::start),
    (GET, OPERATE, "/v1/streamkeeper/writes/{writeid}", writes::poll),
    (DELETE, OPERATE, "/v1/streamkeeper/writes/{writeid}", writes::cancel),
    (GET, SEE, "/v1/streamkeeper/projects", projects::list),
    (MethodFilter::PUT, OPERATE, "/v1/streamkeeper/projects/{project}", projects::write),
    (POST, OPERATE, "/v1/streamkeeper/projects/{project}/compare", projects::compare),
    (POST, OPERATE, "/v1/streamkeeper/projects/{project}/preview", projects::preview),
    (GET, SEE, "/v1/streamkeeper/tables", extensions::tables),
    (GET, SEE, "/v1/streamkeeper/taskmanagers", drain::list),
    (POST, ADMINISTER, "/v1/streamkeeper/taskmanagers/{taskmanagerid}/drain", drain::drain),
    (POST, ADMINISTER, "/v1/streamkeeper/taskmanagers/{taskmanagerid}/undrain", drain::undrain),
    (POST, ADMINISTER, "/v1/streamkeeper/storage/accept", drain::accept_storage),
    (POST, ADMINISTER, "/v1/streamkeeper/backup", backup::back_up),
    (POST, ADMINISTER, "/v1/streamkeeper/restore", backup::restore),
    (GET, SEE, "/v1/streamkeeper/config", documents::list),
    (GET, SEE, "/v1/streamkeeper/config/{*scope}", documents::get),
    (MethodFilter::PUT, ADMINISTER, "/v1/streamkeeper/config/{*scope}", documents::put),
    (MethodFilter::PATCH, ADMINISTER, "/v1/streamkeeper/config/{*scope}", documents::patch),
    (DELETE, ADMINISTER, "/v1/streamkeeper/config/{*scope}", documents::delete),
    (GET, SEE, "/v1/streamkeeper/config-history/{*scope}", documents::history),
    (GET, SEE, "/v1/streamkeeper/zookeeper", zookeeper::znode),
    (GET, SEE, "/v1/streamkeeper/zookeeper/ensemble", zookeeper::ensemble),
    (GET, SEE, "/v1/streamkeeper/alerts", alerts::list),
    (POST, OPERATE, "/v1/streamkeeper/alerts", alerts::change),
    (POST, OPERATE, "/v1/streamkeeper/alerts/test", alerts::test_receivers),
    (POST, OPERATE, "/v1/streamkeeper/alerts/acknowledge", alerts::acknowledge),
    (POST, OPERATE, "/v1/streamkeeper/alerts/silence", alerts::silence_for),
    (POST, OPERATE, "/v1/streamkeeper/alerts/resolve", alerts::resolve),
    (GET, SEE, events::PATH, events::events),
    (GET, SEE, extensions::LEADER, extensions::leader),
    (GET, SEE, extensions::JOB_MANAGERS, extensions::job_managers),
    (GET, SEE, "/v1/streamkeeper/openapi.json", extensions::openapi),
    (GET, SEE, prometheus::PATH, prometheus::metrics),
    (GET, PUBLIC, peer::LIVENESS_PATH, health::liveness),
    (GET, PUBLIC, peer::READINESS_PATH, health::readiness),
    (GET, SEE, "/", page::html),
    (GET, SEE, "/page/{file}", page::file),
];

/// The SQL Gateway's routes. They are also served under each of its version prefixes.
const GATEWAY_ROUTES: Routes = &[
    (GET, SEE, "/info", gateway::info),
    (GET, SEE, "/api_versions", gateway::versions),
    (POST, OPERATE, "/sessions", gateway::open),
    (GET, OPERATE, "/sessions/{session}", gateway::settings),
    (DELETE, OPERATE, "/sessions/{session}", gateway::close),
    (POST, OPERATE, "/sessions/{session}/heartbeat", gateway::heartbeat),
    (POST, OPERATE, "/sessions/{session}/configure-session", gateway::configure),
    (GET, OPERATE, "/sessions/{session}/complete-statement", gateway::complete),
    (POST, OPERATE, "/sessions/{session}/statements", gateway::execute),
    (POST, OPERATE, "/sessions/{session}/scripts", gateway::deploy),
    (GET, OPERATE, "/sessions/{session}/operations/{operation}/status", gateway::status),
    (POST, OPERATE, "/sessions/{session}/operations/{operation}/cancel", gateway::cancel),
    (DELETE, OPERATE, "/sessions/{session}/operations/{operation}/close", gateway::close_operation),
    (GET, OPERATE, "/sessions/{session}/operations/{operation}/result/{token}", gateway::result),
];

fn file_not_found(uri: &Uri) -> RestError {
    RestError::not_found(format!("Unable to load requested file {}.", uri.path()))
}

/// The role that a request requires. `path` is the matched route. A request without one only gets an error
/// response, so the lowest role suffices.
pub(super) fn required_role(method: &Method, path: Option<&str>) -> RequiredRole {
    let Some(path) = path else { return SEE };
    let method = if method == Method::HEAD { Method::GET } else { method.clone() };
    let method = MethodFilter::try_from(method).ok();
    let lookup = |routes: Routes, path: &str| {
        let found = routes
            .iter()
            .find(|(route_method, _, route_path, _)| Some(*route_method) == method && *route_path == path);
        found.map(|(_, required, ..)| *required)
    };
    let flink_path = path.strip_prefix("/v1").filter(|path| path.starts_with('/')).unwrap_or(path);
    let lookup_gateway = || lookup(GATEWAY_ROUTES, gateway::without_version(path));
    lookup(EXTENSION_ROUTES, path)
        .or_else(|| lookup(FLINK_ROUTES, flink_path))
        .or_else(lookup_gateway)
        .unwrap_or(ADMINISTER)
}

/// Sets the `Date` header. The HTTP server's own value is cached until the clock passes it, which can take
/// hours after a clock jump.
async fn set_date_header(mut response: Response) -> Response {
    let now = chrono::Utc::now().format("%a, %d %b %Y %H:%M:%S GMT").to_string();
    if let Ok(now) = HeaderValue::try_from(now) {
        response.headers_mut().insert(header::DATE, now);
    }
    response
}

/// Builds the router for all endpoints.
pub(super) fn router(api: Arc<ApiState>) -> Router {
    let mut router = Router::new();
    for (method, _, path, handler) in FLINK_ROUTES {
        router = router.route(path, serve(*method, *handler, true));
        router = router.route(&format!("/v1{path}"), serve(*method, *handler, true));
    }
    for (method, _, path, handler) in EXTENSION_ROUTES {
        router = router.route(path, serve(*method, *handler, *path != scripts::REDACT_PATH));
    }

    // The gateway journals its own changes, because most of its requests do not change the cluster.
    for (method, _, path, handler) in GATEWAY_ROUTES {
        for version in [""].iter().chain(&gateway::VERSIONS) {
            router = router.route(&format!("{version}{path}"), serve(*method, *handler, false));
        }
    }

    router
        .fallback(async |uri: Uri| file_not_found(&uri))
        .method_not_allowed_fallback(async |method: Method, uri: Uri| {
            // Flink treats a GET without a handler as a request for a web UI file.
            if method == Method::GET && !uri.path().starts_with("/v1/streamkeeper/") {
                return file_not_found(&uri);
            }
            let message = format!("Method {method} is not allowed for {}.", uri.path());
            RestError::new(StatusCode::METHOD_NOT_ALLOWED, message)
        })
        .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
        .layer(from_fn_with_state(api.clone(), forward::to_leader))
        .layer(from_fn_with_state(api.clone(), login::authorize_and_audit))
        .layer(from_fn_with_state(api.clone(), origin_check::reject_cross_origin))
        .layer(from_fn_with_state(api.signer.clone(), forward_signature::verify_forwarding))
        .layer(map_response(set_date_header))
        .with_state(api)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mutating_routes_require_more_than_the_see_role() {
        for (method, required, path, _) in FLINK_ROUTES.iter().chain(EXTENSION_ROUTES).chain(GATEWAY_ROUTES) {
            let is_open = [peer::LIVENESS_PATH, peer::READINESS_PATH].contains(path);
            assert_eq!(*required == PUBLIC, is_open, "{path}");
            assert!(*method == GET || [OPERATE, ADMINISTER].contains(required), "{path}");
        }
    }

    #[test]
    fn unlisted_path_requires_the_highest_role() {
        assert_eq!(required_role(&Method::GET, Some("/v1/jobs/{jobid}")), SEE);
        assert_eq!(required_role(&Method::HEAD, Some("/jobs/{jobid}")), SEE);
        assert_eq!(required_role(&Method::PATCH, Some("/jobs/{jobid}")), OPERATE);
        assert_eq!(required_role(&Method::PUT, Some("/v1/streamkeeper/config/{*scope}")), ADMINISTER);
        assert_eq!(required_role(&Method::GET, Some("/v4/sessions/{session}")), OPERATE);
        for (method, path) in [(Method::DELETE, "/jobs/{jobid}"), (Method::GET, "/new"), (Method::TRACE, "/")]
        {
            assert_eq!(required_role(&method, Some(path)), ADMINISTER, "{method} {path}");
        }
    }
}
