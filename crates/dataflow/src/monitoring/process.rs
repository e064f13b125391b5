//! A process's identity, and its resource usage as Linux reports it. On other systems, all measurements are
//! 0.

use std::time::{Duration, Instant};

use crate::spill::machine::{self, MemoryLimit, kib, number};
use serde::{Deserialize, Serialize};

/// The resource usage of a process, and the capacity of its host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ProcessStatus {
    /// Resident memory, in bytes.
    pub resident_bytes: u64,
    /// Total CPU time, in milliseconds.
    pub cpu_ms: u64,
    /// Recent CPU load, in thousandths of one core.
    pub load_permille: u64,
    /// The number of threads.
    pub threads: u64,
    /// The number of open files and sockets.
    pub open_files: u64,
    /// The number of cores available to the process.
    pub cores: u64,
    /// The memory limit of the machine, container or process, in bytes.
    pub physical_bytes: u64,
    /// The part of `physical_bytes` that is still available.
    pub free_bytes: u64,
}

/// Clock ticks per second in `/proc`. The value is fixed on Linux.
pub(crate) const TICKS_PER_SECOND: u64 = 100;

impl ProcessStatus {
    fn read_current() -> Self {
        let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
        let status = read("/proc/self/status");
        let MemoryLimit { all: physical_bytes, free: free_bytes } = machine::scarcest().unwrap_or_default();
        Self {
            resident_bytes: kib(&status, "VmRSS:"),
            cpu_ms: cpu_ticks(&read("/proc/self/stat")) * 1000 / TICKS_PER_SECOND,
            load_permille: 0,
            threads: number(&status, "Threads:"),
            open_files: std::fs::read_dir("/proc/self/fd").map_or(0, |files| files.count() as u64),
            cores: std::thread::available_parallelism().map_or(0, |cores| cores.get() as u64),
            physical_bytes,
            free_bytes,
        }
    }
}

/// Samples this process's resource usage.
#[derive(Debug, Default)]
pub struct ProcessMeter(Option<(Instant, ProcessStatus)>);

/// Calls that are closer together than this return the previous sample.
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

impl ProcessMeter {
    /// Samples the resource usage. The CPU load is averaged since the previous sample.
    pub fn read(&mut self) -> ProcessStatus {
        let now = Instant::now();
        if let Some((_, status)) = self.0.filter(|(at, _)| now.duration_since(*at) < MIN_SAMPLE_INTERVAL) {
            return status;
        }
        let mut status = ProcessStatus::read_current();
        if let Some((at, before)) = self.0 {
            let elapsed = u64::try_from(now.duration_since(at).as_millis()).unwrap_or(u64::MAX);
            status.load_permille = status.cpu_ms.saturating_sub(before.cpu_ms) * 1000 / elapsed.max(1);
        }
        self.0 = Some((now, status));
        status
    }
}

/// Generates eight hexadecimal digits that distinguish processes with the same name.
pub fn incarnation() -> String {
    crate::base::random::new_chain_id().split_off(24)
}

/// The user plus system CPU time in clock ticks: fields 14 and 15 of the text of `/proc/<pid>/stat`.
pub(crate) fn cpu_ticks(stat: &str) -> u64 {
    let fields = stat.rsplit(')').next().unwrap_or("").split_whitespace().skip(11).take(2);
    fields.filter_map(|field| field.parse::<u64>().ok()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resource_usage_is_read_from_proc() {
        assert_eq!(kib("Name:\tx\nVmRSS:\t    12 kB\n", "VmRSS:"), 12 << 10);
        assert_eq!(number("nothing", "Threads:"), 0);
        assert_eq!(cpu_ticks("1 (a b) c) S 1 2 3 4 5 6 7 8 9 10 30 12 0 0"), 42);
        if cfg!(target_os = "linux") {
            let status = ProcessStatus::read_current();
            assert!(
                status.resident_bytes > 0 && status.threads > 0 && status.physical_bytes > 0,
                "{status:?}"
            );
        }
    }
}
