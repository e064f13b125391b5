//! Tracks which connections watch which znodes.
//!
//! A connection's watches on a path are one bit set, so a change notifies it at most once. One-shot watches
//! are cleared when they fire. ZooKeeper's two tables (data and child watches) are two bits here. As in
//! ZooKeeper, `mntr` and `wchs` count the data watches.
//!
//! Invariant: every change updates the totals, so monitoring never visits the watches.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use streamkeeper_zk_client::proto::{EventType, WatcherType};

/// The server's id for a client connection.
pub type ConnectionId = u64;

/// The bit of a one-shot watch on a znode's data, creation or deletion (`getData`, `exists`).
pub(crate) const DATA: u8 = 1;
/// The bit of a one-shot watch on a znode's children or deletion (`getChildren`).
pub(crate) const CHILD: u8 = 1 << 1;
/// The bit of a persistent watch on all data and child events of a znode.
pub(crate) const PERSISTENT: u8 = 1 << 2;
/// The bit of a persistent watch on creations, data changes and deletions in a znode's subtree.
pub(crate) const RECURSIVE: u8 = 1 << 3;

/// The watch kinds that data events trigger, and that reports count as data watches.
const DATA_WATCH_KINDS: u8 = DATA | PERSISTENT | RECURSIVE;

/// All watches of a server.
#[derive(Debug, Default)]
pub struct Watches {
    by_path: HashMap<Arc<str>, PathWatches>,
    by_connection: HashMap<ConnectionId, ConnectionWatches>,
    totals: Totals,
}

/// The watches on one path.
#[derive(Debug, Default)]
struct PathWatches {
    /// The watch kinds of each connection. They are never zero.
    watchers: HashMap<ConnectionId, u8>,
    data_watches: usize,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Totals {
    data_watches: usize,
    child_watches: usize,
    recursive_watches: usize,
    paths_with_data_watches: usize,
    connections_with_data_watches: usize,
}

/// A change of one connection's watch kinds on one path.
#[derive(Clone, Copy)]
struct KindChange {
    old: u8,
    new: u8,
}

impl KindChange {
    /// Updates a count of the watches that have any of `kinds`.
    fn count(self, kinds: u8, count: &mut usize) {
        *count += usize::from(self.new & kinds != 0);
        *count -= usize::from(self.old & kinds != 0);
    }

    /// Updates the data watches of a path or a connection, and the count of those that have any.
    fn count_for_owner(self, data_watches: &mut usize, owners: &mut usize) {
        *owners -= usize::from(*data_watches > 0);
        self.count(DATA_WATCH_KINDS, data_watches);
        *owners += usize::from(*data_watches > 0);
    }
}

impl Totals {
    /// Records a change, also in the data watches of its path and its connection.
    fn record(&mut self, change: KindChange, of_path: &mut usize, of_connection: &mut usize) {
        change.count(DATA_WATCH_KINDS, &mut self.data_watches);
        change.count(CHILD | PERSISTENT, &mut self.child_watches);
        change.count(RECURSIVE, &mut self.recursive_watches);
        change.count_for_owner(of_path, &mut self.paths_with_data_watches);
        change.count_for_owner(of_connection, &mut self.connections_with_data_watches);
    }
}

/// The watched paths of one connection.
#[derive(Debug, Default)]
struct ConnectionWatches {
    paths: HashSet<Arc<str>>,
    /// The estimated memory use of these watches, see [`cost_bytes`].
    memory_bytes: usize,
    data_watches: usize,
}

/// The estimated memory use of a watch on this path, in both indexes.
fn cost_bytes(path: &str) -> usize {
    path.len() + 128
}

/// The totals of the data watches, as `wchs` prints them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WatchesSummary {
    /// The number of connections with a data watch.
    pub connections: usize,
    /// The number of paths with a data watch.
    pub paths: usize,
    /// The number of (connection, path) pairs with a data watch.
    pub watches: usize,
}

impl Watches {
    /// Adds watches of the kinds `bits`.
    pub fn add(&mut self, path: &str, connection: ConnectionId, bits: u8) {
        self.add_within(path, connection, bits, usize::MAX);
    }

    /// Adds watches of the kinds `bits`. Returns false instead if the connection's watches would exceed
    /// `limit_bytes`.
    pub(crate) fn add_within(
        &mut self,
        path: &str,
        connection: ConnectionId,
        bits: u8,
        limit_bytes: usize,
    ) -> bool {
        let existing = self.by_connection.get(&connection);
        if existing
            .is_some_and(|existing| existing.memory_bytes.saturating_add(cost_bytes(path)) > limit_bytes)
            && !existing.is_some_and(|existing| existing.paths.contains(path))
        {
            return false;
        }

        let path = match self.by_path.get_key_value(path) {
            Some((path, _)) => path.clone(),
            None => path.into(),
        };

        let on_path = self.by_path.entry(path.clone()).or_default();
        let watched = self.by_connection.entry(connection).or_default();
        let watch_bits = on_path.watchers.entry(connection).or_default();
        let change = KindChange { old: *watch_bits, new: *watch_bits | bits };
        *watch_bits = change.new;
        self.totals.record(change, &mut on_path.data_watches, &mut watched.data_watches);

        let bytes = cost_bytes(&path);
        if watched.paths.insert(path) {
            watched.memory_bytes += bytes;
        }
        true
    }

