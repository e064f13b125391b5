//! Schedules the outgoing frames of one connection. Performs no I/O.
//!
//! A channel's frames are sent in order, as its credit allows; channels are served round-robin. Flow control
//! frames (`Open`, `Grant`, `Blocked`, `Close`) have priority. Invariants: a channel without credit blocks no other
//! channel. [`InFlight`] decides whether a channel has capacity, and counts the frames queued here too. There
//! is at most one pending flow control frame of each kind per channel.
//!
//! A sender without capacity reports that once per grant, and each report is followed by a grant without delay.

use std::collections::{HashMap, HashSet, VecDeque};
use std::time::Instant;

use arrow::buffer::Buffer;
use streamkeeper_dataflow::transport::in_flight::InFlight;
use streamkeeper_dataflow::transport::network::{ChannelId, FrameKind};

use super::credit::{SendWindow, cost};
use super::frame::{Grant, Header, Kind, ProtocolViolation, encode_open};

/// Maximum number of the peer's receivers whose local senders are not registered yet.
const MAX_UNBOUND_RECEIVERS: usize = 1 << 16;

/// Identifies a sender within its connection. Keys are never reused.
pub(super) type SenderKey = u64;

/// A frame that is ready to be written.
#[derive(Debug)]
pub(super) struct OutFrame {
    pub(super) header: Header,
    pub(super) parts: Vec<Buffer>,
}

struct QueuedFrame {
    kind: FrameKind,
    parts: Vec<Buffer>,
    length: usize,
}

struct OutgoingChannel<W> {
    id: ChannelId,
    capacity: u64,
    waker: W,
    handle: Option<u64>,
    window: SendWindow,
    queue: VecDeque<QueuedFrame>,
    in_flight: InFlight,
    /// Whether the channel is in the `ready_senders` queue.
    is_ready: bool,
    /// Whether a `Blocked` frame was queued since the last grant.
    has_reported_block: bool,
    /// Whether the local sender was dropped.
    finished: bool,
    /// Whether the peer's receiver was dropped.
    closed: bool,
}

impl<W> OutgoingChannel<W> {
    /// Binds the channel to its receiver. The windows must match, or the sender could wait forever: credit is
    /// granted in steps that depend on the receiver's window.
    fn open(&mut self, handle: u64, window: u64) -> Result<(), ProtocolViolation> {
        let Self { id, capacity, .. } = self;
        if window != *capacity {
            return Err(ProtocolViolation(format!(
                "{id} has a window of {window} bytes on the peer, but {capacity} in this process"
            )));
        }
        self.handle = Some(handle);
        self.window.open(window);
        Ok(())
    }

    fn has_room(&self) -> bool {
        !self.closed && self.in_flight.has_room()
    }

    fn may_send(&self) -> bool {
        match self.queue.front() {
            Some(next) => self.window.may_send(next.kind, cost(next.kind, next.length)),
            None => self.finished,
        }
    }
}

/// The local state of a channel handle that the peer has opened: bound to a sender, or waiting for one.
enum ChannelBinding {
    Sender(SenderKey),
    /// The channel's sender is not registered yet.
    Waiting(ChannelId),
}

/// A queued flow control frame. The first field is the channel handle; `Open` ends with the window.
enum FlowControlFrame {
    Open(u64, ChannelId, u64),
    Grant(u64),
    Blocked(u64),
    Close(u64),
    Heartbeat,
}

/// Credit that is yet to be granted to the peer.
struct PendingGrant {
    bytes: u64,
    consumed_at: Instant,
}

/// The outgoing frames of one connection. `W` is woken when a channel has capacity again.
pub(super) struct Outbox<W> {
    senders: HashMap<SenderKey, OutgoingChannel<W>>,
    next_key: SenderKey,
    /// The senders whose receivers have not opened their channels yet.
    by_id: HashMap<ChannelId, SenderKey>,
    by_handle: HashMap<u64, ChannelBinding>,
    /// Handles and windows of receivers whose senders are not registered yet.
    unbound_receivers: HashMap<ChannelId, (u64, u64)>,
    ready_senders: VecDeque<SenderKey>,
    flow_control_frames: VecDeque<FlowControlFrame>,
    /// The grants that are not sent yet, by channel handle.
    grants: HashMap<u64, PendingGrant>,
    /// The handles of the local receivers whose senders wait for the next grant.
    blocked_handles: HashSet<u64>,
}

