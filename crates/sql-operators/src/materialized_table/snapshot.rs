//! The versions at which one query reads its materialized tables.
//!
//! Invariants: the versions are chosen once, by the first reader that starts, and all readers use them. A
//! plain table's version includes all writes that were committed before the query began.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_queryable::TableName;
use streamkeeper_queryable::versions::TableVersion;

use super::agreement::choose_consistent_versions;
use super::reader::{Reader, ShouldContinue};

/// How long a query waits for mutually consistent versions. No such versions exist until a derived table has
/// caught up with a restarted or refreshed input.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(20);

/// The delay between two attempts to find mutually consistent versions.
const RETRY_DELAY: Duration = Duration::from_millis(20);

type ChosenVersions = Vec<(TableName, TableVersion)>;

/// The tables that a query reads, and their versions once these are chosen.
#[derive(Debug, Default)]
pub struct QuerySnapshot(Mutex<SnapshotState>);

#[derive(Debug, Default)]
struct SnapshotState {
    /// The readers, one per reference to a table.
    readers: Vec<Reader>,
    chosen_versions: Option<ChosenVersions>,
}

impl QuerySnapshot {
    pub(super) fn add(&self, reader: Reader) {
        self.0.lock().readers.push(reader);
    }

    /// The version at which a table must be read. `None` means its latest version.
    pub(super) fn version_of(
        &self,
        table: &TableName,
        should_continue: ShouldContinue<'_>,
    ) -> OperatorResult<Option<TableVersion>> {
        let mut state = self.0.lock();
        if state.chosen_versions.is_none() && state.readers.len() > 1 {
            state.chosen_versions = Some(await_agreement(&state.readers, should_continue)?);
        }
        Ok(state
            .chosen_versions
            .iter()
            .flatten()
            .find(|(name, _)| name == table)
            .map(|(_, version)| version.clone()))
    }
}

/// Polls the tables until they have mutually consistent versions, or [`AGREEMENT_TIMEOUT`] passes.
fn await_agreement(
    readers: &[Reader],
    should_continue: ShouldContinue<'_>,
) -> OperatorResult<ChosenVersions> {
    let started_at = Instant::now();
    let mut oldest_allowed = BTreeMap::new();
    loop {
        let mut tables = Vec::new();
        for (at, reader) in readers.iter().enumerate() {
            if readers[..at].iter().any(|earlier| earlier.name() == reader.name()) {
                continue;
            }
            let Some(mut details) = reader.servable_versions(should_continue)? else { continue };
            if reader.is_plain() {
                let latest = details.versions.first().map(|latest| latest.version);
                let oldest = *oldest_allowed.entry(details.chain_id.clone()).or_insert(latest);
                details.versions.retain(|candidate| Some(candidate.version) >= oldest);
            }
            tables.push((reader.name().clone(), details));
        }
        let names = tables.iter().map(|(name, _)| name.clone());
        if let Some(versions) = choose_consistent_versions(&tables) {
            return Ok(names.zip(versions).collect());
        }
        if started_at.elapsed() > AGREEMENT_TIMEOUT || !should_continue() {
            let message = format!(
                "materialized tables {} cannot be read: a derived table is too far behind its input for any \
                 versions to agree; retry later, or read each table in a query of its own",
                names.map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ")
            );
            return Err(OperatorError::coded(SqlState::ObjectNotInPrerequisiteState.error(message), true));
        }
        std::thread::sleep(RETRY_DELAY);
    }
}
