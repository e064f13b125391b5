//! A link: the connection to one peer process as tasks see it, with the local ends of its channels.
//!
//! A link exists as soon as its first channel does, before it is connected. Invariants: it fails once and
//! permanently, together with all its channels; a channel whose other end has already closed is not affected.
//! Locks are held per frame, never while waiting.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arrow::buffer::Buffer;
use parking_lot::Mutex;
use streamkeeper_dataflow::base::monotonic;
use streamkeeper_dataflow::transport::channel::Signal;
use streamkeeper_dataflow::transport::network::{ChannelId, FrameKind, FrameReceiver, FrameSender};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use tokio::sync::Notify;
use tokio::task::AbortHandle;

use super::credit::{ReceiveWindow, SMALL_GRANT_DIVISOR};
use super::frame::{Grant, MAX_CONTROL_FRAME_BYTES, MAX_DATA_BYTES, ProtocolViolation};
use super::heartbeat::Activity;
use super::outbox::{OutFrame, Outbox, SenderKey};

/// The state that a channel's producing task shares with the connection.
struct SenderEnd {
    has_room: AtomicBool,
    producer: Arc<Signal>,
}

impl SenderEnd {
    fn wake(&self) {
        self.has_room.store(true, Ordering::Release);
        self.producer.notify();
    }
}

/// The state that a channel's consuming task shares with the connection.
pub(super) struct ReceiverEnd {
    state: Mutex<ReceiveQueue>,
    consumer: Arc<Signal>,
}

struct ReceiveQueue {
    frames: VecDeque<(FrameKind, Buffer)>,
    window: ReceiveWindow,
    /// Whether the sender has ended the channel.
    finished: bool,
    /// Why the connection was lost, if it was.
    loss_reason: Option<Arc<str>>,
}

impl ReceiverEnd {
    /// Checks a frame against the channel's window, before its payload is read.
    pub(super) fn admit(&self, kind: FrameKind, length: usize) -> Result<(), ProtocolViolation> {
        self.state.lock().window.on_arrival(kind, length)
    }

    /// Queues a received frame for the task.
    pub(super) fn deliver(&self, kind: FrameKind, frame: Buffer) {
        let was_empty = {
            let mut state = self.state.lock();
            state.frames.push_back((kind, frame));
            state.frames.len() == 1
        };
        if was_empty {
            self.consumer.notify();
        }
    }
}

struct LinkState {
    outbox: Outbox<Arc<SenderEnd>>,
    receivers: HashMap<u64, Arc<ReceiverEnd>>,
    next_handle: u64,
    is_connected: bool,
    loss_reason: Option<Arc<str>>,
    /// The async tasks that connect, read and write.
    tasks: Vec<AbortHandle>,
}

/// The connection to one other process.
pub(super) struct Link {
    /// Address of the other process.
    pub(super) peer: Arc<str>,
    pub(super) lane: u8,
    state: Mutex<LinkState>,
    /// Wakes the writer when there are frames to send.
    writer_wakeup: Notify,
    pub(super) activity: Activity,
    /// Held during a handshake, so that two processes that dial each other agree on one connection.
    pub(super) handshake: tokio::sync::Mutex<()>,
}

impl Link {
    pub(super) fn new(peer: Arc<str>, lane: u8) -> Arc<Self> {
        let state = LinkState {
            outbox: Outbox::new(),
            receivers: HashMap::new(),
            next_handle: 0,
            is_connected: false,
            loss_reason: None,
            tasks: Vec::new(),
        };

        Arc::new(Self {
            peer,
            lane,
            state: Mutex::new(state),
            writer_wakeup: Notify::new(),
            activity: Activity::default(),
            handshake: tokio::sync::Mutex::default(),
        })
    }

    /// Identifies the link among those of its process.
    pub(super) fn key(&self) -> (Arc<str>, u8) {
        (self.peer.clone(), self.lane)
    }

    pub(super) fn sender(
        self: &Arc<Self>,
        channel: ChannelId,
        capacity: usize,
        producer: Arc<Signal>,
    ) -> Box<dyn FrameSender> {
        let end = Arc::new(SenderEnd { has_room: AtomicBool::new(true), producer });
        let registered = self.state.lock().outbox.register(channel, capacity as u64, end.clone());
        let key = registered.unwrap_or_else(|violation| {
            self.fail(&violation.to_string());
            SenderKey::MAX
        });
        Box::new(LinkSender { link: self.clone(), key, end })
    }

