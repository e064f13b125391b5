//! The cluster under test, and the benchmark cases that put load on it.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use streamkeeper_cli::Failure;
use streamkeeper_cluster::rest::bodies::job_details::JobDetails;
use streamkeeper_coordination::jobs::JobState;

use super::jobs::{self, Sink};
use super::measure::{self, Measurement, MeasurementWindow};
use super::processes::Processes;
use super::report::{LoadLevel, MaxThroughput, WorkloadResult};
use super::requests::BenchZnode;
use super::rest::BenchClient;
use super::run::BenchProgress;
use super::schedule::{Arrival, Arrivals, Schedule, choose_sample_stride};
use super::sink::{ArrivalLog, DirectoryPoller, now_us};

/// How long a job may take to deliver its first row to the sink.
const FIRST_ROW_TIMEOUT: Duration = Duration::from_secs(30);

/// How long to wait for outstanding rows and responses after the measurement window.
pub(super) const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the file sink may take to commit at full load, when checkpoint barriers queue behind rows.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Target number of sampled rows per second.
const SAMPLES_PER_S: f64 = 1000.0;

/// The sampling interval, in rows, for a job without a rate limit. It is prime, so that every subtask is
/// sampled.
const UNTHROTTLED_SAMPLE_STRIDE: u64 = 1009;

/// The parameters of a benchmark run.
#[derive(Debug, Clone)]
pub(super) struct BenchParameters {
    pub(super) warm_up: Duration,
    pub(super) measurement_time: Duration,
    /// The load levels, in percent of the maximum throughput.
    pub(super) load_levels_percent: Vec<f64>,
    /// How many seconds to keep measuring after the last fault has ended.
    pub(super) post_fault_margin_s: f64,
    /// The rate, in rows per second, of the job whose output is verified.
    pub(super) verified_job_rows_per_s: u64,
    pub(super) parallelism: u16,
    /// The user's configuration entries for processes and jobs.
    pub(super) config_entries: Vec<String>,
}

/// The cluster under test, with the clients and parameters for measuring it.
pub(super) struct Bench {
    pub(super) progress: BenchProgress,
    pub(super) parameters: BenchParameters,
    pub(super) rest: BenchClient,
    /// The cluster's processes, or `None` for an external cluster.
    pub(super) processes: Option<Processes>,
    pub(super) arrival_log: ArrivalLog,
    /// The directory for scripts and output.
    pub(super) directory: PathBuf,
    /// Notes for the report on what could not be measured, and why.
    pub(super) not_measured: Vec<String>,
    /// The ids of the running jobs.
    pub(super) running_job_ids: Vec<String>,
}

/// Cancels the benchmark's jobs, so that none remain on an external cluster.
impl Drop for Bench {
    fn drop(&mut self) {
        if self.processes.is_some() {
            return;
        }
        for job in &self.running_job_ids {
            // Ignore a failed cancellation: the job may have ended, or the cluster may be unreachable.
            let _ = self.rest.cancel(job);
            let deadline = Instant::now() + DRAIN_TIMEOUT;
            while Instant::now() < deadline && self.rest.job(job).is_ok_and(|job| !job.state.is_terminal()) {
                std::thread::sleep(Duration::from_millis(50));
            }
        }
    }
}

/// A running job that generates load.
pub(super) struct RunningLoad {
    name: String,
    pub(super) job: String,
    rows_per_s: Option<u64>,
    /// The sampling interval, in rows.
    pub(super) sample_stride: u64,
    _poller: Option<DirectoryPoller>,
}

impl Bench {
    fn uses_print_sink(&self) -> bool {
        self.processes.is_some()
    }

    /// Fails if the run was interrupted, or a process has exited unexpectedly.
    pub(super) fn check_health(&mut self) -> Result<(), Failure> {
        self.progress.check_interrupted()?;
        match self.processes.as_mut().and_then(Processes::unexpected_exit) {
            Some(message) => Err(Failure::job(message)),
            None => Ok(()),
        }
    }

    /// The total CPU time of the cluster's processes in seconds, or `None` for an external cluster.
    pub(super) fn cpu_s(&self) -> Option<f64> {
        self.processes.as_ref().map(Processes::cpu_s)
    }

    pub(super) fn write_script(&self, name: &str, text: &str) -> Result<PathBuf, Failure> {
        let path = self.directory.join(format!("{name}.sql"));
        std::fs::write(&path, text).map_err(|e| Failure::job(format!("{}: {e}", path.display())))?;
        Ok(path)
    }

    /// Submits a script and returns the job id.
    pub(super) fn submit(&mut self, name: &str, text: &str) -> Result<String, Failure> {
        let script = self.write_script(name, text)?;
        let BenchParameters { parallelism, config_entries, .. } = &self.parameters;
        let job =
            self.rest.submit(&script, *parallelism, config_entries, &self.directory).map_err(Failure::job)?;
        self.running_job_ids.push(job.clone());
        Ok(job)
    }

