//! External catalogs: opens the catalog that the option `'type'` of `CREATE CATALOG` names, if it is built in.

use std::path::Path;
use std::sync::Arc;

use streamkeeper_connector_api::catalog::{Change, ExternalCatalog, ExternalTable, IN_MEMORY, only_options};
use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_connector_api::delegation::{Delegate, SchemaRequest, delegate_for};
use streamkeeper_diagnostics::secret::CIPHERTEXT_PREFIX;
use streamkeeper_types::ConnectorError;

/// The built-in catalog types.
pub const BUILT_IN_TYPES: [&str; 3] = [IN_MEMORY, "iceberg", "jdbc"];

/// The types of the connections that are catalogs too.
pub const CDC_TYPES: [&str; 2] = ["mysql-cdc", "postgres-cdc"];

/// Whether the options describe a catalog that only one of Flink's JARs can provide.
pub fn needs_jar(options: &OptionMap) -> bool {
    match options.get("type").map(|kind| kind.to_ascii_lowercase()).as_deref() {
        None | Some(IN_MEMORY | "iceberg") => false,
        Some("jdbc") => {
            let dialect =
                options.get("base-url").and_then(|url| url.strip_prefix("jdbc:")?.split(':').next());
            dialect.is_some_and(|dialect| !matches!(dialect, "postgresql" | "mysql" | "mariadb"))
        }
        Some(other) => !CDC_TYPES.contains(&other),
    }
}

/// Opens the catalog that the options describe, or returns `None` for an [in-memory](IN_MEMORY) catalog.
/// Relative paths are resolved against `base_dir`.
///
/// # Errors
/// When there is no such type, an option is wrong, or the catalog cannot be reached.
pub fn open(
    name: &str,
    options: &OptionMap,
    base_dir: &Path,
) -> Result<Option<Arc<dyn ExternalCatalog>>, ConnectorError> {
    let Some(delegate) = delegate_for(options) else { return open_directly(name, options, base_dir) };
    let kind = options.get("type").map(|kind| kind.to_ascii_lowercase()).unwrap_or_default();
    let default_database = if kind == "jdbc" {
        delegate.read_schema(options, SchemaRequest::DefaultDatabase)?.names.concat()
    } else if CDC_TYPES.contains(&kind.as_str()) {
        let unconnected = open_directly(name, options, base_dir)?;
        unconnected.map(|catalog| catalog.default_database().to_owned()).unwrap_or_default()
    } else if let Some((option, _)) = options.iter().find(|(_, value)| value.contains(CIPHERTEXT_PREFIX)) {
        return Err(ConnectorError::invalid(format!(
            "the session itself connects to a catalog of 'type' = '{kind}', and cannot decrypt '{option}': set it \
             in the WITH clause of CREATE CATALOG, or use a secret reference"
        )));
    } else {
        return open_directly(name, options, base_dir);
    };
    Ok(Some(Arc::new(DelegatedCatalog { delegate, options: options.clone(), default_database })))
}

/// A read-only catalog whose requests a cluster's JobManager executes.
struct DelegatedCatalog {
    delegate: Arc<dyn Delegate>,
    options: OptionMap,
    default_database: String,
}

impl ExternalCatalog for DelegatedCatalog {
    fn default_database(&self) -> &str {
        &self.default_database
    }

    fn databases(&self) -> Result<Vec<String>, ConnectorError> {
        Ok(self.delegate.read_schema(&self.options, SchemaRequest::Databases)?.names)
    }

    fn tables(&self, database: &str) -> Result<Vec<String>, ConnectorError> {
        Ok(self.delegate.read_schema(&self.options, SchemaRequest::Tables { database })?.names)
    }

    fn table(&self, database: &str, name: &str) -> Result<Option<ExternalTable>, ConnectorError> {
        Ok(self.delegate.read_schema(&self.options, SchemaRequest::Table { database, name })?.table)
    }

    fn change(&self, _: &str, _: Change<'_>) -> Result<(), ConnectorError> {
        Err(ConnectorError::invalid("the catalog is read-only: use the database's own client to change it"))
    }
}

/// Like [`open`], but this process connects to the catalog.
#[cfg_attr(not(feature = "iceberg"), expect(unused_variables, reason = "only Iceberg has paths"))]
pub(crate) fn open_directly(
    name: &str,
    options: &OptionMap,
    base_dir: &Path,
) -> Result<Option<Arc<dyn ExternalCatalog>>, ConnectorError> {
    let types = format!("'{IN_MEMORY}', 'iceberg' and 'jdbc'");
    let invalid = |reason: String| Err(ConnectorError::invalid(reason));
    match options.get("type").map(|kind| kind.to_ascii_lowercase()).as_deref() {
        Some(IN_MEMORY) => only_options(options, &["default-database"]).map(|()| None),
        #[cfg(not(feature = "iceberg"))]
        Some("iceberg") => Err(crate::registry::feature_disabled(
            format_args!("the type 'iceberg' of catalog `{name}`"),
            "iceberg",
        )),
        #[cfg(feature = "iceberg")]
        Some("iceberg") => crate::iceberg::open_catalog(name, options, base_dir).map(Some),
        #[cfg(not(feature = "db"))]
        Some(kind @ ("jdbc" | "mysql-cdc" | "postgres-cdc")) => {
            Err(crate::registry::feature_disabled(format_args!("the type '{kind}' of catalog `{name}`"), "db"))
        }
        #[cfg(feature = "db")]
        Some("jdbc") => crate::db::jdbc::open_catalog(options).map(Some),
        #[cfg(feature = "db")]
        Some(kind) if CDC_TYPES.contains(&kind) => Ok(Some(crate::db::cdc_catalog::open(kind, options))),
        Some("hive") => invalid(
            "'type' = 'hive' is not built in: add Flink's Hive JARs with ADD JAR. Without them, a cluster persists \
             non-TEMPORARY tables in `default_catalog`; read a Hive table's files with 'connector' = \
             'filesystem'; read Iceberg tables with 'type' = 'iceberg' and 'catalog-type' = 'hive'"
                .to_owned(),
        ),
        Some(other) => invalid(format!(
            "unknown catalog 'type' = '{other}'; the supported types are {types}.{} For another one, add Flink's \
             JAR of the catalog with ADD JAR",
            streamkeeper_text::did_you_mean(other, BUILT_IN_TYPES).unwrap_or_default()
        )),
        None => invalid(format!("the option 'type' is missing; the supported types are {types}")),
    }
}
