//! `streamkeeper run`: submits a script, a pipeline file or a program to a cluster.

use std::path::PathBuf;

use clap::Args;
use streamkeeper_cluster_common::resumable::Interface;
use streamkeeper_dataflow::config::{Config, FROM_NOW, RECOVERY_PATH, REREAD};
use streamkeeper_flink_client::EntryPoint;

use super::client::Client;
use super::program::ProgramArgs;
use super::run_script::{ScriptOptions, run_script};
use super::savepoint::absolute_path;
use super::script_args::ScriptArgs;
use super::{ClusterTarget, configuration, program, submit_pipeline};
use crate::Failure;
use crate::commands::recovery_args::RecoveryArgs;
use crate::flink::{Submission as FlinkSubmission, submit as submit_to_flink};
use crate::output::results::Format;
use crate::pipeline::is_pipeline_file;
use crate::script::{read_script, script_session};

/// The arguments of `streamkeeper run`.
#[derive(Args, Debug)]
#[command(after_help = "\
Statements run in order, and an error or an interrupt ends the script. Each INSERT or statement set is a job. \
Tables and views that are not TEMPORARY are stored in the cluster's catalog. With --job-id, submission is idempotent.

Without --detached, the command shows the jobs' printed output and waits for them. It exits with code 1 if \
a job fails or is cancelled. A bounded job finishes before the next statement starts. Once all statements \
have started, interrupting the command leaves the jobs running.

With --target, the script runs on a Flink cluster and may contain SELECTs. Streamkeeper extensions are \
omitted with a warning, or rejected.

A Flink CDC pipeline file mirrors a database; `streamkeeper mirror` runs one without a cluster:
  streamkeeper run pipeline.yaml

A Flink Table API program runs on this host, with Java and Flink's JARs, and submits its jobs:
  streamkeeper run app.jar [-c CLASS] [ARGS]...
  streamkeeper run -py job.py [ARGS]...

A program that uses the DataStream API needs Flink's runtime. This command then supervises Flink's JVMs:
  streamkeeper run --engine flink app.jar [ARGS]...")]
pub(crate) struct RunArgs {
    /// Read SQL from a file, or from standard input with `-`.
    #[arg(short, long, value_name = "FILE", conflicts_with = "execute")]
    #[arg(required_unless_present_any = ["execute", "jarfile", "python"])]
    file: Option<PathBuf>,
    /// The SQL statements to run.
    #[arg(short, long, value_name = "STATEMENT", allow_hyphen_values = true)]
    execute: Option<String>,
    #[command(flatten)]
    script: ScriptArgs,
    /// The default parallelism. Short for --set parallelism.default=N.
    #[arg(short, long, value_name = "N")]
    parallelism: Option<u16>,
    /// Exit after submitting, without waiting for the jobs.
    #[arg(short, long)]
    detached: bool,
    /// The job ID to assign, as 32 hexadecimal digits. Requires a script with one job.
    #[arg(long, value_name = "ID", value_parser = super::job_ids::parse_full_id)]
    job_id: Option<String>,
    /// Restore from this savepoint or checkpoint directory; from one of Flink's, only the Kafka offsets.
    /// Requires a script with one job.
    #[arg(short = 's', long, value_name = "PATH", group = "restore")]
    from_savepoint: Option<PathBuf>,
    /// Backfill all keyed sinks of a restored job, or a changed materialized table, even if that loses rows.
    #[arg(long, conflicts_with = "from_now")]
    reread: bool,
    /// Submit to the Flink SQL Gateway at http://HOST:PORT instead. -m then names Flink's JobManager, which
    /// is queried for failure causes.
    #[arg(long = "target", value_name = "URL", conflicts_with_all = ["job_id", "resnapshot", "from_now", "reread", "start_over"])]
    gateway: Option<String>,
    /// The output format for query results with --target [default: table on a terminal, changelog otherwise].
    #[arg(long, value_name = "FORMAT", requires = "gateway", conflicts_with = "json")]
    format: Option<Format>,
    /// Name the remedies for a rejected job in the syntax of the Python package.
    #[arg(long, hide = true)]
    python_remedies: bool,
    #[command(flatten)]
    recovery: RecoveryArgs,
    #[command(flatten)]
    target: ClusterTarget,
    #[command(flatten)]
    program: ProgramArgs,
}