impl<W: Clone> Outbox<W> {
    pub(super) fn new() -> Self {
        Self {
            senders: HashMap::new(),
            next_key: 0,
            by_id: HashMap::new(),
            by_handle: HashMap::new(),
            unbound_receivers: HashMap::new(),
            ready_senders: VecDeque::new(),
            flow_control_frames: VecDeque::new(),
            grants: HashMap::new(),
            blocked_handles: HashSet::new(),
        }
    }

    /// Queues a heartbeat, unless a queued flow control frame makes it redundant.
    pub(super) fn queue_heartbeat(&mut self) {
        if self.flow_control_frames.is_empty() {
            self.flow_control_frames.push_back(FlowControlFrame::Heartbeat);
        }
    }

    /// Registers the sender of a channel.
    pub(super) fn register(
        &mut self,
        id: ChannelId,
        capacity: u64,
        waker: W,
    ) -> Result<SenderKey, ProtocolViolation> {
        let key = self.next_key;
        self.next_key += 1;
        let mut outgoing = OutgoingChannel {
            id,
            capacity,
            waker,
            handle: None,
            window: SendWindow::default(),
            queue: VecDeque::new(),
            in_flight: InFlight::new(capacity),
            is_ready: false,
            has_reported_block: false,
            finished: false,
            closed: false,
        };

        if let Some((handle, window)) = self.unbound_receivers.remove(&id) {
            outgoing.open(handle, window)?;
            self.by_handle.insert(handle, ChannelBinding::Sender(key));
        } else {
            self.by_id.insert(id, key);
        }
        self.senders.insert(key, outgoing);
        Ok(key)
    }

    /// Queues a frame. Returns whether the channel still has capacity.
    pub(super) fn push(&mut self, key: SenderKey, kind: FrameKind, parts: Vec<Buffer>, now: Instant) -> bool {
        let Some(outgoing) = self.senders.get_mut(&key) else { return false };
        if !outgoing.closed {
            let length = parts.iter().map(Buffer::len).sum();
            outgoing.in_flight.sent(cost(kind, length), now);
            outgoing.queue.push_back(QueuedFrame { kind, parts, length });
        }
        let has_room = outgoing.has_room();
        self.enqueue_if_ready(key);
        self.report_block(key);
        has_room
    }

    /// Blocks a sender until the receiver has returned all its credit. Returns whether the sender has room
    /// now.
    pub(super) fn block_until_empty(&mut self, key: SenderKey) -> bool {
        let Some(outgoing) = self.senders.get_mut(&key) else { return false };
        outgoing.in_flight.block_until_empty();
        let has_room = outgoing.has_room();
        self.report_block(key);
        has_room
    }

    /// Handles a dropped sender. Its queued frames are still delivered, unless no receiver ever opened the
    /// channel.
    pub(super) fn finish(&mut self, key: SenderKey) {
        let Some(outgoing) = self.senders.get_mut(&key) else { return };
        outgoing.finished = true;
        if outgoing.closed || outgoing.handle.is_none() {
            self.remove(key);
        } else {
            self.enqueue_if_ready(key);
        }
    }

