//! Streamkeeper's distributed runtime: JobManagers and TaskManagers.
//!
//! A [`JobManager`] takes part in leader election and, while it leads, runs a job master per job. A
//! [`TaskManager`] runs tasks for the current leader. They discover each other in ZooKeeper through
//! `coordination`, and communicate over `rpc`; TaskManagers exchange batches directly. No single
//! process failure stops the others: a new leader adopts the running tasks, and the tasks of a dead
//! TaskManager restart elsewhere from the latest checkpoint. A [`Planner`] turns a job's spec into its graph.
//!
//! - [`jobmanager`], [`taskmanager`]: the two roles; one process may host any number of each
//! - [`alerts`]: alert rules and notifications
//! - [`config`]: the cluster's configuration keys
//! - [`gc`]: garbage collection of orphaned checkpoints; `chain_owner`: which job owns a checkpoint
//!   directory
//! - `checkpoint_directories`: which disk each checkpoint directory must be on; `checkpoint_location`: a job's
//!   place in one
//! - `job_files`: the jars and Python modules that jobs carry; `spec_details`: single settings of a spec
//! - [`documents`]: updates of configuration documents
//! - [`console`]: server-side SQL planning; [`lineage`]: what reads and writes a table; `trends`: recent metric history
//! - `process_planner`: a process's planner, with its `known_plans` and `isolated_planning`
//! - `sql_services`: the SQL engine apart from planning; `sealed`: encryption of passwords in SQL
//! - `rpc`: commands, reports and heartbeats; `cluster_key`: mutual authentication of processes
//! - `leader_report`, `storage_probe`: whether TaskManagers reach the leader, and share its storage
//! - [`projects`]: the messages of `streamkeeper apply`; `spec_equality`: recognizes its unchanged objects
//! - `peer`: HTTP requests between JobManagers
//! - [`tables`]: locating and reading materialized tables
//!
//! These parts are in crates of their own:
//!
//! - [`streamkeeper_cluster_network`]: the exchange of batches, watermarks and barriers
//! - [`streamkeeper_cluster_scheduler`]: slot placement, the adaptive scheduler and the autoscaler
//! - [`streamkeeper_cluster_access`]: authentication, authorization and the audit log of the REST API
//! - [`streamkeeper_cluster_common`]: errors, the event journal and a process's log files

pub mod alerts;
mod chain_owner;
mod checkpoint_directories;
mod checkpoint_location;
mod cluster_key;
pub mod config;
pub mod console;
pub mod documents;
pub mod gc;
mod isolated_planning;
pub mod job_files;
pub mod jobmanager;
mod known_plans;
mod leader_report;
mod lease;
pub mod lineage;
pub mod peer;
mod pending_output;
pub mod pipeline;
mod plan_version;
mod planner;
mod ports;
mod process_planner;
pub mod projects;
pub mod rest;
mod rpc;
mod sealed;
mod spec_details;
mod spec_equality;
mod sql_services;
mod storage_probe;
pub mod tables;
pub mod taskmanager;
mod trends;

pub use jobmanager::{
    JobManager, JobManagerHandle, JobManagerOptions, TableReport, TableStatus, UpgradeRequest, UpgradeState,
    UpgradeStatus,
};
pub use jobmanager::{Submitted, name_conflict_reason};
pub use plan_version::plan_record;
pub(crate) use planner::PLAN_VERSION;
pub use planner::{ExternalResource, ReplicationSlot, SHADOW_SUFFIX};
pub use planner::{JobInputs, JobPlan, PlanError, Planner};
pub use rest::{RestListener, RestOptions, RestServer};
pub use rpc::Heartbeat;
pub use rpc::reencode_frame;
pub use rpc::version::{PROTOCOL, describe_release};
pub use sealed::{
    has_plain_passwords, is_sealed, open_definition, open_options, opened, opened_secret, seal_options,
    seal_statement, shown_script, with_supplied_secrets,
};
pub use sql_services::{SqlServices, TableDraft};
pub use taskmanager::{TaskManager, TaskManagerOptions};
