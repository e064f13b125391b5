//! Fences the transactional ids of replaced writers, whose open transactions would block `read_committed` consumers.
//!
//! A writer registers each id before it checks its lease and uses the id. So a listing that follows its replacement
//! has every id under which it can still write. Bumping an id's epoch aborts its transaction, and makes the brokers
//! reject the writer.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::fencing::FencingToken;
use streamkeeper_kafka::client::{Client, OpenTransactions};
use streamkeeper_kafka::settings::Settings;

use super::{ids, to_operator_error};

pub(super) struct StaleTransactions {
    settings: Settings,
    prefix: String,
    /// The start of the ids of this sink in this job.
    run_prefix: String,
    /// The ids that were fenced. The brokers go on listing them, without records.
    fenced: Mutex<BTreeSet<String>>,
}

impl StaleTransactions {
    pub(super) fn new(settings: Settings, prefix: String, run_prefix: String) -> Self {
        Self { settings, prefix, run_prefix, fenced: Mutex::default() }
    }

    /// Fences the ids that `token` supersedes. Fails if the listing is incomplete, after fencing the listed ones.
    pub(super) fn fence(&self, token: &FencingToken) -> OperatorResult<()> {
        let mut client = Client::new(self.settings.clone());
        let OpenTransactions { transactions, error } =
            client.open_transactions().map_err(to_operator_error)?;

        let mut result = error.map_or(Ok(()), Err);
        for id in self.select(&transactions, token) {
            match client.producer_id(Some(id)) {
                Ok(_) => drop(self.fenced.lock().insert(id.to_owned())),
                Err(error) => result = Err(error),
            }
        }
        result.map_err(to_operator_error)
    }

    /// The superseded ids that have records, and the unused ids of the latest superseded attempt.
    fn select<'a>(&self, listed: &'a [(String, bool)], token: &FencingToken) -> Vec<&'a str> {
        let mut with_records = Vec::new();
        // The unused ids by token number, for this sink and for the others.
        let mut unused: BTreeMap<bool, BTreeMap<u64, Vec<&str>>> = BTreeMap::new();
        for (id, has_records) in listed {
            let Some(number) = ids::token_number(id, &self.prefix, &token.writer) else { continue };
            let is_same_sink = ids::has_run_prefix(id, &self.run_prefix);
            if !token.supersedes(number, is_same_sink) {
                continue;
            }
            if *has_records {
                with_records.push(id.as_str());
            } else {
                unused.entry(is_same_sink).or_default().entry(number).or_default().push(id);
            }
        }

        // Earlier attempts were fenced by their successors. Fencing them again would keep their ids from expiring.
        let fenced = self.fenced.lock();
        let latest = unused.into_values().filter_map(|by_number| by_number.into_values().next_back());
        with_records.extend(latest.flatten().filter(|id| !fenced.contains(*id)));
        with_records
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(writer: &str, number: u64, oldest_running: u64) -> FencingToken {
        FencingToken { writer: writer.into(), number, oldest_running }
    }

    fn id(chain_id: &str, uid: &str, writer: &str, number: u64) -> String {
        let run_prefix = ids::run_prefix("shop", chain_id, uid);
        format!("{}-1", ids::writer_prefix(&run_prefix, 0, 0, &token(writer, number, 0)))
    }

    fn stale_transactions() -> StaleTransactions {
        let properties = [("bootstrap.servers".to_owned(), "localhost:9092".to_owned())].into();
        let settings = Settings::from_properties(&properties).unwrap();
        StaleTransactions::new(settings, "shop".into(), ids::run_prefix("shop", "job", "sink"))
    }

    #[test]
    fn only_superseded_transactions_of_the_same_writer_are_aborted() {
        let replaced = id("job", "sink", "w", 11);
        let of_predecessor = id("earlier", "other", "w", 3);
        let kept = [
            id("job", "sink", "w", 12),
            id("later", "sink", "w", 90),
            id("job", "other-region", "w", 10),
            id("job", "sink", "copy", 3),
            ids::copy_id(&replaced, 1),
            ids::replacement_id("shop", "orders"),
        ];
        let listed = [&replaced, &of_predecessor].into_iter().chain(&kept).map(|id| (id.clone(), true));
        let listed = Vec::from_iter(listed);

        assert_eq!(stale_transactions().select(&listed, &token("w", 12, 10)), [&replaced, &of_predecessor]);
    }

    #[test]
    fn unused_id_of_the_latest_replaced_attempt_is_fenced_once() {
        let listed = [10, 11, 12].map(|number| (id("job", "sink", "w", number), false));
        let stale = stale_transactions();
        assert_eq!(stale.select(&listed, &token("w", 12, 12)), [&listed[1].0]);

        stale.fenced.lock().insert(listed[1].0.clone());
        assert!(stale.select(&listed, &token("w", 12, 12)).is_empty());
    }
}
