//! `streamkeeper verify`: compares the targets of a running job with their CDC sources, and repairs them.
//!
//! - `comparison`: the protocol between the `mirror_job` and a local `source_reader`, by log `positions`
//! - `recorder`: enters both sides into the `ledger`, which finds the differing keys; `report`: prints them
//! - `cluster_job`, `local_mirror`: the two kinds of `mirror_job`
//! - `passwords`: completes the job's script

mod cluster_job;
mod comparison;
mod ledger;
mod local_mirror;
mod mirror_job;
mod passwords;
mod positions;
mod recorder;
mod report;
mod source_reader;

use std::path::Path;
use std::time::Duration;

use clap::Args;
use serde_json::json;
use streamkeeper_dataflow::config::{Config, parse_duration};
use streamkeeper_sql::session::{JobCopies, TableCopy};

use self::cluster_job::ClusterJob;
use self::comparison::{Comparison, Limits};
use self::local_mirror::LocalMirror;
use self::mirror_job::MirrorJob;
use self::passwords::Passwords;
use self::report::{Report, SkippedTable, short_name};
use super::client::Client;
use super::job_ids::is_id_prefix;
use super::{ClusterTarget, configuration};
use crate::Failure;
use crate::output::print;
use crate::output::progress::WaitIndicator;
use crate::output::screen::print_message;

const DIFFERENCE_EXIT_CODE: u8 = 3;

/// The arguments of `streamkeeper verify`.
#[derive(Args, Debug)]
#[command(after_help = "\
Reads each CDC table and its target once, from this host, while the job and the database's writers continue. Keys \
that change meanwhile are not compared.

Exit codes: 0 the tables are equal, 3 they differ, 1 the comparison failed or a table is not mirrored, \
2 there is nothing to compare.")]
pub(crate) struct VerifyArgs {
    /// The job's name, ID or unique ID prefix, or the state directory of a local mirror, such as shop.mirror.
    #[arg(value_name = "JOB")]
    job: String,
    /// Compare only this sink table. May be repeated.
    #[arg(long = "table", value_name = "SINK")]
    tables: Vec<String>,
    /// Let the job copy the differing tables again, and then compare them once more.
    #[arg(long)]
    repair: bool,
    /// Limit the rate at which the source's tables are read.
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1..))]
    max_rows_per_second: u32,
    /// List at most this many differing keys of each table.
    #[arg(long, value_name = "N", default_value_t = 100)]
    max_keys: usize,
    /// Fail if the job does not catch up with its source within this time.
    #[arg(long, value_name = "DURATION", default_value = "5 min", value_parser = parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    target: ClusterTarget,
}

/// Compares a job's targets with their sources.
pub(crate) fn verify(args: &VerifyArgs) -> Result<(), Failure> {
    let config = configuration(&args.target.set)?;
    let state_directory = Path::new(&args.job);
    if state_directory.is_dir() && args.target.jobmanager.is_none() && !is_id_prefix(&args.job) {
        return verify_job(args, &LocalMirror { state_directory, timeout: args.timeout }, &config);
    }
    if args.job.ends_with(".mirror") {
        return Err(Failure::usage(
            "for a local mirror, name its state directory, such as NAME.mirror, without -m",
        ));
    }

    let client = Client::new(&args.target, &config)?;
    client.check_operate_role()?;
    let job = ClusterJob::new(&client, &args.target, client.resolve_job_id(&args.job)?);
    verify_job(args, &job, &config)
}

fn verify_job(args: &VerifyArgs, job: &dyn MirrorJob, config: &Config) -> Result<(), Failure> {
    let (mut report, differing) = compare(args, job, config, &args.tables)?;

    if args.repair && !report.equal {
        if !args.target.json {
            print_message(&format!("{report}Copying the differing tables again."));
        }
        job.reread(&differing)?;
        report.repaired = differing.into_iter().map(|copy| copy.name).collect();

        let (second, _) = compare(args, job, config, &report.repaired)?;
        report.equal = second.equal;
        report.tables.retain(|table| table.differences == 0);
        report.tables.extend(second.tables);
    }

    let has_differences = !report.equal;
    if args.tables.is_empty() {
        report.problems = job.progress()?.problems;
        report.equal &= report.problems.is_empty();
    }

    print(&if args.target.json { format!("{}\n", json!(report)) } else { report.to_string() })?;
    if report.equal {
        return Ok(());
    }
    if !has_differences {
        return Err(Failure::job(
            "the mirror is incomplete. Correct or exclude the tables above, or select others with --table",
        ));
    }

    let message = if args.repair {
        "The tables still differ. Check the target for other column types, triggers and other writers, and the source \
         for values that `scan.infinity.mode` or `zeroDateTimeBehavior` replaces."
            .to_owned()
    } else {
        format!("The tables differ. To copy them again: streamkeeper verify {} --repair", args.job)
    };
    Err(Failure::new(message, DIFFERENCE_EXIT_CODE))
}

/// Compares the named sinks, or all. Also returns the copies that differ.
fn compare(
    args: &VerifyArgs,
    job: &dyn MirrorJob,
    config: &Config,
    names: &[String],
) -> Result<(Report, Vec<TableCopy>), Failure> {
    let indicator = WaitIndicator::start("Verifying", args.target.json);
    let passwords = Passwords::default();
    let with_remedy = |failure: Failure| passwords.with_remedy(failure);
    let (mut comparison, mut sinks) =
        Comparison::open(job, config.clone(), &passwords).map_err(with_remedy)?;
    select(&mut sinks, names)?;

    let skipped = sinks.skipped.into_iter().map(|(table, reason)| SkippedTable { table, reason }).collect();
    let mut report =
        Report { equal: true, tables: Vec::new(), skipped, problems: Vec::new(), repaired: Vec::new() };
    if sinks.copies.is_empty() {
        return Err(Failure::usage(
            format!("there is no copy of a CDC table to compare\n{report}").trim_end(),
        ));
    }

    let limits = Limits {
        max_rows_per_second: args.max_rows_per_second,
        max_keys: args.max_keys,
        timeout: args.timeout,
    };
    report.tables = comparison.run(job, &sinks.copies, limits, &indicator).map_err(with_remedy)?;

    let outcomes = sinks.copies.into_iter().zip(&report.tables);
    let differing = Vec::from_iter(outcomes.filter(|(_, table)| table.differences > 0).map(|(copy, _)| copy));
    report.equal = differing.is_empty();
    Ok((report, differing))
}

/// Retains the sinks that one of `names` refers to, in full or by its last parts.
fn select(sinks: &mut JobCopies, names: &[String]) -> Result<(), Failure> {
    if names.is_empty() {
        return Ok(());
    }

    let refers_to = |name: &str, sink: &str| {
        sink.strip_suffix(name).is_some_and(|qualifier| qualifier.is_empty() || qualifier.ends_with('.'))
    };
    let all = Vec::from_iter(sinks.copies.iter().map(|copy| &copy.name).chain(sinks.skipped.keys()));
    if let Some(unknown) = names.iter().find(|name| !all.iter().any(|sink| refers_to(name, sink))) {
        let known = Vec::from_iter(all.iter().map(|sink| short_name(sink))).join(", ");
        return Err(Failure::usage(format!("the job has no sink '{unknown}'; it writes {known}")));
    }

    let is_selected = |sink: &str| names.iter().any(|name| refers_to(name, sink));
    sinks.copies.retain(|copy| is_selected(&copy.name));
    sinks.skipped.retain(|sink, _| is_selected(sink));
    Ok(())
}
