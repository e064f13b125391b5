//! The bodies of `/v1/streamkeeper/catalog/inspect`, where a JobManager uses the cluster's secrets for a client.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Each operation reads only some of the fields.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct InspectRequest {
    pub operation: Option<Inspection>,
    /// The options of a table for [`Inspection::Infer`], and otherwise of a catalog.
    pub options: BTreeMap<String, String>,
    pub database: Option<String>,
    pub name: Option<String>,
    /// The secrets to compare.
    pub one: Option<String>,
    pub other: Option<String>,
    /// A pipeline, and the base directory of its relative paths.
    pub definition: Value,
    pub directory: String,
    pub rereads_all: bool,
    /// Whether the pipeline claims targets that another job has written.
    pub takes_over: bool,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Inspection {
    Infer,
    DefaultDatabase,
    Databases,
    Tables,
    Table,
    Compare,
    PrintPipeline,
    CheckPipeline,
    StartPipeline,
}

#[derive(Serialize, Deserialize)]
pub struct SchemaListing {
    pub names: Vec<String>,
    pub table: Option<TableSchema>,
}

#[derive(Serialize, Deserialize)]
pub struct TableSchema {
    pub columns: Vec<ColumnSchema>,
    pub primary_key: Vec<String>,
    pub partition_keys: Vec<String>,
    pub comment: Option<String>,
    pub options: BTreeMap<String, String>,
}

#[derive(Serialize, Deserialize)]
pub struct ColumnSchema {
    pub name: String,
    /// The type in SQL.
    pub r#type: String,
    pub comment: Option<String>,
}

#[derive(Serialize, Deserialize)]
pub struct SecretComparison {
    pub is_same: bool,
}

/// The result of an operation on a pipeline, with the types of the crate `mirror`.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PipelineInspection<DryRun, Revision> {
    Script(String),
    Report(DryRun),
    Revision(Revision),
}
