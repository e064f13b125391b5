//! Generates and parses transactional ids, and derives producer ids.
//!
//! A transactional id has the form `PREFIX-CHAIN-UID-aATTEMPT-SUBTASK-PROCESS-TOKEN-COUNT-NUMBER`. The part before the
//! number is unique to its writer. Up to 0.4.0, an id had a time in place of the fencing token.

use std::sync::atomic::{AtomicU64, Ordering};

use streamkeeper_dataflow::base::fencing::FencingToken;
use streamkeeper_kafka::records::ProducerId;
use xxhash_rust::xxh3::xxh3_64;

/// Brokers count their producer ids up from 0, and never reach this one.
const FIRST_DERIVED_PRODUCER_ID: i64 = 1 << 62;

/// Brokers reserve the highest epoch.
const EPOCH_COUNT: u32 = i16::MAX as u32;

/// The producer id of a subtask that writes without transactions. All attempts of a job have the same id, with growing
/// epochs. When those are used up, the id changes.
pub(super) fn producer_id(uid: &str, subtask: usize, attempt: u32, token: &FencingToken) -> ProducerId {
    let epoch = attempt % EPOCH_COUNT;
    let first_number = token.number.wrapping_sub(u64::from(epoch));
    let hash = xxh3_64(format!("{}-{first_number}-{subtask}-{uid}", token.writer).as_bytes());
    ProducerId { id: FIRST_DERIVED_PRODUCER_ID + (hash >> 3).cast_signed(), epoch: epoch as i16 }
}

/// The id prefix of a sink in one run of a job and its restores. The attempt number follows it.
pub(super) fn run_prefix(prefix: &str, chain_id: &str, uid: &str) -> String {
    format!("{}{}-a", chain_prefix(prefix, chain_id), shorten(uid))
}

/// The start of [`run_prefix`] for any uid.
pub(super) fn chain_prefix(prefix: &str, chain_id: &str) -> String {
    format!("{prefix}-{}-", shorten(chain_id))
}

/// The id under which a topic's replacement is committed in parts. All attempts have the same one, so that each
/// fences the earlier ones.
pub(super) fn replacement_id(prefix: &str, topic: &str) -> String {
    format!("{prefix}-replacement-{topic}")
}

/// The id under which the records of an aborted transaction are sent again. It belongs to the same writer.
pub(super) fn copy_id(id: &str, epoch: i16) -> String {
    format!("{id}r{epoch}")
}

fn shorten(text: &str) -> &str {
    text.get(..16).unwrap_or(text)
}

/// The attempt of the writer that owns this id. It is parsed from the end, because a uid may contain `-`.
pub(super) fn parse_attempt(id: &str) -> Option<u32> {
    id.rsplit('-').nth(5)?.strip_prefix('a')?.parse().ok()
}

/// A unique id prefix for a new writer.
pub(super) fn writer_prefix(run: &str, attempt: u32, subtask: usize, token: &FencingToken) -> String {
    static WRITER_COUNTER: AtomicU64 = AtomicU64::new(0);
    let pid = std::process::id();
    let process = process_identity(pid).unwrap_or_else(|| format!("{pid:x}"));
    let count = WRITER_COUNTER.fetch_add(1, Ordering::Relaxed);
    format!("{run}{attempt}-{subtask}-{process}-{}.{:x}-{count:x}", writer_hash(&token.writer), token.number)
}

fn writer_hash(token_writer: &str) -> String {
    format!("{:016x}", xxh3_64(token_writer.as_bytes()))
}

/// The token number in an id that has this prefix, and a token of `token_writer`. A [copy](copy_id) has none, because a
/// later attempt writes it.
pub(super) fn token_number(id: &str, prefix: &str, token_writer: &str) -> Option<u64> {
    let mut fields = id.strip_prefix(prefix)?.strip_prefix('-')?.rsplit('-');
    fields.next()?.parse::<u64>().ok()?;
    let (hash, number) = fields.nth(1)?.split_once('.')?;
    if hash == writer_hash(token_writer) { u64::from_str_radix(number, 16).ok() } else { None }
}

