//! Queues a session's requests for its current connection, and routes responses to their callers and
//! notifications to their watches, in the order of their arrival.
//!
//! Invariants: a request is sent at most once, and only on the connection for which it was queued. A new
//! connection sets all watches before it sends any other request.

use std::ops::ControlFlow;
use std::sync::Arc;

use parking_lot::Mutex;
use streamkeeper_zk_client::client::{Chroot, Incoming, Pipeline, Reply, ResponseBody};
use streamkeeper_zk_client::jute::Write;
use streamkeeper_zk_client::proto::numbers::op;
use streamkeeper_zk_client::proto::{Request, WatcherType};
use tokio::sync::{Notify, oneshot};

use crate::connection::{ConnectionError, check_connection_code};
use crate::error::Error;
use crate::one_shot::Emulation;
use crate::watch::{EventQueue, WatchMode};
use crate::watchers::{Delivery, WatcherKey, Watchers};

/// A shared handle to the requests and watches of a session. It does not keep the session open.
#[derive(Clone)]
pub(crate) struct Dispatcher(Arc<Shared>);

struct Shared {
    chroot: Chroot,
    state: Mutex<DispatcherState>,
    has_outgoing_bytes: Notify,
}

#[derive(Default)]
struct DispatcherState {
    pipeline: Pipeline<Recipient>,
    /// The frames that wait to be written, or `None` without a connection.
    outgoing: Option<Vec<u8>>,
    last_zxid: i64,
    watchers: Watchers,
    /// Whether a server did not know `addWatch`.
    emulates_watches: bool,
    /// Why the session task has ended.
    end_reason: Option<Error>,
}

/// The recipient of a response.
enum Recipient {
    /// A caller, which gets the response or the reason why the connection was lost.
    Caller(oneshot::Sender<Result<Reply, String>>),
    /// A watcher whose watch is being set.
    Watcher(WatcherKey),
    None,
}

impl Dispatcher {
    pub(crate) fn new(chroot: Chroot) -> Self {
        Self(Arc::new(Shared { chroot, state: Mutex::default(), has_outgoing_bytes: Notify::new() }))
    }

    /// Queues `request` immediately, and returns a future of its response. Dropping the future does not cancel
    /// the request. Errors name `operation` and `path`.
    pub(crate) fn send(
        &self,
        operation: &'static str,
        path: &str,
        request: &Request,
    ) -> impl Future<Output = Result<ResponseBody, Error>> + use<> {
        self.send_under(&self.0.chroot, operation, path, request)
    }

    /// Like [`Self::send`], for a request with server paths.
    pub(crate) fn send_outside_chroot(
        &self,
        operation: &'static str,
        path: &str,
        request: &Request,
    ) -> impl Future<Output = Result<ResponseBody, Error>> + use<> {
        self.send_under(&Chroot::default(), operation, path, request)
    }

    fn send_under(
        &self,
        chroot: &Chroot,
        operation: &'static str,
        path: &str,
        request: &Request,
    ) -> impl Future<Output = Result<ResponseBody, Error>> + use<> {
        let (sender, receiver) = oneshot::channel();
        let body = chroot.encode(request);
        self.enqueue(&mut self.0.state.lock(), request.op(), &body, Recipient::Caller(sender));

        let path = path.to_owned();
        async move {
            match receiver.await.unwrap_or_else(|_| Err("the connection was closed".to_owned())) {
                Ok(Reply { err: 0, answer, .. }) => Ok(answer),
                // Some servers repeat the error of a failed multi in the header. Its results name the operation.
                Ok(Reply { answer: answer @ ResponseBody::Parts(_), .. }) => Ok(answer),
                Ok(reply) => Err(Error::from_code(operation, &path, reply.err)),
                Err(reason) => {
                    Err(Error::ConnectionLost { operation: format!("{operation} {path}"), reason })
                }
            }
        }
    }

    /// Queues a request whose response no caller waits for.
    pub(crate) fn send_unawaited(&self, request: &Request) {
        self.enqueue(&mut self.0.state.lock(), request.op(), &self.0.chroot.encode(request), Recipient::None);
    }

    /// Queues a request for the current connection. Without one, drops it with its recipient.
    fn enqueue(&self, state: &mut DispatcherState, op: i32, body: &[u8], recipient: Recipient) {
        let Some(outgoing) = &mut state.outgoing else { return };
        let xid = state.pipeline.next_xid(op);
        outgoing.buffer(Some(&state.pipeline.encode(xid, op, body, recipient)));
        self.0.has_outgoing_bytes.notify_one();
    }

    /// Waits for queued frames, and takes them.
    pub(crate) async fn outgoing_bytes(&self) -> Vec<u8> {
        loop {
            let bytes = self.0.state.lock().outgoing.as_mut().map(std::mem::take).unwrap_or_default();
            if !bytes.is_empty() {
                return bytes;
            }
            self.0.has_outgoing_bytes.notified().await;
        }
    }

