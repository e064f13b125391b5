//! Debezium's change event in Avro: a record with the row `before` and `after` the change, and the code `op`.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, RecordBatch, StringArray, StructArray};
use arrow::buffer::{BooleanBuffer, NullBuffer};
use arrow::datatypes::Int8Type;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_types::row_kind::{DELETE, INSERT, ROW_KIND_COLUMN, UPDATE_AFTER, UPDATE_BEFORE};
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use super::input::Input;
use super::reader::{RecordReader, Resolver};
use super::schema::{RecordField, Schema, WriterSchema};
use crate::codec::{RowEvent, shorten};

const BEFORE: &str = "before";
pub(super) const AFTER: &str = "after";
const OPERATION: &str = "op";

pub(super) const NO_ENVELOPE_MESSAGE: &str = "its schema is not a Debezium envelope with `before`, `after` and `op`; read plain records with 'avro-confluent'";

/// The fields of the row in an envelope schema.
pub(super) fn row_fields(schema: &WriterSchema) -> &[RecordField] {
    let after = schema.fields(&schema.root).iter().find(|field| field.name == AFTER);
    after.map_or(&[], |field| schema.fields(&field.schema))
}

/// The columns of the envelope that a sink writes.
pub(super) fn columns(row: &[Field]) -> Vec<Field> {
    let image = |name| Field::new(name, TypeKind::Row(row.to_vec()).into());
    vec![image(BEFORE), image(AFTER), Field::new(OPERATION, DataType::string())]
}

/// Converts changes to the arrays of [`columns`]. As in Flink, an update is a delete and an insert.
pub(super) fn wrap(batch: &RecordBatch) -> OperatorResult<Vec<ArrayRef>> {
    let kinds = batch.column_by_name(ROW_KIND_COLUMN).map(|kinds| kinds.as_primitive::<Int8Type>());
    let is_added = BooleanBuffer::collect_bool(batch.num_rows(), |row| {
        kinds.is_none_or(|kinds| matches!(kinds.value(row), INSERT | UPDATE_AFTER))
    });
    let codes =
        StringArray::from_iter_values(is_added.iter().map(|is_added| if is_added { "c" } else { "d" }));

    let image = |is_present: BooleanBuffer| {
        StructArray::try_new(
            batch.schema().fields().clone(),
            batch.columns().to_vec(),
            Some(NullBuffer::new(is_present)),
        )
    };
    Ok(vec![Arc::new(image(!&is_added)?), Arc::new(image(is_added)?), Arc::new(codes)])
}

/// The position of a row among an envelope's fields, and the reader of that row.
struct Image {
    field: usize,
    reader: RecordReader,
}

/// Locates the rows in the events of one writer schema.
pub(super) struct EnvelopeReader {
    fields: Arc<[RecordField]>,
    before: Image,
    after: Image,
    operation_field: usize,
}

/// An encoded row of an event.
pub(super) struct Change<'a> {
    pub(super) kind: i8,
    pub(super) row: &'a [u8],
    pub(super) reader: &'a RecordReader,
}

/// The rows of an event, the old one first.
pub(super) struct Event<'a> {
    pub(super) changes: [Option<Change<'a>>; 2],
    /// The number of the message's bytes that follow the operation code.
    bytes_after_operation: usize,
}

impl EnvelopeReader {
    /// Returns `None` if the fields are not those of an envelope.
    pub(super) fn resolve(
        schema: &WriterSchema,
        fields: &Arc<[RecordField]>,
        columns: &[Field],
        declared: Option<&WriterSchema>,
    ) -> Option<Self> {
        let position = |name: &str| fields.iter().position(|field| field.name == name);
        let image = |name: &str| {
            let field = position(name)?;
            let mut types = schema.branches(&fields[field].schema).filter(|branch| **branch != Schema::Null);
            let (Some(Schema::Record(row)), None) = (types.next(), types.next()) else { return None };
            let reader =
                Resolver::new(schema, declared).record(row, columns, declared.map_or(&[], row_fields));
            Some(Image { field, reader })
        };
        Some(Self {
            fields: fields.clone(),
            before: image(BEFORE)?,
            after: image(AFTER)?,
            operation_field: position(OPERATION)?,
        })
    }

    /// Reads an event without decoding its rows, because the operation follows them.
    pub(super) fn scan<'a>(&'a self, input: &mut Input<'a>) -> Result<Event<'a>, String> {
        let mut before = None;
        let mut after = None;
        let mut operation: &[u8] = &[];
        let mut bytes_after_operation = 0;
        for (index, field) in self.fields.iter().enumerate() {
            let schema = input.read_type(&field.schema)?;
            if index == self.operation_field && matches!(schema, Schema::Text) {
                operation = input.read_bytes()?;
                bytes_after_operation = input.bytes.len();
                continue;
            }

            let start = input.bytes;
            input.skip(schema, 0)?;
            let row = matches!(schema, Schema::Record(_)).then(|| &start[..start.len() - input.bytes.len()]);
            if index == self.before.field {
                before = row;
            } else if index == self.after.field {
                after = row;
            }
        }

        let old = |kind| {
            let change = before.map(|row| Change { kind, row, reader: &self.before.reader });
            change.ok_or("`before` is null: in PostgreSQL, the table needs REPLICA IDENTITY FULL")
        };
        let new =
            |kind| after.map(|row| Change { kind, row, reader: &self.after.reader }).ok_or("`after` is null");
        let changes = match operation {
            b"c" | b"r" => [None, Some(new(INSERT)?)],
            b"u" => [Some(old(UPDATE_BEFORE)?), Some(new(UPDATE_AFTER)?)],
            b"d" => [Some(old(DELETE)?), None],
            other => return Err(format!("unknown `op` value '{}'", shorten(other))),
        };
        Ok(Event { changes, bytes_after_operation })
    }
}

impl Event<'_> {
    /// Copies the event's `message` for each row, as an insert or a delete of only that row.
    pub(super) fn split(&self, message: &[u8]) -> Vec<RowEvent> {
        let mut events = Vec::new();
        for change in self.changes.iter().flatten() {
            let is_retraction = matches!(change.kind, UPDATE_BEFORE | DELETE);
            let mut event = message.to_vec();
            event[message.len() - self.bytes_after_operation - 1] = if is_retraction { b'd' } else { b'c' };
            events.push(RowEvent { event, row: change.row.to_vec(), is_retraction });
        }
        events
    }
}
