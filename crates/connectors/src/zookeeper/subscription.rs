//! The task side of a znode subscription: turns read results into changes.
//!
//! Invariant: a change is applied to the mirror exactly when it is emitted.

use std::collections::VecDeque;
use std::time::Duration;

use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::base::notice::Notices;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_zookeeper::{SpawnedTask, State, ZooKeeper, spawn};
use tokio::sync::mpsc::error::TryRecvError;
use tokio::sync::mpsc::{Receiver, channel};

use crate::zookeeper::follow::{ZNodeReadResult, ZNodeWatcher};
use crate::zookeeper::mirror::{Change, Mirror, ZNodeRead};
use crate::zookeeper::source::ZooKeeperSource;
use crate::zookeeper::znode::ZNode;

/// Capacity of the queue of read results.
const QUEUE_CAPACITY: usize = 16;

/// Maximum number of changes emitted at once.
const MAX_BATCH_CHANGES: usize = 8192;

/// One task's subscription to a path.
pub(crate) struct ZNodeSubscription {
    source: ZooKeeperSource,
    read_results: Receiver<ZNodeReadResult>,
    _task: SpawnedTask,
    mirror: Mirror,
    /// The changes that are neither emitted nor applied to the mirror yet.
    pending: VecDeque<Change>,
    /// Whether a full read has been received.
    has_full_read: bool,
}

impl ZNodeSubscription {
    /// Starts watching `source`. `restored` has the znodes that were emitted before a restore.
    pub(crate) fn start(
        source: &ZooKeeperSource,
        context: &OperatorContext,
        restored: Vec<ZNode>,
    ) -> OperatorResult<Self> {
        super::require_quorum(&source.options)?;
        let (sender, read_results) = channel(QUEUE_CAPACITY);
        let watcher = ZNodeWatcher {
            zookeeper: ZooKeeper::open(source.options.clone()).map_err(OperatorError::fatal)?,
            root: source.root.clone(),
            mode: source.mode,
            limits: source.limits,
            reads_once: source.reads_once,
            read_results: sender,
            waker: context.waker.clone(),
            notices: Notices::current(),
        };

        // The client ends a connection whose server does not respond to its pings.
        let status = watcher.zookeeper.watch_status();
        context.metrics.probe_source_with("there is no connection to ZooKeeper", move || {
            let is_open = status.has_changed().is_ok();
            let is_connecting = matches!(status.borrow().state, State::Suspended | State::Lost);
            if is_open && is_connecting { Duration::MAX } else { Duration::ZERO }
        });

        let task = spawn(watcher.run()).map_err(OperatorError::recoverable)?;
        Ok(Self {
            source: source.clone(),
            read_results,
            _task: task,
            mirror: Mirror::new(restored),
            pending: VecDeque::new(),
            has_full_read: false,
        })
    }

    /// The next changes, or `None` if none are ready.
    pub(crate) fn changes(&mut self) -> OperatorResult<Option<Vec<Change>>> {
        while self.pending.is_empty() {
            match self.read_results.try_recv() {
                Ok(Ok(read_result)) => {
                    self.has_full_read |= matches!(read_result, ZNodeRead::AllZNodes(_));
                    self.pending = self.mirror.diff(read_result).into();
                }
                Ok(Err(error)) => return Err(read_error(&self.source.location(), &error)),
                // The watcher wakes the task's thread when it sends the next read result.
                Err(TryRecvError::Empty) => return Ok(None),
                Err(TryRecvError::Disconnected) => {
                    let location = self.source.location();
                    return Err(OperatorError::recoverable(format!("the watcher of {location} has stopped")));
                }
            }
        }

        let changes: Vec<Change> = self.pending.drain(..self.pending.len().min(MAX_BATCH_CHANGES)).collect();
        changes.iter().for_each(|change| self.mirror.apply(change));
        if let Some(exceeded_limit) = self.mirror.exceeded_limit(&self.source.limits) {
            let location = self.source.location();
            return Err(OperatorError::fatal(format!(
                "{location}: {exceeded_limit}; watch fewer znodes, or raise the limit"
            )));
        }
        Ok(Some(changes))
    }

    /// Whether [`ZNodeSubscription::changes`] has a read to process or an error to report.
    pub(crate) fn has_changes(&self) -> bool {
        !self.pending.is_empty() || !self.read_results.is_empty() || self.read_results.is_closed()
    }

    /// Whether a full snapshot of the watched znodes has been emitted.
    pub(crate) fn is_complete(&self) -> bool {
        self.has_full_read && self.pending.is_empty()
    }

    /// The emitted znodes, for a checkpoint.
    pub(crate) fn emitted_znodes(&self) -> Vec<&ZNode> {
        self.mirror.znodes()
    }
}

fn read_error(location: &str, error: &streamkeeper_zookeeper::Error) -> OperatorError {
    let message = format!("cannot watch {location}: {error}");
    if error.is_transient() { OperatorError::recoverable(message) } else { OperatorError::fatal(message) }
}
