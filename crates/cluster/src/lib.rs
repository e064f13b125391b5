//! Streamkeeper on many processes.
//!
//! A [`JobManager`] stands for election, and while it leads it has a master for each job; a [`TaskManager`] runs tasks for whoever
//! leads. They find each other in ZooKeeper, through `coordination`, and talk by `rpc`; batches go from TaskManager to TaskManager by
//! [`network`]. No death of one process stops the others: a new leader adopts what runs, and tasks of a dead TaskManager go on elsewhere
//! from the latest checkpoint. What a spec means is told by a [`Planner`].
//!
//! - [`jobmanager`], [`taskmanager`]: the two kinds of processes; any number of either may be in one
//! - [`alerts`]: what is wrong, told to people
//! - [`config`]: configuration keys of the cluster
//! - [`gc`]: what killed leaders have left of checkpoints; `lineage_owner`: which job a checkpoint directory belongs to
//! - [`journal`]: what has happened, and why; [`logs`]: the files that a process writes to be read later
//! - [`access`]: who may use the REST API, and what he did
//! - [`documents`]: changes of configuration documents
//! - [`console`]: what clients without a command line ask for; `trends`: the last hours in numbers
//! - `placement`: who runs which slot; `aside`: planning that cannot take its process along; `sealed`: passwords in SQL
//! - `rpc`: orders, reports, heartbeats; `key`: by what processes know one another; `misfit`: what is said where settings of TLS differ
//! - `peer`: HTTP requests between JobManagers
//! - [`tables`]: where the rows of materialized tables are, and how they are asked for
//! - [`network`]: the exchange of batches, watermarks and barriers

pub mod access;
pub mod alerts;
mod aside;
pub mod config;
pub mod console;
pub mod documents;
mod error;
pub mod gc;
mod job_id;
pub mod jobmanager;
pub mod journal;
mod key;
mod lineage_owner;
mod lock;
pub mod logs;
mod misfit;
pub mod network;
mod peer;
mod placement;
mod planner;
mod process;
pub mod rest;
mod rpc;
mod sealed;
pub mod tables;
pub mod taskmanager;
mod time;
mod trends;

pub use error::{Error, Result};
pub use job_id::JobId;
pub use jobmanager::{
    JobManager, JobManagerHandle, JobManagerOptions, TableStatus, UpgradeState, Upgraded, Wanted,
};
pub use planner::{PlanError, Planned, Planner, QUERY};
pub use rest::{RestListener, RestOptions, RestServer};
pub use rpc::{Heartbeat, TaskProgress};
pub use sealed::{has_plain_passwords, is_sealed, open_catalog, opened, shown_script};
pub use taskmanager::{TaskManager, TaskManagerOptions};
