//! The Iceberg committer: groups written files into snapshots and commits each exactly once.
//!
//! The write rounds of all subtasks before a barrier form one snapshot. A later round of the same subtask
//! that deletes keys forms a separate snapshot, because its deletes must apply to the rows of the first.
//!
//! Invariant: a snapshot's summary records its commit id. The committer checks for that id in the same
//! metadata on which it bases its commit, and the catalog accepts only one successor of that metadata. So a
//! commit is never applied twice, whichever process retries it and whenever.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use arrow::array::{AsArray, RecordBatch};
use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::element::CheckpointId;
use streamkeeper_dataflow::metrics::TaskMetrics;
use streamkeeper_dataflow::operator::OperatorContext;
use streamkeeper_dataflow::sink::{Committable, Committer, Sink, SinkWriter, restored_state};
use streamkeeper_dataflow::{OperatorError, OperatorResult, notice};
use streamkeeper_net::backoff::Backoff;

use super::super::format::manifest::{Content, ContentFile};
use super::super::format::metadata::{Snapshot, Update};
use super::super::table::Table;
use super::super::uuid;
use super::snapshot::PendingSnapshot;
use super::writer::WriteRound;
use super::{IcebergWriteTarget, check_writable};
use crate::api::connector::OptionMap;

/// Snapshot summary keys: the commit id, the id of the sink and run, and the checkpoint id.
const COMMIT: &str = "streamkeeper.commit-id";
const STREAM: &str = "streamkeeper.sink-id";
const CHECKPOINT: &str = "streamkeeper.checkpoint-id";

/// Maximum retries of a commit after conflicts, and after transient catalog or storage failures. After that
/// the job restarts.
const MAX_CONFLICTS: u32 = 50;
const MAX_FAILURES: u32 = 4;
const BACKOFF: Backoff = Backoff::from_millis(20, 2_000);
const FRESH: Duration = Duration::from_secs(60);

/// A pending commit, which becomes one snapshot. It is stored in checkpoints, so the field order must not
/// change.
#[derive(Debug, Serialize, Deserialize)]
struct Commit {
    id: String,
    stream: String,
    checkpoint: CheckpointId,
    /// Database and name of the table, which a later version of the job may no longer write to; and its UUID.
    place: (String, String),
    table: String,
    branch: String,
    overwrites: bool,
    files: Vec<ContentFile>,
}

#[derive(Clone)]
pub(super) struct IcebergSink {
    target: Arc<IcebergWriteTarget>,
    /// The commits that were prepared here within [`FRESH`], and when. Others may have been made so long ago that no snapshot tells of it.
    fresh: Arc<Mutex<HashMap<String, Instant>>>,
}

/// Collects the write rounds of all writers.
struct RoundCollector {
    sink: IcebergSink,
    stream: String,
    /// As they came.
    rounds: Vec<Vec<u8>>,
    is_finished: bool,
    /// An overwrite is made once, with all rows.
    has_overwritten: bool,
    metrics: Arc<TaskMetrics>,
}

/// Stored in the state in place of write rounds, once the table has been overwritten.
const OVERWRITTEN: &[u8] = b"";

fn decoded<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> OperatorResult<T> {
    postcard::from_bytes(bytes).map_err(|e| {
        OperatorError::fatal(format!("cannot deserialize the pending files of an Iceberg table: {e}"))
    })
}

impl Sink<RecordBatch> for IcebergSink {
    fn writer(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SinkWriter<RecordBatch>>> {
        let mut rounds = restored_state(context)?;
        let has_overwritten = rounds.iter().any(|round| round == OVERWRITTEN);
        rounds.retain(|round| round != OVERWRITTEN);
        let (sink, stream) = (self.clone(), format!("{}/{}", context.lineage, context.uid));
        let metrics = context.metrics.clone();
        Ok(Box::new(RoundCollector { sink, stream, rounds, is_finished: false, has_overwritten, metrics }))
    }

    fn committer(&self) -> Option<Arc<dyn Committer>> {
        Some(Arc::new(self.clone()))
    }
}

/// The files of each snapshot, in order.
fn snapshots(rounds: Vec<WriteRound>) -> Vec<Vec<ContentFile>> {
    let (mut snapshots, mut last) = (Vec::<Vec<ContentFile>>::new(), HashMap::new());
    for WriteRound { subtask, files, .. } in rounds {
        let deletes = files.iter().any(|file| file.content == Content::EqualityDeletes);
        let at = *last.entry(subtask).and_modify(|at| *at += usize::from(deletes)).or_insert(0);
        snapshots.resize_with(snapshots.len().max(at + 1), Vec::new);
        snapshots[at].extend(files);
    }
    snapshots
}

impl SinkWriter<RecordBatch> for RoundCollector {
    fn write(&mut self, batch: RecordBatch) -> OperatorResult<()> {
        let rounds = batch.columns().first().and_then(|rounds| rounds.as_binary_opt::<i32>());
        for round in rounds
            .ok_or_else(|| {
                OperatorError::fatal("the Iceberg committer received data rows instead of file lists")
            })?
            .iter()
            .flatten()
        {
            let files = decoded::<WriteRound>(round)?.files;
            let rows: i64 =
                files.iter().filter(|file| file.content == Content::Data).map(|file| file.records).sum();
            // People ask how many rows a sink has written. The report itself was counted as one.
            self.metrics.num_records_out.add(rows.unsigned_abs().saturating_sub(1));
            self.rounds.push(round.to_vec());
        }
        Ok(())
    }