    /// Whether the connection has a watch of this kind on this path.
    pub fn contains(&self, path: &str, connection: ConnectionId, kind: WatcherType) -> bool {
        let bits = self.by_path.get(path).and_then(|on_path| on_path.watchers.get(&connection));
        bits.is_some_and(|bits| bits & bits_of(kind) != 0)
    }

    /// Removes the connection's watches of this kind on this path. Returns whether there were any.
    pub fn remove(&mut self, path: &str, connection: ConnectionId, kind: WatcherType) -> bool {
        self.clear(path, connection, bits_of(kind))
    }

    /// Removes all watches of a connection.
    pub(crate) fn remove_connection(&mut self, connection: ConnectionId) {
        let Some(mut watched) = self.by_connection.remove(&connection) else { return };
        for path in watched.paths {
            let Some(on_path) = self.by_path.get_mut(&path) else { continue };
            let change = KindChange { old: on_path.watchers.remove(&connection).unwrap_or(0), new: 0 };
            self.totals.record(change, &mut on_path.data_watches, &mut watched.data_watches);
            if on_path.watchers.is_empty() {
                self.by_path.remove(&path);
            }
        }
    }

    /// Returns the connections to notify of a change, each once, and removes the one-shot watches that fired.
    pub fn trigger(&mut self, event: EventType, path: &str) -> Vec<ConnectionId> {
        let mut notified = Vec::new();
        let (one_shot, matching) = match event {
            EventType::NodeCreated | EventType::NodeDataChanged => (DATA, DATA_WATCH_KINDS),
            EventType::NodeDeleted => (DATA | CHILD, DATA_WATCH_KINDS | CHILD),
            EventType::NodeChildrenChanged => (CHILD, CHILD | PERSISTENT),
        };
        if let Some(PathWatches { watchers, data_watches }) = self.by_path.get_mut(path) {
            watchers.retain(|connection, bits| {
                if *bits & matching == 0 {
                    return true;
                }
                notified.push(*connection);
                let old = *bits;
                *bits &= !one_shot;
                let change = KindChange { old, new: *bits };
                record_removal(
                    &mut self.by_connection,
                    &mut self.totals,
                    *connection,
                    path,
                    data_watches,
                    change,
                );
                *bits != 0
            });
            if watchers.is_empty() {
                self.by_path.remove(path);
            }
        }
        if self.totals.recursive_watches > 0 && event != EventType::NodeChildrenChanged {
            let direct_count = notified.len();
            for parent in ancestors(path) {
                for (connection, bits) in
                    self.by_path.get(parent).into_iter().flat_map(|on_path| &on_path.watchers)
                {
                    if bits & RECURSIVE != 0 {
                        notified.push(*connection);
                    }
                }
            }
            if notified.len() > direct_count {
                notified.sort_unstable();
                notified.dedup();
            }
        }
        notified
    }

    /// The totals of the data watches.
    pub(crate) fn summary(&self) -> WatchesSummary {
        WatchesSummary {
            connections: self.totals.connections_with_data_watches,
            paths: self.totals.paths_with_data_watches,
            watches: self.totals.data_watches,
        }
    }

    /// The paths with data watches, and their connections, sorted.
    pub(crate) fn data_watchers(&self) -> Vec<(&str, Vec<ConnectionId>)> {
        let mut all: Vec<_> = self
            .by_path
            .iter()
            .filter_map(|(path, PathWatches { watchers, .. })| {
                let mut connections: Vec<_> = watchers
                    .iter()
                    .filter(|(_, bits)| *bits & DATA_WATCH_KINDS != 0)
                    .map(|(id, _)| *id)
                    .collect();
                connections.sort_unstable();
                (!connections.is_empty()).then_some((&**path, connections))
            })
            .collect();
        all.sort_unstable();
        all
    }

    /// The number of data and child watches.
    pub fn len(&self) -> usize {
        self.totals.data_watches + self.totals.child_watches
    }

    /// Whether there are no watches.
    pub fn is_empty(&self) -> bool {
        self.by_path.is_empty()
    }

    fn clear(&mut self, path: &str, connection: ConnectionId, bits: u8) -> bool {
        let Some(PathWatches { watchers, data_watches }) = self.by_path.get_mut(path) else { return false };
        let Some(existing) = watchers.get_mut(&connection) else { return false };
        let change = KindChange { old: *existing, new: *existing & !bits };
        *existing = change.new;
        record_removal(&mut self.by_connection, &mut self.totals, connection, path, data_watches, change);

        if change.new == 0 {
            watchers.remove(&connection);
            if watchers.is_empty() {
                self.by_path.remove(path);
            }
        }
        change.new != change.old
    }
}

