//! The benchmark's fault phase: applies a steady load while processes are killed, and runs a bounded job
//! whose output is verified.

use std::path::Path;
use std::time::{Duration, Instant};

use streamkeeper_cli::Failure;

use super::bench::{Bench, DRAIN_TIMEOUT, is_over};
use super::consistency::{self, RowConsistency};
use super::jobs;
use super::measure::{self, Measurement, MeasurementWindow};
use super::plan::{Fault, ScheduledFault};
use super::processes::{Processes, Role};
use super::report::{FaultPhaseResult, FaultRecord};
use super::rest::{BenchClient, program};
use super::schedule::Schedule;
use super::sink::{committed, now_us};

/// The offered load, as a share of the maximum throughput.
const SHARE_PERCENT: f64 = 25.0;

/// How long the verified job may take to finish after its input has ended.
const CHECK_JOB_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum size of output that is compared.
const MAX_OUTPUT_BYTES: u64 = 256 << 20;

/// A scheduled action: kill a process, or restart it.
enum FaultAction {
    Strike(ScheduledFault),
    /// Restarts a process. Holds the indexes of the process and of its fault record.
    Back(usize, usize),
}

/// A killed leader whose successor is still awaited: the fault's index, the old epoch, and the time.
struct PendingFailover {
    event: usize,
    epoch: u64,
    since: Instant,
}

impl Bench {
    /// Measures for the given number of seconds while the fault plan runs.
    pub(super) fn watch(
        &mut self,
        plan: &[ScheduledFault],
        seconds: u64,
        maximum: Measurement,
    ) -> Result<(FaultPhaseResult, Option<RowConsistency>), Failure> {
        let per_s = ((maximum.value * SHARE_PERCENT / 100.0) as u64).max(1);
        self.run.stage(&format!("{seconds} s at {per_s} rows/s, with {} faults", plan.len()));
        let load = self.begin("watched", Some(per_s))?;
        let rows = self.design.check_per_s * (seconds + self.design.warm_up.as_secs());
        let output = self.directory.join("check");
        let check =
            self.submit("check", &jobs::check("check", rows, self.design.check_per_s, true, &output))?;
        self.run.sleep(self.design.warm_up)?;
        let from_ms = now_us() / 1000;
        let mut events = self.strike(plan, seconds, &load.job)?;
        let window = MeasurementWindow { from_ms, to_ms: from_ms + seconds as i64 * 1000 };
        self.drain(&load, window)?;
        let given_up_ms = now_us() / 1000;
        let every = load.every;
        let arrivals = self.end(load)?;
        let offered_per_s = per_s as f64;
        let schedule = Schedule::of(&arrivals, offered_per_s, every)
            .ok_or_else(|| Failure::job("no row arrived during the steady-load phase"))?;
        let measured = measure::rows(&arrivals, &schedule, window, given_up_ms);
        for at in 0..events.len() {
            let time = |event: &FaultRecord| from_ms + (event.at_s * 1000.0) as i64;
            let next = events.get(at + 1).map_or(window.to_ms, time);
            events[at].gap_s = measure::longest_gap_s(&arrivals, time(&events[at]), next, given_up_ms);
        }
        let faulted = FaultPhaseResult {
            offered_per_s,
            events,
            availability: measure::availability(&arrivals, &schedule, window),
            latency: measured.latency,
            samples: measured.due,
            missing: measured.missing,
            timeline: measure::timeline(&arrivals, &schedule, window, given_up_ms),
        };
        let rows = match self.checked(&check, rows, &output)? {
            Ok(rows) => Some(rows),
            Err(reason) => {
                self.not_measured.push(format!("consistency of rows: {reason}"));
                None
            }
        };
        Ok((faulted, rows))
    }

