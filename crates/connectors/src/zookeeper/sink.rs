//! The ZooKeeper sink, which maintains one znode per key. Changes are written only after their checkpoint is
//! durable.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow::array::{Array, AsArray, RecordBatch};
use arrow::datatypes::{DataType as ArrowType, Int8Type};
use parking_lot::Mutex;
use streamkeeper_connector_api::bad_rows::{RowScreen, encode_rows};
use streamkeeper_connector_api::contents::TableContents;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::sink::{Committable, Committer, Sink, SinkWriter};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::codec::{Encoder, shorten};
use streamkeeper_formats::format::Format;
use streamkeeper_types::schema::Field;
use streamkeeper_zookeeper::{Error, Multi, Options, ZooKeeper, block_on};

use crate::zookeeper::commit::{
    Chunk, OnConflict, WrittenVersions, bump_fence_epoch, commit, read_fence, to_operator_error,
};
use crate::zookeeper::contents::TableZnodes;
use crate::zookeeper::znode::{Mode, join, relative_path};

/// Maximum number of changes per request.
const MAX_OPERATIONS: usize = 500;

/// The bytes of each request that are reserved for the fence update and protocol overhead.
const REQUEST_MARGIN_BYTES: usize = 4096;

/// Maximum number of znodes that one checkpoint may change, per subtask. [`MAX_CHANGED_BYTES`] limits their
/// total size.
const MAX_CHANGES: usize = 1_000_000;
const MAX_CHANGED_BYTES: usize = 256 << 20;

pub(crate) struct SinkOptions {
    pub(crate) session: Options,
    pub(crate) root: String,
    pub(crate) mode: Mode,
    pub(crate) format: Format,
    /// The columns that the format encodes. `value_columns` has their indices in a batch.
    pub(crate) values: Vec<Field>,
    pub(crate) value_columns: Vec<usize>,
    /// The column with the znode's name. `None` writes the single znode at `root`.
    pub(crate) key_column: Option<usize>,
    /// The row-kind column, or `None` for insert-only input.
    pub(crate) changelog: Option<usize>,
    pub(crate) uid: String,
    pub(crate) screen: RowScreen,
    pub(crate) max_document_bytes: usize,
    pub(crate) on_conflict: OnConflict,
    /// The parent path of the fence znodes.
    pub(crate) fence: String,
    /// Whether the first commit after a start without a checkpoint deletes the znodes that it does not write.
    pub(crate) is_resnapshot: bool,
}

impl SinkOptions {
    fn znodes(&self) -> TableZnodes<'_> {
        TableZnodes { root: &self.root, mode: self.mode, fence: &self.fence }
    }

    /// The bytes of a request that changes can use.
    fn max_chunk_bytes(&self) -> usize {
        self.session.max_request_bytes - REQUEST_MARGIN_BYTES
    }

    /// The size of a change in a request, where its path starts with the chroot.
    fn operation_bytes(&self, path: &str, document_bytes: usize) -> usize {
        self.chroot().len() + Multi::operation_bytes(path, document_bytes)
    }

    fn chroot(&self) -> &str {
        let quorum = &self.session.quorum;
        quorum.find('/').map_or("", |at| &quorum[at..])
    }

    /// Whether a znode belongs to the fences or to the server.
    fn is_reserved(&self, path: &str) -> bool {
        let is_within = |root: &str| path == root || relative_path(root, path).is_some();
        is_within(&self.fence) || (is_within("/zookeeper") && self.chroot().is_empty())
    }
}

pub(crate) struct ZooKeeperSink {
    shared: Arc<Shared>,
}

/// The state shared by the writers and the committer, including one session.
struct Shared {
    options: SinkOptions,
    session: Mutex<Option<ZooKeeper>>,
    written_versions: Mutex<WrittenVersions>,
}

impl Shared {
    fn zookeeper(&self) -> OperatorResult<ZooKeeper> {
        let mut session = self.session.lock();
        match &*session {
            Some(zookeeper) => Ok(zookeeper.clone()),
            None => {
                super::require_quorum(&self.options.session)?;
                let zookeeper = ZooKeeper::open(self.options.session.clone()).map_err(to_operator_error)?;
                Ok(session.insert(zookeeper).clone())
            }
        }
    }

