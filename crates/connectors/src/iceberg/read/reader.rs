//! Iceberg splits and their reader. In a bounded scan, a split is a file or part of one. In a streaming scan,
//! it is a share of the files of all future snapshots, assigned by the hash of their paths.
//!
//! Invariant: a split's position identifies the rows already emitted, even if the query has different filters
//! after a restore.

use std::collections::VecDeque;
use std::sync::Arc;

use arrow::array::{RecordBatch, RecordBatchOptions};
use arrow::compute::filter_record_batch;
use arrow::datatypes::SchemaRef;
use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::api::source::{Poll, SourceReader, Split};
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::schema::{Field, to_arrow_schema};
use xxhash_rust::xxh3::xxh3_64;

use super::super::catalog::History;
use super::IcebergScanConfig;
use super::deletes::Deletes;
use super::incremental::{ReadPosition, is_initial_overwrite, snapshots_after};
use super::plan::{FileScanTask, Scan};
use super::rows::DataFileReader;
use super::snapshot_selection::SnapshotRange;

/// The payload of a split. It is stored in checkpoints, so the order of variants and fields must not change.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum IcebergSplit {
    /// A file task, with its read position once reading has started.
    File(FileScanTask, Option<u64>),
    Follow(StreamingSplit),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct StreamingSplit {
    /// The index of this split's share of the files.
    share: u64,
    /// The total number of shares.
    shares: u64,
    /// The last snapshot that was read to its end.
    behind: Option<i64>,
    /// The snapshot being read, and whether all its files are read or only the appended ones.
    within: Option<(i64, bool)>,
    /// The last started file of the snapshot being read, and the position in that file.
    at: Option<(FileScanTask, u64)>,
    /// The [`ReadPosition`] sequence number that goes with `behind`. It is stored after the other fields of
    /// the payload. Earlier releases neither write nor read it.
    #[serde(skip)]
    sequence: Option<i64>,
    /// A snapshot whose deletes release 0.3.0 has skipped. It is stored after `sequence`.
    #[serde(skip)]
    skipped_delete: Option<i64>,
}

impl StreamingSplit {
    pub(super) fn new(span: SnapshotRange, share: u64, shares: u64) -> Self {
        let (start, within) = match span {
            SnapshotRange::Whole(snapshot) => (ReadPosition::START, snapshot.map(|id| (id, true))),
            SnapshotRange::Between(start, _) => (start, None),
        };
        Self {
            share,
            shares,
            behind: start.snapshot,
            within,
            at: None,
            sequence: start.sequence,
            skipped_delete: None,
        }
    }
}

impl IcebergSplit {
    /// Serializes the split. `table` is the table's UUID.
    pub(super) fn to_split(&self, id: String, table: &str) -> OperatorResult<Split> {
        let payload = match self {
            Self::Follow(follow) => postcard::to_vec(&(table, self, follow.sequence, follow.skipped_delete)),
            Self::File(task, _) => postcard::to_vec(&(table, self, task.first_row_id)),
        };
        let payload = payload.map_err(|e| OperatorError::fatal(format!("cannot serialize a split: {e}")))?;
        Ok(Split { id, payload, watermark: MIN_WATERMARK })
    }

    /// A snapshot that has deleted rows which this split may have emitted.
    pub(super) fn skipped_delete(&self) -> Option<i64> {
        if let Self::Follow(follow) = self { follow.skipped_delete } else { None }
    }

    /// Returns the table's UUID and the split.
    pub(super) fn decode(payload: &[u8]) -> Result<(String, Self), Box<dyn std::error::Error>> {
        let ((table, mut split), rest) = postcard::take_from_bytes::<(String, Self)>(payload)?;
        if let Self::Follow(follow) = &mut split
            && !rest.is_empty()
        {
            let (sequence, rest) = postcard::take_from_bytes(rest)?;
            follow.sequence = sequence;
            if !rest.is_empty() {
                follow.skipped_delete = postcard::from_bytes(rest)?;
            }
        }
        if let Self::File(task, _) = &mut split
            && !rest.is_empty()
        {
            task.first_row_id = postcard::from_bytes(rest)?;
        }
        Ok((table, split))
    }
}

pub(super) struct Reader {
    files: DataFileOpener,
    splits: VecDeque<ActiveSplit>,
}

/// Opens data files for all splits of a reader.
struct DataFileOpener {
    config: Arc<IcebergScanConfig>,
    schema: SchemaRef,
    /// The scan of the table as it was last loaded.
    scan: Option<Scan>,
    deletes: Option<Deletes>,
}

struct ActiveSplit {
    id: String,
    /// The table's UUID.
    table: String,
    state: IcebergSplit,
    rows: Option<DataFileReader>,
    /// The remaining files of a streaming split's current snapshot, once they are planned.
    tasks: Option<VecDeque<FileScanTask>>,
    /// The unread snapshots after the current one.
    snapshots: VecDeque<i64>,
    /// When to poll for new snapshots next.
    due_ms: Timestamp,
    /// The sequence number of the snapshot that `tasks` belong to.
    tasks_sequence: i64,
}

