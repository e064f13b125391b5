//! The bodies of the routes for the catalog, its tables, and the files of jobs.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use streamkeeper_coordination::catalog::{CatalogObject, Change, DatabaseContent};

use crate::jobmanager::TableReport;

#[derive(Serialize, Deserialize)]
pub struct CatalogListing {
    pub databases: Vec<DatabaseEntry>,
    pub objects: Vec<ObjectEntry>,
    /// Why znodes of the catalog are ignored, by their names.
    pub problems: BTreeMap<String, String>,
}

#[derive(Serialize, Deserialize)]
pub struct DatabaseEntry {
    pub database: String,
    pub content: DatabaseContent,
    pub version: i32,
}

#[derive(Serialize, Deserialize)]
pub struct ObjectEntry {
    pub database: String,
    pub object: String,
    pub content: CatalogObject,
    pub version: i32,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CatalogChanges {
    pub changes: Vec<Change>,
    #[serde(default)]
    pub dry_run: bool,
}

#[derive(Serialize, Deserialize)]
pub struct CatalogNotices {
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notices: Vec<String>,
}

/// The status of the materialized and plain tables.
#[derive(Serialize, Deserialize)]
pub struct TableList {
    pub tables: Vec<TableReport>,
}

#[derive(Serialize, Deserialize)]
pub struct FileLimits {
    /// The limit for the files of one job; 0 if the cluster accepts none.
    pub max_bytes: u64,
}

/// One chunk of a job's file.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UploadRequest {
    pub digest: String,
    /// The chunk in Base64.
    pub data: String,
}
