//! Which tables, views and jobs read and write each other. The planner resolves all names.
//!
//! Invariant: no value here contains a secret.

use serde::Serialize;
use streamkeeper_coordination::catalog::ObjectName;

/// A catalog object's direct neighbors in the catalog, and its definition.
#[derive(Debug, Serialize)]
pub struct Lineage {
    /// The catalog objects that its query names.
    pub inputs: Vec<ObjectName>,
    /// The files and the tables of other catalogs that its query names.
    pub external_inputs: Vec<String>,
    /// Why its query is invalid, in which case the inputs may be incomplete.
    pub input_error: Option<String>,
    /// The views and materialized tables whose queries name it.
    pub readers: Vec<ObjectName>,
    /// Its statement, without secrets.
    pub definition: String,
}

/// The rows that a job writes to one table, and where they come from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Flow {
    /// The views that the INSERT reads, and all tables that it reads directly or through them.
    pub inputs: Vec<FlowRelation>,
    /// The table that receives the rows.
    pub output: FlowRelation,
    /// Whether the rows are the job's bad rows. Such a flow lists no inputs.
    pub is_dead_letters: bool,
}

/// A table or view of a [`Flow`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FlowRelation {
    /// The database, if this was an object of the cluster's catalog when the job was submitted.
    pub database: Option<String>,
    /// The name in that database. Otherwise the name that the user knows, such as that of a mirrored table.
    pub name: String,
    /// The full name in the job's statements, under which a CDC source reports the table's status.
    pub sql_name: String,
    /// The table's connector; `None` for a view.
    pub connector: Option<String>,
}
