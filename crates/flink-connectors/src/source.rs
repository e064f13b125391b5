//! A FLIP-27 source that runs in a JVM. Flink's enumerator pushes splits and exchanges events with its
//! readers, so the enumerator and all readers run in one JVM, which belongs to subtask 0.
//!
//! The JVM's whole state is the payload of one *state split*. Each of Flink's splits is represented by a
//! *mirror split* without a payload, for which the runtime generates and stores a watermark.
//!
//! Invariants: the JVM sends its state in the same stream as its rows, and the state covers exactly the
//! preceding rows. A barrier is deferred until those rows are emitted. If the task cannot defer the barrier,
//! the rows are stored with the state.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use arrow::array::{ArrayRef, Int32Array, RecordBatch};
use arrow::datatypes::{DataType as ArrowType, Field as ArrowField, Schema, SchemaRef};
use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::api::bad_rows::{BadRow, BadRows};
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::source::{Assignment, Poll, Source, SourceReader, Split, SplitEnumerator};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::transport::channel::Signal;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use crate::protocol::{Frame, Payload, tag};
use crate::stored::{decode, encode};
use crate::table::ConnectorSpec;
use crate::worker::Worker;

/// The id of the split whose payload holds the JVM's whole state.
const STATE_SPLIT: &str = "$flink-source";
/// How long an idle reader waits. The worker wakes it earlier for each frame.
const IDLE_WAIT_MS: Timestamp = 1000;
/// Maximum number of pending checkpoints that are tracked in order to notify the connector of their
/// completion.
const MAX_PENDING_CHECKPOINTS: usize = 1000;

/// The payload of the state split.
#[derive(Debug, Default, Serialize, Deserialize)]
struct SourceState {
    /// The enumerator and the splits, in the JVM's encoding; empty for a new job.
    connector: Vec<u8>,
    /// The number of splits in the checkpoint that mirror one of Flink's splits.
    mirrors: usize,
    /// The frames that the state covers, but that were not emitted.
    unemitted: Vec<Frame>,
    /// The schema of the rows in `unemitted`, as text.
    columns: String,
}

fn new_split(id: &str, payload: Vec<u8>) -> Split {
    Split { id: id.to_owned(), payload, watermark: MIN_WATERMARK }
}

#[derive(Clone)]
pub(crate) struct JarSource {
    pub(crate) spec: ConnectorSpec,
    /// The schema of the JVM's batches.
    pub(crate) schema: SchemaRef,
    pub(crate) is_bounded: bool,
    /// The number of Flink source readers that the JVM runs.
    pub(crate) readers: usize,
    /// Whether batches get an extra column that identifies their split.
    pub(crate) tags_splits: bool,
}

impl Source<RecordBatch> for JarSource {
    fn enumerator(&self, _: usize, restored: Option<&[u8]>) -> OperatorResult<Box<dyn SplitEnumerator>> {
        Ok(Box::new(FirstSubtaskEnumerator(match restored {
            Some(bytes) => decode(bytes)?,
            None => [new_split(STATE_SPLIT, encode(&SourceState::default())?)].into(),
        })))
    }

    fn reader(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<RecordBatch>>> {
        let source = self.clone();
        let parallelism = self.readers;
        let has_dead_letters = context.bad_rows().has_dead_letters();
        let start = move |state: &[u8], waker| {
            let worker = source.spec.connectors.start(Some(waker))?;
            source.spec.open(worker, tag::OPEN_SOURCE, |payload| {
                payload.count(parallelism).bytes(state).flag(has_dead_letters)
            })
        };
        let reader = JarReader::new(Box::new(start), &self.schema, self.tags_splits, context.waker.clone());
        Ok(Box::new(JarReader { bad_rows: context.bad_rows(), ..reader }))
    }

    fn is_bounded(&self) -> bool {
        self.is_bounded
    }
}

/// Assigns all splits to subtask 0.
struct FirstSubtaskEnumerator(VecDeque<Split>);

impl SplitEnumerator for FirstSubtaskEnumerator {
    fn next_split(&mut self, subtask: usize) -> Assignment {
        let next = if subtask == 0 { self.0.pop_front() } else { None };
        next.map_or(Assignment::NoMoreSplits, Assignment::Split)
    }

