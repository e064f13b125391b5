//! The options of a connection, and those that it gives to its tables and catalogs.
//!
//! A connection's `'type'` names a connector, and its other options are that connector's.

use std::path::Path;

use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_connector_api::delegation::{SchemaRequest, SchemaResponse};
use streamkeeper_connector_api::table::TableDescriptor;
use streamkeeper_diagnostics::secret::CIPHERTEXT_PREFIX;
use streamkeeper_formats::format::all_formats;
use streamkeeper_net::form::encode_component;
use streamkeeper_text::did_you_mean;
use streamkeeper_types::ConnectorError;

use crate::catalog::open_directly;
use crate::registry::{all_names, find};
use crate::secrets::check_references;
use crate::slot_names::job_slot_ending;
use crate::table::infer_schema;

/// The option from which [`assign_slot`] derives the name of a replication slot.
pub const SLOT_PREFIX: &str = "slot.prefix";
const DEFAULT_SLOT_PREFIX: &str = "streamkeeper";

fn type_of(connection: &OptionMap) -> &str {
    connection.get("type").map_or("", String::as_str)
}

/// Validates a connection's options without connecting. With `has_jars`, its type may be a connector JAR's.
///
/// # Errors
/// When the type or an option is unknown, or an option cannot be a secret reference.
pub fn check(connection: &OptionMap, has_jars: bool) -> Result<(), ConnectorError> {
    let kind = type_of(connection);
    let Some(connector) = find(kind) else {
        if has_jars && !kind.is_empty() {
            return check_references(connection, true);
        }
        return Err(ConnectorError::invalid(format!(
            "its 'type' must name a connector, such as 'postgres-cdc', 'jdbc' or 'kafka'.{} For a connector JAR, run \
             ADD JAR first",
            did_you_mean(kind, all_names().0).unwrap_or_default()
        )));
    };

    let declared = || connector.options.iter().copied().flatten();
    let is_known = |name: &str| {
        let is_of_format =
            name.split('.').take(2).any(|part| all_formats().any(|format| format.name == part));
        name == "type" || is_of_format || declared().any(|option| option.is(name))
    };
    if let Some(unknown) = connection.keys().find(|name| !has_jars && !is_known(name)) {
        let hint = did_you_mean(unknown, declared().map(|option| option.name)).unwrap_or_default();
        return Err(ConnectorError::invalid(format!("connector '{kind}' has no option '{unknown}'.{hint}")));
    }
    check_references(connection, false)
}

/// The options that a connection gives to a table of this connector.
///
/// # Errors
/// When the connector cannot use a connection of this type.
pub fn table_options(connection: &OptionMap, connector: &str) -> Result<OptionMap, ConnectorError> {
    let mut options = connection.clone();
    options.remove("type");
    match (type_of(connection), connector) {
        ("postgres-cdc", "postgres-cdc") => {
            options.entry(SLOT_PREFIX.to_owned()).or_insert_with(|| DEFAULT_SLOT_PREFIX.to_owned());
        }
        ("postgres-cdc" | "mysql-cdc", "jdbc") => {
            options.retain(|name, _| name == "username" || name == "password");
            options.insert("url".to_owned(), jdbc_url(connection));
        }
        ("kafka" | "upsert-kafka", "kafka" | "upsert-kafka") => {}
        (kind, _) if kind == connector => {}
        (kind, _) => {
            return Err(ConnectorError::invalid(format!(
                "its 'type' is '{kind}', which '{connector}' cannot use"
            )));
        }
    }
    Ok(options)
}

/// The options of a catalog that uses a connection, given the catalog's `own` options.
///
/// # Errors
/// When the catalog cannot use a connection of this type.
pub fn catalog_options(connection: &OptionMap, own: &OptionMap) -> Result<OptionMap, ConnectorError> {
    let kind = own.get("type").map_or(type_of(connection), String::as_str);
    let mut options = table_options(connection, kind)?;
    if kind == "jdbc" {
        let url = options.remove("url");
        options.retain(|name, _| name == "username" || name == "password");
        options.extend(url.map(|url| ("base-url".to_owned(), url)));
    }
    options.insert("type".to_owned(), kind.to_owned());
    options.extend(own.clone());
    Ok(options)
}

/// The JDBC URL of a CDC connection's database, with its TLS settings.
fn jdbc_url(connection: &OptionMap) -> String {
    let option = |name: &str| connection.get(name).map_or("", String::as_str);
    let (scheme, parameter_prefix) = match type_of(connection) {
        "postgres-cdc" => ("postgresql", "debezium.database."),
        _ => ("mysql", "jdbc.properties."),
    };
    let host = option("hostname");
    let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
    let port = connection.get("port").map(|port| format!(":{port}")).unwrap_or_default();
    let mut url = format!("jdbc:{scheme}://{host}{port}/{}", encode_component(option("database-name")));

    let parameters = connection.iter().filter_map(|(key, value)| match key.as_str() {
        "debezium.database.ssl.mode" => Some(("sslMode", value)),
        key => Some((key.strip_prefix(parameter_prefix)?, value)),
    });
    for (index, (name, value)) in parameters.enumerate() {
        // Ciphertext must stay recognizable.
        let value =
            if value.starts_with(CIPHERTEXT_PREFIX) { value.clone() } else { encode_component(value) };
        url.push_str(&format!("{}{name}={value}", if index == 0 { '?' } else { '&' }));
    }
    url
}

/// The consumer of a replication slot.
#[derive(Debug, Clone, Default)]
pub enum SlotOwner {
    /// A query, whose slot ends with it.
    #[default]
    Query,
    /// The job with this name.
    Job(String),
    /// A materialized table, whose job appends its own suffix.
    MaterializedTable,
}

/// Replaces a table's [`SLOT_PREFIX`] with the slot of `owner`, unless the table names a slot.
pub fn assign_slot(options: &mut OptionMap, owner: &SlotOwner) {
    if options.get("connector").is_none_or(|connector| connector != "postgres-cdc") {
        return;
    }
    let Some(mut slot) = options.remove(SLOT_PREFIX).filter(|_| !options.contains_key("slot.name")) else {
        return;
    };

    match owner {
        SlotOwner::Query => drop(options.insert("slot.temporary".to_owned(), "true".to_owned())),
        SlotOwner::Job(name) => slot.push_str(&job_slot_ending(options, name)),
        SlotOwner::MaterializedTable => {}
    }
    options.insert("slot.name".to_owned(), slot);
}

/// Executes a request in this process, on behalf of a session that lacks the secrets in `options`.
///
/// # Errors
/// When an option is invalid, or the external system fails.
pub fn read_schema(
    options: &OptionMap,
    request: SchemaRequest<'_>,
) -> Result<SchemaResponse, ConnectorError> {
    let catalog = || {
        let catalog = open_directly("", options, Path::new(""))?;
        catalog.ok_or_else(|| ConnectorError::invalid("an in-memory catalog exists only in its session"))
    };

    let mut response = SchemaResponse::default();
    match request {
        SchemaRequest::Infer => {
            response.table =
                infer_schema(&TableDescriptor { options: options.clone(), ..TableDescriptor::default() })?;
        }
        SchemaRequest::DefaultDatabase => response.names.push(catalog()?.default_database().to_owned()),
        SchemaRequest::Databases => response.names = catalog()?.databases()?,
        SchemaRequest::Tables { database } => response.names = catalog()?.tables(database)?,
        SchemaRequest::Table { database, name } => response.table = catalog()?.table(database, name)?,
    }
    Ok(response)
}
