//! Iceberg's `GlueCatalog`: a Glue table's parameter `metadata_location` points to the metadata.
//!
//! Invariant: every update is conditional on the Glue table's `VersionId`.

use serde_json::{Value, json};
use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::super::format::metadata::texts;
use super::super::format::schema::{Column, items};
use super::MAX_PAGES;
use super::glue_client::GlueClient;
use super::hive_columns::{hive_comment, hive_type};
use super::metastore::{Metastore, NextMetadata, TablePointer};

const NOT_FOUND: &str = "EntityNotFoundException";
const ALREADY_EXISTS: &str = "AlreadyExistsException";
const CONFLICT: &str = "ConcurrentModificationException";
const ACCESS_DENIED: &str = "AccessDeniedException";

pub(super) struct Glue {
    client: GlueClient,
    skips_archive: bool,
    validates_names: bool,
}

impl Glue {
    pub(super) fn new(options: &OptionMap) -> Result<Self, String> {
        let option_equals = |name: &str, value: &str| {
            options.get(name).is_some_and(|given| given.eq_ignore_ascii_case(value))
        };
        // Reject the role, because ignoring it would resolve the same names to another AWS account's tables.
        if options.contains_key("client.assume-role.arn") {
            return Err(
                "'client.assume-role.arn' is not supported: give the process that role's credentials, or \
                        select the account with 'glue.id'"
                    .to_owned(),
            );
        }
        Ok(Self {
            client: GlueClient::new(options)?,
            skips_archive: !option_equals("glue.skip-archive", "false"),
            validates_names: !option_equals("glue.skip-name-validation", "true"),
        })
    }

    /// The names of the items of a paginated list that `is_wanted` accepts.
    fn list_names(
        &self,
        action: &str,
        mut input: Value,
        list: &str,
        is_wanted: fn(&Value) -> bool,
    ) -> OperatorResult<Vec<String>> {
        let mut names = Vec::new();
        for _ in 0..MAX_PAGES {
            let page = self.client.call(action, input.clone(), NOT_FOUND)?.unwrap_or_default();
            let wanted = items(&page[list]).iter().filter(|item| is_wanted(item));
            names.extend(wanted.filter_map(|item| item["Name"].as_str()).map(str::to_owned));
            match page["NextToken"].as_str() {
                None | Some("") => return Ok(names),
                Some(token) => input["NextToken"] = json!(token),
            }
        }
        Err(OperatorError::fatal(format!("{action} of the Glue catalog returns more than {MAX_PAGES} pages")))
    }

    fn check_name(&self, name: &str) -> OperatorResult<()> {
        if self.validates_names && !name.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '_')) {
            return Err(OperatorError::fatal(format!(
                "`{name}` is not a valid Glue name: use lowercase letters, digits and `_`, or set \
                 'glue.skip-name-validation' = 'true'"
            )));
        }
        Ok(())
    }
}

fn is_iceberg(table: &Value) -> bool {
    table["Parameters"]["table_type"].as_str().is_some_and(|name| name.eq_ignore_ascii_case("iceberg"))
}

/// Converts a column for Glue. A column without a comment retains its comment in `existing`.
fn glue_column(column: &Column, existing: &[Value]) -> Value {
    let mut described = json!({
        "Name": column.name,
        "Type": hive_type(&column.data_type),
        "Parameters": {
            "iceberg.field.id": column.id.to_string(),
            "iceberg.field.optional": (!column.required).to_string(),
            "iceberg.field.current": "true",
        },
    });
    let existing = existing.iter().find(|existing| existing["Name"] == column.name);
    if let Some(comment) = column.doc.as_deref().or_else(|| existing?["Comment"].as_str()) {
        described["Comment"] = json!(hive_comment(comment));
    }
    described
}

impl Metastore for Glue {
    const SHARES_FILES: bool = false;

    fn check_connection(&self) -> OperatorResult<()> {
        self.client.call("GetDatabases", json!({"MaxResults": 1}), ACCESS_DENIED).map(drop)
    }

    fn databases(&self) -> OperatorResult<Vec<String>> {
        self.list_names("GetDatabases", json!({}), "DatabaseList", |_| true)
    }

    fn database(&self, database: &str) -> OperatorResult<Option<OptionMap>> {
        let output = self.client.call("GetDatabase", json!({"Name": database}), NOT_FOUND)?;
        Ok(output.map(|output| texts(&json!({"location": output["Database"]["LocationUri"]}))))
    }