    pub(super) fn receiver(
        self: &Arc<Self>,
        channel: ChannelId,
        capacity: usize,
        consumer: Arc<Signal>,
    ) -> Box<dyn FrameReceiver> {
        let mut state = self.state.lock();
        let handle = state.next_handle;
        state.next_handle += 1;

        let queue = ReceiveQueue {
            frames: VecDeque::new(),
            window: ReceiveWindow::new(capacity as u64),
            finished: false,
            loss_reason: state.loss_reason.clone(),
        };
        let end = Arc::new(ReceiverEnd { state: Mutex::new(queue), consumer });
        if state.loss_reason.is_none() {
            state.receivers.insert(handle, end.clone());
            state.outbox.open(handle, channel, capacity as u64);
        }

        drop(state);
        self.writer_wakeup.notify_one();
        let small_grant_limit = capacity as u64 / SMALL_GRANT_DIVISOR;
        Box::new(LinkReceiver { link: self.clone(), handle, end, small_grant_limit })
    }

    pub(super) fn is_lost(&self) -> bool {
        self.state.lock().loss_reason.is_some()
    }

    pub(super) fn is_connected(&self) -> bool {
        self.state.lock().is_connected
    }

    /// Registers an async task that is aborted when the link ends.
    pub(super) fn register_task(&self, task: AbortHandle) {
        let mut state = self.state.lock();
        match state.loss_reason {
            Some(_) => task.abort(),
            None => state.tasks.push(task),
        }
    }

    /// Marks the link as connected. Returns `false` if it already was, or if it has failed.
    pub(super) fn mark_connected(&self) -> bool {
        let mut state = self.state.lock();
        !std::mem::replace(&mut state.is_connected, true) && state.loss_reason.is_none()
    }

    /// Fails all channels of the link. Later calls have no effect, so the first reason is the one reported.
    pub(super) fn fail(&self, reason: &str) {
        let mut state = self.state.lock();
        if state.loss_reason.is_some() {
            return;
        }

        let reason: Arc<str> =
            format!("lost the connection to the process at {}: {reason}", self.peer).into();
        state.loss_reason = Some(reason.clone());
        let outbox = std::mem::replace(&mut state.outbox, Outbox::new());
        let receivers = std::mem::take(&mut state.receivers);
        let tasks = std::mem::take(&mut state.tasks);

        // Wake the senders before unlocking. Waking marks a sender as having room, and `check_connection`
        // reports the lost connection only to such a sender.
        outbox.wakers().for_each(|end| end.wake());
        drop(state);
        for end in receivers.into_values() {
            end.state.lock().loss_reason = Some(reason.clone());
            end.consumer.notify();
        }
        // The caller may be one of these tasks, and is aborted at its next await.
        tasks.iter().for_each(AbortHandle::abort);
    }

    /// Waits for an outgoing frame, and then passes queued frames to `take` until it returns `false`.
    pub(super) async fn take_frames(&self, mut take: impl FnMut(OutFrame) -> bool) {
        loop {
            let mut has_frames = false;
            {
                let mut state = self.state.lock();
                let now = monotonic::now();
                while let Some(frame) = state.outbox.next_frame(now) {
                    has_frames = true;
                    if !take(frame) {
                        break;
                    }
                }
            }
            if has_frames {
                return;
            }
            self.writer_wakeup.notified().await;
        }
    }

    pub(super) fn send_heartbeat(&self) {
        self.state.lock().outbox.queue_heartbeat();
        self.writer_wakeup.notify_one();
    }

    /// The receiver with this handle, unless it was dropped.
    pub(super) fn receiver_by_handle(&self, handle: u64) -> Option<Arc<ReceiverEnd>> {
        self.state.lock().receivers.get(&handle).cloned()
    }

    pub(super) fn on_open(&self, handle: u64, id: ChannelId, window: u64) -> Result<(), ProtocolViolation> {
        self.state.lock().outbox.on_open(handle, id, window)?;
        self.writer_wakeup.notify_one();
        Ok(())
    }

    pub(super) fn on_grant(&self, handle: u64, grant: Grant) -> Result<(), ProtocolViolation> {
        let mut state = self.state.lock();
        let granted = state.outbox.on_grant(handle, grant, monotonic::now())?;
        if let Some(end) = granted {
            end.wake();
        }
        if state.outbox.has_urgent_frame() {
            drop(state);
            self.writer_wakeup.notify_one();
        }
        Ok(())
    }

