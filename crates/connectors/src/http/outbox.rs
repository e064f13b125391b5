//! The requests that a writer has not delivered yet, and their stored form. Performs no I/O.
//!
//! A replay can order rows differently, so keys are not derived from rows. Each request gets a new key, and a
//! checkpoint stores it with its rows before it is sent.
//!
//! Invariant: a request never changes once it has a key, and no key is assigned twice.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

/// The version of the stored form.
const FORMAT_VERSION: u8 = 1;

/// The memory of a request besides its rows, in bytes.
const REQUEST_OVERHEAD_BYTES: usize = 160;

/// The rows of one HTTP request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Request {
    /// The value of the `Idempotency-Key` header.
    pub(super) key: String,
    /// Whether the body is an array of rows, and not a single row.
    is_array: bool,
    /// The rows as JSON objects, separated by line feeds.
    pub(super) rows: String,
}

impl Request {
    pub(super) fn body(&self) -> String {
        if self.is_array { format!("[{}]", self.rows.replace('\n', ",")) } else { self.rows.clone() }
    }

    pub(super) fn row_count(&self) -> usize {
        memchr::memchr_iter(b'\n', self.rows.as_bytes()).count() + 1
    }

    /// The two halves of a request with several rows. Their keys derive from this one's, so that a restore repeats
    /// them.
    pub(super) fn halves(&self) -> Option<[Self; 2]> {
        let first_count = self.row_count() / 2;
        let (middle, _) = self.rows.match_indices('\n').nth(first_count.checked_sub(1)?)?;
        let half = |suffix: char, rows: &str| Self {
            key: format!("{}-{suffix}", self.key),
            is_array: self.is_array,
            rows: rows.to_owned(),
        };
        Some([half('0', &self.rows[..middle]), half('1', &self.rows[middle + 1..])])
    }

    fn memory_bytes(&self) -> usize {
        self.rows.len() + REQUEST_OVERHEAD_BYTES
    }
}

/// Decodes the result of [`Outbox::encode`].
pub(super) fn decode(bytes: &[u8]) -> OperatorResult<Vec<Request>> {
    let unreadable =
        |cause: &str| OperatorError::fatal(format!("cannot restore the requests of an http sink: {cause}"));
    match bytes.split_first() {
        Some((&FORMAT_VERSION, requests)) => {
            postcard::from_bytes(requests).map_err(|_| unreadable("the checkpoint is corrupt"))
        }
        _ => Err(unreadable("a later release has written them, so restore with that release")),
    }
}

/// How rows are grouped into requests.
#[derive(Debug, Clone, Copy)]
pub(super) struct Batching {
    /// Whether bodies are arrays. Otherwise, `max_rows` is 1.
    pub(super) is_array: bool,
    pub(super) max_rows: usize,
    /// Maximum size of a body, unless it has a single row.
    pub(super) max_bytes: usize,
}

/// The undelivered rows of one writer, in order.
pub(super) struct Outbox {
    batching: Batching,
    /// The random start of this writer's keys. Job ids, attempts and checkpoint numbers can all repeat.
    key_prefix: JobId,
    key_count: u64,
    /// The rows of the next request, and their number.
    open_rows: String,
    open_row_count: usize,
    /// Each request with the first checkpoint that holds it, once a barrier has passed.
    requests: VecDeque<(Option<CheckpointId>, Request)>,
    row_count: usize,
    request_bytes: usize,
}

impl Outbox {
    pub(super) fn new(batching: Batching) -> Self {
        Self {
            batching,
            key_prefix: JobId::random(),
            key_count: 0,
            open_rows: String::new(),
            open_row_count: 0,
            requests: VecDeque::new(),
            row_count: 0,
            request_bytes: 0,
        }
    }

    pub(super) fn row_count(&self) -> usize {
        self.row_count
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.request_bytes + self.open_rows.len()
    }

