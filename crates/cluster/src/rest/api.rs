//! The request type that REST handlers receive, and the state that they share.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use axum::extract::rejection::{BytesRejection, RawPathParamsRejection};
use axum::extract::{RawPathParams, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use axum::response::IntoResponse;
use axum::routing::{MethodFilter, MethodRouter, on};
use bytes::Bytes;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde_json::Value;
use streamkeeper_cluster_access::Role;
use streamkeeper_cluster_access::audit::AuditLogWriter;
use streamkeeper_cluster_common::error::Error;
use streamkeeper_coordination::Error as CoordinationError;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::monitoring::process::{ProcessMeter, ProcessStatus};
use streamkeeper_net::cross_origin::OriginPolicy;
use streamkeeper_net::form::decoded;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::executions::Executions;
use super::gateway::sessions::Sessions;
use super::options::RestOptions;
use super::origin_check;
use super::project_fence::ProjectLocks;
pub(super) use super::reply::{JSON, Reply, RestError};
use super::requests::{self, Client};
use super::script_output::ScriptOutput;
use crate::jobmanager::JobManagerHandle;
use crate::jobmanager::view::JobView;
use crate::peer::forward_signature::ForwardSigner;
use crate::peer::{self, PeerClient};
use crate::projects::FENCE_PARAMETER;
use crate::tables::plain::WriteSummary;
use crate::trends::Trends;

/// Maximum size of a request body.
pub(super) const MAX_BODY_BYTES: usize = 4 << 20;

/// The owners of the queries whose rows were fetched recently, each with the time of that fetch.
pub(super) type QueryOwners = Mutex<BTreeMap<JobId, (Option<String>, Instant)>>;

/// Number of threads that handle requests.
pub(super) const MAX_WORKER_THREADS: usize = 8;

/// Maximum number of concurrent requests that write to ZooKeeper.
const MAX_WRITERS: usize = 4;

/// How long a write request waits for a permit. It is shorter than the clients' request timeout.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(15);

/// The state that all REST handlers share.
pub(super) struct ApiState {
    pub(super) handle: JobManagerHandle,
    pub(super) options: RestOptions,
    pub(super) address: SocketAddr,
    pub(super) origin_policy: OriginPolicy,
    pub(super) audit: Option<Arc<AuditLogWriter>>,
    pub(super) signer: Arc<ForwardSigner>,
    /// Permits for requests that write to ZooKeeper. The limit keeps reads from queueing behind writes
    /// while ZooKeeper is unavailable.
    writer_permits: Arc<Semaphore>,
    /// Permits for all requests except health checks, which must not queue.
    worker_permits: Arc<Semaphore>,
    process: Mutex<ProcessMeter>,
    /// The metric history, collected while this JobManager leads.
    pub(super) trends: Trends,
    /// The SQL Gateway sessions that this JobManager owns.
    pub(super) sessions: Sessions,
    pub(super) query_owners: QueryOwners,
    pub(super) project_locks: ProjectLocks,
    pub(super) writes: Executions<WriteSummary>,
    pub(super) scripts: Executions<(), ScriptOutput>,
    /// This state, for work that outlives its request.
    pub(super) this: Weak<Self>,
}

impl ApiState {
    /// # Errors
    /// When the audit log cannot be written.
    pub(super) fn new(
        handle: JobManagerHandle,
        options: RestOptions,
        address: SocketAddr,
    ) -> Result<Arc<Self>, Error> {
        let audit = options.audit.as_ref().map(|audit| {
            let failed = |reason| Error::AuditLog { path: audit.path.clone(), reason };
            AuditLogWriter::open(audit).map(Arc::new).map_err(failed)
        });
        let audit = audit.transpose()?;

        let writer_permits = Arc::new(Semaphore::new(MAX_WRITERS));
        let worker_permits = Arc::new(Semaphore::new(MAX_WORKER_THREADS));
        let origin_policy = origin_check::allowed_origins(&options, address.port());
        let signer = Arc::new(ForwardSigner::new(handle.cluster().clone()));
        let process = Mutex::default();
        let trends = Trends::default();

        Ok(Arc::new_cyclic(|this| Self {
            this: this.clone(),
            sessions: Sessions::new(handle.id(), options.gateway),
            query_owners: QueryOwners::default(),
            project_locks: ProjectLocks::default(),
            writes: Executions::default(),
            scripts: Executions::default(),
            handle,
            options,
            address,
            origin_policy,
            audit,
            signer,
            process,
            trends,
            writer_permits,
            worker_permits,
        }))
    }

    /// This process's resource usage.
    pub(super) fn process(&self) -> ProcessStatus {
        self.process.lock().read()
    }

    /// A client for requests to other JobManagers with these credentials.
    pub(super) fn peer_client(&self, authorization: Option<HeaderValue>) -> PeerClient {
        PeerClient::new(self.handle.id(), self.options.tls.clone(), authorization, self.signer.clone())
    }

    /// Replaces a job's name in the `:jobid` path parameter with its id.
    fn resolve_job_name(&self, request: &mut RestRequest) -> Result<(), RestError> {
        let Some((_, job)) = request.params.iter_mut().find(|(name, _)| name == "jobid") else {
            return Ok(());
        };
        match self.handle.resolve_job(job) {
            Ok(id) => *job = id.to_string(),
            Err(Error::InvalidJob { job, reason, .. }) => {
                return Err(RestError::new(StatusCode::CONFLICT, format!("job {job}: {reason}")));
            }
            // The handler rejects the parameter as Flink does.
            Err(Error::Coordination(CoordinationError::NoJob { .. })) => {}
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    /// The job that a request is about.
    pub(super) fn job(&self, request: &RestRequest) -> Result<JobView, RestError> {
        let id = request.job()?;
        let not_found = || RestError::not_found(format!("Job {id} not found"));
        self.handle.job(id)?.ok_or_else(not_found)
    }
}

/// A parsed REST request.
pub(super) struct RestRequest {
    pub(super) path: String,
    params: Vec<(String, String)>,
    query: Vec<(String, String)>,
    pub(super) body: Bytes,
    /// A description of the client, for the journal.
    pub(super) client: String,
    /// The authenticated user, if authentication is enabled.
    pub(super) user: Option<String>,
    /// The client's role. A role that may run jobs sees their statements unredacted.
    pub(super) role: Role,
    /// The client's credentials, for requests to other JobManagers.
    pub(super) authorization: Option<HeaderValue>,
    objects: AffectedObjects,
}

/// The tables and jobs that a request has affected. The response carries them to the audit log.
#[derive(Clone, Default)]
pub(super) struct AffectedObjects(pub(super) Arc<Mutex<Vec<String>>>);

impl RestRequest {
    /// Adds an affected table or job to the request's audit log entry.
    pub(super) fn audit(&self, object: String) {
        self.objects.0.lock().push(object);
    }

    /// Removes the affected tables and jobs, for work that is audited after the response.
    pub(super) fn take_audited(&self) -> Vec<String> {
        std::mem::take(&mut self.objects.0.lock())
    }

    /// Parses the body of a request for this `operation`, such as "a backup".
    pub(super) fn parse_body<T: DeserializeOwned>(&self, operation: &str) -> Result<T, RestError> {
        serde_json::from_slice(self.json_text())
            .map_err(|error| RestError::bad_request(format!("invalid request body for {operation}: {error}")))
    }

    /// Like [`Self::parse_body`], with the error message of Flink's routes.
    pub(super) fn parse_flink_body<T: DeserializeOwned>(&self) -> Result<T, RestError> {
        serde_json::from_slice(self.json_text()).map_err(|error| {
            RestError::bad_request(format!("Request did not match expected format: {error}"))
        })
    }

    /// The body. A client may omit an object without fields.
    fn json_text(&self) -> &[u8] {
        if self.body.is_empty() { b"{}" } else { &self.body }
    }

    /// A path parameter.
    pub(super) fn param(&self, name: &str) -> &str {
        self.params.iter().find(|(key, _)| key == name).map_or("", |(_, value)| value)
    }

    /// The author of a change. The authenticated user takes precedence over the claimed name.
    pub(super) fn author(&self, claimed: Option<String>) -> String {
        self.user.clone().or(claimed).unwrap_or_else(|| requests::host_of(&self.client))
    }

    /// Derives a request from the same client, with these path parameters.
    pub(super) fn derive_request(
        &self,
        path: &str,
        params: &[(&str, &str)],
        body: Option<&Value>,
    ) -> Result<Self, RestError> {
        let uri =
            path.parse().map_err(|_| RestError::bad_request(format!("`{path}` is not a valid path")))?;
        let no_params = Err(RawPathParamsRejection::MissingPathParams(Default::default()));
        let body = body.map(Value::to_string).unwrap_or_default();
        Ok(Self {
            params: params.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect(),
            user: self.user.clone(),
            role: self.role,
            authorization: self.authorization.clone(),
            ..parse_request(&uri, no_params, Ok(body.into()), self.client.clone())?
        })
    }

    /// A request that has only this query string.
    #[cfg(test)]
    pub(super) fn from_query(query: &str) -> Self {
        let uri = format!("/?{query}").parse().expect("a URI");
        let no_params = Err(RawPathParamsRejection::MissingPathParams(Default::default()));
        parse_request(&uri, no_params, Ok(Bytes::new()), String::new()).expect("the request should parse")
    }

    /// All path parameters.
    pub(super) fn params(&self) -> &[(String, String)] {
        &self.params
    }

    /// A query parameter.
    pub(super) fn query(&self, name: &str) -> Option<&str> {
        self.query.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// Parses a typed query parameter.
    pub(super) fn parse_query<T: std::str::FromStr>(&self, name: &str) -> Result<Option<T>, RestError> {
        let parse = |text: &str| text.parse().map_err(|_| invalid_parameter("query", name, text));
        self.query(name).map(parse).transpose()
    }

    /// Parses a query parameter that must be between 1 and `max`.
    pub(super) fn parse_count(&self, name: &str, max: usize) -> Result<Option<usize>, RestError> {
        match self.parse_query(name)? {
            Some(count) if !(1..=max).contains(&count) => {
                Err(invalid_parameter("query", name, &count.to_string()))
            }
            count => Ok(count),
        }
    }

    /// A list-valued query parameter, which may be comma-separated or repeated.
    pub(super) fn query_list(&self, name: &str) -> Vec<&str> {
        let values = self.query.iter().filter(|(key, _)| key == name);
        values.flat_map(|(_, value)| value.split(',')).filter(|value| !value.is_empty()).collect()
    }

    /// The `:jobid` path parameter.
    pub(super) fn job(&self) -> Result<JobId, RestError> {
        self.parse("jobid")
    }

    /// The `:triggerid` path parameter, which identifies an asynchronous operation, as the client wrote it.
    pub(super) fn trigger_id(&self) -> Result<String, RestError> {
        self.parse::<JobId>("triggerid").map(|id| id.to_string())
    }

    /// Parses a typed path parameter.
    pub(super) fn parse<T: std::str::FromStr>(&self, name: &str) -> Result<T, RestError> {
        let text = self.param(name);
        text.parse().map_err(|_| invalid_parameter("path", name, text))
    }
}

/// Parses an enumerated query parameter. The first choice is the default.
pub(super) fn parse_choice<T: Copy>(
    request: &RestRequest,
    name: &str,
    choices: &[(&str, T)],
) -> Result<T, RestError> {
    let Some(wanted) = request.query(name) else { return Ok(choices[0].1) };
    let found = choices.iter().find(|(word, _)| *word == wanted);
    found.map(|(_, value)| *value).ok_or_else(|| invalid_parameter("query", name, wanted))
}

/// Flink's error message for an invalid parameter.
pub(super) fn invalid_parameter(kind: &str, name: &str, value: &str) -> RestError {
    RestError::bad_request(format!(
        "Bad request, could not parse parameters: Cannot resolve {kind} parameter ({name}) from value \"{value}\"."
    ))
}

/// An operation's id: the one that the client supplied, or a generated one.
pub(super) fn request_id(property: &str, given: Option<String>) -> Result<String, RestError> {
    let Some(given) = given else { return Ok(JobId::random().to_string()) };
    given.parse::<JobId>().map(|id| id.to_string()).map_err(|_| {
        RestError::bad_request(format!("{property} `{given}`: it must be 32 hexadecimal digits"))
    })
}

/// The handler of one route.
pub(super) type RestHandler = fn(&ApiState, &RestRequest) -> Result<Reply, RestError>;

/// Routes a method to a handler that may block. With `is_journaled`, all requests except GET are journaled.
pub(super) fn serve(
    method: MethodFilter,
    handler: RestHandler,
    is_journaled: bool,
) -> MethodRouter<Arc<ApiState>> {
    type PathParams = Result<RawPathParams, RawPathParamsRejection>;
    type BodyResult = Result<Bytes, BytesRejection>;
    let respond = move |State(api): State<Arc<ApiState>>,
                        Client { name, user, role }: Client,
                        uri: Uri,
                        mut headers: HeaderMap,
                        params: PathParams,
                        body: BodyResult| async move {
        let authorization = headers.remove(header::AUTHORIZATION);
        let request = match parse_request(&uri, params, body, name) {
            Ok(request) => RestRequest { authorization, user, role, ..request },
            Err(error) => return error.into_response(),
        };
        let writer_permit = match method {
            MethodFilter::GET => None,
            _ => match timeout(QUEUE_TIMEOUT, api.writer_permits.clone().acquire_owned()).await {
                Ok(Ok(permit)) => Some(permit),
                Ok(Err(_)) | Err(_) => return too_many_writers_error().into_response(),
            },
        };

        // `ok()` hides no error, because the semaphore is never closed.
        let worker_permit = match [peer::LIVENESS_PATH, peer::READINESS_PATH].contains(&uri.path()) {
            true => None,
            false => api.worker_permits.clone().acquire_owned().await.ok(),
        };
        let objects = request.objects.clone();
        let result = tokio::task::spawn_blocking(move || {
            // Hold the permit until the handler returns, even if the client disconnects.
            let _worker_permit = worker_permit;
            let mut request = request;
            let result = api.resolve_job_name(&mut request).and_then(|()| {
                let fence = request.query(FENCE_PARAMETER);
                api.project_locks.run_fenced(&api.handle, fence, || handler(&api, &request))
            });
            if is_journaled && method != MethodFilter::GET {
                api.handle.journal().record(requests::journal_entry(&uri, &request, &result));
            }
            result
        })
        .await;

        drop(writer_permit);
        let mut response = match result {
            Ok(Ok(Reply::Delayed(pause, reply))) => {
                tokio::time::sleep(pause).await;
                reply.into_response()
            }
            Ok(Ok(reply)) => reply.into_response(),
            Ok(Err(error)) => error.into_response(),
            Err(_) => {
                RestError::new(StatusCode::INTERNAL_SERVER_ERROR, "Internal server error.").into_response()
            }
        };
        response.extensions_mut().insert(objects);
        response
    };
    on(method, respond)
}

fn too_many_writers_error() -> RestError {
    let message = format!("{MAX_WRITERS} requests are already waiting for ZooKeeper; try again.");
    RestError::new(StatusCode::SERVICE_UNAVAILABLE, message)
}

fn parse_request(
    uri: &Uri,
    params: Result<RawPathParams, RawPathParamsRejection>,
    body: Result<Bytes, BytesRejection>,
    client: String,
) -> Result<RestRequest, RestError> {
    let body = body.map_err(|e| match e.status() {
        StatusCode::PAYLOAD_TOO_LARGE => RestError::new(
            e.status(),
            format!("The request body is too long: the limit is {MAX_BODY_BYTES} bytes."),
        ),
        status => RestError::new(status, e.body_text()),
    })?;

    let params = match params {
        Ok(params) => params.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
        Err(RawPathParamsRejection::MissingPathParams(_)) => Vec::new(),
        Err(error) => return Err(RestError::bad_request(error.body_text())),
    };
    let query = uri.query().unwrap_or("").split('&').filter(|pair| !pair.is_empty());
    let query = query.map(|pair| {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        (decoded(name), decoded(value))
    });
    let query = query.collect();
    let path = uri.path().to_owned();
    Ok(RestRequest {
        path,
        params,
        query,
        body,
        client,
        user: None,
        role: Role::Administer,
        authorization: None,
        objects: AffectedObjects::default(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_string_is_parsed_as_form_urlencoded() {
        let uri = "/x?get=0.a,b%2Cc&get=d&mode=a+b%zz&flag".parse::<Uri>().expect("a URI");
        let request = parse_request(
            &uri,
            Err(RawPathParamsRejection::MissingPathParams(Default::default())),
            Ok(Bytes::new()),
            String::new(),
        );
        let Ok(request) = request else { panic!("the request should parse") };
        assert_eq!(request.query_list("get"), ["0.a", "b", "c", "d"]);
        assert_eq!(
            (request.query("mode"), request.query("flag"), request.query("x")),
            (Some("a b%zz"), Some(""), None)
        );
    }
}
