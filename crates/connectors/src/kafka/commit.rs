//! Commits the Kafka transactions of a checkpoint exactly once, and aborts those that belong to no
//! checkpoint.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use streamkeeper_dataflow::api::cleanup::Cleanup;
use streamkeeper_dataflow::api::sink::{Committable, Committer, is_stale_output};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::warn;
use streamkeeper_kafka::Code;
use streamkeeper_kafka::client::Client;
use streamkeeper_kafka::settings::Settings;

use super::pending::PendingTransaction;
use super::resend::EndedTransaction;
use super::stale_transactions::StaleTransactions;
use super::{ids, to_operator_error};

/// A pool of transactional ids whose transactions have been committed, so that the broker need not track a
/// new id for each checkpoint.
///
/// Invariant: an id is reused only after a checkpoint that does not contain its last transaction has
/// completed. A restore repeats the commits of its checkpoint, and the broker must still know them as
/// committed.
#[derive(Default)]
pub(super) struct TransactionalIdPool {
    state: Mutex<IdPoolState>,
    /// Whether this process has already searched for transactions that earlier runs left open.
    has_checked_lingering: AtomicBool,
}

#[derive(Default)]
struct IdPoolState {
    /// The committed ids, each with the first checkpoint that no longer contains its transaction. `None`
    /// until that checkpoint is taken.
    ids: Vec<(String, Option<CheckpointId>)>,
    /// The latest completed checkpoint.
    completed_checkpoint: CheckpointId,
}

impl TransactionalIdPool {
    fn on_committed(&self, checkpoint: CheckpointId, id: String) {
        let mut state = self.state.lock();
        state.completed_checkpoint = state.completed_checkpoint.max(checkpoint);
        state.ids.push((id, None));
    }

    /// Whether this process has committed the id's last transaction, and has not reused the id since.
    pub(super) fn was_committed(&self, id: &str) -> bool {
        self.state.lock().ids.iter().any(|(committed, _)| committed == id)
    }

    /// Records that the writer with this id prefix has taken a checkpoint. That checkpoint does not contain
    /// the transactions that were committed so far.
    pub(super) fn snapshot(&self, prefix: &str, checkpoint: CheckpointId) {
        let mut state = self.state.lock();
        let writer_ids = state.ids.iter_mut().filter(|(id, _)| belongs_to_writer(id, prefix));
        writer_ids.for_each(|(_, absent_since)| *absent_since = absent_since.or(Some(checkpoint)));
    }

    /// Takes a reusable id of the writer with this prefix from the pool.
    pub(super) fn take(&self, prefix: &str) -> Option<String> {
        let mut state = self.state.lock();
        let completed_checkpoint = state.completed_checkpoint;
        let is_free =
            |absent_since: Option<CheckpointId>| absent_since.is_some_and(|id| id <= completed_checkpoint);
        let at = state
            .ids
            .iter()
            .position(|(id, absent_since)| belongs_to_writer(id, prefix) && is_free(*absent_since))?;
        Some(state.ids.swap_remove(at).0)
    }
}

/// Whether an id belongs to the writer with this prefix.
fn belongs_to_writer(id: &str, prefix: &str) -> bool {
    id.strip_prefix(prefix).is_some_and(|number| number.starts_with('-'))
}

pub(super) struct KafkaCommitter {
    settings: Settings,
    topic: String,
    prefix: String,
    namespace: String,
    uid: String,
    id_pool: Arc<TransactionalIdPool>,
    client: Mutex<Client>,
}

impl KafkaCommitter {
    pub(super) fn new(
        settings: Settings,
        topic: String,
        prefix: String,
        uid: String,
        id_pool: Arc<TransactionalIdPool>,
    ) -> Self {
        let namespace = namespace(&settings, &prefix);
        let client = Mutex::new(Client::new(settings.clone()));
        Self { settings, topic, prefix, namespace, uid, id_pool, client }
    }

    /// Commits or aborts a transaction. Returns the broker's error code if it has already ended otherwise, or its
    /// id was reused or has expired.
    fn end_transaction(
        &self,
        transaction: &PendingTransaction,
        commit: bool,
    ) -> OperatorResult<Option<Code>> {
        let mut client = self.client.lock();
        match client.end_transaction(&transaction.id, transaction.producer_id(), commit) {
            Ok(()) => Ok(None),
            Err(error) if error.code().is_some_and(Code::is_fenced) => Ok(error.code()),
            Err(error) => Err(to_operator_error(error)),
        }
    }
}

impl Committer for KafkaCommitter {
    fn commit(&self, committables: &[Committable]) -> OperatorResult<()> {
        for transaction in PendingTransaction::decode_all(committables)? {
            // The writer has sent later records, which must not precede a copy of these.
            if let Some(code) = self.end_transaction(&transaction, true)? {
                return Err(OperatorError::recoverable(format!(
                    "cannot commit checkpoint {} to topic '{}': {code}. A restart sends its records again",
                    transaction.checkpoint, self.topic
                )));
            }
            self.id_pool.on_committed(transaction.checkpoint, transaction.id);
        }
        Ok(())
    }

