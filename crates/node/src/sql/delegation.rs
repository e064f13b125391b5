//! Both ends of the requests in which a session has a JobManager use the cluster's secrets.
//!
//! Invariant: the JobManager encrypts the secrets in its responses.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::{Value, json};
use streamkeeper_cluster::{open_options, opened_secret, seal_options};
use streamkeeper_connector_api::catalog::ExternalTable;
use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_connector_api::delegation::{Delegate, SchemaRequest, SchemaResponse, set_delegate};
use streamkeeper_connectors::connections::read_schema;
use streamkeeper_connectors::secrets::is_secret_in;
use streamkeeper_diagnostics::CodedError;
use streamkeeper_sql_parser::parser::{ColumnKind, Statement, parse_statement};
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::Field;

type Result<T> = std::result::Result<T, ConnectorError>;

/// The delegate of a JobManager's own sessions, and of its clients.
pub(super) struct LocalDelegate;

impl Delegate for LocalDelegate {
    fn read_schema(&self, options: &OptionMap, request: SchemaRequest<'_>) -> Result<SchemaResponse> {
        let mut options = options.clone();
        open_options(&mut options);
        let mut response = read_schema(&options, request)?;
        if let Some(table) = &mut response.table {
            seal_options(&mut table.options, &is_secret_in);
        }
        Ok(response)
    }

    fn is_same_secret(&self, one: &str, other: &str) -> Result<bool> {
        Ok(opened_secret(one) == opened_secret(other))
    }
}

/// Executes the request of a [`RemoteDelegate`].
pub(super) fn serve(request: &Value) -> Result<Value> {
    let text = |field: &str| request[field].as_str().ok_or_else(|| malformed(field));
    let schema_request = match text("operation")? {
        "compare" => {
            return Ok(json!({ "is_same": LocalDelegate.is_same_secret(text("one")?, text("other")?)? }));
        }
        "infer" => SchemaRequest::Infer,
        "default_database" => SchemaRequest::DefaultDatabase,
        "databases" => SchemaRequest::Databases,
        "tables" => SchemaRequest::Tables { database: text("database")? },
        "table" => SchemaRequest::Table { database: text("database")?, name: text("name")? },
        _ => return Err(malformed("operation")),
    };
    let options = serde_json::from_value(request["options"].clone()).map_err(|_| malformed("options"))?;
    let SchemaResponse { names, table } = LocalDelegate.read_schema(&options, schema_request)?;
    Ok(json!({ "names": names, "table": table.as_ref().map(table_to_json) }))
}

fn malformed(field: &str) -> ConnectorError {
    ConnectorError::invalid(format!("the field `{field}` is missing or invalid"))
}

fn table_to_json(table: &ExternalTable) -> Value {
    let columns = table.columns.iter().map(|(field, comment)| {
        json!({ "name": field.name, "type": field.data_type.to_string(), "comment": comment })
    });
    json!({
        "columns": Vec::from_iter(columns),
        "primary_key": table.primary_key,
        "partition_keys": table.partition_keys,
        "comment": table.comment,
        "options": table.options,
    })
}

fn table_from_json(table: &Value) -> Option<ExternalTable> {
    let comment = |object: &Value| object["comment"].as_str().map(str::to_owned);
    let mut columns = Vec::new();
    for column in table["columns"].as_array()? {
        let statement = parse_statement(&format!("CREATE TABLE t (c {})", column["type"].as_str()?)).ok()?;
        let Statement::CreateTable(create) = statement.node else { return None };
        let ColumnKind::Physical(declared) = &create.columns.first()?.kind else { return None };
        columns.push((Field::new(column["name"].as_str()?, declared.data_type.clone()), comment(column)));
    }
    Some(ExternalTable {
        columns,
        primary_key: serde_json::from_value(table["primary_key"].clone()).ok()?,
        partition_keys: serde_json::from_value(table["partition_keys"].clone()).ok()?,
        comment: comment(table),
        options: serde_json::from_value(table["options"].clone()).ok()?,
    })
}

/// The delegate of a cluster's client.
struct RemoteDelegate<F> {
    send: F,
    /// The results of earlier comparisons, because many tables can have the same password.
    comparisons: Mutex<BTreeMap<(String, String), bool>>,
}

/// Makes this process's sessions delegate to a cluster. `send` posts a request to its JobManager.
pub fn delegate_to(send: impl Fn(&Value) -> std::result::Result<Value, CodedError> + Send + Sync + 'static) {
    set_delegate(Arc::new(RemoteDelegate { send, comparisons: Mutex::default() }));
}

impl<F: Fn(&Value) -> std::result::Result<Value, CodedError> + Send + Sync> Delegate for RemoteDelegate<F> {
    fn read_schema(&self, options: &OptionMap, request: SchemaRequest<'_>) -> Result<SchemaResponse> {
        let mut body = match request {
            SchemaRequest::Infer => json!({ "operation": "infer" }),
            SchemaRequest::DefaultDatabase => json!({ "operation": "default_database" }),
            SchemaRequest::Databases => json!({ "operation": "databases" }),
            SchemaRequest::Tables { database } => json!({ "operation": "tables", "database": database }),
            SchemaRequest::Table { database, name } => {
                json!({ "operation": "table", "database": database, "name": name })
            }
        };
        body["options"] = json!(options);

        let response = (self.send)(&body).map_err(|error| ConnectorError::invalid(error.message))?;
        let table = match &response["table"] {
            Value::Null => None,
            table => Some(table_from_json(table).ok_or_else(|| malformed("table"))?),
        };
        let names = serde_json::from_value(response["names"].clone()).map_err(|_| malformed("names"))?;
        Ok(SchemaResponse { names, table })
    }

    fn is_same_secret(&self, one: &str, other: &str) -> Result<bool> {
        let mut comparisons = self.comparisons.lock();
        let pair = (one.to_owned(), other.to_owned());
        if let Some(is_same) = comparisons.get(&pair) {
            return Ok(*is_same);
        }

        let request = json!({ "operation": "compare", "one": one, "other": other });
        let response = (self.send)(&request).map_err(|error| ConnectorError::invalid(error.message))?;
        let is_same = response["is_same"].as_bool().ok_or_else(|| malformed("is_same"))?;
        comparisons.insert(pair, is_same);
        Ok(is_same)
    }
}
