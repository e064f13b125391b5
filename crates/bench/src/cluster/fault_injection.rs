//! The benchmark's fault phase: applies a steady load while processes are killed, and runs a bounded job
//! whose output is verified.

use std::path::Path;
use std::time::{Duration, Instant};

use streamkeeper_cli::Failure;
use streamkeeper_coordination::jobs::JobState;

use super::bench::{Bench, DRAIN_TIMEOUT};
use super::consistency::{self, RowConsistency};
use super::jobs;
use super::measure::{self, Measurement, MeasurementWindow};
use super::plan::{Fault, ScheduledFault};
use super::processes::{Processes, Role};
use super::report::{FaultPhaseResult, FaultRecord};
use super::rest::{BenchClient, self_command};
use super::schedule::Schedule;
use super::sink::{committed_files, now_us};

/// The offered load, as a share of the maximum throughput.
const LOAD_SHARE_PERCENT: f64 = 25.0;

/// How long the bounded job, whose output is verified, may take to finish after its input has ended.
const VERIFIED_JOB_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum size of output that is compared.
const MAX_OUTPUT_BYTES: u64 = 256 << 20;

/// A scheduled action: kill a process, or restart it.
enum FaultAction {
    Kill(ScheduledFault),
    /// Restarts a process. Holds the indexes of the process and of its fault record.
    Restart(usize, usize),
}

/// A leader failover in progress: the fault's index, the killed leader's epoch, and the time of the kill.
struct PendingFailover {
    fault_index: usize,
    epoch: u64,
    leader_killed_at: Instant,
}

impl Bench {
    /// Runs the fault plan under a steady load, and measures the cluster for `seconds`. The load is a
    /// fraction of the throughput `maximum`.
    pub(super) fn run_fault_phase(
        &mut self,
        plan: &[ScheduledFault],
        seconds: u64,
        maximum: Measurement,
    ) -> Result<(FaultPhaseResult, Option<RowConsistency>), Failure> {
        let per_s = ((maximum.value * LOAD_SHARE_PERCENT / 100.0) as u64).max(1);
        self.progress.set_stage(&format!("{seconds} s at {per_s} rows/s, with {} faults", plan.len()));
        let load = self.start_load("watched", Some(per_s))?;

        let rows = self.parameters.verified_job_rows_per_s * (seconds + self.parameters.warm_up.as_secs());
        let output = self.directory.join("check");
        let verified_job = self.submit(
            "check",
            &jobs::verified_job_script("check", rows, self.parameters.verified_job_rows_per_s, true, &output),
        )?;
        self.progress.sleep(self.parameters.warm_up)?;

        let from_ms = now_us() / 1000;
        let mut events = self.inject_faults(plan, seconds, &load.job)?;
        let window = MeasurementWindow { from_ms, to_ms: from_ms + seconds as i64 * 1000 };
        self.drain(&load, window)?;
        let deadline_ms = now_us() / 1000;
        let sample_stride = load.sample_stride;
        let arrivals = self.stop_load(load)?;

        let offered_per_s = per_s as f64;
        let schedule = Schedule::infer(&arrivals, offered_per_s, sample_stride)
            .ok_or_else(|| Failure::job("no row arrived during the steady-load phase"))?;
        let measured = measure::row_latencies(&arrivals, &schedule, window, deadline_ms);
        for index in 0..events.len() {
            let fault_time_ms = |event: &FaultRecord| from_ms + (event.at_s * 1000.0) as i64;
            let next_fault_ms = events.get(index + 1).map_or(window.to_ms, fault_time_ms);
            events[index].gap_s =
                measure::longest_gap_s(&arrivals, fault_time_ms(&events[index]), next_fault_ms, deadline_ms);
        }

        let fault_phase = FaultPhaseResult {
            offered_per_s,
            events,
            availability: measure::availability(&arrivals, &schedule, window),
            latency: measured.latency,
            samples: measured.scheduled_samples,
            missing: measured.missing,
            timeline: measure::timeline(&arrivals, &schedule, window, deadline_ms),
        };
        let rows = match self.verify_output(&verified_job, rows, &output)? {
            Ok(rows) => Some(rows),
            Err(reason) => {
                self.not_measured.push(format!("consistency of rows: {reason}"));
                None
            }
        };
        Ok((fault_phase, rows))
    }