    fn add_splits_back(&mut self, splits: Vec<Split>) {
        self.0.extend(splits);
    }

    fn snapshot(&self) -> OperatorResult<Vec<u8>> {
        encode(&self.0)
    }
}

/// Starts a JVM, and restores the connector from the given state.
type StartWorker = Box<dyn Fn(&[u8], Arc<Signal>) -> OperatorResult<Worker>>;

/// The progress of the request for the JVM's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StateRequest {
    None,
    Sent,
    /// The next frame is the JVM's state, and the task has had a chance to take its snapshot.
    Offered,
}

struct JarReader {
    start_worker: StartWorker,
    bad_rows: BadRows,
    schema: SchemaRef,
    /// The schema with the split column, if batches get one.
    tagged_schema: Option<SchemaRef>,
    waker: Arc<Signal>,
    /// The state split's payload, until the JVM is started from it.
    restored: Option<SourceState>,
    worker: Option<Worker>,
    /// Frames that were received and not yet handled. The queue holds several frames only after a barrier
    /// that was not deferred.
    frames: VecDeque<Frame>,
    /// A worker error from a method that cannot return it. The next poll returns it.
    failure: Option<OperatorError>,
    /// The ids of the splits that mirror Flink's splits.
    mirrors: BTreeSet<String>,
    /// Restored splits that the JVM has not announced yet. They hold back the watermark until the JVM has
    /// started.
    unconfirmed_splits: BTreeSet<String>,
    is_started: bool,
    is_finished: bool,
    state_request: StateRequest,
    /// The id that the JVM gave its latest snapshot.
    snapshot_id: Option<i64>,
    /// The JVM's snapshot id for each pending checkpoint.
    pending_snapshot_ids: BTreeMap<CheckpointId, i64>,
}

impl JarReader {
    fn new(start: StartWorker, schema: &SchemaRef, tags_splits: bool, waker: Arc<Signal>) -> Self {
        let column = Arc::new(ArrowField::new("$split", ArrowType::Int32, true));
        let fields: Vec<_> = schema.fields().iter().cloned().chain([column]).collect();
        Self {
            start_worker: start,
            bad_rows: BadRows::default(),
            schema: schema.clone(),
            tagged_schema: tags_splits.then(|| Arc::new(Schema::new(fields))),
            waker,
            restored: None,
            worker: None,
            frames: VecDeque::new(),
            failure: None,
            mirrors: BTreeSet::new(),
            unconfirmed_splits: BTreeSet::new(),
            is_started: false,
            is_finished: false,
            state_request: StateRequest::None,
            snapshot_id: None,
            pending_snapshot_ids: BTreeMap::new(),
        }
    }

    fn schema_text(&self) -> String {
        let columns =
            self.schema.fields().iter().map(|field| format!("{} {}", field.name(), field.data_type()));
        columns.collect::<Vec<_>>().join(", ")
    }

    fn start_once_splits_are_restored(&mut self) -> OperatorResult<()> {
        let Some(state) = self.restored.take_if(|state| state.mirrors <= self.mirrors.len()) else {
            return Ok(());
        };
        if !state.unemitted.is_empty() && state.columns != self.schema_text() {
            return Err(OperatorError::fatal(format!(
                "the checkpoint was taken while the source was paused, and holds rows with the columns ({}): \
                 restore it with the earlier query, and take a savepoint of the running job",
                state.columns
            )));
        }
        self.frames = state.unemitted.into();
        self.worker = Some((self.start_worker)(&state.connector, self.waker.clone())?);
        Ok(())
    }

    /// Calls the worker, if there is one and it has not failed. Stores the call's error, which the next poll
    /// returns.
    fn with_worker<T>(&mut self, call: impl FnOnce(&mut Worker) -> OperatorResult<T>) -> Option<T> {
        if self.failure.is_some() {
            return None;
        }
        let worker = self.worker.as_mut()?;
        call(worker).map_err(|error| self.failure = Some(error)).ok()
    }

