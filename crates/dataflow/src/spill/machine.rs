//! Reads the memory limits of this process from Linux: physical memory, cgroup limits (such as a
//! container's), and the address space limit.

use std::path::Path;
use std::sync::LazyLock;

use super::cgroup::{self, Mount};

static MOUNTS: LazyLock<Vec<Mount>> =
    LazyLock::new(|| cgroup::mounts(&read(Path::new("/proc/self/mountinfo"))));

/// A memory limit and the amount still free under it, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MemoryLimit {
    /// The total memory under this limit.
    pub all: u64,
    /// The memory that is still available.
    pub free: u64,
}

/// The effective memory limit, which combines the machine's, the cgroup's and the address space limits. It
/// has the lowest total and the lowest free memory of those limits. `None` if the system reports no limit.
pub fn scarcest() -> Option<MemoryLimit> {
    effective_limit(&MOUNTS, &read)
}

/// The given fraction of this process's memory limit, in bytes.
pub(crate) fn part_of_machine(fraction: f64) -> usize {
    // If no limit can be read, memory counts as unlimited.
    (scarcest().map_or(u64::MAX, |limit| limit.all) as f64 * fraction) as usize
}

/// All memory limits of the process, and its address space limit in bytes (0 if there is none).
pub(super) fn all_limits() -> (Vec<MemoryLimit>, u64) {
    (limits(&MOUNTS, &read), number(&read(Path::new("/proc/self/limits")), "Max address space"))
}

/// The limit on the open files of the process, or 0 without `/proc`.
pub(super) fn max_open_files() -> u64 {
    number(&read(Path::new("/proc/self/limits")), "Max open files")
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

/// Combines the limits, which all apply at once. An outer limit is shared with other processes, so less
/// memory may be free under it than under a lower inner limit.
fn effective_limit(mounts: &[Mount], read: &impl Fn(&Path) -> String) -> Option<MemoryLimit> {
    let tighter =
        |a: MemoryLimit, b: MemoryLimit| MemoryLimit { all: a.all.min(b.all), free: a.free.min(b.free) };
    limits(mounts, read).into_iter().reduce(tighter)
}

fn limits(mounts: &[Mount], read: &impl Fn(&Path) -> String) -> Vec<MemoryLimit> {
    let proc = |file: &str| read(&Path::new("/proc").join(file));
    let meminfo = proc("meminfo");
    let limits = [
        MemoryLimit { all: kib(&meminfo, "MemTotal:"), free: kib(&meminfo, "MemAvailable:") },
        address_space(read),
    ];
    limits.into_iter().chain(cgroup::limits(mounts, read)).filter(|limit| limit.all > 0).collect()
}

fn address_space(read: &impl Fn(&Path) -> String) -> MemoryLimit {
    let all = number(&read(Path::new("/proc/self/limits")), "Max address space");
    MemoryLimit { all, free: all.saturating_sub(kib(&read(Path::new("/proc/self/status")), "VmSize:")) }
}

/// The unmapped bytes under the address space limit (`ulimit -v`), if the process has one.
pub(crate) fn free_address_space() -> Option<u64> {
    let limit = address_space(&read);
    (limit.all > 0).then_some(limit.free)
}

/// Parses the number after `name` in a `/proc` file. Returns 0 if there is none.
pub fn number(text: &str, name: &str) -> u64 {
    let value = text.lines().find_map(|line| line.strip_prefix(name));
    value.and_then(|value| value.split_whitespace().next()?.parse().ok()).unwrap_or(0)
}

/// Parses the KiB value after `name` in a `/proc` file, and returns it in bytes.
pub(crate) fn kib(text: &str, name: &str) -> u64 {
    number(text, name) << 10
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn effective_memory_limit_is_the_tightest_limit() {
        let limit_and_free = |limit: &str, cgroup_max: &str| {
            let files = |path: &Path| match path.to_str().expect("UTF-8") {
                "/proc/meminfo" => "MemTotal: 100 kB\nMemAvailable: 60 kB\n".to_owned(),
                "/proc/self/status" => "VmSize: 9 kB\n".to_owned(),
                "/proc/self/cgroup" => "0::/pod/container\n".to_owned(),
                "/proc/self/limits" => format!("Max address space         {limit}   unlimited  bytes\n"),
                "/sys/fs/cgroup/pod/container/memory.max" => "max\n".to_owned(),
                "/sys/fs/cgroup/pod/memory.max" => format!("{cgroup_max}\n"),
                "/sys/fs/cgroup/pod/memory.current" => "3000\n".to_owned(),
                "/sys/fs/cgroup/pod/memory.stat" => "anon 5\ninactive_file 1000\n".to_owned(),
                _ => String::new(),
            };
            effective_limit(&cgroup::mounts(""), &files).map(|limit| (limit.all, limit.free))
        };

        assert_eq!(limit_and_free("unlimited", "max"), Some((100 << 10, 60 << 10)));
        assert_eq!(limit_and_free("unlimited", "4000"), Some((4_000, 2_000)));
        assert_eq!(limit_and_free("10240", "4000"), Some((4_000, 1_024)));
        assert_eq!(
            limit_and_free("unlimited", "40000"),
            Some((40_000, 38_000)),
            "the cgroup limit is the tightest"
        );
        assert_eq!(effective_limit(&cgroup::mounts(""), &|_: &Path| String::new()), None);
    }

    #[test]
    fn this_machine_reports_a_memory_limit() {
        let all = part_of_machine(1.0);
        assert!((1 << 20..1 << 50).contains(&all), "{all}");
        assert!(part_of_machine(0.5) <= all / 2 + 1);
    }
}
