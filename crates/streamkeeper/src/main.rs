//! The `streamkeeper` command.

mod allocator;
mod analyze;
mod bench_cluster;
mod bench_keeper;
mod cluster;
mod completion;
mod config;
mod doctor;
mod example;
mod flink;
mod keeper;
mod manual;
mod model;
mod nexmark;
mod probe;
mod progress;
mod rest;
mod results;
mod run;
mod screen;
mod session_file;
mod settings;
mod shell;
mod usage;
mod user;
mod version;
mod zk;

use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, CommandFactory, Parser, Subcommand};
use streamkeeper::live_config;

/// A stream processor that speaks Flink SQL.
#[derive(Parser)]
#[command(
    version = version::text(),
    after_help = "\
Examples:
  streamkeeper sql                              # a shell
  streamkeeper sql -f examples/flights/delays.sql
  streamkeeper sql -e \"SELECT city, SUM(fee) FROM 'rides.csv' GROUP BY city\" -o totals.csv
  streamkeeper sql -f job.sql --set parallelism.default=2 --from-checkpoint checkpoints/

Exit codes: 0 success, 1 a job failed, 2 the statements or options are wrong."
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run SQL statements, from a file or as you type them; each INSERT or statement set is a job, and runs to its end.
    Sql(SqlArgs),
    /// Run the example: real departures from New York, their hourly delays, and alerts. Writes its script and data to ./examples.
    Example,
    /// Run a whole cluster in one process: keeper, JobManager, TaskManager and REST API.
    Standalone(cluster::StandaloneArgs),
    /// Run a JobManager of a cluster; of several, one leads.
    Jobmanager(cluster::RoleArgs),
    /// Run a TaskManager of a cluster.
    Taskmanager(cluster::RoleArgs),
    /// Submit the jobs of a script to a cluster.
    Run(cluster::RunArgs),
    /// Run a script here and on a Flink cluster, and show the first rows that differ.
    Compare(flink::CompareArgs),
    /// List the jobs of a cluster.
    List(cluster::ListArgs),
    /// Show a job of a cluster: its tasks, where they run, what they have done.
    Info(cluster::JobArgs),
    /// Stop a job of a cluster, without a savepoint.
    Cancel(cluster::CancelArgs),
    /// Take a savepoint of a job of a cluster, which runs on; or look at one, or delete it.
    Savepoint(cluster::SavepointArgs),
    /// End a job of a cluster with a savepoint.
    Stop(cluster::StopArgs),
    /// Take a checkpoint of a job of a cluster, now.
    Checkpoint(cluster::CheckpointArgs),
    /// Run a job of a cluster again that has failed, from its latest checkpoint.
    Rerun(cluster::RerunArgs),
    /// Let a running job of a cluster go on at another parallelism.
    Rescale(cluster::RescaleArgs),
    /// Let a running job of a cluster go on with another version of its SQL.
    Upgrade(cluster::UpgradeArgs),
    /// Show what has happened in a cluster, and why.
    Events(cluster::EventsArgs),
    /// Show what JobManagers and TaskManagers of a cluster have logged.
    Logs(cluster::LogsArgs),
    /// Show what is wrong with a cluster, and change what is watched and who is told.
    Alerts(cluster::AlertsArgs),
    /// Find, and delete, checkpoints that no job of a cluster needs.
    Gc(cluster::GcArgs),
    /// Say what is wrong with a cluster and its ZooKeeper, and what to change.
    Doctor(doctor::DoctorArgs),
    /// Measure the engine on the Nexmark queries, the keeper beside another ZooKeeper server, or a cluster.
    Bench(BenchChoice),
    /// Print what models say of ZooKeeper's writes, elections and znodes, and measure beside them.
    Model(model::ModelArgs),
    /// Print a script that lets a shell complete this command's words.
    Completion(completion::CompletionArgs),
    /// Write the pages of `man` for this command into a directory.
    #[command(hide = true)]
    Manual(manual::ManualArgs),
    /// A shell for ZooKeeper servers, with zkCli's commands.
    Zk(zk::ZkArgs),
    /// Read and change configuration documents, which jobs follow while they run.
    Config(config::ConfigArgs),
    /// Say who may use a cluster's REST API, and as what.
    User(user::UserArgs),
    /// Run a ZooKeeper-compatible server.
    Keeper(keeper::KeeperArgs),
}

