//! Watches that signal when to read. A reader that reads everything after [`WatchEvent::Watching`], and
//! rereads each path in a [`WatchEvent::Changed`], always sees the latest state.
//!
//! A persistent watch misses changes while there is no connection, even if it is restored with `setWatches2`.
//! Each new connection therefore sets it anew, and the reader is asked to read everything again. The same
//! happens if the reader falls behind: events that do not fit into the queue are dropped, and `Watching`
//! follows.
//!
//! Invariant: an event is queued before any response that shows its change, unless the watch is emulated
//! (`one_shot`).

use std::sync::Arc;

use streamkeeper_zk_client::proto::EventType;
use tokio::sync::mpsc;

use crate::dispatcher::Dispatcher;
use crate::error::Error;
use crate::metrics::Counters;
use crate::session::ZooKeeper;
use crate::watchers::WatcherKey;

/// Capacity of the event queue. Further events collapse into one [`WatchEvent::Watching`].
const QUEUE_CAPACITY: usize = 4096;

/// The last slots of the queue are reserved for that `Watching`, and for the error that ends the watch.
const RESERVED_SLOTS: usize = 2;

/// Whether a watch covers one znode or a subtree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WatchMode {
    /// Watches one znode, which need not exist, for creation, deletion, data changes and child changes.
    Node,
    /// Watches a subtree for creations, deletions and data changes. A new child is reported as its own
    /// creation.
    Recursive,
}

/// An event of a watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatchEvent {
    /// The watch was set, or set again, so changes may have been missed. The receiver must read the watched
    /// znodes, after a `sync` if other clients' writes must be visible.
    Watching,
    /// A znode has changed.
    Changed {
        /// The znode's path.
        path: String,
        /// The kind of change.
        event: EventType,
    },
}

/// A stream of watch events. It ends when the ZooKeeper handle is closed or dropped, or after an error.
pub struct Watch {
    receiver: mpsc::Receiver<Result<WatchEvent, Error>>,
    counters: Arc<Counters>,
    dispatcher: Dispatcher,
    key: WatcherKey,
}

impl std::fmt::Debug for Watch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watch").field("path", &self.key.path).finish_non_exhaustive()
    }
}

impl Watch {
    /// The next event; `None` once the handle was closed or all its clones dropped.
    pub async fn next(&mut self) -> Option<Result<WatchEvent, Error>> {
        let event = self.receiver.recv().await;
        self.count_event(event.as_ref());
        event
    }

    /// Returns the next event if one is queued, without waiting.
    pub fn try_next(&mut self) -> Option<Result<WatchEvent, Error>> {
        let event = self.receiver.try_recv().ok();
        self.count_event(event.as_ref());
        event
    }

    fn count_event(&self, event: Option<&Result<WatchEvent, Error>>) {
        if matches!(event, Some(Ok(WatchEvent::Changed { .. }))) {
            self.counters.record_watch_event();
        }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.dispatcher.remove_watcher(&self.key);
        self.counters.record_watch_end();
    }
}

impl ZooKeeper {
    /// Watches `path` until the stream is dropped. Falls back to one-shot watches on a server without
    /// persistent watches.
    pub fn watch(&self, path: &str, mode: WatchMode) -> Result<Watch, Error> {
        self.check_path("watch", path)?;
        let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
        let dispatcher = self.inner.dispatcher.clone();
        let key = dispatcher.add_watcher(path, mode, EventQueue(sender));
        let counters = self.inner.counters.clone();
        counters.record_watch_start();
        Ok(Watch { receiver, counters, dispatcher, key })
    }
}

/// The sending half of a watch's bounded event queue. It never waits, so a slow reader cannot stall the session.
#[derive(Clone)]
pub(crate) struct EventQueue(mpsc::Sender<Result<WatchEvent, Error>>);

impl EventQueue {
    /// Queues `event`, or `Watching` in its place if the queue is full.
    pub(crate) fn push(&self, event: WatchEvent) {
        match self.0.capacity() {
            // The newest event is an unread `Watching`, which covers this change too.
            ..RESERVED_SLOTS => {}
            RESERVED_SLOTS => self.send(Ok(WatchEvent::Watching)),
            _ => self.send(Ok(event)),
        }
    }

    /// Queues the error that ends the watch.
    pub(crate) fn fail(self, error: Error) {
        self.send(Err(error));
    }

    fn send(&self, item: Result<WatchEvent, Error>) {
        // A slot is free, so this fails only if the watch was dropped.
        let _ = self.0.try_send(item);
    }
}
