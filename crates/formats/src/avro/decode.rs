//! Decodes Avro messages into rows or changes, each with the writer schema that its header names.

use std::ops::Range;

use arrow::array::RecordBatch;
use foldhash::HashMap;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_types::row_kind::INSERT;
use streamkeeper_types::schema::{Field, TypeKind};

use super::AvroOptions;
use super::envelope::{EnvelopeReader, NO_ENVELOPE_MESSAGE};
use super::input::Input;
use super::reader::{RecordReader, Resolver};
use super::rows::RowBuffer;
use super::schema::{RecordField, Schema, WriterSchema, derived_schema};
use crate::codec::{Decoder, DocumentError, ParseWarning, RecordError, RowEvent};
use crate::unmatched::FieldNames;

pub(crate) struct AvroDecoder {
    options: AvroOptions,
    /// Cached writer schemas by id. Without a registry, id 0 is the schema derived from the table's columns.
    schemas_by_id: HashMap<u32, ResolvedSchema>,
    rows: RowBuffer,
}

/// A writer schema with its readers, so that decoding a record needs no name lookup.
struct ResolvedSchema {
    writer_schema: WriterSchema,
    /// One reader per branch if the schema is a union, as Flink registers its envelope.
    branches: Vec<MessageReader>,
}

enum MessageReader {
    Row(RecordReader),
    Event(EnvelopeReader),
    Rejected(&'static str),
}

impl ResolvedSchema {
    fn new(writer_schema: WriterSchema, columns: &[Field], options: &AvroOptions) -> Self {
        let declared = options.declared.as_ref().map(|declared| &declared.schema);
        let declared_fields = declared.map_or(&[][..], |schema| options.row_fields(schema));
        let mut resolver = Resolver::new(&writer_schema, declared);
        let branches = writer_schema.branches(&writer_schema.root).map(|branch| match branch {
            Schema::Record(fields) if options.has_envelope => {
                EnvelopeReader::resolve(&writer_schema, fields, columns, declared)
                    .map_or(MessageReader::Rejected(NO_ENVELOPE_MESSAGE), MessageReader::Event)
            }
            Schema::Record(fields) => MessageReader::Row(resolver.record(fields, columns, declared_fields)),
            _ => MessageReader::Rejected("its schema is not a record"),
        });
        let branches = branches.collect();
        Self { writer_schema, branches }
    }

    /// Starts to read a message's payload.
    fn open<'a>(&'a self, payload: &'a [u8]) -> Result<(&'a MessageReader, Input<'a>), &'static str> {
        let mut input = Input::new(payload, &self.writer_schema);
        let reader = match self.writer_schema.root {
            Schema::Union(_) => input.read_choice(&self.branches)?,
            _ => &self.branches[0],
        };
        Ok((reader, input))
    }
}

impl AvroDecoder {
    pub(crate) fn new(options: AvroOptions, columns: &[Field], projection: &[usize]) -> Self {
        let output: Vec<Field> = projection.iter().map(|at| columns[*at].clone()).collect();
        let rows = RowBuffer::new(&output, options.has_envelope);
        let mut decoder = Self { options, schemas_by_id: HashMap::default(), rows };
        if decoder.options.registry.is_none()
            && let Ok(schema) = derived_schema(columns)
        {
            decoder.add_schema(0, schema);
        }
        decoder
    }

    fn add_schema(&mut self, id: u32, schema: WriterSchema) {
        self.schemas_by_id.insert(id, ResolvedSchema::new(schema, &self.rows.fields, &self.options));
    }

    /// Splits a message into its schema id and its payload.
    fn split_schema_id<'a>(&self, bytes: &'a [u8]) -> Result<(u32, &'a [u8]), String> {
        if self.options.registry.is_none() {
            return Ok((0, bytes));
        }
        match bytes.split_first_chunk::<5>() {
            Some(([0, number @ ..], rest)) => Ok((u32::from_be_bytes(*number), rest)),
            _ => {
                Err("it does not begin with a zero byte and a schema id, as 'avro-confluent' messages do"
                    .into())
            }
        }
    }

