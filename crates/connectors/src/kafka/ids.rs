//! Generates and parses transactional ids.
//!
//! An id has the form `PREFIX-LINEAGE-UID-aATTEMPT-SUBTASK-PROCESS-TIME-COUNT-NUMBER`. The part before the
//! number is unique to its writer.

use std::sync::atomic::{AtomicU64, Ordering};

use streamkeeper_dataflow::time::Timestamp;

/// How the transactional ids of a sink begin in one run of a job and its restores; the number of the attempt follows.
pub(super) fn of_run(prefix: &str, lineage: &str, uid: &str) -> String {
    let short = |text: &str| text.get(..16).unwrap_or(text).to_owned();
    format!("{prefix}-{}-{}-a", short(lineage), short(uid))
}

/// How the ids of a new writer begin, which no other writer ever has.
pub(super) fn of_writer(run: &str, attempt: u32, subtask: usize, now: Timestamp) -> String {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let pid = std::process::id();
    let process = process(pid).unwrap_or_else(|| format!("{pid:x}"));
    let count = COUNT.fetch_add(1, Ordering::Relaxed);
    format!("{run}{attempt}-{subtask}-{process}-{:x}-{count:x}", now.unsigned_abs())
}

/// The writer whose id this is, and whether its process has ended. What runs elsewhere, or did before this machine was started, counts as alive:
/// nobody can tell.
pub(super) fn writer(id: &str) -> Option<(&str, bool)> {
    let (writer, _) = id.rsplit_once('-')?;
    let process = writer.rsplit('-').nth(2)?;
    let is_gone = || {
        let (here, rest) = process.rsplit_once('.')?.0.rsplit_once('.')?;
        let pid = u32::from_str_radix(rest, 16).ok()?;
        (here == machine()?).then(|| self::process(pid).is_none_or(|now| now != process))
    };
    Some((writer, is_gone().unwrap_or(false)))
}

/// A process among all that there ever are, with its number and when it began.
fn process(pid: u32) -> Option<String> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The program's name, in parentheses, may have anything in it.
    let (_, behind_name) = stat.rsplit_once(')')?;
    let mut fields = behind_name.split_ascii_whitespace();
    // One that has ended, and for which nobody has asked yet, does nothing any more.
    fields.next().filter(|state| !matches!(*state, "Z" | "X"))?;
    let begun: u64 = fields.nth(18)?.parse().ok()?;
    Some(format!("{}.{pid:x}.{begun:x}", machine()?))
}

/// Where numbers of processes mean the same: one start of this machine, and one container on it.
fn machine() -> Option<String> {
    let start = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let container = std::fs::read_link("/proc/self/ns/pid").ok()?;
    let container: String = container.to_str()?.chars().filter(char::is_ascii_digit).collect();
    Some(format!("{}.{container}", start.get(..8)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_writer_is_gone_when_its_process_has_ended_here() {
        let own = of_writer(&of_run("shop-a", "0123456789abcdefgh", "my-sink"), 3, 1, 1_000);
        assert!(own.starts_with("shop-a-0123456789abcdef-my-sink-a3-1-"), "{own}");
        let id = format!("{own}-17");
        assert_eq!(writer(&id), Some((own.as_str(), false)));
        let process = process(std::process::id()).unwrap();
        let is_gone = |other: &str| writer(&id.replace(&process, other)).unwrap().1;
        assert!(is_gone(&format!("{process}0")), "another one has its number now");
        assert!(is_gone(&format!("{}.{:x}.1", machine().unwrap(), u32::MAX)));
        assert!(!is_gone(&format!("0{process}")), "another machine");
        assert!(!is_gone("1a2b"), "a writer from before this was told");
    }
}
