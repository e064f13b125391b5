//! Buffers the results of a query for a client that fetches them while the job runs.
//!
//! Each batch is a frame with a position, counted from 0, and an empty frame marks the end. Fetching from a
//! position acknowledges all earlier frames, which are then dropped.
//!
//! Invariants: a frame is retained until the next one is requested, so a lost response is harmless. The job
//! does not finish before the client has seen the end. The buffer is bounded, because the job is
//! backpressured while the client does not fetch.
//!
//! After a restart, the sink's new attempt starts over at position 0. A client that has fetched rows of
//! another attempt gets an error.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::committer::Committable;
use super::operator::OperatorContext;
use super::sink::{Sink, SinkWriter};
use crate::base::error::{OperatorError, OperatorResult};
use crate::base::ids::CheckpointId;
use crate::data::batch::Batch;
use crate::transport::channel::Signal;

/// The job is backpressured when this many bytes are buffered.
const CAPACITY_BYTES: usize = 4 << 20;

/// A larger batch is cut into several frames.
const FRAME_BYTES: usize = 1 << 20;

/// Maximum size of a frame, and therefore of a row.
const MAX_FRAME_BYTES: usize = 8 << 20;

/// A client's request for result frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The attempt that produced the rows fetched so far, or `None` if there are none.
    pub attempt: Option<u32>,
    /// The position of the first frame to fetch.
    pub from: u64,
    /// The soft size limit of the response. 0 is a heartbeat that fetches nothing. Any other value admits at
    /// least one frame, however large.
    pub max_bytes: u64,
}

/// The response to a fetch request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The attempt, and its frames from the requested position. Empty if none are available yet.
    Frames(u32, Vec<Vec<u8>>),
    /// The sink has not started yet.
    NotYet,
    /// The request is rejected for this reason.
    Refused(String),
}

#[derive(Default)]
struct ResultBuffer {
    attempt: Option<u32>,
    /// Position of the first frame.
    first_position: u64,
    frames: VecDeque<Vec<u8>>,
    bytes: usize,
    has_end: bool,
    /// Wakes the sink's task.
    waker: Option<Arc<Signal>>,
}

/// The results of one query, shared between its sink and the fetching client. The sink has one subtask and is
/// the only operator of its task, so waiting for the client blocks no other operator.
#[derive(Default, Clone)]
pub struct Results(Arc<Mutex<ResultBuffer>>);

impl std::fmt::Debug for Results {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Results")
    }
}

impl Results {
    /// Returns the available frames without waiting.
    pub fn fetch(&self, request: &Request) -> Reply {
        let mut buffer = self.0.lock();
        let Some(attempt) = buffer.attempt else { return Reply::NotYet };
        if request.attempt.is_some_and(|client_attempt| client_attempt != attempt) {
            return Reply::Refused(
                "the query was restarted, and its rows would be duplicated; run it again".into(),
            );
        }
        let next = buffer.first_position + buffer.frames.len() as u64;
        if !(buffer.first_position..=next).contains(&request.from) {
            return Reply::Refused(format!(
                "cannot fetch rows from position {}: positions {} to {next} are available; the \
                 results of a query can be fetched only once, by one client",
                request.from, buffer.first_position
            ));
        }

        buffer.acknowledge(request.from);
        let mut remaining_bytes = request.max_bytes.min(CAPACITY_BYTES as u64);
        let fits = |frame: &&Vec<u8>| {
            let has_budget = remaining_bytes > 0;
            remaining_bytes = remaining_bytes.saturating_sub(frame.len() as u64);
            has_budget
        };
        Reply::Frames(attempt, buffer.frames.iter().take_while(fits).cloned().collect())
    }
}

impl ResultBuffer {
    /// Drops the frames before `from`, which the client has received.
    fn acknowledge(&mut self, from: u64) {
        if from == self.first_position {
            return;
        }
        while self.first_position < from
            && let Some(frame) = self.frames.pop_front()
        {
            self.first_position += 1;
            self.bytes -= frame.len();
        }
        if let Some(waker) = &self.waker {
            waker.notify();
        }
    }

    fn add(&mut self, frame: Vec<u8>) {
        self.bytes += frame.len();
        self.frames.push_back(frame);
    }
}

impl Results {
    /// Adds a batch as a frame, or as several when single rows are large.
    fn add<B: Batch>(&self, batch: &B) -> OperatorResult<()> {
        let mut frame = Vec::new();
        batch.encode(&mut frame)?;
        match batch.num_rows() {
            _ if frame.len() <= MAX_FRAME_BYTES => self.0.lock().add(frame),
            0 | 1 => {
                return Err(OperatorError::fatal(format!(
                    "a row of {} bytes cannot be fetched: the limit is {MAX_FRAME_BYTES}; write it to a table",
                    frame.len()
                )));
            }
            rows => {
                self.add(&batch.slice(0, rows / 2))?;
                self.add(&batch.slice(rows / 2, rows - rows / 2))?;
            }
        }
        Ok(())
    }
}

impl<B: Batch> Sink<B> for Results {
    fn writer(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SinkWriter<B>>> {
        let attempt = Some(context.attempt);
        let waker = Some(context.waker.clone());
        *self.0.lock() = ResultBuffer { attempt, waker, ..ResultBuffer::default() };
        Ok(Box::new(self.clone()))
    }
}

impl<B: Batch> SinkWriter<B> for Results {
    fn write(&mut self, batch: B) -> OperatorResult<()> {
        let parts = batch.num_bytes().div_ceil(FRAME_BYTES).clamp(1, batch.num_rows().max(1));
        let rows = batch.num_rows().div_ceil(parts).max(1);
        for start in (0..batch.num_rows()).step_by(rows) {
            self.add(&batch.slice(start, rows.min(batch.num_rows() - start)))?;
        }
        Ok(())
    }

