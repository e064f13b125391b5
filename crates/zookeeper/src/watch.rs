//! Watches that signal when to read. A reader that reads everything after [`WatchEvent::Watching`], and
//! rereads each path in a [`WatchEvent::Changed`], always sees the latest state.
//!
//! A persistent watch misses changes while there is no connection, and version 0.11 of the client crate does
//! not set it again. It is therefore set again after each reconnect, and the reader is asked to read
//! everything again. The same happens if the reader falls behind: events that do not fit into the queue are
//! dropped, and `Watching` follows.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::mpsc;
use tracing::debug;
use zookeeper_client as zk;

use crate::error::Error;
use crate::metrics::Counters;
use crate::one_shot;
use crate::runtime::runtime;
use crate::session::{Inner, ZooKeeper, pause};
use crate::status::State;

/// Capacity of the event queue. Further events collapse into one [`WatchEvent::Watching`].
const QUEUE_CAPACITY: usize = 4096;

/// How long to wait for a connection before checking whether the watch still has a receiver.
const RECEIVER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Whether a watch covers one znode or a subtree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WatchMode {
    /// One znode, there or not: its creation, its deletion, its data, and which children it has.
    Node,
    /// A znode and all below it: creations, deletions and data. A new child shows by its own creation.
    Recursive,
}

/// An event of a watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatchEvent {
    /// The watch is in place, for the first time or again: read everything, after a `sync` if others' writes must be seen.
    Watching,
    /// Something happened to a znode.
    Changed {
        /// Its path.
        path: String,
        /// What happened.
        event: zk::EventType,
    },
}

/// A stream of events; it ends with the handle, or with an error.
#[derive(Debug)]
pub struct Watch {
    receiver: mpsc::Receiver<Result<WatchEvent, Error>>,
    counters: Arc<Counters>,
}

impl Watch {
    /// The next event; `None` once the handle was closed or all its clones dropped.
    pub async fn next(&mut self) -> Option<Result<WatchEvent, Error>> {
        let event = self.receiver.recv().await;
        self.count(event.as_ref());
        event
    }

    /// The next event if there is one already.
    pub fn try_next(&mut self) -> Option<Result<WatchEvent, Error>> {
        let event = self.receiver.try_recv().ok();
        self.count(event.as_ref());
        event
    }

    fn count(&self, event: Option<&Result<WatchEvent, Error>>) {
        if matches!(event, Some(Ok(WatchEvent::Changed { .. }))) {
            self.counters.watch_tells();
        }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.counters.watch_ends();
    }
}

impl ZooKeeper {
    /// Watches `path` until the stream is dropped. Where the server knows no persistent watches, one-shot watches stand in.
    pub fn watch(&self, path: &str, mode: WatchMode) -> Result<Watch, Error> {
        let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
        let follower = WatchTask { inner: Arc::downgrade(&self.inner), path: path.to_owned(), mode, sender };
        runtime()?.spawn(follower.run());
        let counters = self.inner.counters.clone();
        counters.watch_begins();
        Ok(Watch { receiver, counters })
    }
}

/// Why a watch loop ended.
pub(crate) enum WatchEnd {
    /// Nobody listens, or the handle is gone.
    Gone,
    /// Set it again.
    Again,
    /// It cannot be set.
    Failed(Error),
}

struct WatchTask {
    inner: Weak<Inner>,
    path: String,
    mode: WatchMode,
    sender: mpsc::Sender<Result<WatchEvent, Error>>,
}

impl WatchTask {
    async fn run(self) {
        let mut persistent = true;
        loop {
            let Some(client) = self.client().await else { return };
            let ended = if persistent {
                self.persistent(client).await
            } else {
                drop(client);
                one_shot::follow(&self.inner, &self.path, self.mode, &EventSender(&self.sender)).await
            };
            match ended {
                WatchEnd::Gone => return,
                WatchEnd::Again => pause(Duration::from_millis(20)).await,
                WatchEnd::Failed(Error::Unimplemented { .. }) if persistent => {
                    debug!(
                        "{}: the server has no persistent watches; falling back to one-shot watches",
                        self.path
                    );
                    persistent = false;
                }
                WatchEnd::Failed(error) => {
                    let _ = self.sender.send(Err(error)).await;
                    return;
                }
            }
        }
    }

    /// The client, when it is connected; `None` once nobody listens.
    async fn client(&self) -> Option<zk::Client> {
        loop {
            if self.sender.is_closed() {
                return None;
            }
            let inner = self.inner.upgrade()?;
            let asked = inner.client(RECEIVER_CHECK_INTERVAL, "watch");
            match asked.await {
                Ok(client) => return Some(client),
                Err(error) if error.is_unconnected() => {}
                Err(error) => {
                    let closed = inner.status.borrow().state == State::Closed && error == Error::Closed;
                    if !closed {
                        let _ = self.sender.send(Err(error)).await;
                    }
                    return None;
                }
            }
        }
    }

    /// Sets a persistent watch, and follows it until the connection is lost.
    async fn persistent(&self, client: zk::Client) -> WatchEnd {
        let mode = match self.mode {
            WatchMode::Node => zk::AddWatchMode::Persistent,
            WatchMode::Recursive => zk::AddWatchMode::PersistentRecursive,
        };
        let mut watcher = match client.watch(&self.path, mode).await {
            Ok(watcher) => watcher,
            Err(error) => {
                return match Error::of("watch", &self.path, error) {
                    error if error.is_transient() => WatchEnd::Again,
                    error => WatchEnd::Failed(error),
                };
            }
        };
        // Whoever holds the client keeps the session.
        drop(client);
        let events = EventSender(&self.sender);
        if events.send(WatchEvent::Watching, &mut watcher).await.is_err() {
            return WatchEnd::Gone;
        }
        loop {
            let event = tokio::select! {
                event = watcher.changed() => event,
                () = self.sender.closed() => return WatchEnd::Gone,
            };
            if event.event_type == zk::EventType::Session {
                return WatchEnd::Again;
            }
            let event = WatchEvent::Changed { path: event.path, event: event.event_type };
            match events.send(event, &mut watcher).await {
                Ok(()) => {}
                Err(ended) => return ended,
            }
        }
    }
}

/// The sending half, which never lets events pile up.
pub(crate) struct EventSender<'a>(pub(crate) &'a mpsc::Sender<Result<WatchEvent, Error>>);

impl EventSender<'_> {
    /// Queues `event`. If there is no room, drops what comes until there is, and says to read everything again.
    async fn send(&self, event: WatchEvent, watcher: &mut zk::PersistentWatcher) -> Result<(), WatchEnd> {
        match self.0.try_send(Ok(event)) {
            Ok(()) => return Ok(()),
            Err(mpsc::error::TrySendError::Closed(_)) => return Err(WatchEnd::Gone),
            Err(mpsc::error::TrySendError::Full(_)) => {}
        }
        loop {
            tokio::select! {
                permit = self.0.reserve() => {
                    permit.map_err(|_| WatchEnd::Gone)?.send(Ok(WatchEvent::Watching));
                    return Ok(());
                }
                event = watcher.changed() => if event.event_type == zk::EventType::Session {
                    return Err(WatchEnd::Again);
                },
            }
        }
    }

    /// Queues `event`, waiting for room.
    pub(crate) async fn send_all(&self, event: WatchEvent) -> Result<(), WatchEnd> {
        self.0.send(Ok(event)).await.map_err(|_| WatchEnd::Gone)
    }

    /// Until nobody listens.
    pub(crate) async fn closed(&self) {
        self.0.closed().await;
    }
}