enum SplitPoll {
    Rows(RecordBatch),
    /// The split made progress without producing rows.
    Progress,
    Wait(Timestamp),
    End,
}

impl DataFileOpener {
    fn scan(&mut self, table: &str) -> OperatorResult<&Scan> {
        let scan = match self.scan.take() {
            Some(scan) => scan,
            None => Scan::new(&self.config)?,
        };
        scan.table.check_uuid(table)?;
        Ok(self.scan.insert(scan))
    }

    /// Reads a task's next rows, and drops the deleted ones. The batch may be empty. Returns `None` at the
    /// end of the task.
    fn read(
        &mut self,
        (table, task): (&str, &FileScanTask),
        rows: &mut Option<DataFileReader>,
        position: Option<u64>,
    ) -> OperatorResult<Option<RecordBatch>> {
        let cached = self.deletes.take();
        let schema = self.schema.clone();
        let scan = self.scan(table)?;
        let mut deletes = match task.deletes {
            Some(snapshot) if cached.as_ref().is_none_or(|cached| cached.snapshot != snapshot) => {
                Some(Deletes::for_snapshot(&scan.table, snapshot)?)
            }
            Some(_) => cached,
            None => None,
        };
        deletes.iter_mut().try_for_each(|deletes| deletes.load_partition(&scan.table, task))?;

        let rows = match rows {
            Some(rows) => rows,
            None => {
                let mut columns = scan.columns.clone();
                columns.extend(deletes.iter().flat_map(|deletes| deletes.equality_columns(task)));
                rows.insert(DataFileReader::for_task(
                    &scan.table,
                    task,
                    (&columns, &scan.pushdown),
                    position,
                )?)
            }
        };
        self.deletes = deletes;

        let Some(mut chunk) = rows.next()? else { return Ok(None) };
        let width = schema.fields().len();
        let is_live =
            self.deletes.as_ref().map(|deletes| deletes.live_rows(task, &chunk, width)).transpose()?;
        chunk.columns.truncate(width);
        let options = RecordBatchOptions::new().with_row_count(Some(chunk.rows));
        let batch = RecordBatch::try_new_with_options(schema, chunk.columns, &options)?;
        Ok(Some(match is_live {
            Some(is_live) => filter_record_batch(&batch, &is_live)?,
            None => batch,
        }))
    }
}

impl ActiveSplit {
    fn step(&mut self, files: &mut DataFileOpener, now_ms: Timestamp) -> OperatorResult<SplitPoll> {
        let follow = match &mut self.state {
            IcebergSplit::Follow(follow) => follow,
            IcebergSplit::File(task, position) => {
                let batch = files.read((&self.table, task), &mut self.rows, *position)?;
                *position = self.rows.as_ref().map(DataFileReader::position);
                return Ok(batch.map_or(SplitPoll::End, SplitPoll::Rows));
            }
        };

        let Some((snapshot, is_whole)) = follow.within else {
            follow.within = self.snapshots.pop_front().map(|id| (id, false));
            if follow.within.is_none() {
                if now_ms < self.due_ms {
                    return Ok(SplitPoll::Wait(self.due_ms));
                }
                let interval = files.config.interval.ok_or_else(|| {
                    OperatorError::fatal(
                        "the job's state is from a streaming read, but the table is now read without \
                     'streaming' = 'true'",
                    )
                })?;
                self.due_ms =
                    now_ms.saturating_add(i64::try_from(interval.as_millis()).unwrap_or(i64::MAX).max(1));
                self.snapshots = files.new_snapshots(&self.table, follow)?;
            }
            return Ok(SplitPoll::Progress);
        };

        let Some(tasks) = &mut self.tasks else {
            let scan = files.scan(&self.table)?;
            let snapshot = scan.table.snapshot(snapshot)?;
            self.tasks_sequence = snapshot.sequence;
            let mut tasks = scan.plan_snapshot(snapshot, is_whole || is_initial_overwrite(snapshot))?;
            tasks.retain(|task| {
                xxh3_64(task.path.as_bytes()) % follow.shares.max(1) == follow.share
                    && follow.at.as_ref().is_none_or(|(at, _)| at.sort_key() <= task.sort_key())
            });
            self.tasks = Some(tasks.into());
            return Ok(SplitPoll::Progress);
        };

        let Some(task) = tasks.front() else {
            (follow.behind, follow.within, follow.at, self.tasks) = (Some(snapshot), None, None, None);
            follow.sequence = Some(self.tasks_sequence);
            return Ok(SplitPoll::Progress);
        };

        let position =
            follow.at.as_ref().filter(|(at, _)| at.path == task.path).map(|(_, position)| *position);
        let batch = files.read((&self.table, task), &mut self.rows, position)?;
        follow.at = self.rows.as_ref().map(|rows| (task.clone(), rows.position()));
        if batch.is_none() {
            self.rows = None;
            tasks.pop_front();
        }
        Ok(batch.map_or(SplitPoll::Progress, SplitPoll::Rows))
    }
}

