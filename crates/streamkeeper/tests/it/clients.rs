//! CLI clients survive a leader failover, and authenticate to ZooKeeper where that is required.

use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use streamkeeper_keeper::server::{Keeper, ServerOptions};
use streamkeeper_zookeeper::{Options, ZooKeeper, block_on};

use crate::standalone::Standalone;

/// A Flink distribution's `config.yaml`, plus the settings that a multi-process cluster needs.
const FLINK_CONFIG: &str = "
env:
  java:
    opts:
      all: --add-exports=java.rmi/sun.rmi.registry=ALL-UNNAMED
jobmanager:
  bind-host: localhost
  rpc:
    address: localhost
    port: 0
  memory:
    process:
      size: 1600m
  execution:
    failover-strategy: region
taskmanager:
  bind-host: localhost
  host: localhost
  numberOfTaskSlots: 1
  memory:
    process:
      size: 1728m
parallelism:
  default: 1
rest:
  address: localhost
  bind-address: localhost
  bind-port: 20000-29999
high-availability:
  type: zookeeper
  zookeeper:
    quorum: QUORUM
    client:
      session-timeout: PT10S
execution:
  checkpointing:
    dir: checkpoints
";

fn streamkeeper(directory: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_streamkeeper"));
    command.current_dir(directory).args(arguments);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Waits until a condition holds.
fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let end = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < end, "timed out waiting for: {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// A process of a cluster, killed when this is dropped.
struct Server(Child);

impl Server {
    fn start(directory: &Path, role: &str) -> Self {
        let mut command = streamkeeper(directory, &[role]);
        Self(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("process should start"))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // `kill` fails only if the process has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn commands_continue_after_a_leader_failover() {
    let directory = tempfile::tempdir().expect("temp dir should be created");
    let keeper = Keeper::start(ServerOptions::default()).expect("keeper should start");
    let quorum = keeper.client_address().expect("keeper should have a client address").to_string();
    let file = directory.path().join("streamkeeper.yaml");
    std::fs::write(file, FLINK_CONFIG.replace("QUORUM", &quorum)).expect("file should be written");
    let client = |arguments: &[&str]| -> Output {
        streamkeeper(directory.path(), arguments).output().expect("process should start")
    };
    let leader = Server::start(directory.path(), "jobmanager");
    wait_until("there is a leader", || client(&["list"]).status.success());
    let _others = ["jobmanager", "taskmanager"].map(|role| Server::start(directory.path(), role));

    let script = "SET 'execution.checkpointing.interval' = '100 ms';
        CREATE TEMPORARY TABLE g (n BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '100', 'number-of-rows' = '800');
        CREATE TEMPORARY TABLE b (n BIGINT) WITH ('connector' = 'blackhole'); INSERT INTO b SELECT n FROM g";
    let attached =
        streamkeeper(directory.path(), &["run", "-e", script]).spawn().expect("process should start");
    wait_until("the job runs", || text(&client(&["list"]).stdout).contains("RUNNING"));
    drop(leader);
    // The leader in ZooKeeper is dead, so the client waits for its successor.
    let listed = client(&["list"]);
    assert_eq!(
        (listed.status.code(), text(&listed.stderr)),
        (Some(0), String::new()),
        "the command should succeed without warnings"
    );
    // The successor may still be recovering the job.
    let jobs = text(&listed.stdout);
    assert!(jobs.contains("RUNNING") || jobs.contains("INITIALIZING"), "{jobs}");
    let ended = attached.wait_with_output().expect("process should exit");
    assert_eq!(ended.status.code(), Some(0), "{}", text(&ended.stderr));
    assert!(text(&client(&["list"]).stdout).contains("FINISHED"));
}

#[test]
fn authenticated_cluster_hides_its_znodes_from_other_clients() {
    let directory = tempfile::tempdir().expect("temp dir should be created");
    let acl = "high-availability.zookeeper.client.acl";
    let digest = "high-availability.zookeeper.client.digest";
    let configuration = format!("{acl}: creator\n{digest}: file:login\nhigh-availability.type: NONE\n");
    std::fs::write(directory.path().join("streamkeeper.yaml"), configuration)
        .expect("file should be written");
    std::fs::write(directory.path().join("login"), "ada:hunter2\n").expect("file should be written");

    let cluster = Standalone::start(directory.path());
    let server = cluster.zookeeper.as_str();

    let set = cluster.run_command(&["config", "set", "shared/rules", r#"{"n": 3}"#, "--zookeeper", server]);
    assert!(set.status.success(), "{}", text(&set.stderr));

    let quorum = format!("high-availability.zookeeper.quorum={server}");
    // Authenticated clients can read tables and configuration documents.
    let script = "CREATE TABLE g (n BIGINT) WITH ('connector' = 'datagen', 'number-of-rows' = '10');
         CREATE TEMPORARY TABLE b (n BIGINT) WITH ('connector' = 'blackhole');
         INSERT INTO b SELECT n FROM g WHERE n > CAST(CONFIG('rules', 'n') AS BIGINT)";
    cluster.succeed_with(script, &["--set", &quorum]);

    let quorum_options = ["--set", "high-availability.type=zookeeper", "--set", &quorum];
    let doctor = cluster.run_command(&[&["doctor"][..], &quorum_options].concat());
    assert!(text(&doctor.stdout).contains("no world-writable znodes"), "{doctor:?}");
    let gc = cluster.run_command(&[&["gc"][..], &quorum_options].concat());
    assert!(gc.status.success(), "{}", text(&gc.stderr));
    let list = cluster.run_command(&[&["list"][..], &quorum_options].concat());
    assert!(text(&list.stdout).contains("FINISHED"), "the leader is found: {}", text(&list.stderr));

    let anonymous =
        block_on(ZooKeeper::connect(Options::new(server))).expect("anonymous client should connect");
    for path in
        ["/streamkeeper", "/streamkeeper/default/leader/epoch", "/streamkeeper/default/config/shared/rules"]
    {
        assert!(block_on(anonymous.get(path)).is_err(), "an anonymous client must not read {path}");
        assert!(
            block_on(anonymous.set(path, "x", None)).is_err(),
            "an anonymous client must not write {path}"
        );
    }

    let elsewhere = tempfile::tempdir().expect("temp dir should be created");
    let doctor = streamkeeper(elsewhere.path(), &["doctor", "--zookeeper", server])
        .output()
        .expect("process should run");
    let findings = text(&doctor.stdout);
    assert!(
        findings.contains("these credentials cannot read /streamkeeper, /streamkeeper/default"),
        "{findings}"
    );

    let open = cluster.run_command(&[
        "config",
        "get",
        "shared/rules",
        "--zookeeper",
        server,
        "--set",
        &format!("{digest}=env:NOT_SET"),
    ]);
    assert_eq!(open.status.code(), Some(2), "{open:?}");
    assert!(text(&open.stderr).contains("environment variable NOT_SET is not set"), "{}", text(&open.stderr));
}
