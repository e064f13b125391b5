//! The exactly-once file sink.
//!
//! A writer fills a hidden file. At a barrier, or when the file is large enough, it is synced and closed; the
//! committable holds its current and its final name. The commit renames it (see `commit`). So every visible
//! file is complete and belongs to a durable checkpoint. Names contain the checkpoint chain, operator,
//! subtask, checkpoint and a sequence number, so no two attempts share one.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arrow::array::{ArrayRef, RecordBatch};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::sink::{Committable, Committer, Sink, SinkWriter, restored_state};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::{Clock, Timestamp};
use streamkeeper_formats::avro::AvroCodec;
use streamkeeper_formats::format::FileFormat;
use streamkeeper_types::schema::Field;

use super::commit::{FileCommitter, short_chain_id};
use super::contents::{DirectoryContents, StaleFiles};
use super::partition_commit::PartitionCommitTracker;
use super::partitioned::{PartitionedWriter, Partitions, buffer_budget};
use super::pending::{Overwrite, PendingFiles};
use super::uploads::TableCommitter;
use super::writer::{FileWriter, WriterOptions};

/// A directory that rows are written to.
pub(crate) struct FileSink {
    pub(crate) directory: PathBuf,
    pub(crate) format: FileFormat,
    /// Set if the format is Avro.
    pub(crate) avro_codec: Option<AvroCodec>,
    /// The columns stored in the files, which exclude partition columns.
    pub(crate) columns: Vec<Field>,
    pub(crate) partitions: Option<Partitions>,
    /// A file is closed when it is at least this long.
    pub(crate) roll_bytes: u64,
    /// A file is closed when it is this old.
    pub(crate) roll_interval_ms: i64,
    /// The sink's uid within its job.
    pub(crate) uid: String,
    /// Whether a commit removes the other files of the directories that the sink writes to.
    pub(crate) overwrites: bool,
    /// The values of the partition columns, if the INSERT sets all of them.
    pub(crate) static_partition: Option<Vec<ArrayRef>>,
}

/// A single-subtask sink for a resnapshot. If the job starts without a checkpoint, the sink's first commit
/// deletes the table's old files.
pub(super) struct ReplacingFileSink(pub(super) FileSink);

impl Sink<RecordBatch> for ReplacingFileSink {
    fn writer(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SinkWriter<RecordBatch>>> {
        let Self(sink) = self;
        let contents = DirectoryContents {
            directory: sink.directory.clone(),
            partition_columns: sink.partitions.as_ref().map_or(0, |partitions| partitions.columns.len()),
        };
        let stale_files = context.is_fresh_start().then(|| contents.stale_files()).transpose()?;
        sink.open_writer(context, stale_files)
    }

    fn committer(&self) -> Option<Arc<dyn Committer>> {
        self.0.committer()
    }
}

/// Hashes an operator's uid to eight hex digits with FNV-1a.
fn uid_hash(uid: &str) -> String {
    let hash = uid
        .bytes()
        .fold(0xcbf2_9ce4_8422_2325u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3));
    format!("{:08x}", (hash >> 32) ^ (hash & 0xffff_ffff))
}

impl FileSink {
    /// The directory that an `INSERT OVERWRITE` replaces, unless that depends on its rows.
    fn overwritten_directory(&self) -> OperatorResult<Option<PathBuf>> {
        Ok(match (&self.partitions, &self.static_partition) {
            (None, _) => Some(self.directory.clone()),
            (Some(partitions), Some(values)) => Some(self.directory.join(partitions.directory_of(values)?)),
            (Some(_), None) => None,
        })
    }

    fn open_writer(
        &self,
        context: &OperatorContext,
        stale_files: Option<StaleFiles>,
    ) -> OperatorResult<Box<dyn SinkWriter<RecordBatch>>> {
        static INCARNATION: AtomicU64 = AtomicU64::new(0);
        let count = INCARNATION.fetch_add(1, Ordering::Relaxed);
        let incarnation = format!(
            "a{}-{:x}-{:x}-{count:x}",
            context.attempt,
            std::process::id(),
            context.clock.now_ms().unsigned_abs()
        );

        let sink_name = format!("{}-{}", short_chain_id(&context.lineage), uid_hash(&self.uid));
        let name = format!("{sink_name}-{}", context.subtask);
        let mut pending = PendingFiles::new(name, incarnation, self.overwrites);
        pending.stale_files = stale_files;
        if self.overwrites && context.subtask == 0 {
            pending.overwrite = self.overwritten_directory()?.map(|directory| Overwrite {
                contents: DirectoryContents { directory, partition_columns: 0 },
                own_prefix: format!("part-{sink_name}-"),
            });
        }
        let options = Arc::new(WriterOptions {
            bad_rows: context.bad_rows(),
            format: self.format.clone(),
            avro_codec: self.avro_codec,
            columns: self.columns.clone(),
            roll_bytes: self.roll_bytes,
            roll_interval_ms: self.roll_interval_ms,
            clock: context.clock.clone(),
            is_partitioned: self.partitions.is_some(),
        });

        let directory = self.directory.clone();
        let Some(partitions) = self.partitions.clone() else {
            let file = FileWriter::open(options, directory)?;
            return Ok(Box::new(UnpartitionedWriter { file, pending, clock: context.clock.clone() }));
        };
        let commit_tracker = partitions
            .commit_policy
            .clone()
            .map(|commit_policy| {
                PartitionCommitTracker::new(commit_policy, context.clock.clone(), &restored_state(context)?)
            })
            .transpose()?;
        let budget = buffer_budget(context);
        Ok(Box::new(PartitionedWriter::new(directory, partitions, options, pending, commit_tracker, budget)))
    }
}

impl Sink<RecordBatch> for FileSink {
    fn writer(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SinkWriter<RecordBatch>>> {
        self.open_writer(context, None)
    }

    fn committer(&self) -> Option<Arc<dyn Committer>> {
        let files = FileCommitter { directory: self.directory.clone(), uid_hash: uid_hash(&self.uid) };
        Some(Arc::new(TableCommitter { files }))
    }
}

/// The writer of a table without partitions.
struct UnpartitionedWriter {
    file: FileWriter,
    pending: PendingFiles,

    clock: Arc<dyn Clock>,
}

impl SinkWriter<RecordBatch> for UnpartitionedWriter {
    fn write(&mut self, batch: RecordBatch) -> OperatorResult<()> {
        self.file.write(batch, &mut self.pending)
    }

    fn prepare_commit(&mut self, checkpoint: CheckpointId) -> OperatorResult<Vec<Committable>> {
        self.file.close(&mut self.pending)?;
        self.pending.take_committables(checkpoint)
    }

    fn finish(&mut self) {
        self.pending.finish();
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        self.file.rolls_at().map(|at| self.clock.at_steady(at))
    }

    fn on_processing_time(&mut self, now_ms: Timestamp) -> OperatorResult<()> {
        if self.next_processing_time().is_some_and(|due| due <= now_ms) {
            self.file.close(&mut self.pending)?;
        }
        Ok(())
    }
}
