//! Iceberg catalogs, which list tables and track the current metadata of each.
//!
//! - `hadoop`: a catalog in a directory; `rest`: a REST catalog
//! - `rest_client`: HTTP requests to a REST catalog, authenticated by `oauth` and `signer`
//! - `vended`: the storage credentials that a REST catalog returns with a table
//! - `metastore`: catalogs that store the location of a metadata file: `glue`, with `glue_client`, `hive`,
//!   `jdbc` and `nessie`; `hive_columns`: how the first two display columns
//!
//! Invariant: of two commits based on the same snapshot of a branch, at most one succeeds.

mod glue;
mod glue_client;
mod hadoop;
mod hive;
mod hive_columns;
mod jdbc;
mod metastore;
mod nessie;
mod oauth;
mod rest;
mod rest_client;
mod signer;
mod vended;

use std::path::Path;
use std::sync::Arc;

use streamkeeper_connector_api::catalog::ADDED_COLUMNS;
use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_connector_api::table::TableDescriptor;
use streamkeeper_dataflow::base::time::{Clock, SystemClock};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_formats::declared::{OptionSpec, choice, flag, needless, secret, text};
use streamkeeper_formats::options::Options;
use streamkeeper_types::ConnectorError;

use self::glue::Glue;
use self::hadoop::HadoopCatalog;
use self::hive::Hive;
use self::jdbc::Jdbc;
use self::metastore::MetastoreCatalog;
use self::nessie::Nessie;
use self::rest::RestCatalog;
use super::format::evolution::SchemaUpdate;
use super::format::metadata::NewTable;
use super::format::update::TableUpdate;
use super::storage_options::ignored_options;
use super::table::Table;

/// Maximum number of pages in a paginated listing.
const MAX_PAGES: usize = 10_000;

const CATALOG_TYPES: &str = "'hive', 'rest', 'jdbc', 'hadoop', 'glue' or 'nessie'";

pub(super) const OPTIONS: &[OptionSpec] = &[
    text(
        "catalog-type",
        "`hive`",
        "`hive`, `rest`, `jdbc`, `hadoop`, `glue` or `nessie`; alternatively set `catalog-impl` to the corresponding class",
    ),
    text(
        "warehouse",
        "required for `hadoop` and `jdbc`",
        "the directory that contains the databases: a path or a `file`, `s3`, `gs`, `abfs` or `hdfs` URI. For a \
         REST catalog, the name of the warehouse",
    ),
    text(
        "uri",
        "required, except for `hadoop` and `glue`",
        "the metastore's `thrift://` URIs; a JDBC URL; the REST server's URL, without `/v1`; Nessie's, with \
         `/api/v2`",
    ),
    text("default-database", "`default`", "the current database after `USE CATALOG`"),
    text("base-namespace", "none", "the dot-separated parent namespace of the databases"),
    text("hive-conf-dir", "`HIVE_CONF_DIR`, else `HADOOP_CONF_DIR`", "the directory of `hive-site.xml`"),
    text("jdbc.user", "none", "the credentials for a JDBC catalog's database"),
    secret("jdbc.password", "none", ""),
    text("jdbc.*", "none", "further parameters of the JDBC URL"),
    secret("token", "none", "a bearer token for the server"),
    secret("credential", "none", "`CLIENT:SECRET`, exchanged for OAuth 2 tokens"),
    text("oauth2-server-uri", "the server's `/v1/oauth/tokens`", "the OAuth 2 token endpoint"),
    text("scope", "`catalog`", "the OAuth 2 scope"),
    text("prefix", "set by the server", "prefix of request paths"),
    text("header.*", "none", "HTTP headers added to every request"),
    text(
        "rest.auth.type",
        "`oauth2`",
        "`sigv4` signs requests for AWS, as does `'rest.sigv4-enabled' = 'true'`",
    ),
    text("rest.signing-name", "`execute-api`", "the AWS service, such as `glue` or `s3tables`"),
    text("rest.signing-region", "`client.region`, else `AWS_REGION`", "the AWS region of the server"),
    text("rest.access-key-id", "the process's S3 credentials", "the AWS credentials for SigV4"),
    secret("rest.secret-access-key", "none", ""),
    secret("rest.session-token", "none", ""),
    flag("rest.purge-on-drop", "false", "`DROP TABLE` asks the server to delete the table's files"),
    text("glue.id", "the caller's account", "the id of the Glue catalog"),
    text(
        "glue.endpoint",
        "that of `client.region`",
        "or the variable `AWS_ENDPOINT_URL_GLUE` or `AWS_ENDPOINT_URL`",
    ),
    flag("glue.skip-archive", "true", "Glue does not retain a table version for each commit"),
    flag("glue.skip-name-validation", "false", "allows names other than lowercase letters, digits and `_`"),
    text("ref", "the default branch", "the Nessie branch or tag"),
    text("ref.hash", "none", "reads this Nessie commit"),
    choice("authentication.type", &["NONE", "BEARER", "OAUTH2"], "for Nessie"),
    secret("authentication.token", "none", "for `BEARER`"),
    text(
        "authentication.oauth2.token-endpoint",
        "none",
        "for `OAUTH2` with client credentials, like the next three",
    ),
    text("authentication.oauth2.client-id", "none", ""),
    secret("authentication.oauth2.client-secret", "none", ""),
    text("authentication.oauth2.client-scopes", "none", ""),
    text("s3.endpoint", "process setting", "this and the following options apply only to this catalog"),
    text("s3.access-key-id", "process setting", ""),
    secret("s3.secret-access-key", "process setting", ""),
    secret("s3.session-token", "none", ""),
    text("s3.path-style-access", "true with an endpoint", ""),
    text("client.region", "process setting", "or `s3.region`"),
    choice("s3.sse.type", &["none", "s3", "kms", "dsse-kms", "custom"], "server-side encryption"),
    secret("s3.sse.key", "none", "the KMS key id, or for `custom` the key in Base64"),
    needless("io-impl"),
    needless("cache-enabled"),
    needless("cache.expiration-interval-ms"),
    needless("clients"),
    needless("property-version"),
];

