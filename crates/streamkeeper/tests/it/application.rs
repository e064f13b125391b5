//! Application mode: the word count example on two TaskManagers, and a program that is rescaled and upgraded.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use streamkeeper_coordination::Cluster;
use streamkeeper_coordination::jobs::{JobResult, JobState};
use streamkeeper_coordination::layout::Layout;
use streamkeeper_keeper::server::{Keeper, ServerOptions};
use streamkeeper_zookeeper::{Options, ZooKeeper, block_on};

use crate::support::repository_root;

/// The processes of a cluster, killed when this is dropped.
struct Processes {
    program: PathBuf,
    directory: PathBuf,
    keeper: Keeper,
    running: Vec<Child>,
    parallelism: &'static str,
}

impl Processes {
    fn new(directory: &Path) -> Self {
        Self::for_program("word_count", directory)
    }

    fn for_program(program: &str, directory: &Path) -> Self {
        let binaries =
            Path::new(env!("CARGO_BIN_EXE_streamkeeper")).parent().expect("path should have a parent");
        let program = binaries.join("examples").join(program);
        assert!(program.exists(), "{} is built by `cargo build --workspace --examples`", program.display());
        let keeper = Keeper::start(ServerOptions::default()).expect("keeper should start");
        Self { program, directory: directory.to_path_buf(), keeper, running: Vec::new(), parallelism: "2" }
    }

    fn quorum(&self) -> String {
        self.keeper.client_address().expect("keeper should have a client address").to_string()
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command.current_dir(repository_root()).args(arguments).args(["--parallelism", self.parallelism]);
        command
    }

    /// Starts a process in `role`. Its standard output goes to the file `name`.
    fn start(&mut self, name: &str, role: &str, arguments: &[&str]) {
        let mut command = self.command(&[&[role], arguments].concat());
        let checkpoints = self.directory.join("checkpoints");
        for key in [
            format!("high-availability.zookeeper.quorum={}", self.quorum()),
            format!("execution.checkpointing.dir={}", checkpoints.display()),
            "execution.checkpointing.interval=100 ms".into(),
            "restart-strategy.type=none".into(),
            "taskmanager.numberOfTaskSlots=1".into(),
            // Force keys to spill to disk at each checkpoint.
            "taskmanager.memory.managed.size=1".into(),
            format!("io.tmp.dirs={}", self.directory.display()),
            "jobmanager.rpc.port=0".into(),
            "rest.port=0".into(),
        ] {
            command.args(["--set", &key]);
        }
        let output = std::fs::File::create(self.directory.join(name)).expect("file should be created");
        self.running
            .push(command.stdout(output).stderr(Stdio::null()).spawn().expect("process should start"));
    }

    /// Waits for the cluster's only job to end, and returns its result.
    fn wait_for_result(&self) -> JobResult {
        let zookeeper = block_on(ZooKeeper::connect(Options::new(self.quorum())))
            .expect("ZooKeeper client should connect");
        block_on(async {
            let cluster = Cluster::open(zookeeper, Layout::default()).await.expect("cluster should open");
            let mut jobs = cluster.watch_jobs().await.expect("job watch should start");
            let ended = jobs.wait_for(|jobs| jobs.jobs().any(|(_, job)| job.result.is_some()));
            let jobs = tokio::time::timeout(Duration::from_secs(60), ended).await;
            let jobs = jobs.expect("job should end in time").expect("job watch should stay open");
            let mut results = jobs.jobs().filter_map(|(_, job)| job.result.as_ref());
            results.next().expect("job should have a result").value.clone()
        })
    }

    /// Waits for all processes to exit, and returns whether each succeeded.
    fn wait_for_exit(&mut self) -> Vec<bool> {
        let started_at = Instant::now();
        let ended = std::mem::take(&mut self.running).into_iter().map(|mut process| {
            loop {
                if let Some(status) = process.try_wait().expect("process status should be available") {
                    return status.success();
                }
                if started_at.elapsed() > Duration::from_secs(60) {
                    let _ = process.kill();
                    panic!("a process did not exit after its job ended");
                }
                std::thread::sleep(Duration::from_millis(50));
            }
        });
        ended.collect()
    }

