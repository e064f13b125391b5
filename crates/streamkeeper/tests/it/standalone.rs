//! A whole cluster in one process, and `run` and `list` against it.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;

/// How long [`Standalone::wait_until`] waits before it fails the test.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A running `streamkeeper standalone`, killed when this is dropped.
pub(crate) struct Standalone {
    process: Child,
    directory: PathBuf,
    /// The REST API's address.
    pub(crate) rest: String,
    /// The embedded ZooKeeper's address.
    pub(crate) zookeeper: String,
}

fn streamkeeper(directory: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_streamkeeper"));
    command.current_dir(directory);
    command
}

impl Standalone {
    /// Starts a cluster on free ports, with `directory` as its working and data directory.
    pub(crate) fn start(directory: &Path) -> Self {
        Self::start_with(directory, &[])
    }

    /// As [`Self::start`], with further configuration keys.
    pub(crate) fn start_with(directory: &Path, keys: &[&str]) -> Self {
        let mut command = streamkeeper(directory);
        command.args(["standalone", "--data-dir", "data", "--zookeeper-port", "0"]);
        let defaults = ["rest.port=0", "jobmanager.rpc.port=0", "taskmanager.numberOfTaskSlots=4"];
        for key in defaults.iter().chain(keys) {
            command.args(["--set", key]);
        }

        let mut process =
            command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("process should start");
        let mut line = String::new();
        let mut stdout = BufReader::new(process.stdout.take().expect("stream should be piped"));
        stdout.read_line(&mut line).expect("cluster should print its addresses");

        // Discard the jobs' output, which is also in the log.
        std::thread::spawn(move || std::io::copy(&mut stdout, &mut std::io::sink()));

        let value_after = |mark: &str| {
            let rest = line.split(mark).nth(1).unwrap_or_else(|| panic!("{mark} is missing from {line:?}"));
            rest.split([';', '\n']).next().unwrap_or_default().to_owned()
        };
        let rest = value_after("http://");
        let zookeeper = value_after("ZooKeeper on ");

        let cluster = Self { process, directory: directory.to_path_buf(), rest, zookeeper };
        // Wait for a leader.
        cluster.wait_until(|| cluster.run_client(&["list"]).status.success());
        cluster
    }

    /// Runs a client command against this cluster.
    pub(crate) fn run_client(&self, arguments: &[&str]) -> Output {
        self.run_command(&[arguments, &["-m", &self.rest]].concat())
    }

    /// Runs any command in the cluster's directory.
    pub(crate) fn run_command(&self, arguments: &[&str]) -> Output {
        streamkeeper(&self.directory).args(arguments).output().expect("process should start")
    }

    /// Runs a script, and returns its standard output and standard error.
    pub(crate) fn run(&self, script: &str) -> (String, String) {
        let output = self.run_client(&["run", "-e", script]);
        (
            String::from_utf8_lossy(&output.stdout).into_owned(),
            String::from_utf8_lossy(&output.stderr).into_owned(),
        )
    }

    /// Runs a script that must succeed, and returns standard output.
    pub(crate) fn succeed(&self, script: &str) -> String {
        self.succeed_with(script, &[])
    }

    /// As [`Self::succeed`], with further arguments.
    pub(crate) fn succeed_with(&self, script: &str, arguments: &[&str]) -> String {
        let output = self.run_client(&[&["run", "-e", script], arguments].concat());
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).expect("output should be UTF-8")
    }

    /// Runs an invalid script, and returns standard error.
    pub(crate) fn fail(&self, script: &str) -> String {
        let output = self.run_client(&["run", "-e", script]);
        assert_eq!(output.status.code(), Some(2), "{output:?}");
        String::from_utf8(output.stderr).expect("output should be UTF-8")
    }

    /// The jobs, as `list --json` shows them.
    pub(crate) fn jobs(&self) -> Vec<Value> {
        let output = self.run_client(&["list", "--json"]);
        let shown: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        shown["jobs"].as_array().expect("output should have a jobs array").clone()
    }

    /// Waits until a condition holds.
    pub(crate) fn wait_until(&self, mut condition: impl FnMut() -> bool) {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while !condition() {
            assert!(Instant::now() < deadline, "timed out waiting for the condition");
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

impl Drop for Standalone {
    fn drop(&mut self) {
        // `kill` fails only if the process has already exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