    /// Submits a load job, and waits until its first row reaches the sink.
    pub(super) fn start_load(&mut self, name: &str, per_s: Option<u64>) -> Result<RunningLoad, Failure> {
        let subtasks = u64::from(self.parameters.parallelism);
        let sample_stride = per_s.map_or(UNTHROTTLED_SAMPLE_STRIDE, |per_s| {
            choose_sample_stride(per_s as f64, SAMPLES_PER_S, subtasks)
        });

        self.arrival_log.start_recording(name);
        let output = self.directory.join(name);
        let sink = if self.uses_print_sink() { Sink::Print } else { Sink::Files(&output) };
        let poller = (!self.uses_print_sink()).then(|| self.arrival_log.follow_files(name, &output));
        let job = self.submit(name, &jobs::load_script(name, per_s, sample_stride, sink))?;

        let arrival_log = self.arrival_log.clone();
        let arrived = self.progress.poll_until(FIRST_ROW_TIMEOUT, || {
            Ok((arrival_log.with_arrivals(name, Arrivals::len) > 0).then_some(()))
        })?;
        self.check_health()?;
        if arrived.is_none() {
            let JobDetails { state, error, .. } = self.rest.job(&job).map_err(Failure::job)?;
            let reason = error.map_or_else(String::new, |error| format!(", {error}"));
            return Err(Failure::job(format!(
                "no row of job {job} reached its sink within {} s: the job is {state}{reason}. It \
                 needs {} free slots, and directories that both this process and the TaskManagers \
                 can access",
                FIRST_ROW_TIMEOUT.as_secs(),
                self.parameters.parallelism
            )));
        }
        Ok(RunningLoad { name: name.to_owned(), job, rows_per_s: per_s, sample_stride, _poller: poller })
    }

    /// Cancels a load job, and returns the sampled rows that reached the sink.
    pub(super) fn stop_load(&mut self, load: RunningLoad) -> Result<Arrivals, Failure> {
        let arrivals = self.arrival_log.take(&load.name);
        // Retry, because there may be no leader at the moment.
        self.progress.poll_until(DRAIN_TIMEOUT * 2, || Ok(self.rest.cancel(&load.job).ok()))?;
        let ended = self.progress.poll_until(DRAIN_TIMEOUT * 2, || {
            // Keep polling after an error, because a new leader may not have recovered the job yet.
            Ok(self.rest.job(&load.job).ok().map(|job| job.state).filter(|state| state.is_terminal()))
        })?;
        self.running_job_ids.retain(|job| *job != load.job);

        match ended {
            Some(JobState::Canceled) => {}
            Some(state) => {
                return Err(Failure::job(format!("the job of load {} ended as {state}", load.name)));
            }
            None => return Err(Failure::job(format!("job {} did not end when it was cancelled", load.job))),
        }

        if arrivals.dropped > 0 {
            self.not_measured.push(format!(
                "{} rows of load {}: the sample limit was reached",
                arrivals.dropped, load.name
            ));
        }
        Ok(arrivals)
    }

    /// Warms up, then waits for one measurement window. Returns the window and its CPU time.
    fn measure_window(&mut self) -> Result<(MeasurementWindow, Option<f64>), Failure> {
        self.progress.sleep(self.parameters.warm_up)?;
        let from_ms = now_us() / 1000;
        let cpu = self.cpu_s();
        self.progress.sleep(self.parameters.measurement_time)?;
        let cpu = self.cpu_s().zip(cpu).map(|(now, before)| now - before);
        self.check_health()?;
        Ok((MeasurementWindow { from_ms, to_ms: now_us() / 1000 }, cpu))
    }

    /// Waits, up to a timeout, until the sampled rows that were scheduled in `window` reach the sink.
    pub(super) fn drain(&self, load: &RunningLoad, window: MeasurementWindow) -> Result<(), Failure> {
        let Some(per_s) = load.rows_per_s else { return Ok(()) };
        let timeout = if self.uses_print_sink() { DRAIN_TIMEOUT } else { COMMIT_TIMEOUT };
        let drained = self.progress.poll_until(timeout, || {
            let done = self.arrival_log.with_arrivals(&load.name, |arrivals| {
                let schedule = Schedule::infer(arrivals, per_s as f64, load.sample_stride)?;
                schedule
                    .samples_due_between(window.from_ms, window.to_ms)
                    .all(|(n, _)| arrivals.get(n).is_some())
                    .then_some(())
            });
            Ok(done)
        });
        drained.map(drop)
    }

    /// Waits until all of a window's rows are committed. A commit covers all subtasks, so it suffices that
    /// one row scheduled after the window has arrived.
    fn wait_until_committed(&self, load: &RunningLoad, window: MeasurementWindow) -> Result<bool, Failure> {
        let found = self.progress.poll_until(COMMIT_TIMEOUT, || {
            let has_later_arrival =
                |arrivals: &Arrivals| arrivals.iter().any(|arrival| arrival.due_ms >= window.to_ms);
            Ok(self.arrival_log.with_arrivals(&load.name, has_later_arrival).then_some(()))
        })?;
        Ok(found.is_some())
    }

