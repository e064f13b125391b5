//! `streamkeeper upgrade`: replaces a job's SQL with a new version.
//!
//! As with `run`, the script is planned locally first. Its catalog changes are written once the upgrade has
//! been accepted.

use std::path::PathBuf;

use clap::Args;
use streamkeeper_cluster::UpgradeState;
use streamkeeper_cluster::rest::bodies::upgrades::{
    StateReport, UpgradeJobRequest, UpgradeReport, VersionResponse,
};
use streamkeeper_coordination::jobs::JobState;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::checkpoint::inherit::StateCompatibility;
use streamkeeper_dataflow::config::{FROM_NOW, REREAD};
use streamkeeper_diagnostics::relay_warning;
use streamkeeper_node::sql::job_files::set_script_directory;
use streamkeeper_node::sql::job_spec;
use streamkeeper_sql_planner::catalog::ExternalChanges;

use super::client::Client;
use super::pipeline::upgrade_pipeline;
use super::script_args::ScriptArgs;
use super::waiting::{UpgradeWatch, WaitReporter};
use super::{ClusterTarget, backfill, catalog, configuration, job_files, savepoint};
use crate::Failure;
use crate::commands::recovery_args::EventTimeArgs;
use crate::output::print;
use crate::output::progress::WaitIndicator;
use crate::output::screen::print_message;
use crate::pipeline::is_pipeline_file;
use crate::rest_client::Response;
use crate::script::{read_script, script_session};

/// How often a resumed job may restart before its first checkpoint, until the command reports a failure.
pub(super) const MAX_RESUME_RESTARTS: u32 = 3;

/// The arguments of `streamkeeper upgrade`.
#[derive(Args, Debug)]
#[command(after_help = "\
The new version is first planned and checked against the job's latest checkpoint; a rejected upgrade does \
not affect the job. Then a savepoint is taken for rollback, and the job continues with the new version. It \
keeps its ID, and no row is lost or processed twice. If the new version fails before its first checkpoint, \
the old version resumes and the command exits with code 1.

If the change alters the rows of a keyed sink, that sink is backfilled first: the new query reads its input \
again beside the old one, and then writes the difference. Rows that are not in its result are deleted. If it has \
more late rows or dead letters than the job, or would delete over nine tenths of a sink, it waits for --confirm or \
--cancel, and the command exits with code 1.

A job that cannot take a savepoint is upgraded from its last checkpoint. So is a failed or cancelled job, \
which gets a new ID.")]
pub(crate) struct UpgradeArgs {
    /// The job's name, its ID, or a unique prefix of the ID.
    #[arg(value_name = "JOB")]
    job: String,
    /// Read the new SQL from a file, or from standard input with `-`. It must define exactly one job.
    #[arg(short, long, value_name = "FILE", conflicts_with = "execute", required_unless_present_any = ["execute", "cancel", "confirm"])]
    file: Option<PathBuf>,
    /// The new SQL statements.
    #[arg(short, long, value_name = "STATEMENT", allow_hyphen_values = true)]
    execute: Option<String>,
    #[command(flatten)]
    script: ScriptArgs,
    /// The new parallelism [default: unchanged].
    #[arg(short, long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=32_768))]
    parallelism: Option<u32>,
    /// The directory for the savepoint [default: the job's execution.checkpointing.savepoint-dir].
    #[arg(long, value_name = "DIR")]
    savepoint_dir: Option<PathBuf>,
    /// Discard the state of operators that the new version lacks, instead of failing.
    #[arg(short = 'n', long)]
    allow_non_restored_state: bool,
    /// Apply the change only to future rows, instead of backfilling or refusing it.
    #[arg(long)]
    from_now: bool,
    /// Backfill this sink even if its query is unchanged, or rows are lost; without a name, all keyed sinks. May be
    /// repeated.
    #[arg(long, value_name = "SINK", num_args = 0..=1, conflicts_with_all = ["from_now", "cancel"])]
    reread: Option<Vec<String>>,
    /// Cancel the job's backfill. The job keeps its current version.
    #[arg(long, conflicts_with_all = ["file", "execute", "init", "dialect", "dry_run", "from_now", "parallelism"])]
    cancel: bool,
    /// Let the job's waiting backfill take over, although it drops or deletes rows.
    #[arg(long, conflicts_with_all = ["file", "execute", "init", "dialect", "dry_run", "from_now", "parallelism", "reread", "cancel"])]
    confirm: bool,
    /// Show what would happen to each sink and to the state, and change nothing. Fails if the upgrade would be refused.
    #[arg(long, conflicts_with = "detached")]
    dry_run: bool,
    /// Do not wait for the upgrade to finish.
    #[arg(short, long)]
    detached: bool,
    #[command(flatten)]
    event_time: EventTimeArgs,
    #[command(flatten)]
    target: ClusterTarget,
}