    fn prepare_commit(&mut self, checkpoint: CheckpointId) -> OperatorResult<Vec<Committable>> {
        let IcebergWriteTarget { overwrites, branch, place, .. } = &*self.sink.target;
        if *overwrites && (!self.is_finished || self.has_overwritten) {
            return Ok(Vec::new());
        }
        self.has_overwritten = *overwrites;
        let rounds = self
            .rounds
            .drain(..)
            .map(|round| decoded(&round))
            .collect::<OperatorResult<Vec<WriteRound>>>()?;
        let table = rounds.first().map(|round| round.table.clone()).unwrap_or_default();
        let mut snapshots = snapshots(rounds);
        if *overwrites && snapshots.is_empty() {
            snapshots.push(Vec::new());
        }
        let commit = |files| {
            let (id, stream, table, branch) =
                (format!("{:032x}", uuid()?), self.stream.clone(), table.clone(), branch.clone());
            self.sink.fresh().insert(id.clone(), Instant::now());
            let place = (place.database.clone(), place.name.clone());
            let commit =
                Commit { id, stream, checkpoint, place, table, branch, overwrites: *overwrites, files };
            postcard::to_allocvec(&commit).map_err(OperatorError::fatal)
        };
        snapshots.into_iter().map(commit).collect()
    }

    fn state(&self) -> Vec<Vec<u8>> {
        self.rounds.iter().cloned().chain(self.has_overwritten.then(|| OVERWRITTEN.to_vec())).collect()
    }

    fn finish(&mut self) {
        self.is_finished = true;
    }
}

impl Commit {
    fn is_in(&self, snapshot: &Snapshot) -> bool {
        snapshot.summary.get(COMMIT) == Some(&self.id)
    }

    /// Whether a commit of some time ago was made, although no snapshot names it: that may have expired.
    fn was_made(&self, table: &Table) -> OperatorResult<bool> {
        let metadata = &table.metadata;
        let is_later = |snapshot: &Snapshot| {
            let checkpoint = snapshot.summary.get(CHECKPOINT).and_then(|number| number.parse().ok());
            snapshot.summary.get(STREAM) == Some(&self.stream) && checkpoint > Some(self.checkpoint)
        };
        if metadata.snapshots.values().any(is_later) {
            return Ok(true);
        }
        let have_expired = (metadata.snapshots.len() as i64) < metadata.last_sequence;
        // The first snapshot that is left behind it has its files, unless these were compacted before: then they have expired too.
        let is_first =
            |snapshot: &&Snapshot| snapshot.parent.is_some_and(|id| !metadata.snapshots.contains_key(&id));
        let own: HashSet<&str> = self.files.iter().map(|file| file.path.as_str()).collect();
        for first in metadata.snapshots.values().filter(is_first) {
            let mut is_listed = false;
            for manifest in table.manifests(first)? {
                table.entries(&manifest, |entry| is_listed |= own.contains(entry.file.path.as_str()))?;
            }
            if is_listed {
                return Ok(true);
            }
        }
        for ContentFile { path, .. } in &self.files {
            if table.storage.has(path)? {
                continue;
            }
            let what = format!("{path} of checkpoint {} is missing", self.checkpoint);
            if !have_expired {
                return Err(table.wrong(format!(
                    "{what}, and was never committed: it may have been removed as an orphan"
                )));
            }
            notice::warn(format_args!(
                "Iceberg table `{}`: {what}. Assuming that it was committed, compacted and expired; \
                 if it was removed as an orphan, its rows are missing",
                table.name
            ));
            return Ok(true);
        }
        Ok(false)
    }
}

impl IcebergSink {
    pub(super) fn new(target: Arc<IcebergWriteTarget>) -> Self {
        Self { target, fresh: Arc::default() }
    }

