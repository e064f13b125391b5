//! Test fixtures: a server, a client that writes to it, and a manually driven reader.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use streamkeeper_connectors::zookeeper::ZNode;
use streamkeeper_dataflow::OperatorError;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::source::{Assignment, Poll, Source, SourceReader, Split};
use streamkeeper_dataflow::data::batch::Records;
use streamkeeper_keeper::server::{Keeper, ServerOptions, StorageOptions};
use streamkeeper_zookeeper::{CreateMode, Options, ZooKeeper, block_on};

use crate::harness::context;

pub(super) fn start_server(address: Option<SocketAddr>, directory: Option<&Path>) -> Keeper {
    let mut options = ServerOptions::default();
    options.client_addresses = address.map_or(options.client_addresses, |address| vec![address]);
    options.core.tick_ms = 200;
    options.core.min_session_timeout_ms = 400;
    options.storage = directory.map(StorageOptions::new);
    Keeper::start(options).unwrap()
}

pub(super) fn quorum(keeper: &Keeper) -> String {
    keeper.client_address().unwrap().to_string()
}

/// A separate client that modifies znodes.
pub(super) struct ExternalClient(pub(super) ZooKeeper);

impl ExternalClient {
    pub(super) fn connect(keeper: &Keeper) -> Self {
        let session_timeout = Duration::from_secs(20);
        let options = Options {
            session_timeout,
            operation_timeout: Duration::from_secs(30),
            ..Options::new(quorum(keeper))
        };
        Self(block_on(ZooKeeper::connect(options)).unwrap())
    }

    pub(super) fn create(&self, path: &str, data: &str) {
        block_on(self.0.create(path, data, CreateMode::Persistent)).unwrap();
    }

    pub(super) fn set(&self, path: &str, data: &str) {
        block_on(self.0.set(path, data, None)).unwrap();
    }

    pub(super) fn delete(&self, path: &str) {
        block_on(self.0.delete(path, None)).unwrap();
    }

    /// The znode's data, or `None` if the znode does not exist.
    pub(super) fn get(&self, path: &str) -> Option<String> {
        let read = block_on(self.0.get_many(vec![path.to_owned()])).unwrap().remove(0);
        read.map(|(data, _)| String::from_utf8(data).unwrap())
    }
}

/// Drives the reader of a source's only split.
pub(super) struct ReaderDriver<B> {
    reader: Box<dyn SourceReader<B>>,
    context: OperatorContext,
}

impl<B> ReaderDriver<B> {
    /// Starts a reader, from a checkpoint if `restored` is set.
    pub(super) fn start(source: &dyn Source<B>, restored: Option<Vec<Split>>) -> Self {
        let context = context(0, 1);
        let mut enumerator = source.enumerator(1, None).unwrap();
        let mut reader = source.reader(&context).unwrap();
        let first = enumerator.next_split(0);
        let split = match (restored, first) {
            (Some(mut splits), _) => splits.remove(0),
            (None, Assignment::Split(split)) => split,
            (None, Assignment::NoMoreSplits) => panic!("expected a split"),
        };
        reader.add_split(split).unwrap();
        Self { reader, context }
    }

    /// Returns the next batch or the error. Blocks as a task does.
    pub(super) fn next(&mut self) -> Result<B, OperatorError> {
        loop {
            match self.reader.poll(0)? {
                Poll::Batch { batch, .. } => return Ok(batch),
                Poll::WaitUntil(i64::MAX) => self.context.waker.wait(None),
                Poll::WaitUntil(_) => {}
                other => panic!(
                    "the unbounded source stopped (needs a split: {})",
                    matches!(other, Poll::NeedSplit)
                ),
            }
        }
    }

    pub(super) fn checkpoint(&mut self) -> Vec<Split> {
        self.reader.snapshot().unwrap()
    }
}

impl ReaderDriver<Records<ZNode>> {
    /// Collects changes up to and including `last`, formatted as `path=text` or `-path`.
    pub(super) fn read_until(&mut self, last: &str) -> Vec<String> {
        let mut all = Vec::new();
        while all.last().is_none_or(|seen| seen != last) {
            let records = self.next().unwrap();
            let describe = |znode: &ZNode| match znode.is_deleted() {
                true => format!("-{}", znode.path),
                false => format!("{}={}", znode.path, znode.text()),
            };
            all.extend(records.values.iter().map(describe));
        }
        all
    }
}
