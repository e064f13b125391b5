//! `streamkeeper doctor`: diagnoses current and imminent problems of a cluster and its ZooKeeper, and
//! suggests remedies.
//!
//! It first collects facts (`zookeeper_facts`, `cluster_facts`; a failure to collect is itself a fact), and
//! then evaluates them. Invariant: it leaves nothing behind. It writes only ephemeral scratch znodes, and
//! deletes them.
//!
//! - `facts`: the collected data; `finding`: results and their output
//! - `zookeeper_facts`: queries ZooKeeper with four-letter words, the admin server and sessions;
//!   `cluster_facts`: queries the JobManagers
//! - `servers`, `ensemble`, `znodes`, `processes`, `zones`: the checks, by topic (no I/O)
//! - `alerts`: the cluster's own alerts; `tables`: whether materialized tables are readable
//! - `slots`: orphaned replication slots; `stuck_tasks`: tasks that do not stop
//! - `hardening`: the security checklist, for `--security`

mod alerts;
mod cluster_facts;
mod ensemble;
mod facts;
mod finding;
mod hardening;
mod processes;
mod servers;
mod slots;
mod stuck_tasks;
mod tables;
mod znodes;
mod zones;
mod zookeeper_facts;

use clap::Args;
use serde_json::Value;
use streamkeeper_cluster::config::ClusterConfig;
use streamkeeper_cluster::{PROTOCOL, describe_release};
use streamkeeper_dataflow::base::error::ConfigError;
use streamkeeper_dataflow::config::Config;

use self::cluster_facts::rest_client;
use self::facts::Facts;
use self::finding::{Finding, Severity};
pub(crate) use self::slots::replication_slots_in_script;
use crate::Failure;
use crate::commands::cluster::configuration;
use crate::commands::cluster::rest_address;
use crate::commands::cluster::with_cluster_zookeeper;
use crate::output::print;

/// The arguments of `streamkeeper doctor`.
#[derive(Args, Debug)]
#[command(after_help = "\
Without options, checks the configured ZooKeeper ensemble and cluster. Each finding states the problem, \
why it matters, and how to fix it.

Exit codes: 0 no errors (warnings are possible), 1 errors were found, 2 invalid options.")]
pub(crate) struct DoctorArgs {
    /// All servers of the ZooKeeper ensemble [default: from the configuration or the JobManager].
    #[arg(long, value_name = "HOST:PORT,…")]
    zookeeper: Option<String>,
    /// The JobManager's REST address [default: from the configuration, or the leader registered in
    /// ZooKeeper].
    #[arg(short = 'm', long = "jobmanager", value_name = "HOST:PORT")]
    jobmanager: Option<String>,
    /// Set a configuration key. May be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Run the security hardening checklist instead.
    #[arg(long)]
    security: bool,
    /// Print the output as JSON.
    #[arg(long)]
    json: bool,
}

/// Collects the facts, runs the checks and prints the findings.
pub(crate) fn doctor(args: &DoctorArgs) -> Result<(), Failure> {
    let config = configuration(&args.set)?;
    let facts = collect_facts(args.zookeeper.as_deref(), args.jobmanager.clone(), config)?;
    if args.security {
        let items = hardening::evaluate_checklist(&facts);
        print(&if args.json { hardening::as_json(&items) } else { hardening::as_text(&items) })?;
        return match hardening::failed_count(&items) {
            0 => Ok(()),
            1 => Err(Failure::job(format!("1 of {} checks is not ok", items.len()))),
            failed => Err(Failure::job(format!("{failed} of {} checks are not ok", items.len()))),
        };
    }

    let findings = run_checks(&facts);
    print(&if args.json { finding::as_json(&findings) } else { finding::as_text(&findings) })?;
    let errors = findings.iter().filter(|finding| finding.severity == Severity::Error).count();
    match errors {
        0 => Ok(()),
        1 => Err(Failure::job("1 error was found")),
        errors => Err(Failure::job(format!("{errors} errors were found"))),
    }
}

/// Runs the checks on the cluster in a JobManager's configuration, and returns the findings as JSON.
pub(crate) fn collect_findings_as_json(config: Config) -> Result<Value, ConfigError> {
    let facts = collect_facts(None, None, config).map_err(|failure| failure.message)?;
    serde_json::from_str(&finding::as_json(&run_checks(&facts))).map_err(|error| error.to_string().into())
}

fn run_checks(facts: &Facts) -> Vec<Finding> {
    let checks_by_topic = [
        servers::run_checks,
        ensemble::run_checks,
        znodes::run_checks,
        processes::run_checks,
        zones::run_checks,
        alerts::run_checks,
        stuck_tasks::run_checks,
        slots::run_checks,
        tables::run_checks,
    ];
    checks_by_topic.iter().flat_map(|run_checks| run_checks(facts)).collect()
}

fn collect_facts(
    servers: Option<&str>,
    jobmanager: Option<String>,
    config: Config,
) -> Result<Facts, Failure> {
    let release = serde_json::json!({
        "version": env!("CARGO_PKG_VERSION"),
        "protocol": PROTOCOL,
        "plan_version": streamkeeper_dataflow::snapshot::plan::LATEST_VERSION,
    });
    let mut facts = Facts::new(&describe_release(&release).unwrap_or_default());

    let config = match with_cluster_zookeeper(config.clone(), servers, jobmanager.as_deref()) {
        Ok(config) => config,
        // Continue with the configured quorum: an unresponsive JobManager is reported as a finding.
        Err(_) if ClusterConfig::new(config.clone()).quorum().is_some() => config,
        Err(failure) => return Err(failure),
    };
    let cluster = ClusterConfig::new(config.clone());
    let layout = cluster.layout().map_err(Failure::usage)?;
    let options = cluster.zookeeper().map_err(Failure::usage)?;
    options.validate().map_err(Failure::usage)?;

    zookeeper_facts::collect(&mut facts, &options, &layout);
    facts.slots = slots::collect_slot_facts(&facts.table_ddl);
    facts.cluster = match jobmanager.map_or_else(|| rest_address(&config), Ok) {
        Ok(address) => cluster_facts::collect_cluster_facts(&rest_client(&config)?, &address),
        Err(failure) => Err(failure.reason().to_owned()),
    };
    facts.zookeeper_zones =
        cluster.zookeeper_zones(facts.cluster.as_ref().ok().map(|leader| &leader.configuration));
    cluster_facts::query_job_managers(&rest_client(&config)?, &mut facts);
    Ok(facts)
}
