//! A lookup table whose function runs in a JVM. Each subtask starts its own JVM on its first batch, and sends
//! all keys of a batch in one frame. Caching is left to the connector, which has the options for it.

use arrow::array::{AsArray, RecordBatch};
use arrow::datatypes::{Int32Type, SchemaRef};
use streamkeeper_connector_api::lookup::{Cache, KeyLookupTable, LookupSource, LookupTable, Matches};
use streamkeeper_dataflow::api::bad_rows::{BadRow, BadRows};
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use crate::protocol::{Payload, tag};
use crate::table::ConnectorSpec;
use crate::worker::Worker;

/// Maximum size of the rows that match the keys of one batch.
const MAX_MATCHED_BYTES: usize = 1 << 30;

#[derive(Clone)]
pub(crate) struct JarLookup {
    pub(crate) spec: ConnectorSpec,
    /// The projected columns, followed by the index of each row's key.
    pub(crate) schema: SchemaRef,
}

impl LookupSource for JarLookup {
    fn follow(&self, _: &OperatorContext) -> OperatorResult<Box<dyn LookupTable>> {
        Err(OperatorError::fatal("a connector JAR's table can be looked up only by key"))
    }

    fn ask(&self, _: &[usize]) -> Option<(Box<dyn KeyLookupTable>, Cache)> {
        Some((
            Box::new(OpenLookup { table: self.clone(), worker: None, bad_rows: BadRows::default() }),
            Cache::default(),
        ))
    }
}

struct OpenLookup {
    table: JarLookup,
    worker: Option<Worker>,
    bad_rows: BadRows,
}

impl KeyLookupTable for OpenLookup {
    fn set_bad_rows(&mut self, bad_rows: BadRows) {
        self.bad_rows = bad_rows;
    }

    fn rows(&mut self, keys: &RecordBatch) -> OperatorResult<Vec<RecordBatch>> {
        Ok(self.matches(keys)?.into_iter().map(|(batch, _)| batch).collect())
    }

    fn matches(&mut self, keys: &RecordBatch) -> OperatorResult<Vec<Matches>> {
        let JarLookup { spec, schema } = &self.table;
        let worker = match &mut self.worker {
            Some(worker) => worker,
            empty => empty.insert(spec.open(spec.connectors.start(None)?, tag::OPEN_LOOKUP, |p| p)?),
        };
        worker.send(tag::ROWS, &Payload::default().batch(keys))?;
        let mut matches = Vec::new();
        let mut bytes = 0;
        loop {
            let frame = worker.receive()?;
            match frame.tag {
                tag::DONE => return Ok(matches),
                tag::ROWS => bytes += frame.payload.len(),
                tag::BAD_ROW => {
                    let mut fields = frame.fields();
                    let error = OperatorError::recoverable(worker.secrets.redact(&fields.text()?));
                    let key = fields.text()?;
                    let position = format!("key {key}");
                    self.bad_rows.reject(error, || BadRow::Record { bytes: key.into_bytes(), position })?;
                    continue;
                }
                _ => return Err(frame.unexpected_frame_error()),
            }
            if bytes > MAX_MATCHED_BYTES {
                return Err(OperatorError::fatal(format!(
                    "the lookup of {} keys returned more than {MAX_MATCHED_BYTES} bytes: join by a more \
                     selective key",
                    keys.num_rows()
                )));
            }
            let mut batch = frame.fields().batch(schema)?;
            let indices = batch.remove_column(batch.num_columns() - 1);
            matches.push((batch, Some(indices.as_primitive::<Int32Type>().unary(i32::cast_unsigned))));
        }
    }
}