    /// The ids are not returned to the pool, because their writers no longer exist.
    fn commit_restored(&self, committables: &[Committable]) -> OperatorResult<()> {
        // Once a transaction is sent again, so are the later ones of its writer, to keep the records in order.
        let mut resent_writers = BTreeSet::new();
        for transaction in &PendingTransaction::decode_all(committables)? {
            let writer = ids::writer_of(&transaction.id).to_owned();
            let commits = !resent_writers.contains(&writer);
            let rejection = self.end_transaction(transaction, commits)?;
            if commits && rejection.is_none() {
                continue;
            }

            let has_id_expired = rejection == Some(Code::INVALID_PRODUCER_ID_MAPPING);
            let ended = EndedTransaction::new(transaction, &self.settings, &self.topic);
            if ended.resend_if_aborted(has_id_expired)? {
                resent_writers.insert(writer);
            }
        }
        Ok(())
    }

    fn recover(
        &self,
        chain_id: &str,
        attempt: Option<u32>,
        committables: &[Committable],
    ) -> OperatorResult<()> {
        self.commit_and_abort_lingering(chain_id, attempt, committables, &[])
    }

    fn output_namespace(&self) -> Option<&str> {
        Some(&self.namespace)
    }

    fn abort_stale_output(&self, chain_id: &str, attempt: Option<u32>) -> OperatorResult<()> {
        let chain_prefix = ids::chain_prefix(&self.prefix, chain_id);
        self.abort_open_transactions(|id| {
            id.starts_with(&chain_prefix) && is_stale_output(ids::parse_attempt(id), attempt)
        })
    }

    fn cleanup(&self, chain_id: &str) -> Option<Cleanup> {
        let run_prefix = ids::run_prefix(&self.prefix, chain_id, &self.uid);
        let resource = format!("topic '{}' (sink {})", self.topic, self.uid);
        let stale = StaleTransactions::new(self.settings.clone(), self.prefix.clone(), run_prefix);
        Some(Cleanup::new(resource, move |token| stale.fence(token)))
    }

    /// The broker aborts a transaction after `transaction.timeout.ms`.
    fn expires(&self) -> bool {
        true
    }

    fn is_latency_sensitive(&self) -> bool {
        true
    }

    fn conclude(
        &self,
        chain_id: &str,
        attempt: u32,
        committables: &[Committable],
        held: &[Committable],
    ) -> OperatorResult<()> {
        self.commit_and_abort_lingering(chain_id, Some(attempt), committables, held)
    }
}

impl KafkaCommitter {
    /// Commits transactions, and aborts the other open ones of earlier attempts, except for those in `held`.
    fn commit_and_abort_lingering(
        &self,
        chain_id: &str,
        attempt: Option<u32>,
        committables: &[Committable],
        held: &[Committable],
    ) -> OperatorResult<()> {
        self.commit_restored(committables)?;

        let mut retained = PendingTransaction::decode_all(committables)?;
        retained.extend(PendingTransaction::decode_all(held)?);
        let retained_ids: BTreeSet<String> = retained.into_iter().map(|transaction| transaction.id).collect();

        let run_prefix = ids::run_prefix(&self.prefix, chain_id, &self.uid);
        self.abort_open_transactions(|id| {
            let Some(rest) = id.strip_prefix(&run_prefix) else { return false };
            let writer_attempt = rest.split('-').next().and_then(|number| number.parse::<u32>().ok());
            !retained_ids.contains(id) && is_stale_output(writer_attempt, attempt)
        })
    }

    /// Aborts the open transactions that have records, and whose id `is_lingering` accepts. The job does not wait
    /// for a broker that cannot list its own: the sink's [cleanup](Committer::cleanup) reports that, and retries.
    fn abort_open_transactions(&self, is_lingering: impl Fn(&str) -> bool) -> OperatorResult<()> {
        let mut client = self.client.lock();
        let open = client.open_transactions().map(|open| open.transactions).unwrap_or_default();
        for (id, _) in open.iter().filter(|(id, has_records)| *has_records && is_lingering(id)) {
            // Initializing a new producer for an id aborts its open transaction.
            client.producer_id(Some(id)).map_err(to_operator_error)?;
        }
        Ok(())
    }
}

/// Identifies the brokers and the prefix.
fn namespace(settings: &Settings, prefix: &str) -> String {
    format!("kafka {} {prefix}", settings.bootstrap.join(","))
}

/// The namespaces in which this process is searching for orphaned transactions.
static ORPHAN_SEARCHES: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// An entry of [`ORPHAN_SEARCHES`], which is removed when it is dropped.
struct OrphanSearch(String);

