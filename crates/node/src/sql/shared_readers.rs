//! Translates between planned CDC tables and the cluster's description of their copies in a shared reader.

use std::collections::BTreeMap;

use streamkeeper_cluster::tables::subscriptions::{Connection, CopyDefinition, SubscriptionRequest};
use streamkeeper_connector_api::table::TableDescriptor;
use streamkeeper_connectors::change_logs::{describe_login, take_reader_options};
use streamkeeper_diagnostics::secret::is_credential;
use streamkeeper_sql_parser::parser::quote;

fn identifier(name: &str) -> String {
    format!("`{}`", name.replace('`', "``"))
}

/// The request for the `tables` of the database `key`. As within a job, the first table supplies the connection.
pub(super) fn request(key: &str, tables: &[TableDescriptor]) -> SubscriptionRequest {
    let mut credentials = tables[0].options.clone();
    let description = describe_login(&credentials);
    let options = take_reader_options(&mut credentials);
    credentials.retain(|name, _| is_credential(name));

    SubscriptionRequest {
        connection: Connection { key: key.to_owned(), credentials, options, description },
        copies: tables.iter().map(copy_definition).collect(),
    }
}

fn copy_definition(table: &TableDescriptor) -> CopyDefinition {
    let mut options = table.options.clone();
    take_reader_options(&mut options);
    options.retain(|name, _| !is_credential(name));

    let columns =
        table.columns.iter().map(|column| format!("{} {}", identifier(&column.name), column.data_type));
    CopyDefinition {
        table: table.name.clone(),
        columns: columns.collect(),
        key: table.primary_key.iter().map(|column| identifier(&table.columns[*column].name)).collect(),
        options,
    }
}

/// The statement that declares the source of a copy.
pub(super) fn create_table(name: &str, copy: &CopyDefinition, connection: &Connection) -> String {
    let mut elements = copy.columns.clone();
    if !copy.key.is_empty() {
        elements.push(format!("PRIMARY KEY ({}) NOT ENFORCED", copy.key.join(", ")));
    }

    let options =
        BTreeMap::from_iter(copy.options.iter().chain(&connection.options).chain(&connection.credentials));
    let options =
        Vec::from_iter(options.iter().map(|(name, value)| format!("{} = {}", quote(name), quote(value))));
    format!("CREATE TABLE {} ({}) WITH ({})", identifier(name), elements.join(", "), options.join(", "))
}
