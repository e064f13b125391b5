//! The options and the driver of `streamkeeper bench cluster`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use streamkeeper_cli::Failure;
use streamkeeper_cli::output::print;
use streamkeeper_cluster::rest::bodies::cluster::ConfigEntry;

use super::bench::{Bench, BenchParameters};
use super::compare::compare;
use super::consistency::ReplicaConsistency;
use super::environment::{self, CpuTicks};
use super::jobs::JOB_SETTINGS;
use super::plan::{self, ScheduledFault};
use super::processes::{ClusterTopology, Processes};
use super::report::{MAX_BYTES, Report, Settings, VERSION};
use super::rest::BenchClient;
use super::run::BenchProgress;
use super::sections::sections;
use super::sink::ArrivalLog;
use super::{ensemble, html, text};

/// How long to wait for all of the cluster's processes to start.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);

/// Duration of the steady-load phase when there are no faults.
const FAULT_FREE_DURATION_S: u64 = 30;

const QUICK_PLAN: &str = include_str!("plan-quick.txt");

/// The arguments of `streamkeeper bench cluster`.
#[derive(Args, Debug)]
#[command(after_help = concat!("\
Starts a temporary cluster (ZooKeeper, JobManagers, TaskManagers) on free ports and measures:
  - peak throughput of ZooKeeper and of a job with keyed state, then latency at fractions of that peak
  - availability during the fault plan, and whether the committed output equals that of a fault-free run

Writes report.txt, report.json and report.html to the output directory. The next run is compared with \
report.json. A run takes under five minutes, or about one with --quick.

Each line of a fault plan is `SECOND FAULT [SECONDS]`: the time, the fault, and the delay before the \
process restarts (3 s). The faults are leader-kill, worker-kill and zookeeper-restart; each sends SIGKILL. \
The built-in plan:
", include_str!("plan.txt"), "
With -m, a running cluster is measured without faults. It needs twice as many free slots as the \
parallelism. Its TaskManagers must be able to write to the output directory, which receives the \
exactly-once output files.

Exit codes: 0 success, 1 the benchmark failed or the output was incorrect, 2 invalid options."))]
pub(crate) struct ClusterBenchArgs {
    /// The directory for the report and the cluster's data. Avoid tmpfs, where fsync has no effect.
    #[arg(short, long, value_name = "DIR", default_value = "target/bench-cluster")]
    output: PathBuf,
    /// Run fewer and shorter cases, with a short fault plan.
    #[arg(long)]
    quick: bool,
    /// Read the fault plan from a file.
    #[arg(long, value_name = "FILE")]
    plan: Option<PathBuf>,
    /// Do not inject faults.
    #[arg(long, conflicts_with = "plan")]
    no_faults: bool,
    /// Benchmark the running cluster with this REST address, instead of starting one.
    #[arg(short = 'm', long = "jobmanager", value_name = "HOST:PORT")]
    jobmanager: Option<String>,
    /// The number of JobManagers to start.
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=8))]
    job_managers: u16,
    /// The number of TaskManagers to start.
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=8))]
    task_managers: u16,
    /// The parallelism of the jobs.
    #[arg(short, long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=64))]
    parallelism: u16,
    /// Set a configuration key for the started processes and the jobs. May be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Print the report as JSON.
    #[arg(long)]
    json: bool,
    /// Keep the cluster's directory and logs after the run.
    #[arg(long)]
    keep: bool,
}