/// What `streamkeeper sql` is asked to do.
#[derive(Args, Debug)]
#[command(after_help = format!("\
Keys are Flink's. Those most often needed:
{}Keys are taken from streamkeeper.yaml (in this directory, or $STREAMKEEPER_CONF), then --set, then SET statements.
`streamkeeper config keys` lists them all.

After a crash, run the same script with --from-checkpoint and the checkpoint directory: output goes on exactly
where it was committed.", settings::often_needed()))]
pub struct SqlArgs {
    /// File with SQL statements; `-` reads standard input. Without it, and without -e, statements are typed at the terminal.
    #[arg(short, long, value_name = "FILE", conflicts_with = "execute")]
    file: Option<PathBuf>,
    /// SQL statements.
    #[arg(short, long, value_name = "STATEMENT", allow_hyphen_values = true)]
    execute: Option<String>,
    /// Execute this file first: keys, tables, views and functions, but no job.
    #[arg(short, long, value_name = "FILE")]
    init: Option<PathBuf>,
    /// Run the statements on a cluster: the JobManager's REST API.
    #[arg(short = 'm', long = "jobmanager", value_name = "HOST:PORT")]
    jobmanager: Option<String>,
    /// Where the shell keeps what was typed ($XDG_STATE_HOME/streamkeeper/sql_history).
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,
    /// Set a configuration key; may be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Subtasks per task: short for --set parallelism.default=N.
    #[arg(short, long, value_name = "N")]
    parallelism: Option<u16>,
    /// Resume from a checkpoint: its `chk-N` directory, or the checkpoint directory of the run (its latest); or from a savepoint.
    /// Forks the run if it is still alive, or has a newer checkpoint.
    #[arg(long, value_name = "PATH", visible_alias = "from-savepoint")]
    from_checkpoint: Option<PathBuf>,
    #[command(flatten)]
    recovery: run::RecoveryArgs,
    /// The form of a SELECT's rows: a table at a terminal, and the print connector's lines elsewhere, if nothing is said.
    #[arg(long, value_name = "FORMAT")]
    format: Option<results::Format>,
    /// Write the rows of the script's SELECT to this file: .csv, .tsv, .json, .xlsx, .parquet or .arrow, or .svg and .html for a chart.
    /// Write the rows of the script's SELECT to this file: .csv, .tsv, .json, .xlsx or .parquet, or .svg, .png and .html for a chart.
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// A file as a table of this name, which is called FILE otherwise; may be repeated.
    #[arg(long, value_name = "NAME=FILE", value_parser = session_file::table)]
    table: Vec<(String, String)>,
    /// Begin with the tables, views, functions and settings that earlier commands with this file have made, and add those of this one.
    #[arg(long, value_name = "FILE", conflicts_with = "jobmanager")]
    session: Option<PathBuf>,
    /// End as by Ctrl-C when standard input is closed: for programs that start this one, and may die before it.
    #[arg(long, hide = true)]
    end_with_stdin: bool,
    /// Print nothing but results and errors.
    #[arg(short, long)]
    quiet: bool,
    /// Write what each job did to this file, as JSON lines.
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
}

/// What `streamkeeper bench` is asked to do: Nexmark, if nothing else.
#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
struct BenchChoice {
    #[command(subcommand)]
    what: Option<BenchCommand>,
    #[command(flatten)]
    nexmark: nexmark::BenchArgs,
}

#[derive(Subcommand, Debug)]
enum BenchCommand {
    /// Measure the engine on the Nexmark queries.
    Nexmark(nexmark::BenchArgs),
    /// Measure the keeper, and another ZooKeeper server beside it.
    Keeper(bench_keeper::KeeperBenchArgs),
    /// Measure a cluster: throughput, latency, and what is felt when its processes die.
    Cluster(bench_cluster::ClusterBenchArgs),
}

/// Each connection and each file of state needs a descriptor, and many systems begin with 1,024 for the sake of programs that use `select`.
#[cfg(unix)]
fn allow_many_files() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limits = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limits.maximum, ..limits }) {
        tracing::debug!("the limit of open files stays as it is: {error}");
    }
}

#[cfg(not(unix))]
fn allow_many_files() {}

