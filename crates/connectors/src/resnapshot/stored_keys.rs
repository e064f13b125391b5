//! Inspects the table of a sink outside of any job: the keys that it has, and the rows that it would reject.

use std::time::{Duration, Instant};

use arrow::array::RecordBatch;
use streamkeeper_connector_api::contents::{RejectionVisitor, RowFeed};
use streamkeeper_connector_api::table::{ScanRequest, SinkRequest, TableDescriptor};
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::source::{Assignment, Poll, Source};
use streamkeeper_dataflow::base::time::{Clock, SystemClock};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_queryable::sink_audit::StoredRows;

use super::{capabilities, connector_name, open_contents};
use crate::{registry, table};

/// A scan fails if it waits this long for its next rows.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);

const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Whether an option would make a scan endless, restrict it to some rows, or write to another table.
fn hinders_scan(option: &str) -> bool {
    option == "source.monitor-interval"
        || option.starts_with("scan.partition.")
        || option.contains(".dead-letter.")
}

/// Visits the keys of a sink's table, or counts its rows if its connector has no source. A batch has the primary key
/// columns, followed by the row kind if the table is a changelog.
///
/// # Errors
/// When the table cannot be read.
pub fn scan_stored_keys(
    sink: &TableDescriptor,
    visit: &mut dyn FnMut(RecordBatch) -> OperatorResult<()>,
) -> OperatorResult<StoredRows> {
    let Some(contents) = open_contents(sink).map_err(OperatorError::fatal)? else {
        return Ok(StoredRows::Unknown);
    };
    if registry::find(connector_name(&sink.options)).is_none_or(|connector| connector.source.is_none()) {
        return Ok(contents.count_rows()?.map_or(StoredRows::Unknown, StoredRows::Counted));
    }
    // A source would fail on a table that the sink has yet to create.
    if !contents.has_rows()? {
        return Ok(StoredRows::Counted(0));
    }

    let mut table = TableDescriptor { metadata_columns: Vec::new(), ..sink.clone() };
    let capabilities = capabilities(&table.options);
    table.options.retain(|option, _| !hinders_scan(option));
    (capabilities.read_back)(&mut table.options);
    if let Some((option, value)) = capabilities.snapshot_option {
        table.options.insert(option.to_owned(), value.to_owned());
    }

    let request = ScanRequest { projection: table.primary_key.clone(), ..ScanRequest::default() };
    scan_once(&*table::create_source(&table, &request).map_err(OperatorError::fatal)?.source, visit)
}

/// Reads a source to its end, unless it is unbounded.
///
/// # Errors
/// When the source fails or stalls.
pub fn scan_once(
    source: &dyn Source<RecordBatch>,
    visit: &mut dyn FnMut(RecordBatch) -> OperatorResult<()>,
) -> OperatorResult<StoredRows> {
    if !source.is_bounded() {
        return Ok(StoredRows::Unknown);
    }

    let mut enumerator = source.enumerator(1, None)?;
    let mut reader = source.reader(&OperatorContext::detached("backfill", 0, 1))?;
    let mut progressed_at = Instant::now();
    loop {
        while let Some(split) = reader.found() {
            reader.add_split(split)?;
        }
        match reader.poll(SystemClock.now_ms())? {
            Poll::Batch { batch, .. } => visit(batch)?,
            Poll::SplitEnd(_) => {}
            Poll::NeedSplit => match enumerator.next_split(0) {
                Assignment::Split(split) => reader.add_split(split)?,
                Assignment::NoMoreSplits => return Ok(StoredRows::Visited),
            },
            Poll::WaitUntil(_) if progressed_at.elapsed() > STALL_TIMEOUT => {
                let seconds = STALL_TIMEOUT.as_secs();
                return Err(OperatorError::recoverable(format!("no rows have arrived for {seconds} s")));
            }
            Poll::WaitUntil(_) => {
                std::thread::sleep(POLL_INTERVAL);
                continue;
            }
        }
        progressed_at = Instant::now();
    }
}

/// Visits those of the `rows` that a sink's table would reject, as far as its connector can tell without changing it.
///
/// # Errors
/// When the external system fails.
pub fn find_rejected_rows(
    sink: &TableDescriptor,
    request: &SinkRequest,
    rows: RowFeed<'_>,
    visit: RejectionVisitor<'_>,
) -> OperatorResult<()> {
    match open_contents(sink).map_err(OperatorError::fatal)? {
        Some(contents) => contents.find_rejected_rows(sink, request, rows, visit),
        None => Ok(()),
    }
}