/// Replaces the SQL of a job.
pub(crate) fn upgrade(args: &UpgradeArgs) -> Result<(), Failure> {
    let mut config = configuration(&args.target.set)?;
    let client = Client::new(&args.target, &config)?;
    let job = client.resolve_job_id(&args.job)?;
    if args.cancel {
        return backfill::cancel(&client, &args.target, &job);
    }
    if args.confirm {
        return backfill::confirm(&client, &args.target, &job, args.detached);
    }
    if let Some(path) = args.file.as_deref().filter(|path| is_pipeline_file(path)) {
        if args.dry_run
            || args.from_now
            || args.parallelism.is_some()
            || args.savepoint_dir.is_some()
            || args.reread.is_some()
        {
            return Err(Failure::usage(
                "a pipeline file takes none of --dry-run, --from-now, --reread, -p and --savepoint-dir: use \
                 `mirror --print-sql`, `verify --repair`, `rescale` or `savepoint`",
            ));
        }
        args.script.reject_for("a pipeline file")?;
        let pipeline = super::pipeline::read_pipeline(path, &args.target, &config)?;
        return upgrade_pipeline(&pipeline, &client, &args.target, &job, args.detached);
    }
    if args.allow_non_restored_state {
        config.set("execution.state-recovery.ignore-unclaimed-state", "true").map_err(Failure::usage)?;
    }
    let job_table = table_of(&client, &job)?;
    for (key, is_chosen) in [(REREAD, args.reread.is_some()), (FROM_NOW, args.from_now)] {
        if job_table.is_some() && is_chosen {
            config.set(key, "true").map_err(Failure::usage)?;
        }
    }
    args.script.apply(&mut config)?;
    args.event_time.apply(&mut config)?;

    let (text, name) = read_script(args.file.as_deref(), args.execute.as_deref())?;
    let mut session = script_session(config, args.file.as_deref());
    if args.dry_run {
        session.set_external_changes(ExternalChanges::Refused);
    }
    session.inherit_settings(&super::settings::fetch(&client)?);
    let loaded_catalog = catalog::load(&client, &mut session)?;
    let mut specs: Vec<_> =
        args.script.plan(&text, name.as_deref(), &mut session)?.into_iter().map(|job| job.spec).collect();
    // A script may repeat other materialized tables. If it has only one of those, the cluster reports the mismatch.
    let tables = session.table_jobs();
    let only_table = tables.keys().next().filter(|_| specs.is_empty() && tables.len() == 1);
    let table = job_table.filter(|name| tables.contains_key(name)).or(only_table.cloned());
    specs.extend(table.iter().map(|name| job_spec::table(name, &session.table_jobs()[name])));
    let (Some(mut spec), true) = (specs.pop(), specs.is_empty()) else {
        return Err(Failure::usage(
            "an upgrade requires a script with one job: one INSERT, one EXECUTE STATEMENT SET, or \
             one CREATE OR ALTER MATERIALIZED TABLE",
        ));
    };

    set_script_directory(&mut spec, session.script_directory());
    job_files::upload(&client, &mut spec)?;

    let id = JobId::random().to_string();
    if table.is_some() {
        // For a table, a reread only overcomes a refusal.
        spec.configuration.remove(REREAD);
    }
    let request = UpgradeJobRequest {
        id: Some(id.clone()),
        spec: Some(spec),
        parallelism: args.parallelism,
        savepoint_directory: savepoint::optional_absolute_path(args.savepoint_dir.as_deref())?,
        dry_run: args.dry_run,
        from_now: args.from_now,
        reread: args.reread.clone(),
    };
    if let Some(table) = &table {
        let preview = UpgradeJobRequest { dry_run: true, reread: None, ..request.clone() };
        let response = client.request_version(&job, "upgrade", &preview)?;

        // Storing the table's definition together with its job backfills it and its dependents, or finds the remedies.
        if response.has_backfill() || response.refusal_details.is_some() {
            if args.dry_run {
                args.target.report(&response, &backfill::describe_sinks(&response))?;
                return catalog::preview(&loaded_catalog, &client, &session);
            }
            let earlier = backfill::latest_id(&client, &job)?;
            catalog::store(&loaded_catalog, &client, &session)?;
            return follow_table_backfill(args, &client, &job, earlier.as_deref(), &response);
        }
        if args.reread.is_some() {
            return Err(Failure::usage(
                "the table's plan is unchanged: ALTER MATERIALIZED TABLE … REFRESH backfills it",
            ));
        }
        session.remove_table_job(table);
    }

    let response = client.request_version(&job, "upgrade", &request)?;
    print_warnings(response.warnings());
    let StateReport { kept, lost, partial, fresh } = response.state.clone().unwrap_or_default();
    let state = StateCompatibility { kept, lost, partial, fresh, ..StateCompatibility::default() };
    let report = format!("{state}{}", backfill::describe_sinks(&response));
    if args.dry_run {
        args.target.report(&response, &report)?;
        return match backfill::refusal(&response) {
            Some(failure) => Err(failure),
            None => catalog::preview(&loaded_catalog, &client, &session),
        };
    }

    catalog::store(&loaded_catalog, &client, &session)?;
    let is_resumed = response.jobid == id;
    if response.already && !is_resumed {
        return args.target.report(&response, &format!("Job {job} already runs this version.\n"));
    }
    if !args.target.json {
        // The state compatibility report is a diagnostic, so it goes to standard error.
        eprint!("{}", crate::output::screen::visible(&report));
    }
    if is_resumed {
        print_resumed(&args.target, &response)?;
        return if args.detached { Ok(()) } else { wait_for_first_checkpoint(&client, &args.target, &id) };
    }
    if args.detached {
        return args.target.report(&response, &format!("Job {job} will be upgraded: {id}\n"));
    }

    if response.has_backfill() {
        let (job, outcome) = backfill::wait_for_outcome(&client, &args.target, &job, &id)?;
        return print_outcome(&args.target, &job, &outcome);
    }

    let outcome = match wait_for_outcome(&client, &args.target, &job, &id) {
        // The old version has failed before the switch, which has discarded the request.
        Err(_) if client.job_state(&job)? == JobState::Failed => {
            print_resumed(&args.target, &client.request_version(&job, "upgrade", &request)?)?;
            return wait_for_first_checkpoint(&client, &args.target, &id);
        }
        outcome => outcome?,
    };
    print_outcome(&args.target, &job, &outcome)
}