    /// Injects each fault at its scheduled time.
    fn strike(
        &mut self,
        plan: &[ScheduledFault],
        seconds: u64,
        job: &str,
    ) -> Result<Vec<FaultRecord>, Failure> {
        let begin = Instant::now();
        let end = begin + Duration::from_secs(seconds);
        let after = |seconds: f64| begin + Duration::from_secs_f64(seconds);
        let mut due: Vec<(Instant, FaultAction)> =
            plan.iter().map(|planned| (after(planned.at_s), FaultAction::Strike(*planned))).collect();
        let (mut events, mut vacancy): (Vec<FaultRecord>, Option<PendingFailover>) = (Vec::new(), None);
        // The attempt numbers of the load job's tasks, before each fault and at the end.
        let mut attempts = Vec::new();
        while Instant::now() < end || !due.is_empty() {
            self.check()?;
            if let Some(at) = due.iter().position(|(time, _)| *time <= Instant::now()) {
                let (time, what) = due.remove(at);
                let Some(processes) = &mut self.processes else { continue };
                match what {
                    FaultAction::Strike(planned) => {
                        match victim(processes, &self.rest, planned.fault, events.len()) {
                            Some((member, epoch)) => {
                                self.run.stage(&format!(
                                    "{} ({})",
                                    planned.fault.name(),
                                    processes.name(member)
                                ));
                                attempts.push(self.rest.attempts(job));
                                processes.kill(member);
                                let now = Instant::now();
                                if let Some(epoch) = epoch {
                                    vacancy =
                                        Some(PendingFailover { event: events.len(), epoch, since: now });
                                }
                                due.push((
                                    now + Duration::from_secs_f64(planned.away_s),
                                    FaultAction::Back(member, events.len()),
                                ));
                                events.push(FaultRecord {
                                    fault: planned.fault.name().into(),
                                    victim: processes.name(member).to_owned(),
                                    at_s: now.duration_since(begin).as_secs_f64(),
                                    back_s: None,
                                    new_leader_s: None,
                                    gap_s: None,
                                    restarted: None,
                                });
                            }
                            // There is no leader at the moment, so postpone the fault for a limited time.
                            None if time.elapsed() < DRAIN_TIMEOUT => {
                                due.push((time, FaultAction::Strike(planned)))
                            }
                            None => self.not_measured.push(format!(
                                "{} at {} s: no such process was running at that time",
                                planned.fault.name(),
                                planned.at_s
                            )),
                        }
                    }
                    FaultAction::Back(member, event) => {
                        processes.start(member).map_err(Failure::job)?;
                        events[event].back_s = Some(begin.elapsed().as_secs_f64());
                    }
                }
            }
            if let (Some(vacant), Some(processes)) = (&vacancy, &self.processes) {
                let leads = |at: &usize| {
                    self.rest.leader(&processes.rest_of(*at)).is_some_and(|(epoch, _)| epoch > vacant.epoch)
                };
                if processes.alive(Role::JobManager).iter().any(leads) {
                    events[vacant.event].new_leader_s = Some(vacant.since.elapsed().as_secs_f64());
                    vacancy = None;
                }
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        attempts.push(self.rest.attempts(job));
        for (event, pair) in events.iter_mut().zip(attempts.windows(2)) {
            event.restarted = restarted(&pair[0], &pair[1]);
        }
        Ok(events)
    }

    /// Waits for the checked job, and compares what it has committed with a run in one process.
    fn checked(
        &mut self,
        job: &str,
        rows: u64,
        output: &Path,
    ) -> Result<Result<RowConsistency, String>, Failure> {
        self.run.stage("comparing the output with an undisturbed run");
        let ended = self.run.until(CHECK_JOB_TIMEOUT, || {
            let (state, error) = self.rest.state(job).unwrap_or_default();
            Ok(is_over(&state).then_some((state, error)))
        })?;
        self.jobs.retain(|known| known != job || ended.is_none());
        match ended {
            Some((state, _)) if state == "FINISHED" => {}
            Some((state, error)) => {
                return Ok(Err(format!("the job ended as {state}: {}", error.unwrap_or_default())));
            }
            None => {
                return Ok(Err(format!(
                    "the job had not finished {} s after the end of its input",
                    CHECK_JOB_TIMEOUT.as_secs()
                )));
            }
        }
        let expected = self.directory.join("expected");
        let script = self
            .script("expected", &jobs::check("expected", rows, self.design.check_per_s, false, &expected))?;
        let done = program()
            .map_err(Failure::job)?
            .args(["sql", "--quiet", "-f"])
            .arg(&script)
            .current_dir(&self.directory)
            .output()
            .map_err(|e| Failure::job(format!("cannot run this program: {e}")))?;
        if !done.status.success() {
            return Ok(Err(format!(
                "the undisturbed run failed: {}",
                String::from_utf8_lossy(&done.stderr).trim()
            )));
        }
        let read = || Ok::<_, String>((lines(&expected)?, lines(output)?));
        Ok(read().map(|(expected, actual)| {
            consistency::compare(expected.iter().map(String::as_str), actual.iter().map(String::as_str))
        }))
    }
}

/// The number of tasks whose attempt number has changed.
fn restarted(before: &Option<Vec<u64>>, after: &Option<Vec<u64>>) -> Option<u64> {
    let (before, after) = (before.as_ref()?, after.as_ref()?);
    (before.len() == after.len()).then(|| before.iter().zip(after).filter(|(a, b)| a != b).count() as u64)
}

/// Chooses the process to kill, with its epoch if it is the leader. Returns `None` if there is no candidate.
fn victim(
    processes: &Processes,
    rest: &BenchClient,
    fault: Fault,
    count: usize,
) -> Option<(usize, Option<u64>)> {
    match fault {
        Fault::LeaderKill => {
            let told = processes.alive(Role::JobManager).into_iter();
            let (epoch, address) = told.filter_map(|at| rest.leader(&processes.rest_of(at))).max()?;
            let leader = processes.with_rpc(&address)?;
            processes.alive(Role::JobManager).contains(&leader).then_some((leader, Some(epoch)))
        }
        // Rotate among the TaskManagers.
        Fault::WorkerKill => {
            let alive = processes.alive(Role::TaskManager);
            alive.get(count % alive.len().max(1)).map(|at| (*at, None))
        }
        Fault::ZookeeperRestart => processes.alive(Role::Keeper).first().map(|at| (*at, None)),
    }
}

/// The rows of all tables below a directory, each with its table's name.
fn lines(directory: &Path) -> Result<Vec<String>, String> {
    let fail = |e: std::io::Error| format!("{}: {e}", directory.display());
    let (mut rows, mut bytes) = (Vec::new(), 0);
    for table in std::fs::read_dir(directory).map_err(fail)? {
        let table = table.map_err(fail)?;
        let name = table.file_name().to_string_lossy().into_owned();
        for file in committed(&table.path()) {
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
        let told = |before: &[u64], after: &[u64]| restarted(&Some(before.to_vec()), &Some(after.to_vec()));
        assert_eq!(
            (told(&[1, 1, 2], &[1, 2, 3]), told(&[1], &[1]), told(&[1], &[1, 1])),
            (Some(2), Some(0), None)
        );
        assert_eq!(restarted(&None, &Some(vec![1])), None);
    }

    #[test]
    fn committed_rows_have_the_name_of_their_table() {
        let directory = tempfile::tempdir().expect("a directory");
        for (table, file, text) in
            [("a", "part-1", "1\n2\n"), ("b", "part-1", "1\n"), ("b", ".pending", "9\n")]
        {
            std::fs::create_dir_all(directory.path().join(table)).expect("made");
            std::fs::write(directory.path().join(table).join(file), text).expect("written");
        }
        let mut rows = lines(directory.path()).expect("read");
        rows.sort();
        assert_eq!(rows, ["a: 1", "a: 2", "b: 1"]);
        assert!(lines(&directory.path().join("c")).is_err());
    }
}
