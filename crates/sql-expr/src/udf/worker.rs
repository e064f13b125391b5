//! Worker processes for Python and Java UDFs. Each worker is connected by a socket, serves one task at a
//! time, and receives whole batches. Frames in both directions consist of a tag letter, a 4-byte length and
//! the payload. The tag `B` reports that the function failed on a bad row, and `E` that it failed for another
//! reason. Between frames, a worker sends
//! [`HEARTBEAT`] while it advances through a batch, so the timeout applies to each call of the function.
//!
//! Invariant: if a worker fails in any way, only the call in progress fails, with the function's own error
//! message if there is one.

use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::spill::reservation::Reservation;

use crate::expr::{EvalError, EvalErrorKind};

/// Maximum size of a response.
const MAX_RESPONSE_BYTES: usize = 1 << 30;
/// The byte that a worker sends during a request to report that it has started further UDF calls.
const HEARTBEAT: u8 = b'.';
/// How late a heartbeat may be. Workers check their progress every 250 ms.
const HEARTBEAT_DELAY: Duration = Duration::from_millis(500);
/// Time that a worker gets to start and load a function, even if the call timeout is shorter.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);
/// A worker that was only used for planning exits after being idle for this long. Otherwise a JobManager
/// would retain one worker per job.
const PLANNING_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a task that waits for a response checks whether it was cancelled.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a cancelled task waits for a response, so that its functions can be closed. Then the worker is
/// killed.
const CANCEL_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// The language name and the timeout option that error messages mention.
#[derive(Debug, Clone, Copy)]
pub(super) struct Language {
    pub(super) name: &'static str,
    /// The configuration key of the call timeout.
    pub(super) timeout_key: &'static str,
}

/// Whether a request is for planning or for processing rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestPurpose {
    Planning,
    Rows,
}

/// A pool of idle workers. It grows to the peak number of tasks that call UDFs.
#[derive(Debug, Clone, Default)]
pub(super) struct WorkerPool(Arc<Mutex<Vec<Worker>>>);

impl WorkerPool {
    /// Sends a planning request to an idle worker, or to a new one.
    pub(super) fn describe(
        &self,
        start: impl FnOnce() -> Result<Worker, String>,
        tag: u8,
        content: &[u8],
    ) -> Result<Vec<u8>, EvalError> {
        let idle = self.take_idle();
        let is_new = idle.is_none();
        let mut worker = idle.map_or_else(start, Ok).map_err(Failure::Worker)?;

        let response = worker.request(RequestPurpose::Planning, tag, &[content]);
        if worker.is_alive() {
            self.put_back(worker);
            if is_new {
                self.spawn_idle_reaper();
            }
        }
        Ok(response?)
    }

    /// Takes an idle worker. Those whose process has exited meanwhile are discarded.
    pub(super) fn take_idle(&self) -> Option<Worker> {
        let mut idle = self.0.lock();
        idle.retain_mut(Worker::is_alive);
        idle.pop()
    }

    pub(super) fn put_back(&self, worker: Worker) {
        self.0.lock().push(worker);
    }

    /// Whether `self` and `other` are handles of the same pool.
    pub(super) fn is_same_pool(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    fn spawn_idle_reaper(&self) {
        let workers = Arc::downgrade(&self.0);
        let watch = move || {
            loop {
                sleep(PLANNING_IDLE_TIMEOUT);
                let Some(workers) = workers.upgrade() else { return };
                let mut idle = workers.lock();
                let is_expired = |worker: &mut Worker| {
                    worker.last_planning_response.is_some_and(|at| at.elapsed() >= PLANNING_IDLE_TIMEOUT)
                };

                let expired: Vec<Worker> = idle.extract_if(.., is_expired).collect();
                let more_may_expire = idle.iter().any(|worker| worker.last_planning_response.is_some());
                drop(idle);

                drop(expired);
                if !more_may_expire {
                    return;
                }
            }
        };
        // If the thread cannot be started, idle workers exit with their session.
        let _ = std::thread::Builder::new().name("idle-workers".into()).spawn(watch);
    }
}

/// A failure of the function, or of its worker.
pub(super) enum Failure {
    /// The function failed, and the worker is still usable.
    Function(String),
    /// The function failed on the values of a row, and the worker is still usable.
    BadRow(String),
    /// The worker failed, and cannot be reused.
    Worker(String),
}

impl From<Failure> for EvalError {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::BadRow(text) => Self::of_kind(EvalErrorKind::UdfException, text),
            Failure::Function(text) | Failure::Worker(text) => Self::of_kind(EvalErrorKind::Worker, text),
        }
    }
}

