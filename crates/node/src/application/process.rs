//! Runs a compiled program as a cluster process: submits its job, and plans it from the graph that the
//! program built.
//!
//! Invariant: a process never runs a task of a graph that differs from the JobManager's. The program's
//! arguments and the graph's fingerprint are compared to ensure this.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;

use streamkeeper_cluster::config::{check_security_keys, is_of_processes};
use streamkeeper_cluster::{JobManagerHandle, JobPlan, PlanError, Planner};
use streamkeeper_cluster_common::error::Error as ClusterError;
use streamkeeper_cluster_common::journal::JobJournal;
use streamkeeper_coordination::Error as CoordinationError;
use streamkeeper_coordination::jobs::{JobKind, JobSpec};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::config::{Config, is_of_zookeeper_client};
use streamkeeper_dataflow::data::live_config::ConfigSnapshot;
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::job::{JobStatus, Reconfigurer};
use streamkeeper_datastream::{Error, PipelineExecutor, StreamExecutionEnvironment, StreamGraph};
use streamkeeper_diagnostics::warn;
use streamkeeper_files::settings::{configure, is_setting};
use xxhash_rust::xxh3::xxh3_128;

use super::{USAGE, config_with_all_keys, shutdown};
use crate::config_subscriber;
use crate::live_config::LiveConfig;
use crate::roles::{ClusterProcess, on_signal, say};

/// Delay before the job is submitted again after ZooKeeper was unavailable.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Builds the environment of a program whose first argument selects its cluster role. Also returns the
/// program's own arguments.
pub(super) fn environment(
    mut arguments: Vec<String>,
) -> Result<(StreamExecutionEnvironment, Vec<String>), Error> {
    let role = Role::take(&mut arguments)?.ok_or_else(|| Error::Configuration(format!("usage: {USAGE}")))?;
    crate::logging::start();
    let env = StreamExecutionEnvironment::with_config(config_with_all_keys());
    let rest = env.configure(arguments)?;
    env.set_executor(Application { role, arguments: rest.clone() });
    Ok((env, rest))
}

/// The cluster role that the process takes.
#[derive(Debug, PartialEq, Eq)]
enum Role {
    JobManager,
    TaskManager,
    Standalone { data: PathBuf, zookeeper_port: u16 },
}

impl Role {
    /// Removes the role from the arguments and returns it.
    fn take(arguments: &mut Vec<String>) -> Result<Option<Self>, Error> {
        let role = match arguments.first().map(String::as_str) {
            Some("jobmanager") => Self::JobManager,
            Some("taskmanager") => Self::TaskManager,
            Some("standalone") => {
                let data =
                    take_option(arguments, "--data-dir")?.unwrap_or_else(|| "streamkeeper-data".into());
                let port = take_option(arguments, "--zookeeper-port")?.unwrap_or_else(|| "2181".into());
                let zookeeper_port = u16::from_str(&port).map_err(|_| {
                    Error::Configuration(format!("--zookeeper-port {port}: not a valid port"))
                })?;
                Self::Standalone { data: data.into(), zookeeper_port }
            }
            _ => return Ok(None),
        };
        arguments.remove(0);
        Ok(Some(role))
    }
}

/// Takes an option and its value from the arguments.
fn take_option(arguments: &mut Vec<String>, name: &str) -> Result<Option<String>, Error> {
    let Some(index) = arguments.iter().position(|argument| argument == name) else { return Ok(None) };
    if index + 1 == arguments.len() {
        return Err(Error::Configuration(format!("`{name}` needs a value; usage: {USAGE}")));
    }
    arguments.remove(index);
    Ok(Some(arguments.remove(index)))
}

/// The executor that turns a program into a cluster process when the program calls `execute`.
struct Application {
    role: Role,
    arguments: Vec<String>,
}

