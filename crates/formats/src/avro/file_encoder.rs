//! Writes rows as Avro object container files, with the schema that Flink derives from a table's columns.

use std::io::{self, Write};

use arrow::array::RecordBatch;
use lzma_rust2::{XzOptions, XzWriter};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::{Field, TypeKind};

use super::container::{BLOCK_BYTES, SYNC_BYTES, put_bytes, put_header, put_long};
use super::schema::{check_types, schema_json};
use super::{AvroEncoder, AvroOptions};
use crate::codec::Encoder;
use crate::options::Options;

/// The XZ compression level. The lowest preset suffices, because its dictionary is already larger than a
/// block.
const XZ_PRESET: u32 = 0;

/// The compression of the blocks of an Avro file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum AvroCodec {
    Null,
    Deflate,
    #[default]
    Snappy,
    Bzip2,
    Xz,
    Zstandard,
}

impl AvroCodec {
    /// Parses the option `avro.codec`.
    pub fn from_options(options: &Options<'_>) -> Result<Self, ConnectorError> {
        let Some(name) = options.get("avro.codec") else { return Ok(Self::default()) };
        let all = [Self::Null, Self::Deflate, Self::Snappy, Self::Bzip2, Self::Xz, Self::Zstandard];
        let codec = all.into_iter().find(|codec| codec.name().eq_ignore_ascii_case(name));
        codec.ok_or_else(|| {
            options.invalid("avro.codec", name, &format!("one of {}", all.map(Self::name).join(", ")))
        })
    }

    /// Creates an encoder for files with these columns, which must have passed [`check_file_columns`].
    pub fn file_encoder(self, columns: &[Field]) -> Box<dyn Encoder> {
        Box::new(AvroFileEncoder {
            record_encoder: AvroEncoder::new(AvroOptions::default(), columns),
            schema: schema_json(columns),
            codec: self,
            sync_marker: None,
            block: Vec::new(),
            block_rows: 0,
        })
    }

    fn name(self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::Deflate => "deflate",
            Self::Snappy => "snappy",
            Self::Bzip2 => "bzip2",
            Self::Xz => "xz",
            Self::Zstandard => "zstandard",
        }
    }

    fn compress(self, block: Vec<u8>) -> io::Result<Vec<u8>> {
        match self {
            Self::Null => Ok(block),
            Self::Deflate => {
                let mut encoder =
                    flate2::write::DeflateEncoder::new(Vec::new(), flate2::Compression::default());
                encoder.write_all(&block)?;
                encoder.finish()
            }
            Self::Snappy => {
                let mut compressed = snap::raw::Encoder::new().compress_vec(&block)?;
                compressed.extend(crc32fast::hash(&block).to_be_bytes());
                Ok(compressed)
            }
            Self::Bzip2 => {
                let mut encoder = bzip2::write::BzEncoder::new(Vec::new(), bzip2::Compression::fast());
                encoder.write_all(&block)?;
                encoder.finish()
            }
            Self::Xz => {
                let mut encoder = XzWriter::new(Vec::new(), XzOptions::with_preset(XZ_PRESET))?;
                encoder.write_all(&block)?;
                encoder.finish()
            }
            Self::Zstandard => zstd::bulk::compress(&block, zstd::DEFAULT_COMPRESSION_LEVEL),
        }
    }
}

/// Rejects columns that an Avro file cannot store, because of their type or their name.
pub fn check_file_columns(columns: &[Field]) -> Result<(), ConnectorError> {
    check_types(columns, true)?;
    columns.iter().try_for_each(check_names)
}

fn check_names(field: &Field) -> Result<(), ConnectorError> {
    let name = &field.name;
    let has_valid_start = name.starts_with(|c: char| c.is_alphabetic() || c == '_');
    if !has_valid_start || !name.chars().all(|c| c.is_alphanumeric() || c == '_') {
        return Err(ConnectorError::invalid(format!(
            "`{name}` is not a valid Avro field name: use letters, digits and `_`, and do not start with a digit"
        )));
    }

    let mut kind = &field.data_type.kind;
    while let TypeKind::Array(inner) | TypeKind::Map(_, inner) = kind {
        kind = &inner.kind;
    }
    match kind {
        TypeKind::Row(fields) => fields.iter().try_for_each(check_names),
        _ => Ok(()),
    }
}

struct AvroFileEncoder {
    record_encoder: AvroEncoder,
    schema: String,
    codec: AvroCodec,
    /// The sync marker of the current file, once its header is written.
    sync_marker: Option<[u8; SYNC_BYTES]>,
    /// The uncompressed records of the current block.
    block: Vec<u8>,
    block_rows: i64,
}

impl AvroFileEncoder {
    fn end_block(&mut self, out: &mut Vec<u8>) -> OperatorResult<()> {
        if self.block_rows == 0 {
            return Ok(());
        }
        let compressed = self.codec.compress(std::mem::take(&mut self.block));
        let compressed =
            compressed.map_err(|error| OperatorError::io("cannot compress an Avro block", &error))?;

        let sync_marker =
            *self.sync_marker.get_or_insert_with(|| put_header(&self.schema, self.codec.name(), &[], out));
        put_long(std::mem::take(&mut self.block_rows), out);
        put_bytes(&compressed, out);
        out.extend(sync_marker);
        Ok(())
    }
}

impl Encoder for AvroFileEncoder {
    fn encode_rows(
        &mut self,
        batch: &RecordBatch,
        out: &mut Vec<u8>,
        ends: &mut Vec<usize>,
    ) -> OperatorResult<()> {
        self.record_encoder.encode_rows(batch, out, ends)
    }

    fn encode(&mut self, batch: &RecordBatch, out: &mut Vec<u8>) -> OperatorResult<()> {
        let mut records = Vec::new();
        let mut ends = Vec::with_capacity(batch.num_rows());
        self.encode_rows(batch, &mut records, &mut ends)?;

        let mut start = 0;
        for end in ends {
            self.block.extend_from_slice(&records[start..end]);
            self.block_rows += 1;
            // Skip the line end that follows each encoded record.
            start = end + 1;
            if self.block.len() >= BLOCK_BYTES {
                self.end_block(out)?;
            }
        }
        Ok(())
    }

    fn buffered_bytes(&self) -> usize {
        self.block.capacity()
    }

    fn end_file(&mut self, out: &mut Vec<u8>) -> OperatorResult<()> {
        self.end_block(out)?;
        self.sync_marker = None;
        Ok(())
    }
}