    fn decode_record(&mut self, bytes: &[u8]) -> Result<(), String> {
        // As in Flink, an empty change event is a tombstone.
        if self.options.has_envelope && bytes.is_empty() {
            return Ok(());
        }

        let (id, payload) = self.split_schema_id(bytes)?;
        let schema = self.schemas_by_id.get(&id).ok_or("its schema is not known")?;
        let (reader, mut input) = schema.open(payload)?;
        match reader {
            MessageReader::Row(reader) => self.rows.push(INSERT, reader, &mut input)?,
            MessageReader::Event(envelope) => {
                for change in envelope.scan(&mut input)?.changes.iter().flatten() {
                    self.rows.push(
                        change.kind,
                        change.reader,
                        &mut Input::new(change.row, &schema.writer_schema),
                    )?;
                }
            }
            MessageReader::Rejected(reason) => return Err((*reason).to_owned()),
        }
        input.expect_end()
    }
}

/// Adds the names of a record's fields, as deep as the columns are nested.
fn add_names(schema: &WriterSchema, fields: &[RecordField], columns: &[Field], names: &mut FieldNames) {
    for field in fields {
        let nested_names = names.add(&field.name);
        let column = columns.iter().find(|column| column.name == field.name);
        if let Some(TypeKind::Row(nested)) = column.map(|column| &column.data_type.kind) {
            add_names(schema, schema.fields(&field.schema), nested, nested_names);
        }
    }
}

impl Decoder for AvroDecoder {
    /// Fetches the message's schema from the registry, unless it is cached.
    fn prepare(&mut self, document: &[u8]) -> Result<(), DocumentError> {
        if let Some(registry) = &self.options.registry
            && let Ok((id, _)) = self.split_schema_id(document)
            && !self.schemas_by_id.contains_key(&id)
        {
            let schema = registry.schema(id)?;
            self.add_schema(id, schema);
        }
        Ok(())
    }

    /// Decodes `bytes` as one record.
    fn decode(&mut self, bytes: &[u8], _: bool, _: usize, _: usize) -> Result<usize, RecordError> {
        let rows = self.rows.len();
        if let Err(reason) = self.decode_record(bytes) {
            self.rows.truncate(rows);
            return Err(RecordError { offset: 0, end: bytes.len(), reason });
        }
        Ok(bytes.len())
    }

    fn decode_document_run(&mut self, bytes: &[u8], documents: &[Range<usize>]) -> usize {
        let first_row = self.rows.len();
        let warning_count = self.rows.parse_warnings.pending.len();
        for (count, document) in documents.iter().enumerate() {
            let is_decoded = self.decode_record(&bytes[document.clone()]).is_ok();
            let has_warned = self.rows.parse_warnings.discard_after(warning_count);
            if !is_decoded || has_warned || self.rows.len() != first_row + count + 1 {
                self.rows.truncate(first_row + count);
                return count;
            }
        }
        documents.len()
    }

    fn split_event(&self, message: &[u8]) -> Option<Vec<RowEvent>> {
        let (id, payload) = self.split_schema_id(message).ok()?;
        let (MessageReader::Event(envelope), mut input) = self.schemas_by_id.get(&id)?.open(payload).ok()?
        else {
            return None;
        };
        let event = envelope.scan(&mut input).ok()?;
        input.expect_end().ok()?;
        Some(event.split(message))
    }

    fn add_field_names(&self, _: &[u8], names: &mut FieldNames) {
        for ResolvedSchema { writer_schema, .. } in self.schemas_by_id.values() {
            add_names(writer_schema, self.options.row_fields(writer_schema), &self.rows.fields, names);
        }
    }

    fn rows(&self) -> usize {
        self.rows.len()
    }

    fn take_back(&mut self, rows: usize) {
        self.rows.truncate(rows);
    }

    fn num_bytes(&self) -> usize {
        self.rows.num_bytes()
    }

    fn finish(&mut self) -> OperatorResult<RecordBatch> {
        self.rows.finish()
    }

    fn take_skipped(&mut self) -> u64 {
        0
    }