    /// Handles an `Open` frame, which announces a receiver at the peer.
    pub(super) fn on_open(
        &mut self,
        handle: u64,
        id: ChannelId,
        window: u64,
    ) -> Result<(), ProtocolViolation> {
        if self.by_handle.contains_key(&handle) || self.unbound_receivers.contains_key(&id) {
            return Err(ProtocolViolation(format!("{id} was opened twice")));
        }
        let Some(key) = self.by_id.remove(&id) else {
            if self.unbound_receivers.len() >= MAX_UNBOUND_RECEIVERS {
                return Err(ProtocolViolation(format!(
                    "more than {MAX_UNBOUND_RECEIVERS} receivers are waiting for their senders"
                )));
            }
            self.unbound_receivers.insert(id, (handle, window));
            self.by_handle.insert(handle, ChannelBinding::Waiting(id));
            return Ok(());
        };

        self.by_handle.insert(handle, ChannelBinding::Sender(key));
        if let Some(outgoing) = self.senders.get_mut(&key) {
            outgoing.open(handle, window)?;
        }
        self.enqueue_if_ready(key);
        self.report_block(key);
        Ok(())
    }

    /// Handles a credit grant. Returns the sender to wake if it has capacity again.
    pub(super) fn on_grant(
        &mut self,
        handle: u64,
        grant: Grant,
        now: Instant,
    ) -> Result<Option<W>, ProtocolViolation> {
        let Some(ChannelBinding::Sender(key)) = self.by_handle.get(&handle) else { return Ok(None) };
        let key = *key;
        let Some(outgoing) = self.senders.get_mut(&key) else { return Ok(None) };
        outgoing.window.on_grant(grant.bytes)?;
        outgoing.has_reported_block = false;

        let consumed_at = now.checked_sub(grant.delay).unwrap_or(now);
        let has_room_again = outgoing.in_flight.taken(grant.bytes, consumed_at) && !outgoing.closed;
        let woken = has_room_again.then(|| outgoing.waker.clone());
        self.enqueue_if_ready(key);
        self.report_block(key);
        Ok(woken)
    }

    /// Handles a `Blocked` frame. Returns whether a delayed grant must be sent now.
    pub(super) fn on_blocked(&mut self, handle: u64) -> bool {
        self.blocked_handles.insert(handle);
        self.grants.contains_key(&handle)
    }

    /// Handles a `Finish` frame: the peer's sender is gone.
    pub(super) fn on_finish(&mut self, handle: u64) {
        self.blocked_handles.remove(&handle);
    }

    /// Handles a `Close` frame: the peer's receiver is gone, so the sender is blocked permanently. Returns
    /// the sender's waker.
    pub(super) fn on_close(&mut self, handle: u64) -> Option<W> {
        match self.by_handle.remove(&handle)? {
            ChannelBinding::Waiting(id) => {
                self.unbound_receivers.remove(&id);
                None
            }
            ChannelBinding::Sender(key) => {
                let outgoing = self.senders.get_mut(&key)?;
                outgoing.closed = true;
                outgoing.queue.clear();
                let waker = outgoing.waker.clone();
                if outgoing.finished {
                    self.remove(key);
                }
                Some(waker)
            }
        }
    }

    /// Queues an `Open` frame for a local receiver.
    pub(super) fn open(&mut self, handle: u64, id: ChannelId, window: u64) {
        self.flow_control_frames.push_back(FlowControlFrame::Open(handle, id, window));
    }

    /// Queues a credit grant for a local receiver. Returns whether it must be sent now: its sender is blocked, or the
    /// unsent credit has reached `small_limit`.
    pub(super) fn grant(&mut self, handle: u64, bytes: u64, small_limit: u64, now: Instant) -> bool {
        let pending = self.grants.entry(handle).or_insert_with(|| {
            self.flow_control_frames.push_back(FlowControlFrame::Grant(handle));
            PendingGrant { bytes: 0, consumed_at: now }
        });
        pending.bytes += bytes;
        pending.consumed_at = now;
        self.blocked_handles.remove(&handle) || pending.bytes >= small_limit
    }

    /// Whether a sender has a frame that its credit allows, or has to report that it is blocked.
    pub(super) fn has_urgent_frame(&self) -> bool {
        let is_report = |frame: &FlowControlFrame| matches!(frame, FlowControlFrame::Blocked(_));
        !self.ready_senders.is_empty() || self.flow_control_frames.back().is_some_and(is_report)
    }

