//! How much memory this process can have, as Linux tells it: by its machine, by its control groups (a container's, say), and by its own limit.

use std::path::Path;

/// One of the limits, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Limit {
    /// All that there is.
    pub all: u64,
    /// What can still be had.
    pub free: u64,
}

/// The limit of which the smallest part is left; `None`: this system tells of none.
pub fn scarcest() -> Option<Limit> {
    scarcest_of(limits(&read))
}

/// A part of the memory that this process can have.
pub fn part_of_machine(fraction: f64) -> usize {
    // Where nothing can be read there is no reason to hold back.
    let least = limits(&read).iter().map(|limit| limit.all).min().unwrap_or(u64::MAX);
    (least as f64 * fraction) as usize
}

/// All limits, and the size of the one on the address space (0 if there is none).
pub(super) fn all_limits() -> (Vec<Limit>, u64) {
    (limits(&read), number(&read("/proc/self/limits"), "Max address space"))
}

fn read(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

fn scarcest_of(limits: Vec<Limit>) -> Option<Limit> {
    let part_left = |limit: &Limit| limit.free as f64 / limit.all as f64;
    limits.into_iter().min_by(|one, other| part_left(one).total_cmp(&part_left(other)))
}

fn limits(read: &impl Fn(&str) -> String) -> Vec<Limit> {
    let with = |all: u64, taken: u64| Limit { all, free: all.saturating_sub(taken) };
    let machine = read("/proc/meminfo");
    let mut limits = vec![Limit { all: kib(&machine, "MemTotal:"), free: kib(&machine, "MemAvailable:") }];
    // Pages of files that nobody uses are given back when memory is needed.
    let of_group = |group: &str, [most, taken, unused]: [&str; 3]| {
        let bytes = |file: &str| read(&format!("{group}/{file}")).trim().parse::<u64>().ok();
        let all = bytes(most)?;
        let unused = number(&read(&format!("{group}/memory.stat")), unused);
        Some(with(all, bytes(taken).unwrap_or(0).saturating_sub(unused)))
    };
    let groups = read("/proc/self/cgroup");
    let own = groups.lines().find_map(|line| line.strip_prefix("0::")).unwrap_or("/");
    // A limit may be that of any group around the process's own; within a container its own group is the root.
    for group in Path::new(own).ancestors() {
        let group = format!("/sys/fs/cgroup{}", group.display());
        limits.extend(of_group(
            group.trim_end_matches('/'),
            ["memory.max", "memory.current", "inactive_file "],
        ));
    }
    let first_version = ["memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file "];
    limits.extend(of_group("/sys/fs/cgroup/memory", first_version));
    let addresses = number(&read("/proc/self/limits"), "Max address space");
    limits.push(with(addresses, kib(&read("/proc/self/status"), "VmSize:")));
    limits.retain(|limit| limit.all > 0);
    limits
}

/// The number behind a name in a file of `/proc`; 0 if there is none.
pub fn number(text: &str, name: &str) -> u64 {
    let value = text.lines().find_map(|line| line.strip_prefix(name));
    value.and_then(|value| value.split_whitespace().next()?.parse().ok()).unwrap_or(0)
}

/// The same in bytes, of a number of KiB.
pub fn kib(text: &str, name: &str) -> u64 {
    number(text, name) << 10
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_what_is_gone_first() {
        let found = |limit: &str, most: &str| {
            let files = |path: &str| match path {
                "/proc/meminfo" => "MemTotal: 100 kB\nMemAvailable: 60 kB\n".to_owned(),
                "/proc/self/status" => "VmSize: 9 kB\n".to_owned(),
                "/proc/self/cgroup" => "0::/pod/container\n".to_owned(),
                "/proc/self/limits" => format!("Max address space         {limit}   unlimited  bytes\n"),
                "/sys/fs/cgroup/pod/container/memory.max" => "max\n".to_owned(),
                "/sys/fs/cgroup/pod/memory.max" => format!("{most}\n"),
                "/sys/fs/cgroup/pod/memory.current" => "3000\n".to_owned(),
                "/sys/fs/cgroup/pod/memory.stat" => "anon 5\ninactive_file 1000\n".to_owned(),
                _ => String::new(),
            };
            scarcest_of(limits(&files)).map(|limit| (limit.all, limit.free))
        };
        assert_eq!(found("unlimited", "max"), Some((100 << 10, 60 << 10)));
        assert_eq!(found("unlimited", "4000"), Some((4_000, 2_000)));
        assert_eq!(found("10240", "4000"), Some((10_240, 1_024)));
        assert_eq!(limits(&|_: &str| String::new()), []);
    }

    #[test]
    fn there_is_a_limit_on_this_machine() {
        let all = part_of_machine(1.0);
        assert!((1 << 20..1 << 50).contains(&all), "{all}");
        assert!(part_of_machine(0.5) <= all / 2 + 1);
    }
}
