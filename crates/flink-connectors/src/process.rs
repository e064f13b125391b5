//! One JVM process, connected by a socket that is its standard input. It serves one worker, or the writers of
//! several lake tables, whose frames each follow a [`tag::SELECT`].
//!
//! Invariants: a bounded number of frames is buffered, so a JVM that sends faster than its task reads is
//! blocked. A writer has fewer open requests than that, so it blocks no other writer.

use std::collections::HashMap;
use std::io::{self, BufRead, BufReader, PipeReader, Read};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use parking_lot::Mutex;
use streamkeeper_dataflow::transport::channel::Signal;
use streamkeeper_diagnostics::relay_warning;

use crate::protocol::{Frame, tag};
use crate::secrets::Secrets;

/// How many frames from the JVM may wait for one worker.
const MAX_BUFFERED_FRAMES: usize = 8;
/// How often a waiting task checks whether it was cancelled.
pub(crate) const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A longer line of the JVM's output is logged in parts.
const MAX_LINE_BYTES: u64 = 64 << 10;
/// The id of the worker that has started the process.
const OWNER_ID: i64 = 0;

/// The frames for one worker. The channel closes when the JVM exits.
#[derive(Debug)]
pub(crate) struct Inbox {
    pub(crate) frames: Receiver<Frame>,
    pub(crate) has_failed: Arc<AtomicBool>,
}

/// The sending side of an [`Inbox`].
#[derive(Debug, Clone)]
struct Route {
    frames: SyncSender<Frame>,
    has_failed: Arc<AtomicBool>,
    waker: Option<Arc<Signal>>,
}

impl Route {
    fn with_inbox(waker: Option<Arc<Signal>>) -> (Self, Inbox) {
        let (sender, frames) = sync_channel(MAX_BUFFERED_FRAMES);
        let inbox = Inbox { frames, has_failed: Arc::default() };
        (Self { frames: sender, has_failed: Arc::clone(&inbox.has_failed), waker }, inbox)
    }

    fn deliver(&self, frame: Frame) {
        let is_failure = matches!(frame.tag, tag::FAILED | tag::OUTPUT_LOST);
        if self.frames.send(frame).is_ok() {
            self.has_failed.fetch_or(is_failure, Ordering::Release);
            self.waker.iter().for_each(|waker| waker.notify());
        }
    }

    fn close(self) {
        drop(self.frames);
        self.has_failed.store(true, Ordering::Release);
        self.waker.iter().for_each(|waker| waker.notify());
    }
}

/// The route to each worker, by id. Empty once the JVM has exited.
type Routes = Mutex<HashMap<i64, Route>>;

#[derive(Debug)]
pub(crate) struct Process {
    child: Mutex<Child>,
    /// Locked for the whole of a frame.
    pub(crate) socket: Mutex<UnixStream>,
    routes: Arc<Routes>,
}

impl Process {
    /// Starts the process, and returns the inbox of its owner.
    pub(crate) fn start(
        mut command: Command,
        secrets: Arc<Secrets>,
        waker: Option<Arc<Signal>>,
    ) -> io::Result<(Self, Inbox)> {
        let (socket, remote) = UnixStream::pair()?;
        let (log, output) = io::pipe()?;
        socket.set_write_timeout(Some(CANCEL_POLL_INTERVAL))?;
        let input = socket.try_clone()?;

        let (route, inbox) = Route::with_inbox(waker);
        let routes = Arc::new(Routes::new([(OWNER_ID, route)].into()));
        let reader_routes = Arc::clone(&routes);
        let span = tracing::Span::current();
        let thread = |name: &str| std::thread::Builder::new().name(name.to_owned());
        thread("jvm-frames").spawn(move || read_frames(input, &reader_routes))?;
        thread("jvm-log").spawn(move || span.in_scope(|| forward_log(log, &secrets)))?;

        // Returning drops the command with its copies of these descriptors, so the threads end with the JVM.
        command.stdin(Stdio::from(OwnedFd::from(remote))).stdout(output.try_clone()?).stderr(output);
        Ok((Self { child: Mutex::new(command.spawn()?), socket: Mutex::new(socket), routes }, inbox))
    }

    /// Registers a further worker.
    pub(crate) fn add_inbox(&self, id: i64, waker: Arc<Signal>) -> Inbox {
        debug_assert_ne!(id, OWNER_ID);
        let (route, inbox) = Route::with_inbox(Some(waker));
        let mut routes = self.routes.lock();
        if routes.is_empty() {
            route.close();
        } else {
            routes.insert(id, route);
        }
        inbox
    }

    /// Kills the JVM, and returns its exit status. A JVM that is already exiting keeps its own status.
    pub(crate) fn kill(&self) -> String {
        let mut child = self.child.lock();
        let status = child.kill().and_then(|()| child.wait());
        status.map_or_else(|error| error.to_string(), |status| status.to_string())
    }
}

fn read_frames(socket: UnixStream, routes: &Routes) {
    let mut input = BufReader::new(socket);
    while let Ok((id, frame)) = read_addressed_frame(&mut input) {
        // A delivery can block, so it must not hold the lock.
        if id == OWNER_ID && matches!(frame.tag, tag::FAILED | tag::OUTPUT_LOST) {
            let all = Vec::from_iter(routes.lock().values().cloned());
            all.iter().for_each(|route| route.deliver(frame.clone()));
        } else if id != OWNER_ID && frame.tag == tag::FINISHED {
            routes.lock().remove(&id);
        } else {
            let Some(route) = routes.lock().get(&id).cloned() else { continue };
            route.deliver(frame);
        }
    }
    routes.lock().drain().for_each(|(_, route)| route.close());
}

/// Reads the next frame, and the id of its worker.
fn read_addressed_frame(input: &mut impl Read) -> io::Result<(i64, Frame)> {
    let frame = Frame::read(input)?;
    if frame.tag != tag::SELECT {
        return Ok((OWNER_ID, frame));
    }
    let id = frame.fields().long().map_err(io::Error::other)?;
    Ok((id, Frame::read(input)?))
}

fn forward_log(log: PipeReader, secrets: &Secrets) {
    let mut log = BufReader::new(log);
    let mut line = Vec::new();
    while log.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut line).is_ok_and(|read| read > 0) {
        relay_warning!("connector JVM: {}", secrets.redact(String::from_utf8_lossy(&line).trim_end()));
        line.clear();
    }
}