    /// Queues a `Close` frame for a dropped receiver.
    pub(super) fn close(&mut self, handle: u64) {
        self.grants.remove(&handle);
        self.blocked_handles.remove(&handle);
        self.flow_control_frames.push_back(FlowControlFrame::Close(handle));
    }

    /// The next frame to write.
    pub(super) fn next_frame(&mut self, now: Instant) -> Option<OutFrame> {
        while let Some(frame) = self.flow_control_frames.pop_front() {
            let (kind, handle, payload) = match frame {
                FlowControlFrame::Open(handle, id, window) => {
                    (Kind::Open, handle, encode_open(&id, window).to_vec())
                }
                FlowControlFrame::Grant(handle) => match self.grants.remove(&handle) {
                    Some(PendingGrant { bytes, consumed_at }) => {
                        let delay = now.saturating_duration_since(consumed_at);
                        (Kind::Grant, handle, Grant { bytes, delay }.encode())
                    }
                    None => continue,
                },
                FlowControlFrame::Blocked(handle) => (Kind::Blocked, handle, Vec::new()),
                FlowControlFrame::Close(handle) => (Kind::Close, handle, Vec::new()),
                FlowControlFrame::Heartbeat => (Kind::Heartbeat, 0, Vec::new()),
            };
            let header = Header { kind, length: payload.len() as u32, handle };
            return Some(OutFrame { header, parts: vec![Buffer::from_vec(payload)] });
        }

        while let Some(key) = self.ready_senders.pop_front() {
            let Some(outgoing) = self.senders.get_mut(&key) else { continue };
            outgoing.is_ready = false;
            let Some(handle) = outgoing.handle else { continue };
            if !outgoing.may_send() {
                continue;
            }

            let Some(QueuedFrame { kind, parts, length }) = outgoing.queue.pop_front() else {
                self.remove(key);
                let header = Header { kind: Kind::Finish, length: 0, handle };
                return Some(OutFrame { header, parts: Vec::new() });
            };

            debug_assert!(
                outgoing.window.may_send(kind, cost(kind, length)),
                "a frame is sent without credit"
            );
            outgoing.window.on_sent(cost(kind, length));
            self.enqueue_if_ready(key);
            let kind = match kind {
                FrameKind::Data => Kind::Data,
                FrameKind::Control => Kind::Control,
            };
            return Some(OutFrame { header: Header { kind, length: length as u32, handle }, parts });
        }
        None
    }

    /// The senders whose receivers are not closed, to be woken when the connection is lost.
    pub(super) fn wakers(&self) -> impl Iterator<Item = &W> {
        self.senders.values().filter(|outgoing| !outgoing.closed).map(|outgoing| &outgoing.waker)
    }

    /// Queues a `Blocked` frame if the sender waits for credit, and has not said so yet.
    fn report_block(&mut self, key: SenderKey) {
        let Some(outgoing) = self.senders.get_mut(&key) else { return };
        if let Some(handle) = outgoing.handle
            && !outgoing.closed
            && !outgoing.in_flight.has_room()
            && !std::mem::replace(&mut outgoing.has_reported_block, true)
        {
            self.flow_control_frames.push_back(FlowControlFrame::Blocked(handle));
        }
    }

    fn enqueue_if_ready(&mut self, key: SenderKey) {
        let Some(outgoing) = self.senders.get_mut(&key) else { return };
        if !outgoing.is_ready && outgoing.handle.is_some() && !outgoing.closed && outgoing.may_send() {
            outgoing.is_ready = true;
            self.ready_senders.push_back(key);
        }
    }

    fn remove(&mut self, key: SenderKey) {
        let Some(outgoing) = self.senders.remove(&key) else { return };
        match outgoing.handle {
            Some(handle) => drop(self.by_handle.remove(&handle)),
            None if self.by_id.get(&outgoing.id) == Some(&key) => drop(self.by_id.remove(&outgoing.id)),
            None => {}
        }
    }
}