/// Measures a cluster.
pub(crate) fn run(args: &ClusterBenchArgs) -> Result<(), Failure> {
    let faults = fault_plan(args)?;
    for pair in &args.set {
        if !pair.contains('=') {
            return Err(Failure::usage(format!("--set {pair}: expected --set KEY=VALUE")));
        }
    }

    let parameters = bench_parameters(args);
    let fault_phase_s = if faults.is_empty() {
        if args.quick { FAULT_FREE_DURATION_S / 3 } else { FAULT_FREE_DURATION_S }
    } else {
        plan::duration_s(&faults, parameters.post_fault_margin_s)
    };

    let invalid = |e: std::io::Error| Failure::usage(format!("--output {}: {e}", args.output.display()));
    std::fs::create_dir_all(&args.output).map_err(invalid)?;
    let output = args.output.canonicalize().map_err(invalid)?;
    let progress = BenchProgress::begin(estimate_duration_s(&parameters, fault_phase_s))?;

    // Create the directory before the processes, so that they stop before it is deleted.
    let work_dir = tempfile::Builder::new().prefix("cluster-").tempdir_in(&output).map_err(invalid)?;
    let report = run_benchmark(args, &faults, parameters, fault_phase_s, progress, work_dir.path());
    if args.keep {
        eprintln!("The cluster's files and logs are in {}", work_dir.keep().display());
    } else {
        work_dir.close().map_err(|e| Failure::job(format!("cannot delete the cluster's directory: {e}")))?;
    }

    let mut report = report?;
    // Report the output directory, because the temporary directory's name differs between runs.
    report.environment.directory = output.display().to_string();
    if args.jobmanager.is_none() {
        eprintln!(
            "The cluster's processes were stopped{}.",
            if args.keep { "" } else { ", and its files deleted" }
        );
    }
    write_report(args, &report, &output)
}

/// The fault plan that the arguments select.
fn fault_plan(args: &ClusterBenchArgs) -> Result<Vec<ScheduledFault>, Failure> {
    if args.jobmanager.is_some() {
        if args.plan.is_some() {
            return Err(Failure::usage(
                "--plan kills processes, so it cannot be used with an existing cluster: omit -m to \
                 have the benchmark start its own",
            ));
        }
        return Ok(Vec::new());
    }
    if args.no_faults {
        return Ok(Vec::new());
    }
    let Some(path) = &args.plan else {
        let built_in = if args.quick { QUICK_PLAN } else { plan::DEFAULT_PLAN };
        return plan::parse(built_in)
            .map_err(|reason| Failure::usage(format!("the built-in plan, {reason}")));
    };
    let invalid = |reason: String| Failure::usage(format!("--plan {}: {reason}", path.display()));
    let text = streamkeeper_text::read_file(path, plan::MAX_BYTES).map_err(|e| invalid(e.to_string()))?;
    plan::parse(&text).map_err(invalid)
}

fn bench_parameters(args: &ClusterBenchArgs) -> BenchParameters {
    let (warm_up, measured, shares, margin_s) = if args.quick {
        (1, 3, vec![25.0, 50.0, 75.0], 6.0)
    } else {
        (2, 8, vec![10.0, 25.0, 50.0, 75.0, 90.0], 15.0)
    };
    BenchParameters {
        warm_up: Duration::from_secs(warm_up),
        measurement_time: Duration::from_secs(measured),
        load_levels_percent: shares,
        post_fault_margin_s: margin_s,
        verified_job_rows_per_s: 2000,
        parallelism: args.parallelism,
        config_entries: args.set.clone(),
    }
}

/// The estimated duration of a run, in seconds.
fn estimate_duration_s(parameters: &BenchParameters, fault_phase_s: u64) -> u64 {
    let case_s = (parameters.warm_up + parameters.measurement_time).as_secs_f64();
    let case_count = (parameters.load_levels_percent.len() + 1) as f64;
    (5.0 + case_count * (case_s + 1.0 + case_s / 2.0)) as u64 + fault_phase_s + 10
}

