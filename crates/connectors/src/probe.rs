//! Asks a table's server for its identity, and whether it has rows.
//!
//! Invariant: creating a probe contacts nothing, and each request returns within `PROBE_TIMEOUT`.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use streamkeeper_connector_api::connector::Connector;
use streamkeeper_connector_api::create::options;
use streamkeeper_connector_api::table::TableDescriptor;
use streamkeeper_dataflow::snapshot::table_identity::{TableIdentity, TableProbe};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::options::{Options, TableUsage};

use crate::registry;

/// The connectors' own timeouts and retries are meant for running jobs, and can take minutes.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// Creates the probe of a table. Returns `None` if its connector can answer no request.
pub fn create_probe(table: TableDescriptor, usage: TableUsage) -> Option<Arc<dyn TableProbe>> {
    let connector = registry::find(table.options.get("connector")?)?;
    let capabilities = registry::capabilities(connector.name);
    if capabilities.identify.is_none() && capabilities.contents.is_none() {
        return None;
    }
    Some(Arc::new(ConnectorProbe { connector, table: Arc::new(table), usage }))
}

struct ConnectorProbe {
    connector: &'static Connector,
    table: Arc<TableDescriptor>,
    usage: TableUsage,
}

impl ConnectorProbe {
    /// Runs a request on a thread of its own, which is abandoned after the timeout.
    fn with_timeout<T: Send + 'static>(
        &self,
        request: impl FnOnce(&TableDescriptor, &Options<'_>) -> OperatorResult<T> + Send + 'static,
    ) -> OperatorResult<T> {
        let (sender, receiver) = mpsc::sync_channel(1);
        let table = self.table.clone();
        let connector = self.connector;
        // The send fails only after the timeout.
        let run = move || drop(sender.send(request(&table, &options(&table, connector))));
        let spawned = std::thread::Builder::new().name("table-probe".to_owned()).spawn(run);
        spawned.map_err(|error| OperatorError::io("cannot start a thread", &error))?;

        let name = &self.table.name;
        match receiver.recv_timeout(PROBE_TIMEOUT) {
            Ok(result) => result,
            Err(mpsc::RecvTimeoutError::Timeout) => Err(OperatorError::recoverable(format!(
                "the server of table `{name}` has not responded within {} s",
                PROBE_TIMEOUT.as_secs()
            ))),
            Err(mpsc::RecvTimeoutError::Disconnected) => {
                Err(OperatorError::fatal(format!("the connector of table `{name}` has panicked")))
            }
        }
    }
}

impl TableProbe for ConnectorProbe {
    fn identity(&self) -> OperatorResult<Option<TableIdentity>> {
        let Some(identify) = registry::capabilities(self.connector.name).identify else { return Ok(None) };
        let usage = self.usage;
        self.with_timeout(move |table, options| identify(table, usage, options))
    }

    fn has_rows(&self) -> OperatorResult<Option<bool>> {
        let capabilities = registry::capabilities(self.connector.name);
        let Some(support) = capabilities.contents.or(capabilities.changelog_contents) else {
            return Ok(None);
        };
        self.with_timeout(move |table, options| {
            let contents = (support.open)(table, options).map_err(OperatorError::fatal);
            match contents.and_then(|contents| contents.has_rows()) {
                // A job needs no privilege to read its sink, and a dynamic index is no single table.
                Err(error) if !error.is_recoverable() => {
                    tracing::info!("cannot check whether table `{}` has rows: {error}", table.name);
                    Ok(None)
                }
                result => result.map(Some),
            }
        })
    }
}
