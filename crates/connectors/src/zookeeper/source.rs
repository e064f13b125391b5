//! The ZooKeeper source. It has one split, read by the first subtask, whose state is the set of emitted
//! znodes.

use std::marker::PhantomData;
use std::time::Duration;

use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::source::{Assignment, Poll, Source, SourceReader, Split, SplitEnumerator};
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::data::batch::Records;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_zookeeper::Options;

use crate::zookeeper::mirror::{Change, Limits};
use crate::zookeeper::subscription::ZNodeSubscription;
use crate::zookeeper::znode::{Mode, ZNode};

const SPLIT_ID: &str = "zookeeper";

/// An unbounded source that watches a znode, its children or its subtree. It emits the current state, and
/// then each change. A [`ZNode`]'s event time is its modification time. If the znode does not exist, the
/// source waits for it.
///
/// Rapid changes may be coalesced; the latest always arrives. The emitted znodes are checkpointed, so after a
/// restore the source emits exactly the intervening changes and deletions.
///
/// ```no_run
/// use streamkeeper_connectors::zookeeper::ZooKeeperSource;
///
/// let source = ZooKeeperSource::node("127.0.0.1:2181", "/flink-demo");
/// ```
#[derive(Debug, Clone)]
pub struct ZooKeeperSource {
    pub(crate) options: Options,
    pub(crate) root: String,
    pub(crate) mode: Mode,
    pub(crate) limits: Limits,
    /// Whether the source ends after the current state, and emits only inserts.
    pub(crate) reads_once: bool,
}

impl ZooKeeperSource {
    /// Watches the znode at `path`. `quorum` has the form `host:port,host:port/chroot`.
    pub fn node(quorum: impl Into<String>, path: impl Into<String>) -> Self {
        Self::new(quorum, path, Mode::Node)
    }

    /// Watches the children of `path`, excluding `path` itself.
    pub fn children(quorum: impl Into<String>, path: impl Into<String>) -> Self {
        Self::new(quorum, path, Mode::Children)
    }

    /// Watches all descendants of `path`, excluding `path` itself.
    pub fn tree(quorum: impl Into<String>, path: impl Into<String>) -> Self {
        Self::new(quorum, path, Mode::Tree)
    }

    pub(crate) fn new(quorum: impl Into<String>, path: impl Into<String>, mode: Mode) -> Self {
        Self {
            options: Options::new(quorum),
            root: path.into(),
            mode,
            limits: Limits::default(),
            reads_once: false,
        }
    }

    /// Sets the ZooKeeper session timeout. The default is 60 s.
    pub fn session_timeout(mut self, timeout: Duration) -> Self {
        self.options.session_timeout = timeout;
        self
    }

    /// Sets the user and password for `digest` authentication.
    pub fn digest(mut self, user: impl Into<String>, password: impl Into<String>) -> Self {
        self.options.digest = Some((user.into(), password.into()));
        self
    }

    /// Sets the maximum number of znodes, above which the source fails. The default is 100,000.
    pub fn max_znodes(mut self, max_znodes: usize) -> Self {
        self.limits.max_znodes = max_znodes;
        self
    }

    /// Sets the maximum total size of the znodes, above which the source fails. The default is 256 MiB.
    pub fn max_bytes(mut self, max_bytes: usize) -> Self {
        self.limits.max_bytes = max_bytes;
        self
    }

    /// The watched path and its servers, for messages.
    pub(crate) fn location(&self) -> String {
        format!("{} at {}", self.root, self.options.quorum)
    }

    /// Creates a reader that builds its batches with `rows`.
    pub(crate) fn read<B: 'static, R: ZNodeBatchBuilder<B> + 'static>(
        &self,
        context: &OperatorContext,
        rows: R,
    ) -> Box<dyn SourceReader<B>> {
        Box::new(Reader {
            source: self.clone(),
            rows,
            context: context.without_state(),
            subscription: None,
            deadline: None,
            batch: PhantomData,
        })
    }
}

/// Converts changes into batches.
pub(crate) trait ZNodeBatchBuilder<B> {
    /// Converts changes to a batch. Returns `None` if they yield no rows.
    fn build_batch(&mut self, changes: &[Change]) -> OperatorResult<Option<B>>;
}

/// Emits changes as [`ZNode`] records.
struct TypedZNodeBatches;

impl ZNodeBatchBuilder<Records<ZNode>> for TypedZNodeBatches {
    fn build_batch(&mut self, changes: &[Change]) -> OperatorResult<Option<Records<ZNode>>> {
        let latest =
            |change: &Change| change.after.clone().or_else(|| change.before.clone().map(ZNode::into_deleted));
        let values: Vec<ZNode> = changes.iter().filter_map(latest).collect();
        let timestamps = values.iter().map(|znode| znode.mtime_ms).collect();
        Ok(Some(Records::new(values, timestamps)))
    }
}