    /// Handles a frame from the server. Breaks once the server has closed the session, and fails if the
    /// connection must be replaced.
    pub(crate) fn dispatch(&self, frame: &[u8]) -> Result<ControlFlow<()>, ConnectionError> {
        let mut state = self.0.state.lock();
        let (mut reply, recipient) = match state.pipeline.decode(frame)? {
            Incoming::Reply(reply, recipient) => (reply, recipient),
            Incoming::Notification(mut notification) => {
                self.0.chroot.strip(&mut notification.path);
                if let Some(event) = notification.event_type() {
                    state.watchers.notify(&notification.path, event);
                }
                return Ok(ControlFlow::Continue(()));
            }
            Incoming::Pong => return Ok(ControlFlow::Continue(())),
        };

        let Reply { op, err, zxid, .. } = reply;
        // As in Apache's client, a ping does not count: it shows no data.
        if op != op::PING {
            state.last_zxid = state.last_zxid.max(zxid);
        }
        match recipient {
            Recipient::Caller(sender) => {
                self.0.chroot.strip_response(&mut reply.answer);
                // The caller may have timed out.
                let _ = sender.send(Ok(reply));
            }
            Recipient::Watcher(key) => state.complete_add_watch(&key, err)?,
            Recipient::None => {}
        }
        check_connection_code(err)?;
        Ok(if op == op::CLOSE_SESSION { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    }

    /// Starts to queue requests for a new connection, beginning with those that set the watches.
    pub(crate) fn attach(&self) {
        let mut state = self.0.state.lock();
        state.outgoing = Some(Vec::new());
        for key in state.watchers.keys() {
            self.set_watch(&mut state, key);
        }
    }

    /// Fails the pending requests of a lost connection. The server has dropped its watches.
    pub(crate) fn detach(&self, reason: &str) {
        let mut state = self.0.state.lock();
        state.outgoing = None;
        state.watchers.suspend_all();
        for recipient in state.pipeline.abandon() {
            if let Recipient::Caller(sender) = recipient {
                // The caller may have timed out.
                let _ = sender.send(Err(reason.to_owned()));
            }
        }
    }

    /// Ends all present and future watches, because there will be no other connection.
    pub(crate) fn end(&self, reason: Error) {
        let mut state = self.0.state.lock();
        for key in state.watchers.keys() {
            state.watchers.end(&key, &reason);
        }
        state.end_reason = Some(reason);
    }

    /// The newest zxid in a response.
    pub(crate) fn last_zxid(&self) -> i64 {
        self.0.state.lock().last_zxid
    }

    /// Restarts the tracking of zxids, for a server that may have an older history.
    pub(crate) fn reset_last_zxid(&self) {
        self.0.state.lock().last_zxid = 0;
    }

    /// Registers a watcher, whose watch is set on this and each later connection.
    pub(crate) fn add_watcher(&self, path: &str, mode: WatchMode, queue: EventQueue) -> WatcherKey {
        let mut state = self.0.state.lock();
        let key = state.watchers.add(path, mode, queue);
        if let Some(reason) = state.end_reason.clone() {
            state.watchers.end(&key, &reason);
        } else if state.outgoing.is_some() {
            self.set_watch(&mut state, key.clone());
        }
        key
    }

    /// Unregisters a watcher. The server's watch is removed with the last watcher of its path.
    pub(crate) fn remove_watcher(&self, key: &WatcherKey) {
        let mut state = self.0.state.lock();
        state.watchers.remove(key);
        // One-shot watches are left to fire, because the emulation of another watcher may rely on them.
        if !state.watchers.is_watched(&key.path) && !state.emulates_watches {
            let request =
                Request::RemoveWatches { path: key.path.as_str().into(), kind: WatcherType::Any as i32 };
            self.enqueue(&mut state, request.op(), &self.0.chroot.encode(&request), Recipient::None);
        }
    }

    /// Ends a watch with an error.
    pub(crate) fn fail_watcher(&self, key: &WatcherKey, error: &Error) {
        self.0.state.lock().watchers.end(key, error);
    }

    fn set_watch(&self, state: &mut DispatcherState, key: WatcherKey) {
        if !state.emulates_watches {
            let mode = state.watchers.server_mode(&key.path) as i32;
            let body = self.0.chroot.encode(&Request::AddWatch { path: key.path.as_str().into(), mode });
            return self.enqueue(state, op::ADD_WATCH, &body, Recipient::Watcher(key));
        }
        let Some(watcher) = state.watchers.get_mut(&key) else { return };
        match Emulation::start(self.clone(), key.clone(), watcher.mode, watcher.queue.clone()) {
            Ok(emulation) => watcher.delivery = Delivery::Emulated(emulation),
            Err(error) => state.watchers.end(&key, &error),
        }
    }
}

impl DispatcherState {
    /// Handles the response to `addWatch`. Fails if the watch must be set again, which the next connection does.
    fn complete_add_watch(&mut self, key: &WatcherKey, code: i32) -> Result<(), ConnectionError> {
        if code == 0 {
            self.watchers.activate(key);
            return Ok(());
        }
        match Error::from_code("watch", &key.path, code) {
            // Such a server closes the connection anyway.
            Error::Unimplemented { .. } => {
                self.emulates_watches = true;
                let reason = "the server has no persistent watches; falling back to one-shot watches";
                Err(ConnectionError::Failed(reason.to_owned()))
            }
            error if error.is_transient() => Err(ConnectionError::Failed(error.to_string())),
            error => {
                self.watchers.end(key, &error);
                Ok(())
            }
        }
    }
}
