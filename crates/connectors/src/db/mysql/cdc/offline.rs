//! Decodes a binlog without a server, for the fuzz target.

use std::sync::{Arc, LazyLock};

use arrow::array::RecordBatch;
use streamkeeper_connector_api::table::{ScanRequest, TableDescriptor};
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::schema::Field;
use streamkeeper_types::zone::Zone;

use super::binlog_position::Offset;
use super::changes::Changes;
use super::emitter::{BinlogCaptureSpec, ChangeEmitter};
use super::failure::ReadFailure;
use super::layout::TableLayout;
use super::pattern::{NamePattern, Pattern};
use super::progress::{Name, Progress};
use super::statements::Catalog;
use super::window::KeyComparator;
use crate::db::cdc::{CdcProjection, DivergenceMode};
use crate::db::mysql::values::Charset;

static ALL_TABLES: LazyLock<Pattern> = LazyLock::new(|| {
    let any = NamePattern::parse("(?s).*").expect("the pattern is valid");
    Pattern { database: any.clone(), table: any.clone(), identical_copies: any }
});

/// A stub for a server that has no tables and uses UTF-8.
struct EmptyServer;

impl Catalog for EmptyServer {
    fn layout(&mut self, _: &Name) -> OperatorResult<Option<(TableLayout, Offset)>> {
        Ok(None)
    }

    fn charset_of_database(&mut self, _: &str) -> OperatorResult<String> {
        Ok("utf8mb4".into())
    }

    fn charset_of_collation(&mut self, _: u16) -> OperatorResult<String> {
        Ok("utf8mb4".into())
    }

    fn charset(&mut self, name: &str) -> OperatorResult<Option<Charset>> {
        Ok(Some(Charset::unicode(name).unwrap_or(Charset::Utf8)))
    }

    fn is_mariadb(&self) -> bool {
        true
    }

    fn lowercases_names(&self) -> bool {
        false
    }
}

impl KeyComparator for EmptyServer {
    fn are_at_most(&mut self, keys: &[String], _: &str) -> OperatorResult<Vec<bool>> {
        Ok(vec![true; keys.len()])
    }
}

/// Decodes binlog `events` into one batch with `columns`. It has the changes of all tables that the events
/// create.
///
/// # Errors
/// When an event is malformed, or a table does not match the columns.
pub fn decode_binlog(columns: &[Field], events: &[&[u8]]) -> OperatorResult<RecordBatch> {
    let table = TableDescriptor { columns: columns.to_vec(), ..TableDescriptor::default() };
    let request = ScanRequest { projection: (0..columns.len()).collect(), ..ScanRequest::default() };
    let projection = CdcProjection::new(&table, &request, None, true);
    let projection = Arc::new(projection.map_err(|error| OperatorError::fatal(error.to_string()))?);
    let spec = BinlogCaptureSpec {
        pattern: ALL_TABLES.clone(),
        projection,
        key: Vec::new(),
        divergence: DivergenceMode::Warn,
    };
    let progress = Progress::default();
    let emitter = ChangeEmitter::new(&spec, Zone::UTC, &progress);
    let mut changes = Changes::new(vec![emitter], &[progress], StateMemory::of_process())?;
    for event in events {
        changes.log.process_event(event)?;
        while changes.step(&mut EmptyServer).map_err(ReadFailure::into_first_error)? {}
    }
    spec.projection.withhold_bad_rows(changes.outputs[0].take_batch()?, &Default::default())
}
