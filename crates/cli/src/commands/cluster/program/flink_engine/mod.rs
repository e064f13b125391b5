//! `streamkeeper run --engine flink`: runs any Flink program on the user's Flink, on this host.
//!
//! The command starts a session cluster of one JobManager and one TaskManager, with high availability on
//! ZooKeeper, and runs the program in Flink's own client. It supervises these JVMs until the program and its
//! jobs have ended. One such invocation is called a run.
//!
//! - `supervisor`: when JVMs start, and when the run ends (no I/O)
//! - `settings`: Flink's configuration (no I/O)
//! - `scripts`: the JVM options and the class path that Flink's scripts would use
//! - `jvms`: the command lines and processes
//! - `zookeeper`: the run's ZooKeeper and znodes

mod jvms;
mod scripts;
mod settings;
mod supervisor;
mod zookeeper;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt::Display;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use streamkeeper_cluster::rest::bodies::jobs::{JobIdWithStatus, JobList};
use streamkeeper_coordination::jobs::JobState as FlinkState;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::config::{
    CLUSTER_ID, Config, RECOVERY_PATH, ZOOKEEPER_QUORUM, ZOOKEEPER_ROOT, file,
};
use streamkeeper_diagnostics::secret_reference::SecretReference;
use streamkeeper_flink_client::EntryPoint;
use streamkeeper_jvm::{Flink, bundled_jar, java_executable};
use streamkeeper_net::blocking::{Body, Client, Request};
use streamkeeper_net::client::{ClientSettings, trusting};
use streamkeeper_net::reserved_port::ReservedPort;

use self::jvms::{JvmEnvironment, Jvms, flink_directory, memory_tool_jar, path_variable};
use self::settings::{LOOPBACK, RunIdentity, Settings};
use self::supervisor::{Effect, Event, JobState, MAX_RESTARTS, Outcome, RESTART_WINDOW, Role, Supervisor};
use self::zookeeper::HaZooKeeper;
use super::{ProgramArgs, embedded, interrupted_failure, watch_signals};
use crate::Failure;
use crate::commands::cluster::{ClusterTarget, configuration};
use crate::output::screen::print_message;
use crate::rest_client::parse_text;

/// How often the JVMs and the jobs are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

const POLL_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_JOB_LIST_BYTES: usize = 64 << 20;
const MAX_LEGACY_FILE_BYTES: u64 = 256 << 10;
/// Flink's client exits with this code if it fails before it runs the program. It may not log why.
const CLIENT_STARTUP_FAILED: i32 = 31;

/// The prefixes of the command line's keys that configure this command. All others configure Flink.
const OWN_KEY_PREFIXES: [&str; 5] = [ZOOKEEPER_QUORUM, ZOOKEEPER_ROOT, CLUSTER_ID, "java.", "security.rest."];

