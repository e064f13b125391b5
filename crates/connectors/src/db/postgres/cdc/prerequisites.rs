//! Checks what the reader requires of the server, at every start and resume, and in every mode.
//!
//! Invariant: the reader does not stream while `synchronous_standby_names` matches it. Its confirmations would
//! release commits that no standby has.

use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_connector_api::create::options;
use streamkeeper_connector_api::table::{ScanRequest, TableDescriptor};
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::identity::Server;
use super::{CONNECTOR, PostgresStartupMode, Settings, parse_settings};
use crate::db::postgres::client::{APPLICATION_NAME, Connection};

/// The oldest supported PostgreSQL version.
const MIN_VERSION: u32 = 13;

/// Checks the server that the options of a `postgres-cdc` table name, without changing anything on it.
///
/// # Errors
/// When the options are invalid, the server is unavailable, or it lacks a prerequisite.
pub fn check_prerequisites(table_options: &OptionMap) -> OperatorResult<()> {
    let mut table = TableDescriptor { options: table_options.clone(), ..TableDescriptor::default() };
    // This descriptor has no key, which upserts would require.
    table.options.remove("changelog-mode");
    let settings = parse_settings(&table, &ScanRequest::default(), &options(&table, &CONNECTOR))
        .map_err(OperatorError::fatal)?;
    settings.check_server(&mut settings.open()?).map(drop)
}

impl Settings {
    /// Rejects a server from which the tables cannot be captured, or only at the expense of its applications.
    pub(super) fn check_server(&self, connection: &mut Connection) -> OperatorResult<Server> {
        let query = "SELECT current_setting('server_version_num'), current_setting('server_version'), \
                     pg_is_in_recovery(), current_setting('wal_level'), current_setting('synchronous_standby_names')";
        let rows =
            connection.query(query).map_err(self.operation_error("cannot query the server's settings"))?;
        let [version_number, version_name, is_standby, wal_level, standby_names] = [0, 1, 2, 3, 4]
            .map(|at| rows.first().and_then(|row| row.get(at)?.as_deref()).unwrap_or_default());

        let version = version_number.parse::<u32>().unwrap_or_default() / 10_000;
        if version < MIN_VERSION {
            return Err(self.fatal_error(format!(
                "the server is PostgreSQL {version_name}, but 'postgres-cdc' requires {MIN_VERSION} or later"
            )));
        }
        if self.start == PostgresStartupMode::Snapshot {
            return Ok(Server { version, origin: None });
        }

        if is_standby == "t" {
            return Err(OperatorError::recoverable(format!(
                "{}: the server is a standby, but CDC requires a primary: set 'hostname' to the \
                 primary, or wait until this server is promoted",
                self.endpoint()
            )));
        }
        if wal_level != "logical" {
            return Err(self.fatal_error(
                "logical replication is not enabled. Run ALTER SYSTEM SET wal_level = logical, and \
                 restart the server",
            ));
        }
        self.check_standby_names(standby_names)?;
        Ok(Server { version, origin: self.query_origin(connection)? })
    }

    /// Checks the value of `synchronous_standby_names`. Unlike the other prerequisites, it can change while a
    /// stream is open.
    pub(super) fn check_standby_names(&self, standby_names: &str) -> OperatorResult<()> {
        if !matches_reader(standby_names) {
            return Ok(());
        }
        Err(self.fatal_error(format!(
            "cannot stream the WAL, because synchronous_standby_names = '{standby_names}' lets the job become a \
             synchronous standby, so that commits could count as replicated without a real one. List the standbys by their application_name \
             instead: run ALTER SYSTEM SET synchronous_standby_names = 'NAME, …' and SELECT pg_reload_conf(), \
             and resume the job"
        )))
    }
}

fn matches_reader(standby_names: &str) -> bool {
    let words = standby_names.split(|c: char| c.is_whitespace() || matches!(c, ',' | '(' | ')'));
    let mut names = words.map(|word| word.trim_matches('"'));
    names.any(|name| name == "*" || name.eq_ignore_ascii_case(APPLICATION_NAME))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_wildcard_or_its_own_name_matches_the_reader() {
        for names in ["*", "ANY 2(a,*)", "FIRST 1 (\"*\")", "a, Streamkeeper"] {
            assert!(matches_reader(names), "{names}");
        }
        for names in ["", "2 (a, b)", "\"a*\"", "streamkeeper_standby"] {
            assert!(!matches_reader(names), "{names}");
        }
    }
}
