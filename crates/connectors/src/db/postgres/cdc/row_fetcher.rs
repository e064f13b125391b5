//! Fetches from a table the TOAST values that the WAL omits, and that downstream state cannot supply.
//!
//! Invariant: a fetched row is at least as new as the change that needs it. The stream can deliver a transaction
//! before queries see it: briefly, or for as long as a synchronous standby lags.

use std::time::{Duration, Instant};

use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::WarningKind;

use super::Settings;
use super::catalog::TableDefinition;
use super::relations::WalCaptureSpec;
use super::stream::Stream;
use super::visibility::VisibleTransactions;
use crate::db::cdc::ReaderSignals;
use crate::db::postgres::client::{Connection, literal, quoted};

const MAX_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A longer wait for a transaction raises a warning.
const WARNING_DELAY: Duration = Duration::from_secs(10);

/// The query for the projected columns of the row with this key.
pub(super) fn row_query(table: &TableDefinition, spec: &WalCaptureSpec, key: &[&[u8]]) -> String {
    let names: Vec<String> = spec.projection.columns.iter().map(|column| quoted(&column.name)).collect();
    let comparisons = spec.key.iter().zip(key);
    let comparisons = comparisons
        .map(|(name, text)| format!("{} = {}", quoted(name), literal(&String::from_utf8_lossy(text))));
    let condition = comparisons.collect::<Vec<_>>().join(" AND ");
    format!("SELECT {} FROM {} WHERE {condition}", names.join(", "), table.scan_target())
}

pub(super) struct RowFetcher<'a> {
    signals: &'a ReaderSignals,
    connection: Option<Connection>,
    /// The latest transaction snapshot. While the reader lags, one covers many transactions.
    visible: Option<VisibleTransactions>,
}

impl<'a> RowFetcher<'a> {
    pub(super) fn new(signals: &'a ReaderSignals) -> Self {
        Self { signals, connection: None, visible: None }
    }

    /// Closes the connection until the next fetch.
    pub(super) fn disconnect(&mut self) {
        self.connection = None;
        self.visible = None;
    }

    /// Returns the first row of `query`, once `transaction` is visible. Keeps `stream` alive meanwhile.
    pub(super) fn fetch(
        &mut self,
        settings: &Settings,
        query: &str,
        transaction: u32,
        stream: &mut Stream<'_>,
    ) -> OperatorResult<Option<Vec<Option<String>>>> {
        if !self.visible.as_ref().is_some_and(|visible| visible.contains(transaction)) {
            self.visible = Some(self.await_visible(settings, transaction, stream)?);
        }

        let rows = self.with_connection(settings, |connection| {
            connection.query(query).map_err(settings.operation_error("cannot re-read a row"))
        })?;
        Ok(rows.into_iter().next())
    }

    fn await_visible(
        &mut self,
        settings: &Settings,
        transaction: u32,
        stream: &mut Stream<'_>,
    ) -> OperatorResult<VisibleTransactions> {
        let started = Instant::now();
        let mut has_warned = false;
        loop {
            let visible = self.with_connection(settings, |connection| settings.query_visible(connection))?;
            if visible.contains(transaction) {
                return Ok(visible);
            }
            if self.signals.is_closed() {
                return Err(OperatorError::recoverable("the source was closed"));
            }

            if !has_warned && started.elapsed() > WARNING_DELAY {
                has_warned = true;
                notice::warn(
                    WarningKind::Retry,
                    format_args!(
                        "{}: waiting for transaction {transaction} to become visible, to read its large values. \
                     Check that the servers in synchronous_standby_names are up",
                        settings.endpoint()
                    ),
                );
            }
            stream.keep_alive()?;
            std::thread::sleep(started.elapsed().min(MAX_POLL_INTERVAL));
        }
    }

    fn with_connection<T>(
        &mut self,
        settings: &Settings,
        request: impl Fn(&mut Connection) -> OperatorResult<T>,
    ) -> OperatorResult<T> {
        // The cached connection may have been closed while idle, so retry on a new one and report that error.
        if let Some(Ok(response)) = self.connection.as_mut().map(&request) {
            return Ok(response);
        }
        request(self.connection.insert(settings.open()?))
    }
}