    fn take_doubts(&mut self) -> Vec<(ParseWarning, RecordError)> {
        std::mem::take(&mut self.rows.parse_warnings.pending)
    }
}

#[cfg(test)]
mod tests {
    use arrow::array::AsArray;
    use arrow::datatypes::Int64Type;
    use streamkeeper_types::schema::DataType;

    use super::super::input::MAX_DEPTH;
    use super::super::schema::NamedTypes;
    use super::*;

    /// A decoder for messages of the writer schema `text`.
    fn decoder(text: &str, columns: &[Field], projection: &[usize]) -> AvroDecoder {
        let mut decoder = AvroDecoder::new(AvroOptions::default(), columns, projection);
        let writer_schema = WriterSchema::parse(text, NamedTypes::default()).unwrap();
        decoder.add_schema(0, writer_schema);
        decoder
    }

    fn field(name: &str, kind: TypeKind) -> Field {
        Field::new(name, DataType { kind, nullable: true })
    }

    #[test]
    fn fields_are_matched_by_name_and_malformed_records_leave_no_values() {
        let text = r#"{"type": "record", "name": "r", "fields": [
            {"name": "unknown", "type": "string"},
            {"name": "row", "type": {"type": "record", "name": "s", "fields": [
                {"name": "y", "type": "long"}, {"name": "x", "type": ["null", "long"]}]}},
            {"name": "skipped", "type": "long"},
            {"name": "a", "type": "long"}]}"#;
        let long = |name| field(name, TypeKind::BigInt);
        let row = field("row", TypeKind::Row(vec![long("x"), long("y"), long("z")]));
        let mut decoder = decoder(text, &[long("a"), long("missing"), long("skipped"), row], &[0, 1, 3]);

        let message = [2, b'?', 4, 2, 6, 8, 0x80, 1];
        for length in 0..message.len() {
            assert!(decoder.decode(&message[..length], true, length, 1).is_err());
            decoder.decode(&message, true, message.len(), 1).unwrap();
        }

        let batch = decoder.finish().unwrap();
        let leaves = batch.columns()[..2].iter().chain(batch.column(2).as_struct().columns());
        for (array, expected) in leaves.zip([Some(64), None, Some(3), Some(2), None]) {
            assert_eq!(Vec::from_iter(array.as_primitive::<Int64Type>()), vec![expected; message.len()]);
        }
    }

    #[test]
    fn recursive_values_have_a_depth_limit() {
        let text = r#"{"type": "record", "name": "r", "fields": [{"name": "next", "type": ["null", "r"]}]}"#;
        let test = move || {
            let mut decoder = decoder(text, &[field("a", TypeKind::BigInt)], &[0]);
            let list = |length| [vec![2; length], vec![0]].concat();
            assert!(decoder.decode(&list(MAX_DEPTH), true, 0, 1).is_ok());
            let error = decoder.decode(&list(100_000), true, 0, 1).unwrap_err();
            assert!(error.reason.contains("nested more than"), "{}", error.reason);
        };
        // In a debug build, the recursion nearly exhausts a test thread's default stack.
        std::thread::Builder::new().stack_size(4 << 20).spawn(test).unwrap().join().unwrap();
    }

    #[test]
    fn array_with_more_items_than_bytes_is_rejected() {
        let read = |bytes: &[u8]| {
            let mut items = Vec::new();
            let item =
                |input: &mut Input<'_>| input.read_long().map(|item| items.push(item)).map_err(String::from);
            let writer_schema = WriterSchema { root: Schema::Null, named: Vec::new() };
            Input::new(bytes, &writer_schema).for_each_item(item).map(|()| items)
        };
        assert_eq!(read(&[4, 2, 6, 0]), Ok(vec![1, 3]));
        // The second block also declares its size in bytes.
        assert_eq!(read(&[2, 2, 1, 2, 6, 0]), Ok(vec![1, 3]));
        assert_eq!(
            read(&[0xfe, 0xff, 0xff, 0xff, 0x0f, 0]),
            Err("an array has 2147483647 items in 1 bytes".into())
        );
    }
}