    fn peek_frame_tag(&mut self) -> Option<u8> {
        if self.frames.is_empty() {
            let frame = self.with_worker(Worker::try_receive).flatten();
            self.frames.extend(frame);
        }
        self.frames.front().map(|frame| frame.tag)
    }

    fn request_state(&mut self) {
        if self.state_request == StateRequest::None
            && self.with_worker(|worker| worker.send(tag::SNAPSHOT, &Payload::default())).is_some()
        {
            self.state_request = StateRequest::Sent;
        }
    }

    /// Yields to the task, which polls again immediately.
    fn yield_now(&self, now_ms: Timestamp) -> Poll<RecordBatch> {
        self.waker.notify();
        Poll::WaitUntil(now_ms)
    }

    fn decode_rows_frame(&self, frame: &Frame) -> OperatorResult<Poll<RecordBatch>> {
        let mut fields = frame.fields();
        let split = fields.text()?;
        let mut batch = fields.batch(&self.schema)?;
        if self.bad_rows.has_dead_letters() {
            self.bad_rows.set_source_batch(&batch, format!("the end of split {split}"));
        }
        if let Some(schema) = &self.tagged_schema {
            let hash =
                split.bytes().fold(0_i32, |hash, byte| hash.wrapping_mul(31).wrapping_add(byte.into()));
            let column: ArrayRef = Arc::new(Int32Array::from_value(hash, batch.num_rows()));
            batch = RecordBatch::try_new(schema.clone(), [batch.columns(), &[column]].concat())?;
        }
        Ok(Poll::Batch { split, batch })
    }

    fn report_malformed(&self, frame: &Frame) -> OperatorResult<()> {
        let Some(worker) = &self.worker else { return Err(frame.unexpected_frame_error()) };
        let mut fields = frame.fields();
        let error = OperatorError::fatal(worker.secrets.redact(&fields.text()?));
        let bytes = fields.bytes()?.to_vec();
        // A format does not learn the positions of its records.
        self.bad_rows.reject(error, || BadRow::Record { bytes, position: String::new() })
    }

    fn handle_frame(&mut self, frame: &Frame) -> OperatorResult<Option<Poll<RecordBatch>>> {
        match frame.tag {
            tag::ROWS => return self.decode_rows_frame(frame).map(Some),
            tag::BAD_ROW => {
                self.report_malformed(frame)?;
                // Let the task emit the letter.
                return Ok(Some(self.yield_now(MIN_WATERMARK)));
            }
            tag::SPLIT_ENDED => {
                let id = frame.fields().text()?;
                self.unconfirmed_splits.remove(&id);
                return Ok(self.mirrors.remove(&id).then_some(Poll::SplitEnd(id)));
            }
            tag::STATE => self.state_request = StateRequest::None,
            tag::DONE => self.is_started = true,
            tag::FINISHED => self.is_finished = true,
            _ => return Err(frame.unexpected_frame_error()),
        }
        Ok(None)
    }
}

impl SourceReader<RecordBatch> for JarReader {
    fn add_split(&mut self, split: Split) -> OperatorResult<()> {
        if self.worker.is_none() {
            self.unconfirmed_splits.insert(split.id.clone());
        }
        if split.id == STATE_SPLIT {
            self.restored = Some(decode(&split.payload)?);
        } else {
            self.mirrors.insert(split.id);
        }
        self.start_once_splits_are_restored()
    }

    fn found(&mut self) -> Option<Split> {
        while self.peek_frame_tag() == Some(tag::SPLIT_ADDED) {
            let id = self.frames.pop_front()?.fields().text();
            let id = id.map_err(|error| self.failure = Some(error)).ok()?;
            self.unconfirmed_splits.remove(&id);
            if !self.mirrors.contains(&id) {
                return Some(new_split(&id, Vec::new()));
            }
        }
        None
    }