impl PipelineExecutor for Application {
    /// Returns the job's final status, or [`JobStatus::Suspended`] if the process was stopped first. A
    /// suspended job continues elsewhere, or after a restart.
    fn execute(&self, job: StreamGraph) -> Result<JobStatus, Error> {
        let config = job.config.clone();
        check_security_keys(&config).map_err(|error| Error::Configuration(error.to_string()))?;
        let spec = build_spec(&job, &self.arguments);
        let id = job_id(&spec, &config);
        let program_job = Arc::new(ProgramJob {
            graph: job.graph,
            arguments: self.arguments.clone(),
            documents: job.documents,
            rejection: OnceLock::new(),
        });
        let planner = |config: &Config, is_job_manager| -> Arc<dyn Planner> {
            Arc::new(ProgramPlanner {
                program_job: program_job.clone(),
                config: config.clone(),
                is_job_manager,
            })
        };

        let configuration_error = |error: crate::roles::Error| Error::Configuration(error.to_string());
        let stop_signal = on_signal().map_err(configuration_error)?;
        configure(config.entries());
        let process = match &self.role {
            Role::JobManager => ClusterProcess::job_manager(&config, &planner),
            Role::TaskManager => ClusterProcess::task_manager(&config, &planner),
            Role::Standalone { data, zookeeper_port } => {
                ClusterProcess::standalone(config.clone(), data, *zookeeper_port, &planner)
            }
        };
        let process = process.map_err(configuration_error)?;
        say(process.announcement());

        let submitted = process.handle().map_or(Ok(true), |handle| submit(&handle, id, &spec, &stop_signal));
        let job_result = match submitted {
            Ok(true) => {
                shutdown::wait_for_job_end(&process, &config, id, &stop_signal, &program_job.rejection)
            }
            Ok(false) | Err(_) => None,
        };

        process.stop().map_err(configuration_error)?;
        if let (None, Some(rejection)) = (&job_result, program_job.rejection.get()) {
            return Err(Error::Configuration(rejection.clone()));
        }
        submitted.and_then(|_| shutdown::to_job_status(job_result))
    }
}

/// Builds the job spec, which must match in all processes. It excludes per-process settings such as ports.
fn build_spec(job: &StreamGraph, arguments: &[String]) -> JobSpec {
    let entries = job
        .config
        .entries()
        .iter()
        .filter(|(key, _)| !is_of_processes(key) && !is_of_zookeeper_client(key) && !is_setting(key));
    JobSpec {
        name: job.name.clone(),
        kind: JobKind::Program,
        statements: arguments.to_vec(),
        configuration: entries.map(|(key, value)| (key.clone(), value.clone())).collect(),
        ..JobSpec::default()
    }
}

/// Derives a job id that is stable across the cluster's processes and across restarts.
fn job_id(spec: &JobSpec, config: &Config) -> JobId {
    let cluster = config.get(streamkeeper_dataflow::config::CLUSTER_ID).unwrap_or_default();
    let text = [&[cluster.to_owned(), spec.name.clone()], spec.statements.as_slice()].concat().join("\0");
    JobId(xxh3_128(text.as_bytes()).to_be_bytes())
}

/// Submits the job, as every JobManager of the cluster does. Returns `false` if a stop signal arrived first.
fn submit(
    handle: &JobManagerHandle,
    id: JobId,
    spec: &JobSpec,
    stop_signal: &mpsc::Receiver<()>,
) -> Result<bool, Error> {
    loop {
        match handle.submit(id, spec.clone()) {
            Ok(_) => tracing::info!("submitted job {id} ({})", spec.name),
            Err(ClusterError::Coordination(error @ CoordinationError::JobEnded { .. })) => {
                tracing::info!("{error}; it will not be run again");
            }
            Err(ClusterError::Coordination(CoordinationError::JobExists { .. })) => warn!(
                NoEffect,
                "job {id} ({}) already exists with a different configuration, which it keeps; cancel \
                 the job first to change it",
                spec.name
            ),
            Err(error @ ClusterError::InvalidJob { .. }) => return Err(Error::InvalidJob(error.to_string())),
            Err(error) => {
                warn!(Retry, "job {id} ({}) cannot be submitted yet: {error}", spec.name);
                match stop_signal.recv_timeout(RETRY_DELAY) {
                    Err(mpsc::RecvTimeoutError::Timeout) => continue,
                    Ok(()) | Err(mpsc::RecvTimeoutError::Disconnected) => return Ok(false),
                }
            }
        }
        return Ok(true);
    }
}

/// The job that this process's program built.
struct ProgramJob {
    graph: JobGraph,
    arguments: Vec<String>,
    documents: BTreeSet<String>,
    /// The reason why this TaskManager cannot run the cluster's job. It is set only for a permanent error.
    rejection: OnceLock<String>,
}

