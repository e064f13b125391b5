//! Enters the batches of both sides into the ledger, and turns its differences into reports.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arrow::array::{ArrayRef, AsArray, RecordBatch};
use arrow::datatypes::Int8Type;
use arrow::row::{RowConverter, Rows, SortField};
use parking_lot::{Mutex, MutexGuard};
use streamkeeper_connector_api::collect::RowConsumer;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql::session::TableCopy;
use streamkeeper_sql_expr::expr::shown;
use streamkeeper_types::row_kind::{DELETE, ROW_KIND_COLUMN, UPDATE_BEFORE};
use streamkeeper_types::zone::Zone;

use super::ledger::{Difference, Fact, Ledger, MAX_LOADED_ENTRIES};
use super::report::{DifferingKey, TableReport};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Source,
    Target,
}

/// How the source's rows are treated.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// They are expected in the target, and their rate is limited.
    Snapshot,
    /// They are expected in the target. A limit could keep the reader from ever reaching the end of the log.
    CatchingUp,
    /// They exempt their keys from the comparison.
    Comparing,
}

#[derive(Default)]
struct TableTotals {
    rows: i64,
    changes: u64,
    differences: u64,
    /// The smallest differing keys.
    keys: BTreeMap<Vec<u8>, Difference>,
    /// Decodes `keys`. It is set by the table's first batch.
    key_converter: Option<RowConverter>,
}

struct Recording {
    ledger: Ledger,
    tables: Vec<TableTotals>,
    stage: Stage,
    /// The time until which the snapshot's rows so far use up the rate limit.
    throttled_until: Instant,
}

/// Collects the rows of one verification, from any thread.
pub(super) struct Recorder {
    recording: Mutex<Recording>,
    directory: PathBuf,
    max_rows_per_second: u32,
}

impl Recorder {
    pub(super) fn new(table_count: usize, directory: PathBuf, max_rows_per_second: u32) -> Arc<Self> {
        let recording = Recording {
            ledger: Ledger::new(directory.clone()),
            tables: (0..table_count).map(|_| TableTotals::default()).collect(),
            stage: Stage::Snapshot,
            throttled_until: Instant::now(),
        };
        Arc::new(Self { recording: Mutex::new(recording), directory, max_rows_per_second })
    }

    fn lock(&self) -> MutexGuard<'_, Recording> {
        self.recording.lock()
    }

    pub(super) fn enter(&self, stage: Stage) {
        self.lock().stage = stage;
    }

    pub(super) fn consumer(
        self: &Arc<Self>,
        table: u32,
        copy: &TableCopy,
        side: Side,
    ) -> Arc<dyn RowConsumer> {
        Arc::new(SideConsumer { recorder: Arc::clone(self), table, key_width: copy.key.len(), side })
    }

    fn spool_error(&self, error: &std::io::Error) -> OperatorError {
        OperatorError::fatal(format!(
            "cannot use temporary files in {}: {error}. Choose another directory with --set io.tmp.dirs=DIR",
            self.directory.display()
        ))
    }

    /// Reports on each copy, with at most `max_keys` of its differing keys.
    pub(super) fn settle(
        &self,
        copies: &[TableCopy],
        max_keys: usize,
        zone: Zone,
    ) -> OperatorResult<Vec<TableReport>> {
        let Recording { ledger, tables, .. } = &mut *self.lock();
        let settled = ledger.settle(MAX_LOADED_ENTRIES, |table, key, difference| {
            let totals = &mut tables[table as usize];
            totals.differences += 1;
            totals.keys.insert(key, difference);
            if totals.keys.len() > max_keys {
                totals.keys.pop_last();
            }
        });
        settled.map_err(|error| self.spool_error(&error))?;

        tables.iter().zip(copies).map(|(totals, copy)| totals.report(copy, zone)).collect()
    }
}

impl TableTotals {
    fn report(&self, copy: &TableCopy, zone: Zone) -> OperatorResult<TableReport> {
        let mut keys = Vec::new();
        if let Some(converter) = &self.key_converter {
            let parser = converter.parser();
            let rows = self.keys.keys().map(|key| parser.parse(key));
            let columns = converter.convert_rows(rows).map_err(OperatorError::fatal)?;
            for (row, kind) in self.keys.values().enumerate() {
                let cells = copy.key.iter().zip(&columns);
                let key = cells.map(|(field, column)| shown(column, &field.data_type, row, zone)).collect();
                keys.push(DifferingKey { key, kind: *kind });
            }
        }

        Ok(TableReport {
            table: copy.name.clone(),
            rows: self.rows.unsigned_abs(),
            changed: self.changes,
            differences: self.differences,
            key_columns: copy.key.iter().map(|field| field.name.clone()).collect(),
            keys,
            ignored_columns: copy.ignored_columns.clone(),
        })
    }
}

struct SideConsumer {
    recorder: Arc<Recorder>,
    table: u32,
    key_width: usize,
    side: Side,
}

fn encode(columns: &[ArrayRef]) -> OperatorResult<(RowConverter, Rows)> {
    let fields = columns.iter().map(|column| SortField::new(column.data_type().clone())).collect();
    let converter = RowConverter::new(fields).map_err(OperatorError::fatal)?;
    let rows = converter.convert_columns(columns).map_err(OperatorError::fatal)?;
    Ok((converter, rows))
}

impl SideConsumer {
    /// Records a batch, and returns how long its reader must pause.
    fn record(&self, batch: &RecordBatch) -> OperatorResult<Duration> {
        let kinds = batch.column_by_name(ROW_KIND_COLUMN).map(AsArray::as_primitive::<Int8Type>);
        let columns = &batch.columns()[..batch.num_columns() - usize::from(kinds.is_some())];
        let (key_converter, keys) = encode(&columns[..self.key_width])?;
        let (_, rows) = encode(columns)?;

        let Recording { ledger, tables, stage, throttled_until } = &mut *self.recorder.lock();
        let totals = &mut tables[self.table as usize];
        totals.key_converter.get_or_insert(key_converter);
        for row in 0..batch.num_rows() {
            let kind = kinds.map(|kinds| kinds.value(row));
            let is_retraction = matches!(kind, Some(UPDATE_BEFORE | DELETE));
            let fact = match (self.side, is_retraction) {
                (Side::Source, _) if *stage == Stage::Comparing => Fact::Changed,
                (Side::Source, false) => Fact::SourceRow,
                (Side::Source, true) => Fact::SourceRetraction,
                (Side::Target, false) => Fact::TargetRow,
                (Side::Target, true) => Fact::TargetRetraction,
            };
            match fact {
                Fact::SourceRow => totals.rows += 1,
                Fact::SourceRetraction => totals.rows -= 1,
                Fact::Changed if kind != Some(UPDATE_BEFORE) => totals.changes += 1,
                _ => {}
            }

            let added = ledger.add(self.table, fact, keys.row(row).as_ref(), rows.row(row).as_ref());
            added.map_err(|error| self.recorder.spool_error(&error))?;
        }

        if *stage != Stage::Snapshot {
            return Ok(Duration::ZERO);
        }
        let now = Instant::now();
        let quota = Duration::from_secs(batch.num_rows() as u64) / self.recorder.max_rows_per_second;
        *throttled_until = now.max(*throttled_until + quota);
        Ok(*throttled_until - now)
    }
}

impl RowConsumer for SideConsumer {
    fn rows(&self, batch: RecordBatch) -> OperatorResult<()> {
        std::thread::sleep(self.record(&batch)?);
        Ok(())
    }
}