/// Updates the totals and the connection's index after some of its watches on a path were removed.
fn record_removal(
    by_connection: &mut HashMap<ConnectionId, ConnectionWatches>,
    totals: &mut Totals,
    connection: ConnectionId,
    path: &str,
    path_data_watches: &mut usize,
    change: KindChange,
) {
    if change.new == change.old {
        return;
    }
    let Some(watched) = by_connection.get_mut(&connection) else { return };
    totals.record(change, path_data_watches, &mut watched.data_watches);

    if change.new == 0 && watched.paths.remove(path) {
        watched.memory_bytes -= cost_bytes(path);
    }
    if watched.paths.is_empty() {
        by_connection.remove(&connection);
    }
}

fn bits_of(kind: WatcherType) -> u8 {
    match kind {
        WatcherType::Children => CHILD,
        WatcherType::Data => DATA,
        WatcherType::Any => DATA | CHILD | PERSISTENT | RECURSIVE,
        WatcherType::Persistent => PERSISTENT,
        WatcherType::PersistentRecursive => RECURSIVE,
    }
}

/// The proper ancestors of a path, innermost first, up to `/`.
fn ancestors(path: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(Some(path), |path| match path.rsplit_once('/') {
        Some((_, "")) | None => None,
        Some(("", _)) => Some("/"),
        Some((parent, _)) => Some(parent),
    })
    .skip(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_shot_watches_fire_once_and_persistent_ones_stay() {
        let mut watches = Watches::default();
        watches.add("/a", 1, DATA | CHILD);
        watches.add("/a", 2, PERSISTENT);
        let mut notified = watches.trigger(EventType::NodeDataChanged, "/a");
        notified.sort_unstable();
        assert_eq!(notified, [1, 2]);
        assert_eq!(watches.trigger(EventType::NodeDataChanged, "/a"), [2]);
        assert!(watches.contains("/a", 1, WatcherType::Children));
        let mut notified = watches.trigger(EventType::NodeDeleted, "/a");
        notified.sort_unstable();
        assert_eq!(notified, [1, 2]);
        assert_eq!(watches.trigger(EventType::NodeChildrenChanged, "/a"), [2]);
        assert!(!watches.contains("/a", 1, WatcherType::Any));
    }

    #[test]
    fn recursive_watches_see_the_subtree_but_no_children_events() {
        let mut watches = Watches::default();
        watches.add("/", 1, RECURSIVE);
        watches.add("/a", 1, RECURSIVE | DATA);
        assert_eq!(watches.trigger(EventType::NodeCreated, "/a/b/c"), [1]);
        assert_eq!(watches.trigger(EventType::NodeChildrenChanged, "/a"), [0; 0]);
        assert_eq!(watches.trigger(EventType::NodeCreated, "/ab"), [1]);
        assert!(watches.remove("/", 1, WatcherType::PersistentRecursive));
        assert!(!watches.remove("/", 1, WatcherType::PersistentRecursive));
        assert_eq!(watches.trigger(EventType::NodeCreated, "/ab"), [0; 0]);
        watches.remove_connection(1);
        assert!(
            watches.is_empty() && watches.totals == Totals::default() && watches.by_connection.is_empty()
        );
    }

    #[test]
    fn totals_equal_a_recount_after_any_changes() {
        use EventType::{NodeChildrenChanged, NodeCreated, NodeDeleted};
        use WatcherType::{Any, Children, Data, Persistent, PersistentRecursive};

        let mut watches = Watches::default();
        let mut state = 1_u64;
        let mut draw = |bound: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 33) as usize % bound
        };
        for _ in 0..5_000 {
            let path = ["/", "/a", "/a/b"][draw(3)];
            let connection = draw(3) as u64;
            match draw(8) {
                0 => watches.remove_connection(connection),
                1 | 2 => {
                    _ = watches.remove(
                        path,
                        connection,
                        [Any, Children, Data, Persistent, PersistentRecursive][draw(5)],
                    )
                }
                3 | 4 => _ = watches.trigger([NodeChildrenChanged, NodeCreated, NodeDeleted][draw(3)], path),
                _ => watches.add(path, connection, 1 << draw(4)),
            }

            let all_kinds = || watches.by_path.values().flat_map(|on_path| on_path.watchers.values());
            let count = |kinds: u8| all_kinds().filter(|bits| *bits & kinds != 0).count();
            let listed = watches.data_watchers();
            let connections: HashSet<_> = listed.iter().flat_map(|(_, connections)| connections).collect();
            let recount = Totals {
                data_watches: count(DATA_WATCH_KINDS),
                child_watches: count(CHILD | PERSISTENT),
                recursive_watches: count(RECURSIVE),
                paths_with_data_watches: listed.len(),
                connections_with_data_watches: connections.len(),
            };
            assert_eq!(watches.totals, recount);
        }
    }

    #[test]
    fn ancestors_are_listed_up_to_the_root() {
        assert_eq!(ancestors("/a/b").collect::<Vec<_>>(), ["/a", "/"]);
        assert_eq!(ancestors("/a").collect::<Vec<_>>(), ["/"]);
        assert_eq!(ancestors("/").count(), 0);
    }
}
