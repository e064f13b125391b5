//! Helpers for operators that buffer rows: reading event times, and checkpointing rows.

use arrow::array::{Array, ArrayRef, BooleanArray, RecordBatch};
use arrow::compute::{cast, filter_record_batch};
use arrow::datatypes::{DataType as ArrowType, TimeUnit};
use streamkeeper_dataflow::backend::store::{self, CapturedState};
use streamkeeper_dataflow::base::renumbering::shrink;
use streamkeeper_dataflow::data::key_group::{KeptKeyGroups, KeySelector};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::expr::timestamp_millis;
use streamkeeper_types::schema::Field;
use streamkeeper_types::zone::Zone;

use super::row_store::CapturedChunk;
use crate::keys::HashKeys;

/// Describes the column types and keys of checkpointed rows, so that a restore can detect a change.
pub fn fingerprint(columns: &[Field], keys: &[usize]) -> String {
    let types = columns.iter().map(|c| c.data_type.clone().with_nullable(true).to_string());
    format!("rows({}) by {keys:?}", types.collect::<Vec<_>>().join(", "))
}

/// Captures rows for a checkpoint, partitioned by the columns `keys`.
pub(crate) fn captured<C: Into<CapturedChunk>>(
    name: &'static str,
    fingerprint: String,
    keys: &[usize],
    rows: impl IntoIterator<Item = C>,
) -> CapturedState {
    let rows: Vec<CapturedChunk> = rows.into_iter().map(Into::into).collect();
    let rows = move || rows.into_iter().map(CapturedChunk::into_selection).collect();
    store::captured_picked(name, fingerprint, HashKeys::new(keys), rows)
}

/// Drops the rows outside the `kept` key groups.
pub(crate) fn retain_rows(
    batches: &mut Vec<RecordBatch>,
    keys: &[usize],
    kept: &KeptKeyGroups,
) -> OperatorResult<()> {
    let selector = HashKeys::new(keys);
    let mut hashes = Vec::new();
    for batch in &mut *batches {
        selector.hash(batch, &mut hashes)?;
        let is_retained = hashes.iter().map(|hash| kept.keeps(*hash)).collect::<BooleanArray>();
        if is_retained.true_count() < is_retained.len() {
            *batch = filter_record_batch(batch, &is_retained)?;
        }
    }

    batches.retain(|batch| batch.num_rows() > 0);
    shrink(batches);
    Ok(())
}

/// Reads an event-time column as milliseconds. NULL is an error, since such a row belongs to no window.
pub(crate) fn millis(column: &ArrayRef, what: &str) -> OperatorResult<Vec<i64>> {
    if column.null_count() > 0 {
        return Err(OperatorError::fatal(format!(
            "{what} must not be NULL; filter such rows out before they are joined or ranked"
        )));
    }
    if let ArrowType::Timestamp(TimeUnit::Second, _) = column.data_type() {
        return millis(&cast(column, &ArrowType::Timestamp(TimeUnit::Millisecond, None))?, what);
    }
    let not_timestamp =
        || OperatorError::fatal(format!("{what} must be a timestamp, but it is {}", column.data_type()));
    Ok(timestamp_millis(column.as_ref()).ok_or_else(not_timestamp)?.into_owned())
}

/// Converts the local times of window bounds to event time.
#[derive(Debug, Clone, Copy)]
pub struct EventTime(Zone);

impl Default for EventTime {
    fn default() -> Self {
        Self(Zone::UTC)
    }
}

impl EventTime {
    /// Creates a converter for windows in `zone`. Pass `None` for windows of a TIMESTAMP column, which has no
    /// zone.
    pub fn new(zone: Option<&str>) -> OperatorResult<Self> {
        let Some(name) = zone else { return Ok(Self::default()) };
        let zone = name.parse().map_err(|error| {
            OperatorError::fatal(format!("table.local-time-zone is `{name}`, but {error}"))
        })?;
        Ok(Self(zone))
    }

    /// The instant of a local time. An ambiguous time maps to the later instant, and a time in a daylight
    /// saving gap uses the offset from before the gap.
    pub(crate) fn to_instant(self, local_ms: i64) -> i64 {
        self.0.last_instant(local_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_times_convert_across_daylight_saving_transitions() {
        let berlin = EventTime::new(Some("Europe/Berlin")).unwrap();
        let local = |text: &str| {
            chrono::NaiveDateTime::parse_from_str(text, "%Y-%m-%d %H:%M")
                .unwrap()
                .and_utc()
                .timestamp_millis()
        };
        assert_eq!(berlin.to_instant(local("2021-01-01 12:00")), local("2021-01-01 11:00"));
        assert_eq!(berlin.to_instant(local("2021-03-28 02:30")), local("2021-03-28 01:30"));
        assert_eq!(berlin.to_instant(local("2021-10-31 02:30")), local("2021-10-31 01:30"));
        assert_eq!(EventTime::new(None).unwrap().to_instant(7), 7);
        assert!(EventTime::new(Some("Mars/Olympus")).is_err());
    }
}
