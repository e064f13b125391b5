//! Reads a process's resource usage from Linux's /proc. On other systems, this process reports zero, and
//! other processes nothing.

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
        Self::at("self").unwrap_or_default()
    }

    /// Returns the usage of another process, or `None` if it does not exist.
    pub fn of(process: u32) -> Option<Self> {
        Self::at(&process.to_string())
    }

    fn at(process: &str) -> Option<Self> {
        let read = |file: &str| std::fs::read_to_string(format!("/proc/{process}/{file}")).ok();
        let (stat, status) = (read("stat")?, read("status")?);
        Some(Self { cpu_s: cpu_seconds(&stat).unwrap_or(0.0), peak_bytes: peak_bytes(&status).unwrap_or(0) })
    }
}

/// Fields 14 and 15, in ticks of 1/100 s on every Linux.
fn cpu_seconds(stat: &str) -> Option<f64> {
    let after_name = stat.rsplit_once(')')?.1;
    let mut fields = after_name.split_ascii_whitespace().skip(11);
    let user: f64 = fields.next()?.parse().ok()?;
    let system: f64 = fields.next()?.parse().ok()?;
    Some((user + system) / 100.0)
}

fn peak_bytes(status: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
    Some(line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()? * 1024)
}

/// When the process was started, epoch milliseconds.
pub fn process_start_ms() -> Option<i64> {
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    let ticks: i64 = stat.rsplit_once(')')?.1.split_ascii_whitespace().nth(19)?.parse().ok()?;
    let uptime = std::fs::read_to_string("/proc/uptime").ok()?;
    let uptime_s: f64 = uptime.split_ascii_whitespace().next()?.parse().ok()?;
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).ok()?.as_millis() as i64;
    Some(now - (uptime_s * 1000.0) as i64 + ticks * 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_files_are_read() {
        let stat = "7 (a) b) S 1 2 3 4 5 6 7 8 9 10 150 50 0 0";
        assert_eq!(cpu_seconds(stat), Some(2.0));
        assert_eq!(peak_bytes("VmPeak:\t 9 kB\nVmHWM:\t    2048 kB\n"), Some(2 << 20));
        assert_eq!(cpu_seconds("nonsense"), None);
    }
}
