//! The subcommands, one module each. `cluster` holds those that start a cluster's processes or talk to them.

pub(crate) mod cluster;
pub(crate) mod completion;
pub(crate) mod config;
mod config_keys;
mod document_file;
pub(crate) mod example;
pub(crate) mod explain_analyze;
pub(crate) mod keeper;
pub(crate) mod manual;
pub(crate) mod mirror;
pub(crate) mod parameters;
mod recovery_args;
pub(crate) mod session_file;
pub(crate) mod sql;
pub(crate) mod sql_args;
pub(crate) mod test;
pub(crate) mod user;
pub(crate) mod zk;