/// Runs a program until it and its jobs have ended. `job_settings` holds the settings derived from
/// command-line options.
pub(crate) fn run(
    entry_point: &EntryPoint,
    args: &ProgramArgs,
    target: &ClusterTarget,
    job_settings: &Settings,
) -> Result<(), Failure> {
    let (own_pairs, mut overrides) = split_settings(&target.set)?;
    overrides.extend(job_settings.clone());
    overrides.extend(args.python_settings().map(|(key, value)| (key.to_owned(), value.to_owned())));
    let config = configuration(&own_pairs)?;
    let flink = find_flink(entry_point, &config, &mut overrides)?;
    let library = bundled_jar("flink").map_err(Failure::usage)?;
    let flink_file_settings = read_flink_configuration(&flink)?;
    let reserved_port = reserve_rest_port(&overrides)?;
    let rest_port = reserved_port.number();

    let is_interrupted = watch_signals()?;
    let directory = tempfile::Builder::new()
        .prefix("streamkeeper-flink-")
        .permissions(Permissions::from_mode(0o700))
        .tempdir()
        .map_err(|error| Failure::job(format!("cannot create a temporary directory: {error}")))?;
    let zookeeper = if args.embedded || embedded::is_needed(target, &config) {
        HaZooKeeper::embedded(&config, directory.path())?
    } else {
        HaZooKeeper::for_cluster(target, &config)?
    };
    zookeeper.create_root_znode()?;

    let identity = RunIdentity {
        id: JobId::random().to_string(),
        digest: format!("flink:{}", generate_password()?),
        quorum: zookeeper.quorum.clone(),
        cluster_path: zookeeper.cluster_path.clone(),
        rest_port,
    };
    let merged = settings::merge(flink_file_settings, &overrides, directory.path());
    let logs = path_variable("FLINK_LOG_DIR").or_else(|| merged.get("env.log.dir").map(PathBuf::from));
    let logs = logs.unwrap_or_else(|| directory.path().join("log"));
    let environment = JvmEnvironment {
        java: find_java(&config, &merged),
        flink,
        library_jar: library,
        directory: directory.path().to_owned(),
        logs,
        secret_variables: secret_variables(&config),
    };

    let mut commands = BTreeMap::new();
    for role in [Role::JobManager, Role::TaskManager, Role::Client] {
        let settings = settings::for_role(role, &merged, &identity, directory.path());
        let mut command = environment.prepare_command(role, &settings)?;
        if role == Role::Client {
            command.args(client_arguments(entry_point, &merged)).args(&args.arguments);
        }
        commands.insert(role, command);
    }

    print_message(&format!(
        "Starting Flink {}, with high availability on {}. Its logs are in {}.\nFor its web UI, open \
         http://{LOOPBACK}:{rest_port}. For list, savepoint, stop and cancel, add -m {LOOPBACK}:{rest_port}.",
        environment.flink.version(),
        identity.quorum,
        environment.logs.display(),
    ));
    let outcome = supervise(Jvms::new(commands), rest_port, &is_interrupted);
    zookeeper.clean_up(&identity);

    let result = to_result(outcome?, &environment);
    if result.is_err() {
        // Keep the directory: the error refers to its logs, and its checkpoints may still be needed.
        let _retained = directory.keep();
    }
    result
}

/// Separates the KEY=VALUE pairs for this command from the settings for Flink.
fn split_settings(pairs: &[String]) -> Result<(Vec<String>, Settings), Failure> {
    let mut own_pairs = Vec::new();
    let mut overrides = Settings::new();
    for pair in pairs {
        let Some((key, value)) = pair.split_once('=') else {
            return Err(Failure::usage(format!("--set {pair}: expected --set key=value")));
        };
        let key = key.trim();
        if OWN_KEY_PREFIXES.iter().any(|prefix| key.starts_with(prefix)) {
            own_pairs.push(pair.clone());
        } else if settings::is_managed(key) {
            return Err(Failure::usage(format!(
                "cannot set '{key}' with --engine flink, which binds Flink to {LOOPBACK} and configures its \
                 high availability and ZooKeeper credentials: remove the setting"
            )));
        } else {
            overrides.insert(key.to_owned(), value.trim().to_owned());
        }
    }
    Ok((own_pairs, overrides))
}

/// Checks that the program exists, and finds a Flink installation to run it. For a Python program, adds the
/// interpreter settings.
fn find_flink(entry_point: &EntryPoint, config: &Config, overrides: &mut Settings) -> Result<Flink, Failure> {
    let (EntryPoint::Jar { path, .. } | EntryPoint::Python { path, .. }) = entry_point;
    std::fs::File::open(path)
        .map_err(|error| Failure::usage(format!("cannot read {}: {error}", path.display())))?;

    let configured = config.entries().get("java.flink-jars").map(Path::new);
    let flink = match entry_point {
        EntryPoint::Jar { .. } => Flink::find(configured).map_err(Failure::usage)?,
        EntryPoint::Python { interpreter, .. } => {
            let setting = |key: &str| overrides.get(key).map(String::as_str).or(config.get(key));
            let python = interpreter.as_deref().or(setting("python.client.executable"));
            let python = python.or(setting("python.executable"));
            let python = python.unwrap_or("python3").to_owned();
            for key in ["python.executable", "python.client.executable"] {
                overrides.entry(key.to_owned()).or_insert_with(|| python.clone());
            }
            let named = Flink::named(configured).map_err(Failure::usage)?;
            named.or_else(|| Flink::of_python(python.as_ref())).ok_or_else(|| {
                Failure::usage(format!(
                    "cannot find PyFlink with `{python}`: run `pip install apache-flink`, or name another \
                     interpreter with -pyclientexec"
                ))
            })?
        }
    };
    if !flink.is_at_least(1, 20) {
        return Err(Failure::usage(format!(
            "{} has Flink {}, but --engine flink needs 1.20 or later: set FLINK_HOME to a newer installation",
            flink.lib().display(),
            flink.version()
        )));
    }
    if !memory_tool_jar(&flink).is_file() {
        return Err(Failure::usage(format!(
            "{} is missing, but --engine flink needs a complete Flink: set FLINK_HOME to a distribution, or run \
             `pip install apache-flink`",
            memory_tool_jar(&flink).display()
        )));
    }
    Ok(flink)
}