    fn fence_parent_path(&self, chain_id: &str) -> String {
        format!("{}/{chain_id}", self.options.fence)
    }
}

impl ZooKeeperSink {
    pub(crate) fn new(options: SinkOptions) -> Self {
        Self {
            shared: Arc::new(Shared {
                options,
                session: Mutex::default(),
                written_versions: Mutex::default(),
            }),
        }
    }
}

impl TableContents for ZooKeeperSink {
    fn has_rows(&self) -> OperatorResult<bool> {
        let SinkOptions { root, mode, .. } = &self.shared.options;
        let zookeeper = self.shared.zookeeper()?;
        let stat = block_on(zookeeper.exists(root)).map_err(to_operator_error)?;
        Ok(stat.is_some_and(|stat| *mode == Mode::Node || stat.num_children > 0))
    }

    fn truncate(&self) -> OperatorResult<()> {
        let zookeeper = self.shared.zookeeper()?;
        block_on(self.shared.options.znodes().delete(&zookeeper))
    }
}

impl Sink<RecordBatch> for ZooKeeperSink {
    fn writer(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SinkWriter<RecordBatch>>> {
        let options = &self.shared.options;
        let zookeeper = self.shared.zookeeper()?;
        let fence = format!(
            "{}/{}-{}",
            self.shared.fence_parent_path(&context.lineage),
            options.uid,
            context.subtask
        );
        let (state, _) = block_on(read_fence(&zookeeper, &fence))?;
        let encoder = match &options.format {
            Format::Raw(_) => None,
            format => Some(format.encoder(&options.values)),
        };
        Ok(Box::new(Writer {
            shared: self.shared.clone(),
            screen: options.screen.reporting_to(context.bad_rows()),
            encoder,
            fence,
            epoch: state.epoch,
            changes: BTreeMap::new(),
            changed_bytes: 0,
            replaces_znodes: options.is_resnapshot && context.is_fresh_start(),
        }))
    }

    fn committer(&self) -> Option<Arc<dyn Committer>> {
        Some(Arc::new(ZooKeeperCommitter { shared: self.shared.clone() }))
    }
}

struct Writer {
    shared: Arc<Shared>,
    /// The encoder, or `None` for the `raw` format, whose single column is written as it is.
    encoder: Option<Box<dyn Encoder>>,
    screen: RowScreen,
    fence: String,
    epoch: u64,
    /// The latest change of each znode since the last checkpoint.
    changes: BTreeMap<String, Option<Vec<u8>>>,
    changed_bytes: usize,
    /// Whether the next checkpoint's changes replace all znodes of the table.
    replaces_znodes: bool,
}

impl Writer {
    /// Deletes the table's znodes that have no pending document. An ancestor of a pending document is emptied
    /// instead.
    fn delete_other_znodes(&mut self) -> OperatorResult<()> {
        let zookeeper = self.shared.zookeeper()?;
        // Visit children first, so that the ancestors of an emptied znode are retained too.
        for path in block_on(self.shared.options.znodes().list(&zookeeper))?.into_iter().rev() {
            if matches!(self.changes.get(&path), Some(Some(_))) {
                continue;
            }
            // This range holds exactly the descendants, because `0` follows `/` in ASCII.
            let mut descendants = self.changes.range(format!("{path}/")..format!("{path}0"));
            let is_ancestor = descendants.any(|(_, document)| document.is_some());
            self.buffer_change(path, is_ancestor.then(Vec::new))?;
        }
        Ok(())
    }

