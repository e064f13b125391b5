//! The top-level command: parses the arguments, sets up the process and dispatches to a subcommand.

use std::ffi::OsString;
use std::io::IsTerminal;
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use streamkeeper_node::address_space::is_address_space_limited;

use crate::commands::sql_args::{self, SqlArgs};
use crate::commands::{cluster, completion, config, example, keeper, manual, mirror, sql, test, user, zk};
use crate::output::messages::{self, JsonLogWriter};
use crate::output::screen;
use crate::{Failure, allocator, doctor, flink, help, program_arguments, usage_hints, version};

/// Subcommands that another crate adds to the command line, such as the benchmarks.
pub trait ExtraCommands: Subcommand {
    /// Runs the parsed subcommand.
    fn run(self) -> Result<(), Failure>;
}

/// A stream processor for Flink SQL, with a built-in ZooKeeper server.
#[derive(Parser)]
#[command(
    name = "streamkeeper",
    version = version::text(),
    after_help = "\
Examples:
  streamkeeper sql                              # interactive shell
  streamkeeper sql -f examples/flights/delays.sql
  streamkeeper sql -e \"SELECT city, SUM(fee) FROM 'rides.csv' GROUP BY city\" -o totals.csv
  streamkeeper sql -f job.sql --set parallelism.default=2 --from-checkpoint checkpoints/

Exit codes: 0 success, 1 a job failed, 2 invalid SQL or options."
)]
struct Cli<X: Subcommand> {
    #[command(subcommand)]
    command: Command<X>,
}

#[derive(Subcommand)]
enum Command<X: Subcommand> {
    /// Run SQL from a script or in an interactive shell.
    #[command(after_help = sql_args::after_help())]
    Sql(SqlArgs),
    /// Copy a database into Iceberg, Kafka or another database, and follow its changes.
    Mirror(mirror::MirrorArgs),
    /// Write the flight delays example to ./examples and run it.
    Example,
    /// Run a project's tests, without a cluster or any service.
    Test(test::TestArgs),
    /// Run a complete cluster in one process.
    Standalone(cluster::StandaloneArgs),
    /// Run a JobManager.
    Jobmanager(cluster::RoleArgs),
    /// Run a TaskManager.
    Taskmanager(cluster::RoleArgs),
    /// Submit a SQL script, a pipeline file or a Flink program to a cluster.
    Run(cluster::RunArgs),
    /// Deploy a directory of SQL files, pipeline files and configuration documents.
    Apply(cluster::ApplyArgs),
    /// Compare a script's results with those of a Flink cluster.
    Compare(flink::CompareArgs),
    /// List jobs.
    List(cluster::ListArgs),
    /// Show a job's status, tasks and metrics.
    Info(cluster::JobArgs),
    /// Cancel a job without a savepoint.
    Cancel(cluster::CancelArgs),
    /// Take, inspect or delete a savepoint.
    Savepoint(cluster::SavepointArgs),
    /// Stop a job with a savepoint.
    Stop(cluster::StopArgs),
    /// Trigger a checkpoint.
    Checkpoint(cluster::CheckpointArgs),
    /// Restart a failed job from its latest checkpoint.
    Rerun(cluster::RerunArgs),
    /// Change a running job's parallelism.
    Rescale(cluster::RescaleArgs),
    /// Replace a running job's SQL and keep its state.
    Upgrade(cluster::UpgradeArgs),
    /// Compare the targets of a running mirror with their sources.
    Verify(cluster::VerifyArgs),
    /// Show the cluster's event log.
    Events(cluster::EventsArgs),
    /// Show JobManager and TaskManager logs.
    Logs(cluster::LogsArgs),
    /// Show alerts, and manage alert rules and receivers.
    Alerts(cluster::AlertsArgs),
    /// Move all jobs off a TaskManager, for maintenance.
    Drain(cluster::DrainArgs),
    /// Let a drained TaskManager run jobs again.
    Undrain(cluster::UndrainArgs),
    /// Continue on a new checkpoint disk, after the old one is lost.
    AcceptStorage(cluster::AcceptStorageArgs),
    /// Save the cluster's catalog, configuration, users, tables and job state.
    Backup(cluster::BackupArgs),
    /// Restore a backup on an empty cluster.
    Restore(cluster::RestoreArgs),
    /// Find and delete orphaned checkpoints.
    Gc(cluster::GcArgs),
    /// Check a cluster and its ZooKeeper ensemble for problems.
    Doctor(doctor::DoctorArgs),
    #[command(flatten)]
    Extra(X),
    /// Generate a shell completion script.
    Completion(completion::CompletionArgs),
    /// Generate man pages.
    #[command(hide = true)]
    Manual(manual::ManualArgs),
    /// Run a ZooKeeper shell with zkCli's commands.
    Zk(zk::ZkArgs),
    /// Manage live configuration documents and list configuration keys.
    Config(config::ConfigArgs),
    /// Manage the REST API's users and roles.
    User(user::UserArgs),
    /// Run a ZooKeeper-compatible server.
    Keeper(keeper::KeeperArgs),
}

/// Raises the open file limit. Each connection and state file needs a descriptor. Many systems set the
/// default limit to only 1,024, for compatibility with `select`.
#[cfg(unix)]
fn raise_open_file_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limits = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limits.maximum, ..limits }) {
        tracing::debug!("cannot raise the open file limit: {error}");
    }
}

#[cfg(not(unix))]
fn raise_open_file_limit() {}

/// The definition of the command line, with its subcommands grouped under headings in `--help`.
pub fn command_line<X: ExtraCommands>() -> clap::Command {
    help::with_grouped_commands(Cli::<X>::command())
}

