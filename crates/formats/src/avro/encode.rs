//! Encodes rows or changes as Avro messages, with the declared schema or the one that Flink derives.

use arrow::array::RecordBatch;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::schema::Field;

use super::schema::schema_json;
use super::writer::RecordWriter;
use super::{AvroOptions, envelope};
use crate::cells::Column;
use crate::codec::Encoder;

pub(crate) struct AvroEncoder {
    options: AvroOptions,
    columns: Vec<Field>,
    writer: Result<RecordWriter, String>,
    /// The header of each message, once the schema is registered.
    header: Option<Vec<u8>>,
}

impl AvroEncoder {
    pub(crate) fn new(options: AvroOptions, columns: &[Field]) -> Self {
        let header = options.registry.is_none().then(Vec::new);
        Self { writer: options.writer(columns), columns: options.message_columns(columns), options, header }
    }

    fn header(&mut self) -> OperatorResult<Vec<u8>> {
        if let (None, Some(registry)) = (&self.header, &self.options.registry) {
            let id = match &self.options.declared {
                Some(declared) => registry.register(&declared.text)?,
                None => registry.register(&schema_json(&self.columns))?,
            };
            self.header = Some([&[0], id.to_be_bytes().as_slice()].concat());
        }
        Ok(self.header.clone().unwrap_or_default())
    }
}

impl Encoder for AvroEncoder {
    fn encode_rows(
        &mut self,
        batch: &RecordBatch,
        out: &mut Vec<u8>,
        ends: &mut Vec<usize>,
    ) -> OperatorResult<()> {
        let header = self.header()?;
        let writer = self.writer.as_ref().map_err(OperatorError::fatal)?;
        let arrays =
            if self.options.has_envelope { envelope::wrap(batch)? } else { batch.columns().to_vec() };
        let columns =
            arrays.iter().map(|array| Column::new(array.as_ref())).collect::<OperatorResult<Vec<_>>>()?;

        for row in 0..batch.num_rows() {
            out.extend_from_slice(&header);
            writer
                .write(&columns, row, out)
                .map_err(|reason| OperatorError::fatal(format!("avro: {reason}")))?;
            ends.push(out.len());
            out.push(b'\n');
        }
        Ok(())
    }
}
