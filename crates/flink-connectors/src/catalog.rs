//! A catalog from a JAR. The catalog runs in a dedicated JVM for as long as a session has it open, because it
//! may hold its contents in memory. `CatalogHost.java` implements the JVM's side.
//!
//! Invariants: a running job does not depend on the session that opened the catalog. If the catalog creates
//! the connectors of its tables, each table is returned with the catalog's options, from which the job's JVMs
//! open the catalog again. A JVM that crashes or times out fails one request, and the next request starts
//! another JVM.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use streamkeeper_connector_api::jar::{
    CATALOG_OPTION_PREFIX, HostedCatalog, JarChange, NewColumn, ObjectKind, StoredObject,
};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::warn;

use crate::catalog_table::{encode_column, encode_table};
use crate::protocol::{Frame, Payload, PayloadReader, tag};
use crate::runtime::JarConnectors;
use crate::worker::Worker;

/// Maximum number of catalogs that the sessions of one process have open, since each needs a JVM.
const MAX_OPEN_CATALOGS: usize = 32;

static OPEN_CATALOGS: AtomicUsize = AtomicUsize::new(0);

/// One of the [`MAX_OPEN_CATALOGS`] permits, which is returned when it is dropped.
struct Permit;

impl Permit {
    fn acquire() -> OperatorResult<Self> {
        let already_open = OPEN_CATALOGS.fetch_add(1, Ordering::Relaxed);
        let permit = Self;
        if already_open >= MAX_OPEN_CATALOGS {
            return Err(OperatorError::fatal(format!(
                "this process already has {MAX_OPEN_CATALOGS} catalogs from JARs open, each in a JVM: drop one \
                 with DROP CATALOG, or close a session"
            )));
        }
        Ok(permit)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        OPEN_CATALOGS.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A physical column of a catalog's table.
pub struct ColumnSummary {
    /// The column's name.
    pub name: String,
    /// The column's comment, which is empty if it has none.
    pub comment: String,
    /// Whether the column is part of the primary key.
    pub is_key: bool,
}

/// A change of a table's columns.
pub enum ColumnChange<'a> {
    /// Adds a column after another, or else first.
    Add {
        column: NewColumn,
        after: Option<&'a str>,
    },
    /// Sets a column's type and comment. The column is cleared unless it is a number that is widened.
    Retype(NewColumn),
    Rename {
        from: &'a str,
        to: &'a str,
    },
    Drop(&'a str),
}

/// A catalog that a `CatalogFactory` has created. Each method fails if the catalog rejects the request, or if
/// its JVM exits or times out.
pub struct JarCatalog {
    connectors: Arc<JarConnectors>,
    name: String,
    options: BTreeMap<String, String>,
    default_database: String,
    /// The catalog's JVM, or `None` after it has failed.
    worker: Mutex<Option<Worker>>,
    _permit: Permit,
}

#[allow(clippy::missing_errors_doc, reason = "see the type")]
impl JarCatalog {
    /// Starts a JVM, and opens the catalog whose factory the option `type` names.
    pub fn open(
        connectors: &Arc<JarConnectors>,
        name: &str,
        options: BTreeMap<String, String>,
    ) -> OperatorResult<Self> {
        let mut catalog = Self {
            connectors: Arc::clone(connectors),
            name: name.to_owned(),
            options,
            default_database: String::new(),
            worker: Mutex::default(),
            _permit: Permit::acquire()?,
        };
        let (worker, default_database) = catalog.start_worker()?;
        catalog.default_database = default_database;
        catalog.worker = Mutex::new(Some(worker));
        Ok(catalog)
    }

    /// The physical columns of a table, or `None` if it does not exist.
    pub fn columns(&self, database: &str, name: &str) -> OperatorResult<Option<Vec<ColumnSummary>>> {
        if self.kind(database, name)?.is_none() {
            return Ok(None);
        }
        let columns = self.query("getColumns", database, name)?.fields().list(|fields| {
            Ok(ColumnSummary { name: fields.text()?, comment: fields.text()?, is_key: fields.flag()? })
        })?;
        Ok(Some(columns))
    }

    /// Changes a table's column. The catalog must apply Flink's `TableChange`s, as Paimon's does.
    pub fn alter_column(&self, database: &str, name: &str, change: &ColumnChange<'_>) -> OperatorResult<()> {
        let payload = request_payload("alterColumn", database, name);
        let request = match change {
            ColumnChange::Add { column, after } => {
                encode_column(column, payload.bytes("add")).optional(*after)
            }
            ColumnChange::Retype(column) => encode_column(column, payload.bytes("retype")),
            ColumnChange::Rename { from, to } => payload.bytes("rename").bytes(from).bytes(to),
            ColumnChange::Drop(column) => payload.bytes("drop").bytes(column),
        };
        self.send(&request, &[]).map(drop)
    }

    /// Starts a JVM and opens the catalog in it. Returns the worker and the name of the default database.
    fn start_worker(&self) -> OperatorResult<(Worker, String)> {
        let mut worker = self.connectors.start_short_lived()?;
        worker.secrets.add(&self.options);

        let configuration = &self.connectors.settings().configuration;
        let request = Payload::default().bytes(&self.name).map(self.options.iter()).map(configuration.iter());
        let response = worker.request(tag::OPEN_CATALOG, &request)??;
        Ok((worker, response.fields().text()?))
    }

    /// Sends a request. The secrets among `options` are redacted from then on.
    fn send(&self, request: &Payload, options: &[(String, String)]) -> OperatorResult<Frame> {
        let mut running = self.worker.lock();
        let mut worker = match running.take() {
            Some(worker) if !worker.has_failed() => worker,
            _ => {
                warn!(Retry, "the JVM of catalog `{}` has failed, so the catalog is opened again", self.name);
                self.start_worker()?.0
            }
        };
        worker.secrets.add(&options.iter().cloned().collect());

        // After a failure, drop the JVM, because a late response could be mistaken for the next request's.
        let response = worker.request(tag::CATALOG_REQUEST, request)?;
        *running = Some(worker);
        response
    }

    fn query(&self, operation: &str, database: &str, name: &str) -> OperatorResult<Frame> {
        self.send(&request_payload(operation, database, name), &[])
    }
}

impl HostedCatalog for JarCatalog {
    fn default_database(&self) -> &str {
        &self.default_database
    }

    fn databases(&self) -> OperatorResult<Vec<String>> {
        self.query("listDatabases", "", "")?.fields().list(PayloadReader::text)
    }

    fn has_database(&self, database: &str) -> OperatorResult<bool> {
        self.query("databaseExists", database, "")?.fields().flag()
    }

    fn tables(&self, database: &str) -> OperatorResult<Vec<String>> {
        self.query("listTables", database, "")?.fields().list(PayloadReader::text)
    }

    fn views(&self, database: &str) -> OperatorResult<Vec<String>> {
        self.query("listViews", database, "")?.fields().list(PayloadReader::text)
    }

    fn partitions(&self, database: &str, name: &str) -> OperatorResult<Vec<Vec<String>>> {
        self.query("listPartitions", database, name)?.fields().list(|fields| fields.list(PayloadReader::text))
    }

    fn kind(&self, database: &str, name: &str) -> OperatorResult<Option<ObjectKind>> {
        Ok(match self.query("getKind", database, name)?.fields().text()?.as_str() {
            "" => None,
            "VIEW" => Some(ObjectKind::View),
            _ => Some(ObjectKind::Table),
        })
    }

    fn object(&self, database: &str, name: &str) -> OperatorResult<Option<StoredObject>> {
        let response = self.query("getTable", database, name)?;
        let mut fields = response.fields();
        if !fields.flag()? {
            return Ok(None);
        }

        let statement = fields.text()?;
        let mut options = fields.list(|fields| Ok((fields.text()?, fields.text()?)))?;
        options.sort_unstable();

        let creates_connectors = fields.flag()?;
        if creates_connectors {
            let prefixed =
                |(key, value): (&String, &String)| (format!("{CATALOG_OPTION_PREFIX}{key}"), value.clone());
            options.extend(self.options.iter().map(prefixed));
        }
        Ok(Some(StoredObject { statement, options, view_types: fields.list(PayloadReader::text)? }))
    }

    fn change(&self, database: &str, change: JarChange<'_>) -> OperatorResult<()> {
        let start = |operation, name| request_payload(operation, database, name);
        let (request, options): (_, &[_]) = match change {
            JarChange::CreateDatabase { comment, options } => {
                let entries = options.iter().map(|(key, value)| (key, value));
                (start("createDatabase", "").map(entries).optional(comment), options)
            }
            JarChange::DropDatabase { cascade } => (start("dropDatabase", "").flag(cascade), &[]),
            JarChange::CreateTable { name, table } => {
                (encode_table(table, start("createTable", name)), &table.options)
            }
            JarChange::CreateView { name, columns, query, comment } => {
                let payload = start("createView", name).list(columns.iter(), Payload::field);
                (payload.bytes(query).optional(comment), &[])
            }
            JarChange::AlterOptions { name, table } => {
                (encode_table(table, start("alterTable", name)), &table.options)
            }
            JarChange::Rename { name, to } => (start("renameTable", name).bytes(to), &[]),
            JarChange::Drop { name } => (start("dropTable", name), &[]),
        };
        self.send(&request, options).map(drop)
    }
}

/// Builds the fields with which every catalog request starts. `name` is empty if the operation concerns no
/// table.
fn request_payload(operation: &str, database: &str, name: &str) -> Payload {
    Payload::default().bytes(operation).bytes(database).bytes(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_of_open_catalogs_is_bounded() {
        let mut permits: Vec<Permit> = (0..MAX_OPEN_CATALOGS).map(|_| Permit::acquire().unwrap()).collect();
        assert!(Permit::acquire().is_err_and(|error| error.to_string().contains("DROP CATALOG")));

        permits.pop();
        assert!(Permit::acquire().is_ok());
    }
}
