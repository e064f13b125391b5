//! Finds the snapshots that an incremental read has not read yet.
//!
//! Invariant: the result has every append after the read position, or is an error. A snapshot without a
//! parent id need not be the table's first, because PyIceberg clears that id when the parent expires.

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::notice;
use streamkeeper_diagnostics::{OptIn, WarningKind};

use super::super::format::metadata::{Metadata, Snapshot};
use super::super::table::{Table, is_compaction};

/// The point in a branch's history after which a read continues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ReadPosition {
    /// The last snapshot that was read or skipped.
    pub(super) snapshot: Option<i64>,
    /// A sequence number below that of every unread snapshot, or `None` if it is unknown.
    pub(super) sequence: Option<i64>,
}

impl ReadPosition {
    /// The position before a table's first snapshot.
    pub(super) const START: Self = Self { snapshot: None, sequence: Some(0) };

    pub(super) fn before(snapshot: &Snapshot) -> Self {
        Self { snapshot: snapshot.parent, sequence: Some(snapshot.sequence.saturating_sub(1)) }
    }

    pub(super) fn after(snapshot: &Snapshot) -> Self {
        Self { snapshot: Some(snapshot.id), sequence: Some(snapshot.sequence) }
    }

    /// Fills in the sequence number, which earlier releases did not store, if the table's metadata has it.
    fn with_known_sequence(self, table: &Metadata) -> Self {
        match self.snapshot {
            _ if self.sequence.is_some() => self,
            Some(id) => table.find(id).map_or(self, Self::after),
            None => Self::START,
        }
    }

    /// Whether the metadata shows that no snapshot has expired between this position and `oldest`.
    fn directly_precedes(self, oldest: &Snapshot, table: &Metadata) -> bool {
        let is_retained = self.snapshot.is_some_and(|id| table.find(id).is_some());
        if oldest.parent.is_some() || is_retained {
            return false;
        }
        match self.sequence {
            Some(sequence) if oldest.sequence > 0 => !table.has_expired_between(sequence, oldest.sequence),
            // Format version 1 has no sequence numbers, so use the file totals to check whether the table was
            // empty before `oldest`.
            Some(sequence) if self.snapshot.is_none() => {
                let summary = oldest.summary();
                let count = |name: &str| summary.get(name).map_or("0", String::as_str);
                sequence < 0 || ["0", count("added-data-files")].contains(&count("total-data-files"))
            }
            _ => false,
        }
    }
}

/// Whether a snapshot is neither an append nor a compaction.
fn is_overwrite(snapshot: &Snapshot) -> bool {
    snapshot.operation() != "append" && !is_compaction(snapshot)
}

/// Whether a snapshot overwrites a table that has no earlier one, so that all its rows are new.
pub(super) fn is_initial_overwrite(snapshot: &Snapshot) -> bool {
    snapshot.parent.is_none() && snapshot.sequence <= 1 && is_overwrite(snapshot)
}

/// Whether a snapshot may have removed rows of earlier ones.
pub(super) fn deletes_rows(snapshot: &Snapshot) -> bool {
    is_overwrite(snapshot) && !is_initial_overwrite(snapshot)
}

/// Whether a read of appended rows includes a snapshot. Warns of a skipped snapshot that changes rows.
pub(super) fn is_append(table: &Table, snapshot: &Snapshot) -> bool {
    if is_overwrite(snapshot) {
        notice::warn(
            WarningKind::Chosen(OptIn::StartSnapshot),
            format_args!(
                "Iceberg table `{}` has snapshots that update, overwrite or delete rows. As in Flink they are \
             skipped, including the rows that they add: only appends are read",
                table.name
            ),
        );
    }
    snapshot.operation() == "append"
}

/// The snapshots after a position up to and including `end`, oldest first. `on_delete` receives the id of each
/// one that deletes rows, even if it has expired.
pub(super) fn snapshots_after(
    table: &Table,
    position: ReadPosition,
    end: Option<i64>,
    mut on_delete: impl FnMut(i64),
) -> OperatorResult<Vec<&Snapshot>> {
    let metadata = &table.metadata;
    let position = position.with_known_sequence(&table.metadata);
    let mut unread: Vec<_> =
        metadata.ancestors(end).take_while(|s| Some(s.id) != position.snapshot).collect();
    unread.reverse();
    unread.iter().filter(|snapshot| deletes_rows(snapshot)).for_each(|snapshot| on_delete(snapshot.id));

    let start = position.snapshot.map_or("the start of the read".to_owned(), |id| format!("snapshot {id}"));
    let is_read = |snapshot: &Snapshot| {
        snapshot.sequence > 0 && position.sequence.is_some_and(|sequence| snapshot.sequence <= sequence)
    };

    let reason = match unread.first() {
        None if end == position.snapshot => return Ok(unread),
        Some(oldest) if oldest.parent.is_some() && oldest.parent == position.snapshot => return Ok(unread),
        Some(oldest) if !is_read(oldest) => {
            // The gap is harmless if the expired snapshots belong to other branches, or only compacted files.
            let reaches_position = |expired: &Snapshot| match position.snapshot {
                Some(id) if expired.id == id => Some(true),
                _ if is_read(expired) => Some(position.snapshot.is_none()),
                _ if expired.operation() == "append" || is_initial_overwrite(expired) => Some(false),
                last_read => {
                    if deletes_rows(expired) {
                        on_delete(expired.id);
                    }
                    (last_read.is_some() && expired.parent == last_read).then_some(true)
                }
            };
            if position.directly_precedes(oldest, metadata)
                || table.search_expired(oldest, reaches_position)? == Some(true)
            {
                return Ok(unread);
            }
            format!(
                "snapshots between {start} and snapshot {} have expired before they were read, or the table \
                 was rolled back",
                oldest.id
            )
        }
        _ => format!("{start} is not an ancestor of the latest snapshot: the table was rolled back"),
    };
    Err(table
        .fatal_error(format!("{reason}. Start the job without its state, at another 'start-snapshot-id'")))
}
