//! The `print` sink, which writes rows to standard output or standard error in Flink's format: `+I[1, a,
//! null]`.
//!
//! A batch is written with one call under the stream's lock, so lines of different subtasks never interleave.

use std::io::Write;
use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_connector_api::capabilities::Capabilities;
use streamkeeper_connector_api::connector::{Connector, SinkConnector};
use streamkeeper_connector_api::table::{SinkRequest, TableDescriptor};
use streamkeeper_dataflow::api::fencing::Fencing;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::sink::{Committable, Sink, SinkWriter};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::declared::{OptionSpec, flag, ignored, text};
use streamkeeper_formats::options::Options;
use streamkeeper_formats::print::{print_batch, spelled_recursively};
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::TypeKind;

pub(crate) const CONNECTOR: Connector = Connector {
    options: &[OPTIONS],
    sink: Some(SinkConnector::new(Fencing::Unneeded, table_sink)),
    ..Connector::new("print")
};

pub(crate) const CAPABILITIES: Capabilities = {
    let mut capabilities = Capabilities::new();
    capabilities.uses_time_zone = |_| false;
    capabilities.is_remote = false;
    capabilities.needs_every_change = false;
    capabilities.stores_rows = false;
    capabilities
};

const OPTIONS: &[OptionSpec] = &[
    text("print-identifier", "none", "prefix of each line"),
    flag("standard-error", "false", "prints to standard error instead"),
    ignored("sink.parallelism"),
];

fn table_sink(
    table: &TableDescriptor,
    _: &SinkRequest,
    options: &Options<'_>,
) -> Result<(Arc<dyn Sink<RecordBatch>>, String), ConnectorError> {
    let sink = PrintSink {
        identifier: options.get("print-identifier").unwrap_or_default().to_owned(),
        standard_error: options.bool("standard-error", false)?,
        columns: table.columns.iter().map(|column| column.data_type.kind.clone()).collect(),
    };
    Ok((Arc::new(sink), "print".into()))
}

/// A sink that prints rows.
pub(crate) struct PrintSink {
    pub(crate) identifier: String,
    pub(crate) standard_error: bool,
    /// The types of the table's columns.
    pub(crate) columns: Vec<TypeKind>,
}

struct PrintWriter {
    prefix: Vec<u8>,
    standard_error: bool,
    columns: Vec<TypeKind>,
    buffer: Vec<u8>,
}

impl Sink<RecordBatch> for PrintSink {
    fn writer(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SinkWriter<RecordBatch>>> {
        Ok(Box::new(PrintWriter {
            prefix: prefix(&self.identifier, context.subtask, context.parallelism),
            standard_error: self.standard_error,
            columns: self.columns.clone(),
            buffer: Vec::new(),
        }))
    }
}

/// The line prefix `identifier:subtask> `. The subtask is one-based, and is omitted if the parallelism is 1.
fn prefix(identifier: &str, subtask: usize, parallelism: usize) -> Vec<u8> {
    let mut prefix = identifier.to_owned();
    if parallelism > 1 {
        if !prefix.is_empty() {
            prefix.push(':');
        }
        prefix += &(subtask + 1).to_string();
    }
    if !prefix.is_empty() {
        prefix += "> ";
    }
    prefix.into_bytes()
}

impl SinkWriter<RecordBatch> for PrintWriter {
    fn write(&mut self, batch: RecordBatch) -> OperatorResult<()> {
        self.buffer.clear();
        let batch = spelled_recursively(batch, &self.columns)?;
        print_batch(&batch, self.columns.len(), &self.prefix, &mut self.buffer)?;
        let written = if self.standard_error {
            std::io::stderr().lock().write_all(&self.buffer)
        } else {
            streamkeeper_dataflow::base::print::print(&self.buffer)
        };
        let stream = if self.standard_error { "standard error" } else { "standard output" };
        written.map_err(|e| OperatorError::fatal(format!("cannot print to {stream}: {e}")))
    }

    fn prepare_commit(&mut self, _checkpoint: CheckpointId) -> OperatorResult<Vec<Committable>> {
        Ok(Vec::new())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_includes_the_subtask_only_if_parallelism_exceeds_one() {
        assert_eq!(prefix("", 0, 1), b"");
        assert_eq!(prefix("", 0, 2), b"1> ");
        assert_eq!(prefix("out", 0, 1), b"out> ");
        assert_eq!(prefix("out", 1, 2), b"out:2> ");
    }
}