/// Runs the whole benchmark. All of its processes have exited when this returns.
fn run_benchmark(
    args: &ClusterBenchArgs,
    faults: &[ScheduledFault],
    parameters: BenchParameters,
    fault_phase_s: u64,
    progress: BenchProgress,
    work_dir: &Path,
) -> Result<Report, Failure> {
    let began = chrono::Utc::now().format("%Y-%m-%d %H:%M:%S UTC").to_string();
    progress.set_stage("measuring the machine");
    let mut environment =
        environment::probe(work_dir).map_err(|e| Failure::job(format!("{}: {e}", work_dir.display())))?;
    let ticks = CpuTicks::now();

    let arrival_log = ArrivalLog::default();
    let shares = parameters.load_levels_percent.clone();
    let warm_up_s = parameters.warm_up.as_secs();
    let measured_s = parameters.measurement_time.as_secs();
    let mut bench = Bench {
        progress,
        parameters,
        rest: BenchClient::new(args.jobmanager.iter().cloned().collect())?,
        processes: None,
        arrival_log,
        directory: work_dir.to_owned(),
        not_measured: Vec::new(),
        running_job_ids: Vec::new(),
    };

    let servers = match &args.jobmanager {
        None => Some(start_cluster(args, &mut bench)?),
        Some(address) => {
            zookeeper_quorum(bench.rest.get_from(address, "/jobmanager/config").map_err(Failure::job)?)
        }
    };
    let task_managers = Some(bench.rest.task_manager_count().map_err(Failure::job)?);

    let zookeeper = match &servers {
        Some(servers) => {
            environment.zookeeper = ensemble::version(servers).unwrap_or_else(|| "unknown".into());
            Some(bench.measure_zookeeper(servers)?)
        }
        None => {
            bench.not_measured.push(
                "ZooKeeper requests: the cluster's configuration has no high-availability.zookeeper.quorum"
                    .into(),
            );
            None
        }
    };
    let stream = bench.measure_streaming()?;
    let (fault_phase, rows) = bench.run_fault_phase(faults, fault_phase_s, stream.maximum.per_s)?;
    let replicas = servers.as_deref().map_or_else(
        || ReplicaConsistency::Unknown("the ZooKeeper servers are unknown".into()),
        ensemble::check_replicas,
    );

    environment.stolen_percent =
        CpuTicks::now().zip(ticks).and_then(|(now, before)| now.stolen_percent(&before));
    let mut processes = bench.processes.as_ref().map(Processes::usage).unwrap_or_default();
    if !processes.is_empty() {
        processes.push(own_usage(&bench.progress));
    } else {
        bench
            .not_measured
            .push("CPU time and memory of the cluster: the benchmark did not start its processes".into());
    }
    let own_cpu_s: Option<f64> = processes.iter().map(|process| process.cpu_s).sum();
    if let (Some((now, before)), Some(own_cpu_s), true) =
        (CpuTicks::now().zip(ticks), own_cpu_s, !processes.is_empty())
    {
        environment.others_percent = now.other_processes_percent(&before, own_cpu_s);
    }
    note_missing_percentiles(&mut bench.not_measured, &stream.levels, "rows");

    let configuration = match &args.jobmanager {
        Some(_) => args.set.clone(),
        None => std::iter::once(format!("taskmanager.numberOfTaskSlots={}", slots_per_task_manager(args)))
            .chain(args.set.iter().cloned())
            .collect(),
    };
    Ok(Report {
        v: VERSION,
        began,
        wall_s: bench.progress.elapsed().as_secs_f64(),
        settings: Settings {
            cluster: args
                .jobmanager
                .as_ref()
                .map_or_else(|| "processes of its own".into(), |address| format!("the one at {address}")),
            job_managers: args.jobmanager.is_none().then_some(usize::from(args.job_managers)),
            task_managers,
            parallelism: args.parallelism,
            shares,
            warm_up_s,
            measured_s,
            watched_s: fault_phase_s,
            sink: if args.jobmanager.is_none() { "print" } else { "files" }.into(),
            plan: faults.iter().map(|p| format!("{} {} {}", p.at_s, p.fault.name(), p.downtime_s)).collect(),
            configuration,
            job_configuration: JOB_SETTINGS.iter().map(|(key, value)| format!("{key}={value}")).collect(),
        },
        environment,
        zookeeper,
        stream: Some(stream),
        faults: Some(fault_phase),
        rows,
        replicas,
        processes,
        not_measured: bench.not_measured.clone(),
    })
}

/// The slots per TaskManager: enough for all tasks of the two concurrent jobs.
fn slots_per_task_manager(args: &ClusterBenchArgs) -> usize {
    usize::from(args.parallelism) * 2
}

