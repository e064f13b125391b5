//! The shard's side of a [two-phase commit](super::transaction): a write that is stored, but not yet applied.
//!
//! Invariant: no other write gets the table's lock while a prepared one exists, so that one stays valid.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use arrow::ipc::reader::StreamReader;
use arrow::ipc::writer::StreamWriter;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_queryable::writes::{DecidingWrite, WriteId};

/// The key in the stored rows' schema metadata that holds the write's other fields, as JSON.
const METADATA_KEY: &str = "write";

pub(in crate::materialized_table) struct PreparedWrite {
    pub(super) id: WriteId,
    pub(super) decided_by: DecidingWrite,
    pub(super) truncates: bool,
    pub(super) rows: Vec<RecordBatch>,
    /// Whether the session that has prepared the write has ended.
    pub(super) is_abandoned: AtomicBool,
}

impl PreparedWrite {
    /// Encodes the write as an Arrow IPC stream. `schema` is that of the table's rows with their counts.
    pub(in crate::materialized_table) fn encode(&self, schema: SchemaRef) -> OperatorResult<Vec<u8>> {
        let fields = serde_json::to_string(&(self.id, &self.decided_by, self.truncates))
            .map_err(OperatorError::fatal)?;
        let schema =
            Arc::unwrap_or_clone(schema).with_metadata(HashMap::from([(METADATA_KEY.to_owned(), fields)]));

        let mut writer = StreamWriter::try_new(Vec::new(), &schema)?;
        self.rows.iter().try_for_each(|rows| writer.write(rows))?;
        Ok(writer.into_inner()?)
    }

    pub(in crate::materialized_table) fn decode(bytes: &[u8], schema: &SchemaRef) -> OperatorResult<Self> {
        let reader = StreamReader::try_new(bytes, None)?;
        let fields = reader.schema().metadata().get(METADATA_KEY).cloned().unwrap_or_default();
        let (id, decided_by, truncates) = serde_json::from_str(&fields).map_err(OperatorError::fatal)?;

        let rows = reader.map(|rows| RecordBatch::try_new(schema.clone(), rows?.columns().to_vec()));
        Ok(Self {
            id,
            decided_by,
            truncates,
            rows: rows.collect::<Result<_, _>>()?,
            is_abandoned: true.into(),
        })
    }
}
