//! The writer of the `http` sink: stages rows in its state, and posts them when their checkpoint completes.
//!
//! The writer posts, and not a committer, because only a task can write dead letters. A letter precedes the next
//! barrier, which also drops its request from the state, so a restore repeats both or neither.
//!
//! Invariant: a request is sent only after a completed checkpoint holds it. The sink has a single subtask,
//! which sends its restored requests first, so requests keep their order through restores and rescales.

use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_connector_api::bad_rows::{RowScreen, encode_rows};
use streamkeeper_dataflow::api::bad_rows::BadRows;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::sink::{Committable, Committer, Sink, SinkWriter, restored_state};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::json::{JsonEncoder, JsonOptions};
use streamkeeper_types::schema::Field;

use super::outbox::{Batching, Outbox, decode};
use super::sender::Sender;

/// With this many staged bytes, the sink backpressures its input until a checkpoint completes.
const BACKPRESSURE_BYTES: usize = 32 << 20;

/// Maximum staged bytes. It applies where backpressure cannot: without periodic checkpoints, and to the rows that a
/// barrier cannot overtake.
const MAX_STAGED_BYTES: usize = 256 << 20;

pub(super) struct HttpSink {
    pub(super) sender: Arc<Sender>,
    pub(super) columns: Vec<Field>,
    pub(super) json: JsonOptions,
    pub(super) screen: RowScreen,
    pub(super) batching: Batching,
    /// Like [`BACKPRESSURE_BYTES`], in rows.
    pub(super) backpressure_rows: usize,
    pub(super) has_periodic_checkpoints: bool,
}

impl Sink<RecordBatch> for HttpSink {
    fn writer(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SinkWriter<RecordBatch>>> {
        // Report an invalid URL or a missing secret before the first row.
        self.sender.endpoint()?;

        // A posted row has left its batch, so its source position is unknown.
        let dead_letters = Some(context.bad_rows().of_side_input()).filter(BadRows::has_dead_letters);
        for state in restored_state(context)? {
            self.sender.deliver(decode(&state)?, dead_letters.as_ref())?;
        }

        Ok(Box::new(Writer {
            sender: Arc::clone(&self.sender),
            encoder: JsonEncoder::new(self.json.clone(), &self.columns),
            screen: self.screen.reporting_to(context.bad_rows()),
            outbox: Outbox::new(self.batching),
            backpressure_rows: self.backpressure_rows,
            has_periodic_checkpoints: self.has_periodic_checkpoints,
            dead_letters,
            has_final_rows: false,
        }))
    }

    fn committer(&self) -> Option<Arc<dyn Committer>> {
        Some(Arc::new(FinalCommitter { sender: Arc::clone(&self.sender) }))
    }
}

struct Writer {
    sender: Arc<Sender>,
    encoder: JsonEncoder,
    screen: RowScreen,
    outbox: Outbox,
    backpressure_rows: usize,
    has_periodic_checkpoints: bool,
    /// `None` without a dead-letter table, and after the end of input, which closes that table.
    dead_letters: Option<BadRows>,
    /// Whether the input has ended, and the [`FinalCommitter`] has yet to get the remaining requests.
    has_final_rows: bool,
}

impl Writer {
    /// Stages all rows, or none if any cannot be encoded.
    fn stage(&mut self, batch: &RecordBatch) -> OperatorResult<()> {
        let mut lines = Vec::new();
        let mut ends = Vec::with_capacity(batch.num_rows());
        encode_rows(&mut self.encoder, batch, &mut lines, &mut ends)?;
        let lines = std::str::from_utf8(&lines).map_err(OperatorError::fatal)?;

        let mut start = 0;
        for end in ends {
            self.outbox.push(&lines[start..end]);
            start = end + 1;
        }
        if self.outbox.memory_bytes() > MAX_STAGED_BYTES {
            return Err(self.limit_error());
        }
        Ok(())
    }

    fn limit_error(&self) -> OperatorError {
        let remedy = if self.has_periodic_checkpoints {
            "Write the query's result to files or to a topic, and post it from there with a second job"
        } else {
            "SET 'execution.checkpointing.interval' = '1 s' to post them in parts"
        };
        OperatorError::fatal(format!(
            "cannot post to `{}`: more than {} MiB of rows wait for one checkpoint. {remedy}",
            self.sender.table,
            MAX_STAGED_BYTES >> 20
        ))
    }
}

impl SinkWriter<RecordBatch> for Writer {
    fn write(&mut self, batch: RecordBatch) -> OperatorResult<()> {
        self.screen.clone().write(&batch, &mut |rows| self.stage(rows))
    }

    fn is_full(&self) -> bool {
        let is_over_limit = self.outbox.memory_bytes() >= BACKPRESSURE_BYTES
            || self.outbox.row_count() >= self.backpressure_rows;
        is_over_limit && self.has_periodic_checkpoints
    }

    /// Keeps the dead-letter table open until the last rows are posted.
    fn delays_end_of_input(&self) -> bool {
        self.dead_letters.is_some() && self.has_periodic_checkpoints && self.outbox.row_count() > 0
    }

    fn finish(&mut self) {
        self.dead_letters = None;
        self.has_final_rows = true;
    }

    fn prepare_commit(&mut self, checkpoint: CheckpointId) -> OperatorResult<Vec<Committable>> {
        self.outbox.seal(checkpoint);
        if std::mem::take(&mut self.has_final_rows) { Ok(self.state()) } else { Ok(Vec::new()) }
    }

    fn state(&self) -> Vec<Vec<u8>> {
        Vec::from_iter(self.outbox.encode())
    }

    fn deliver(&mut self, checkpoint: CheckpointId) -> OperatorResult<()> {
        let requests = std::iter::from_fn(|| self.outbox.pop_committed(checkpoint));
        self.sender.deliver(requests, self.dead_letters.as_ref())
    }
}

/// Posts the last requests of a job whose writer has failed after the final checkpoint. Its committables are a copy
/// of the writer's state, so all other commits are left to the running or the restored writer.
struct FinalCommitter {
    sender: Arc<Sender>,
}

impl Committer for FinalCommitter {
    fn commit(&self, _committables: &[Committable]) -> OperatorResult<()> {
        Ok(())
    }

    fn recover(
        &self,
        _chain_id: &str,
        _attempt: Option<u32>,
        _committables: &[Committable],
    ) -> OperatorResult<()> {
        Ok(())
    }

    fn commit_last(&self, _chain_id: &str, committables: &[Committable]) -> OperatorResult<()> {
        committables.iter().try_for_each(|committable| self.sender.deliver(decode(committable)?, None))
    }

    fn is_latency_sensitive(&self) -> bool {
        true
    }
}