/// Reads the installation's configuration file. Before Flink 2, the legacy file takes precedence.
fn read_flink_configuration(flink: &Flink) -> Result<Vec<(String, String)>, Failure> {
    let directory = flink_directory(flink, "FLINK_CONF_DIR", "conf");
    let standard = directory.join("config.yaml");
    let legacy = directory.join("flink-conf.yaml");
    if standard.exists() && (flink.is_at_least(2, 0) || !legacy.exists()) {
        return file::read_for_flink(&standard).map_err(Failure::usage);
    }
    if !legacy.exists() {
        return Ok(Vec::new());
    }

    let text = streamkeeper_text::read_file(&legacy, MAX_LEGACY_FILE_BYTES)
        .map_err(|error| Failure::usage(format!("configuration file {}: {error}", legacy.display())))?;
    Ok(settings::parse_legacy_file(&text))
}

/// The `java` command: `java.executable`, or else that of Flink's `env.java.home`, or else the default.
fn find_java(config: &Config, settings: &Settings) -> PathBuf {
    let configured = config.entries().get("java.executable").map(String::as_str);
    match settings.get("env.java.home").map(Path::new) {
        Some(home) if configured.is_none() && home.is_dir() => home.join("bin/java"),
        _ => java_executable(configured),
    }
}

/// The command line's `rest.port`, or a free port. Every JobManager of the run listens on it.
fn reserve_rest_port(overrides: &Settings) -> Result<ReservedPort, Failure> {
    let requested = overrides.get("rest.port").map_or("0", String::as_str);
    let unusable = |error: &dyn Display| {
        Failure::usage(format!("cannot listen on 'rest.port' {requested}: {error}; choose another port"))
    };

    let number = requested.parse().map_err(|error| unusable(&error))?;
    ReservedPort::new(number).map_err(|error| unusable(&error))
}

fn generate_password() -> Result<String, Failure> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes)
        .map_err(|error| Failure::job(format!("cannot generate a password: {error}")))?;
    Ok(format!("{:032x}", u128::from_le_bytes(bytes)))
}

/// Streamkeeper's own environment variables, and those that its configuration refers to as `${env:NAME}`.
fn secret_variables(config: &Config) -> Vec<OsString> {
    let referenced =
        config.entries().values().filter_map(|value| match SecretReference::from_setting(value)? {
            SecretReference::Env(name) => Some(name),
            SecretReference::File(_) => None,
        });
    let names = std::env::vars_os().map(|(name, _)| name);
    let own = names.filter(|name| name.to_string_lossy().starts_with("STREAMKEEPER_"));
    own.chain(referenced.map(OsString::from)).collect()
}

/// The arguments for Flink's CLI client, which precede the program's own arguments.
fn client_arguments(entry_point: &EntryPoint, settings: &Settings) -> Vec<OsString> {
    let mut arguments: Vec<OsString> = vec!["run".into()];
    // Pass the recovery settings as options, because Flink's client overwrites the configured ones with its
    // options.
    if let Some(path) = settings.get(RECOVERY_PATH) {
        arguments.extend(["--fromSavepoint".into(), path.into()]);
        if let Some(mode) = settings.get("execution.state-recovery.claim-mode") {
            arguments.extend(["--claimMode".into(), mode.into()]);
        }
        if settings.get("execution.state-recovery.ignore-unclaimed-state").is_some_and(|flag| flag == "true")
        {
            arguments.push("--allowNonRestoredState".into());
        }
    }

    match entry_point {
        EntryPoint::Jar { path, class } => {
            if let Some(class) = class {
                arguments.extend(["--class".into(), class.into()]);
            }
            arguments.push(path.into());
        }
        EntryPoint::Python { path, .. } => arguments.extend(["--python".into(), path.into(), "--".into()]),
    }
    arguments
}