/// Whether an option configures catalog access or locates the table, instead of being a table property.
pub(super) fn is_catalog_option(name: &str) -> bool {
    OPTIONS.iter().any(|option| option.is(name))
        || [
            "catalog-",
            "s3.",
            "client.",
            "rest.",
            "glue.",
            "authentication.",
            "nessie.auth",
            "nessie.ref",
            "hadoop",
            "hive",
            "metastore.",
            "iceberg.engine.hive.",
        ]
        .iter()
        .any(|prefix| name.starts_with(prefix))
        || matches!(name, "connector" | "schema-id" | "type" | ADDED_COLUMNS)
}

/// Which snapshots to include when a table is loaded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum History {
    All,
    /// Only the snapshots that branches and tags point to. A REST catalog can omit the others.
    Heads,
}

/// The change that a commit makes to a table's metadata.
#[derive(Clone, Copy)]
pub(super) enum MetadataChange<'a> {
    Update(TableUpdate<'a>),
    Schema(&'a SchemaUpdate),
}

impl MetadataChange<'_> {
    /// Returns the next metadata document, and the earlier metadata files that were dropped from its metadata
    /// log.
    fn apply(self, base: &Table) -> (Vec<u8>, Vec<String>) {
        match self {
            Self::Update(update) => update.apply(&base.metadata, &base.file, SystemClock.now_ms()),
            Self::Schema(update) => update.apply(&base.metadata, &base.file, SystemClock.now_ms()),
        }
    }
}

/// An Iceberg catalog: operations on databases and tables.
pub(super) trait Catalog: Send + Sync {
    /// Checks the catalog's address and credentials. A request may name `database`, which need not exist or be
    /// accessible.
    fn check_connection(&self, database: &str) -> OperatorResult<()> {
        self.has_database(database).map(drop)
    }

    fn databases(&self) -> OperatorResult<Vec<String>>;

    fn has_database(&self, database: &str) -> OperatorResult<bool>;

    /// Creates a database. Succeeds if it already exists.
    fn create_database(&self, database: &str, properties: &OptionMap) -> OperatorResult<()>;