/// Submits a script's jobs, and applies its DDL to the cluster's catalog.
pub(crate) fn run(args: &RunArgs) -> Result<(), Failure> {
    if let Some(gateway) = &args.gateway {
        args.script.reject_for("--target: put all statements into one Flink SQL script")?;
        return run_via_flink_gateway(args, gateway);
    }

    if let Some(entry_point) = args.program.entry_point()
        && args.program.runs_on_flink()
    {
        return run_program_on_flink(args, &entry_point);
    }

    let mut config = configuration(&args.target.set)?;
    apply_job_options(args, &mut config)?;
    if let Some(entry_point) = args.program.entry_point() {
        return program::run(entry_point, &args.program, &args.target, config, args.detached);
    }

    if let Some(path) = args.file.as_deref().filter(|path| is_pipeline_file(path)) {
        args.script.reject_for("a pipeline file")?;
        let pipeline = super::pipeline::read_pipeline(path, &args.target, &config)?;
        pipeline.configure(&mut config, args.parallelism)?;
        return submit_pipeline(&pipeline, &args.target, config, args.job_id.clone(), args.detached);
    }

    args.script.apply(&mut config)?;
    let mut client = Client::new(&args.target, &config)?;
    if args.python_remedies {
        client.interface = Interface::Python;
    }
    let source = read_script(args.file.as_deref(), args.execute.as_deref())?;
    let session = script_session(config, args.file.as_deref());
    let options = ScriptOptions {
        job_id: args.job_id.clone(),
        restores: args.from_savepoint.is_some(),
        detached: args.detached,
        json: args.target.json,
    };
    run_script(&client, session, &args.script, source, &options)
}

/// Sets the configuration keys for the parallelism and recovery options.
fn apply_job_options(args: &RunArgs, config: &mut Config) -> Result<(), Failure> {
    if let Some(parallelism) = args.parallelism {
        config.set("parallelism.default", &parallelism.to_string()).map_err(Failure::usage)?;
    }
    args.recovery.apply(config)?;
    if args.reread {
        config.set(REREAD, "true").map_err(Failure::usage)?;
    }
    if let Some(path) = &args.from_savepoint {
        config.set(RECOVERY_PATH, &absolute_path(path)?.display().to_string()).map_err(Failure::usage)?;
    }
    Ok(())
}

fn run_program_on_flink(args: &RunArgs, entry_point: &EntryPoint) -> Result<(), Failure> {
    if args.detached {
        return Err(Failure::usage(
            "--engine flink cannot be --detached, because this command supervises Flink's JVMs: run it in \
             the background, or under a service manager",
        ));
    }

    let mut options = streamkeeper_sql::config::new();
    apply_job_options(args, &mut options)?;
    if options.entries().contains_key(streamkeeper_sql::config::RESNAPSHOT) {
        return Err(Failure::usage(
            "--engine flink does not support --resnapshot: start without a savepoint",
        ));
    }
    if [FROM_NOW, REREAD].iter().any(|key| options.entries().contains_key(*key)) {
        return Err(Failure::usage("--engine flink supports neither --from-now nor --reread"));
    }
    program::flink_engine::run(entry_point, &args.program, &args.target, options.entries())
}

fn run_via_flink_gateway(args: &RunArgs, gateway: &str) -> Result<(), Failure> {
    // Load the configuration without `--set`, which may contain keys that only Flink knows.
    let mut config = configuration(&[])?;
    args.recovery.apply(&mut config)?;
    let mut set = args.target.set.clone();
    set.extend(args.parallelism.map(|parallelism| format!("parallelism.default={parallelism}")));
    // Pass the savepoint path unchanged, because Flink resolves and reads it.
    let savepoint = args.from_savepoint.as_ref();
    set.extend(savepoint.map(|path| format!("execution.state-recovery.path={}", path.display())));
    submit_to_flink(FlinkSubmission {
        target: gateway,
        jobmanager: args.target.jobmanager.as_deref(),
        script: read_script(args.file.as_deref(), args.execute.as_deref())?,
        config,
        set: &set,
        detached: args.detached,
        json: args.target.json,
        format: args.format,
    })
}