    pub(super) fn on_blocked(&self, handle: u64) {
        let mut state = self.state.lock();
        if state.receivers.contains_key(&handle) && state.outbox.on_blocked(handle) {
            drop(state);
            self.writer_wakeup.notify_one();
        }
    }

    pub(super) fn on_close(&self, handle: u64) {
        let mut state = self.state.lock();
        if let Some(end) = state.outbox.on_close(handle) {
            end.has_room.store(false, Ordering::Release);
        }
    }

    pub(super) fn on_finish(&self, handle: u64) {
        let mut state = self.state.lock();
        state.outbox.on_finish(handle);
        if let Some(end) = state.receivers.remove(&handle) {
            end.state.lock().finished = true;
        }
    }
}

struct LinkSender {
    link: Arc<Link>,
    key: SenderKey,
    end: Arc<SenderEnd>,
}

impl FrameSender for LinkSender {
    fn send(&mut self, kind: FrameKind, parts: Vec<Buffer>) -> OperatorResult<()> {
        let length: usize = parts.iter().map(Buffer::len).sum();
        let limit = match kind {
            FrameKind::Data => MAX_DATA_BYTES,
            FrameKind::Control => MAX_CONTROL_FRAME_BYTES,
        };
        if length > limit {
            return Err(OperatorError::fatal(format!(
                "a row of {length} bytes cannot be sent to {}: the limit is {limit}",
                self.link.peer
            )));
        }

        let mut state = self.link.state.lock();
        if state.loss_reason.is_some() {
            drop(state);
            return self.check_connection();
        }

        // Store the flag under the lock, so that it cannot overwrite the result of a later grant.
        let has_room = state.outbox.push(self.key, kind, parts, monotonic::now());
        self.end.has_room.store(has_room, Ordering::Release);
        drop(state);
        self.link.writer_wakeup.notify_one();
        Ok(())
    }

    fn has_room(&self) -> bool {
        self.end.has_room.load(Ordering::Acquire)
    }

    fn block_until_empty(&mut self) {
        let mut state = self.link.state.lock();
        if state.loss_reason.is_none() {
            self.end.has_room.store(state.outbox.block_until_empty(self.key), Ordering::Release);
        }
        drop(state);
        self.link.writer_wakeup.notify_one();
    }

    fn check_connection(&self) -> OperatorResult<()> {
        match &self.link.state.lock().loss_reason {
            // Losing the link unblocks every sender, except those whose receiver had already closed the
            // channel. Such a sender has nothing more to deliver, so the loss is not an error for it.
            Some(reason) if self.has_room() => Err(OperatorError::recoverable(reason)),
            _ => Ok(()),
        }
    }
}

impl Drop for LinkSender {
    fn drop(&mut self) {
        self.link.state.lock().outbox.finish(self.key);
        self.link.writer_wakeup.notify_one();
    }
}

struct LinkReceiver {
    link: Arc<Link>,
    handle: u64,
    end: Arc<ReceiverEnd>,
    small_grant_limit: u64,
}

impl FrameReceiver for LinkReceiver {
    fn receive(&mut self) -> OperatorResult<Option<(FrameKind, Buffer)>> {
        let mut queue = self.end.state.lock();
        let Some((kind, frame)) = queue.frames.pop_front() else {
            return match &queue.loss_reason {
                Some(reason) => Err(OperatorError::recoverable(reason)),
                None => Ok(None),
            };
        };

        let credit = queue.window.on_consumed(kind, frame.len());
        drop(queue);
        if let Some(bytes) = credit {
            self.grant(bytes);
        }
        Ok(Some((kind, frame)))
    }
}

impl LinkReceiver {
    fn grant(&self, bytes: u64) {
        let mut state = self.link.state.lock();
        if !state.receivers.contains_key(&self.handle) {
            return;
        }
        if state.outbox.grant(self.handle, bytes, self.small_grant_limit, monotonic::now()) {
            drop(state);
            self.link.writer_wakeup.notify_one();
        }
    }
}

impl Drop for LinkReceiver {
    fn drop(&mut self) {
        let mut state = self.link.state.lock();
        if state.receivers.remove(&self.handle).is_some() {
            state.outbox.close(self.handle);
            drop(state);
            self.link.writer_wakeup.notify_one();
        }
    }
}
