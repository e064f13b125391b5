//! Both ends of the requests in which a session has a JobManager use the cluster's secrets.
//!
//! Invariant: the JobManager encrypts the secrets in its responses.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::{Value, json};
use streamkeeper_cluster::rest::bodies::inspection::{
    ColumnSchema, InspectRequest, Inspection, SchemaListing, SecretComparison, TableSchema,
};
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
pub(super) fn serve(request: &InspectRequest) -> Result<Value> {
    let database = || request.database.as_deref().ok_or_else(|| malformed("database"));
    let schema_request = match request.operation {
        Some(Inspection::Compare) => {
            let one = request.one.as_deref().ok_or_else(|| malformed("one"))?;
            let other = request.other.as_deref().ok_or_else(|| malformed("other"))?;
            return Ok(json!(SecretComparison { is_same: LocalDelegate.is_same_secret(one, other)? }));
        }
        Some(Inspection::Infer) => SchemaRequest::Infer,
        Some(Inspection::DefaultDatabase) => SchemaRequest::DefaultDatabase,
        Some(Inspection::Databases) => SchemaRequest::Databases,
        Some(Inspection::Tables) => SchemaRequest::Tables { database: database()? },
        Some(Inspection::Table) => {
            let name = request.name.as_deref().ok_or_else(|| malformed("name"))?;
            SchemaRequest::Table { database: database()?, name }
        }
        _ => return Err(malformed("operation")),
    };
    let SchemaResponse { names, table } = LocalDelegate.read_schema(&request.options, schema_request)?;
    Ok(json!(SchemaListing { names, table: table.map(to_schema) }))
}

fn malformed(field: &str) -> ConnectorError {
    ConnectorError::invalid(format!("the field `{field}` is missing or invalid"))
}

fn to_schema(table: ExternalTable) -> TableSchema {
    let ExternalTable { columns, primary_key, partition_keys, comment, options } = table;
    let column = |(field, comment): (Field, _)| ColumnSchema {
        r#type: field.data_type.to_string(),
        name: field.name,
        comment,
    };
    TableSchema {
        columns: columns.into_iter().map(column).collect(),
        primary_key,
        partition_keys,
        comment,
        options,
    }
}

fn from_schema(table: TableSchema) -> Option<ExternalTable> {
    let TableSchema { columns: listed, primary_key, partition_keys, comment, options } = table;
    let mut columns = Vec::new();
    for column in listed {
        let statement = parse_statement(&format!("CREATE TABLE t (c {})", column.r#type)).ok()?;
        let Statement::CreateTable(create) = statement.node else { return None };
        let ColumnKind::Physical(declared) = &create.columns.first()?.kind else { return None };
        columns.push((Field::new(column.name, declared.data_type.clone()), column.comment));
    }
    Some(ExternalTable { columns, primary_key, partition_keys, comment, options })
}

/// The delegate of a cluster's client.
struct RemoteDelegate<F> {
    send: F,
    /// The results of earlier comparisons, because many tables can have the same password.
    comparisons: Mutex<BTreeMap<(String, String), bool>>,
}

/// Makes this process's sessions delegate to a cluster. `send` posts a request to its JobManager.
pub fn delegate_to(
    send: impl Fn(&InspectRequest) -> std::result::Result<Value, CodedError> + Send + Sync + 'static,
) {
    set_delegate(Arc::new(RemoteDelegate { send, comparisons: Mutex::default() }));
}

impl<F: Fn(&InspectRequest) -> std::result::Result<Value, CodedError> + Send + Sync> Delegate
    for RemoteDelegate<F>
{
    fn read_schema(&self, options: &OptionMap, request: SchemaRequest<'_>) -> Result<SchemaResponse> {
        let (operation, database, name) = match request {
            SchemaRequest::Infer => (Inspection::Infer, None, None),
            SchemaRequest::DefaultDatabase => (Inspection::DefaultDatabase, None, None),
            SchemaRequest::Databases => (Inspection::Databases, None, None),
            SchemaRequest::Tables { database } => (Inspection::Tables, Some(database.into()), None),
            SchemaRequest::Table { database, name } => {
                (Inspection::Table, Some(database.into()), Some(name.into()))
            }
        };
        let operation = Some(operation);
        let request =
            InspectRequest { operation, options: options.clone(), database, name, ..Default::default() };

        let response = (self.send)(&request).map_err(|error| ConnectorError::invalid(error.message))?;
        let SchemaListing { names, table } =
            serde_json::from_value(response).map_err(|error| ConnectorError::invalid(error.to_string()))?;
        let table = table.map(|table| from_schema(table).ok_or_else(|| malformed("table"))).transpose()?;
        Ok(SchemaResponse { names, table })
    }

    fn is_same_secret(&self, one: &str, other: &str) -> Result<bool> {
        let mut comparisons = self.comparisons.lock();
        let pair = (one.to_owned(), other.to_owned());
        if let Some(is_same) = comparisons.get(&pair) {
            return Ok(*is_same);
        }

        let request = InspectRequest {
            operation: Some(Inspection::Compare),
            one: Some(one.into()),
            other: Some(other.into()),
            ..Default::default()
        };
        let response = (self.send)(&request).map_err(|error| ConnectorError::invalid(error.message))?;
        let SecretComparison { is_same } =
            serde_json::from_value(response).map_err(|_| malformed("is_same"))?;
        comparisons.insert(pair, is_same);
        Ok(is_same)
    }
}
