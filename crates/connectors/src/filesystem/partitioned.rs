//! Writes rows to one directory per partition, each with its own writer.
//!
//! Invariants: a checkpoint closes all files and drops their writers, so an idle partition costs nothing.
//! Between checkpoints, the buffers of all partitions together stay within a memory budget.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch, UInt32Array, make_comparator};
use arrow::compute::{SortOptions, take_record_batch};
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::sink::{Committable, SinkWriter};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::print::cell_texts;

use super::file_columns::partition_directory;
use super::partition_commit::{PartitionCommitPolicy, PartitionCommitTracker};
use super::pending::PendingFiles;
use super::writer::{FileWriter, WriterOptions};

/// Maximum number of files per subtask and checkpoint. The checkpoint lists them all.
const MAX_PENDING_FILES: usize = 500_000;

/// The memory for the buffers of one subtask's partitions. A larger budget yields fewer, larger Parquet files
/// and S3 objects.
pub(super) fn buffer_budget(context: &OperatorContext) -> usize {
    (context.memory.limit() / 4 / context.parallelism.max(1)).clamp(32 << 20, 256 << 20)
}

/// A table's partition columns and partition options.
#[derive(Debug, Clone)]
pub(crate) struct Partitions {
    pub(crate) names: Vec<String>,
    /// The indices of the partition columns in a batch.
    pub(crate) columns: Vec<usize>,
    /// The partition name for NULL.
    pub(crate) default: String,
    /// The partition commit policy, if one is configured.
    pub(crate) commit_policy: Option<PartitionCommitPolicy>,
}

impl Partitions {
    /// The relative directory of a partition. `values` has a single-row array for each partition column.
    pub(super) fn directory_of(&self, values: &[ArrayRef]) -> OperatorResult<PathBuf> {
        let texts = values.iter().map(cell_texts).collect::<OperatorResult<Vec<_>>>()?;
        let texts = texts.iter().flatten().map(|text| text.as_deref().unwrap_or(&self.default));
        Ok(partition_directory(self.names.iter().map(String::as_str).zip(texts)))
    }
}

pub(super) struct PartitionedWriter {
    table: PathBuf,
    partitions: Partitions,
    options: Arc<WriterOptions>,
    /// The writers of the partitions that have an open file, by directory relative to `table`.
    writers: HashMap<PathBuf, FileWriter>,
    pending: PendingFiles,
    /// Tracks uncommitted partitions, if there is a partition commit policy.
    commit_tracker: Option<PartitionCommitTracker>,
    budget: usize,
    /// The sum of [`FileWriter::buffered_bytes`].
    buffered_bytes: usize,
    /// The earliest time at which a file rolls by age, on the monotonic clock.
    next_roll_at: Option<i64>,
}

impl PartitionedWriter {
    pub(super) fn new(
        table: PathBuf,
        partitions: Partitions,
        options: Arc<WriterOptions>,
        pending: PendingFiles,
        commit_tracker: Option<PartitionCommitTracker>,
        budget: usize,
    ) -> Self {
        let writers = HashMap::new();
        Self {
            table,
            partitions,
            options,
            writers,
            pending,
            commit_tracker,
            budget,
            buffered_bytes: 0,
            next_roll_at: None,
        }
    }

    fn write_to(&mut self, directory: PathBuf, rows: RecordBatch) -> OperatorResult<()> {
        let files = self.writers.len() + self.pending.count();
        let writer = match self.writers.entry(directory) {
            Entry::Occupied(open) => open.into_mut(),
            Entry::Vacant(_) if files >= MAX_PENDING_FILES => {
                return Err(OperatorError::fatal(format!(
                    "cannot write to {}: one subtask has {MAX_PENDING_FILES} files that wait for a checkpoint. Choose columns with fewer values for \
                     PARTITIONED BY, checkpoint more often, or set sink.shuffle-by-partition.enable with a higher parallelism",
                    self.table.display()
                )));
            }
            Entry::Vacant(new) => {
                let writer = FileWriter::open(self.options.clone(), self.table.join(new.key()))?;
                new.insert(writer)
            }
        };
        let before = writer.buffered_bytes();
        writer.write(rows, &mut self.pending)?;
        self.buffered_bytes = self.buffered_bytes - before + writer.buffered_bytes();
        self.next_roll_at = self.next_roll_at.into_iter().chain(writer.rolls_at()).min();
        if self.buffered_bytes > self.budget { self.release_largest() } else { Ok(()) }
    }

