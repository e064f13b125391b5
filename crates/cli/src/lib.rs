//! The `streamkeeper` command line. The binary calls [`main`]. This crate is internal: its API is not stable.
//!
//! - `app`: arguments and dispatch; `help`: command groups in `--help`; `commands`: the subcommands
//! - `shell`: the interactive SQL shell; `doctor`: cluster diagnostics; `flink`: scripts on a Flink cluster
//! - `script`: reads SQL scripts; `local_job`: starts their jobs in this process
//! - `pipeline`: reads pipeline files; `mirror_control`: connects `verify` to a local mirror
//! - `project`: loads a project's directory for `apply` and `test`
//! - `local_secrets`: finds the generated secrets of this machine's clusters
//! - [`output`]: tables, charts and progress
//! - [`configuration`], [`rest_client`], [`zookeeper_probe`]: shared with the benchmarks

mod allocator;
mod app;
mod commands;
pub mod configuration;
mod doctor;
mod failure;
mod flink;
mod help;
mod krb5_conf;
mod local_job;
mod local_secrets;
#[cfg(all(test, target_os = "linux"))]
mod memcmp;
mod mirror_control;
pub mod output;
mod pipeline;
mod program_arguments;
mod project;
pub mod rest_client;
mod script;
mod shell;
mod usage_hints;
mod version;
pub mod zookeeper_probe;

/// The allocator of all but the largest blocks. [`main`] tunes it.
pub use mimalloc::MiMalloc as Allocator;

pub use self::allocator::RemappingAllocator;
pub use self::app::{ExtraCommands, command_line, main};
pub use self::failure::Failure;
pub use self::help::COMMAND_GROUPS;