    /// Appends a row, which must have no line feed.
    pub(super) fn push(&mut self, row: &str) {
        debug_assert!(!row.contains('\n'), "a line feed would split the row");
        if self.open_rows.len() + row.len() + "[,]".len() > self.batching.max_bytes {
            self.close_request();
        }

        if self.open_row_count > 0 {
            self.open_rows.push('\n');
        }
        self.open_rows.push_str(row);
        self.open_row_count += 1;
        self.row_count += 1;
        if self.open_row_count >= self.batching.max_rows {
            self.close_request();
        }
    }

    fn close_request(&mut self) {
        if self.open_row_count == 0 {
            return;
        }

        let request = Request {
            key: format!("{}-{}", self.key_prefix, self.key_count),
            is_array: self.batching.is_array,
            // The copy has no spare capacity, and the buffer is reused.
            rows: self.open_rows.clone(),
        };
        self.key_count += 1;
        self.open_rows.clear();
        self.open_row_count = 0;
        self.request_bytes += request.memory_bytes();
        self.requests.push_back((None, request));
    }

    /// Assigns the rows since the previous barrier to `checkpoint`.
    pub(super) fn seal(&mut self, checkpoint: CheckpointId) {
        self.close_request();
        for (held_by, _) in &mut self.requests {
            held_by.get_or_insert(checkpoint);
        }
    }

    /// The stored form of all requests, or `None` if there are none. It must follow [`Self::seal`].
    pub(super) fn encode(&self) -> Option<Vec<u8>> {
        debug_assert_eq!(self.open_row_count, 0, "the outbox is not sealed");
        if self.requests.is_empty() {
            return None;
        }

        let requests = Vec::from_iter(self.requests.iter().map(|(_, request)| request));
        let mut bytes = Vec::with_capacity(self.request_bytes);
        bytes.push(FORMAT_VERSION);
        postcard::to_extend(&requests, &mut bytes).expect("strings can be written to memory");
        Some(bytes)
    }

    /// Removes the oldest request, if the checkpoint `completed` holds it.
    pub(super) fn pop_committed(&mut self, completed: CheckpointId) -> Option<Request> {
        let is_committed = |(held_by, _): &mut (Option<CheckpointId>, Request)| {
            held_by.is_some_and(|checkpoint| checkpoint <= completed)
        };
        let (_, request) = self.requests.pop_front_if(is_committed)?;
        self.row_count -= request.row_count();
        self.request_bytes -= request.memory_bytes();
        Some(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outbox(rows: &[&str]) -> Outbox {
        let mut outbox = Outbox::new(Batching { is_array: true, max_rows: 3, max_bytes: 10 });
        rows.iter().for_each(|row| outbox.push(row));
        outbox
    }

    #[test]
    fn only_rows_before_a_completed_barrier_are_committed() {
        let mut outbox = outbox(&["1", "2", "3", "4", "12345678901", "5"]);
        outbox.seal(7);
        outbox.push("6");
        assert_eq!(outbox.pop_committed(6), None);

        let bodies = std::iter::from_fn(|| outbox.pop_committed(8)).map(|request| request.body());
        assert_eq!(Vec::from_iter(bodies), ["[1,2,3]", "[4]", "[12345678901]", "[5]"]);
        assert_eq!((outbox.row_count(), outbox.memory_bytes()), (1, 1));
    }

    #[test]
    fn stored_form_of_version_1_is_read() {
        let requests = decode(b"\x01\x01\x03k-0\x01\x051\n2\n3").expect("a valid state");
        let halves = requests[0].halves().expect("three rows");
        assert_eq!(halves.each_ref().map(Request::body), ["[1]", "[2,3]"]);
        assert_eq!(halves.each_ref().map(|half| half.key.as_str()), ["k-0-0", "k-0-1"]);
        assert_eq!(halves[0].halves(), None);
        assert!(decode(b"\x02").is_err() && decode(b"\x01\x01").is_err());
    }
}
