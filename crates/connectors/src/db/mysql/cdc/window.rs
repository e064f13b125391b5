//! Reconciles a snapshot chunk with the changes made while it is read. Does I/O only through [`KeyComparator`].
//!
//! A change to a row that was already emitted is emitted. For other rows, the latest version is buffered and
//! replaces the query's result. So the chunk reflects the end of the window, whenever the query ran within
//! it.

use std::collections::HashMap;
use std::sync::Arc;

use streamkeeper_dataflow::OperatorResult;

use super::projection::TableProjection;
use super::text_rows::{Row, TextRows};

/// If the buffered changes exceed this size, the chunk is read again.
const MAX_BYTES: usize = 64 << 20;

/// Compares keys on the server, because only the server knows the order of its collations.
pub(super) trait KeyComparator {
    /// For each key, whether it is `last` or comes before it. All are constants, separated by commas.
    fn are_up_to(&mut self, keys: &[String], last: &str) -> OperatorResult<Vec<bool>>;
}

/// The before or after image of a change, buffered until it is known whether to emit it.
pub(super) struct Change {
    pub(super) reading: Arc<TableProjection>,
    pub(super) row: TextRows,
    pub(super) kind: i8,
    pub(super) is_new: bool,
    pub(super) time: i64,
}

#[derive(Default)]
pub(super) struct ChunkWindow {
    undecided: Vec<Change>,
    /// The last change of each row that was not told, by its key.
    ahead: HashMap<Vec<u8>, Change>,
    bytes: usize,
    /// A query within it is of no use.
    pub(super) is_spoiled: bool,
    /// The table that is to be read whole. Without a key no change can be put into what a query has seen, so each spoils it.
    pub(super) of_whole: Option<usize>,
}

/// What tells a row from all others.
fn identify(reading: &TableProjection, row: Row<'_>, key: &mut Vec<u8>) {
    key.clear();
    for text in reading.key_of(row) {
        key.extend(text.len().to_le_bytes());
        key.extend_from_slice(text);
    }
}

/// For each change, whether its row is the one with the key `last` or comes before it.
fn are_up_to<'a>(
    changes: &[Change],
    last: impl Iterator<Item = &'a [u8]>,
    server: &mut dyn KeyComparator,
) -> OperatorResult<Vec<bool>> {
    let Some(Change { reading, .. }) = changes.last() else { return Ok(Vec::new()) };
    let key = |change: &Change| change.reading.literals(change.reading.key_of(change.row.row())).join(", ");
    server.are_up_to(&changes.iter().map(key).collect::<Vec<_>>(), &reading.literals(last).join(", "))
}

impl ChunkWindow {
    pub(super) fn add(&mut self, change: Change) {
        self.bytes += change.row.num_bytes();
        self.undecided.push(change);
    }

    /// Whether it is time to [decide](ChunkWindow::decide).
    pub(super) fn is_full(&self) -> bool {
        self.undecided.len() >= 4096 || self.bytes > MAX_BYTES
    }

    /// Gives each change that was added, and whether its row was told, as those up to the key `last` were.
    pub(super) fn decide(
        &mut self,
        last: &[Vec<u8>],
        server: &mut dyn KeyComparator,
        mut take: impl FnMut(&Change, bool) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let changes = std::mem::take(&mut self.undecided);
        let are_told = match last {
            [] => vec![false; changes.len()],
            last => are_up_to(&changes, last.iter().map(Vec::as_slice), server)?,
        };
        for (change, is_told) in changes.into_iter().zip(are_told) {
            take(&change, is_told)?;
            let gone = if is_told {
                Some(change.row.num_bytes())
            } else {
                let mut key = Vec::new();
                identify(&change.reading, change.row.row(), &mut key);
                self.ahead.insert(key, change).map(|change| change.row.num_bytes())
            };
            self.bytes -= gone.unwrap_or(0);
        }
        if self.bytes > MAX_BYTES {
            *self = Self { is_spoiled: true, ..Self::default() };
        }
        Ok(())
    }

    /// Gives the rows of a chunk as they are at the end of the window, all of whose changes are decided. `is_last`: no row was behind it.
    pub(super) fn finish(
        self,
        reading: &TableProjection,
        (chunk, is_last): (&TextRows, bool),
        server: &mut dyn KeyComparator,
        mut take: impl FnMut(Row<'_>) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let (mut key, mut last) = (Vec::new(), None);
        for row in chunk.rows(reading.sources.len()) {
            identify(reading, row, &mut key);
            if !self.ahead.contains_key(&key) {
                take(row)?;
            }
            last = Some(row);
        }
        let changed: Vec<Change> = self.ahead.into_values().filter(|change| change.is_new).collect();
        let are_within = match last.filter(|_| !is_last) {
            Some(last) => are_up_to(&changed, reading.key_of(last), server)?,
            None => vec![true; changed.len()],
        };
        changed
            .iter()
            .zip(are_within)
            .filter(|(_, is_within)| *is_within)
            .try_for_each(|(change, _)| take(change.row.row()))
    }
}