    /// Drops a database. Fails if it is not empty.
    fn drop_database(&self, database: &str) -> OperatorResult<()>;

    fn tables(&self, database: &str) -> OperatorResult<Vec<String>>;

    fn load(&self, database: &str, name: &str, history: History) -> OperatorResult<Option<Table>>;

    /// Creates a table. Returns false if it already exists.
    fn create(&self, database: &str, name: &str, table: &NewTable) -> OperatorResult<bool>;

    /// Drops a table. A Hadoop catalog deletes its files. A REST catalog by default does not, as in Flink.
    fn drop_table(&self, database: &str, name: &str) -> OperatorResult<()>;

    /// Applies an update, and returns the size of the new metadata in bytes; `None` if the table has changed
    /// since `base` was loaded. After `None` or an error, a retried request may still have applied the
    /// update, so the caller must reload the table to find out.
    fn commit(
        &self,
        database: &str,
        name: &str,
        base: &Table,
        change: MetadataChange<'_>,
    ) -> OperatorResult<Option<usize>>;
}

/// The option `warehouse` as an absolute location, without a trailing slash.
pub(super) fn warehouse(options: &OptionMap, base_dir: &Path) -> Result<Option<String>, String> {
    let Some(given) = options.get("warehouse").filter(|given| !given.is_empty()) else { return Ok(None) };
    if given.contains(":/") {
        return Ok(Some(given.trim_end_matches('/').to_owned()));
    }
    let absolute = std::path::absolute(base_dir.join(given)).map_err(|error| format!("{given}: {error}"))?;
    Ok(Some(absolute.to_string_lossy().trim_end_matches('/').to_owned()))
}

/// Creates the catalog that the options describe, without contacting it.
pub(super) fn create_catalog(options: &OptionMap, base_dir: &Path) -> Result<Arc<dyn Catalog>, String> {
    let get = |name: &str| options.get(name).map(String::as_str);
    let kind = match get("catalog-impl") {
        Some("org.apache.iceberg.rest.RESTCatalog") => "rest".to_owned(),
        Some("org.apache.iceberg.hadoop.HadoopCatalog") => "hadoop".to_owned(),
        Some("org.apache.iceberg.aws.glue.GlueCatalog") => "glue".to_owned(),
        Some("org.apache.iceberg.nessie.NessieCatalog") => "nessie".to_owned(),
        Some("org.apache.iceberg.hive.HiveCatalog") => "hive".to_owned(),
        Some("org.apache.iceberg.jdbc.JdbcCatalog") => "jdbc".to_owned(),
        Some(other) => {
            return Err(format!(
                "'catalog-impl' = '{other}' is not supported: set 'catalog-type' to {CATALOG_TYPES}"
            ));
        }
        None => get("catalog-type").unwrap_or("hive").to_ascii_lowercase(),
    };

    let base =
        get("base-namespace").into_iter().flat_map(|base| base.split('.')).map(str::to_owned).collect();
    match kind.as_str() {
        "rest" => Ok(Arc::new(RestCatalog::new(options, base)?)),
        "hadoop" => Ok(Arc::new(HadoopCatalog::new(options, &base, base_dir)?)),
        "glue" => Ok(Arc::new(MetastoreCatalog::new(Glue::new(options)?, options, base_dir)?)),
        "nessie" => Ok(Arc::new(MetastoreCatalog::new(Nessie::new(options, base)?, options, base_dir)?)),
        "hive" => Ok(Arc::new(MetastoreCatalog::new(Hive::new(options, base_dir)?, options, base_dir)?)),
        "jdbc" => Ok(Arc::new(MetastoreCatalog::new(Jdbc::new(options, &base)?, options, base_dir)?)),
        other => Err(format!("'catalog-type' = '{other}' is not supported; use {CATALOG_TYPES}")),
    }
}

/// Identifies the Iceberg table behind a SQL table: its catalog, database and name.
#[derive(Clone)]
pub(super) struct IcebergTableRef {
    catalog: Arc<dyn Catalog>,
    pub(super) database: String,
    pub(super) name: String,
    /// The id of the schema in which the SQL table's column names are resolved.
    pub(super) schema: Option<i32>,
}

