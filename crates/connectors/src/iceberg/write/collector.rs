//! Collects the [`WriteRound`]s (batches of finished files) of all subtasks, and groups their files into the
//! commits of a checkpoint.
//!
//! Invariant: the rounds before a barrier form one snapshot, except that a subtask's later round with
//! equality deletes forms the next one, because those deletes must apply to the rows of its earlier rounds.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::array::{AsArray, RecordBatch};
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::sink::{Committable, Committer, Sink, SinkWriter, restored_state};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::monitoring::metrics::TaskMetrics;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::super::format::manifest::{Content, ContentFile};
use super::super::random_uuid;
use super::IcebergWriteTarget;
use super::commit::{Commit, decode_error, sink_id};
use super::committer::{IcebergCommitter, ResolverLock};
use super::compaction::BackgroundCompactor;
use super::contents::replacement_commit;
use super::writer::WriteRound;

/// Stored in the state in place of write rounds, once the table has been overwritten.
const OVERWRITTEN_MARKER: &[u8] = b"";

pub(super) struct IcebergSink {
    pub(super) committer: Arc<IcebergCommitter>,
    pub(super) is_resnapshot: bool,
}

struct RoundCollector {
    committer: Arc<IcebergCommitter>,
    sink_id: String,
    /// The serialized write rounds, in arrival order.
    rounds: Vec<Vec<u8>>,
    is_finished: bool,
    /// The first checkpoint after the end of the input.
    final_checkpoint: Option<CheckpointId>,
    compactor: Arc<BackgroundCompactor>,
    resolver: Arc<ResolverLock>,
    /// Whether the overwrite was committed. It is committed only once, with all rows.
    has_overwritten: bool,
    /// Whether the next commit replaces the table's contents.
    replaces_contents: bool,
    metrics: Arc<TaskMetrics>,
}

fn decode_round(round: &[u8]) -> OperatorResult<WriteRound> {
    postcard::from_bytes(round).map_err(decode_error)
}

impl Sink<RecordBatch> for IcebergSink {
    fn writer(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SinkWriter<RecordBatch>>> {
        let mut rounds = restored_state(context)?;
        let has_overwritten = rounds.iter().any(|round| round == OVERWRITTEN_MARKER);
        rounds.retain(|round| round != OVERWRITTEN_MARKER);
        Ok(Box::new(RoundCollector {
            committer: self.committer.clone(),
            sink_id: sink_id(&context.lineage, &context.uid),
            compactor: self.committer.start_compactor(),
            resolver: self.committer.start_resolver(context.memory.clone()),
            final_checkpoint: None,
            rounds,
            is_finished: false,
            has_overwritten,
            replaces_contents: self.is_resnapshot && context.is_fresh_start(),
            metrics: context.metrics.clone(),
        }))
    }

    fn committer(&self) -> Option<Arc<dyn Committer>> {
        Some(self.committer.clone())
    }
}

/// Groups the files of write rounds into snapshots, in commit order.
fn group_into_snapshots(rounds: Vec<WriteRound>) -> Vec<Vec<ContentFile>> {
    let mut snapshots = Vec::<Vec<ContentFile>>::new();
    let mut snapshot_by_subtask = HashMap::new();
    for WriteRound { subtask, files, .. } in rounds {
        let has_deletes = files.iter().any(|file| file.content == Content::EqualityDeletes);
        let at =
            *snapshot_by_subtask.entry(subtask).and_modify(|at| *at += usize::from(has_deletes)).or_insert(0);
        snapshots.resize_with(snapshots.len().max(at + 1), Vec::new);
        snapshots[at].extend(files);
    }
    snapshots
}

impl SinkWriter<RecordBatch> for RoundCollector {
    fn write(&mut self, batch: RecordBatch) -> OperatorResult<()> {
        let rounds = batch.columns().first().and_then(|rounds| rounds.as_binary_opt::<i32>());
        let rounds = rounds.ok_or_else(|| {
            OperatorError::fatal("the Iceberg committer received data rows instead of file lists")
        })?;
        for round in rounds.iter().flatten() {
            let files = decode_round(round)?.files;
            let rows: i64 =
                files.iter().filter(|file| file.content == Content::Data).map(|file| file.records).sum();
            // The metric counts the rows written. Subtract one, because the round's report was already
            // counted as a record.
            self.metrics.num_records_out.add(rows.unsigned_abs().saturating_sub(1));
            self.rounds.push(round.to_vec());
        }
        Ok(())
    }

    fn prepare_commit(&mut self, checkpoint: CheckpointId) -> OperatorResult<Vec<Committable>> {
        if self.is_finished {
            self.final_checkpoint.get_or_insert(checkpoint);
        }
        let IcebergWriteTarget { overwrites, branch, table_ref, .. } = &*self.committer.target;
        if *overwrites && (!self.is_finished || self.has_overwritten) {
            return Ok(Vec::new());
        }
        self.has_overwritten = *overwrites;

        let rounds =
            self.rounds.drain(..).map(|round| decode_round(&round)).collect::<OperatorResult<Vec<_>>>()?;
        let table_uuid = rounds.first().map(|round| round.table.clone()).unwrap_or_default();
        let mut snapshots = group_into_snapshots(rounds);
        if std::mem::take(&mut self.replaces_contents) {
            let commit = replacement_commit(&self.committer, snapshots)?;
            return Ok(vec![
                Commit { sink: self.sink_id.clone(), checkpoint, table_uuid, ..commit }.encode()?,
            ]);
        }
        if *overwrites && snapshots.is_empty() {
            snapshots.push(Vec::new());
        }

        let commit = |files| {
            let id = format!("{:032x}", random_uuid()?);
            let commit = Commit {
                base_sequence: Some(self.committer.prepare(&id)),
                id,
                sink: self.sink_id.clone(),
                checkpoint,
                table_name: (table_ref.database.clone(), table_ref.name.clone()),
                table_uuid: table_uuid.clone(),
                branch: branch.clone(),
                overwrites: *overwrites,
                replacement_rounds: None,
                files,
            };
            commit.encode()
        };

        snapshots.into_iter().map(commit).collect()
    }

    fn state(&self) -> Vec<Vec<u8>> {
        let mut state = self.rounds.clone();
        if self.has_overwritten {
            state.push(OVERWRITTEN_MARKER.to_vec());
        }
        state
    }

    fn on_committed(&mut self, checkpoint: CheckpointId) {
        if let Ok(mut resolver) = self.resolver.try_lock() {
            resolver.enforce_memory_limit();
        }
        if self.final_checkpoint.is_some_and(|last| last <= checkpoint) {
            self.compactor.finish();
        }
    }

    fn finish(&mut self) {
        self.is_finished = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deletes_of_a_later_write_round_are_committed_in_a_later_snapshot() {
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
        assert_eq!(group_into_snapshots(rounds).into_iter().map(paths).collect::<Vec<_>>(), ["abd", "ce"]);
    }
}
