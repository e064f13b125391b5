//! SQL inside a cluster's processes. The `cluster` crate knows no SQL; this module implements its traits.
//!
//! - [`SqlPlanner`]: plans a job's graph from its spec, identically everywhere; [`job_spec`]: builds specs
//! - `services`: what a JobManager needs apart from a plan; `table_inputs`: the inputs of a planned job
//! - `job_files`: the jars and Python modules that a job carries
//! - [`catalog`]: loads the cluster's catalog into a session, and computes the session's changes
//! - `catalog_validation`: checks the definitions that a catalog change affects
//! - [`delegation`]: the planning steps that need the values of secrets
//! - `pipelines`: the jobs that mirror a database; `lineage`: the tables that objects and jobs read and write
//! - [`runner`]: the order in which every interface runs a script's statements
//! - `scripts`: plans scripts for the web UI; `server_script`: runs them; `redaction`: hides their secrets
//! - `session`, `gateway_rows`: SQL Gateway sessions and their results
//! - [`postgres`]: serves the PostgreSQL protocol from a JobManager; `statement_summary`: audit log entries
//! - `staged_catalog`: the catalog changes that a PostgreSQL transaction defers to its commit
//! - [`scan`], [`statements`], [`completion`]: tokens, statements and completions of partially typed SQL,
//!   for the gateway and the shell

pub mod catalog;
mod catalog_validation;
pub mod completion;
pub mod delegation;
mod external_resources;
mod gateway_rows;
pub mod job_files;
pub mod job_spec;
mod lineage;
pub mod pipelines;
mod planner;
pub mod postgres;
mod redaction;
pub mod runner;
pub mod scan;
mod scripts;
mod server_script;
mod services;
mod session;
mod shared_readers;
mod staged_catalog;
mod staged_rows;
mod statement_summary;
pub mod statements;
mod table_inputs;
mod zookeeper_tables;

use serde_json::Value;
use streamkeeper_dataflow::base::error::ConfigError;
use streamkeeper_dataflow::config::Config;

pub use self::planner::SqlPlanner;

/// Runs the checks of `streamkeeper doctor` on the configured cluster, and returns the findings as JSON for
/// the web UI. The command-line program supplies this function, because the checks act as a client of the
/// cluster.
pub type Doctor = fn(Config) -> Result<Value, ConfigError>;
