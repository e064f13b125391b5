//! `GET /v1/streamkeeper/jobs/:jobid/results`: returns a query's rows in chunks to the client that submitted
//! it. With `form=text`, values are returned as strings, for clients that cannot read Arrow.

use std::time::Duration;

use axum::http::StatusCode;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use streamkeeper_coordination::jobs::JobState;
use streamkeeper_dataflow::api::results::{Reply as Rows, Request};

use super::api::{ApiState, Reply, RestError, RestRequest, parse_choice};
use super::bodies::queries::QueryResults;
use super::{ownership, scripts};
use crate::jobmanager::view::JobView;

/// Default size of the rows in a response. It is small because heartbeats queue behind the rows on the
/// TaskManager's RPC connection.
const DEFAULT_BYTES: u64 = 1 << 20;

/// Timeout of a fetch from a TaskManager, after which the fetch is retried. It is short because the fetch
/// occupies a thread that other requests wait for.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);

/// What a query is waiting for, with the remedy for a lack of slots.
pub(super) fn wait_reasons(job: &JobView) -> Vec<String> {
    let with_remedy = |problem: &String| {
        if job.slot_shortage.as_ref() != Some(problem) {
            return problem.clone();
        }
        let lower = if job.parallelism > 1 { "lower parallelism.default, " } else { "" };
        format!(
            "{problem}. To run it, {lower}stop a job, add a TaskManager, or restart one with a higher \
             taskmanager.numberOfTaskSlots"
        )
    };
    job.problems.iter().map(with_remedy).collect()
}

/// Returns the available rows from a position, without waiting. The request acknowledges all earlier rows.
pub(super) fn fetch(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let fetch_request = Request {
        attempt: request.parse_query("attempt")?,
        from: request.parse_query("from")?.unwrap_or(0),
        max_bytes: request.parse_query("max-bytes")?.unwrap_or(DEFAULT_BYTES),
    };
    let as_text = parse_choice(request, "form", &[("arrow", false), ("text", true)])?;
    ownership::check(api, request, request.job()?)?;
    match api.handle.fetch(request.job()?, fetch_request, FETCH_TIMEOUT)? {
        Some(Rows::Frames(attempt, frames)) => {
            let mut results = QueryResults {
                state: JobState::Running,
                attempt: Some(attempt),
                next: fetch_request.from + frames.len() as u64,
                ended: frames.last().is_some_and(Vec::is_empty),
                ..QueryResults::default()
            };
            let batches: Vec<Vec<u8>> = frames.into_iter().filter(|frame| !frame.is_empty()).collect();
            if as_text && !batches.is_empty() {
                results.rows = scripts::render_rows(api, &request.job()?.to_string(), &batches)?;
            } else {
                results.batches = batches.iter().map(|batch| STANDARD.encode(batch)).collect();
            }
            Ok(Reply::ok(&results))
        }
        Some(Rows::Refused(why)) => Err(RestError::new(StatusCode::CONFLICT, why)),
        Some(Rows::NotYet) | None => {
            let job = api.job(request)?;
            Ok(Reply::ok(&QueryResults {
                state: job.state,
                attempt: fetch_request.attempt,
                next: fetch_request.from,
                error: job.error.as_ref().map(ToString::to_string),
                problems: wait_reasons(&job),
                ..QueryResults::default()
            }))
        }
    }
}
