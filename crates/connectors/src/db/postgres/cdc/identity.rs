//! Verifies that the server and its timeline are still those recorded in the checkpoint. An LSN is
//! meaningless on another server.

use serde::{Deserialize, Serialize};
use streamkeeper_connector_api::table::TableDescriptor;
use streamkeeper_dataflow::snapshot::table_identity::TableIdentity;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::options::{Options, TableUsage};

use super::Settings;
use super::catalog_query::literal_name;
use super::pgoutput::{Lsn, format_lsn, parse_lsn};
use super::progress::Progress;
use crate::db::cdc::{DivergenceMode, RESNAPSHOT};
use crate::db::identity::{postgres_database, postgres_table};
use crate::db::postgres::client::Connection;

/// A server's version and identity.
pub(super) struct Server {
    /// The major version: 15 for `15.4`.
    pub(super) version: u32,
    pub(super) origin: Option<WalOrigin>,
}

/// The system identifier and timeline that a WAL position belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WalOrigin {
    /// The system identifier, which a database cluster shares with its standbys.
    system: String,
    /// The timeline id. Each promotion of a standby starts a new timeline.
    timeline: u32,
}

impl Settings {
    /// Queries the identity of a primary's WAL.
    pub(super) fn query_origin(&self, connection: &mut Connection) -> OperatorResult<Option<WalOrigin>> {
        let query = "SELECT system_identifier, left(pg_walfile_name(pg_current_wal_lsn()), 8) FROM pg_control_system()";
        let failed = self.operation_error("cannot query the system identifier");
        let rows = match connection.query(query) {
            // Continue without an identity if only administrators may run this query. A switch to another
            // server then goes undetected.
            Err(failure) if failure.is("42501") => {
                connection.settle().map(|()| Vec::new()).map_err(failed)?
            }
            rows => rows.map_err(failed)?,
        };
        let origin = rows.into_iter().next().and_then(|row| {
            let mut row = row.into_iter().flatten();
            Some(WalOrigin { system: row.next()?, timeline: u32::from_str_radix(&row.next()?, 16).ok()? })
        });
        Ok(origin)
    }

    /// Fails if the server's WAL is not a continuation of the WAL read so far. Otherwise stores the server's
    /// identity in `progress`.
    pub(super) fn verify_origin(&self, server: &Server, progress: &mut Progress) -> OperatorResult<()> {
        if let (Some(stored), Some(found)) = (&progress.origin, &server.origin) {
            if stored.system != found.system {
                return Err(self.fatal_error(format!(
                    "this is not the database cluster that was read so far (its system identifier is \
                     {}, and was {}), so the changes since then are unknown. {RESNAPSHOT}",
                    found.system, stored.system
                )));
            }
            if stored.timeline != found.timeline {
                let fork_lsn = self.fork_lsn(stored.timeline, found.timeline)?;
                if fork_lsn.is_none_or(|fork_lsn| fork_lsn < progress.latest_read_lsn()) {
                    let fork_lsn = fork_lsn.map_or_else(|| "an unknown LSN".to_owned(), format_lsn);
                    return Err(self.fatal_error(format!(
                        "a standby was promoted that had the WAL only up to {fork_lsn}, but the job \
                         has read up to {}: the later changes do not exist on this server. {RESNAPSHOT}",
                        format_lsn(progress.latest_read_lsn())
                    )));
                }
            }
        }
        progress.origin = server.origin.clone().or_else(|| progress.origin.take());
        Ok(())
    }

    /// The LSN at which timeline `now` forked from timeline `before`.
    fn fork_lsn(&self, before: u32, now: u32) -> OperatorResult<Option<Lsn>> {
        let history = self.open_replication()?.query(&format!("TIMELINE_HISTORY {now}"));
        let history = history.map_err(self.operation_error("cannot query the timeline history"))?;
        Ok(history.first().and_then(|row| timeline_end(before, row.get(1)?.as_deref()?)))
    }
}

/// Identifies the captured table, or the database and the patterns of several.
pub(super) fn identify_table(
    table: &TableDescriptor,
    _: TableUsage,
    options: &Options<'_>,
) -> OperatorResult<Option<TableIdentity>> {
    let address = super::address(&table.name, options).map_err(OperatorError::fatal)?;
    let schema_pattern = options.required("schema-name").map_err(OperatorError::fatal)?;
    let table_pattern = options.required("table-name").map_err(OperatorError::fatal)?;
    let divergence = DivergenceMode::from_options(options).map_err(OperatorError::fatal)?;

    let identity = Connection::open(&address).and_then(|mut connection| {
        let mut query = |statement: &str| connection.query(statement);
        match (literal_name(schema_pattern), literal_name(table_pattern)) {
            (Some(schema), Some(table)) => postgres_table(&mut query, &[schema.as_str(), table.as_str()]),
            _ => {
                let name = format!("{schema_pattern}.{table_pattern}");
                Ok(TableIdentity { server: postgres_database(&mut query)?, name, id: None })
            }
        }
    });
    let mut identity = identity
        .map_err(|error| error.during(format_args!("{}: cannot identify the table", address.place())))?;

    // A job that survives a divergence continues in the same WAL after its table was replaced.
    if divergence.is_some_and(|mode| mode != DivergenceMode::Fail) {
        identity.id = None;
    }
    Ok(Some(identity))
}

/// Finds the end of a timeline in a history file, whose lines have a timeline id, an LSN and a reason.
fn timeline_end(timeline: u32, history: &str) -> Option<Lsn> {
    let timeline = timeline.to_string();
    history.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        if words.next() == Some(&timeline) { parse_lsn(words.next()?) } else { None }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeline_end_is_parsed_from_the_history_file() {
        let history = "1\t0/3000148\tno recovery target specified\n\n12\t1/A0\tbefore 2024-01-01\n";
        assert_eq!(timeline_end(1, history), Some(0x300_0148));
        assert_eq!(timeline_end(12, history), Some(0x1_0000_00A0));
        assert_eq!([timeline_end(2, history), timeline_end(1, "")], [None, None]);
    }
}