impl DataFileOpener {
    /// Reloads the table, and returns the ids of the split's unread snapshots. The scan keeps its resolved
    /// columns, whose field ids survive a rename.
    fn new_snapshots(&mut self, uuid: &str, split: &StreamingSplit) -> OperatorResult<VecDeque<i64>> {
        if let Some(scan) = &mut self.scan {
            scan.table = self.config.table_ref.load(History::All)?;
        }
        let config = self.config.clone();
        let table = &self.scan(uuid)?.table;
        let position = ReadPosition { snapshot: split.behind, sequence: split.sequence };
        let head = table.metadata.reference(&config.selection.branch);
        let mut deleting = None;
        let found = snapshots_after(table, position, head, |id| deleting = deleting.or(Some(id)))?;
        if let Some(id) = deleting {
            return Err(table.fatal_error(format!(
                "snapshot {id} updates, overwrites or deletes rows, which a streaming read cannot follow. Start \
                 the job without its state to read the current rows, or stream a table that is only appended to"
            )));
        }
        Ok(found.iter().map(|snapshot| snapshot.id).collect())
    }
}

impl Reader {
    pub(super) fn new(config: Arc<IcebergScanConfig>) -> Self {
        let fields: Vec<Field> = config.projection.iter().map(|at| config.field(*at)).collect();
        let files = DataFileOpener { schema: to_arrow_schema(&fields), config, scan: None, deletes: None };
        Self { files, splits: VecDeque::new() }
    }
}

impl SourceReader<RecordBatch> for Reader {
    fn add_split(&mut self, split: Split) -> OperatorResult<()> {
        let (table, state) = IcebergSplit::decode(&split.payload).map_err(|e| {
            OperatorError::fatal(format!("the checkpoint contains a split that is not an Iceberg split: {e}"))
        })?;
        if matches!(state, IcebergSplit::File(..)) && self.files.config.interval.is_some() {
            return Err(OperatorError::fatal(
                "the job's state is from a bounded read, but the table is now read with 'streaming' \
                 = 'true': start the job without its state",
            ));
        }

        let rows = None;
        let tasks = None;
        let snapshots = VecDeque::new();
        self.splits.push_back(ActiveSplit {
            id: split.id,
            table,
            state,
            rows,
            tasks,
            snapshots,
            due_ms: Timestamp::MIN,
            tasks_sequence: 0,
        });
        Ok(())
    }

    fn poll(&mut self, now_ms: Timestamp) -> OperatorResult<Poll<RecordBatch>> {
        let mut due_ms: Option<Timestamp> = None;
        for _ in 0..self.splits.len() {
            let active = &mut self.splits[0];
            let step = active.step(&mut self.files, now_ms)?;
            let split = active.id.clone();
            // Rotate only at the end of a file or snapshot, so that few files are open at once.
            if active.rows.is_none()
                && active.tasks.is_none()
                && matches!(active.state, IcebergSplit::Follow(_))
            {
                self.splits.rotate_left(1);
            }
            match step {
                SplitPoll::Rows(batch) if batch.num_rows() > 0 => return Ok(Poll::Batch { split, batch }),
                SplitPoll::Rows(_) | SplitPoll::Progress => return Ok(Poll::WaitUntil(now_ms)),
                SplitPoll::Wait(until) => due_ms = Some(due_ms.map_or(until, |due| due.min(until))),
                SplitPoll::End => {
                    self.splits.pop_front();
                    return Ok(Poll::SplitEnd(split));
                }
            }
        }
        Ok(due_ms.map_or(Poll::NeedSplit, Poll::WaitUntil))
    }

    fn has_unread(&self, split: &str) -> bool {
        self.splits.iter().filter(|active| active.id == split).any(|active| match &active.state {
            IcebergSplit::File(..) => true,
            IcebergSplit::Follow(follow) => follow.within.is_some() || !active.snapshots.is_empty(),
        })
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        self.splits.iter().map(|active| active.state.to_split(active.id.clone(), &active.table)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_of_an_earlier_release_decodes_without_a_sequence_number() {
        let position = |payload: &[u8]| match IcebergSplit::decode(payload).expect("a split") {
            (table, IcebergSplit::Follow(follow)) => (table, follow.behind, follow.sequence),
            other => panic!("{other:?}"),
        };
        // The table `t`, `Follow`, share 0 of 1, after snapshot 7.
        let released = [1, b't', 1, 0, 1, 1, 14, 0, 0];
        assert_eq!(position(&released), ("t".to_owned(), Some(7), None));
        let range = SnapshotRange::Between(ReadPosition { snapshot: Some(7), sequence: Some(3) }, None);
        let split = IcebergSplit::Follow(StreamingSplit::new(range, 0, 1)).to_split(String::new(), "t");
        let payload = split.expect("a split").payload;
        assert!(payload.starts_with(&released));
        assert_eq!(position(&payload), ("t".to_owned(), Some(7), Some(3)));
    }
}