/// Plans the program's job.
struct ProgramPlanner {
    program_job: Arc<ProgramJob>,
    config: Config,
    is_job_manager: bool,
}

impl Planner for ProgramPlanner {
    fn plan(&self, spec: &JobSpec) -> Result<JobPlan, PlanError> {
        if spec.kind != JobKind::Program {
            return Err(
                "the job is SQL, but this cluster runs a compiled program: submit it to a cluster of \
                 `streamkeeper` processes"
                    .into(),
            );
        }
        if spec.statements != self.program_job.arguments {
            let reason = format!(
                "the job has the arguments {:?}, but this process was started with {:?}: start all \
                 processes with the same arguments",
                spec.statements, self.program_job.arguments
            );
            if !self.is_job_manager {
                self.program_job.rejection.get_or_init(|| reason.clone());
            }
            return Err(reason.into());
        }

        let mut config = config_with_all_keys();
        for (key, value) in &spec.configuration {
            config.set(key, value)?;
        }

        let mut graph = self.program_job.graph.clone();
        // Use the max parallelism that was fixed at submission, because it must not follow this process's
        // parallelism.
        graph.max_parallelism = config.max_parallelism();
        if spec.parallelism > 0 {
            graph.rescale(spec.parallelism as usize)?;
        }
        let (settings, _) = config.job_of(&graph);
        let config_documents = self.program_job.documents.clone();
        Ok(JobPlan { config_documents, ..JobPlan::new(spec.name.clone(), graph, settings) })
    }

    fn read_config(&self, _spec: &JobSpec, plan: &JobPlan) -> Result<Arc<ConfigSnapshot>, PlanError> {
        Ok(LiveConfig::open(&self.config, &plan.name, &plan.config_documents)?.snapshot()?)
    }

    fn follow_config(
        &self,
        _spec: &JobSpec,
        plan: &JobPlan,
        reconfigurer: Reconfigurer,
        journal: JobJournal,
    ) -> Option<Box<dyn Send + Sync>> {
        config_subscriber::subscribe(&self.config, &plan.name, &plan.config_documents, reconfigurer, journal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_argument_selects_the_cluster_role() {
        let take = |words: &[&str]| {
            let mut arguments: Vec<String> = words.iter().map(|&word| word.into()).collect();
            Role::take(&mut arguments).map(|role| (role, arguments.join(" ")))
        };
        let cases = [
            (vec!["taskmanager", "file", "--set", "a=b"], Some(Role::TaskManager), "file --set a=b"),
            (vec!["file", "jobmanager"], None, "file jobmanager"),
            (
                vec!["standalone", "file", "--data-dir", "d", "--zookeeper-port", "0"],
                Some(Role::Standalone { data: "d".into(), zookeeper_port: 0 }),
                "file",
            ),
        ];
        for (words, role, rest) in cases {
            assert_eq!(take(&words).ok(), Some((role, rest.to_owned())), "{words:?}");
        }
        assert!(take(&["standalone", "--data-dir"]).is_err());
        assert!(take(&["standalone", "--zookeeper-port", "x"]).is_err());
    }

    #[test]
    fn job_spec_excludes_per_process_settings() {
        let job = |port: &str, parallelism: &str| {
            let mut config = Config::with_keys(streamkeeper_cluster::config::KEYS);
            config.set("rest.port", port).unwrap();
            config.set("parallelism.default", parallelism).unwrap();
            let graph = JobGraph::new(128);
            let documents = BTreeSet::new();
            StreamGraph { name: "j".into(), graph, config, documents }
        };

        let arguments = ["a".to_owned()];
        let one = build_spec(&job("1", "2"), &arguments);
        let two = build_spec(&job("7", "2"), &arguments);
        assert_eq!(one, two);
        assert_ne!(one, build_spec(&job("1", "3"), &arguments));

        let id = |spec: &JobSpec| job_id(spec, &Config::default());
        assert_eq!(
            id(&one),
            id(&build_spec(&job("1", "3"), &arguments)),
            "the job id should not depend on the job's configuration"
        );
        assert_ne!(id(&one), id(&build_spec(&job("1", "2"), &[])));
    }
}
