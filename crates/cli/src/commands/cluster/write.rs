//! Runs a write to a plain table on the cluster's JobManager. A plain table gets its rows from statements
//! instead of a query.

use streamkeeper_cluster::rest::bodies::queries::{WriteRequest, WriteStatus};
use streamkeeper_cluster::tables::plain::WriteSummary;
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_net::blocking::Method;

use super::client::{Client, Idempotence};
use super::job_files;
use crate::Failure;
use crate::output::progress::WaitIndicator;
use crate::rest_client::Response;

const WRITES_PATH: &str = "/v1/streamkeeper/writes";

/// Runs a table write to completion. An interrupt cancels the write, unless it has already committed.
pub(super) fn run(client: &Client, spec: &JobSpec) -> Result<WriteSummary, Failure> {
    let mut spec = spec.clone();
    job_files::upload(client, &mut spec)?;

    // Each request can be repeated after a lost connection: only the PUT starts the write, and at most once.
    let request = WriteRequest { spec, deferred: true };
    let mut status: WriteStatus = client.post_as(WRITES_PATH, &request)?.body;
    let path = format!("{WRITES_PATH}/{}", status.writeid);
    let send = |method| Response::parse(client.exchange(Idempotence::Idempotent, method, &path, None)?);
    if !client.is_interrupted() {
        status = send(Method::PUT)?.body;
    }

    let _indicator = WaitIndicator::start(&request.spec.name, status.result.is_some());
    // The JobManager delays each response while the write is running.
    loop {
        match status.result {
            Some(summary) => return Ok(summary),
            None => status = send(if client.is_interrupted() { Method::DELETE } else { Method::GET })?.body,
        }
    }
}
