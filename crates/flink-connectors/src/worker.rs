//! The requests to one connector in a JVM, and its responses.
//!
//! Invariants: every wait can be cancelled. Any failure of the JVM is a recoverable error. Once a worker is
//! dropped, its connector has closed or its process has ended. The process ends with its last worker.

use std::io::{self, ErrorKind, Write};
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::mpsc::RecvTimeoutError;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::transport::channel::Signal;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use crate::process::{CANCEL_POLL_INTERVAL, Inbox, Process};
use crate::protocol::{Frame, MAX_FRAME_BYTES, Payload, tag};
use crate::secrets::Secrets;

/// The timeout of a write to the JVM. The JVM reads its socket on a dedicated thread, so a write blocks only
/// if the whole process is stuck.
const WRITE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a connector may take to close before its JVM is killed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

thread_local! {
    /// Identifies this thread to a shared JVM, which runs its writers on one thread too.
    static THREAD_ID: i64 = next_id();
}

fn next_id() -> i64 {
    static NEXT_ID: AtomicI64 = AtomicI64::new(1);
    NEXT_ID.fetch_add(1, Ordering::Relaxed)
}

/// A worker's part in the JVM of another one.
#[derive(Debug)]
struct Share {
    /// The payload of the [`tag::SELECT`] that precedes each request.
    address: Payload,
    /// Keeps the process running.
    _owner: Arc<Mutex<Worker>>,
}

#[derive(Debug)]
pub(crate) struct Worker {
    process: Arc<Process>,
    inbox: Inbox,
    share: Option<Share>,
    pub(crate) secrets: Arc<Secrets>,
    /// The timeout of each wait for a frame. A task's worker has no timeout, because the checkpoint timeout
    /// applies.
    pub(crate) timeout: Option<Duration>,
}

impl Worker {
    /// Starts the process. `waker` is notified of each frame, and of the process's end.
    pub(crate) fn start(command: Command, waker: Option<Arc<Signal>>) -> io::Result<Self> {
        let secrets = Arc::<Secrets>::default();
        let (process, inbox) = Process::start(command, Arc::clone(&secrets), waker)?;
        Ok(Self { process: Arc::new(process), inbox, share: None, secrets, timeout: None })
    }

    /// Creates the worker of a lake table's writer in the JVM of `owner`, which must get no requests itself.
    pub(crate) fn in_jvm_of(owner: Arc<Mutex<Self>>, waker: Arc<Signal>) -> Self {
        let process = Arc::clone(&owner.lock().process);
        let secrets = Arc::clone(&owner.lock().secrets);

        let id = next_id();
        let inbox = process.add_inbox(id, waker);
        let address = Payload::default().long(id).long(THREAD_ID.with(|thread| *thread));
        Self { process, inbox, share: Some(Share { address, _owner: owner }), secrets, timeout: None }
    }

    /// Whether the JVM has reported a failure or has exited. If so, [`Worker::receive`] returns the error
    /// after the buffered frames.
    pub(crate) fn has_failed(&self) -> bool {
        self.inbox.has_failed.load(Ordering::Acquire)
    }

    pub(crate) fn send(&mut self, tag: u8, payload: &Payload) -> OperatorResult<()> {
        let length = payload.0.len();
        if length > MAX_FRAME_BYTES {
            return Err(OperatorError::fatal(format!(
                "cannot send {length} bytes to the connector's JVM at once: the maximum is {MAX_FRAME_BYTES}"
            )));
        }

        if self.write_frame(tag, payload)? {
            return Ok(());
        }
        // Drain the JVM's frames until one yields the error.
        loop {
            self.receive()?;
        }
    }

    /// Returns false if the JVM has closed the socket.
    fn write_frame(&self, tag: u8, payload: &Payload) -> OperatorResult<bool> {
        let mut head = Payload::default();
        if let Some(share) = &self.share {
            head = Payload(vec![tag::SELECT]).bytes(&share.address.0);
        }
        head.0.push(tag);
        head = head.count(payload.0.len());

        let mut socket = self.process.socket.lock();
        let written = write_parts(&mut socket, [&head.0, &payload.0]);
        if written.is_err() {
            // No frame can follow an incomplete one.
            self.process.kill();
        }
        written
    }

    /// The next frame, if one has arrived.
    pub(crate) fn try_receive(&mut self) -> OperatorResult<Option<Frame>> {
        self.receive_within(Duration::ZERO)
    }

    /// Waits for the next frame.
    pub(crate) fn receive(&mut self) -> OperatorResult<Frame> {
        let started = Instant::now();
        loop {
            if let Some(frame) = self.receive_within(CANCEL_POLL_INTERVAL)? {
                return Ok(frame);
            }
            interrupt::check()?;
            if let Some(timeout) = self.timeout.filter(|timeout| started.elapsed() > *timeout) {
                return Err(timeout_error(timeout));
            }
        }
    }

