//! Partitioners for non-keyed exchanges.

use std::sync::atomic::{AtomicU64, Ordering};

use streamkeeper_dataflow::data::batch::Records;
use streamkeeper_dataflow::transport::exchange::Partitioner;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use xxhash_rust::xxh3::xxh3_64;

/// Sends each record to the subtask that a function selects.
pub(crate) struct PartitionFn<F>(pub(crate) F);

impl<T, F: Fn(&T, usize) -> usize + Send + Sync> Partitioner<Records<T>> for PartitionFn<F> {
    fn partition(
        &self,
        batch: &Records<T>,
        parallelism: usize,
        targets: &mut Vec<u32>,
    ) -> OperatorResult<()> {
        targets.clear();
        for value in &batch.values {
            let target = (self.0)(value, parallelism);
            if target >= parallelism {
                return Err(OperatorError::fatal(format!(
                    "the custom partitioner returned subtask index {target}, but the parallelism is {parallelism}"
                )));
            }
            targets.push(target as u32);
        }
        Ok(())
    }
}

/// Sends all records to the first subtask.
pub(crate) struct Global;

impl<T> Partitioner<Records<T>> for Global {
    fn partition(&self, batch: &Records<T>, _: usize, targets: &mut Vec<u32>) -> OperatorResult<()> {
        targets.clear();
        targets.resize(batch.values.len(), 0);
        Ok(())
    }
}

/// Sends each record to a pseudo-random subtask, by the hash of a counter.
#[derive(Default)]
pub(crate) struct Shuffle(AtomicU64);

impl<T> Partitioner<Records<T>> for Shuffle {
    fn partition(
        &self,
        batch: &Records<T>,
        parallelism: usize,
        targets: &mut Vec<u32>,
    ) -> OperatorResult<()> {
        let rows = batch.values.len() as u64;
        let first = self.0.fetch_add(rows, Ordering::Relaxed);
        targets.clear();
        targets
            .extend((first..first + rows).map(|n| (xxh3_64(&n.to_le_bytes()) % parallelism as u64) as u32));
        Ok(())
    }
}
