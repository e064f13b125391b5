//! The measured load of each slot, as a moving average. Performs no I/O.
//!
//! A TaskManager reports the CPU use of its process, and the busy time of each task. The CPU use is attributed
//! to the slots in proportion to their busy time. A TaskManager's load is the sum over its slots, so it
//! changes as soon as a slot moves.

use std::collections::BTreeMap;

use streamkeeper_dataflow::base::ids::WorkerId;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::monitoring::process::ProcessStatus;

/// The maximum CPU time attributed to a slot, as a multiple of its busy time. The margin covers checkpoints
/// and network I/O. Other CPU use, such as a JobManager's in the same process, is excluded, because moving
/// the slot would not free it.
const MAX_CPU_PER_BUSY: f64 = 2.0;

/// The resources that a slot uses.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct SlotLoad {
    /// The slot's CPU usage, in cores.
    pub cores: f64,
    /// The slot's state size in the latest checkpoint.
    pub state_bytes: u64,
}

/// One measurement of a slot.
#[derive(Debug, Clone)]
pub struct SlotSample<'a> {
    /// The TaskManager that hosts the slot.
    pub worker: &'a WorkerId,
    /// The busy time of the slot's tasks in seconds per second, summed over the tasks.
    pub busy: f64,
    /// The slot's state size in the latest checkpoint.
    pub state_bytes: u64,
}

#[derive(Debug, Default)]
struct JobLoad {
    slots: Vec<SlotLoad>,
    /// How long the job has been measured at its current parallelism.
    age_ms: u64,
}

/// The load of all slots, and the capacity of all TaskManagers.
#[derive(Debug, Default)]
pub struct Loads {
    processes: BTreeMap<WorkerId, ProcessStatus>,
    jobs: BTreeMap<JobId, JobLoad>,
}

impl Loads {
    /// Adds measurements that cover `elapsed_ms` to averages over `window_ms`. Other jobs keep their averages.
    pub fn add(
        &mut self,
        processes: BTreeMap<WorkerId, ProcessStatus>,
        samples: &BTreeMap<JobId, Vec<SlotSample<'_>>>,
        elapsed_ms: u64,
        window_ms: u64,
    ) {
        let mut busy: BTreeMap<&WorkerId, f64> = BTreeMap::new();
        for sample in samples.values().flatten() {
            *busy.entry(sample.worker).or_default() += sample.busy;
        }

        let cores = |sample: &SlotSample<'_>| {
            let used =
                processes.get(sample.worker).map_or(0.0, |process| process.load_permille as f64 / 1000.0);
            let total = busy.get(sample.worker).copied().filter(|total| *total > 0.0);
            total.map_or(0.0, |total| sample.busy * (used / total).min(MAX_CPU_PER_BUSY))
        };
        for (job, samples) in samples {
            let load = self.jobs.entry(*job).or_default();
            if load.slots.len() != samples.len() {
                *load = JobLoad { slots: vec![SlotLoad::default(); samples.len()], age_ms: 0 };
            }
            load.age_ms += elapsed_ms;
            // Use an arithmetic mean until the window is full, and an exponential moving average from then
            // on.
            let weight = (elapsed_ms as f64 / load.age_ms.min(window_ms).max(1) as f64).min(1.0);
            for (slot, sample) in load.slots.iter_mut().zip(samples) {
                slot.cores += weight * (cores(sample) - slot.cores);
                slot.state_bytes = sample.state_bytes;
            }
        }
        self.processes = processes;
    }

    /// Drops the measurements of a job.
    pub fn remove_job(&mut self, job: JobId) {
        self.jobs.remove(&job);
    }

    /// The load of a job's slots; empty before it is measured.
    pub fn slots(&self, job: JobId) -> &[SlotLoad] {
        self.jobs.get(&job).map_or(&[], |load| &load.slots)
    }

    /// For how long a job has been measured at its current parallelism.
    pub fn age_ms(&self, job: JobId) -> u64 {
        self.jobs.get(&job).map_or(0, |load| load.age_ms)
    }

    /// A TaskManager's latest process status. All fields are 0 before its first report.
    pub fn process(&self, worker: &WorkerId) -> ProcessStatus {
        self.processes.get(worker).copied().unwrap_or_default()
    }

    /// The share of a TaskManager's CPU that `load` takes, plus its share of the memory, in thousandths. CPU use
    /// counts in whole tenths of a core, so that noise does not decide between idle TaskManagers.
    pub fn pressure(&self, worker: &WorkerId, load: SlotLoad) -> usize {
        let ProcessStatus { cores, physical_bytes, .. } = self.process(worker);
        let cpu = (load.cores * 10.0) as u64 * 100 / cores.max(1);
        let memory = load.state_bytes.saturating_mul(1000).checked_div(physical_bytes).unwrap_or(0);
        (cpu.min(1000) + memory.min(1000)) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Measures two jobs on one TaskManager for a second, and returns their average CPU use.
    fn measure(loads: &mut Loads, load_permille: u64, busy: [f64; 2]) -> [f64; 2] {
        let worker = "a".to_owned();
        let process = ProcessStatus { load_permille, cores: 4, ..ProcessStatus::default() };
        let sample = |n: usize| {
            (JobId([n as u8; 16]), vec![SlotSample { worker: &worker, busy: busy[n], state_bytes: 0 }])
        };
        loads.add([(worker.clone(), process)].into(), &[0, 1].map(sample).into(), 1_000, 10_000);
        [0, 1].map(|n| (loads.slots(JobId([n; 16]))[0].cores * 100.0).round() / 100.0)
    }

    #[test]
    fn cpu_use_is_attributed_by_busy_time() {
        assert_eq!(measure(&mut Loads::default(), 1_000, [0.9, 0.3]), [0.75, 0.25]);
        assert_eq!(
            measure(&mut Loads::default(), 0, [1.0, 0.0]),
            [0.0, 0.0],
            "busy time without CPU use is no load"
        );
        assert_eq!(
            measure(&mut Loads::default(), 3_000, [0.01, 0.0]),
            [0.02, 0.0],
            "the CPU use of other threads is not charged to a slot"
        );
    }

    #[test]
    fn a_short_burst_barely_moves_the_average() {
        let mut loads = Loads::default();
        for _ in 0..20 {
            measure(&mut loads, 0, [0.0, 0.0]);
        }
        assert_eq!(measure(&mut loads, 1_000, [1.0, 0.0]), [0.1, 0.0]);
    }
}