/// The materialized table that a job refreshes.
fn table_of(client: &Client, job: &str) -> Result<Option<(String, String)>, Failure> {
    Ok(client.job(job)?.table.map(|table| (table.database, table.name)))
}

/// Waits for the backfill that a changed materialized table has started. `earlier` is the job's previous backfill.
fn follow_table_backfill(
    args: &UpgradeArgs,
    client: &Client,
    job: &str,
    earlier: Option<&str>,
    preview: &Response<VersionResponse>,
) -> Result<(), Failure> {
    let sinks = backfill::describe_sinks(preview);
    match backfill::latest_id(client, job)? {
        Some(id) if !args.detached && Some(&*id) != earlier => {
            if !args.target.json {
                print_message(sinks.trim_end());
            }
            let (job, outcome) = backfill::wait_for_outcome(client, &args.target, job, &id)?;
            print_outcome(&args.target, &job, &outcome)
        }
        // A table that has no rows to serve is replaced without a backfill.
        _ => args.target.report(preview, &(sinks + "A new job recomputes the table.\n")),
    }
}

pub(super) fn print_outcome(
    target: &ClusterTarget,
    job: &str,
    outcome: &Response<UpgradeReport>,
) -> Result<(), Failure> {
    let reason = outcome.reason_text();
    let savepoint = outcome.savepoint.as_ref().map(|path| path.display());
    match outcome.state {
        UpgradeState::Completed if target.json => print(&format!("{outcome}\n")),
        UpgradeState::Completed => {
            if !reason.is_empty() {
                let start = if outcome.restored.is_none() { "the beginning" } else { "the last checkpoint" };
                print_message(&format!(
                    "The new version started from {start}. No savepoint was possible: {reason}"
                ));
            }
            let savepoint = savepoint.map(|path| format!(" Savepoint of the old one: {path}"));
            print(&format!("Job {job} runs the new version.{}\n", savepoint.unwrap_or_default()))
        }
        UpgradeState::RolledBack => Err(Failure::job(format!(
            "the new version failed before its first checkpoint, so job {job} was rolled back to the \
             old one: {reason}{}",
            savepoint.map(|path| format!("\nThe savepoint {path} is kept.")).unwrap_or_default()
        ))),
        _ => Err(Failure::job(format!("job {job} was not upgraded: {reason}"))),
    }
}