fn main() -> ExitCode {
    explain_panics();
    let command = Cli::parse().command;
    let server = matches!(
        command,
        Command::Keeper(_) | Command::Standalone(_) | Command::Jobmanager(_) | Command::Taskmanager(_)
    );
    if server && allocator::is_address_space_limited() {
        allocator::save_address_space();
    }
    start_logging(server);
    allow_many_files();
    allocator::follow_state();
    let outcome = match command {
        Command::Sql(args) => run::sql(&args),
        Command::Example => example::run(),
        Command::Standalone(args) => cluster::standalone(&args),
        Command::Jobmanager(args) => cluster::job_manager(&args),
        Command::Taskmanager(args) => cluster::task_manager(&args),
        Command::Run(args) => cluster::run(&args),
        Command::Compare(args) => flink::compare(&args),
        Command::List(args) => cluster::list(&args),
        Command::Info(args) => cluster::info(&args),
        Command::Cancel(args) => cluster::cancel(&args),
        Command::Savepoint(args) => cluster::savepoint(&args),
        Command::Stop(args) => cluster::stop(&args),
        Command::Checkpoint(args) => cluster::checkpoint(&args),
        Command::Rerun(args) => cluster::rerun(&args),
        Command::Rescale(args) => cluster::rescale(&args),
        Command::Upgrade(args) => cluster::upgrade(&args),
        Command::Events(args) => cluster::events(&args),
        Command::Logs(args) => cluster::logs(&args),
        Command::Alerts(args) => cluster::alerts(&args),
        Command::Gc(args) => cluster::gc(&args),
        Command::Doctor(args) => doctor::doctor(&args),
        Command::Bench(args) => match args.what {
            None => nexmark::run(&args.nexmark),
            Some(BenchCommand::Nexmark(nexmark)) => nexmark::run(&nexmark),
            Some(BenchCommand::Keeper(keeper)) => bench_keeper::run(&keeper),
            Some(BenchCommand::Cluster(cluster)) => bench_cluster::run(&cluster),
        },
        Command::Completion(args) => completion::run(&args, Cli::command()),
        Command::Manual(args) => manual::run(&args, Cli::command()),
        Command::Model(args) => model::run(&args),
        Command::Zk(args) => return zk::run(&args),
        Command::Config(args) => config::run(&args),
        Command::User(args) => user::run(&args),
        Command::Keeper(args) => keeper::run(&args),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            // Nothing is left to tell it to when standard error is closed.
            let _ = std::io::Write::write_all(
                &mut std::io::stderr(),
                format!("{}\n", screen::visible(&failure.message)).as_bytes(),
            );
            streamkeeper::interrupt::end_if_interrupted();
            ExitCode::from(failure.code)
        }
    }
}

/// Logs to standard error: of a server what happens and when, else only what goes wrong.
fn start_logging(server: bool) {
    if server {
        return streamkeeper::logging::start();
    }
    let filter = tracing_subscriber::EnvFilter::try_from_env("STREAMKEEPER_LOG")
        // What a task fails with is said by who starts it again, or by the command in the end.
        .unwrap_or_else(|_| {
            tracing_subscriber::EnvFilter::new("warn,streamkeeper_dataflow::executor::deploy=error")
        });
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer(|| screen::Told);
    // Colours are for eyes; see no-color.org.
    let coloured =
        std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|no| no.is_empty());
    log.with_ansi(coloured).with_target(false).without_time().init();
}

/// Rust's default panic message says where in our code; a user is told that it is ours to mend.
fn explain_panics() {
    let default = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        default(panic);
        eprintln!("This is a bug in streamkeeper: please report it with the statements that led to it.");
    }));
}

/// Why the command did not do what it was asked.
#[derive(Debug)]
pub struct Failure {
    /// For standard error.
    pub message: String,
    /// Exit code.
    pub code: u8,
}

impl From<streamkeeper_cluster::Error> for Failure {
    fn from(error: streamkeeper_cluster::Error) -> Self {
        Self::job(error)
    }
}

impl Failure {
    /// A job failed: exit code 1.
    pub fn job(message: impl std::fmt::Display) -> Self {
        Self { message: format!("error: {message}"), code: 1 }
    }

    /// Documents of the configuration cannot be had.
    pub fn live_config(error: live_config::Error) -> Self {
        match error {
            live_config::Error::NoZooKeeper | live_config::Error::Login(_) => Self::usage(error),
            live_config::Error::Coordination(error) => config::failure(error),
            live_config::Error::TooLarge(_) | live_config::Error::Thread(_) => Self::job(error),
        }
    }

    /// The user's text or options are wrong: exit code 2.
    pub fn usage(message: impl std::fmt::Display) -> Self {
        Self { message: format!("error: {message}"), code: 2 }
    }
}
