//! A job's role, and what else its spec records besides statements and settings.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::details_json::KeyOrder;

/// What a job does in its cluster.
#[derive(Debug, Clone, Default, PartialEq)]
pub enum JobRole {
    /// A user's INSERT statements or compiled program.
    #[default]
    Ordinary,
    /// A SELECT whose rows a client fetches.
    Query {
        /// The authenticated submitter, who alone may fetch the rows.
        owner: Option<String>,
    },
    /// A write to a plain table, or a FLUSH. It runs once, and is never stored as a job.
    Write {
        /// The table of a `CREATE TABLE … AS`, which is dropped if the write fails.
        creates: Option<TablePath>,
    },
    /// Refreshes a materialized table.
    MaterializedTable {
        /// The table.
        table: TablePath,
        /// Whether the job only serves the table's rows, and reads no input.
        is_suspended: bool,
    },
    /// Holds the rows of a plain table.
    PlainTable(TablePath),
    /// Reads one database, and serves copies of its tables to materialized tables.
    SharedReader {
        /// The number of each copy, by the name under which the spec declares its source.
        copies: BTreeMap<String, usize>,
    },
    /// Mirrors a database with generated statements. Only the pipeline's controller interprets the fields.
    Pipeline {
        /// The user's definition. The secrets in it are encrypted.
        definition: Value,
        /// The state from which the statements were generated.
        state: Option<Value>,
    },
}

impl JobRole {
    /// Whether a client fetches the job's rows.
    pub fn is_query(&self) -> bool {
        matches!(self, Self::Query { .. })
    }

    /// Whether the spec describes a write instead of a job.
    pub fn is_write(&self) -> bool {
        matches!(self, Self::Write { .. })
    }

    /// Whether the job holds the rows of a materialized or plain table.
    pub fn is_table(&self) -> bool {
        matches!(self, Self::MaterializedTable { .. } | Self::PlainTable(_))
    }

    /// Whether the job is a shared reader, or the shadow job of one.
    pub fn is_shared_reader(&self) -> bool {
        matches!(self, Self::SharedReader { .. })
    }

    /// Whether the job is a pipeline, or the shadow job of one.
    pub fn is_pipeline(&self) -> bool {
        matches!(self, Self::Pipeline { .. })
    }
}

/// The name of a table in the cluster's catalog.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TablePath {
    /// The database name.
    pub database: String,
    /// The unqualified table name.
    pub name: String,
}

/// How a job uses a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FileKind {
    /// A jar with Java UDFs.
    Jar,
    /// An archive on Python's module path, such as a wheel.
    PythonArchive,
    /// Files from one directory on Python's module path.
    PythonModules,
}

/// A file or directory that a job carries.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct JobFile {
    /// How the job uses the file.
    pub kind: FileKind,
    /// The file's absolute path on the submitter's host.
    pub path: PathBuf,
    /// The digests of the file's chunks, in order.
    pub chunks: Vec<String>,
}

/// The details of a [`JobSpec`](super::JobSpec).
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(try_from = "Value")]
pub struct JobDetails {
    /// What the job does.
    pub role: JobRole,
    /// The base directory for relative paths.
    pub directory: Option<PathBuf>,
    /// The script's directory, which is searched for Python modules.
    pub script_directory: Option<PathBuf>,
    /// The files that the job carries; `None` if the submitter did not collect files.
    pub files: Option<Vec<JobFile>>,
    /// The directory that holds the chunks of the files. The JobManager that accepts the job sets it.
    pub file_store: Option<PathBuf>,
    /// Selects the planner's rules. It is fixed at submission, so that later releases build the same graph.
    pub plan_version: Option<u32>,
    /// The planner's decisions, which every process must repeat.
    pub plan_decisions: BTreeMap<String, String>,
    /// An id that changes whenever a table or shared reader is computed from scratch.
    pub generation: Option<String>,
    /// The id under which the job subscribes to shared readers. The default is the generation.
    pub subscriber: Option<String>,
    /// The subscriber id that must not reuse existing copies.
    pub rereading_subscriber: Option<String>,
    /// The ids of the replacement jobs that a table's job reads, until they have taken over their tables.
    pub input_jobs: Vec<String>,
    /// The id of the JobManager that fetches a query's rows, for a script or a SQL Gateway session.
    pub fetched_by: Option<String>,
    /// The id of the ended job that an upgrade has resumed as this one.
    pub resumes: Option<String>,
    /// The id of the ended job that a rerun has repeated as this one.
    pub reruns: Option<String>,
    /// The id of the job whose result this shadow job, or this refresh of a table, computes again.
    pub predecessor: Option<String>,
    /// The directory, chain and id of the last checkpoint of the shadow job that this version
    /// takes over.
    pub shadow_checkpoint: Option<(PathBuf, String, u64)>,
    /// The positions at which the sources of a resumed job first started, in Base64 by source.
    pub start_positions: Map<String, Value>,
    /// What the decision to start this version has found about each sink, by name.
    pub known_sinks: Map<String, Value>,
    /// The entries that this build does not interpret. They are written back unchanged.
    pub unknown: Map<String, Value>,
    /// The order in which the entries were stored.
    pub key_order: KeyOrder,
}

impl JobDetails {
    /// The details of a job with this role.
    pub fn with_role(role: JobRole) -> Self {
        Self { role, ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}
