//! Executes `FLUSH`: waits until the materialized tables that depend on plain tables reflect their latest writes.
//!
//! Each version of a derived table lists the versions of its inputs, at any depth. It reflects a write if it
//! lists the plain table's version at the start of the statement, or a later one. A table that is suspended,
//! stale or dropped does not follow its inputs, so it is not awaited.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use streamkeeper_coordination::catalog::Catalog;
use streamkeeper_diagnostics::CodedError;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_queryable::versions::{InputVersions, TableVersion};
use streamkeeper_queryable::{Directory, ExpectedSchema, ShardError, ShardQuery, TableName};

use crate::jobmanager::handle::JobManagerHandle;
use crate::tables::{TableDetails, plain, stale_tables, table_graph};

/// How long a derived table may take to catch up.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(120);

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Maps each derived table that is not stale to the plain tables that it reads, directly or indirectly. Plain
/// tables without a job are omitted.
fn dependents(catalog: &Catalog) -> BTreeMap<TableName, BTreeSet<TableName>> {
    let objects = || catalog.objects().map(|(database, name, object)| (database, name, &object.value));
    // An outage may end at any time, so a table that is stale only for that reason is awaited.
    let mut tables = table_graph(objects());
    tables.values_mut().for_each(|details| details.outage = None);
    let stale = stale_tables(&tables);

    let mut inputs = BTreeMap::new();
    let mut sources: BTreeMap<TableName, BTreeSet<TableName>> = BTreeMap::new();
    for (database, name, object) in objects() {
        let name = TableName { database: database.to_owned(), name: name.to_owned() };
        match TableDetails::from_object(object) {
            Some(_) if plain::is_plain(object) => drop(sources.insert(name.clone(), [name].into())),
            Some(details) if !stale.contains_key(&name) => {
                drop(inputs.insert(name, details.inputs.unwrap_or_default()))
            }
            _ => {}
        }
    }

    let mut has_grown = true;
    while std::mem::take(&mut has_grown) {
        for (name, inputs) in &inputs {
            let reached: BTreeSet<_> =
                inputs.iter().filter_map(|input| sources.get(input)).flatten().cloned().collect();
            if reached.len() > sources.get(name).map_or(0, BTreeSet::len) {
                sources.insert(name.clone(), reached);
                has_grown = true;
            }
        }
    }
    sources.retain(|name, _| inputs.contains_key(name));
    sources
}

impl JobManagerHandle {
    pub(crate) fn flush(
        &self,
        check_cancelled: &dyn Fn() -> Result<(), CodedError>,
    ) -> Result<(), CodedError> {
        let dependents = dependents(&*self.catalog()?);
        let started_at = Instant::now();
        let mut required = BTreeMap::new();

        for (table, sources) in &dependents {
            let mut is_retry = false;
            loop {
                let reason = match self.has_caught_up(table, sources, &mut required, is_retry) {
                    Ok(true) | Err(ShardError::Gone(_)) => break,
                    Ok(false) => "it is still processing earlier changes".to_owned(),
                    Err(error) => CodedError::from(error).message,
                };
                if started_at.elapsed() > FLUSH_TIMEOUT {
                    let seconds = FLUSH_TIMEOUT.as_secs();
                    let message = format!("`{table}` has not caught up within {seconds} s: {reason}");
                    return Err(SqlState::ObjectNotInPrerequisiteState.error(message));
                }

                check_cancelled()?;
                is_retry = true;
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(())
    }

    /// Whether a table reflects the `required` version of each of its sources. A source without a comparable
    /// entry in `required` is added with its latest version.
    fn has_caught_up(
        &self,
        table: &TableName,
        sources: &BTreeSet<TableName>,
        required: &mut BTreeMap<TableName, TableVersion>,
        is_retry: bool,
    ) -> Result<bool, ShardError> {
        for source in sources {
            let (latest, _) = self.latest_version(source, is_retry)?;
            // Versions are comparable only within one attempt of one job. A later attempt has all earlier writes.
            let is_comparable = |recorded: &TableVersion| {
                recorded.chain_id == latest.chain_id && recorded.version.attempt == latest.version.attempt
            };
            if !required.get(source).is_some_and(is_comparable) {
                required.insert(source.clone(), latest);
            }
        }

        let (_, inputs) = self.latest_version(table, is_retry)?;
        let is_reflected =
            |(input, version): &(TableName, Option<TableVersion>)| match (version, required.get(input)) {
                (Some(reflected), Some(required)) => {
                    reflected.chain_id == required.chain_id && reflected.version >= required.version
                }
                (Some(_), None) => true,
                // The table is between two versions of this input, so it has not caught up. In that case the
                // input's own inputs are not listed.
                (None, _) => false,
            };
        if !inputs.iter().all(is_reflected) {
            return Ok(false);
        }

        // Request the version again, which propagates it to the shards that have not been notified of it yet.
        self.latest_version(table, false).map(|_| true)
    }

    /// A table's latest version, and the versions of its inputs.
    fn latest_version(
        &self,
        table: &TableName,
        is_retry: bool,
    ) -> Result<(TableVersion, InputVersions), ShardError> {
        let location = self.directory().find(table, is_retry)?;
        let mut first = None;
        for (_, response) in location.ask_all(&ExpectedSchema::default(), &ShardQuery::Status)? {
            first = first.or_else(|| response.details().cloned());
            response.read(&mut |_| true)?;
        }

        let details = first.ok_or_else(|| ShardError::Gone("it has no versions".into()))?;
        let latest = details
            .versions
            .into_iter()
            .next()
            .ok_or_else(|| ShardError::Passing("it has no version yet".into()))?;
        Ok((TableVersion { chain_id: details.chain_id, version: latest.version }, latest.inputs))
    }
}
