//! Reads the rows that a job serves for a sink, and those in the sink's table, so that a backfill can compare them.

use std::ops::ControlFlow;
use std::sync::Arc;

use arrow::array::{AsArray, RecordBatch};
use arrow::datatypes::{Int8Type, Int64Type};
use streamkeeper_connector_api::contents::BatchVisitor;
use streamkeeper_connector_api::jar::HostedTable;
use streamkeeper_connector_api::table::{SinkRequest, TableDescriptor};
use streamkeeper_connectors::resnapshot::{find_rejected_rows, scan_once, scan_stored_keys};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_queryable::sink_audit::{KeyChange, KeyVisitor, RejectedRows, SinkAudit, StoredRows};
use streamkeeper_queryable::{ExpectedSchema, ShardChunk, ShardError, ShardQuery, TableLocation};
use streamkeeper_sql_expr::expr::shown;
use streamkeeper_sql_expr::shape::Shape;
use streamkeeper_types::row_kind::{INSERT, UPDATE_AFTER};
use streamkeeper_types::zone::Zone;

/// Maximum number of rejected rows whose keys are reported.
const MAX_REJECTED_KEYS: usize = 5;

/// The external table that a stage's rows are to replace.
pub(super) struct ExternalSink {
    pub(super) table: TableDescriptor,
    pub(super) jar: Option<Arc<dyn HostedTable>>,
    /// Whether the table's source emits upserts instead of retractions.
    pub(super) gives_upserts: bool,
    /// What the INSERT writes, if the rows that the table rejects become dead letters. Otherwise they fail the job.
    pub(super) tolerant_insert: Option<SinkRequest>,
}

/// The rows of a stage, or of a materialized table.
pub(super) struct ServedResult {
    pub(super) shape: Shape,
    pub(super) first_shard: usize,
    /// `None` for a materialized table.
    pub(super) sink: Option<ExternalSink>,
}

impl ServedResult {
    /// The text of a row's key, whose columns are the first of `keys`.
    fn key_text(&self, keys: &RecordBatch, row: usize) -> String {
        let mut values = Vec::new();
        for (column, at) in keys.columns().iter().zip(&self.shape.key) {
            let value = shown(column, &self.shape.columns[*at].data_type, row, Zone::UTC);
            values.push(value.unwrap_or_else(|| "NULL".to_owned()));
        }
        if values.len() > 1 { format!("({})", values.join(", ")) } else { values.pop().unwrap_or_default() }
    }
}

/// Reads the shards in turn, so that no response waits for the others.
fn scan_shards(
    shards: &TableLocation,
    wanted: &ExpectedSchema,
    visit: BatchVisitor<'_>,
) -> OperatorResult<()> {
    let unavailable = |error: ShardError| OperatorError::recoverable(error);
    let mut first_header = None;
    for shard in 0..shards.shards.len() {
        let mut response = shards.ask(shard, wanted, ShardQuery::All).map_err(unavailable)?;
        let header = response.head().map_err(unavailable)?;
        let first = *first_header.get_or_insert(header);
        if (first.parallelism, first.version.attempt) != (header.parallelism, header.version.attempt) {
            break;
        }

        let mut flow = Ok(ControlFlow::Continue(()));
        let read = response.read(&mut |chunk| {
            if let ShardChunk::Rows(rows) = chunk {
                flow = visit(rows);
            }
            matches!(flow, Ok(ControlFlow::Continue(())))
        });
        if flow?.is_break() {
            return Ok(());
        }
        read.map_err(unavailable)?;
        if shard + 1 == header.parallelism {
            return Ok(());
        }
    }
    Err(OperatorError::recoverable("its job is restarting, or is being rescaled"))
}

impl SinkAudit for ServedResult {
    fn first_shard(&self) -> usize {
        self.first_shard
    }

    fn has_key(&self) -> bool {
        !self.shape.key.is_empty()
    }

    fn scan_served(&self, shards: &TableLocation, visit: KeyVisitor<'_>) -> OperatorResult<()> {
        scan_shards(shards, &self.shape.wanted(&self.shape.key), &mut |rows| {
            // The rows of a materialized table end with their counts.
            let counts = rows.columns().get(self.shape.key.len());
            let counts = counts.and_then(|counts| counts.as_primitive_opt::<Int64Type>());
            for row in 0..rows.num_rows() {
                let key = self.key_text(&rows, row);
                for _ in 0..counts.map_or(1, |counts| counts.value(row)) {
                    visit(&key, KeyChange::Add)?;
                }
            }
            Ok(ControlFlow::Continue(()))
        })
    }

    fn scan_stored(&self, visit: KeyVisitor<'_>) -> OperatorResult<StoredRows> {
        let Some(sink) = &self.sink else { return Ok(StoredRows::Unknown) };
        let mut visit_batch = |rows: RecordBatch| -> OperatorResult<()> {
            let kinds = rows.columns().get(self.shape.key.len());
            let kinds = kinds.and_then(|kinds| kinds.as_primitive_opt::<Int8Type>());
            for row in 0..rows.num_rows() {
                let is_addition = kinds.is_none_or(|kinds| matches!(kinds.value(row), INSERT | UPDATE_AFTER));
                let change = match (kinds.is_some() && sink.gives_upserts, is_addition) {
                    (true, true) => KeyChange::Upsert,
                    (true, false) => KeyChange::Delete,
                    (false, true) => KeyChange::Add,
                    (false, false) => KeyChange::Retract,
                };
                visit(&self.key_text(&rows, row), change)?;
            }
            Ok(())
        };

        let Some(jar) = &sink.jar else { return scan_stored_keys(&sink.table, &mut visit_batch) };
        let scan =
            jar.in_batch_mode().and_then(|jar| jar.create_source(&sink.table, &self.shape.key, 1, false));
        scan_once(&*scan.map_err(OperatorError::fatal)?.source, &mut visit_batch)
    }

    fn find_rejected(&self, shards: &TableLocation, limit: u64) -> OperatorResult<RejectedRows> {
        let mut rejected = RejectedRows::default();
        let Some(ExternalSink { table, tolerant_insert: Some(insert), .. }) = &self.sink else {
            return Ok(rejected);
        };

        let wanted = self.shape.wanted(&Vec::from_iter(0..self.shape.columns.len()));
        find_rejected_rows(
            table,
            insert,
            &mut |visit| scan_shards(shards, &wanted, visit),
            &mut |row, error| {
                if rejected.count == 0 {
                    error.clone_into(&mut rejected.first_error);
                }
                if rejected.keys.len() < MAX_REJECTED_KEYS
                    && let Ok(key) = row.project(&self.shape.key)
                {
                    rejected.keys.push(self.key_text(&key, 0));
                }
                rejected.count += 1;
                rejected.is_partial = rejected.count >= limit;
                if rejected.is_partial { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            },
        )?;
        Ok(rejected)
    }
}
