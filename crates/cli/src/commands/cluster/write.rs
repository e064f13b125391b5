//! Runs a write to a plain table on the cluster's JobManager. A plain table gets its rows from statements
//! instead of a query.

use serde_json::json;
use streamkeeper_cluster::tables::plain::WriteSummary;
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_net::blocking::Method;

use super::client::{Client, Idempotence};
use super::job_files;
use super::jobs::str_field;
use crate::Failure;
use crate::output::progress::WaitIndicator;

const WRITES_PATH: &str = "/v1/streamkeeper/writes";

/// Runs a table write to completion. An interrupt cancels the write, unless it has already committed.
pub(super) fn run(client: &Client, spec: &JobSpec) -> Result<WriteSummary, Failure> {
    let mut spec = spec.clone();
    job_files::upload(client, &mut spec)?;

    // Each request can be repeated after a lost connection: only the PUT starts the write, and at most once.
    let mut status = client.post(WRITES_PATH, &json!({ "spec": spec, "deferred": true }))?;
    let path = format!("{WRITES_PATH}/{}", str_field(&status, "writeid"));
    if !client.is_interrupted() {
        status = client.parse_response(&client.send(Idempotence::Idempotent, Method::PUT, &path, None)?)?;
    }

    let _indicator = WaitIndicator::start(&spec.name, !status["result"].is_null());
    // The JobManager delays each response while the write is running.
    while status["result"].is_null() {
        status = if client.is_interrupted() { client.delete(&path)? } else { client.get(&path)? };
    }
    serde_json::from_value(status["result"].take())
        .map_err(|e| Failure::job(format!("cannot parse the result of the write: {e}")))
}