    /// Encodes each row of a batch as a document.
    fn encode_documents(&mut self, batch: &RecordBatch) -> OperatorResult<Vec<Vec<u8>>> {
        let columns = &self.shared.options.value_columns;
        let Some(encoder) = &mut self.encoder else {
            let array = batch.column(columns[0]);
            let value = |row: usize| match array.data_type() {
                _ if array.is_null(row) => Ok(Vec::new()),
                ArrowType::Utf8 => Ok(array.as_string::<i32>().value(row).as_bytes().to_vec()),
                ArrowType::Binary => Ok(array.as_binary::<i32>().value(row).to_vec()),
                other => Err(OperatorError::fatal(format!("raw: a column of type {other} is not supported"))),
            };
            return (0..batch.num_rows()).map(value).collect();
        };
        // The encoder writes one line per row, because an encoded JSON document contains no newline.
        let mut lines = Vec::new();
        encode_rows(&mut **encoder, &batch.project(columns)?, &mut lines, &mut Vec::new())?;
        Ok(lines.split_inclusive(|byte| *byte == b'\n').map(|line| line[..line.len() - 1].to_vec()).collect())
    }

    fn znode_path(&self, batch: &RecordBatch, row: usize) -> OperatorResult<String> {
        let options = &self.shared.options;
        let Some(column) = options.key_column else { return Ok(options.root.clone()) };
        let names = batch.column(column).as_string::<i32>();
        let name = if names.is_null(row) { "" } else { names.value(row) };
        let path = join(&options.root, name);
        let is_nested = name.contains('/');
        if name.is_empty()
            || name.starts_with('/')
            || !streamkeeper_zk_client::path::is_valid(&path)
            || (options.mode == Mode::Children && is_nested)
            || (options.is_reserved(&path) && !options.is_reserved(&options.root))
        {
            let root = &options.root;
            return Err(OperatorError::fatal(format!(
                "{name:?} is not a valid name for a znode {} {root}",
                match options.mode {
                    Mode::Children => "directly below",
                    Mode::Node | Mode::Tree => "below",
                }
            )));
        }
        Ok(path)
    }

    /// Buffers all rows, or none if any is bad.
    fn buffer(&mut self, batch: &RecordBatch) -> OperatorResult<()> {
        let documents = self.encode_documents(batch)?;
        let kinds = self.shared.options.changelog.map(|at| batch.column(at).as_primitive::<Int8Type>());
        let mut changes = Vec::with_capacity(documents.len());
        for (row, document) in documents.into_iter().enumerate() {
            let path = self.znode_path(batch, row).map_err(OperatorError::of_bad_row)?;
            // The old row of an update is deleted too, because the new row may have another key.
            let is_delete = kinds.is_some_and(|kinds| matches!(kinds.value(row), 1 | 3));
            // Without a key, only a retraction that fails as well cancels the error of its row.
            let is_checked = !is_delete || self.shared.options.key_column.is_none();
            let length = if is_checked { document.len() } else { 0 };
            self.check_size(&path, length).map_err(OperatorError::of_bad_row)?;
            changes.push((path, (!is_delete).then_some(document)));
        }
        changes.into_iter().try_for_each(|(path, document)| self.buffer_change(path, document))
    }

    fn check_size(&self, path: &str, length: usize) -> OperatorResult<()> {
        let options = &self.shared.options;
        let limit = options.max_document_bytes;
        if length > limit {
            return Err(OperatorError::fatal(format!(
                "{path}: a document of {length} bytes is over the limit of {limit} ('sink.max-document-size'); ZooKeeper is for \
                 small documents"
            )));
        }
        let bytes = options.operation_bytes(path, length);
        if bytes > options.max_chunk_bytes() {
            return Err(OperatorError::fatal(format!(
                "{}: the znode's path and data take {bytes} bytes, but a ZooKeeper request has room for {}",
                shorten(path.as_bytes()),
                options.max_chunk_bytes()
            )));
        }
        Ok(())
    }

    fn buffer_change(&mut self, path: String, document: Option<Vec<u8>>) -> OperatorResult<()> {
        let length = document.as_ref().map_or(0, Vec::len);
        let size = path.len() + length;
        if let Some(before) = self.changes.get(&path) {
            self.changed_bytes -= path.len() + before.as_ref().map_or(0, Vec::len);
        }
        self.changed_bytes += size;
        self.changes.insert(path, document);
        if self.changes.len() > MAX_CHANGES || self.changed_bytes > MAX_CHANGED_BYTES {
            return Err(OperatorError::fatal(format!(
                "one checkpoint would write more than {MAX_CHANGES} znodes or {MAX_CHANGED_BYTES} \
                 bytes; take checkpoints more often ('execution.checkpointing.interval')"
            )));
        }
        Ok(())
    }
}

impl SinkWriter<RecordBatch> for Writer {
    fn write(&mut self, batch: RecordBatch) -> OperatorResult<()> {
        self.screen.clone().write(&batch, &mut |rows| self.buffer(rows))
    }