    /// Injects each fault at its scheduled time.
    fn inject_faults(
        &mut self,
        plan: &[ScheduledFault],
        seconds: u64,
        job: &str,
    ) -> Result<Vec<FaultRecord>, Failure> {
        let started_at = Instant::now();
        let end = started_at + Duration::from_secs(seconds);
        let after = |seconds: f64| started_at + Duration::from_secs_f64(seconds);
        let mut pending_actions: Vec<(Instant, FaultAction)> =
            plan.iter().map(|planned| (after(planned.at_s), FaultAction::Kill(*planned))).collect();
        let mut events: Vec<FaultRecord> = Vec::new();
        let mut failover: Option<PendingFailover> = None;
        // The attempt numbers of the load job's tasks, before each fault and at the end.
        let mut attempts = Vec::new();

        while Instant::now() < end || !pending_actions.is_empty() {
            self.check_health()?;
            if let Some(index) = pending_actions.iter().position(|(time, _)| *time <= Instant::now()) {
                let (time, action) = pending_actions.remove(index);
                let Some(processes) = &mut self.processes else { continue };
                match action {
                    FaultAction::Kill(planned) => {
                        match choose_victim(processes, &self.rest, planned.fault, events.len()) {
                            Some((process_index, epoch)) => {
                                self.progress.set_stage(&format!(
                                    "{} ({})",
                                    planned.fault.name(),
                                    processes.name(process_index)
                                ));
                                attempts.push(self.rest.task_attempts(job));
                                processes.kill(process_index);
                                let now = Instant::now();
                                if let Some(epoch) = epoch {
                                    failover = Some(PendingFailover {
                                        fault_index: events.len(),
                                        epoch,
                                        leader_killed_at: now,
                                    });
                                }
                                pending_actions.push((
                                    now + Duration::from_secs_f64(planned.downtime_s),
                                    FaultAction::Restart(process_index, events.len()),
                                ));
                                events.push(FaultRecord {
                                    fault: planned.fault.name().into(),
                                    victim: processes.name(process_index).to_owned(),
                                    at_s: now.duration_since(started_at).as_secs_f64(),
                                    back_s: None,
                                    new_leader_s: None,
                                    gap_s: None,
                                    restarted: None,
                                });
                            }
                            // There is no leader at the moment, so postpone the fault for a limited time.
                            None if time.elapsed() < DRAIN_TIMEOUT => {
                                pending_actions.push((time, FaultAction::Kill(planned)))
                            }
                            None => self.not_measured.push(format!(
                                "{} at {} s: no such process was running at that time",
                                planned.fault.name(),
                                planned.at_s
                            )),
                        }
                    }
                    FaultAction::Restart(process_index, event) => {
                        processes.start(process_index).map_err(Failure::job)?;
                        events[event].back_s = Some(started_at.elapsed().as_secs_f64());
                    }
                }
            }

            if let (Some(pending), Some(processes)) = (&failover, &self.processes) {
                let sees_new_leader = |index: &usize| {
                    self.rest
                        .leader(&processes.rest_address(*index))
                        .is_some_and(|(epoch, _)| epoch > pending.epoch)
                };
                if processes.running_indexes(Role::JobManager).iter().any(sees_new_leader) {
                    events[pending.fault_index].new_leader_s =
                        Some(pending.leader_killed_at.elapsed().as_secs_f64());
                    failover = None;
                }
            }
            std::thread::sleep(Duration::from_millis(10));
        }

        attempts.push(self.rest.task_attempts(job));
        for (event, pair) in events.iter_mut().zip(attempts.windows(2)) {
            event.restarted = restarted_task_count(&pair[0], &pair[1]);
        }
        Ok(events)
    }

    /// Waits for the bounded `job`, and compares its committed output with that of a fault-free run in a
    /// single process. The inner error says why the output could not be compared.
    fn verify_output(
        &mut self,
        job: &str,
        rows: u64,
        output: &Path,
    ) -> Result<Result<RowConsistency, String>, Failure> {
        self.progress.set_stage("comparing the output with an undisturbed run");
        let ended = self.progress.poll_until(VERIFIED_JOB_TIMEOUT, || {
            Ok(self
                .rest
                .job(job)
                .ok()
                .filter(|job| job.state.is_terminal())
                .map(|job| (job.state, job.error)))
        })?;
        self.running_job_ids.retain(|id| id != job || ended.is_none());
        match ended {
            Some((JobState::Finished, _)) => {}
            Some((state, error)) => {
                return Ok(Err(format!("the job ended as {state}: {}", error.unwrap_or_default())));
            }
            None => {
                return Ok(Err(format!(
                    "the job had not finished {} s after the end of its input",
                    VERIFIED_JOB_TIMEOUT.as_secs()
                )));
            }
        }

        let expected = self.directory.join("expected");
        let script = self.write_script(
            "expected",
            &jobs::verified_job_script(
                "expected",
                rows,
                self.parameters.verified_job_rows_per_s,
                false,
                &expected,
            ),
        )?;
        let reference_run = self_command()
            .map_err(Failure::job)?
            .args(["sql", "--quiet", "-f"])
            .arg(&script)
            .current_dir(&self.directory)
            .output()
            .map_err(|e| Failure::job(format!("cannot run this program: {e}")))?;
        if !reference_run.status.success() {
            return Ok(Err(format!(
                "the undisturbed run failed: {}",
                String::from_utf8_lossy(&reference_run.stderr).trim()
            )));
        }

        let read = || Ok::<_, String>((read_committed_rows(&expected)?, read_committed_rows(output)?));
        Ok(read().map(|(expected, actual)| {
            consistency::compare(expected.iter().map(String::as_str), actual.iter().map(String::as_str))
        }))
    }
}