fn parse_command<X: ExtraCommands>(arguments: Vec<OsString>) -> Result<Command<X>, clap::Error> {
    // Defining all subcommands is a noticeable part of a small query, and the Python package starts a process
    // for each query. Errors and `--help` come from the full definition.
    if arguments.get(1).is_some_and(|name| name == "sql")
        && let Ok(args) = SqlArgs::try_parse_from(&arguments[1..])
    {
        return Ok(Command::Sql(args));
    }

    let matches = command_line::<X>().try_get_matches_from(arguments).map_err(usage_hints::with_hint)?;
    Ok(Cli::<X>::from_arg_matches(&matches)?.command)
}

/// Runs the command that the process's arguments name, and returns the exit code.
pub fn main<X: ExtraCommands>() -> ExitCode {
    install_panic_hook();
    let arguments = program_arguments::normalize(std::env::args_os().collect());
    let command = match parse_command::<X>(arguments) {
        Ok(command) => command,
        Err(error) if error.use_stderr() && messages::is_json() => {
            let failure = Failure::new(error.to_string().trim_end().to_owned(), 2);
            failure.report();
            return ExitCode::from(failure.code);
        }
        Err(error) => error.exit(),
    };

    let is_server = matches!(
        command,
        Command::Keeper(_) | Command::Standalone(_) | Command::Jobmanager(_) | Command::Taskmanager(_)
    );
    if is_address_space_limited() {
        allocator::limit_glibc_arenas();
    }
    start_logging(is_server, matches!(command, Command::Mirror(_)));
    raise_open_file_limit();
    allocator::purge_sooner_when_memory_is_low();

    let outcome = match command {
        Command::Sql(args) => sql::sql(&args).inspect(|()| streamkeeper_sql_expr::work::log()),
        Command::Mirror(args) => mirror::mirror(&args),
        Command::Example => example::run(),
        Command::Test(args) => test::test(&args),
        Command::Standalone(args) => cluster::standalone(&args),
        Command::Jobmanager(args) => cluster::job_manager(&args),
        Command::Taskmanager(args) => cluster::task_manager(&args),
        Command::Run(args) => cluster::run(&args).map_err(Failure::with_flags),
        Command::Compare(args) => flink::compare(&args),
        Command::List(args) => cluster::list(&args),
        Command::Info(args) => cluster::info(&args),
        Command::Cancel(args) => cluster::cancel(&args),
        Command::Savepoint(args) => cluster::savepoint(&args),
        Command::Stop(args) => cluster::stop(&args),
        Command::Checkpoint(args) => cluster::checkpoint(&args),
        Command::Verify(args) => cluster::verify(&args),
        Command::Rerun(args) => cluster::rerun(&args).map_err(Failure::with_flags),
        Command::Rescale(args) => cluster::rescale(&args),
        Command::Apply(args) => cluster::apply(&args),
        Command::Upgrade(args) => cluster::upgrade(&args).map_err(Failure::with_flags),
        Command::Events(args) => cluster::events(&args),
        Command::Logs(args) => cluster::logs(&args),
        Command::Alerts(args) => cluster::alerts(&args),
        Command::Drain(args) => cluster::drain(&args),
        Command::Undrain(args) => cluster::undrain(&args),
        Command::AcceptStorage(args) => cluster::accept_storage(&args),
        Command::Backup(args) => cluster::backup(&args),
        Command::Restore(args) => cluster::restore(&args),
        Command::Gc(args) => cluster::gc(&args),
        Command::Doctor(args) => doctor::doctor(&args),
        Command::Extra(extra) => extra.run(),
        Command::Completion(args) => completion::run(&args, Cli::<X>::command()),
        Command::Manual(args) => manual::run(&args, Cli::<X>::command()),
        Command::Zk(args) => return zk::run(&args),
        Command::Config(args) => config::run(&args),
        Command::User(args) => user::run(&args),
        Command::Keeper(args) => keeper::run(&args),
    };

    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            failure.report();
            streamkeeper_node::interrupt::end_if_interrupted();
            ExitCode::from(failure.code)
        }
    }
}

/// Logs to standard error: timestamped events for a server, and only problems for other commands.
fn start_logging(is_server: bool, is_mirror: bool) {
    if is_server {
        return streamkeeper_node::logging::start();
    }

    let filter = tracing_subscriber::EnvFilter::try_from_env("STREAMKEEPER_LOG")
        // By default, hide the executor's warnings about task failures. A failure is reported anyway when the
        // job restarts or the command exits.
        .unwrap_or_else(|_| {
            let mut directives = "warn,streamkeeper_dataflow::executor::deploy=error".to_owned();
            if is_mirror {
                // Each table that is dropped or read again leaves state that the next version does not restore.
                directives += ",streamkeeper_dataflow::job=error,streamkeeper_dataflow::job::master=warn";
                // The journal of the embedded cluster repeats the other messages.
                directives += ",streamkeeper::events=off";
            }
            tracing_subscriber::EnvFilter::new(directives)
        });
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_target(false).without_time();
    if messages::is_json() {
        return log
            .with_ansi(false)
            .with_level(false)
            .with_writer(JsonLogWriter(tracing::Level::INFO))
            .init();
    }

    // Use colors only on a terminal; see no-color.org.
    let coloured =
        std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    log.with_ansi(coloured).with_writer(|| screen::StderrWriter).init();
}

/// Installs a panic hook that prints Rust's default message, followed by a note that the panic is a
/// Streamkeeper bug.
fn install_panic_hook() {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        default_hook(panic);
        eprintln!("This is a bug in streamkeeper: please report it with the statements that led to it.");
    }));
}
