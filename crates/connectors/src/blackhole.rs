//! The `blackhole` sink, which discards all rows.

use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_connector_api::capabilities::Capabilities;
use streamkeeper_connector_api::connector::{Connector, SinkConnector};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::fencing::Fencing;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::sink::{Committable, Sink, SinkWriter};
use streamkeeper_dataflow::base::ids::CheckpointId;

pub(crate) const CONNECTOR: Connector = Connector {
    sink: Some(SinkConnector::new(Fencing::Unneeded, |_, _, _| {
        Ok((Arc::new(Blackhole), "blackhole".into()))
    })),
    needs_update_before: false,
    ..Connector::new("blackhole")
};

pub(crate) const CAPABILITIES: Capabilities = {
    let mut capabilities = Capabilities::new();
    capabilities.uses_time_zone = |_| false;
    capabilities.is_remote = false;
    capabilities.needs_every_change = false;
    capabilities.ignores_insert_order = true;
    capabilities.stores_rows = false;
    capabilities
};

struct Blackhole;

impl Sink<RecordBatch> for Blackhole {
    fn writer(&self, _context: &OperatorContext) -> OperatorResult<Box<dyn SinkWriter<RecordBatch>>> {
        Ok(Box::new(Self))
    }
}

impl SinkWriter<RecordBatch> for Blackhole {
    fn write(&mut self, _batch: RecordBatch) -> OperatorResult<()> {
        Ok(())
    }

    fn prepare_commit(&mut self, _checkpoint: CheckpointId) -> OperatorResult<Vec<Committable>> {
        Ok(Vec::new())
    }
}