impl OrphanSearch {
    /// Returns `None` if the same search is running.
    fn start(settings: &Settings, prefix: &str) -> Option<Self> {
        let namespace = namespace(settings, prefix);
        let is_new = ORPHAN_SEARCHES.lock().insert(namespace.clone());
        is_new.then(|| Self(namespace))
    }
}

impl Drop for OrphanSearch {
    fn drop(&mut self) {
        ORPHAN_SEARCHES.lock().remove(&self.0);
    }
}

/// Aborts the transactions with this prefix that killed processes on this machine left open, because they
/// block `read_committed` consumers. Runs once per process, in the background.
pub(super) fn abort_orphaned_transactions(settings: &Settings, prefix: &str, id_pool: &TransactionalIdPool) {
    if id_pool.has_checked_lingering.swap(true, Ordering::Relaxed) {
        return;
    }
    // Each of the sinks that share a prefix would abort the transactions of all.
    let Some(search) = OrphanSearch::start(settings, prefix) else { return };

    let mut client = Client::new(settings.clone());
    let prefix = prefix.to_owned();
    let abort = move || {
        let _search = search;
        let aborted = client.open_transactions().and_then(|open| {
            // A missing transaction could be the one that shows another to be in a checkpoint.
            if let Some(error) = open.error {
                return Err(error);
            }
            let orphaned = orphaned_transactions(&prefix, &open.transactions);
            for id in orphaned {
                client.producer_id(Some(id))?;
                tracing::info!("aborted transaction '{id}', which a killed process had left open");
            }
            Ok(())
        });
        if let Err(error) = aborted {
            tracing::info!("cannot abort the transactions that killed processes left open: {error}");
        }
    };
    if let Err(error) = std::thread::Builder::new().name("kafka-left".into()).spawn(abort) {
        warn!(Speed, "cannot start a thread to look for open transactions: {error}");
    }
}

/// The transactions whose writer's process has died and that are in no checkpoint. A writer begins its next
/// transaction before the previous one can enter a checkpoint. So if a writer has only one open transaction,
/// no checkpoint contains it.
fn orphaned_transactions<'a>(prefix: &str, open: &'a [(String, bool)]) -> Vec<&'a str> {
    let mut by_writer: BTreeMap<&str, Vec<&(String, bool)>> = BTreeMap::new();
    for transaction in open {
        let has_prefix = transaction.0.strip_prefix(prefix).is_some_and(|rest| rest.starts_with('-'));
        if let Some((writer, true)) = ids::parse_writer(&transaction.0)
            && has_prefix
        {
            by_writer.entry(writer).or_default().push(transaction);
        }
    }
    let orphaned = by_writer.into_values().filter_map(|transactions| match transactions[..] {
        [(id, true)] => Some(id.as_str()),
        _ => None,
    });
    orphaned.collect()
}

#[cfg(test)]
mod tests {
    use streamkeeper_dataflow::base::fencing::FencingToken;

    use super::*;

    #[test]
    fn transaction_of_a_dead_process_is_aborted_unless_it_may_be_checkpointed() {
        let alive = ids::writer_prefix("shop-l-u-a", 0, 0, &FencingToken::default());
        let process = alive.split('-').nth(5).unwrap();
        // Simulates a dead process whose pid was reused.
        let dead = |subtask: usize| alive.replace(process, &format!("{process}{subtask}"));
        let open = [
            (format!("{}-1", dead(1)), true),
            // The first transactions of writers 2 and 3 may be in a checkpoint, because each writer has begun
            // another transaction, with or without records.
            (format!("{}-1", dead(2)), true),
            (format!("{}-2", dead(2)), false),
            (format!("{}-3", dead(3)), true),
            (format!("{}-1", dead(3)), true),
            (format!("{}-1", dead(4)), false),
            (format!("{alive}-1"), true),
        ];
        assert_eq!(orphaned_transactions("shop", &open), [open[0].0.as_str()]);
        assert!(orphaned_transactions("sho", &open).is_empty());
    }

    #[test]
    fn transactional_id_is_reused_by_its_writer_once_no_checkpoint_needs_it() {
        let id_pool = TransactionalIdPool::default();
        id_pool.on_committed(1, "p-0-1".into());
        id_pool.on_committed(1, "p-01-1".into());
        assert_eq!(id_pool.take("p-0"), None, "a restore of checkpoint 1 would commit the id again");
        id_pool.snapshot("p-0", 3);
        id_pool.on_committed(2, "p-0-2".into());
        assert_eq!(id_pool.take("p-0"), None, "a restore of checkpoint 2 may commit the id again");
        id_pool.on_committed(3, "p-0-3".into());
        assert_eq!(id_pool.take("p-0").as_deref(), Some("p-0-1"));
        assert_eq!((id_pool.take("p-0"), id_pool.take("p-01")), (None, None));
    }
}