#[derive(Debug)]
pub(super) struct Worker {
    /// The socket, or `None` once it is closed.
    stream: Option<UnixStream>,
    process: Child,
    language: Language,
    timeout: Duration,
    /// The time of the last response, if the worker has only served planning requests. `None` once it has
    /// processed rows.
    last_planning_response: Option<Instant>,
}

impl Worker {
    /// Starts a worker that reads `program` from standard input, so that the program does not appear in the
    /// process list.
    pub(super) fn start(
        command: &mut Command,
        program: &[&[u8]],
        language: Language,
        timeout: Duration,
    ) -> io::Result<Self> {
        let (stream, worker_end) = UnixStream::pair()?;
        // Redirect the UDF's standard output to the log, so that it cannot mix with query results.
        let log = Stdio::from(io::stderr().as_fd().try_clone_to_owned()?);
        let process = command.stdin(Stdio::from(OwnedFd::from(worker_end))).stdout(log).spawn()?;
        // Close this process's copy of the worker's socket, so that the worker's exit is seen as end of file.
        command.stdin(Stdio::null());

        stream.set_write_timeout(Some(timeout.max(STARTUP_TIMEOUT)))?;
        let mut worker = Self {
            stream: Some(stream),
            process,
            language,
            timeout,
            last_planning_response: Some(Instant::now()),
        };

        worker.write(program)?;
        Ok(worker)
    }

    pub(super) fn is_alive(&mut self) -> bool {
        self.stream.is_some() && matches!(self.process.try_wait(), Ok(None))
    }

    /// Sends a request frame, and waits for the response.
    pub(super) fn request(
        &mut self,
        purpose: RequestPurpose,
        tag: u8,
        content: &[&[u8]],
    ) -> Result<Vec<u8>, Failure> {
        let timeout =
            if purpose == RequestPurpose::Rows { self.timeout } else { self.timeout.max(STARTUP_TIMEOUT) };
        let response = self.exchange(tag, content, timeout);
        let has_only_planned = self.last_planning_response.is_some() && purpose == RequestPurpose::Planning;
        self.last_planning_response = has_only_planned.then(Instant::now);

        match response {
            Ok((b'B', text)) => Err(Failure::BadRow(String::from_utf8_lossy(&text).into_owned())),
            Ok((b'E', text)) => Err(Failure::Function(String::from_utf8_lossy(&text).into_owned())),
            Ok((_, response)) => Ok(response),
            Err(error) => Err(Failure::Worker(self.stop_after_error(&error, timeout))),
        }
    }

