//! Watches and reads znodes on the ZooKeeper I/O thread, and sends the results to the task.
//!
//! Invariant: anything read before its watch was set, or before a reconnect, is read again. So the latest
//! state is always delivered, and the queue can be short: while it is full, watch events are coalesced into
//! one read.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use streamkeeper_dataflow::base::notice::Notices;
use streamkeeper_dataflow::transport::channel::Signal;
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_zookeeper::{Error, EventType, Watch, WatchEvent, WatchMode, ZooKeeper};
use tokio::sync::mpsc::Sender;

use crate::zookeeper::mirror::{Limits, ZNodeRead};
use crate::zookeeper::znode::{Mode, ZNode, join};

/// The number of znodes requested concurrently.
const MAX_CONCURRENT_READS: usize = 256;

/// If more znodes than this have changed, all watched znodes are read again.
const MAX_DIRTY_PATHS: usize = 10_000;

/// The delay before retrying after an error response.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// A read result that the watcher sends to the task. No message follows an error.
pub(crate) type ZNodeReadResult = Result<ZNodeRead, Error>;

/// Watches a path until the task disconnects or a permanent error occurs.
pub(crate) struct ZNodeWatcher {
    pub(crate) zookeeper: ZooKeeper,
    pub(crate) root: String,
    pub(crate) mode: Mode,
    pub(crate) limits: Limits,
    pub(crate) reads_once: bool,
    pub(crate) read_results: Sender<ZNodeReadResult>,
    pub(crate) waker: Arc<Signal>,
    pub(crate) notices: Notices,
}

/// The znodes that must be read again.
#[derive(Debug, Default)]
struct DirtyZNodes {
    needs_full_read: bool,
    paths: BTreeSet<String>,
}

impl DirtyZNodes {
    fn add_event(&mut self, event: WatchEvent, mode: Mode, root: &str) {
        match event {
            WatchEvent::Watching => self.needs_full_read = true,
            // A child list change does not alter the znode itself, and the children have their own events.
            WatchEvent::Changed { event: EventType::NodeChildrenChanged, .. } => {}
            WatchEvent::Changed { path, .. } if mode.covers(root, &path) => {
                self.paths.insert(path);
            }
            WatchEvent::Changed { .. } => {}
        }
        if self.needs_full_read || self.paths.len() > MAX_DIRTY_PATHS {
            self.needs_full_read = true;
            self.paths.clear();
        }
    }
}

impl ZNodeWatcher {
    pub(crate) async fn run(self) {
        let mode = if self.mode == Mode::Node { WatchMode::Node } else { WatchMode::Recursive };
        let watched = match self.zookeeper.watch(&self.root, mode) {
            Ok(watch) => self.follow(watch).await,
            Err(error) => Err(error),
        };
        if let Err(error) = watched {
            let _ = self.read_results.send(Err(error)).await;
        }
        self.waker.notify();
    }

    async fn follow(&self, mut watch: Watch) -> Result<(), Error> {
        let mut dirty = DirtyZNodes::default();
        loop {
            if !dirty.needs_full_read && dirty.paths.is_empty() {
                let Some(event) = watch.next().await else { return Err(Error::Closed) };
                dirty.add_event(event?, self.mode, &self.root);
            }
            while let Some(event) = watch.try_next() {
                dirty.add_event(event?, self.mode, &self.root);
            }
            match self.read(&dirty).await {
                Ok(read_results) => {
                    dirty = DirtyZNodes::default();
                    for read_result in read_results {
                        if self.read_results.send(Ok(read_result)).await.is_err() {
                            return Ok(());
                        }
                        self.waker.notify();
                    }
                }
                Err(error) if error.is_transient() => tokio::time::sleep(RETRY_DELAY).await,
                Err(error) => return Err(error),
            }
        }
    }

    async fn read(&self, dirty: &DirtyZNodes) -> Result<Vec<ZNodeRead>, Error> {
        if dirty.needs_full_read {
            // Sync first, because after a reconnect the new server may lag behind the previous one.
            self.zookeeper.sync(&self.root).await?;
            let paths = self.list_paths().await?;
            let znodes = self.read_znodes(paths).await?;
            let znodes: Vec<ZNode> = znodes.into_iter().filter_map(|(_, znode)| znode).collect();
            if znodes.is_empty() {
                self.warn_if_root_is_missing().await?;
            }
            return Ok(vec![ZNodeRead::AllZNodes(znodes)]);
        }
        let mut znodes = self.read_znodes(dirty.paths.iter().cloned().collect()).await?;
        // Sort in write order. Deletions have no zxid.
        znodes.sort_by_key(|(_, znode)| znode.as_ref().map(|znode| znode.mzxid));
        Ok(znodes.into_iter().map(|(path, znode)| ZNodeRead::SingleZNode(path, znode)).collect())
    }

    /// Warns if the root znode does not exist. Otherwise a misspelled path would cause a silent, endless
    /// wait.
    async fn warn_if_root_is_missing(&self) -> Result<(), Error> {
        if self.zookeeper.exists(&self.root).await?.is_some() {
            return Ok(());
        }
        let quorum = &self.zookeeper.options().quorum;
        let missing = match self.zookeeper.exists("/").await? {
            Some(_) => format!("there is no znode {} at {quorum}", self.root),
            // The root `/` can be missing only with a chroot.
            None => format!(
                "there is no znode {}, the chroot of {quorum}",
                &quorum[quorum.find('/').unwrap_or(0)..]
            ),
        };
        if self.reads_once {
            self.notices.warn(WarningKind::NoEffect, format!("{missing}: the table is empty"));
        } else {
            self.notices
                .warn(WarningKind::Retry, format!("{missing}: its rows are emitted once it is created"));
        }
        Ok(())
    }

    /// Lists all paths that are currently watched.
    async fn list_paths(&self) -> Result<Vec<String>, Error> {
        if self.mode == Mode::Node {
            return Ok(vec![self.root.clone()]);
        }
        let mut paths = Vec::new();
        let mut level = vec![self.root.clone()];
        while !level.is_empty() && paths.len() <= self.limits.max_znodes {
            let mut next_level = Vec::new();
            for parents in level.chunks(MAX_CONCURRENT_READS) {
                let children = self.zookeeper.children_many(parents.to_vec()).await?;
                for (parent, children) in parents.iter().zip(children) {
                    next_level.extend(children.into_iter().flatten().map(|child| join(parent, &child)));
                }
            }
            paths.extend(next_level.iter().cloned());
            level = if self.mode == Mode::Tree { next_level } else { Vec::new() };
        }
        Ok(paths)
    }

    async fn read_znodes(&self, paths: Vec<String>) -> Result<Vec<(String, Option<ZNode>)>, Error> {
        let mut znodes = Vec::with_capacity(paths.len());
        let mut bytes = 0;
        for paths in paths.chunks(MAX_CONCURRENT_READS) {
            let read = self.zookeeper.get_many(paths.to_vec()).await?;
            for (path, read) in paths.iter().zip(read) {
                let znode = read.map(|(data, stat)| ZNode::new(path.clone(), data, &stat));
                bytes += znode.as_ref().map_or(0, ZNode::num_bytes);
                znodes.push((path.clone(), znode));
            }
            // Stop once the limit is exceeded, because the task will fail anyway.
            if bytes > self.limits.max_bytes {
                break;
            }
        }
        Ok(znodes)
    }
}
