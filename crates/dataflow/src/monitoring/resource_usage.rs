//! Reads a process's resource usage from Linux's /proc. On other systems, this process reports zero, and
//! other processes nothing.

use super::process::{TICKS_PER_SECOND, cpu_ticks};
use crate::spill::machine::kib;

/// CPU time of all threads and peak memory.
#[derive(Debug, Clone, Copy, Default)]
pub struct Usage {
    /// User and system time, seconds.
    pub cpu_s: f64,
    /// Peak resident set, bytes.
    pub peak_bytes: u64,
}

impl Usage {
    /// Returns the usage of this process so far.
    pub fn now() -> Self {
        Self::read_from_proc("self").unwrap_or_default()
    }

    /// Returns the usage of another process, or `None` if it does not exist.
    pub fn of(process: u32) -> Option<Self> {
        Self::read_from_proc(&process.to_string())
    }

    fn read_from_proc(process: &str) -> Option<Self> {
        let read = |file: &str| std::fs::read_to_string(format!("/proc/{process}/{file}")).ok();
        let stat = read("stat")?;
        let status = read("status")?;
        Some(Self {
            cpu_s: cpu_ticks(&stat) as f64 / TICKS_PER_SECOND as f64,
            peak_bytes: kib(&status, "VmHWM:"),
        })
    }
}

/// When the process was started, epoch milliseconds.
pub fn process_start_ms() -> Option<i64> {
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    let start_ticks: i64 = stat.rsplit_once(')')?.1.split_ascii_whitespace().nth(19)?.parse().ok()?;
    let uptime = std::fs::read_to_string("/proc/uptime").ok()?;
    let uptime_s: f64 = uptime.split_ascii_whitespace().next()?.parse().ok()?;
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).ok()?.as_millis() as i64;
    Some(now - (uptime_s * 1000.0) as i64 + start_ticks * 10)
}
