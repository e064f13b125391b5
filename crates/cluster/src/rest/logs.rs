//! REST handlers for logs and standard output. The leader reads its own files, and fetches a TaskManager's in
//! chunks over RPC.
//!
//! Invariant: a response has at most [`MAX_LOG_BYTES`]: the end of the file, or the bytes from the offset
//! given by `from=`.

use std::time::Duration;

use axum::body::Body;

use super::api::{ApiState, Reply, RestError, RestRequest};
use super::bodies::cluster::LogList;
use super::task_managers::find;
use crate::rpc::message::{LogName, LogReply, LogRequest};
use axum::http::StatusCode;

/// Maximum number of bytes of a file in one response.
const MAX_LOG_BYTES: u64 = 16 << 20;

/// Timeout for fetching one chunk from a TaskManager.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);

/// `GET /jobmanager/logs`.
pub(super) fn list(api: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    file_list_reply(local_log_reader(api)(LogRequest::List)?)
}

/// `GET /jobmanager/log`.
pub(super) fn log(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    file_contents_reply(request, &LogName::Log, local_log_reader(api))
}

/// `GET /jobmanager/stdout`.
pub(super) fn stdout(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    file_contents_reply(request, &LogName::Out, local_log_reader(api))
}

/// `GET /jobmanager/logs/:filename`.
pub(super) fn named_log(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    file_contents_reply(request, &LogName::Named(request.param("filename").to_owned()), local_log_reader(api))
}

/// `GET /taskmanagers/:taskmanagerid/logs`.
pub(super) fn task_manager_logs(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    file_list_reply(task_manager_log_reader(api, request)?(LogRequest::List)?)
}

/// `GET /taskmanagers/:taskmanagerid/log`.
pub(super) fn task_manager_log(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    file_contents_reply(request, &LogName::Log, task_manager_log_reader(api, request)?)
}

/// `GET /taskmanagers/:taskmanagerid/stdout`.
pub(super) fn task_manager_stdout(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    file_contents_reply(request, &LogName::Out, task_manager_log_reader(api, request)?)
}

/// `GET /taskmanagers/:taskmanagerid/logs/:filename`.
pub(super) fn task_manager_named_log(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    file_contents_reply(
        request,
        &LogName::Named(request.param("filename").to_owned()),
        task_manager_log_reader(api, request)?,
    )
}

/// Returns a function that serves log requests from this process's files.
fn local_log_reader(api: &ApiState) -> impl Fn(LogRequest) -> Result<LogReply, RestError> {
    |request| Ok(request.serve(api.options.log_files.as_ref()))
}

/// Returns a function that sends log requests to the TaskManager in the request's path.
fn task_manager_log_reader(
    api: &ApiState,
    request: &RestRequest,
) -> Result<impl Fn(LogRequest) -> Result<LogReply, RestError>, RestError> {
    let id = find(&api.handle.view()?, request)?.id.clone();
    Ok(move |log_request| {
        api.handle.task_manager_log(&id, log_request, CHUNK_TIMEOUT)?.ok_or_else(|| {
            let message =
                format!("TaskManager {id} is not connected, or does not respond; its log is on its host.");
            // Return 504 rather than 503, because there is a leader and retrying does not help.
            RestError::new(StatusCode::GATEWAY_TIMEOUT, message)
        })
    })
}

fn file_list_reply(reply: LogReply) -> Result<Reply, RestError> {
    let logs = match reply {
        LogReply::Files(files) => files,
        // As in Flink, having no log files is not an error.
        LogReply::Missing(_) | LogReply::Piece(_) => Vec::new(),
    };
    Ok(Reply::ok(&LogList { logs }))
}

fn file_contents_reply(
    request: &RestRequest,
    name: &LogName,
    read_log: impl Fn(LogRequest) -> Result<LogReply, RestError>,
) -> Result<Reply, RestError> {
    let chunk = |offset| match read_log(LogRequest::Read(name.clone(), offset))? {
        LogReply::Piece(chunk) => Ok(chunk),
        LogReply::Missing(reason) => Err(RestError::not_found(format!("Unable to load the log: {reason}."))),
        LogReply::Files(_) => Err(RestError::not_found("Unable to load the log.")),
    };

    // Get the file's size by reading past its end.
    let size = chunk(u64::MAX)?.size;
    let mut offset = request.parse_query("from")?.unwrap_or_else(|| size.saturating_sub(MAX_LOG_BYTES));
    let end = size.min(offset.saturating_add(MAX_LOG_BYTES));
    let mut bytes = Vec::new();
    while offset < end {
        let next = chunk(offset)?.bytes;
        if next.is_empty() {
            // The file was rotated in the meantime.
            break;
        }
        let wanted = usize::try_from(end - offset).unwrap_or(usize::MAX).min(next.len());
        bytes.extend_from_slice(&next[..wanted]);
        offset += wanted as u64;
    }
    Ok(Reply::Text("text/plain; charset=UTF-8", Body::from(bytes)))
}

#[cfg(test)]
mod tests {
    use streamkeeper_cluster_common::logs::{LogFiles, MAX_CHUNK_BYTES};

    use super::*;

    #[test]
    fn oversized_log_returns_its_tail() {
        let directory = tempfile::tempdir().expect("a directory");
        let padding_bytes = MAX_LOG_BYTES + MAX_CHUNK_BYTES / 2;
        let mut text = vec![b'x'; padding_bytes as usize];
        text.extend_from_slice(b"the end\n");
        std::fs::write(directory.path().join("a.log"), &text).expect("written");
        let files = LogFiles::new(directory.path(), "a");

        let read = |query: &str| {
            let request = RestRequest::from_query(query);
            match file_contents_reply(&request, &LogName::Log, |log_request| {
                Ok(log_request.serve(Some(&files)))
            }) {
                Ok(Reply::Text(_, body)) => {
                    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
                    Ok(runtime.block_on(axum::body::to_bytes(body, usize::MAX)).expect("a body").to_vec())
                }
                Ok(Reply::Json(..) | Reply::File(..) | Reply::Delayed(..)) => panic!("no text"),
                Err(error) => Err(error.status),
            }
        };

        let tail = read("").expect("read");
        assert_eq!((tail.len() as u64, tail.ends_with(b"the end\n")), (MAX_LOG_BYTES, true));
        assert_eq!(read(&format!("from={padding_bytes}")).expect("read"), b"the end\n");
        assert_eq!(read(&format!("from={}", padding_bytes + 99)).expect("read"), b"");
        assert_eq!(read("from=0").expect("read").len() as u64, MAX_LOG_BYTES);
        assert_eq!(read("from=-1"), Err(StatusCode::BAD_REQUEST));
    }
}