    /// The id of the only running job.
    fn running_job_id(&self) -> String {
        let zookeeper = block_on(ZooKeeper::connect(Options::new(self.quorum())))
            .expect("ZooKeeper client should connect");
        block_on(async {
            let cluster = Cluster::open(zookeeper, Layout::default()).await.expect("cluster should open");
            let mut jobs = cluster.watch_jobs().await.expect("job watch should start");
            let runs = jobs.wait_for(|jobs| jobs.live().next().is_some());
            let jobs = tokio::time::timeout(Duration::from_secs(60), runs).await;
            let jobs = jobs.expect("job should be submitted in time").expect("job watch should stay open");
            jobs.live().next().expect("job should be running").0.to_owned()
        })
    }

    /// Runs a CLI command, which finds the cluster through ZooKeeper, and returns its output.
    fn run_cli(&self, arguments: &[&str]) -> String {
        let quorum = format!("high-availability.zookeeper.quorum={}", self.quorum());
        let mut command = Command::new(env!("CARGO_BIN_EXE_streamkeeper"));
        command.args(arguments).args(["--set", &quorum]);
        let output = command.output().expect("process should run");
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{arguments:?}: {stderr}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Waits until a process has printed `count` lines with this prefix.
    fn wait_for(&self, name: &str, prefix: &str, count: usize) {
        let started_at = Instant::now();
        while self.read_output(name).lines().filter(|line| line.contains(prefix)).count() < count {
            assert!(started_at.elapsed() < Duration::from_secs(60), "{name} prints no `{prefix}`");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    fn read_output(&self, name: &str) -> String {
        std::fs::read_to_string(self.directory.join(name)).expect("file should be readable")
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        for process in &mut self.running {
            // `kill` fails only if the process has already exited.
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

/// The highest count of each word.
fn max_count_by_word(text: &str) -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    for line in text.lines() {
        let Some((_, pair)) = line.split_once("> (") else { continue };
        let (word, count) =
            pair.trim_end_matches(')').split_once(", ").expect("line should have a word and a count");
        let count: u64 = count.parse().expect("value should be a number");
        let highest = counts.entry(word.to_owned()).or_default();
        *highest = count.max(*highest);
    }
    counts
}

#[test]
fn program_runs_as_its_own_job_managers_and_task_managers() {
    let directory = tempfile::tempdir().expect("temp dir should be created");
    let mut processes = Processes::new(directory.path());

    // Both JobManagers submit the job, but it runs only once.
    for (name, role) in
        [("jm1", "jobmanager"), ("jm2", "jobmanager"), ("tm1", "taskmanager"), ("tm2", "taskmanager")]
    {
        processes.start(name, role, &["LICENSE"]);
    }

    let result = processes.wait_for_result();
    assert_eq!((result.state, result.name.as_str()), (JobState::Finished, "word count"), "{result:?}");

    let one = processes.read_output("tm1");
    let two = processes.read_output("tm2");
    assert!(
        !max_count_by_word(&one).is_empty() && !max_count_by_word(&two).is_empty(),
        "both TaskManagers should count words"
    );

    let alone = processes.command(&["LICENSE"]).output().expect("process should run");
    let alone = String::from_utf8(alone.stdout).expect("output should be UTF-8");
    assert_eq!(max_count_by_word(&format!("{one}{two}")), max_count_by_word(&alone));
    assert_eq!(processes.wait_for_exit(), [true; 4], "all processes should exit when the job ends");
}

/// The counts of each page, in the order in which they were printed.
fn counts_by_page(text: &str) -> BTreeMap<String, Vec<u64>> {
    let mut visits: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for line in text.lines() {
        let Some((page, count)) = line.rsplit_once(": ").filter(|(page, _)| page.contains("page ")) else {
            continue;
        };
        let page = page.rsplit_once("> ").map_or(page, |(_, page)| page);
        visits.entry(page.to_owned()).or_default().push(count.parse().expect("value should be a number"));
    }
    visits
}

#[test]
fn program_is_rescaled_and_upgraded_to_a_new_state_schema() {
    let directory = tempfile::tempdir().expect("temp dir should be created");
    let mut processes = Processes::for_program("visits", directory.path());
    processes.parallelism = "1";
    for (name, role) in [("jm", "jobmanager"), ("tm1", "taskmanager"), ("tm2", "taskmanager")] {
        processes.start(name, role, &["1"]);
    }

    let job = processes.running_job_id();
    let printed = |processes: &Processes| processes.read_output("tm1") + &processes.read_output("tm2");
    let started_at = Instant::now();
    while printed(&processes).lines().count() < 100 {
        assert!(started_at.elapsed() < Duration::from_secs(60), "timed out waiting for output");
        std::thread::sleep(Duration::from_millis(20));
    }

    assert!(processes.run_cli(&["rescale", &job, "-p", "2"]).contains("runs at parallelism 2"));
    // Both TaskManagers now process visits.
    processes.wait_for("tm1", "page ", 10);
    processes.wait_for("tm2", "page ", 10);
    assert!(
        processes.run_cli(&["info", &job, "--json"]).contains("\"restarts\":0"),
        "the job should not have restarted"
    );

    let savepoints = directory.path().join("savepoints").display().to_string();
    let stopped = processes.run_cli(&["stop", &job, "-p", &savepoints]);
    let savepoint = stopped
        .split("Savepoint: ")
        .nth(1)
        .expect("output should contain the savepoint path")
        .trim()
        .to_owned();
    assert_eq!(processes.wait_for_exit(), [true; 3]);
    assert!(processes.read_output("jm").contains("the job has Finished"));
    let before = counts_by_page(&printed(&processes));

    // The new schema drops a field.
    processes.parallelism = "2";
    for (name, role) in [("jm", "jobmanager"), ("tm1", "taskmanager"), ("tm2", "taskmanager")] {
        processes.start(name, role, &["2", "--from-checkpoint", &savepoint, "--allow-non-restored-state"]);
    }

    let job = processes.running_job_id();
    processes.wait_for("tm1", "page ", 50);
    processes.wait_for("tm2", "page ", 50);
    processes.run_cli(&["cancel", &job]);
    assert_eq!(
        processes.wait_for_exit(),
        [true; 3],
        "processes should exit successfully after a cancellation, as in Flink"
    );

    let mut all = before;
    for (page, counts) in counts_by_page(&printed(&processes)) {
        all.entry(page).or_default().extend(counts);
    }
    assert_eq!(all.len(), 10);
    for (page, mut counts) in all {
        // Two processes printed these counts, so their order is unknown.
        counts.sort_unstable();
        assert!(counts.iter().copied().eq(1..=counts.len() as u64), "{page}: {counts:?}");
    }
}

#[test]
fn program_without_a_cluster_reports_errors() {
    let directory = tempfile::tempdir().expect("temp dir should be created");
    let processes = Processes::for_program("visits", directory.path());

    let mut command = processes.command(&["broken", "--set", "execution.checkpointing.intervall=1 s"]);
    command.args(["--set", "execution.checkpointing.interval=1 s"]);
    let mut program =
        command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("process should start");

    let lines =
        BufReader::new(program.stderr.take().expect("stream should be piped")).lines().map_while(Result::ok);
    let mut expected =
        vec!["execution.checkpointing.intervall", "a visit without a page; its region restarts"];
    for line in lines {
        expected.retain(|text| !line.contains(text));
        if expected.is_empty() {
            break;
        }
    }

    let _ = program.kill();
    let _ = program.wait();
    assert!(expected.is_empty(), "the output lacks {expected:?}");
}

#[test]
fn process_with_different_arguments_is_rejected() {
    let directory = tempfile::tempdir().expect("temp dir should be created");
    let mut processes = Processes::new(directory.path());
    processes.start("jm", "jobmanager", &["LICENSE"]);
    processes.start("tm1", "taskmanager", &["LICENSE"]);
    processes.start("tm2", "taskmanager", &["README.md"]);
    let result = processes.wait_for_result();
    assert_eq!(result.state, JobState::Failed);
    let error = result.error.unwrap_or_default();
    assert!(error.contains("start all processes with the same"), "{error}");
    assert_eq!(processes.wait_for_exit(), [false; 3], "all processes should exit with a failure status");
}