    /// Measures the streaming workload at maximum throughput, and at fractions of it.
    pub(super) fn measure_streaming(&mut self) -> Result<WorkloadResult, Failure> {
        self.progress.set_stage("rows: maximum throughput");
        let load = self.start_load("rows-max", None)?;
        let (window, cpu) = self.measure_window()?;
        if !self.uses_print_sink() && !self.wait_until_committed(&load, window)? {
            return Err(Failure::job(format!(
                "the load job completed no checkpoint within {} s after the measurement window, so \
                 its rows were not committed",
                COMMIT_TIMEOUT.as_secs()
            )));
        }

        let sample_stride = load.sample_stride;
        let arrivals = self.stop_load(load)?;
        let per_s = self.rows_per_second(&arrivals, window, sample_stride);
        if per_s.value < 1.0 {
            return Err(Failure::job("no row arrived in the measurement window"));
        }
        let per_cpu_s = cpu.filter(|cpu| *cpu > 0.0).map(|cpu| per_s.value * window.seconds() / cpu);

        let mut levels = Vec::new();
        for share in self.parameters.load_levels_percent.clone() {
            levels.push(self.measure_load_level(share, per_s)?);
        }
        Ok(WorkloadResult { maximum: MaxThroughput { per_s, per_cpu_s, latency: None }, levels })
    }

    /// The rows per second in a window. Files arrive in one burst per checkpoint, so their rows are counted
    /// by scheduled time instead of arrival time.
    fn rows_per_second(
        &self,
        arrivals: &Arrivals,
        window: MeasurementWindow,
        sample_stride: u64,
    ) -> Measurement {
        let by_arrival = self.uses_print_sink();
        let time = |arrival: &Arrival| if by_arrival { arrival.arrived_us / 1000 } else { arrival.due_ms };
        measure::events_per_second(arrivals.iter().map(time), window, sample_stride)
    }

    fn measure_load_level(&mut self, share_percent: f64, maximum: Measurement) -> Result<LoadLevel, Failure> {
        let per_s = ((maximum.value * share_percent / 100.0) as u64).max(1);
        self.progress.set_stage(&format!("rows: {share_percent} % of the maximum, {per_s} per second"));
        let load = self.start_load(&format!("rows-{share_percent}"), Some(per_s))?;
        let (window, cpu) = self.measure_window()?;
        self.drain(&load, window)?;
        let deadline_ms = now_us() / 1000;
        let sample_stride = load.sample_stride;
        let arrivals = self.stop_load(load)?;

        let offered_per_s = per_s as f64;
        let schedule = Schedule::infer(&arrivals, offered_per_s, sample_stride)
            .ok_or_else(|| Failure::job("no row arrived in the measurement window"))?;
        let rows = measure::row_latencies(&arrivals, &schedule, window, deadline_ms);
        Ok(LoadLevel {
            share_percent,
            offered_per_s,
            achieved_per_s: self.rows_per_second(&arrivals, window, sample_stride),
            latency: rows.latency,
            samples: rows.scheduled_samples,
            missing: rows.missing,
            cpu_cores: cpu.map(|cpu| cpu / window.seconds()),
        })
    }

    /// Measures the ZooKeeper workload at maximum throughput, and at fractions of it.
    pub(super) fn measure_zookeeper(&mut self, servers: &str) -> Result<WorkloadResult, Failure> {
        self.progress.set_stage("ZooKeeper requests: maximum throughput");
        let target = BenchZnode::new(servers).map_err(Failure::job)?;
        let warm_up = self.parameters.warm_up / 2;
        let measurement_time = self.parameters.measurement_time / 2;
        let cpu = self.cpu_s();
        let maximum = target.measure_max_throughput(warm_up, measurement_time).map_err(Failure::job)?;
        let total_requests = maximum.per_s.value * (warm_up + measurement_time).as_secs_f64();
        let cpu = self.cpu_s().zip(cpu).map(|(now, before)| now - before);

        let mut levels = Vec::new();
        for share_percent in self.parameters.load_levels_percent.clone() {
            self.check_health()?;
            let offered_per_s = (maximum.per_s.value * share_percent / 100.0).max(1.0);
            self.progress.set_stage(&format!(
                "ZooKeeper requests: {share_percent} % of the maximum, {offered_per_s:.0} per second"
            ));
            let cpu = self.cpu_s();
            let results =
                target.measure_open_loop(offered_per_s, warm_up, measurement_time).map_err(Failure::job)?;
            let cpu = self.cpu_s().zip(cpu).map(|(now, before)| now - before);
            levels.push(LoadLevel {
                share_percent,
                offered_per_s,
                achieved_per_s: results.per_s,
                latency: results.latency,
                samples: results.samples,
                missing: results.missing,
                cpu_cores: cpu.map(|cpu| cpu / (warm_up + measurement_time).as_secs_f64()),
            });
        }

        target.close();
        let per_cpu_s = cpu.filter(|cpu| *cpu > 0.0).map(|cpu| total_requests / cpu);
        let maximum = MaxThroughput { per_s: maximum.per_s, per_cpu_s, latency: Some(maximum.latency) };
        Ok(WorkloadResult { maximum, levels })
    }
}
