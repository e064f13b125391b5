//! A model of a partition's log, with a broker's checks of sequence numbers, and a seeded source of faults.

use std::collections::{BTreeMap, VecDeque};

use streamkeeper_test_rounds::Random64;

use crate::Code;
use crate::records::{ProducerId, advance_sequence, batches};

pub(crate) const NOT_LEADER: Code = Code(6);
pub(crate) const NOT_ENOUGH_REPLICAS: Code = Code(19);
pub(crate) const NOT_ENOUGH_REPLICAS_AFTER_APPEND: Code = Code(20);
pub(crate) const OUT_OF_ORDER: Code = Code(45);

/// The number of batches per producer whose duplicates a broker recognizes.
const MAX_TRACKED_BATCHES: usize = 5;

#[derive(Default)]
pub(crate) struct PartitionLog {
    pub(crate) values: Vec<String>,
    /// The base sequence number and the record count of each producer's latest batches, by producer id.
    producers: BTreeMap<i64, VecDeque<(i32, i32)>>,
}

impl PartitionLog {
    pub(crate) fn append(&mut self, batch: &[u8]) -> Code {
        let batch = batches(batch).next().unwrap().unwrap();
        if batch.producer() != ProducerId::NONE {
            let latest = self.producers.entry(batch.producer().id).or_default();
            let range = (batch.sequence(), batch.count());
            if latest.contains(&range) {
                return Code::NONE;
            }
            // The first batch of an unknown producer may have any sequence number.
            if latest.back().is_some_and(|(base, count)| advance_sequence(*base, *count) != batch.sequence())
            {
                return OUT_OF_ORDER;
            }

            latest.push_back(range);
            if latest.len() > MAX_TRACKED_BATCHES {
                latest.pop_front();
            }
        }

        let payload = batch.payload().unwrap();
        for record in batch.records(&payload) {
            self.values.push(String::from_utf8_lossy(record.unwrap().value.unwrap()).into_owned());
        }
        Code::NONE
    }

    /// Like [`Self::append`], but fails one time in `period`: before or after the batch is appended.
    pub(crate) fn append_with_faults(&mut self, batch: &[u8], random: &mut Random64, period: u64) -> Code {
        if random.one_in(2 * period) {
            return NOT_ENOUGH_REPLICAS;
        }
        match self.append(batch) {
            Code::NONE if random.one_in(2 * period) => NOT_ENOUGH_REPLICAS_AFTER_APPEND,
            code => code,
        }
    }

    /// Loses the last batch of every producer, as an unclean leader election does.
    pub(crate) fn truncate(&mut self) {
        for latest in self.producers.values_mut() {
            let (_, count) = latest.pop_back().unwrap_or_default();
            self.values.truncate(self.values.len() - count as usize);
        }
    }
}