/// Executes the supervisor's effects until the run ends. All JVMs have exited when it returns.
fn supervise(mut jvms: Jvms, rest_port: u16, is_interrupted: &AtomicBool) -> Result<Outcome, Failure> {
    let http = ClientSettings::new(POLL_TIMEOUT, trusting(None));
    let http = Client::new(http, MAX_JOB_LIST_BYTES);
    let started = Instant::now();
    let (mut supervisor, mut effects) = Supervisor::start();
    loop {
        for effect in effects.drain(..) {
            match effect {
                Effect::Start(role) => jvms.start(role)?,
                Effect::ReportRestart(role, code) => {
                    print_message(&format!("Flink's {role} exited with code {code}, and is restarted."));
                }
                Effect::ReportRemainingJobs(code) => {
                    print_message(&format!("The program exited with code {code}. Waiting for its jobs."));
                }
                Effect::End(outcome) => return Ok(outcome),
            }
        }

        std::thread::sleep(POLL_INTERVAL);
        if is_interrupted.load(Ordering::Relaxed) {
            return Err(interrupted_failure());
        }
        // Handle exits before listing jobs: only a list from after the program's exit contains all of its
        // jobs.
        for (role, code) in jvms.take_exits()? {
            effects.extend(supervisor.step(started.elapsed(), Event::Exited(role, code)));
        }
        let event = list_jobs(&http, rest_port).map_or(Event::Unreachable, Event::Listed);
        effects.extend(supervisor.step(started.elapsed(), event));
    }
}

/// The JobManager's jobs, or `None` while it is starting, down or not the leader.
fn list_jobs(http: &Client, rest_port: u16) -> Option<Vec<(String, JobState)>> {
    let request = Request::get(format!("http://{LOOPBACK}:{rest_port}/jobs"));
    let response = http.ask(request.body(Body::from(String::new())).ok()?).ok()?;
    if !response.status.is_success() {
        return None;
    }

    let JobList::<JobIdWithStatus> { jobs } = parse_text(&response.text())?;
    let state = |status| match status {
        FlinkState::Finished | FlinkState::Canceled => JobState::Ended,
        FlinkState::Failed => JobState::Failed,
        _ => JobState::Unfinished,
    };
    Some(jobs.into_iter().map(|job| (job.id, state(job.status))).collect())
}

fn to_result(outcome: Outcome, environment: &JvmEnvironment) -> Result<(), Failure> {
    let (problem, role, code) = match outcome {
        Outcome::Succeeded => return Ok(()),
        Outcome::ProgramFailed(code @ CLIENT_STARTUP_FAILED) => (
            format!(
                "the program exited with code {code}, as Flink's client does on a Java that it does not support: \
                 set JAVA_HOME to one that it does, such as Java 17"
            ),
            Role::Client,
            code,
        ),
        Outcome::ProgramFailed(code) => (format!("the program exited with code {code}"), Role::Client, code),
        Outcome::JobFailed(job) => (format!("job {job} failed"), Role::JobManager, 1),
        Outcome::JobMissing(job) => (
            format!("job {job} ended during a JobManager failure, with an unknown result"),
            Role::JobManager,
            1,
        ),
        Outcome::StartupFailed => ("Flink's JobManager did not start".to_owned(), Role::JobManager, 1),
        Outcome::RestartLimitReached(role) => {
            let minutes = RESTART_WINDOW.as_secs() / 60;
            (
                format!("Flink's {role} exited again after {MAX_RESTARTS} restarts in {minutes} minutes"),
                role,
                1,
            )
        }
    };
    let message = format!("error: {problem}; see {}", environment.log_file(role).display());
    Err(Failure::new(message, u8::try_from(code).unwrap_or(1)))
}
