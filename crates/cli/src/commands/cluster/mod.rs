//! The cluster commands: those that run cluster processes, and those that are clients of a cluster.
//!
//! - `roles`: `standalone`, `jobmanager`, `taskmanager`
//! - `catalog`: the cluster's tables and views in a session
//! - `discovery`: cluster discovery; `client`: the REST client; `job_ids`: job id prefixes
//! - `run`, which uses `run_script` and `submit`, with `job_output` for its jobs' output; `jobs`: `list`, `info`, `cancel`
//! - `job_files`: uploads a job's jars and Python modules
//! - `program`: `run` with a Flink Table API program; `pipeline`: `run` and `upgrade` with a pipeline file
//! - `remote`: the SQL shell's cluster connection; `query`: runs a SELECT on the cluster and fetches its rows
//! - `events`: the event journal; `logs`: process logs; `time_argument`: parses `--since`
//! - `documents`: configuration documents
//! - `alerts`: alerts, rules and receivers
//! - `backup`: `backup`, `restore`; `gc`: orphaned checkpoints; `drain`: `drain`, `undrain`
//! - `storage`: accepts a new checkpoint disk
//! - `savepoint`: `savepoint`, `stop`, `checkpoint`; `rescale`; `upgrade`; `inspect`: a savepoint's contents;
//!   `state_rows`: the rows of its state
//! - `apply`: deploys a project
//! - `verify`: compares a mirror with its source

mod alerts;
mod analyze;
mod apply;
mod backfill;
mod backup;
mod catalog;
mod client;
mod discovery;
mod documents;
mod drain;
mod events;
mod gc;
mod inspect;
mod inspect_flink;
mod job_files;
pub(crate) mod job_ids;
mod job_output;
mod jobs;
mod logs;
mod pipeline;
mod program;
mod query;
mod remote;
mod requests;
mod rerun;
mod rescale;
mod roles;
mod run;
mod run_script;
mod savepoint;
mod script_args;
mod settings;
mod state_rows;
mod storage;
mod submit;
mod tables;
mod time_argument;
mod upgrade;
mod verify;
mod waiting;
mod write;

use clap::Args;

pub(crate) use self::alerts::{AlertsArgs, alerts};
pub(crate) use self::apply::{ApplyArgs, apply};
pub(crate) use self::backup::{BackupArgs, RestoreArgs, backup, restore};
pub(crate) use self::discovery::{
    DEFAULT_REST_ADDRESS, rest_address, with_cluster_zookeeper, zookeeper_with_credentials_source,
};
pub(crate) use self::documents::{DocumentListEntry, DocumentStore};
pub(crate) use self::drain::{DrainArgs, UndrainArgs, drain, undrain};
pub(crate) use self::events::{EventsArgs, events};
pub(crate) use self::gc::{GcArgs, gc};
pub(crate) use self::jobs::{CancelArgs, JobArgs, ListArgs, cancel, info, list};
pub(crate) use self::logs::{LogsArgs, logs};
pub(crate) use self::pipeline::{
    check_pipeline, pipeline_spec, print_pipeline, read_pipeline, submit_pipeline,
};
pub(crate) use self::query::QueryEnd;
pub(crate) use self::remote::RemoteCluster;
pub(crate) use self::rerun::{RerunArgs, rerun};
pub(crate) use self::rescale::{RescaleArgs, rescale};
pub(crate) use self::roles::{RoleArgs, StandaloneArgs, job_manager, standalone, task_manager};
pub(crate) use self::savepoint::{CheckpointArgs, SavepointArgs, StopArgs, checkpoint, savepoint, stop};
pub(crate) use self::storage::{AcceptStorageArgs, accept_storage};
pub(crate) use self::submit::describe_submission;
pub(crate) use self::upgrade::{UpgradeArgs, upgrade};
pub(crate) use self::verify::{VerifyArgs, verify};
use crate::Failure;
use crate::output::print;
use streamkeeper_dataflow::config::Config;

pub(crate) use self::run::{RunArgs, run};

/// How a client finds the cluster.
#[derive(Args, Debug)]
pub(crate) struct ClusterTarget {
    /// The JobManager's REST address [default: the leader registered in `high-availability.zookeeper.quorum`,
    /// else `rest.address` and `rest.port`, else localhost:8081].
    #[arg(short = 'm', long = "jobmanager", value_name = "HOST:PORT")]
    pub(crate) jobmanager: Option<String>,
    /// Set a configuration key. May be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    pub(crate) set: Vec<String>,
    /// Print the output as JSON.
    #[arg(long)]
    pub(crate) json: bool,
}

impl ClusterTarget {
    /// Prints `json` as a line with `--json`, and otherwise `text`.
    fn report(&self, json: &dyn std::fmt::Display, text: &str) -> Result<(), Failure> {
        if self.json { print(&format!("{json}\n")) } else { print(text) }
    }
}

/// Loads the configuration file, then applies `--set`. Cluster process keys are accepted.
pub(crate) fn configuration(set: &[String]) -> Result<Config, Failure> {
    crate::configuration::load_configuration_into(
        streamkeeper_sql::config::new().and_keys(streamkeeper_cluster::config::KEYS),
        set,
    )
}