/// Starts the cluster, waits for all of its processes, and returns its ZooKeeper address.
fn start_cluster(args: &ClusterBenchArgs, bench: &mut Bench) -> Result<String, Failure> {
    bench.progress.set_stage("starting the cluster");
    let topology = ClusterTopology {
        job_managers: usize::from(args.job_managers),
        task_managers: usize::from(args.task_managers),
        slots: slots_per_task_manager(args),
        config_entries: args.set.clone(),
    };
    let mut processes =
        Processes::new(&topology, &bench.directory, bench.arrival_log.clone()).map_err(Failure::job)?;
    let servers = processes.zookeeper_address();
    bench.rest = BenchClient::new(processes.rest_addresses())?;
    processes.start_all().map_err(Failure::job)?;
    bench.processes = Some(processes);

    let progress = &bench.progress;
    let rest = &bench.rest;
    let expected = usize::from(args.task_managers);
    let cluster = &mut bench.processes;
    let started = progress.poll_until(STARTUP_TIMEOUT, || {
        if let Some(message) = cluster.as_mut().and_then(Processes::unexpected_exit) {
            return Err(Failure::job(message));
        }
        Ok((rest.task_manager_count() == Ok(expected)).then_some(()))
    })?;
    started.map(|()| servers).ok_or_else(|| {
        Failure::job(format!(
            "the cluster did not start completely within {} s; use --keep to retain its logs",
            STARTUP_TIMEOUT.as_secs()
        ))
    })
}

/// The ZooKeeper connect string in a JobManager's configuration.
fn zookeeper_quorum(configuration: Vec<ConfigEntry>) -> Option<String> {
    Some(configuration.into_iter().find(|entry| entry.key == "high-availability.zookeeper.quorum")?.value)
}

/// The resource usage of the benchmark process itself.
fn own_usage(progress: &BenchProgress) -> super::report::ProcessUsage {
    let usage = streamkeeper_dataflow::monitoring::resource_usage::Usage::now();
    super::report::ProcessUsage {
        name: "bench".into(),
        starts: 1,
        wall_s: progress.elapsed().as_secs_f64(),
        cpu_s: Some(usage.cpu_s),
        peak_mib: Some(usage.peak_bytes as f64 / f64::from(1 << 20)),
    }
}

fn note_missing_percentiles(
    not_measured: &mut Vec<String>,
    levels: &[super::report::LoadLevel],
    workload: &str,
) {
    for level in levels.iter().filter(|level| level.latency.p999_ms.is_none()) {
        not_measured.push(format!(
            "p99.9 of {workload} at {} %: {} samples, but 1000 are needed",
            level.share_percent, level.samples
        ));
    }
}

/// Writes the report, and prints it.
fn write_report(args: &ClusterBenchArgs, report: &Report, output: &Path) -> Result<(), Failure> {
    let path = |name: &str| output.join(name);
    let previous = read_previous_report(&path("report.json"));
    let comparison = compare(report, previous.as_ref().map(Option::as_deref).map_err(Clone::clone));
    let sections = sections(report, &comparison);
    let text = text::render_text(&sections);
    let json = serde_json::to_string_pretty(report).map_err(Failure::job)? + "\n";
    if json.len() as u64 > MAX_BYTES {
        return Err(Failure::job(format!("the report has {} bytes, more than {MAX_BYTES}", json.len())));
    }

    if matches!(previous, Ok(Some(_))) {
        std::fs::rename(path("report.json"), path("previous.json"))
            .map_err(|e| Failure::job(format!("{}: {e}", path("previous.json").display())))?;
    }
    let page = html::render_page(&format!("Streamkeeper cluster, {}", report.began), &sections);
    for (name, content) in [("report.json", &json), ("report.txt", &text), ("report.html", &page)] {
        let temporary = path(&format!(".{name}"));
        let path = path(name);
        let write = std::fs::write(&temporary, content).and_then(|()| std::fs::rename(&temporary, &path));
        write.map_err(|e| Failure::job(format!("{}: {e}", path.display())))?;
    }

    print(if args.json { &json } else { &text })?;
    eprintln!("The report is in {}: report.html, report.txt, report.json", output.display());
    match &report.rows {
        Some(rows) if rows.percent < 100.0 => Err(Failure::job(format!(
            "the output was wrong: {} rows are missing and {} are extra, of {} expected",
            rows.missing, rows.extra, rows.expected
        ))),
        None => Err(Failure::job("the output could not be checked; see “Not measured”")),
        _ => Ok(()),
    }
}

/// Reads the previous run's JSON report, if any.
fn read_previous_report(path: &Path) -> Result<Option<String>, String> {
    match std::fs::metadata(path) {
        Ok(metadata) if metadata.len() > MAX_BYTES => {
            Err(format!("the file is too large: {} bytes", metadata.len()))
        }
        Ok(_) => std::fs::read_to_string(path).map(Some).map_err(|e| e.to_string()),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(e.to_string()),
    }
}