    fn prepare_commit(&mut self, _checkpoint: CheckpointId) -> OperatorResult<Vec<Committable>> {
        Ok(Vec::new())
    }

    fn wants_input(&self) -> bool {
        self.0.lock().bytes < CAPACITY_BYTES
    }

    fn is_drained(&self) -> bool {
        let mut buffer = self.0.lock();
        if !std::mem::replace(&mut buffer.has_end, true) {
            buffer.add(Vec::new());
        }
        buffer.frames.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::batch::Records;

    type Rows = Records<String>;

    fn batch(texts: &[&str]) -> Rows {
        Records::new(texts.iter().map(|text| (*text).to_owned()).collect(), vec![0; texts.len()])
    }

    fn sink(attempt: u32) -> (Results, Box<dyn SinkWriter<Rows>>) {
        let results = Results::default();
        let writer = open_writer(&results, attempt);
        (results, writer)
    }

    fn open_writer(results: &Results, attempt: u32) -> Box<dyn SinkWriter<Rows>> {
        let context = OperatorContext { attempt, ..OperatorContext::detached("a", 0, 1) };
        Sink::writer(results, &context).expect("a writer")
    }

    fn fetch_results(results: &Results, attempt: Option<u32>, from: u64, max_bytes: u64) -> Reply {
        results.fetch(&Request { attempt, from, max_bytes })
    }

    fn texts(reply: Reply) -> Vec<String> {
        let Reply::Frames(_, frames) = reply else { panic!("{reply:?}") };
        let decode = |frame: Vec<u8>| match frame.is_empty() {
            true => vec!["the end".to_owned()],
            false => Rows::decode(&frame).expect("the bytes are decoded").values,
        };
        frames.into_iter().flat_map(decode).collect()
    }

    #[test]
    fn rows_and_the_end_marker_are_retained_until_acknowledged() {
        assert_eq!(fetch_results(&Results::default(), None, 0, 1), Reply::NotYet);

        let (results, mut writer) = sink(0);
        writer.write(batch(&["a", "b"])).expect("the write succeeds");
        writer.write(batch(&["c"])).expect("the write succeeds");

        assert_eq!(texts(fetch_results(&results, None, 0, 1)), ["a", "b"], "at least one frame is returned");
        assert_eq!(
            texts(fetch_results(&results, Some(0), 0, 1 << 20)),
            ["a", "b", "c"],
            "a retry returns the same rows"
        );
        assert!(texts(fetch_results(&results, Some(0), 0, 0)).is_empty(), "a heartbeat fetches nothing");
        assert!(texts(fetch_results(&results, Some(0), 2, 1 << 20)).is_empty());

        assert!(!writer.is_drained(), "the client has not fetched the end marker");
        assert_eq!(texts(fetch_results(&results, Some(0), 2, 1 << 20)), ["the end"]);
        assert!(!writer.is_drained(), "the end marker is not acknowledged yet");
        assert!(texts(fetch_results(&results, Some(0), 3, 1 << 20)).is_empty());
        assert!(writer.is_drained());

        for invalid_position in [2, 4] {
            assert!(
                matches!(fetch_results(&results, Some(0), invalid_position, 1), Reply::Refused(why) if why.contains("3 to 3"))
            );
        }
    }

    #[test]
    fn results_of_different_attempts_are_not_mixed() {
        let (results, mut writer) = sink(0);
        writer.write(batch(&["a"])).expect("the write succeeds");
        assert_eq!(texts(fetch_results(&results, None, 0, 9)), ["a"]);
        let mut writer = open_writer(&results, 1);
        writer.write(batch(&["a"])).expect("the write succeeds");
        assert!(
            matches!(fetch_results(&results, Some(0), 1, 9), Reply::Refused(why) if why.contains("duplicated"))
        );
        assert_eq!(
            texts(fetch_results(&results, None, 0, 9)),
            ["a"],
            "a client without rows can use the new attempt"
        );
    }

    #[test]
    fn job_is_backpressured_while_the_client_does_not_fetch() {
        let (results, mut writer) = sink(0);
        let long = "x".repeat(CAPACITY_BYTES / 4);
        let mut written = 0;
        while writer.wants_input() {
            writer.write(batch(&[&long, "y"])).expect("the write succeeds");
            written += 2;
        }
        assert!(written < 12, "{written} rows");

        let waker = OperatorContext::detached("a", 0, 1).waker;
        results.0.lock().waker = Some(waker.clone());
        fetch_results(&results, Some(0), 2, 9);
        assert!(writer.wants_input());
        // This wait does not block, because the task has already been woken.
        waker.wait(None);
        fetch_results(&results, Some(0), written / 2, 9);

        let long = "x".repeat(MAX_FRAME_BYTES * 2 / 3);
        writer.write(batch(&["a", &long, &long])).expect("the batch is split into frames");
        assert_eq!(texts(fetch_results(&results, Some(0), written / 2, u64::MAX)).len(), 2);

        let longer = "x".repeat(MAX_FRAME_BYTES);
        assert!(writer.write(batch(&[&longer])).is_err_and(|e| e.to_string().contains("the limit is")));
    }
}
