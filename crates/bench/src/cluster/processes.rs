//! Manages the benchmark's own cluster: a ZooKeeper server, JobManagers and TaskManagers, each a child
//! process of this binary, on free ports, in one directory.
//!
//! Invariant: no process or file is left behind, however the run ends, including by a panic or Ctrl-C.

use std::fs::OpenOptions;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use streamkeeper_dataflow::monitoring::resource_usage::Usage;
use streamkeeper_net::reserved_port::ReservedPort;

use super::report::ProcessUsage;
use super::rest::self_command;
use super::sink::ArrivalLog;

/// The role of a cluster process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Keeper,
    JobManager,
    TaskManager,
}

/// The number of processes of each role, and their configuration.
#[derive(Debug, Clone)]
pub(super) struct ClusterTopology {
    pub(super) job_managers: usize,
    pub(super) task_managers: usize,
    pub(super) slots: usize,
    /// Configuration entries for JobManagers and TaskManagers.
    pub(super) config_entries: Vec<String>,
}

/// One cluster process, across its restarts.
struct ManagedProcess {
    name: String,
    role: Role,
    arguments: Vec<String>,
    /// The REST port of a JobManager, or 0 for other roles.
    rest_port: u16,
    rpc_port: u16,
    running: Option<RunningChild>,
    start_count: u32,
    wall_time: Duration,
    /// The CPU time of the earlier runs of this process, without the current run.
    cpu_s: f64,
    peak_bytes: u64,
}

struct RunningChild {
    child: Child,
    started_at: Instant,
}

/// All processes of the benchmark's cluster.
pub(super) struct Processes {
    members: Vec<ManagedProcess>,
    directory: PathBuf,
    zookeeper_port: u16,
    _reserved_ports: Vec<ReservedPort>,
    arrival_log: ArrivalLog,
}

impl Processes {
    /// Chooses ports and directories; starts nothing yet.
    pub(super) fn new(
        topology: &ClusterTopology,
        directory: &Path,
        arrival_log: ArrivalLog,
    ) -> Result<Self, String> {
        std::fs::create_dir_all(directory.join("logs"))
            .map_err(|e| format!("{}: {e}", directory.display()))?;

        let reserved_ports: Vec<ReservedPort> = (0..=2 * topology.job_managers)
            .map(|_| ReservedPort::new(0))
            .collect::<Result<_, _>>()
            .map_err(|e| format!("there is no free port: {e}"))?;
        let mut ports = reserved_ports.iter().map(ReservedPort::number);
        let mut port = || ports.next().ok_or_else(|| "there is no free port".to_owned());
        let zookeeper_port = port()?;

        let mut members = vec![ManagedProcess::new(
            "zk",
            Role::Keeper,
            keeper_arguments(directory, zookeeper_port),
            (0, 0),
        )];

        let shared_settings = [
            format!("high-availability.zookeeper.quorum=127.0.0.1:{zookeeper_port}"),
            format!("execution.checkpointing.dir={}", directory.join("checkpoints").display()),
        ];
        let arguments = |role: &str, role_settings: &[String]| {
            let mut arguments = vec![role.to_owned()];
            let entries = shared_settings.iter().chain(role_settings).chain(&topology.config_entries);
            arguments.extend(entries.flat_map(|entry| ["--set".to_owned(), entry.clone()]));
            arguments
        };

        for i in 0..topology.job_managers {
            let rest = port()?;
            let rpc = port()?;
            let role_settings = [format!("rest.port={rest}"), format!("jobmanager.rpc.port={rpc}")];
            let arguments = arguments("jobmanager", &role_settings);
            members.push(ManagedProcess::new(&format!("jm{i}"), Role::JobManager, arguments, (rest, rpc)));
        }

        for i in 0..topology.task_managers {
            let role_settings = [
                format!("taskmanager.numberOfTaskSlots={}", topology.slots),
                format!("taskmanager.resource-id=tm{i}"),
            ];
            members.push(ManagedProcess::new(
                &format!("tm{i}"),
                Role::TaskManager,
                arguments("taskmanager", &role_settings),
                (0, 0),
            ));
        }
        Ok(Self {
            members,
            directory: directory.to_owned(),
            zookeeper_port,
            _reserved_ports: reserved_ports,
            arrival_log,
        })
    }

    /// `host:port` of ZooKeeper.
    pub(super) fn zookeeper_address(&self) -> String {
        format!("127.0.0.1:{}", self.zookeeper_port)
    }

    /// `host:port` of each JobManager's REST API.
    pub(super) fn rest_addresses(&self) -> Vec<String> {
        let job_managers = self.members.iter().filter(|member| member.role == Role::JobManager);
        job_managers.map(|member| format!("127.0.0.1:{}", member.rest_port)).collect()
    }

    /// Starts all processes that are not running.
    pub(super) fn start_all(&mut self) -> Result<(), String> {
        (0..self.members.len()).try_for_each(|index| self.start(index))
    }