impl Source<Records<ZNode>> for ZooKeeperSource {
    fn enumerator(&self, _: usize, restored: Option<&[u8]>) -> OperatorResult<Box<dyn SplitEnumerator>> {
        enumerator(restored)
    }

    fn reader(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<Records<ZNode>>>> {
        Ok(self.read(context, TypedZNodeBatches))
    }
}

/// Creates the enumerator of the source's single split.
pub(crate) fn enumerator(restored: Option<&[u8]>) -> OperatorResult<Box<dyn SplitEnumerator>> {
    let initial_split = Split { id: SPLIT_ID.to_owned(), payload: Vec::new(), watermark: MIN_WATERMARK };
    let split = match restored {
        None => Some(initial_split),
        Some(bytes) => postcard::from_bytes(bytes).map_err(|e| {
            OperatorError::fatal(format!("the ZooKeeper source's checkpoint is corrupt: {e}"))
        })?,
    };
    Ok(Box::new(SingleSplitEnumerator(split)))
}

struct SingleSplitEnumerator(Option<Split>);

impl SplitEnumerator for SingleSplitEnumerator {
    fn next_split(&mut self, subtask: usize) -> Assignment {
        let split = if subtask == 0 { self.0.take() } else { None };
        split.map_or(Assignment::NoMoreSplits, Assignment::Split)
    }

    fn add_splits_back(&mut self, splits: Vec<Split>) {
        self.0 = splits.into_iter().next().or(self.0.take());
    }

    fn snapshot(&self) -> OperatorResult<Vec<u8>> {
        postcard::to_vec(&self.0)
            .map_err(|e| OperatorError::fatal(format!("cannot encode the ZooKeeper source's state: {e}")))
    }
}

struct Reader<B, R> {
    source: ZooKeeperSource,
    rows: R,
    context: OperatorContext,
    /// The subscription, while the reader has the split.
    subscription: Option<ZNodeSubscription>,
    /// The processing time at which a snapshot read stops waiting for ZooKeeper.
    deadline: Option<Timestamp>,
    batch: PhantomData<fn() -> B>,
}

impl<B, R> Reader<B, R> {
    /// The poll result when no change is available.
    fn wait(&mut self, now_ms: Timestamp) -> OperatorResult<Poll<B>> {
        if !self.source.reads_once {
            return Ok(Poll::WaitUntil(Timestamp::MAX));
        }
        if self.subscription.take_if(|subscription| subscription.is_complete()).is_some() {
            return Ok(Poll::SplitEnd(SPLIT_ID.to_owned()));
        }
        let timeout = self.source.options.session_timeout;
        let timeout_ms = i64::try_from(timeout.as_millis()).unwrap_or(i64::MAX);
        match *self.deadline.get_or_insert(now_ms.saturating_add(timeout_ms)) {
            deadline if now_ms < deadline => Ok(Poll::WaitUntil(deadline)),
            _ => Err(OperatorError::recoverable(format!(
                "cannot read {} within {timeout:?} ('zookeeper.session-timeout')",
                self.source.location()
            ))),
        }
    }
}

impl<B, R: ZNodeBatchBuilder<B>> SourceReader<B> for Reader<B, R> {
    fn add_split(&mut self, split: Split) -> OperatorResult<()> {
        let emitted = if split.payload.is_empty() {
            Vec::new()
        } else {
            postcard::from_bytes(&split.payload).map_err(|e| {
                OperatorError::fatal(format!("the checkpoint of {} is corrupt: {e}", self.source.location()))
            })?
        };
        self.subscription = Some(ZNodeSubscription::start(&self.source, &self.context, emitted)?);
        Ok(())
    }

    fn poll(&mut self, now_ms: Timestamp) -> OperatorResult<Poll<B>> {
        let Some(subscription) = &mut self.subscription else { return Ok(Poll::NeedSplit) };
        let is_done = self.source.reads_once && subscription.is_complete();
        let Some(mut changes) = (if is_done { None } else { subscription.changes()? }) else {
            return self.wait(now_ms);
        };
        if self.source.reads_once {
            // A snapshot read emits no updates or deletes, even for znodes that changed across a restore.
            changes.retain(|change| change.before.is_none());
        }
        match self.rows.build_batch(&changes)? {
            Some(batch) => Ok(Poll::Batch { split: SPLIT_ID.to_owned(), batch }),
            // Poll again immediately, since more changes may be ready.
            None => Ok(Poll::WaitUntil(Timestamp::MIN)),
        }
    }

    /// Whether the initial state has not been fully emitted yet.
    fn has_unread(&self, _: &str) -> bool {
        self.subscription.as_ref().is_some_and(|subscription| !subscription.is_complete())
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        let Some(subscription) = &self.subscription else { return Ok(Vec::new()) };
        let payload = postcard::to_vec(&subscription.emitted_znodes()).map_err(|e| {
            OperatorError::fatal(format!("cannot serialize the state of {}: {e}", self.source.location()))
        })?;
        Ok(vec![Split { id: SPLIT_ID.to_owned(), payload, watermark: MIN_WATERMARK }])
    }
}
