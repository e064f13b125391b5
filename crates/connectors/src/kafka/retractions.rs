//! Empties a topic of keyed change events, by appending a delete event for each of its rows.
//!
//! Invariant: a delete repeats the row of its key's last insert byte for byte, so a consumer that aggregates
//! the changelog stays correct, even if the table's columns have changed since. A topic that has lost
//! records is rejected.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::contents::TopicContents;

/// The formats whose events can be retracted.
pub(super) const FORMATS: [&str; 2] = ["debezium-json", "canal-json"];

/// A topic with more rows is read in several passes, each for a share of the keys.
const MAX_ROW_BYTES: usize = 256 << 20;
const ROW_OVERHEAD_BYTES: usize = 80;

/// The text before and after the row in an event.
struct Envelope(&'static str, &'static str);

/// The insert and delete events that each of [`FORMATS`] writes.
const ENVELOPES: [[Envelope; 2]; 2] = [
    [
        Envelope(r#"{"before":null,"after":"#, r#","op":"c"}"#),
        Envelope(r#"{"before":"#, r#","after":null,"op":"d"}"#),
    ],
    [Envelope(r#"{"data":["#, r#"],"type":"INSERT"}"#), Envelope(r#"{"data":["#, r#"],"type":"DELETE"}"#)],
];

impl Envelope {
    fn row<'a>(&self, event: &'a [u8]) -> Option<&'a [u8]> {
        event.strip_prefix(self.0.as_bytes())?.strip_suffix(self.1.as_bytes())
    }
}

/// The delete event for an insert event, or `None` for a delete event.
fn retraction(event: &[u8]) -> OperatorResult<Option<Vec<u8>>> {
    for [insert, delete] in &ENVELOPES {
        if let Some(row) = insert.row(event) {
            return Ok(Some([delete.0.as_bytes(), row, delete.1.as_bytes()].concat()));
        }
        if delete.row(event).is_some() {
            return Ok(None);
        }
    }
    Err(OperatorError::fatal(
        "cannot replace the rows of a topic that has another producer's events. Write to a new topic",
    ))
}

/// Passes the partition, the key and the delete event of each remaining row to `write`.
pub(super) fn retract_all(
    topic: &TopicContents,
    mut write: impl FnMut(usize, &[u8], &[u8]) -> OperatorResult<()>,
) -> OperatorResult<()> {
    topic.check_complete()?;

    // Fix the end first: the events written here are in an open transaction, which a later pass would wait for.
    let offsets = topic.retained_offsets()?;
    let hasher = RandomState::new();
    let size = |key: &[u8], event: &[u8]| key.len() + event.len() + ROW_OVERHEAD_BYTES;

    let mut next_hash = Some(0_u64);
    while let Some(first_hash) = next_hash {
        let mut last_hash = u64::MAX;
        let mut rows: HashMap<Vec<u8>, (usize, Vec<u8>)> = HashMap::new();
        let mut bytes = 0;
        topic.for_each_record(offsets.clone(), true, |partition, key, event| {
            if !(first_hash..=last_hash).contains(&hasher.hash_one(key)) {
                return Ok(());
            }
            bytes -= rows.remove(key).map_or(0, |(_, delete)| size(key, &delete));
            if let Some(delete) = retraction(event)? {
                bytes += size(key, &delete);
                rows.insert(key.to_vec(), (partition, delete));
            }

            if bytes > MAX_ROW_BYTES {
                last_hash = first_hash.midpoint(last_hash);
                rows.retain(|key, _| hasher.hash_one(key.as_slice()) <= last_hash);
                bytes = rows.iter().map(|(key, (_, delete))| size(key, delete)).sum();
            }
            Ok(())
        })?;
        // Records can also expire while they are read.
        topic.check_complete()?;

        for (key, (partition, delete)) in rows {
            write(partition, &key, &delete)?;
        }
        next_hash = last_hash.checked_add(1);
    }
    Ok(())
}
