//! One JVM process, connected by a socket that is its standard input.
//!
//! Invariants: a bounded number of frames is buffered, so a JVM that sends faster than its task reads is
//! blocked. Every wait can be cancelled. Any failure of the JVM is a recoverable error, and dropping the worker
//! ends the process.

use std::io::{self, BufRead, BufReader, ErrorKind, PipeReader, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use streamkeeper_dataflow::channel::Signal;
use streamkeeper_dataflow::{OperatorError, OperatorResult, interrupt};

use crate::protocol::{Frame, MAX_FRAME_BYTES, Payload, tag};
use crate::secrets::Secrets;

/// How many frames from the JVM may wait for the task.
const MAX_BUFFERED_FRAMES: usize = 8;
/// How often a waiting task checks whether it was cancelled.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout of a write to the JVM. The JVM reads its socket on a dedicated thread, so a write blocks only
/// if the whole process is stuck.
const WRITE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a connector may take to close before its JVM is killed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// A longer line of the JVM's output is logged in parts.
const MAX_LINE_BYTES: u64 = 64 << 10;

pub(crate) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[derive(Debug)]
pub(crate) struct Worker {
    process: Child,
    socket: UnixStream,
    frames: Receiver<Frame>,
    has_failed: Arc<AtomicBool>,
    pub(crate) secrets: Arc<Secrets>,
    /// The timeout of each wait for a frame. A task's worker has no timeout, because the checkpoint timeout
    /// applies.
    pub(crate) timeout: Option<Duration>,
}

impl Worker {
    /// Starts the process. `waker` is notified of each frame, and of the process's end.
    pub(crate) fn start(mut command: Command, waker: Option<Arc<Signal>>) -> io::Result<Self> {
        let (socket, remote) = UnixStream::pair()?;
        let (log, output) = io::pipe()?;

        socket.set_write_timeout(Some(CANCEL_POLL_INTERVAL))?;
        let input = socket.try_clone()?;
        command.stdin(Stdio::from(OwnedFd::from(remote))).stdout(output.try_clone()?).stderr(output);
        let process = command.spawn()?;
        // Close this process's copies of the JVM's descriptors. Otherwise the readers would see no EOF when
        // the JVM exits.
        drop(command);

        let (sender, frames) = sync_channel(MAX_BUFFERED_FRAMES);
        let has_failed = Arc::<AtomicBool>::default();
        let secrets = Arc::<Secrets>::default();
        let failure_flag = has_failed.clone();
        let log_secrets = secrets.clone();
        let span = tracing::Span::current();
        let worker = Self { process, socket, frames, has_failed, secrets, timeout: None };

        let thread = |name: &str| std::thread::Builder::new().name(name.to_owned());
        thread("jvm-frames").spawn(move || read_frames(input, sender, &failure_flag, waker.as_deref()))?;
        thread("jvm-log").spawn(move || span.in_scope(|| forward_log(log, &log_secrets)))?;
        Ok(worker)
    }

    /// Whether the JVM has reported a failure or has exited. If so, [`Worker::receive`] returns the error
    /// after the buffered frames.
    pub(crate) fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Acquire)
    }

    pub(crate) fn send(&mut self, tag: u8, payload: &Payload) -> OperatorResult<()> {
        let length = payload.0.len();
        if length > MAX_FRAME_BYTES {
            return Err(OperatorError::fatal(format!(
                "cannot send {length} bytes to the connector's JVM at once: the maximum is {MAX_FRAME_BYTES}"
            )));
        }
        let [a, b, c, d] = (length as u32).to_le_bytes();
        self.write(&[tag, a, b, c, d])?;
        self.write(&payload.0)
    }

    fn write(&mut self, mut bytes: &[u8]) -> OperatorResult<()> {
        let mut last_progress = Instant::now();
        while !bytes.is_empty() {
            match self.socket.write(bytes) {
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
                // The JVM has closed the socket. Drain its frames until one yields the error.
                Err(_) => loop {
                    self.receive()?;
                },
            }
        }
        Ok(())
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
        match self.frames.recv_timeout(timeout) {
            Ok(Frame { tag: tag::FAILED, payload }) => {
                Err(OperatorError::recoverable(self.secrets.redact(&String::from_utf8_lossy(&payload))))
            }
            Ok(frame) => Ok(Some(frame)),
            Err(RecvTimeoutError::Timeout) => Ok(None),
            Err(RecvTimeoutError::Disconnected) => {
                let status = self.kill();
                Err(OperatorError::recoverable(format!(
                    "the connector's JVM exited ({status}); see the log for its output. If it ran out of \
                     memory, raise -Xmx in 'java.options'"
                )))
            }
        }
    }

    /// Kills the JVM, and returns its exit status. A JVM that is already exiting keeps its own status.
    fn kill(&mut self) -> String {
        let status = self.process.kill().and_then(|()| self.process.wait());
        status.map_or_else(|error| error.to_string(), |status| status.to_string())
    }

    /// Lets the connector close, and ends the process.
    pub(crate) fn close(&mut self) {
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        if self.socket.write_all(&[tag::CLOSE, 0, 0, 0, 0]).is_ok() {
            // Wait for the JVM to exit, which closes the channel. Discard its remaining frames, so that it
            // does not block on sending them.
            while let Some(remaining) = deadline.checked_duration_since(Instant::now())
                && self.frames.recv_timeout(remaining).is_ok()
            {}
        }
        self.kill();
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.close();
    }
}

fn timeout_error(timeout: Duration) -> OperatorError {
    OperatorError::recoverable(format!("the connector's JVM did not respond within {} s", timeout.as_secs()))
}

fn read_frames(socket: UnixStream, sender: SyncSender<Frame>, failed: &AtomicBool, waker: Option<&Signal>) {
    let mut input = BufReader::new(socket);
    let wake = || waker.into_iter().for_each(Signal::notify);
    while let Ok(frame) = Frame::read(&mut input) {
        let is_failure = frame.tag == tag::FAILED;
        if sender.send(frame).is_err() {
            return;
        }
        failed.fetch_or(is_failure, Ordering::Release);
        wake();
    }
    drop(sender);
    failed.store(true, Ordering::Release);
    wake();
}

fn forward_log(log: PipeReader, secrets: &Secrets) {
    let mut log = BufReader::new(log);
    let mut line = Vec::new();
    while log.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut line).is_ok_and(|read| read > 0) {
        tracing::warn!("connector JVM: {}", secrets.redact(String::from_utf8_lossy(&line).trim_end()));
        line.clear();
    }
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
