//! `streamkeeper standalone`, `jobmanager` and `taskmanager`: the commands that run cluster processes.

use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use streamkeeper_cluster::Planner;
use streamkeeper_cluster::config::HOSTS_SECRET;
use streamkeeper_dataflow::config::Config;
use streamkeeper_dataflow::snapshot::plan::LATEST_VERSION;
use streamkeeper_diagnostics::warn;
use streamkeeper_node::hosts::Hosts;
use streamkeeper_node::roles::{ClusterProcess, Error, on_signal, say};
use streamkeeper_node::sql::{SqlPlanner, postgres};
use streamkeeper_sql::config::{PLAN_VERSION, explicit_plan_version};

use super::configuration;
use crate::doctor::collect_findings_as_json;
use crate::{Failure, local_secrets};

/// The arguments of `streamkeeper jobmanager` and `taskmanager`.
#[derive(Args, Debug)]
#[command(after_help = "\
Configuration keys are the same as in Flink. Common keys:
  high-availability.zookeeper.quorum      ZooKeeper servers, as host:port,host:port
  high-availability.cluster-id            separates clusters that share ZooKeeper (/default)
  execution.checkpointing.dir             checkpoint directory, shared by all processes
  jobmanager.rpc.address, .rpc.port       the JobManager's RPC address (localhost, 6123)
  rest.port                               the REST API's port (8081); 0 picks a free port
  sql.postgres.port                       the PostgreSQL protocol's port (disabled)
  taskmanager.host, .data.port            the TaskManager's address (localhost, a free port)
  taskmanager.numberOfTaskSlots           task slots per TaskManager (the number of cores)
Keys are read from streamkeeper.yaml (in the current directory, or at $STREAMKEEPER_CONF), then from \
--set.

Logs go to standard error; STREAMKEEPER_LOG sets the level (info). SIGTERM and SIGINT shut the process \
down. After SIGTERM, a TaskManager first waits for its jobs to move (taskmanager.drain.timeout).")]
pub(crate) struct RoleArgs {
    /// Set a configuration key. May be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    set: Vec<String>,
}

/// The arguments of `streamkeeper standalone`.
#[derive(Args, Debug)]
#[command(after_help = "\
Runs a ZooKeeper server, a JobManager, a TaskManager and the REST API in one process. All data is stored \
in one directory, and jobs resume after a restart. If high-availability.zookeeper.quorum is set, that \
ensemble replaces the embedded server.

For high availability, run the same command on three hosts with a shared checkpoint directory:
  streamkeeper standalone --hosts a,b,c --set execution.checkpointing.dir=/mnt/checkpoints

To add a TaskManager:
  streamkeeper taskmanager --set high-availability.zookeeper.quorum=localhost:2181")]
pub(crate) struct StandaloneArgs {
    /// The directory for all persistent data.
    #[arg(long, value_name = "DIR", default_value = "streamkeeper-data")]
    data_dir: PathBuf,
    /// The port of the embedded ZooKeeper server; 0 picks a free port.
    #[arg(long, value_name = "PORT", default_value_t = 2181)]
    zookeeper_port: u16,
    /// The hosts of a highly available cluster, by the names that they use to reach each other. Run the same
    /// command on each.
    #[arg(long, value_name = "HOST,HOST,HOST", value_delimiter = ',')]
    hosts: Vec<String>,
    /// This host's name in --hosts, if it cannot be detected from its addresses.
    #[arg(long, value_name = "HOST", requires = "hosts")]
    host: Option<String>,
    #[command(flatten)]
    role: RoleArgs,
}

/// Runs a JobManager until a termination signal arrives.
pub(crate) fn job_manager(args: &RoleArgs) -> Result<(), Failure> {
    let config = configuration(&args.set)?;
    check_plan_version(&config)?;
    run_until_signal(|| ClusterProcess::job_manager(&config, &planner))
}

/// Runs a TaskManager until a termination signal arrives.
pub(crate) fn task_manager(args: &RoleArgs) -> Result<(), Failure> {
    let config = configuration(&args.set)?;
    run_until_signal(|| ClusterProcess::task_manager(&config, &planner))
}

/// Runs a whole cluster in this process until a termination signal arrives.
pub(crate) fn standalone(args: &StandaloneArgs) -> Result<(), Failure> {
    let config = configuration(&args.role.set)?;
    check_plan_version(&config)?;
    let has_configured_secret = config.get(HOSTS_SECRET).is_some();
    run_until_signal(|| {
        let process = if args.hosts.is_empty() {
            ClusterProcess::standalone(config, &args.data_dir, args.zookeeper_port, &planner)?
        } else {
            let hosts = Hosts::new(&args.hosts, args.host.as_deref())?;
            ClusterProcess::on_hosts(config, &args.data_dir, args.zookeeper_port, &hosts, &planner)?
        };
        if !has_configured_secret
            && let Some(location) = process.config().get(HOSTS_SECRET)
            && let Some(rest_url) = process.rest_url()
            && let Err(error) = local_secrets::record(location, &rest_url, &args.hosts)
        {
            warn!(
                NoEffect,
                "commands will not find the secret ({error}): pass them --set {HOSTS_SECRET}={location}"
            );
        }
        Ok(process)
    })
}

/// A JobManager's settings are the defaults of all jobs, so with an old plan version it could start none.
fn check_plan_version(config: &Config) -> Result<(), Failure> {
    match explicit_plan_version(config) {
        Some(version) if version < LATEST_VERSION => Err(Failure::usage(format!(
            "cannot start with '{PLAN_VERSION}' = '{version}', because new jobs always get plan version \
             {LATEST_VERSION}. Remove the key from the cluster's configuration; existing jobs keep their versions"
        ))),
        _ => Ok(()),
    }
}

pub(super) fn planner(config: &Config, is_job_manager: bool) -> Arc<dyn Planner> {
    Arc::new(if is_job_manager {
        SqlPlanner::of_job_manager(config.clone(), collect_findings_as_json)
    } else {
        SqlPlanner::of_task_manager(config.clone(), collect_findings_as_json)
    })
}

pub(super) fn to_failure(error: Error) -> Failure {
    match error {
        Error::Configuration(reason) => Failure::usage(reason),
        Error::Failed(reason) => Failure::job(reason),
    }
}

fn run_until_signal(start: impl FnOnce() -> Result<ClusterProcess, Error>) -> Result<(), Failure> {
    let stop_signal = on_signal().map_err(to_failure)?;
    let process = start().map_err(to_failure)?;

    let job_manager = process.handle().zip(process.security());
    let served = job_manager
        .map_or(Ok(None), |(handle, security)| postgres::serve(process.config(), handle, security))
        .map(|server| {
            let postgres_note =
                server.as_ref().map(|server| format!("; PostgreSQL's protocol on {}", server.address()));
            say(&format!("{}{}", process.announcement(), postgres_note.unwrap_or_default()));
            // Block until a signal arrives. A closed channel also means shutdown.
            let _ = stop_signal.recv();
        });
    served.and(process.stop()).map_err(to_failure)
}