    fn fresh(&self) -> MutexGuard<'_, HashMap<String, Instant>> {
        let mut fresh = self.fresh.lock().unwrap_or_else(PoisonError::into_inner);
        fresh.retain(|_, prepared| prepared.elapsed() < FRESH);
        fresh
    }

    /// True when the commit is made. `refused`: the snapshot before, which the catalog has not taken.
    fn try_commit(&self, commit: &Commit, refused: &mut Option<PendingSnapshot>) -> OperatorResult<bool> {
        let target = &self.target;
        let place = target.place.beside(&commit.place.0, &commit.place.1);
        let table = place.load()?;
        table.check_same(&commit.table)?;
        if table.metadata.snapshots.values().any(|snapshot| commit.is_in(snapshot)) {
            return Ok(true);
        }
        // Another has its number, so that not even a request that is still on its way can commit it.
        if let Some(draft) =
            refused.take().filter(|draft| draft.snapshot.sequence <= table.metadata.last_sequence)
        {
            draft.discard(&table);
        }
        let is_fresh = self.fresh().contains_key(&commit.id);
        if !is_fresh && commit.was_made(&table)? {
            return Ok(true);
        }
        check_writable(&table, &commit.branch)?;
        let options = target.declared.options.iter();
        let mut summary: OptionMap = options
            .filter_map(|(key, value)| Some((key.strip_prefix("snapshot-property.")?.into(), value.clone())))
            .collect();
        let own =
            [(COMMIT, &commit.id), (STREAM, &commit.stream), (CHECKPOINT, &commit.checkpoint.to_string())];
        summary.extend(own.map(|(key, value)| (key.to_owned(), value.clone())));
        let draft =
            PendingSnapshot::write(&table, &commit.branch, (&commit.files, commit.overwrites), summary)?;
        let is_made = place.commit(&table, Update::Snapshot(&commit.branch, &draft.snapshot))?;
        *refused = Some(draft);
        Ok(is_made)
    }
}

impl Committer for IcebergSink {
    fn commit(&self, committables: &[Committable]) -> OperatorResult<()> {
        for committable in committables {
            let commit: Commit = decoded(committable)?;
            let (mut conflicts, mut failures, mut refused) = (0, 0, None);
            loop {
                match self.try_commit(&commit, &mut refused) {
                    Ok(true) => break,
                    Ok(false) if conflicts < MAX_CONFLICTS => conflicts += 1,
                    Ok(false) => {
                        return Err(OperatorError::recoverable(format!(
                            "{}: the commit conflicted with concurrent commits {MAX_CONFLICTS} times \
                             in a row",
                            self.target.place.description()
                        )));
                    }
                    Err(error) if error.is_recoverable() && failures < MAX_FAILURES => {
                        notice::warn(format_args!("{error}; retrying the commit"));
                        failures += 1;
                    }
                    Err(error) => return Err(error),
                }
                // By chance, so that those who have met do not meet again.
                let most_ms = BACKOFF.delay_ms(conflicts + 2 * failures);
                std::thread::sleep(Duration::from_millis(most_ms / 4 + uuid()? as u64 % (most_ms * 3 / 4)));
            }
        }
        Ok(())
    }

    /// Files that no checkpoint holds stay: nobody reads them, and Iceberg's own tools remove them as orphans.
    fn recover(&self, _: &str, _: Option<u32>, committables: &[Committable]) -> OperatorResult<()> {
        self.commit(committables)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deletes_of_a_later_round_come_in_a_later_snapshot() {
        let round = |subtask, path: &str, content| WriteRound {
            subtask,
            table: String::new(),
            files: vec![ContentFile { path: path.to_owned(), content, ..ContentFile::default() }],
        };
        let rounds = vec![
            round(0, "a", Content::EqualityDeletes),
            round(0, "b", Content::Data),
            round(0, "c", Content::EqualityDeletes),
            round(1, "d", Content::EqualityDeletes),
            round(0, "e", Content::Data),
        ];
        let paths = |files: Vec<ContentFile>| files.into_iter().map(|file| file.path).collect::<String>();
        assert_eq!(snapshots(rounds).into_iter().map(paths).collect::<Vec<_>>(), ["abd", "ce"]);
    }
}
