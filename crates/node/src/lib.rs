//! Turns a process into a JobManager, a TaskManager or a standalone cluster.
//!
//! Programs use this crate through the `streamkeeper` facade, which re-exports the supported API.
//!
//! - [`application`]: application mode, in which a compiled program is the cluster's process
//! - [`signals`], [`interrupt`]: termination signals, and cancelling local jobs on them
//!
//! With the `cluster` feature:
//!
//! - `roles`: starts and stops the processes; `logging`: their logs
//! - `embedded`: a cluster within one process, without ports
//! - `hosts`, `host_keeper`: a cluster of several hosts, each with a member of the ZooKeeper ensemble
//! - `live_config`: feeds configuration documents from ZooKeeper to a job
//! - `credentials`: requires or generates the credentials of ports beyond loopback
//! - `znode_acls`, `secret_key`, `exposure_warnings`: protect znodes and secrets, and warn about open ports
//!
//! With the `sql-cluster` feature, `sql` adds the SQL planner, SQL Gateway sessions and the PostgreSQL port.

#[cfg(feature = "sql-cluster")]
pub mod address_space;
pub mod application;
#[cfg(feature = "cluster")]
mod config_subscriber;
#[cfg(feature = "cluster")]
pub mod credentials;
#[cfg(feature = "cluster")]
pub mod embedded;
#[cfg(feature = "cluster")]
mod exposure_warnings;
#[cfg(feature = "cluster")]
mod flink_neighbor;
#[cfg(feature = "cluster")]
mod host_keeper;
#[cfg(feature = "cluster")]
pub mod hosts;
pub mod interrupt;
#[cfg(feature = "cluster")]
pub mod live_config;
#[cfg(feature = "cluster")]
pub mod logging;
#[cfg(feature = "cluster")]
pub mod roles;
#[cfg(feature = "cluster")]
mod secret_key;
pub mod signals;
#[cfg(feature = "sql-cluster")]
pub mod sql;
#[cfg(feature = "sql-cluster")]
pub mod timestamp;
#[cfg(feature = "cluster")]
mod znode_acls;
