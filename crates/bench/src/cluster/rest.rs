//! The benchmark's cluster client: sends REST requests to any JobManager, and submits scripts with
//! `streamkeeper run`.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::Value;
use streamkeeper_cli::{Failure, rest_client};
use streamkeeper_cluster::rest::bodies::cluster::{JobManagerStatus, TaskManagerList};
use streamkeeper_cluster::rest::bodies::job_details::JobDetails;
use streamkeeper_dataflow::config::Config;
use streamkeeper_net::blocking::Method;

/// Timeout of a request to a JobManager.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum size of a response.
const MAX_RESPONSE_BYTES: usize = 4 << 20;

/// A REST client for the cluster under test.
pub(super) struct BenchClient {
    client: rest_client::RestClient,
    /// `host:port` of each JobManager.
    pub(super) addresses: Vec<String>,
}

impl BenchClient {
    pub(super) fn new(addresses: Vec<String>) -> Result<Self, Failure> {
        // Start from the defaults, because the user's own configuration must not affect the run.
        let config = Config::with_keys(streamkeeper_cluster::config::KEYS);
        Ok(Self {
            client: rest_client::RestClient::new(&config, REQUEST_TIMEOUT, MAX_RESPONSE_BYTES, None)?,
            addresses,
        })
    }

    /// Sends a GET to one JobManager.
    pub(super) fn get_from<T: DeserializeOwned>(&self, address: &str, path: &str) -> Result<T, String> {
        parse(self.send(&Method::GET, address, path)?)
    }

    fn send(&self, method: &Method, address: &str, path: &str) -> Result<Value, String> {
        let response = self.client.ask(address, method, path, None);
        let response =
            response.map_err(|e| format!("the JobManager at {address} does not respond: {}", e.reason))?;
        if !response.status.is_success() {
            return Err(format!("the JobManager at {address} responded with {}", response.said()));
        }
        if response.body.is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_slice(&response.body)
            .map_err(|_| format!("the server at {address} is not a JobManager's REST API"))
    }

    /// Sends a GET to the JobManagers until one responds.
    fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, String> {
        parse(self.try_each_address(|address| self.send(&Method::GET, address, path))?)
    }

    pub(super) fn task_manager_count(&self) -> Result<usize, String> {
        Ok(self.get::<TaskManagerList>("/taskmanagers")?.taskmanagers.len())
    }

    /// Cancels a job.
    pub(super) fn cancel(&self, job: &str) -> Result<Value, String> {
        self.try_each_address(|address| {
            self.send(&Method::PATCH, address, &format!("/jobs/{job}?mode=cancel"))
        })
    }

    fn try_each_address(&self, request: impl Fn(&str) -> Result<Value, String>) -> Result<Value, String> {
        let mut last_error = "no JobManager address is known".to_owned();
        for address in &self.addresses {
            match request(address) {
                Ok(response) => return Ok(response),
                Err(reason) => last_error = reason,
            }
        }
        Err(last_error)
    }

    pub(super) fn job(&self, job: &str) -> Result<JobDetails, String> {
        self.get(&format!("/v1/streamkeeper/jobs/{job}"))
    }

    /// The attempt number of each task of a job.
    pub(super) fn task_attempts(&self, job: &str) -> Option<Vec<u64>> {
        Some(self.job(job).ok()?.subtasks().map(|subtask| subtask.attempt.into()).collect())
    }

    /// The leader's epoch and RPC address, according to the JobManager at `address`.
    pub(super) fn leader(&self, address: &str) -> Option<(u64, String)> {
        let leader = self.get_from::<JobManagerStatus>(address, "/v1/streamkeeper/leader").ok()?.leader?;
        Some((leader.epoch, leader.rpc_address))
    }

    /// Submits a script with one job, and returns the job id.
    pub(super) fn submit(
        &self,
        script: &Path,
        parallelism: u16,
        config_entries: &[String],
        working_directory: &Path,
    ) -> Result<String, String> {
        let mut last_error = String::new();
        for address in &self.addresses {
            let output = self_command()?
                .args(["run", "--detached", "--json", "-m", address, "-p", &parallelism.to_string(), "-f"])
                .arg(script)
                .args(config_entries.iter().flat_map(|entry| ["--set", entry]))
                .current_dir(working_directory)
                .output()
                .map_err(|e| format!("cannot run this program: {e}"))?;
            if output.status.success() {
                let response: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
                let id = response.get("jobid").and_then(Value::as_str);
                return id
                    .map(str::to_owned)
                    .ok_or_else(|| "`streamkeeper run` printed no job id".to_owned());
            }
            last_error =
                String::from_utf8_lossy(&output.stderr).trim().trim_start_matches("error: ").to_owned();
        }
        Err(format!("cannot submit the job: {last_error}"))
    }
}

fn parse<T: DeserializeOwned>(json: Value) -> Result<T, String> {
    Ok(rest_client::Response::parse(json).map_err(|failure| failure.message)?.body)
}

/// A command that runs this executable without the user's configuration. The child has its own process group,
/// so Ctrl-C reaches only the parent. The parent then stops the child.
pub(super) fn self_command() -> Result<Command, String> {
    let path: PathBuf = std::env::current_exe().map_err(|e| format!("cannot find this program: {e}"))?;
    let mut command = Command::new(path);
    command.env_remove("STREAMKEEPER_CONF").stdin(Stdio::null()).process_group(0);
    Ok(command)
}