    fn create_database(&self, database: &str, properties: &OptionMap) -> OperatorResult<()> {
        self.check_name(database)?;
        let mut input = json!({"Name": database, "Parameters": {}});
        for (name, value) in properties {
            match name.as_str() {
                "comment" => input["Description"] = json!(value),
                "location" => input["LocationUri"] = json!(value),
                _ => input["Parameters"][name] = json!(value),
            }
        }
        self.client.call("CreateDatabase", json!({"DatabaseInput": input}), ALREADY_EXISTS).map(drop)
    }

    fn drop_database(&self, database: &str) -> OperatorResult<()> {
        // Check for tables first, because Glue would delete them all, including those of other formats.
        let tables =
            self.list_names("GetTables", json!({"DatabaseName": database}), "TableList", |_| true)?;
        if let Some(table) = tables.first() {
            return Err(OperatorError::fatal(format!(
                "the Glue database `{database}` is not empty: it contains `{table}`"
            )));
        }
        self.client.call("DeleteDatabase", json!({"Name": database}), NOT_FOUND).map(drop)
    }

    fn tables(&self, database: &str) -> OperatorResult<Vec<String>> {
        self.list_names("GetTables", json!({"DatabaseName": database}), "TableList", is_iceberg)
    }

    fn database_directory(&self, database: &str) -> String {
        format!("{database}.db")
    }

    fn table_directory(&self, name: &str) -> OperatorResult<String> {
        self.check_name(name)?;
        Ok(name.to_owned())
    }

    fn pointer(&self, database: &str, name: &str) -> OperatorResult<TablePointer> {
        let Some(response) =
            self.client.call("GetTable", json!({"DatabaseName": database, "Name": name}), NOT_FOUND)?
        else {
            return Ok(TablePointer { metadata_file: None, response: Value::Null });
        };
        let table = &response["Table"];
        let file = if is_iceberg(table) { table["Parameters"]["metadata_location"].as_str() } else { None };
        let Some(file) = file else {
            return Err(OperatorError::fatal(format!(
                "the Glue table `{database}.{name}` is not an Iceberg table: read its files with 'connector' = 'filesystem'"
            )));
        };
        Ok(TablePointer { metadata_file: Some(file.to_owned()), response })
    }

    fn swap_pointer(
        &self,
        database: &str,
        name: &str,
        expected: &TablePointer,
        next: &NextMetadata<'_>,
    ) -> OperatorResult<bool> {
        let NextMetadata { file, metadata, .. } = next;
        let existing = &expected.response["Table"];
        let existing_columns = items(&existing["StorageDescriptor"]["Columns"]);
        let columns: Vec<Value> =
            metadata.schema.columns.iter().map(|column| glue_column(column, existing_columns)).collect();

        let mut table = json!({
            "Name": name,
            "TableType": "EXTERNAL_TABLE",
            "Parameters": texts(&existing["Parameters"]),
            "StorageDescriptor": {"Location": metadata.location, "Columns": columns},
        });
        table["Parameters"]["table_type"] = json!("ICEBERG");
        table["Parameters"]["metadata_location"] = json!(file);
        if let Some(description) = metadata.property("comment").or(existing["Description"].as_str()) {
            table["Description"] = json!(description);
        }

        if let Some(owner) = existing["Owner"].as_str() {
            table["Owner"] = json!(owner);
        }

        let Some(previous_file) = &expected.metadata_file else {
            let input = json!({"DatabaseName": database, "TableInput": table});
            return Ok(self.client.call("CreateTable", input, ALREADY_EXISTS)?.is_some());
        };
        let Some(version) = existing["VersionId"].as_str() else {
            return Err(OperatorError::fatal(format!(
                "cannot commit to `{database}.{name}`: the Glue server returned no VersionId, so concurrent commits could be lost"
            )));
        };
        table["Parameters"]["previous_metadata_location"] = json!(previous_file);

        let input = json!({
            "DatabaseName": database, "TableInput": table, "VersionId": version, "SkipArchive": self.skips_archive,
        });
        Ok(self.client.call("UpdateTable", input, CONFLICT)?.is_some())
    }

    fn drop_table(&self, database: &str, name: &str) -> OperatorResult<()> {
        self.client.call("DeleteTable", json!({"DatabaseName": database, "Name": name}), NOT_FOUND).map(drop)
    }
}
