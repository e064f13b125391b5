//! Identifies a sink's cluster and index. A writer may lack the privileges for either request.

use serde_json::Value;
use streamkeeper_connector_api::table::TableDescriptor;
use streamkeeper_dataflow::snapshot::table_identity::TableIdentity;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::options::{Options, TableUsage};
use streamkeeper_net::blocking::{Method, Server, StatusCode};
use streamkeeper_net::form::encode_component;
use streamkeeper_net::response::ResponseClass;

use super::{index_contents, parse_servers};

/// The UUID of a node that has not joined a cluster yet.
const UNKNOWN_UUID: &str = "_na_";

pub(super) fn identify(
    table: &TableDescriptor,
    _: TableUsage,
    options: &Options<'_>,
) -> OperatorResult<Option<TableIdentity>> {
    let servers = parse_servers(table, options).map_err(OperatorError::fatal)?;
    let name = options.required("index").map_err(OperatorError::fatal)?;

    let cluster = get(&servers, "/")?;
    let cluster_uuid = cluster["cluster_uuid"].as_str();
    if cluster_uuid == Some(UNKNOWN_UUID) {
        return Err(OperatorError::recoverable(format!(
            "cannot identify index '{name}': the node has not joined a cluster yet"
        )));
    }

    // A dynamic index has no UUID, and neither has an alias of several indexes.
    let mut id = None;
    if index_contents(table, options).is_ok() {
        let settings = get(&servers, &format!("/{}/_settings/index.uuid", encode_component(name)))?;
        if let Some(indexes) = settings.as_object().filter(|indexes| indexes.len() == 1) {
            id = indexes
                .values()
                .find_map(|index| index["settings"]["index"]["uuid"].as_str())
                .map(str::to_owned);
        }
    }

    if cluster_uuid.is_none() && id.is_none() {
        return Ok(None);
    }
    let server = format!("elasticsearch:{}", cluster_uuid.unwrap_or_default());
    Ok(Some(TableIdentity { server, name: name.to_owned(), id }))
}

/// Gets a document from the first server that responds. Returns null if the document is missing or forbidden.
fn get(servers: &[Server], path: &str) -> OperatorResult<Value> {
    let mut last_failure = OperatorError::fatal("no host is configured");
    for server in servers {
        let (reason, is_transient) = match server.ask(Method::GET, path, "application/json", String::new()) {
            Ok(response) => match response.meaning() {
                ResponseClass::Done => match serde_json::from_slice(&response.body) {
                    Ok(document) => return Ok(document),
                    Err(error) => (error.to_string(), false),
                },
                ResponseClass::Again(_) => (response.said(), true),
                // A wrong password is not a missing privilege.
                _ if response.status == StatusCode::UNAUTHORIZED => (response.said(), false),
                _ => return Ok(Value::Null),
            },
            Err(error) => (error.reason.to_string(), error.is_transient()),
        };
        last_failure =
            OperatorError::service(format!("GET {path} failed at {server}: {reason}"), is_transient);
    }
    Err(last_failure)
}