    /// Releases buffers until at most three quarters of the budget are used. The largest buffers go first,
    /// because they make the largest writes and files.
    fn release_largest(&mut self) -> OperatorResult<()> {
        let mut writers: Vec<_> = self.writers.iter_mut().collect();
        writers.sort_by_cached_key(|(_, writer)| Reverse(writer.buffered_bytes()));
        let mut closed = Vec::new();
        for (directory, writer) in writers {
            if self.buffered_bytes <= self.budget / 4 * 3 {
                break;
            }
            self.buffered_bytes -= writer.buffered_bytes();
            if writer.release_memory(&mut self.pending)? {
                closed.push(directory.clone());
            }
        }
        self.drop_writers(&closed);
        Ok(())
    }

    /// Drops writers whose files are closed.
    fn drop_writers(&mut self, closed: &[PathBuf]) {
        for directory in closed {
            self.writers.remove(directory);
        }
        self.buffered_bytes = self.writers.values().map(FileWriter::buffered_bytes).sum();
        self.next_roll_at = self.writers.values().filter_map(FileWriter::rolls_at).min();
    }
}

/// Divides `rows` into ranges of consecutive equal rows.
fn equal_runs(rows: &RecordBatch) -> OperatorResult<Vec<Range<usize>>> {
    let comparators =
        rows.columns().iter().map(|column| make_comparator(column, column, SortOptions::default()));
    let comparators = comparators.collect::<Result<Vec<_>, _>>()?;
    let mut runs: Vec<Range<usize>> = Vec::new();
    for row in 0..rows.num_rows() {
        match runs.last_mut() {
            Some(run) if comparators.iter().all(|compare| compare(run.start, row).is_eq()) => run.end += 1,
            _ => runs.push(row..row + 1),
        }
    }
    Ok(runs)
}

impl SinkWriter<RecordBatch> for PartitionedWriter {
    fn write(&mut self, batch: RecordBatch) -> OperatorResult<()> {
        let Partitions { names, columns, default, .. } = self.partitions.clone();

        // Consecutive rows mostly share a partition, so only the first row of each run is formatted and
        // hashed.
        let keys = batch.project(&columns)?;
        let runs = equal_runs(&keys)?;
        let run_starts = UInt32Array::from_iter_values(runs.iter().map(|run| run.start as u32));
        let run_starts = take_record_batch(&keys, &run_starts)?;

        let texts = run_starts.columns().iter().map(cell_texts).collect::<OperatorResult<Vec<_>>>()?;
        let cells = (0..runs.len()).flat_map(|run| texts.iter().map(move |column| &column[run]));
        let cells: Vec<&str> = cells.map(|cell| cell.as_deref().unwrap_or(&default)).collect();

        let mut rows: HashMap<&[&str], Vec<u32>> = HashMap::new();
        for (run, values) in runs.into_iter().zip(cells.chunks(columns.len())) {
            rows.entry(values).or_default().extend(run.start as u32..run.end as u32);
        }

        let data_columns: Vec<usize> =
            (0..batch.num_columns()).filter(|column| !columns.contains(column)).collect();
        let data = batch.project(&data_columns)?;
        for (values, rows) in rows {
            let named_values = || names.iter().map(String::as_str).zip(values.iter().copied());
            let directory = partition_directory(named_values());
            if let Some(commit_tracker) = &mut self.commit_tracker {
                let values = named_values().map(|(name, value)| {
                    (name, Some(value).filter(|value| !value.is_empty() && *value != default))
                });
                commit_tracker.add(&directory, &values.collect::<Vec<_>>())?;
            }
            let is_whole = rows.len() == data.num_rows();
            let rows =
                if is_whole { data.clone() } else { take_record_batch(&data, &UInt32Array::from(rows))? };
            self.write_to(directory, rows)?;
        }
        Ok(())
    }

    fn prepare_commit(&mut self, checkpoint: CheckpointId) -> OperatorResult<Vec<Committable>> {
        (self.buffered_bytes, self.next_roll_at) = (0, None);
        for mut writer in std::mem::take(&mut self.writers).into_values() {
            writer.close(&mut self.pending)?;
        }
        let mut committables = self.pending.take_committables(checkpoint)?;
        if let Some(commit_tracker) = &mut self.commit_tracker {
            committables.extend(commit_tracker.take_complete(&self.table, &self.pending.writer)?);
        }
        Ok(committables)
    }