    fn exchange(&mut self, tag: u8, content: &[&[u8]], timeout: Duration) -> io::Result<(u8, Vec<u8>)> {
        let bytes = content.iter().map(|piece| piece.len()).sum();
        let [a, b, c, d] = length_prefix(bytes)?;
        self.write(&[&[tag, a, b, c, d]])?;
        self.write(content)?;

        let stream = self.stream.as_mut().ok_or(io::ErrorKind::NotConnected)?;
        let tag = await_tag(stream, timeout)?;
        stream.set_read_timeout(Some(timeout))?;

        let mut bytes = [0; 4];
        stream.read_exact(&mut bytes)?;
        let bytes = u32::from_be_bytes(bytes) as usize;
        if bytes > MAX_RESPONSE_BYTES {
            return Err(io::Error::other(format!(
                "the response of {bytes} bytes exceeds the maximum of {MAX_RESPONSE_BYTES}"
            )));
        }

        // Reserve twice the size, because decoding copies the response.
        let _reservation = Reservation::new(2 * bytes, "the result of a UDF").map_err(io::Error::other)?;
        let mut response = Vec::with_capacity(bytes);
        stream.take(bytes as u64).read_to_end(&mut response)?;
        if response.len() < bytes {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok((tag, response))
    }

    fn write(&mut self, pieces: &[&[u8]]) -> io::Result<()> {
        let stream = self.stream.as_mut().ok_or(io::ErrorKind::NotConnected)?;
        pieces.iter().try_for_each(|piece| stream.write_all(piece))
    }

    /// Stops a worker after a failed exchange, and returns the error message.
    fn stop_after_error(&mut self, error: &io::Error, timeout: Duration) -> String {
        let Language { name, timeout_key } = self.language;
        if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) {
            self.stop(Duration::ZERO);
            let seconds = timeout.as_secs_f64();
            return format!("the function timed out after {seconds} s in one call ('{timeout_key}')");
        }
        if error.kind() == io::ErrorKind::Interrupted {
            self.stop(Duration::ZERO);
            return format!("its {name} process was killed, because the task was cancelled");
        }
        if error.kind() == io::ErrorKind::Other {
            self.stop(Duration::ZERO);
            return error.to_string();
        }
        match self.stop(Duration::from_secs(2)) {
            Some(status) => format!("its {name} process exited ({status})"),
            None => format!("its {name} process did not respond: {error}"),
        }
    }

    /// Closes the socket, which makes the worker exit. Kills it if it is still running after `grace_period`.
    fn stop(&mut self, grace_period: Duration) -> Option<std::process::ExitStatus> {
        self.stream = None;
        let step = Duration::from_millis(5);
        let mut remaining = grace_period;
        loop {
            if let Ok(Some(status)) = self.process.try_wait() {
                return Some(status);
            }
            if remaining.is_zero() {
                break;
            }
            sleep(step);
            remaining = remaining.saturating_sub(step);
        }
        // Both calls fail only if the process is already gone.
        let _ = self.process.kill();
        let _ = self.process.wait();
        None
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        if self.stream.is_some() {
            self.stop(Duration::from_secs(2));
        }
    }
}

/// Waits for the first byte of a response, for as long as heartbeats arrive. Fails with `Interrupted` if the
/// task is cancelled.
fn await_tag(stream: &mut UnixStream, timeout: Duration) -> io::Result<u8> {
    stream.set_read_timeout(Some(CANCEL_POLL_INTERVAL.min(timeout)))?;
    let max_silence = timeout.saturating_add(HEARTBEAT_DELAY);
    let started_at = Instant::now();
    let mut last_progress = started_at;
    let mut tag = [0];
    loop {
        match stream.read_exact(&mut tag) {
            Ok(()) if tag == [HEARTBEAT] => last_progress = Instant::now(),
            Err(error)
                if error.kind() == io::ErrorKind::WouldBlock && last_progress.elapsed() < max_silence => {}
            result => return result.map(|()| tag[0]),
        }
        if started_at.elapsed() >= CANCEL_GRACE_PERIOD && interrupt::check().is_err() {
            return Err(io::ErrorKind::Interrupted.into());
        }
    }
}

/// Encodes a length prefix.
pub(super) fn length_prefix(bytes: usize) -> io::Result<[u8; 4]> {
    let length = i32::try_from(bytes);
    length
        .map(i32::to_be_bytes)
        .map_err(|_| io::Error::other(format!("a batch of {bytes} bytes is too large")))
}
