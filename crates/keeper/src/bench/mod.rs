//! A load generator for ZooKeeper servers, which compares this server with another one in the same run.
//!
//! Both servers are started by a command ([`Options::server`], [`Options::against`]) on empty directories,
//! and alternate case by case, so that both run under the same conditions. The load comes from a
//! single-threaded `poll` loop that sends and receives raw frames. The server's CPU time and memory are read
//! from `/proc` for the command's processes.

mod cases;
mod connect;
mod connections;
mod drive;
mod machine;
mod report;
mod server;

use std::io::Write;
use std::path::PathBuf;
use std::time::{Duration, Instant};

pub use cases::Case;
use drive::Measurements;
use server::Server;

/// The benchmark options.
#[derive(Debug, Clone)]
pub struct Options {
    /// The command that starts the server to measure, with `{port}` and `{data}` placeholders.
    pub server: String,
    /// The command that starts the server to compare with.
    pub against: Option<String>,
    /// The first server's port. The second server uses the next one.
    pub port: u16,
    /// The servers' data directory, which is emptied before the run.
    pub data: PathBuf,
    /// The cases to run.
    pub cases: Vec<Case>,
    /// The connection counts with which each case runs.
    pub connections: Vec<usize>,
    /// The pipeline depths: requests in flight per connection.
    pub depths: Vec<usize>,
    /// Seconds per case.
    pub seconds: f64,
    /// If set, also measures the memory use with this many znodes.
    pub znodes: Option<usize>,
}

/// Why the benchmark failed.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// A file or socket operation failed.
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// A client request failed.
    #[error("{0}")]
    Client(#[from] streamkeeper_zk_client::client::Error),
    /// The server does not start.
    #[error("the server failed to start: {reason}\n  command: {command}\n  its output: {}", log.display())]
    Start {
        /// The command line.
        command: String,
        /// The file with the server's output.
        log: PathBuf,
        /// The cause of the failure.
        reason: String,
    },
    /// The server process exited.
    #[error("it exited with {0}")]
    Ended(std::process::ExitStatus),
    /// The server closed a connection.
    #[error("the server closed a connection in the middle of a case")]
    Closed,
    /// This many requests got no response.
    #[error("{0} requests got no response within 20 s")]
    Silent(usize),
    /// A response does not belong to the oldest pending request.
    #[error("the server responded to request {got}, expected {wanted}")]
    Disorder {
        /// The response's xid.
        got: i32,
        /// The expected xid.
        wanted: i32,
    },
    /// The server rejected a request that a case depends on.
    #[error("{} failed with error {err}", streamkeeper_zk_client::proto::numbers::op::name(*.op))]
    Refused {
        /// The request's opcode.
        op: i32,
        /// The error code.
        err: i32,
    },
}

type Result<T> = std::result::Result<T, Failure>;

/// Number of server starts from which the median time from exec to the first create is computed.
const STARTUP_SAMPLES: usize = 3;

/// One case, measured on one server.
#[derive(Debug, Clone)]
struct Row {
    measured: Measurements,
    /// CPU time of the server.
    cpu: Duration,
    /// CPU time of the load generator.
    generator_cpu: Duration,
    rss_mib: f64,
}

/// Runs the benchmark, and writes the results table to `out`.
pub fn run(options: &Options, out: &mut dyn Write) -> Result<()> {
    std::fs::create_dir_all(&options.data)?;
    let mut servers = vec![start(&options.server, options.port, options, "server-a", out)?];
    if let Some(against) = &options.against {
        servers.push(start(against, options.port + 1, options, "server-b", out)?);
    }

    let versions: Vec<&str> = servers.iter().map(|(server, _)| server.version.as_str()).collect();
    report::print_heading(out, &machine::describe(&options.data)?, &versions, options)?;
    for (server, stats) in &mut servers {
        std::thread::sleep(Duration::from_secs(2));
        stats.idle_rss_mib = server.rss_mib();
        cases::prepare(&server.address)?;
    }

    report::print_table_header(out)?;
    for case in &options.cases {
        for connections in &options.connections {
            let depths = if case.supports_pipelining() { options.depths.as_slice() } else { &[1] };
            for depth in depths {
                let mut rows = Vec::new();
                for (server, _) in &servers {
                    rows.push(measure(*case, server, *connections, *depth, options.seconds)?);
                }
                report::print_row(out, *case, *connections, *depth, &rows)?;
            }
        }
    }

    for (server, stats) in &mut servers {
        stats.final_rss_mib = server.rss_mib();
    }
    let stats: Vec<&StartupStats> = servers.iter().map(|(_, stats)| stats).collect();
    report::print_footer(out, &stats)?;

    if let Some(znodes) = options.znodes {
        let mut costs = Vec::new();
        // Use fresh servers, because the heap size after running all cases is not meaningful.
        drop(servers);
        for (index, command) in
            [Some(&options.server), options.against.as_ref()].into_iter().flatten().enumerate()
        {
            let name = ["server-a", "server-b"][index];
            let server = Server::start(command, options.port + index as u16, &options.data.join(name))?;
            let cpu = server.cpu();
            let elapsed = cases::create_znodes(&server.address, znodes)?;
            let cpu = server.cpu().saturating_sub(cpu);
            std::thread::sleep(Duration::from_secs(2));
            costs.push((server.rss_mib(), elapsed, cpu));
        }
        report::print_znode_costs(out, znodes, &costs)?;
    }
    Ok(())
}

/// A server's startup time and memory use.
#[derive(Debug, Clone, Default)]
struct StartupStats {
    time_to_first_create: Duration,
    idle_rss_mib: f64,
    final_rss_mib: f64,
}

fn start(
    command: &str,
    port: u16,
    options: &Options,
    name: &str,
    out: &mut dyn Write,
) -> Result<(Server, StartupStats)> {
    writeln!(out, "starting {command}")?;
    let data = options.data.join(name);

    let mut times = Vec::new();
    for _ in 1..STARTUP_SAMPLES {
        times.push(Server::start(command, port, &data)?.time_to_first_create);
    }
    let server = Server::start(command, port, &data)?;
    times.push(server.time_to_first_create);

    times.sort();
    Ok((server, StartupStats { time_to_first_create: times[times.len() / 2], ..StartupStats::default() }))
}

fn measure(case: Case, server: &Server, connections: usize, depth: usize, seconds: f64) -> Result<Row> {
    let mut samples = Vec::new();
    let mut take_sample = || samples.push((server.cpu(), server::own_cpu(), Instant::now()));
    let mut measured = cases::measure(case, &server.address, connections, depth, seconds, &mut take_sample)?;
    measured.latencies.sort_unstable();
    let (cpu, own_cpu) = match samples.as_slice() {
        [start, end] => (end.0.saturating_sub(start.0), end.1.saturating_sub(start.1)),
        _ => (Duration::ZERO, Duration::ZERO),
    };
    Ok(Row { measured, cpu, generator_cpu: own_cpu, rss_mib: server.rss_mib() })
}
