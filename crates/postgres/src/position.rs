//! The positions from which a subscription resumes. Performs no I/O.
//!
//! A position names a version of the table, and has a checksum of the query's result at that version. To resume,
//! the server computes that result again, and discards it. Then it sends the later changes.
//!
//! Invariant: no change is sent after a resume until the version and the checksum have matched. So the client's rows
//! are those to which the changes apply, even if a view, a setting or the time has changed the query's meaning.

use std::fmt;
use std::time::{Duration, Instant};

use arrow::array::RecordBatch;
use streamkeeper_dataflow::data::key_group::{KeySelector, hash_bytes, hash_row};
use streamkeeper_pg_catalog::Error;
use streamkeeper_queryable::Version;
use streamkeeper_queryable::versions::TableVersion;
use streamkeeper_sql_operators::keys::HashKeys;

use crate::error::{Result, error, of_coded};

/// Minimum interval between two positions without a change between them.
const UNCHANGED_POSITION_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum length of a position's text. It bounds the part that is sent on to the shards.
const MAX_POSITION_BYTES: usize = 512;

/// The error for any position from which a subscription cannot resume. Its SQLSTATE is `snapshot_too_old`.
pub(crate) fn cannot_resume(reason: &str) -> Error {
    let remedy = "Discard the rows that you have, and subscribe again without a position to get a snapshot";
    error("72000", format!("cannot resume the subscription: {reason}. {remedy}"))
}

pub(crate) fn version_lost_error() -> Error {
    cannot_resume(
        "the table does not retain the changes after this position. The position is too old or belongs to \
         another table, or the table has been restarted, rescaled, refreshed or created again",
    )
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Position {
    query_hash: u64,
    /// The sum of the hashes of the result's rows.
    checksum: u64,
    version: TableVersion,
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { query_hash, checksum, version: TableVersion { chain_id, version } } = self;
        write!(
            f,
            "{:x}-{:x}-{query_hash:016x}-{checksum:016x}-{chain_id}",
            version.attempt, version.checkpoint
        )
    }
}

impl Position {
    fn parse(text: &str) -> Option<Self> {
        if text.len() > MAX_POSITION_BYTES {
            return None;
        }
        let mut parts = text.splitn(5, '-');
        let mut next_number = || u64::from_str_radix(parts.next()?, 16).ok();
        let version = Version { attempt: u32::try_from(next_number()?).ok()?, checkpoint: next_number()? };
        let query_hash = next_number()?;
        let checksum = next_number()?;
        let chain_id = parts.next()?.to_owned();
        Some(Self { query_hash, checksum, version: TableVersion { chain_id, version } })
    }
}

/// What happens to the rows of the first version that a subscription reads.
#[derive(Debug)]
enum Snapshot {
    Send,
    Skip,
    /// The client has these rows already, if they match its position.
    Verify(Position),
}

/// Follows the output of a subscription's job, and decides which changes and positions the client gets.
#[derive(Debug)]
pub(crate) struct PositionTracker {
    query_hash: u64,
    checksum: u64,
    /// `None` once the first version is complete.
    snapshot: Option<Snapshot>,
    /// The position of the changes so far, until the client gets it. `None` within a version.
    unsent: Option<Position>,
    /// When the client got its last position. `None` if it has got changes since then, or no position yet.
    unchanged_since: Option<Instant>,
}

impl PositionTracker {
    /// Creates the tracker of `query`, which has its parameter values filled in. A subscription that resumes
    /// `after` a position gets no snapshot.
    pub(crate) fn new(query: &str, after: Option<&str>, sends_snapshot: bool) -> Result<Self> {
        let query_hash = hash_bytes(query.as_bytes());
        let snapshot = match after.map(Position::parse) {
            None if sends_snapshot => Snapshot::Send,
            None => Snapshot::Skip,
            Some(None) => return Err(cannot_resume("the position is not a value of the column sk_position")),
            Some(Some(position)) if position.query_hash != query_hash => {
                return Err(cannot_resume(
                    "the position belongs to another query, or to other parameter values",
                ));
            }
            Some(Some(position)) => Snapshot::Verify(position),
        };
        Ok(Self { query_hash, checksum: 0, snapshot: Some(snapshot), unsent: None, unchanged_since: None })
    }

    /// The version at which the job must start. `None` means the latest one.
    pub(crate) fn start_version(&self) -> Option<TableVersion> {
        match &self.snapshot {
            Some(Snapshot::Verify(position)) => Some(position.version.clone()),
            _ => None,
        }
    }

    /// Adds changes to the checksum: the first `column_count` columns of `batch`, each row with its diff. Returns
    /// whether the client must get them.
    pub(crate) fn on_changes(
        &mut self,
        batch: &RecordBatch,
        column_count: usize,
        diffs: &[i64],
    ) -> Result<bool> {
        let mut hashes = Vec::new();
        let hasher = HashKeys::new(Vec::from_iter(0..column_count));
        hasher.hash(batch, &mut hashes).map_err(|cause| of_coded("XX000", cause))?;
        for (hash, diff) in hashes.into_iter().zip(diffs) {
            // A key's hash is linear in its columns. Without a second hash, two rows could swap values unnoticed.
            self.checksum = self.checksum.wrapping_add(hash_row(hash).wrapping_mul(diff.cast_unsigned()));
        }

        self.unsent = None;
        self.unchanged_since = None;
        Ok(matches!(self.snapshot, None | Some(Snapshot::Send)))
    }

    /// Records that the changes so far lead to `version`.
    pub(crate) fn on_version(&mut self, version: TableVersion) -> Result<()> {
        let reached = Position { query_hash: self.query_hash, checksum: self.checksum, version };
        match &self.snapshot {
            Some(Snapshot::Verify(expected)) if expected.version != reached.version => {
                Err(version_lost_error())
            }
            Some(Snapshot::Verify(expected)) if expected.checksum != reached.checksum => Err(cannot_resume(
                "the query returns other rows at this position than it did before. A view or a setting has \
                 changed, or the query is not deterministic",
            )),
            _ => {
                self.snapshot = None;
                self.unsent = Some(reached);
                Ok(())
            }
        }
    }

    /// Takes the position that the client must get next, if one is due.
    pub(crate) fn take_due_position(&mut self, now: Instant) -> Option<Position> {
        if self.unchanged_since.is_some_and(|since| now < since + UNCHANGED_POSITION_INTERVAL) {
            return None;
        }
        let position = self.unsent.take()?;
        self.unchanged_since = Some(now);
        Some(position)
    }
}