    fn poll(&mut self, now_ms: Timestamp) -> OperatorResult<Poll<RecordBatch>> {
        loop {
            if self.is_started
                && let Some(id) = self.unconfirmed_splits.pop_first()
            {
                self.mirrors.remove(&id);
                return Ok(Poll::SplitEnd(id));
            }
            let next = self.peek_frame_tag();
            self.failure.clone().map_or(Ok(()), Err)?;
            match next {
                None if self.worker.is_none() || self.is_finished => return Ok(Poll::NeedSplit),
                None => return Ok(Poll::WaitUntil(now_ms + IDLE_WAIT_MS)),
                Some(tag::SPLIT_ADDED) => return Ok(self.yield_now(now_ms)),
                Some(tag::STATE) if self.state_request == StateRequest::Sent => {
                    self.state_request = StateRequest::Offered;
                    return Ok(self.yield_now(now_ms));
                }
                Some(_) => {}
            }
            if let Some(frame) = self.frames.pop_front()
                && let Some(result) = self.handle_frame(&frame)?
            {
                return Ok(result);
            }
        }
    }

    fn has_unread(&self, _: &str) -> bool {
        !self.is_started || !self.frames.is_empty()
    }

    fn can_pause(&self) -> bool {
        true
    }

    fn defers_checkpoint(&mut self) -> bool {
        // Do not defer once finished: the task no longer polls, so it would never consume the frames that
        // precede the STATE frame.
        if self.is_finished {
            return false;
        }
        self.request_state();
        self.peek_frame_tag() != Some(tag::STATE) && self.worker.is_some() && self.failure.is_none()
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        let mirrors = self.mirrors.iter().map(|id| new_split(id, Vec::new())).collect();
        if self.worker.is_none() {
            let state = self.restored.iter().map(|state| Ok(new_split(STATE_SPLIT, encode(state)?)));
            return Ok([state.collect::<OperatorResult<Vec<_>>>()?, mirrors].concat());
        }

        self.request_state();
        let state_index = loop {
            self.failure.clone().map_or(Ok(()), Err)?;
            match self.frames.iter().position(|frame| frame.tag == tag::STATE) {
                Some(state_index) => break state_index,
                None => {
                    let frame = self.with_worker(Worker::receive);
                    self.frames.extend(frame);
                }
            }
        };

        let mut fields = self.frames[state_index].fields();
        self.snapshot_id = Some(fields.long()?);
        // Omit the DONE and FINISHED frames, because a restored JVM sends them again.
        let unemitted =
            self.frames.range(..state_index).filter(|frame| !matches!(frame.tag, tag::DONE | tag::FINISHED));
        let state = SourceState {
            connector: fields.bytes()?.to_vec(),
            mirrors: self.mirrors.len(),
            unemitted: unemitted.cloned().collect(),
            columns: self.schema_text(),
        };
        Ok([vec![new_split(STATE_SPLIT, encode(&state)?)], mirrors].concat())
    }

    fn needs_idle_checkpoint(&self) -> bool {
        // A connector may act on any checkpoint, and its snapshot may have side effects.
        true
    }

    fn on_checkpoint(&mut self, checkpoint: CheckpointId) {
        self.pending_snapshot_ids.extend(self.snapshot_id.map(|id| (checkpoint, id)));
        if self.pending_snapshot_ids.len() > MAX_PENDING_CHECKPOINTS {
            self.pending_snapshot_ids.pop_first();
        }
    }

