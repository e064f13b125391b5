//! The [`SqlServices`] trait: what a JobManager needs of the SQL engine apart from a job's plan. It is implemented
//! outside this crate.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;
use streamkeeper_coordination::catalog::{Catalog, ObjectName};
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_diagnostics::CodedError;
use streamkeeper_diagnostics::sql_options::OptionList;
use streamkeeper_queryable::TableName;
use streamkeeper_queryable::writes::TableHost;

use crate::console::SqlConsole;
use crate::job_files::content::PackedFile;
use crate::pipeline::PipelineController;
use crate::planner::{PlanError, ReplicationSlot};
use crate::rest::bodies::inspection::InspectRequest;
use crate::tables::plain::{InheritedRows, NewRows, WriteSummary};
use crate::tables::subscriptions::{Connection, CopyDefinition};

/// A materialized table's job, and the statement of its catalog object.
#[derive(Debug, Clone)]
pub struct TableDraft {
    /// The job's spec.
    pub spec: JobSpec,
    /// The `CREATE MATERIALIZED TABLE` statement.
    pub definition: String,
}

/// Reads and edits SQL definitions, and executes the statements that need no job.
pub trait SqlServices: Send + Sync {
    /// Whether the value of the option `name` must be encrypted, in a list of these `options`.
    fn is_secret_option(&self, options: &OptionList, name: &str) -> bool;

    /// The size limit of the files that one job carries; 0: jobs carry none.
    fn max_file_bytes(&self) -> u64;

    /// Reads those files of a job that exist on this host.
    ///
    /// # Errors
    /// When the files are unreadable or too large.
    fn local_files(&self, spec: &JobSpec) -> Result<Vec<PackedFile>, PlanError>;

    /// Validates tables and views, and returns the error of each one that must not be used. A view over
    /// missing tables is invalid only if `complete` is set.
    fn check_catalog(&self, catalog: &Catalog, complete: bool) -> BTreeMap<ObjectName, String>;

    /// The materialized tables that a spec declares as inputs. It needs no plan, because a job is ordered after
    /// its inputs before it is adapted to them.
    ///
    /// # Errors
    /// When a statement cannot be parsed.
    fn input_tables(&self, spec: &JobSpec) -> Result<Vec<TableName>, PlanError>;

    /// Adapts a materialized table to these definitions of the materialized tables that it reads. If they differ
    /// from its job's, its columns and key are derived again.
    ///
    /// # Errors
    /// When its query does not fit them.
    fn adapt_to_inputs(&self, draft: TableDraft, inputs: &[String]) -> Result<TableDraft, PlanError>;

    /// Whether two statements that define a materialized table are equal except for their queries.
    fn differ_only_in_query(&self, old: &str, new: &str) -> bool;

    /// The statement that declares the source of a copy in the spec of a shared reader.
    fn declare_copy(&self, name: &str, copy: &CopyDefinition, connection: &Connection) -> String;

    /// Drops a slot, if it exists, in the database of the `source` slot, and with its credentials.
    ///
    /// # Errors
    /// When the slot remains.
    fn drop_slot(&self, name: &str, source: &ReplicationSlot) -> Result<(), PlanError>;

    /// The options of the `zookeeper` tables in a catalog, and of those that these jobs read or write.
    fn zookeeper_tables(&self, catalog: &Catalog, specs: &[JobSpec]) -> Vec<BTreeMap<String, String>>;

    /// The session with which a `zookeeper` table with these options connects.
    ///
    /// # Errors
    /// When an option is invalid.
    fn zookeeper_session(
        &self,
        options: &BTreeMap<String, String>,
    ) -> Result<streamkeeper_zookeeper::Options, PlanError>;

    /// Plans and runs a write to a plain table, or a FLUSH.
    ///
    /// # Errors
    /// When the statement is invalid, or fails.
    fn write(&self, spec: &JobSpec, host: &dyn TableHost) -> Result<WriteSummary, CodedError>;

    /// Copies the rows of altered plain tables. Their predecessors stay locked until the result is dropped.
    ///
    /// # Errors
    /// When a table is unavailable, or a row does not fit its new definition.
    fn copy_rows(
        &self,
        tables: Vec<(TableName, InheritedRows)>,
        host: &dyn TableHost,
    ) -> Result<Box<dyn NewRows>, CodedError>;

    /// Executes a client's planning step that needs the values of secrets, such as reading a table's columns.
    ///
    /// # Errors
    /// When the request is invalid, or the external system fails.
    fn inspect(&self, request: &InspectRequest) -> Result<Value, PlanError>;

    /// Creates the controller of a pipeline job.
    fn pipeline_controller(&self) -> Box<dyn PipelineController>;

    /// Creates the server-side SQL console.
    fn console(&self) -> Arc<dyn SqlConsole>;
}
