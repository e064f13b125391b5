//! `streamkeeper run app.jar` and `run -py job.py`: runs a Flink Table API program.
//!
//! - `jobs`: submits and watches the program's jobs
//! - `embedded`: a cluster in this process, used if no other cluster is available
//! - `flink_engine`: runs the program on Flink instead, with `--engine flink`

mod embedded;
pub(super) mod flink_engine;
mod jobs;

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};

use clap::{Args, ValueEnum};
use streamkeeper_dataflow::config::Config;
use streamkeeper_flink_client::{EntryPoint, Launch};
use streamkeeper_node::signals;

use self::embedded::EmbeddedCluster;
use self::jobs::ProgramJobs;
use super::ClusterTarget;
use super::client::Client;
use crate::Failure;
use crate::output::screen::print_message;

/// A route that only Streamkeeper's JobManagers have.
const LEADER_PATH: &str = "/v1/streamkeeper/leader";

/// The signal that has interrupted this process, or 0.
static RECEIVED_SIGNAL: AtomicI32 = AtomicI32::new(0);

/// The engine that executes a program's jobs.
#[derive(ValueEnum, Debug, Clone, Copy, PartialEq, Eq)]
enum Engine {
    Streamkeeper,
    Flink,
}

/// The options of `streamkeeper run` for a Flink program.
#[derive(Args, Debug)]
#[command(next_help_heading = "Flink programs")]
pub(crate) struct ProgramArgs {
    /// Run the Table API program in this JAR. The option's name may be omitted.
    #[arg(short = 'j', long, value_name = "JAR", group = "program")]
    #[arg(conflicts_with_all = ["file", "execute", "init", "dialect", "job_id", "gateway", "json"])]
    jarfile: Option<PathBuf>,
    /// The class with the `main` method [default: that of the JAR's manifest].
    #[arg(short = 'c', long, value_name = "CLASS", requires = "jarfile")]
    class: Option<String>,
    /// Run this PyFlink Table API program. Also -py.
    #[arg(long, value_name = "FILE", group = "program")]
    #[arg(conflicts_with_all = ["file", "execute", "init", "dialect", "job_id", "gateway", "json"])]
    python: Option<PathBuf>,
    /// The modules that the program and its UDFs import. Also -pyfs. Short for --set python.files=FILES.
    #[arg(long, value_name = "FILE,FILE", requires = "program")]
    python_files: Option<String>,
    /// The archives to unpack for UDFs. Also -pyarch. Short for --set python.archives=FILES.
    #[arg(long, value_name = "FILE,FILE", requires = "program")]
    python_archives: Option<String>,
    /// The packages to install for UDFs. Also -pyreq. Short for --set python.requirements=FILE.
    #[arg(long, value_name = "FILE[#DIR]", requires = "program")]
    python_requirements: Option<String>,
    /// The interpreter for UDFs. Also -pyexec. Short for --set python.executable=PATH.
    #[arg(long, value_name = "PATH", requires = "program")]
    python_executable: Option<String>,
    /// The interpreter for the program [default: that for UDFs]. Also -pyclientexec.
    #[arg(long, value_name = "PATH", requires = "python")]
    python_client_executable: Option<String>,
    /// Run the program's jobs in this process [default: if no cluster is configured, and none listens on
    /// localhost:8081].
    #[arg(long, requires = "program", conflicts_with_all = ["jobmanager", "detached"])]
    embedded: bool,
    /// What executes the jobs. With `flink`, any program runs on the Flink in FLINK_HOME, on this host, with
    /// high availability on the cluster's ZooKeeper [default: streamkeeper].
    #[arg(long, value_name = "ENGINE", requires = "program")]
    engine: Option<Engine>,
    /// The program's arguments. The `--` is needed only if the first one is also an option of this command.
    #[arg(last = true, value_name = "ARGS", requires = "program")]
    arguments: Vec<OsString>,
}

impl ProgramArgs {
    /// The program's entry point, or `None` if the command line names no program.
    pub(super) fn entry_point(&self) -> Option<EntryPoint> {
        let jar = self.jarfile.clone().map(|path| EntryPoint::Jar { path, class: self.class.clone() });
        let interpreter = self.python_client_executable.clone();
        jar.or(self.python.clone().map(|path| EntryPoint::Python { path, interpreter }))
    }