    /// Waits for the response to the oldest open request.
    pub(crate) fn await_response(&mut self) -> OperatorResult<Frame> {
        let frame = self.receive()?;
        if frame.tag == tag::DONE { Ok(frame) } else { Err(frame.unexpected_frame_error()) }
    }

    /// Sends a request that the JVM may reject. The inner error is the rejection, after which the worker
    /// can be used again.
    pub(crate) fn request(&mut self, tag: u8, payload: &Payload) -> OperatorResult<OperatorResult<Frame>> {
        self.send(tag, payload)?;
        let response = self.receive()?;
        match response.tag {
            tag::DONE => Ok(Ok(response)),
            tag::REJECTED => Ok(Err(OperatorError::fatal(
                self.secrets.redact(&String::from_utf8_lossy(&response.payload)),
            ))),
            _ => Err(response.unexpected_frame_error()),
        }
    }

    fn receive_within(&mut self, timeout: Duration) -> OperatorResult<Option<Frame>> {
        match self.inbox.frames.recv_timeout(timeout) {
            Ok(Frame { tag: tag::FAILED, payload }) => {
                Err(OperatorError::recoverable(self.secrets.redact(&String::from_utf8_lossy(&payload))))
            }
            Ok(Frame { tag: tag::OUTPUT_LOST, payload }) => Err(OperatorError::fatal(format!(
                "{}. To continue without them, restore the job with --allow-non-restored-state",
                self.secrets.redact(&String::from_utf8_lossy(&payload))
            ))),
            Ok(frame) => Ok(Some(frame)),
            Err(RecvTimeoutError::Timeout) => Ok(None),
            Err(RecvTimeoutError::Disconnected) => {
                let status = self.process.kill();
                Err(OperatorError::recoverable(format!(
                    "the connector's JVM exited ({status}); see the log for its output. If it ran out of \
                     memory, raise -Xmx in 'java.options'"
                )))
            }
        }
    }

    /// Lets the connector close, and ends the process unless it is shared. A connector that does not close in
    /// time ends a shared one too, because it could otherwise commit at the same time as its successor.
    pub(crate) fn close(&mut self) {
        let request = if self.share.is_some() { tag::CLOSE_WRITER } else { tag::CLOSE };
        let has_closed = self.write_frame(request, &Payload::default()) == Ok(true) && self.await_closed();
        if !has_closed || self.share.is_none() {
            self.process.kill();
        }
    }

    /// Discards the remaining frames, so that the JVM does not block on them. Returns false after a timeout.
    fn await_closed(&self) -> bool {
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        while let Some(remaining) = deadline.checked_duration_since(Instant::now()) {
            if self.inbox.frames.recv_timeout(remaining) == Err(RecvTimeoutError::Disconnected) {
                return true;
            }
        }
        false
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.close();
    }
}

/// Returns false if the JVM has closed the socket.
fn write_parts(socket: &mut UnixStream, parts: [&[u8]; 2]) -> OperatorResult<bool> {
    let mut last_progress = Instant::now();
    for mut bytes in parts {
        while !bytes.is_empty() {
            match socket.write(bytes) {
                Ok(written) => {
                    bytes = &bytes[written..];
                    last_progress = Instant::now();
                }
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                    interrupt::check()?;
                    if last_progress.elapsed() > WRITE_TIMEOUT {
                        return Err(timeout_error(WRITE_TIMEOUT));
                    }
                }
                Err(_) => return Ok(false),
            }
        }
    }
    Ok(true)
}

fn timeout_error(timeout: Duration) -> OperatorError {
    OperatorError::recoverable(format!("the connector's JVM did not respond within {} s", timeout.as_secs()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A worker whose process is a shell script.
    fn start_shell_worker(script: &str) -> Worker {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        Worker::start(command, None).unwrap()
    }

    #[test]
    fn failure_frame_becomes_a_recoverable_error_with_secrets_redacted() {
        let mut worker = start_shell_worker(r"head -c 5 >/dev/null; printf 'E\012\0\0\0bad sesame' >&0");
        worker.secrets.add(&[("password".to_owned(), "sesame".to_owned())].into());
        worker.send(tag::SNAPSHOT, &Payload::default()).unwrap();
        assert_eq!(worker.receive(), Err(OperatorError::recoverable("bad ******")));
    }

    #[test]
    fn jvm_exit_is_a_recoverable_error_with_the_exit_status() {
        let error = start_shell_worker("exit 3").receive().unwrap_err();
        assert!(error.is_recoverable() && error.to_string().contains("exit status: 3"), "{error}");
    }

    #[test]
    fn request_to_an_unresponsive_jvm_times_out() {
        let mut worker = start_shell_worker("head -c 5");
        worker.timeout = Some(Duration::ZERO);
        assert!(worker.receive().unwrap_err().to_string().contains("did not respond"));
    }
}