    /// Starts or restarts a process.
    pub(super) fn start(&mut self, index: usize) -> Result<(), String> {
        let member = &mut self.members[index];
        if member.running.is_some() {
            return Ok(());
        }

        let fail = |e: std::io::Error| format!("cannot start {}: {e}", member.name);
        let log = self.directory.join("logs").join(format!("{}.log", member.name));
        let log = OpenOptions::new().create(true).append(true).open(log).map_err(fail)?;
        let mut command = self_command()?;
        command.args(&member.arguments).current_dir(&self.directory).stderr(log);
        command.stdout(if member.role == Role::TaskManager { Stdio::piped() } else { Stdio::null() });

        let mut child = command.spawn().map_err(fail)?;
        if let Some(output) = child.stdout.take() {
            self.arrival_log.follow_output(output);
        }
        member.running = Some(RunningChild { child, started_at: Instant::now() });
        member.start_count += 1;
        Ok(())
    }

    /// Kills a process with SIGKILL.
    pub(super) fn kill(&mut self, index: usize) {
        self.members[index].kill();
    }

    pub(super) fn name(&self, index: usize) -> &str {
        &self.members[index].name
    }

    /// The indexes of the running processes with this role.
    pub(super) fn running_indexes(&self, role: Role) -> Vec<usize> {
        (0..self.members.len())
            .filter(|index| self.members[*index].role == role && self.members[*index].running.is_some())
            .collect()
    }

    /// The REST address of a JobManager.
    pub(super) fn rest_address(&self, index: usize) -> String {
        format!("127.0.0.1:{}", self.members[index].rest_port)
    }

    /// The JobManager with this RPC address.
    pub(super) fn find_by_rpc_address(&self, address: &str) -> Option<usize> {
        let port: u16 = address.rsplit_once(':')?.1.parse().ok()?;
        self.members.iter().position(|member| member.role == Role::JobManager && member.rpc_port == port)
    }

    /// The total CPU time of all processes across restarts, in seconds.
    pub(super) fn cpu_s(&self) -> f64 {
        self.members.iter().map(|member| member.usage().cpu_s).sum()
    }

    /// The resource usage of each process.
    pub(super) fn usage(&self) -> Vec<ProcessUsage> {
        self.members
            .iter()
            .map(|member| {
                let usage = member.usage();
                let wall = member.wall_time
                    + member.running.as_ref().map_or(Duration::ZERO, |running| running.started_at.elapsed());
                // Report no usage if the peak memory is zero, which means that /proc is unavailable.
                let is_measured = usage.peak_bytes > 0;
                ProcessUsage {
                    name: member.name.clone(),
                    starts: member.start_count,
                    wall_s: wall.as_secs_f64(),
                    cpu_s: is_measured.then_some(usage.cpu_s),
                    peak_mib: is_measured.then_some(usage.peak_bytes as f64 / f64::from(1 << 20)),
                }
            })
            .collect()
    }

    /// Describes a process that has exited unexpectedly, with the tail of its log.
    pub(super) fn unexpected_exit(&mut self) -> Option<String> {
        for member in &mut self.members {
            let Some(running) = &mut member.running else { continue };
            if let Ok(Some(status)) = running.child.try_wait() {
                let log = self.directory.join("logs").join(format!("{}.log", member.name));
                let text = std::fs::read_to_string(&log).unwrap_or_default();
                let last = text.lines().last().unwrap_or("no log output");
                return Some(format!("{} exited unexpectedly with {status}: {last}", member.name));
            }
        }
        None
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        self.members.iter_mut().rev().for_each(ManagedProcess::kill);
    }
}

impl ManagedProcess {
    fn new(name: &str, role: Role, arguments: Vec<String>, (rest_port, rpc_port): (u16, u16)) -> Self {
        Self {
            name: name.to_owned(),
            role,
            arguments,
            rest_port,
            rpc_port,
            running: None,
            start_count: 0,
            wall_time: Duration::ZERO,
            cpu_s: 0.0,
            peak_bytes: 0,
        }
    }

    /// The resource usage so far, across restarts.
    fn usage(&self) -> Usage {
        let now = self.running.as_ref().and_then(|running| Usage::of(running.child.id())).unwrap_or_default();
        Usage { cpu_s: self.cpu_s + now.cpu_s, peak_bytes: self.peak_bytes.max(now.peak_bytes) }
    }

    fn kill(&mut self) {
        let usage = self.usage();
        let Some(mut running) = self.running.take() else { return };
        (self.cpu_s, self.peak_bytes) = (usage.cpu_s, usage.peak_bytes);
        // Ignore the errors: `kill` fails only if the process has already exited.
        let _ = running.child.kill();
        let _ = running.child.wait();
        self.wall_time += running.started_at.elapsed();
    }
}

fn keeper_arguments(directory: &Path, port: u16) -> Vec<String> {
    let data = directory.join("zookeeper").display().to_string();
    let port = port.to_string();
    let arguments = [
        "keeper",
        "--data-dir",
        &data,
        "--client-port",
        &port,
        "--listen",
        "127.0.0.1",
        "--set",
        "maxClientCnxns=0",
        "--set",
        "4lw.commands.whitelist=*",
    ];
    arguments.map(str::to_owned).to_vec()
}