    pub(super) fn runs_on_flink(&self) -> bool {
        self.engine == Some(Engine::Flink)
    }

    /// The configuration entries that the Python options set.
    fn python_settings(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let options = [
            ("python.files", &self.python_files),
            ("python.archives", &self.python_archives),
            ("python.requirements", &self.python_requirements),
            ("python.executable", &self.python_executable),
        ];
        options.into_iter().filter_map(|(key, value)| Some((key, value.as_deref()?)))
    }
}

/// Runs a program, and then waits for its jobs unless `is_detached`.
pub(super) fn run(
    entry_point: EntryPoint,
    args: &ProgramArgs,
    target: &ClusterTarget,
    mut config: Config,
    is_detached: bool,
) -> Result<(), Failure> {
    for (key, value) in args.python_settings() {
        config.set(key, value).map_err(Failure::usage)?;
    }

    let mut launch = Launch::new(entry_point, args.arguments.clone(), config).map_err(Failure::usage)?;
    let is_interrupted = watch_signals()?;

    let is_embedded = args.embedded || (!is_detached && embedded::is_needed(target, launch.config()));
    if is_embedded && !args.embedded {
        print_message(
            "No cluster is configured or running on this host, so the program's jobs run in this process.",
        );
    }
    let embedded = if is_embedded { Some(EmbeddedCluster::start(launch.config())?) } else { None };
    let client = match &embedded {
        Some(cluster) => cluster.client()?,
        None => Client::new(target, launch.config())?,
    };
    // Probe the cluster, so that the command fails before the program has any effect if it is unreachable.
    client.get(LEADER_PATH)?;
    launch.inherit_settings(&super::settings::fetch(&client)?);

    let mut jobs =
        ProgramJobs::new(client.with_interrupt_flag(Arc::clone(&is_interrupted)), &launch, is_embedded);
    let outcome = run_and_wait(&launch, &mut jobs, is_detached, &|| is_interrupted.load(Ordering::Relaxed));
    let released = jobs.cancel_or_detach();
    let stopped = embedded.map_or(Ok(()), EmbeddedCluster::stop);
    outcome.and(released).and(stopped)
}

fn run_and_wait(
    launch: &Launch,
    jobs: &mut ProgramJobs<'_>,
    is_detached: bool,
    is_interrupted: &dyn Fn() -> bool,
) -> Result<(), Failure> {
    let status = streamkeeper_flink_client::run(launch, jobs, is_interrupted).map_err(Failure::usage)?;
    let waited = if status.success() && !is_detached { jobs.wait(is_interrupted) } else { Ok(()) };
    let failure = |message: String, code: i32| Err(Failure::new(message, u8::try_from(code).unwrap_or(1)));
    match (status.code(), status.signal()) {
        _ if is_interrupted() => Err(interrupted_failure()),
        (Some(0), _) => waited,
        (Some(code), _) => failure(format!("error: the program exited with code {code}"), code),
        (None, signal) => {
            failure(format!("error: the program ended with {status}"), 128 + signal.unwrap_or(0))
        }
    }
}

fn interrupted_failure() -> Failure {
    let code = 128 + RECEIVED_SIGNAL.load(Ordering::Relaxed);
    Failure::new("Interrupted.".into(), u8::try_from(code).unwrap_or(1))
}

/// Returns a flag that the first signal sets. A second signal ends the process at once.
fn watch_signals() -> Result<Arc<AtomicBool>, Failure> {
    let is_interrupted = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&is_interrupted);
    let on_signal = move |signal| {
        RECEIVED_SIGNAL.store(signal, Ordering::Relaxed);
        if flag.swap(true, Ordering::Relaxed) {
            std::process::exit(128 + signal);
        }
    };
    signals::on_end_if_unseen(on_signal)
        .map_err(|error| Failure::job(format!("cannot install signal handlers: {error}")))?;
    Ok(is_interrupted)
}