    fn on_checkpoint_complete(&mut self, checkpoint: CheckpointId) {
        self.pending_snapshot_ids = self.pending_snapshot_ids.split_off(&checkpoint);
        if let Some(id) = self.pending_snapshot_ids.remove(&checkpoint) {
            self.with_worker(|worker| worker.send(tag::COMMIT, &Payload::default().long(id)));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// A reader whose JVM is replaced by a script that sends these frames.
    fn reader(frames: &[(u8, Payload)], splits: Vec<Split>) -> JarReader {
        let framed =
            frames.iter().flat_map(|(tag, payload)| [vec![*tag], Payload::default().bytes(&payload.0).0]);
        let escaped: String = framed.flatten().map(|byte| format!("\\{byte:03o}")).collect();
        let start = move |_: &[u8], waker| {
            let mut command = Command::new("sh");
            // The script exits when it receives the CLOSE frame.
            let script =
                format!("printf '{escaped}' >&0; until [ \"$(head -c 1 | tr -d '\\0')\" = x ]; do :; done");
            command.args(["-c", &script]);
            Ok(Worker::start(command, Some(waker)).unwrap())
        };
        let mut reader = JarReader::new(Box::new(start), &Arc::new(Schema::empty()), false, Arc::default());
        splits.into_iter().for_each(|split| reader.add_split(split).unwrap());
        reader
    }

    fn initial_splits() -> Vec<Split> {
        vec![new_split(STATE_SPLIT, encode(&SourceState::default()).unwrap())]
    }

    fn split_frame(tag: u8, split: &str) -> (u8, Payload) {
        (tag, Payload::default().bytes(split))
    }

    fn rows_frame(split: &str, count: usize) -> (u8, Payload) {
        (tag::ROWS, Payload::default().bytes(split).count(count))
    }

    fn empty_frame(tag: u8) -> (u8, Payload) {
        (tag, Payload::default())
    }

    fn state_frame() -> (u8, Payload) {
        (tag::STATE, Payload::default().long(1).bytes("state"))
    }

    /// Drives a reader as its task does, until `stop` returns true or the reader needs a split. Returns the
    /// emitted events.
    fn drive(reader: &mut JarReader, stop: fn(&mut JarReader) -> bool) -> Vec<String> {
        let mut events = Vec::new();
        while !stop(reader) {
            if let Some(split) = reader.found() {
                events.push(format!("add {}", split.id));
                reader.add_split(split).unwrap();
                continue;
            }
            match reader.poll(0).unwrap() {
                Poll::Batch { split, batch } => events.push(format!("{} of {split}", batch.num_rows())),
                Poll::SplitEnd(id) => events.push(format!("end {id}")),
                Poll::WaitUntil(_) => reader.waker.wait(None),
                Poll::NeedSplit => break,
            }
        }
        events
    }

    #[test]
    fn barrier_is_deferred_until_rows_preceding_the_state_frame_are_emitted() {
        let frames = [
            empty_frame(tag::DONE),
            split_frame(tag::SPLIT_ADDED, "a"),
            rows_frame("a", 2),
            state_frame(),
            rows_frame("a", 3),
        ];
        let mut reader = reader(&frames, initial_splits());
        let events = drive(&mut reader, |reader| !reader.defers_checkpoint());
        assert_eq!(events, ["end $flink-source", "add a", "2 of a"]);
        let stored: SourceState = decode(&reader.snapshot().unwrap()[0].payload).unwrap();
        assert_eq!((&*stored.connector, stored.mirrors, stored.unemitted.len()), (&b"state"[..], 1, 0));
    }

    #[test]
    fn rows_that_were_not_emitted_before_a_barrier_are_restored() {
        let frames = [
            empty_frame(tag::DONE),
            split_frame(tag::SPLIT_ADDED, "a"),
            rows_frame("a", 2),
            state_frame(),
            rows_frame("a", 3),
        ];
        let splits = reader(&frames, initial_splits()).snapshot().unwrap();
        let frames = [
            split_frame(tag::SPLIT_ADDED, "a"),
            empty_frame(tag::DONE),
            rows_frame("a", 3),
            empty_frame(tag::FINISHED),
        ];
        let events = drive(&mut reader(&frames, splits), |_| false);
        assert_eq!(events, ["add a", "2 of a", "end $flink-source", "3 of a"]);
    }

    #[test]
    fn restored_split_ends_if_the_connector_has_dropped_it() {
        let state = SourceState { mirrors: 2, ..SourceState::default() };
        let splits = vec![
            new_split(STATE_SPLIT, encode(&state).unwrap()),
            new_split("a", vec![]),
            new_split("b", vec![]),
        ];
        let frames = [split_frame(tag::SPLIT_ADDED, "b"), empty_frame(tag::DONE), empty_frame(tag::FINISHED)];
        assert_eq!(drive(&mut reader(&frames, splits), |_| false), ["end $flink-source", "end a"]);
    }
}
