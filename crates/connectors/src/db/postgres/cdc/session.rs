//! Opens the reader's connections, and overrides the settings of the role and the database that could end a
//! session or change what it reads.

use std::time::{Duration, Instant};

use streamkeeper_dataflow::OperatorResult;

use super::Settings;
use crate::db::DatabaseError;
use crate::db::cdc::ReaderSignals;
use crate::db::postgres::client::Connection;
use crate::db::postgres::values::output_settings;

/// How long to wait for a server that is starting up or shutting down.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(200);
const CANNOT_CONNECT_NOW: &str = "57P03";

/// Applies those of the settings that the server's version has.
///
/// The WAL ignores row-level security, so a query must fail rather than return some of the rows. The estimated
/// cost of the catalog query would trigger JIT compilation, which takes far longer than running it.
const SESSION_SETUP: &str = "SELECT set_config(name, value, false) FROM (VALUES \
    ('statement_timeout', '0'), ('lock_timeout', '0'), ('transaction_timeout', '0'), \
    ('idle_session_timeout', '0'), ('idle_in_transaction_session_timeout', '0'), \
    ('default_transaction_isolation', 'read committed'), ('row_security', 'off'), ('jit', 'off') \
    ) AS settings (name, value) WHERE current_setting(name, true) IS NOT NULL";

impl Settings {
    pub(super) fn open(&self) -> OperatorResult<Connection> {
        self.set_up_session(Connection::open(&self.address))
    }

    pub(super) fn open_replication(&self) -> OperatorResult<Connection> {
        self.set_up_session(Connection::open_replication(&self.address))
    }

    /// Opens a connection, retrying while the server is starting up or shutting down.
    pub(super) fn connect(&self, signals: &ReaderSignals) -> OperatorResult<Connection> {
        let deadline = Instant::now() + STARTUP_TIMEOUT;
        loop {
            let opened = Connection::open(&self.address);
            let is_starting = opened.as_ref().is_err_and(|failure| failure.is(CANNOT_CONNECT_NOW));
            if !is_starting || Instant::now() > deadline || signals.is_closed() {
                return self.set_up_session(opened);
            }
            std::thread::sleep(STARTUP_POLL_INTERVAL);
        }
    }

    fn set_up_session(&self, opened: Result<Connection, DatabaseError>) -> OperatorResult<Connection> {
        let failed = self.operation_error("cannot connect");
        let mut connection = opened.map_err(&failed)?;
        let output = output_settings("SESSION", self.spec.projection.rules);
        connection.query(&format!("{SESSION_SETUP}; {output}")).map_err(&failed)?;
        Ok(connection)
    }
}
