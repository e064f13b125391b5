//! Attributes the errors of a JAR's sink to rows, for the policy for bad rows.
//!
//! Flink's sinks do not report which row has failed. A *checked write* therefore ends in a flush, so that an error
//! is due to one of its rows. If the writer does not survive the error, a new one repeats these rows one by one.
//! The JVM permits that only for an at-least-once sink (`CheckedWriter.java`).
//!
//! Invariants: a row is reported only if it has failed alone. A valid row is written at most twice, and the last
//! writes are in the order of the input.

use arrow::array::RecordBatch;
use streamkeeper_connector_api::bad_rows::RowScreen;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

/// Maximum number of rows in a checked write, and thus of those that one failure repeats.
const MAX_CHECKED_ROWS: usize = 1024;

/// The outcome of a checked write, after which the sink accepts further rows.
pub(crate) enum WriteOutcome {
    Written,
    /// Exactly the rows before this one were written.
    Rejected {
        row: usize,
        error: OperatorError,
    },
    /// An unknown row has failed, and any of the others may have been written.
    Failed(OperatorError),
}

type CheckedWrite<'a> = dyn FnMut(&RecordBatch) -> OperatorResult<WriteOutcome> + 'a;

/// Writes the valid rows, and reports the others.
pub(crate) fn write_checked(
    screen: &RowScreen,
    batch: &RecordBatch,
    write: &mut CheckedWrite<'_>,
) -> OperatorResult<()> {
    let mut start = 0;
    // The rows before this index are written one by one.
    let mut suspects_end = 0;
    while start < batch.num_rows() {
        interrupt::check()?;
        let count = if start < suspects_end { 1 } else { MAX_CHECKED_ROWS.min(batch.num_rows() - start) };
        let (written_count, error) = match write(&batch.slice(start, count))? {
            WriteOutcome::Written => (count, None),
            WriteOutcome::Rejected { row, error } => (row, Some(error)),
            WriteOutcome::Failed(error) if count == 1 => (0, Some(error)),
            WriteOutcome::Failed(_) => {
                suspects_end = start + count;
                continue;
            }
        };

        screen.clear(&batch.slice(start, written_count))?;
        start += written_count;
        if let Some(error) = error {
            report(screen, &batch.slice(start, 1), error, write)?;
            start += 1;
        }
    }
    Ok(())
}

/// Reports a rejected row. The screen repeats a delete with its key alone.
fn report(
    screen: &RowScreen,
    row: &RecordBatch,
    error: OperatorError,
    write: &mut CheckedWrite<'_>,
) -> OperatorResult<()> {
    let was_pending = screen.is_pending(row)?;
    let mut known_error = Some(error);
    let mut delete_error = None;
    screen.write(row, &mut |delete| {
        if let Some(error) = known_error.take() {
            return Err(error);
        }
        if let WriteOutcome::Rejected { error, .. } | WriteOutcome::Failed(error) = write(delete)? {
            delete_error = Some(error);
        }
        Ok(())
    })?;

    // Unless the sink has rejected the key's row too, it may still hold it, as under a foreign key.
    match delete_error {
        Some(error) if !was_pending => screen.reject(row, error),
        _ => Ok(()),
    }
}
