//! The contents of a dead letter, and its Arrow form.

use std::sync::Arc;

use arrow::array::{ArrayRef, BinaryArray, RecordBatch, StringArray, TimestampMillisecondArray};
use xxhash_rust::xxh3::Xxh3;

use super::position::Position;
use crate::base::error::{OperatorError, OperatorResult};
use crate::base::time::Timestamp;

/// The name and SQL type of each column in a batch of dead letters.
pub const DEAD_LETTER_COLUMNS: [(&str, &str); 9] = [
    ("id", "STRING"),
    ("stage", "STRING"),
    ("operator_name", "STRING"),
    ("source_table", "STRING"),
    ("source_position", "STRING"),
    ("row_data", "STRING"),
    ("row_bytes", "BYTES"),
    ("error_message", "STRING"),
    ("failed_at", "TIMESTAMP_LTZ(3)"),
];

/// A longer row is truncated, so that the letter of an oversized record fits Kafka's default limit.
const MAX_ROW_BYTES: usize = 256 << 10;

/// A longer message is truncated. Messages can quote values.
const MAX_MESSAGE_BYTES: usize = 8 << 10;

/// The step of a job at which a row has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    Decode,
    Expression,
    Sink,
}

impl Stage {
    fn name(self) -> &'static str {
        match self {
            Self::Decode => "decode",
            Self::Expression => "expression",
            Self::Sink => "sink",
        }
    }
}

/// An operator's description of a bad row.
#[derive(Debug)]
pub enum BadRow {
    /// A record that a source could not decode. Its position is empty if it is unknown.
    Record { bytes: Vec<u8>, position: String },
    /// A row as a JSON object. `values` are its columns, preferably as slices of the operator's input.
    Row { json: Vec<u8>, values: Vec<ArrayRef> },
}

#[derive(Debug)]
pub(super) struct DeadLetter {
    row: Vec<u8>,
    position: Position,
    pub(super) message: String,
    /// Whether decoding has failed. A lookup join decodes rows, although its stage is another.
    is_record: bool,
}

impl DeadLetter {
    pub(super) fn new(
        row: BadRow,
        error: &OperatorError,
        locate: impl FnOnce(&[ArrayRef]) -> Position,
    ) -> Self {
        let is_record = matches!(row, BadRow::Record { .. });
        let (mut row, position) = match row {
            BadRow::Record { bytes, position } if position.is_empty() => (bytes, Position::Unknown),
            BadRow::Record { bytes, position } => (bytes, Position::Exact(position)),
            BadRow::Row { json, values } => (json, locate(&values)),
        };
        let message = error.to_string();
        let mut message = storable_text(&message.as_bytes()[..message.len().min(MAX_MESSAGE_BYTES)]);

        if row.len() > MAX_ROW_BYTES {
            message += &format!(" (the row of {} bytes is truncated)", row.len());
            row = row[..MAX_ROW_BYTES].to_vec();
        }
        Self { row, position, message, is_record }
    }

    pub(super) fn num_bytes(&self) -> usize {
        size_of::<Self>() + self.row.len() + self.message.len()
    }

    /// An id that a replay repeats.
    pub(super) fn id(&self, operator_uid: &str) -> String {
        let mut hasher = Xxh3::new();
        hasher.update(operator_uid.as_bytes());
        if let Position::Exact(position) = &self.position {
            hasher.update(position.as_bytes());
        }
        hasher.update(b"\0");
        hasher.update(&self.row);
        format!("{:032x}", hasher.digest128())
    }

    fn position_text(&self) -> Option<String> {
        match &self.position {
            Position::Exact(position) | Position::OfEqualRow(position) => Some(position.clone()),
            Position::UpTo(position) => Some(format!("up to {position}")),
            Position::Unknown => None,
        }
    }

    /// The row's bytes, if its text does not preserve them.
    fn binary_row(&self) -> Option<&[u8]> {
        let is_text = std::str::from_utf8(&self.row).is_ok() && !self.row.contains(&0);
        (!is_text).then_some(&self.row)
    }
}

/// Replaces invalid UTF-8, and NUL, which PostgreSQL rejects.
fn storable_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).replace('\0', "\u{fffd}")
}

/// The operator that has produced some dead letters.
pub(super) struct Origin<'a> {
    pub(super) uid: &'a str,
    pub(super) name: &'a str,
    pub(super) stage: Stage,
    pub(super) source_tables: &'a str,
}

/// Builds a batch with the [`DEAD_LETTER_COLUMNS`].
pub(super) fn to_batch(
    letters: &[Arc<DeadLetter>],
    origin: &Origin<'_>,
    now_ms: Timestamp,
) -> OperatorResult<RecordBatch> {
    let constant = |text: &str| Arc::new(StringArray::from(vec![text; letters.len()]));
    let stages = letters.iter().map(|letter| if letter.is_record { Stage::Decode } else { origin.stage });
    let columns: [ArrayRef; DEAD_LETTER_COLUMNS.len()] = [
        Arc::new(StringArray::from_iter_values(letters.iter().map(|letter| letter.id(origin.uid)))),
        Arc::new(StringArray::from_iter_values(stages.map(Stage::name))),
        constant(origin.name),
        constant(origin.source_tables),
        Arc::new(StringArray::from_iter(letters.iter().map(|letter| letter.position_text()))),
        Arc::new(StringArray::from_iter_values(letters.iter().map(|letter| storable_text(&letter.row)))),
        Arc::new(BinaryArray::from_iter(letters.iter().map(|letter| letter.binary_row()))),
        Arc::new(StringArray::from_iter_values(letters.iter().map(|letter| &letter.message))),
        Arc::new(TimestampMillisecondArray::from(vec![now_ms; letters.len()]).with_timezone("UTC")),
    ];

    let named = DEAD_LETTER_COLUMNS.iter().zip(columns).map(|((name, _), column)| (*name, column, true));
    Ok(RecordBatch::try_from_iter_with_nullable(named)?)
}