impl IcebergTableRef {
    pub(super) fn new(catalog: Arc<dyn Catalog>, database: &str, name: &str) -> Self {
        Self { catalog, database: database.to_owned(), name: name.to_owned(), schema: None }
    }

    pub(super) fn of(table: &TableDescriptor, options: &Options<'_>) -> Result<Self, ConnectorError> {
        let invalid = |reason| ConnectorError::invalid(format!("table `{}`: {reason}", table.name));
        let catalog = create_catalog(&options.rest(), &table.base_dir).map_err(invalid)?;
        // Reject likely typos, because any unknown option silently becomes a table property.
        let normalized = |name: &str| name.to_ascii_lowercase().replace(['-', '_', '.'], "");
        for known in
            super::CONNECTOR.options.iter().copied().flatten().filter(|known| !known.name.ends_with('*'))
        {
            if let Some(misspelled) = table
                .options
                .keys()
                .find(|name| *name != known.name && normalized(name) == normalized(known.name))
            {
                return Err(invalid(format!(
                    "unknown option '{misspelled}'; did you mean '{}'?",
                    known.name
                )));
            }
        }

        for name in ignored_options(&table.options) {
            options.warn(
                WarningKind::NoEffect,
                format_args!("the storage option '{name}' is not supported, and has no effect"),
            );
        }
        let mut sql_name_parts = table.name.splitn(3, '.').skip(1);
        let mut name = |option| {
            let default = sql_name_parts.next();
            options.get(option).or(default).map_or_else(|| options.required(option), Ok).map(str::to_owned)
        };
        let database = name("catalog-database")?;
        let name = name("catalog-table")?;
        Ok(Self { catalog, database, name, schema: options.number("schema-id")? })
    }

    #[cfg(test)]
    pub(super) fn in_catalog(options: &OptionMap, database: &str, name: &str) -> Self {
        let catalog = create_catalog(options, Path::new("/")).expect("catalog options");
        Self { catalog, database: database.to_owned(), name: name.to_owned(), schema: None }
    }

    /// Another table of the same catalog.
    pub(super) fn sibling(&self, database: &str, name: &str) -> Self {
        Self { database: database.to_owned(), name: name.to_owned(), ..self.clone() }
    }

    /// A human-readable name of the table.
    pub(super) fn description(&self) -> String {
        format!("iceberg {}.{}", self.database, self.name)
    }

    pub(super) fn load(&self, history: History) -> OperatorResult<Table> {
        self.catalog.load(&self.database, &self.name, history)?.ok_or_else(|| {
            OperatorError::fatal(format!(
                "the Iceberg catalog has no table `{}.{}`; a table declared with the connector is \
                 created by the first INSERT",
                self.database, self.name
            ))
        })
    }

    /// Loads the table, if it exists.
    pub(super) fn find(&self) -> OperatorResult<Option<Table>> {
        self.catalog.load(&self.database, &self.name, History::Heads)
    }

    /// Loads the table, first creating it and its database if they do not exist.
    pub(super) fn load_or_create(
        &self,
        new: impl FnOnce() -> Result<NewTable, String>,
    ) -> OperatorResult<Table> {
        if let Some(table) = self.find()? {
            return Ok(table);
        }
        // A schema id means that the table came from a catalog and has since been dropped. Do not recreate
        // it.
        if self.schema.is_none() {
            let new =
                new().map_err(|reason| OperatorError::fatal(format!("{}: {reason}", self.description())))?;
            if !self.catalog.has_database(&self.database)? {
                self.catalog.create_database(&self.database, &OptionMap::new())?;
            }
            self.catalog.create(&self.database, &self.name, &new)?;
        }
        self.load(History::Heads)
    }

    /// Commits an update to this table; see [`Catalog::commit`].
    pub(super) fn commit<'a>(
        &self,
        base: &Table,
        update: impl Into<TableUpdate<'a>>,
    ) -> OperatorResult<Option<usize>> {
        self.catalog.commit(&self.database, &self.name, base, MetadataChange::Update(update.into()))
    }
}
