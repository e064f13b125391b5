//! The watchers of a session, by path. A server sends one notification per change and connection, so the client
//! decides which watchers it concerns.

use std::collections::HashMap;

use streamkeeper_zk_client::client::AddWatchMode;
use streamkeeper_zk_client::proto::EventType;

use crate::error::Error;
use crate::one_shot::Emulation;
use crate::watch::{EventQueue, WatchEvent, WatchMode};

/// Identifies a watcher within its session.
#[derive(Debug, Clone)]
pub(crate) struct WatcherKey {
    pub(crate) path: String,
    id: u64,
}

/// The session's side of one [`crate::Watch`].
pub(crate) struct Watcher {
    pub(crate) mode: WatchMode,
    pub(crate) queue: EventQueue,
    pub(crate) delivery: Delivery,
}

/// How notifications reach a watcher.
pub(crate) enum Delivery {
    /// The watch is not set on the current connection yet.
    Suspended,
    /// The server has confirmed a persistent watch.
    Persistent,
    /// A task emulates the watch with one-shot watches.
    Emulated(Emulation),
}

#[derive(Default)]
struct PathWatchers {
    by_id: HashMap<u64, Watcher>,
    /// Whether the server's watch is recursive. Before ZooKeeper 3.9, a connection has only one watch mode per
    /// path, so once a path has had a recursive watcher, the recursive watch serves its node watchers too.
    is_recursive: bool,
}

#[derive(Default)]
pub(crate) struct Watchers {
    by_path: HashMap<String, PathWatchers>,
    next_id: u64,
}

impl Watchers {
    pub(crate) fn add(&mut self, path: &str, mode: WatchMode, queue: EventQueue) -> WatcherKey {
        let id = self.next_id;
        self.next_id += 1;
        let watchers = self.by_path.entry(path.to_owned()).or_default();
        watchers.is_recursive |= mode == WatchMode::Recursive;
        watchers.by_id.insert(id, Watcher { mode, queue, delivery: Delivery::Suspended });
        WatcherKey { path: path.to_owned(), id }
    }

    pub(crate) fn remove(&mut self, key: &WatcherKey) -> Option<Watcher> {
        let watchers = self.by_path.get_mut(&key.path)?;
        let watcher = watchers.by_id.remove(&key.id);
        if watchers.by_id.is_empty() {
            self.by_path.remove(&key.path);
        }
        watcher
    }

    /// Ends a watcher's stream, after the error unless the handle was closed.
    pub(crate) fn end(&mut self, key: &WatcherKey, reason: &Error) {
        if let Some(watcher) = self.remove(key)
            && *reason != Error::Closed
        {
            watcher.queue.fail(reason.clone());
        }
    }

    pub(crate) fn get_mut(&mut self, key: &WatcherKey) -> Option<&mut Watcher> {
        self.by_path.get_mut(&key.path)?.by_id.get_mut(&key.id)
    }

    pub(crate) fn keys(&self) -> Vec<WatcherKey> {
        let mut keys = Vec::new();
        for (path, watchers) in &self.by_path {
            keys.extend(watchers.by_id.keys().map(|id| WatcherKey { path: path.clone(), id: *id }));
        }
        keys
    }

    pub(crate) fn is_watched(&self, path: &str) -> bool {
        self.by_path.contains_key(path)
    }

    /// The mode of the server's watch that serves all watchers of `path`.
    pub(crate) fn server_mode(&self, path: &str) -> AddWatchMode {
        match self.by_path.get(path) {
            Some(watchers) if watchers.is_recursive => AddWatchMode::PersistentRecursive,
            _ => AddWatchMode::Persistent,
        }
    }

    /// Starts to deliver notifications to a watcher whose watch the server has confirmed.
    pub(crate) fn activate(&mut self, key: &WatcherKey) {
        if let Some(watcher) = self.get_mut(key) {
            watcher.delivery = Delivery::Persistent;
            watcher.queue.push(WatchEvent::Watching);
        }
    }

    pub(crate) fn suspend_all(&mut self) {
        for watcher in self.by_path.values_mut().flat_map(|watchers| watchers.by_id.values_mut()) {
            watcher.delivery = Delivery::Suspended;
        }
    }

    /// Delivers a notification to the watchers of `path` and of its ancestors.
    pub(crate) fn notify(&self, path: &str, event: EventType) {
        let changes_parent = matches!(event, EventType::NodeCreated | EventType::NodeDeleted);
        let ancestors = std::iter::successors(Some(path), |path| parent(path));
        for (distance, watched_path) in ancestors.enumerate() {
            let Some(watchers) = self.by_path.get(watched_path) else { continue };
            for watcher in watchers.by_id.values() {
                let push = |path: &str, event| {
                    watcher.queue.push(WatchEvent::Changed { path: path.to_owned(), event });
                };
                match (&watcher.delivery, watcher.mode) {
                    (Delivery::Emulated(emulation), _) => emulation.notify(path, event),
                    (Delivery::Persistent, WatchMode::Recursive)
                        if event != EventType::NodeChildrenChanged =>
                    {
                        push(path, event);
                    }
                    (Delivery::Persistent, WatchMode::Node) if distance == 0 => push(path, event),
                    // A recursive watch reports no child-list events, so derive them.
                    (Delivery::Persistent, WatchMode::Node)
                        if distance == 1 && changes_parent && watchers.is_recursive =>
                    {
                        push(watched_path, EventType::NodeChildrenChanged);
                    }
                    _ => {}
                }
            }
        }
    }
}

fn parent(path: &str) -> Option<&str> {
    match path.rsplit_once('/')? {
        (_, "") => None,
        ("", _) => Some("/"),
        (parent, _) => Some(parent),
    }
}
