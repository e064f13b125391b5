//! Watcher types and watch event types.

/// What happened to a watched znode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[allow(missing_docs)]
#[repr(i32)]
pub enum EventType {
    NodeCreated = 1,
    NodeDeleted = 2,
    NodeDataChanged = 3,
    NodeChildrenChanged = 4,
}

/// The `state` of a notification of a znode's change: `SyncConnected`.
pub const STATE_SYNC_CONNECTED: i32 = 3;

/// Kinds of watches that `checkWatches` and `removeWatches` name, as in `Watcher.WatcherType`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum WatcherType {
    Children = 1,
    Data = 2,
    Any = 3,
    Persistent = 4,
    PersistentRecursive = 5,
}

impl WatcherType {
    /// The watcher type with this numeric value.
    pub fn from_int(value: i32) -> Option<Self> {
        use WatcherType::*;
        [Children, Data, Any, Persistent, PersistentRecursive].into_iter().find(|kind| *kind as i32 == value)
    }
}