/// Prints the warnings in a JobManager's response to standard error.
pub(super) fn print_warnings(warnings: &[String]) {
    for warning in warnings {
        relay_warning!("{warning}");
    }
}

/// Prints the job as which an ended one was resumed.
pub(super) fn print_resumed(
    target: &ClusterTarget,
    response: &Response<VersionResponse>,
) -> Result<(), Failure> {
    let from = match response.from.clone().flatten() {
        Some(from) => format!("It resumes from {from}"),
        None => "It starts from the beginning: there was no checkpoint.".to_owned(),
    };
    target.report(response, &format!("Job has been submitted with JobID {}. {from}\n", response.jobid))
}

/// Waits until a resumed job has shown that its new version works.
pub(super) fn wait_for_first_checkpoint(
    client: &Client,
    target: &ClusterTarget,
    job: &str,
) -> Result<(), Failure> {
    let indicator = WaitIndicator::start("Upgrading", target.json);
    let mut reporter = WaitReporter::new(client, job, "upgrade");
    loop {
        let details = client.job(job)?;
        match details.state {
            JobState::Finished => return Ok(()),
            JobState::Canceled => return Err(Failure::job(format!("job {job} was cancelled"))),
            JobState::Failed => {
                return Err(Failure::job(format!("job {job} failed: {}", details.error_text())));
            }
            _ if !details.checkpoints.retained.is_empty() => return Ok(()),
            _ if details.restarts >= MAX_RESUME_RESTARTS => {
                let failure = details.last_failure_text();
                return Err(Failure::job(format!("job {job} keeps restarting: {failure}")));
            }
            _ => reporter.poll(&indicator),
        }
    }
}

/// Waits until an upgrade has an outcome.
pub(super) fn wait_for_outcome(
    client: &Client,
    target: &ClusterTarget,
    job: &str,
    id: &str,
) -> Result<Response<UpgradeReport>, Failure> {
    let indicator = WaitIndicator::start("Upgrading", target.json);
    let mut watch = UpgradeWatch::new(job, id);
    let mut reporter = WaitReporter::new(client, job, "upgrade");

    loop {
        let state = client.job_state(job)?;
        if state.is_terminal() {
            return Err(Failure::job(format!("job {job} has ended in the meantime: {state}")));
        }

        let report = client.get_as::<UpgradeReport>(&format!("/v1/streamkeeper/jobs/{job}/upgrade"))?;
        if watch.is_own(Some(&report.id))? && report.state != UpgradeState::InProgress {
            return Ok(report);
        }

        savepoint::show_progress(client, job, &indicator);
        reporter.poll(&indicator);
    }
}
