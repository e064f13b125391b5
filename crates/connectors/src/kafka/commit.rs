//! Commits the Kafka transactions of a checkpoint exactly once, and aborts those that belong to no
//! checkpoint.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::element::CheckpointId;
use streamkeeper_dataflow::notice;
use streamkeeper_dataflow::sink::{Committable, Committer};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_kafka::client::Client;
use streamkeeper_kafka::records::ProducerId;
use streamkeeper_kafka::settings::Settings;

use super::{failure, ids};

/// A transaction that is waiting to be committed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PendingTransaction {
    pub(super) checkpoint: CheckpointId,
    pub(super) id: String,
    /// The producer's id and epoch.
    pub(super) producer: (i64, i16),
    pub(super) rows: u64,
}

/// A pool of transactional ids whose transactions have been committed, so that the broker need not track a
/// new id for each checkpoint.
///
/// Invariant: an id is reused only after a checkpoint that does not contain its last transaction has
/// completed. A restore repeats the commits of its checkpoint, and the broker must still know them as
/// committed.
#[derive(Default)]
pub(super) struct TransactionalIdPool {
    spare: Mutex<IdPoolState>,
    /// What earlier runs have left was looked for in this process.
    has_looked: AtomicBool,
}

#[derive(Default)]
struct IdPoolState {
    /// Each with the first checkpoint that does not hold it, once there is one.
    ids: Vec<(String, Option<CheckpointId>)>,
    /// The last that is complete.
    complete: CheckpointId,
}

impl TransactionalIdPool {
    fn spare(&self) -> MutexGuard<'_, IdPoolState> {
        self.spare.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn committed(&self, checkpoint: CheckpointId, id: String) {
        let mut spare = self.spare();
        spare.complete = spare.complete.max(checkpoint);
        spare.ids.push((id, None));
    }

    /// Whether the id's last transaction was committed in this process, and it was not used again.
    pub(super) fn was_committed(&self, id: &str) -> bool {
        self.spare().ids.iter().any(|(committed, _)| committed == id)
    }

    /// The writer whose ids begin so takes a snapshot: what was committed by now is not in it.
    pub(super) fn snapshot(&self, prefix: &str, checkpoint: CheckpointId) {
        let mut spare = self.spare();
        let own = spare.ids.iter_mut().filter(|(id, _)| is_own(id, prefix));
        own.for_each(|(_, absent)| *absent = absent.or(Some(checkpoint)));
    }

    /// An id that the writer can use again.
    pub(super) fn take(&self, prefix: &str) -> Option<String> {
        let mut spare = self.spare();
        let complete = spare.complete;
        let is_free = |absent: Option<CheckpointId>| absent.is_some_and(|absent| absent <= complete);
        let at = spare.ids.iter().position(|(id, absent)| is_own(id, prefix) && is_free(*absent))?;
        Some(spare.ids.swap_remove(at).0)
    }
}

/// Whether an id is one of the writer whose ids begin so.
fn is_own(id: &str, prefix: &str) -> bool {
    id.strip_prefix(prefix).is_some_and(|number| number.starts_with('-'))
}

pub(super) struct KafkaCommitter {
    prefix: String,
    uid: String,
    spare: Arc<TransactionalIdPool>,
    client: Mutex<Client>,
}

impl KafkaCommitter {
    pub(super) fn new(
        settings: Settings,
        prefix: String,
        uid: String,
        spare: Arc<TransactionalIdPool>,
    ) -> Self {
        Self { prefix, uid, spare, client: Mutex::new(Client::new(settings)) }
    }
}

fn decode(committables: &[Committable]) -> OperatorResult<Vec<PendingTransaction>> {
    let decode = |bytes: &Committable| {
        postcard::from_bytes(bytes)
            .map_err(|e| OperatorError::fatal(format!("a transaction in the checkpoint is corrupt: {e}")))
    };
    committables.iter().map(decode).collect()
}

impl KafkaCommitter {
    /// Commits transactions, and gives their numbers and ids to `done`; also those that the broker has ended itself.
    fn end(&self, committables: &[Committable], done: impl Fn(CheckpointId, String)) -> OperatorResult<()> {
        let mut client = self.client.lock().unwrap_or_else(PoisonError::into_inner);
        for PendingTransaction { checkpoint, id, producer: (producer, epoch), rows } in decode(committables)?
        {
            match client.end_transaction(&id, ProducerId { id: producer, epoch }, true) {
                // A commit that is repeated succeeds until the id is used again, after a later checkpoint. So this one was aborted, or an older
                // checkpoint than the last is restored.
                Err(error) if error.code().is_some_and(|code| code.is_fenced()) => {
                    let why = "it was not committed within 'transaction.timeout.ms' (the job or the broker was \
                     down for longer), unless the job was restored from an older savepoint, after \
                     which the rows were committed";
                    notice::lost(
                        rows,
                        format_args!(
                            "the broker has aborted the transaction of checkpoint {checkpoint}: {error}; {why}"
                        ),
                    );
                    done(checkpoint, id);
                }
                result => {
                    result.map_err(failure)?;
                    done(checkpoint, id);
                }
            }
        }
        Ok(())
    }
}

impl Committer for KafkaCommitter {
    fn commit(&self, committables: &[Committable]) -> OperatorResult<()> {
        self.end(committables, |checkpoint, id| self.spare.committed(checkpoint, id))
    }

    fn recover(
        &self,
        lineage: &str,
        attempt: Option<u32>,
        committables: &[Committable],
    ) -> OperatorResult<()> {
        self.end_all(lineage, attempt, committables, &[])
    }