/// The number of tasks whose attempt number has changed.
fn restarted_task_count(before: &Option<Vec<u64>>, after: &Option<Vec<u64>>) -> Option<u64> {
    let before = before.as_ref()?;
    let after = after.as_ref()?;
    (before.len() == after.len()).then(|| before.iter().zip(after).filter(|(a, b)| a != b).count() as u64)
}

/// Chooses the process to kill, with its epoch if it is the leader. Returns `None` if there is no candidate.
fn choose_victim(
    processes: &Processes,
    rest: &BenchClient,
    fault: Fault,
    injected_fault_count: usize,
) -> Option<(usize, Option<u64>)> {
    match fault {
        Fault::LeaderKill => {
            let job_managers = processes.running_indexes(Role::JobManager).into_iter();
            let (epoch, address) =
                job_managers.filter_map(|index| rest.leader(&processes.rest_address(index))).max()?;
            let leader = processes.find_by_rpc_address(&address)?;
            processes.running_indexes(Role::JobManager).contains(&leader).then_some((leader, Some(epoch)))
        }
        // Kill the TaskManagers in turn.
        Fault::WorkerKill => {
            let alive = processes.running_indexes(Role::TaskManager);
            alive.get(injected_fault_count % alive.len().max(1)).map(|index| (*index, None))
        }
        Fault::ZookeeperRestart => {
            processes.running_indexes(Role::Keeper).first().map(|index| (*index, None))
        }
    }
}

/// The rows of all tables below a directory, each with its table's name.
fn read_committed_rows(directory: &Path) -> Result<Vec<String>, String> {
    let fail = |e: std::io::Error| format!("{}: {e}", directory.display());
    let mut rows = Vec::new();
    let mut bytes = 0;
    for table in std::fs::read_dir(directory).map_err(fail)? {
        let table = table.map_err(fail)?;
        let name = table.file_name().to_string_lossy().into_owned();
        for file in committed_files(&table.path()) {
            bytes += std::fs::metadata(&file).map_err(fail)?.len();
            if bytes > MAX_OUTPUT_BYTES {
                return Err(format!("the output is larger than {MAX_OUTPUT_BYTES} bytes"));
            }
            let text = std::fs::read_to_string(&file).map_err(fail)?;
            rows.extend(text.lines().map(|line| format!("{name}: {line}")));
        }
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_with_a_new_attempt_counts_as_restarted() {
        let count = |before: &[u64], after: &[u64]| {
            restarted_task_count(&Some(before.to_vec()), &Some(after.to_vec()))
        };
        assert_eq!(
            (count(&[1, 1, 2], &[1, 2, 3]), count(&[1], &[1]), count(&[1], &[1, 1])),
            (Some(2), Some(0), None)
        );
        assert_eq!(restarted_task_count(&None, &Some(vec![1])), None);
    }

    #[test]
    fn committed_rows_are_prefixed_with_their_table_name() {
        let directory = tempfile::tempdir().expect("temp dir should be created");
        for (table, file, text) in
            [("a", "part-1", "1\n2\n"), ("b", "part-1", "1\n"), ("b", ".pending", "9\n")]
        {
            std::fs::create_dir_all(directory.path().join(table)).expect("directory should be created");
            std::fs::write(directory.path().join(table).join(file), text).expect("file should be written");
        }
        let mut rows = read_committed_rows(directory.path()).expect("committed rows should be read");
        rows.sort();
        assert_eq!(rows, ["a: 1", "a: 2", "b: 1"]);
        assert!(read_committed_rows(&directory.path().join("c")).is_err());
    }
}
