//! `streamkeeper gc`: lists and deletes orphaned checkpoints.

use std::path::PathBuf;

use clap::Args;
use serde_json::json;
use streamkeeper_cluster::config::ClusterConfig;
use streamkeeper_cluster::gc::{
    GcFinding, GcOptions, GcVerdict, NeededCheckpoints, find as find_orphans, find_by, remove,
};
use streamkeeper_cluster::rest::bodies::checkpoints::NeededCheckpointList;
use streamkeeper_coordination::Cluster;
use streamkeeper_dataflow::config::Config;
use streamkeeper_zookeeper::{ZooKeeper, block_on};

use super::client::Client;
use super::discovery::{self, MetadataSource};
use super::{ClusterTarget, configuration};
use crate::Failure;
use crate::output::print;

/// The REST path that lists the checkpoints that jobs still need.
const NEEDED_CHECKPOINTS_PATH: &str = "/v1/streamkeeper/needed-checkpoints";

/// The arguments of `streamkeeper gc`.
#[derive(Args, Debug)]
#[command(after_help = "\
Scans execution.checkpointing.dir and the checkpoint directories of running and finished jobs for \
incomplete or obsolete checkpoints that killed processes left behind. Run it on a host that can access \
these directories.

Nothing is deleted without --yes. Checkpoints that a job references or may still need are retained. So are \
those of unknown runs, unless --lineage names them.")]
pub(crate) struct GcArgs {
    /// Delete the orphaned checkpoints, instead of only listing them.
    #[arg(long)]
    yes: bool,
    /// Also scan this checkpoint directory. May be repeated.
    #[arg(long = "dir", value_name = "DIR")]
    directories: Vec<PathBuf>,
    /// Treat this run's checkpoints as orphaned, even though it belongs to no known job. May be repeated.
    #[arg(long = "lineage", value_name = "ID")]
    chain_ids: Vec<String>,
    #[command(flatten)]
    target: ClusterTarget,
}

/// Finds orphaned checkpoints, and deletes them if requested.
pub(crate) fn gc(args: &GcArgs) -> Result<(), Failure> {
    let ClusterTarget { set, json, .. } = &args.target;
    let configured_directory = ClusterConfig::new(configuration(set)?).checkpoint_directory();
    let directories = args.directories.iter().cloned().chain(configured_directory).collect();
    let chain_ids = args.chain_ids.iter().cloned().collect();
    let options = GcOptions { directories, chain_ids, ..GcOptions::default() };

    let findings = match discovery::choose_metadata_source(None, &args.target)? {
        MetadataSource::JobManager(client) => find_by(|| fetch_needed_checkpoints(&client), &options)?,
        MetadataSource::ZooKeeper(config) => find_orphans_via_zookeeper(*config, &options)?,
    };

    let failed_deletions = if args.yes { remove(&findings) } else { Default::default() };
    print(&if *json { as_json(&findings, args.yes) } else { as_text(&findings, args.yes) })?;
    match failed_deletions.iter().next() {
        None => Ok(()),
        Some((path, reason)) => Err(Failure::job(format!(
            "cannot delete {} files, including {}: {reason}",
            failed_deletions.len(),
            path.display()
        ))),
    }
}

/// Fetches the checkpoints that jobs still need from a JobManager.
fn fetch_needed_checkpoints(client: &Client) -> Result<Vec<NeededCheckpoints>, Failure> {
    Ok(client.get_as::<NeededCheckpointList>(NEEDED_CHECKPOINTS_PATH)?.body.needed)
}

fn find_orphans_via_zookeeper(config: Config, options: &GcOptions) -> Result<Vec<GcFinding>, Failure> {
    let config = ClusterConfig::new(config);
    let zookeeper = config.zookeeper().map_err(Failure::usage)?;
    let zookeeper = block_on(ZooKeeper::connect(zookeeper)).map_err(Failure::job)?;
    let cluster = Cluster::at(zookeeper.clone(), config.layout().map_err(Failure::usage)?);
    let findings = find_orphans(&cluster, options).map_err(Failure::job);
    streamkeeper_node::live_config::close(&zookeeper);
    findings
}

fn verdict_label(verdict: GcVerdict, delete: bool) -> &'static str {
    match verdict {
        GcVerdict::Orphan if delete => "deleted",
        GcVerdict::Orphan => "orphan",
        GcVerdict::Unknown => "unknown",
        GcVerdict::Unclear => "unclear",
    }
}

fn as_json(findings: &[GcFinding], delete: bool) -> String {
    let findings = findings.iter().map(|finding| {
        json!({
            "lineage": finding.chain_id,
            "checkpoint": finding.checkpoint,
            "job": finding.job,
            "path": finding.path,
            "files": finding.files,
            "bytes": finding.bytes,
            "verdict": verdict_label(finding.verdict, delete),
            "reason": finding.reason,
        })
    });
    format!("{}\n", json!({ "deleted": delete, "findings": findings.collect::<Vec<_>>() }))
}

fn as_text(findings: &[GcFinding], delete: bool) -> String {
    if findings.is_empty() {
        return "No orphans.\n".into();
    }
    let mut text = format!(
        "{:32}  {:>10}  {:>5}  {:>12}  {:8}  {}\n",
        "LINEAGE", "CHECKPOINT", "FILES", "BYTES", "", "WHY"
    );
    for finding in findings {
        text.push_str(&format!(
            "{:32}  {:>10}  {:>5}  {:>12}  {:8}  {}\n",
            finding.chain_id,
            finding.checkpoint,
            finding.files.len(),
            finding.bytes,
            verdict_label(finding.verdict, delete),
            finding.reason,
        ));
    }

    let orphans = || findings.iter().filter(|finding| finding.verdict == GcVerdict::Orphan);
    let count = orphans().count();
    let bytes = orphans().map(|finding| finding.bytes).sum::<u64>();
    text.push_str(&match (count, delete) {
        (0, _) => "Nothing can be deleted.\n".to_owned(),
        (_, true) => format!("Deleted the files of {count} orphaned checkpoints, {bytes} bytes.\n"),
        (_, false) => {
            format!(
                "Nothing was deleted. --yes deletes the files of {count} orphaned checkpoints, \
                 {bytes} bytes.\n"
            )
        }
    });
    text
}