    fn state(&self) -> Vec<Vec<u8>> {
        self.commit_tracker.as_ref().map(PartitionCommitTracker::state).unwrap_or_default()
    }

    fn on_watermark(&mut self, watermark: Timestamp) {
        if let Some(commit_tracker) = &mut self.commit_tracker {
            commit_tracker.on_watermark(watermark);
        }
    }

    fn finish(&mut self) {
        if let Some(commit_tracker) = &mut self.commit_tracker {
            commit_tracker.finish();
        }
        self.pending.finish();
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        self.next_roll_at.map(|at| self.options.clock.at_steady(at))
    }

    fn on_processing_time(&mut self, now_ms: Timestamp) -> OperatorResult<()> {
        let mut closed = Vec::new();
        for (directory, writer) in &mut self.writers {
            if writer.rolls_at().is_some_and(|at| self.options.clock.at_steady(at) <= now_ms) {
                writer.close(&mut self.pending)?;
                closed.push(directory.clone());
            }
        }
        self.drop_writers(&closed);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::path::Path;

    use arrow::array::{AsArray, Int64Array};
    use arrow::datatypes::Int64Type;
    use parquet::arrow::arrow_reader::ParquetRecordBatchReader;
    use streamkeeper_dataflow::base::time::ManualClock;
    use streamkeeper_dataflow::data::key_group::hash_i64;
    use streamkeeper_formats::csv::CsvOptions;
    use streamkeeper_formats::format::{FileFormat, Format};
    use streamkeeper_formats::parquet::ParquetOptions;
    use streamkeeper_types::schema::{Field, TypeKind};

    use super::super::commit::FileCommitter;
    use super::*;

    const BUDGET_BYTES: usize = 8 << 10;
    const ROLL_INTERVAL_MS: i64 = 1_000;

    fn csv() -> FileFormat {
        FileFormat::Records(Format::Csv(CsvOptions::default()))
    }

    /// A writer of numbers `n`, partitioned by `p`.
    fn writer(table: &Path, format: FileFormat, attempt: u32, clock: &Arc<ManualClock>) -> PartitionedWriter {
        let partitions = Partitions {
            names: vec!["p".into()],
            columns: vec![1],
            default: "none".into(),
            commit_policy: None,
        };
        let options = WriterOptions {
            bad_rows: Default::default(),
            avro_codec: None,
            format,
            columns: vec![Field::new("n", TypeKind::BigInt.into())],
            roll_bytes: u64::MAX,
            roll_interval_ms: ROLL_INTERVAL_MS,
            clock: clock.clone(),
            is_partitioned: true,
        };
        let pending = PendingFiles::new("chain-uid-0".into(), format!("a{attempt}"), false);
        PartitionedWriter::new(table.to_owned(), partitions, Arc::new(options), pending, None, BUDGET_BYTES)
    }

    fn batch(rows: &[(i64, i64)]) -> RecordBatch {
        let (numbers, partitions): (Vec<i64>, Vec<i64>) = rows.iter().copied().unzip();
        let column = |values| Arc::new(Int64Array::from(values)) as ArrayRef;
        RecordBatch::try_from_iter([("n", column(numbers)), ("p", column(partitions))]).unwrap()
    }

    fn read_numbers(path: &Path, format: &FileFormat) -> Vec<i64> {
        let file = File::open(path).unwrap();
        let batches: Result<Vec<RecordBatch>, _> = match format {
            FileFormat::Records(_) => {
                return std::io::read_to_string(file).unwrap().lines().map(|n| n.parse().unwrap()).collect();
            }
            FileFormat::Parquet(_) => ParquetRecordBatchReader::try_new(file, 1024).unwrap().collect(),
            FileFormat::Avro => panic!("these tests write no Avro files"),
            FileFormat::Arrow => arrow::ipc::reader::FileReader::try_new(file, None).unwrap().collect(),
        };
        let values = |batch: &RecordBatch| batch.column(0).as_primitive::<Int64Type>().values().to_vec();
        batches.unwrap().iter().flat_map(values).collect()
    }

    /// The sorted rows of all visible files. No file may be unfinished or empty.
    fn committed_rows(table: &Path, format: &FileFormat) -> Vec<(i64, i64)> {
        let mut rows = Vec::new();
        for directory in std::fs::read_dir(table).unwrap().map(Result::unwrap) {
            let partition: i64 = directory.file_name().to_str().unwrap()["p=".len()..].parse().unwrap();
            for file in std::fs::read_dir(directory.path()).unwrap().map(Result::unwrap) {
                let name = file.file_name().into_string().unwrap();
                if !name.starts_with(".committed-") {
                    let numbers = read_numbers(&file.path(), format);
                    assert!(
                        name.starts_with("part-") && !numbers.is_empty() && numbers.is_sorted(),
                        "{name}"
                    );
                    rows.extend(numbers.into_iter().map(|n| (n, partition)));
                }
            }
        }
        rows.sort_unstable();
        rows
    }

    #[test]
    fn rows_of_changing_partitions_are_committed_once_within_the_memory_budget() {
        for format in [csv(), FileFormat::Parquet(ParquetOptions::default()), FileFormat::Arrow] {
            let table = tempfile::tempdir().unwrap();
            let clock = Arc::new(ManualClock::new(0));
            let committer = FileCommitter { directory: table.path().to_owned(), uid_hash: "uid".into() };
            let mut sink = writer(table.path(), format.clone(), 0, &clock);
            let mut expected = Vec::new();
            let mut held = Vec::new();
            for checkpoint in 1..=6u32 {
                // Partitions overlap with those of the previous checkpoint, whose files may be uncommitted.
                let first = i64::from(checkpoint);
                let row = |n: i64| (n, 2 * first + (hash_i64(n) % 4) as i64);
                let rows: Vec<_> = (first * 10_000..first * 10_000 + 2_400).map(row).collect();
                for rows in rows.chunks(200) {
                    sink.write(batch(rows)).unwrap();
                    let buffered: usize = sink.writers.values().map(FileWriter::buffered_bytes).sum();
                    assert!(buffered == sink.buffered_bytes && buffered <= BUDGET_BYTES, "{buffered}");
                }
                if checkpoint == 4 {
                    // A crash, after checkpoint 3 was completed but not committed.
                    committer.commit_and_clean_up("chain", Some(1), &std::mem::take(&mut held), &[]).unwrap();
                    sink = writer(table.path(), format.clone(), 1, &clock);
                    continue;
                }
                let committables = sink.prepare_commit(checkpoint.into()).unwrap();
                assert!(sink.writers.is_empty() && sink.next_processing_time().is_none());
                let is_parquet = matches!(format, FileFormat::Parquet(_));
                assert_eq!(committables.len() > 4, is_parquet, "only Parquet is closed to free memory");
                held.extend(committables);
                expected.extend(rows);
                if checkpoint % 2 == 0 {
                    committer.commit(&std::mem::take(&mut held)).unwrap();
                }
            }
            assert!(committed_rows(table.path(), &format) == expected, "{format:?}");
        }
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn open_partitions_hold_no_file_descriptors() {
        let table = tempfile::tempdir().unwrap();
        let clock = Arc::new(ManualClock::new(0));
        let mut sink = writer(table.path(), csv(), 0, &clock);
        sink.write(batch(&(0..6_000).map(|n| (n, n % 300)).collect::<Vec<_>>())).unwrap();
        assert!(sink.writers.values().filter(|writer| writer.rolls_at().is_some()).count() > 100);
        let descriptors = std::fs::read_dir("/proc/self/fd").unwrap();
        let mut paths = descriptors.filter_map(|entry| std::fs::read_link(entry.ok()?.path()).ok());
        assert_eq!(paths.find(|path| path.starts_with(table.path())), None);
    }

    #[test]
    fn files_roll_by_age_and_a_truncated_one_is_not_committed() {
        let table = tempfile::tempdir().unwrap();
        let clock = Arc::new(ManualClock::new(0));
        let mut sink = writer(table.path(), csv(), 0, &clock);
        for (partition, now) in [(0, 0), (1, 500)] {
            clock.set(now);
            sink.write(batch(&(0..3_000).map(|n| (n, partition)).collect::<Vec<_>>())).unwrap();
        }
        assert_eq!(sink.next_processing_time(), Some(ROLL_INTERVAL_MS));

        clock.set(ROLL_INTERVAL_MS);
        sink.on_processing_time(ROLL_INTERVAL_MS).unwrap();
        assert_eq!((sink.pending.count(), sink.next_processing_time()), (1, Some(500 + ROLL_INTERVAL_MS)));

        let open = std::fs::read_dir(table.path().join("p=1")).unwrap().next().unwrap().unwrap();
        std::fs::write(open.path(), "").unwrap();
        let error = sink.prepare_commit(1).unwrap_err();
        assert!(error.is_recoverable() && error.to_string().contains("it has 0 bytes"), "{error}");
    }
}