    fn prepare_commit(&mut self, checkpoint: CheckpointId) -> OperatorResult<Vec<Committable>> {
        if std::mem::take(&mut self.replaces_znodes) {
            self.delete_other_znodes()?;
        }
        // Order the changes so that a znode is deleted after its children, and created before them.
        let (deletes, writes): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.changes).into_iter().partition(|(_, document)| document.is_none());

        let options = &self.shared.options;
        let new_chunk = |number: u32| Chunk {
            fence: self.fence.clone(),
            epoch: self.epoch,
            place: (checkpoint, number),
            changes: Vec::new(),
        };

        let mut chunks: Vec<Chunk> = Vec::new();
        let mut bytes = 0;
        self.changed_bytes = 0;
        for (path, document) in deletes.into_iter().rev().chain(writes) {
            let operation_bytes = options.operation_bytes(&path, document.as_ref().map_or(0, Vec::len));
            let needs_new_chunk = chunks.last().is_none_or(|last| {
                last.changes.len() >= MAX_OPERATIONS || bytes + operation_bytes > options.max_chunk_bytes()
            });
            if needs_new_chunk {
                bytes = 0;
                // Chunk numbers start at 1, because a new fence is at 0.
                chunks.push(new_chunk(chunks.len() as u32 + 1));
            }
            bytes += operation_bytes;
            if let Some(chunk) = chunks.last_mut() {
                chunk.changes.push((path, document));
            }
        }
        let encode = |chunk| postcard::to_vec(chunk).map_err(OperatorError::fatal);
        chunks.iter().map(encode).collect()
    }
}

struct ZooKeeperCommitter {
    shared: Arc<Shared>,
}

impl Committer for ZooKeeperCommitter {
    fn commit(&self, committables: &[Committable]) -> OperatorResult<()> {
        let mut chunks = committables
            .iter()
            .map(|bytes| {
                postcard::from_bytes::<Chunk>(bytes)
                    .map_err(|e| OperatorError::fatal(format!("a commit in the checkpoint is corrupt: {e}")))
            })
            .collect::<OperatorResult<Vec<_>>>()?;
        chunks.sort_by(|a, b| (&a.fence, a.place).cmp(&(&b.fence, b.place)));
        if chunks.is_empty() {
            return Ok(());
        }

        let zookeeper = self.shared.zookeeper()?;
        let SinkOptions { mode, on_conflict, .. } = self.shared.options;
        // Hold the lock while committing, so that the cached versions stay consistent with the writes.
        let mut written_versions = self.shared.written_versions.lock();
        block_on(async {
            for chunk in &chunks {
                commit(&zookeeper, chunk, mode, on_conflict, &mut written_versions).await?;
            }
            Ok(())
        })
    }

    /// Commits, and then increments the fences' epochs, so that no earlier attempt can write afterwards.
    fn recover(&self, chain_id: &str, _: Option<u32>, committables: &[Committable]) -> OperatorResult<()> {
        self.commit(committables)?;
        let zookeeper = self.shared.zookeeper()?;
        let fences = self.shared.fence_parent_path(chain_id);
        let own_prefix = format!("{}-", self.shared.options.uid);
        block_on(async {
            let children = match zookeeper.children(&fences).await {
                Ok((children, _)) => children,
                Err(Error::NoNode { .. }) => return Ok(()),
                Err(error) => return Err(to_operator_error(error)),
            };
            for child in children.iter().filter(|child| child.starts_with(&own_prefix)) {
                bump_fence_epoch(&zookeeper, &join(&fences, child)).await?;
            }
            Ok(())
        })
    }
}
