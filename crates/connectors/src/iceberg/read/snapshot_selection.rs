//! Selects the snapshots to read, based on a table's options. Does no I/O.

use streamkeeper_formats::options::Options;
use streamkeeper_types::ConnectorError;

use super::super::format::metadata::{MAIN, Metadata, Snapshot};
use super::incremental::ReadPosition;

pub(super) const STARTING_STRATEGIES: &[&str] = &[
    "TABLE_SCAN_THEN_INCREMENTAL",
    "INCREMENTAL_FROM_LATEST_SNAPSHOT",
    "INCREMENTAL_FROM_LATEST_SNAPSHOT_EXCLUSIVE",
    "INCREMENTAL_FROM_EARLIEST_SNAPSHOT",
    "INCREMENTAL_FROM_SNAPSHOT_ID",
    "INCREMENTAL_FROM_SNAPSHOT_TIMESTAMP",
];

/// A snapshot, as specified by an option.
#[derive(Debug, Clone)]
enum SnapshotSelector {
    Id(i64),
    Reference(String),
    /// The snapshot that was current at this time.
    AsOf(i64),
    /// The first snapshot at or after this time.
    Since(i64),
    Earliest,
}

/// Where a scan starts.
#[derive(Debug, Clone)]
enum ScanStart {
    /// Starts with a full scan of the selection's end snapshot.
    Whole,
    Inclusive(SnapshotSelector),
    Exclusive(SnapshotSelector),
}

#[derive(Debug, Clone)]
pub(super) struct SnapshotSelection {
    pub(super) branch: String,
    start: ScanStart,
    /// The last snapshot to read. `None` is the head of the branch.
    end: Option<SnapshotSelector>,
}

/// A snapshot selection resolved against a table. A snapshot id of `None` means that the table is empty.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SnapshotRange {
    Whole(Option<i64>),
    /// The rows appended after the position, up to the snapshot.
    Between(ReadPosition, Option<i64>),
}

impl SnapshotSelection {
    pub(super) fn from_options(
        table: &str,
        options: &Options<'_>,
        streams: bool,
    ) -> Result<Self, ConnectorError> {
        let invalid = |reason: &str| ConnectorError::invalid(format!("table `{table}`: {reason}"));
        let given = |names: &[&'static str]| -> Vec<&str> {
            names.iter().copied().filter(|name| options.get(name).is_some()).collect()
        };
        let named = |names: &[&str]| match *names {
            [] => Ok(None),
            [name] if name.ends_with("tag") => {
                Ok(Some(SnapshotSelector::Reference(options.required(name)?.to_owned())))
            }
            [name @ "as-of-timestamp"] => Ok(options.number(name)?.map(SnapshotSelector::AsOf)),
            [name @ "start-snapshot-timestamp"] => Ok(options.number(name)?.map(SnapshotSelector::Since)),
            [name] => Ok(options.number(name)?.map(SnapshotSelector::Id)),
            _ => Err(invalid(&format!("set only one of '{}'", names.join("', '")))),
        };
        let first = named(&given(&["start-snapshot-id", "start-tag", "start-snapshot-timestamp"]))?;
        let ends = given(&["snapshot-id", "as-of-timestamp", "tag", "end-snapshot-id", "end-tag"]);
        let end = named(&ends)?;
        let branch = options.get("branch").unwrap_or(MAIN).to_owned();
        if let Some(end) = ends.first() {
            if streams {
                return Err(invalid(&format!(
                    "a 'streaming' read is unbounded, and cannot be combined with '{end}'"
                )));
            }
            if end.starts_with("end-") != first.is_some() {
                return Err(invalid(&format!(
                    "'{end}' is not valid with these options: read either one snapshot, or from \
                     'start-snapshot-id' to 'end-snapshot-id'"
                )));
            }
            if branch != MAIN && first.is_none() {
                return Err(invalid(&format!("set only one of 'branch', '{end}'")));
            }
        }

        let strategy = options.get("starting-strategy");
        let strategy = if streams { strategy } else { None };
        let strategy_index = strategy.map(|given| {
            let index = STARTING_STRATEGIES.iter().position(|known| known.eq_ignore_ascii_case(given));
            index.ok_or_else(|| {
                options.invalid(
                    "starting-strategy",
                    given,
                    &format!("one of {}", STARTING_STRATEGIES.join(", ")),
                )
            })
        });
        let start = match (strategy_index.transpose()?, first) {
            (None | Some(0), None) => ScanStart::Whole,
            (Some(1), None) => ScanStart::Inclusive(SnapshotSelector::Reference(branch.clone())),
            (Some(2), None) => ScanStart::Exclusive(SnapshotSelector::Reference(branch.clone())),
            (Some(3), None) => ScanStart::Inclusive(SnapshotSelector::Earliest),
            (Some(4), Some(first @ (SnapshotSelector::Id(_) | SnapshotSelector::Reference(_))))
            | (None | Some(5), Some(first @ SnapshotSelector::Since(_))) => ScanStart::Inclusive(first),
            (None, Some(first)) => ScanStart::Exclusive(first),
            _ => {
                return Err(invalid(
                    "'start-snapshot-id' goes with 'starting-strategy' = \
                     'INCREMENTAL_FROM_SNAPSHOT_ID', and 'start-snapshot-timestamp' with \
                     'INCREMENTAL_FROM_SNAPSHOT_TIMESTAMP'; the other strategies accept neither",
                ));
            }
        };
        Ok(Self { branch, start, end })
    }

    /// Whether the scan starts at the first snapshot after a time, which changes when that snapshot expires.
    pub(super) fn starts_at_time(&self) -> bool {
        matches!(self.start, ScanStart::Inclusive(SnapshotSelector::Since(_)))
    }

    pub(super) fn resolve_range(&self, table: &Metadata) -> Result<SnapshotRange, String> {
        let reference = |name: &str| match table.reference(name) {
            None if name != MAIN => Err(format!(
                "there is no branch or tag '{name}'; check the options and the table's properties"
            )),
            found => Ok(found),
        };
        let head = reference(&self.branch)?;
        let find = |named: &SnapshotSelector| -> Result<Option<&Snapshot>, String> {
            let id = match named {
                SnapshotSelector::Id(id) => Some(*id),
                SnapshotSelector::Reference(name) => reference(name)?,
                SnapshotSelector::AsOf(time_ms) => Some(
                    table.as_of(*time_ms).ok_or(format!("there is no snapshot as of timestamp {time_ms}"))?,
                ),
                SnapshotSelector::Earliest => return Ok(table.ancestors(head).last()),
                SnapshotSelector::Since(time_ms) => {
                    let first = table.ancestors(head).take_while(|s| s.time_ms >= *time_ms).last();
                    Some(first.ok_or(format!("there is no snapshot at or after timestamp {time_ms}"))?.id)
                }
            };
            id.map(|id| table.snapshot(id)).transpose()
        };

        let end = self.end.as_ref().map_or(Ok(head), |end| Ok::<_, String>(find(end)?.map(|s| s.id)))?;
        let start = match &self.start {
            ScanStart::Whole => return Ok(SnapshotRange::Whole(end)),
            ScanStart::Inclusive(named) => find(named)?.map_or(ReadPosition::START, ReadPosition::before),
            ScanStart::Exclusive(SnapshotSelector::Id(id)) if table.find(*id).is_none() => {
                ReadPosition { snapshot: Some(*id), sequence: None }
            }
            ScanStart::Exclusive(named) => find(named)?.map_or(ReadPosition::START, ReadPosition::after),
        };
        Ok(SnapshotRange::Between(start, end))
    }
}