/// Whether an id belongs to the sink with this [`run_prefix`].
pub(super) fn has_run_prefix(id: &str, run_prefix: &str) -> bool {
    parse_attempt(id).is_some_and(|attempt| id.starts_with(&format!("{run_prefix}{attempt}-")))
}

/// The prefix of the writer that owns this id.
pub(super) fn writer_of(id: &str) -> &str {
    id.rsplit_once('-').map_or(id, |(writer, _)| writer)
}

/// The prefix of the writer that owns this id, and whether its process has died. A process on another
/// machine, or from before the last boot, cannot be checked and counts as alive.
pub(super) fn parse_writer(id: &str) -> Option<(&str, bool)> {
    let writer = writer_of(id);
    let process = writer.rsplit('-').nth(2)?;
    let is_dead = || {
        let (scope, pid_hex) = process.rsplit_once('.')?.0.rsplit_once('.')?;
        let pid = u32::from_str_radix(pid_hex, 16).ok()?;
        if scope != pid_scope()? {
            return None;
        }
        Some(self::process_identity(pid).is_none_or(|current| current != process))
    };
    Some((writer, is_dead().unwrap_or(false)))
}

/// A globally unique process identity: the machine, the pid and the start time.
fn process_identity(pid: u32) -> Option<String> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // Split at the last `)`, because the parenthesized program name may contain any character.
    let (_, after_name) = stat.rsplit_once(')')?;
    let mut fields = after_name.split_ascii_whitespace();
    // A zombie process counts as dead.
    fields.next().filter(|state| !matches!(*state, "Z" | "X"))?;
    let start_time: u64 = fields.nth(18)?.parse().ok()?;
    Some(format!("{}.{pid:x}.{start_time:x}", pid_scope()?))
}

/// Identifies the scope of pids: this boot of the machine, and the pid namespace.
fn pid_scope() -> Option<String> {
    let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let pid_namespace = std::fs::read_link("/proc/self/ns/pid").ok()?;
    let pid_namespace: String = pid_namespace.to_str()?.chars().filter(char::is_ascii_digit).collect();
    Some(format!("{}.{pid_namespace}", boot_id.get(..8)?))
}

#[cfg(test)]
mod tests {
    use streamkeeper_dataflow::base::fencing::Writer;

    use super::*;

    #[test]
    fn attempts_of_a_subtask_share_a_producer_id_and_never_an_epoch() {
        let first_run = Writer { id: "a".repeat(32), first_number: 5_000_000 };
        let rerun = first_run.clone().succeeding(&first_run);
        let id =
            |run: &Writer, uid, subtask, attempt| producer_id(uid, subtask, attempt, &run.token(attempt, 0));

        let first = id(&first_run, "sink", 0, 0);
        assert_eq!(id(&first_run, "sink", 0, 7), ProducerId { epoch: 7, ..first });
        let others = [
            id(&first_run, "sink", 1, 0),
            id(&first_run, "other", 0, 0),
            id(&first_run, "sink", 0, EPOCH_COUNT),
            id(&rerun, "sink", 0, 0),
        ];
        assert!(others.iter().all(|other| other.id != first.id && other.epoch == 0), "{others:?}");
    }

    #[test]
    fn writer_is_dead_only_if_its_local_process_has_exited() {
        let prefix = writer_prefix(
            &run_prefix("shop-a", "0123456789abcdefgh", "my-sink"),
            3,
            1,
            &FencingToken::default(),
        );
        assert!(prefix.starts_with("shop-a-0123456789abcdef-my-sink-a3-1-"), "{prefix}");
        let id = format!("{prefix}-17");
        assert_eq!(parse_writer(&id), Some((prefix.as_str(), false)));
        assert_eq!(parse_attempt(&id), Some(3));
        let process = process_identity(std::process::id()).unwrap();
        let is_dead = |other: &str| parse_writer(&id.replace(&process, other)).unwrap().1;
        assert!(is_dead(&format!("{process}0")), "another process has reused the pid");
        assert!(is_dead(&format!("{}.{:x}.1", pid_scope().unwrap(), u32::MAX)));
        assert!(!is_dead(&format!("0{process}")), "a process on another machine counts as alive");
        assert!(!is_dead("1a2b"), "an old id without a process identity counts as alive");
    }
}