    /// After `transaction.timeout.ms`.
    fn expires(&self) -> bool {
        true
    }

    fn conclude(
        &self,
        lineage: &str,
        attempt: u32,
        committables: &[Committable],
        held: &[Committable],
    ) -> OperatorResult<()> {
        self.end_all(lineage, Some(attempt), committables, held)
    }
}

impl KafkaCommitter {
    /// Commits transactions, and aborts all others of earlier attempts that are open, but for those that are held.
    fn end_all(
        &self,
        lineage: &str,
        attempt: Option<u32>,
        committables: &[Committable],
        held: &[Committable],
    ) -> OperatorResult<()> {
        // Their writers are gone.
        self.end(committables, |_, _| {})?;
        let kept = decode(committables)?.into_iter().chain(decode(held)?);
        let kept: BTreeSet<String> = kept.map(|written| written.id).collect();
        let mut client = self.client.lock().unwrap_or_else(PoisonError::into_inner);
        let open = match client.open_transactions() {
            Ok(open) => open,
            Err(error) => {
                // Brokers before 3.0 cannot tell.
                notice::warn(format_args!(
                    "cannot list lingering transactions ({error}): read_committed consumers may \
                     block until they time out"
                ));
                return Ok(());
            }
        };
        let ours = ids::of_run(&self.prefix, lineage, &self.uid);
        let is_left = |id: &String| {
            id.strip_prefix(&ours).is_some_and(|rest| {
                let earlier = rest.split('-').next().and_then(|number| number.parse::<u32>().ok());
                !kept.contains(id)
                    && attempt.is_none_or(|attempt| earlier.is_none_or(|earlier| earlier < attempt))
            })
        };
        for (id, _) in open.iter().filter(|(id, has_records)| *has_records && is_left(id)) {
            // The next producer of an id aborts what the last one had begun.
            client.producer_id(Some(id)).map_err(failure)?;
        }
        Ok(())
    }
}

/// Ends what earlier runs of any job with this prefix have left open here when they were killed, once in a process and in the background: readers
/// of committed records wait for it.
pub(super) fn abort_left(settings: &Settings, prefix: &str, spare: &TransactionalIdPool) {
    if spare.has_looked.swap(true, Ordering::Relaxed) {
        return;
    }
    let (mut client, prefix) = (Client::new(settings.clone()), prefix.to_owned());
    let look = move || {
        let aborted = client.open_transactions().and_then(|open| {
            let left = left_by_the_dead(&prefix, &open);
            left.into_iter().try_for_each(|id| {
                client.producer_id(Some(id))?;
                tracing::info!("aborted transaction '{id}', which a killed process had left open");
                Ok(())
            })
        });
        if let Err(error) = aborted {
            tracing::info!("cannot abort the transactions that killed processes left open: {error}");
        }
    };
    if let Err(error) = std::thread::Builder::new().name("kafka-left".into()).spawn(look) {
        tracing::warn!("cannot start a thread to look for open transactions: {error}");
    }
}

/// Those whose writer's process has ended and that no checkpoint holds. A writer begins its next transaction before a checkpoint can hold the
/// last one: so the only one of a writer is in none.
fn left_by_the_dead<'a>(prefix: &str, open: &'a [(String, bool)]) -> Vec<&'a str> {
    let mut by_writer: BTreeMap<&str, Vec<&(String, bool)>> = BTreeMap::new();
    for transaction in open {
        let is_ours = transaction.0.strip_prefix(prefix).is_some_and(|rest| rest.starts_with('-'));
        if let Some((writer, true)) = ids::writer(&transaction.0).filter(|_| is_ours) {
            by_writer.entry(writer).or_default().push(transaction);
        }
    }
    let only = by_writer.into_values().filter_map(|of_writer| match of_writer[..] {
        [(id, true)] => Some(id.as_str()),
        _ => None,
    });
    only.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_dead_have_left_is_aborted_unless_a_checkpoint_may_hold_it() {
        let alive = ids::of_writer("shop-l-u-a", 0, 0, 1);
        let process = alive.split('-').nth(5).unwrap();
        // Others have its number now.
        let dead = |subtask: usize| alive.replace(process, &format!("{process}{subtask}"));
        let open = [
            (format!("{}-1", dead(1)), true),
            // In a checkpoint, or about to be; the next one has no records yet, or some.
            (format!("{}-1", dead(2)), true),
            (format!("{}-2", dead(2)), false),
            (format!("{}-3", dead(3)), true),
            (format!("{}-1", dead(3)), true),
            (format!("{}-1", dead(4)), false),
            (format!("{alive}-1"), true),
        ];
        assert_eq!(left_by_the_dead("shop", &open), [open[0].0.as_str()]);
        assert!(left_by_the_dead("sho", &open).is_empty());
    }

    #[test]
    fn an_id_is_used_again_when_no_restore_needs_it_and_by_its_writer_alone() {
        let spare = TransactionalIdPool::default();
        spare.committed(1, "p-0-1".into());
        spare.committed(1, "p-01-1".into());
        assert_eq!(spare.take("p-0"), None, "a restore of checkpoint 1 commits it again");
        spare.snapshot("p-0", 3);
        spare.committed(2, "p-0-2".into());
        assert_eq!(spare.take("p-0"), None, "and so may one of checkpoint 2");
        spare.committed(3, "p-0-3".into());
        assert_eq!(spare.take("p-0").as_deref(), Some("p-0-1"));
        assert_eq!((spare.take("p-0"), spare.take("p-01")), (None, None));
    }
}
