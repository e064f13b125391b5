//! External catalogs: opens the catalog that the option `'type'` of `CREATE CATALOG` names, if it is built in.

use std::path::Path;
use std::sync::Arc;

use streamkeeper_connector_api::catalog::{ExternalCatalog, IN_MEMORY, only_options};
use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_types::ConnectorError;

/// The built-in catalog types.
pub const BUILT_IN_TYPES: [&str; 3] = [IN_MEMORY, "iceberg", "jdbc"];

/// Whether the options describe a catalog that only one of Flink's JARs can provide.
pub fn needs_jar(options: &OptionMap) -> bool {
    match options.get("type").map(|kind| kind.to_ascii_lowercase()).as_deref() {
        None | Some(IN_MEMORY | "iceberg") => false,
        Some("jdbc") => {
            let dialect =
                options.get("base-url").and_then(|url| url.strip_prefix("jdbc:")?.split(':').next());
            dialect.is_some_and(|dialect| !matches!(dialect, "postgresql" | "mysql" | "mariadb"))
        }
        Some(_) => true,
    }
}

/// Opens the catalog that the options describe, or returns `None` for an [in-memory](IN_MEMORY) catalog.
/// Relative paths are resolved against `base_dir`.
///
/// # Errors
/// When there is no such type, an option is wrong, or the catalog cannot be reached.
#[cfg_attr(not(feature = "iceberg"), expect(unused_variables, reason = "only Iceberg has paths"))]
pub fn open(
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
        Some("jdbc") => {
            Err(crate::registry::feature_disabled(format_args!("the type 'jdbc' of catalog `{name}`"), "db"))
        }
        #[cfg(feature = "db")]
        Some("jdbc") => crate::db::jdbc::open_catalog(options).map(Some),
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
