//! Overlaps requests to an object store, so that an operation on many files does not take one round trip for each.

use super::storage::CheckpointStorage;
use crate::base::concurrent::map_concurrently;

/// Maximum number of requests that one operation has in flight.
const MAX_CONCURRENT_REQUESTS: usize = 16;

impl CheckpointStorage {
    /// Calls `request` for each item, concurrently if the storage is remote. Returns the results in item
    /// order.
    ///
    /// # Errors
    /// The error of the first item that fails. No request starts after a failure.
    pub(super) fn request_all<T: Sync, R: Send, E: Send>(
        &self,
        items: &[T],
        request: impl Fn(&T) -> Result<R, E> + Sync,
    ) -> Result<Vec<R>, E> {
        self.request_with_limit(MAX_CONCURRENT_REQUESTS, items, request)
    }

    /// Like [`Self::request_all`], with at most `limit` requests in flight.
    pub(super) fn request_with_limit<T: Sync, R: Send, E: Send>(
        &self,
        limit: usize,
        items: &[T],
        request: impl Fn(&T) -> Result<R, E> + Sync,
    ) -> Result<Vec<R>, E> {
        if !self.is_remote || !self.has_threads {
            return items.iter().map(request).collect();
        }

        map_concurrently("checkpoint-io", limit, items, request)
    }
}

#[cfg(test)]
mod tests {
    use streamkeeper_files::simulated::SimulatedObjectStore;

    use super::*;
    use crate::base::ids::CheckpointId;
    use crate::checkpoint::cleaner::CheckpointCleaner;
    use crate::snapshot::manifest::Manifest;
    use crate::snapshot::manifest::tests::manifest;
    use crate::snapshot::state::SnapshotFn;

    const WORKERS: u64 = 4;
    const CHAIN_LENGTH: u64 = 64;

    /// Writes state for each of the `checkpoints`, and a manifest for the last one that refers to all of it.
    fn write_chain(
        storage: &CheckpointStorage,
        checkpoints: std::ops::RangeInclusive<CheckpointId>,
    ) -> Manifest {
        let mut manifest = Manifest { checkpoint: *checkpoints.end(), states: Vec::new(), ..manifest() };
        for checkpoint in checkpoints {
            for worker in 0..WORKERS {
                let write: SnapshotFn = Box::new(|writer| {
                    writer.keyed("rows", "f", 0, vec![1]);
                    Ok(())
                });
                let written =
                    storage.write_state(checkpoint, &worker.to_string(), vec![("op".into(), write)]);
                manifest.states.extend(written.expect("the write succeeds"));
            }
        }
        storage.write_manifest(&manifest).expect("the manifest is written");
        manifest
    }

    #[test]
    fn operations_stay_within_their_budget_of_sequential_round_trips() {
        let store = SimulatedObjectStore::default();
        let mut storage = CheckpointStorage::simulated(&store, "l").expect("simulated storage");
        storage.has_threads = true;
        let chain = write_chain(&storage, 1..=CHAIN_LENGTH);
        let full = write_chain(&storage, CHAIN_LENGTH + 1..=CHAIN_LENGTH + 1);
        let assert_within = |budget: u64, name: &str, operation: &dyn Fn() -> bool| {
            let round_trips = store.round_trips(|| assert!(operation(), "{name} fails"));
            assert!(round_trips <= budget, "{name} takes {round_trips} round trips");
        };

        assert_within(1, "the reference check", &|| storage.check_references(&chain.states).is_ok());
        assert_within(1, "the manifest", &|| storage.write_manifest(&full).is_ok());
        assert_within(1, "the marker", &|| storage.write_marker(full.checkpoint, Vec::new()).is_ok());
        assert_within(1, "the search for the latest checkpoint", &|| storage.list().is_ok());

        // Reading a file takes two requests. The factor 4 allows for threads that are scheduled late, whose
        // requests overlap less.
        let read_budget = 4 * 2 * WORKERS * CHAIN_LENGTH / MAX_CONCURRENT_REQUESTS as u64;
        assert_within(read_budget, "a restore", &|| storage.read(chain.checkpoint).is_ok());
        assert_within(read_budget, "a verification", &|| storage.verify(&chain).is_ok());

        assert_within(4, "the deletion", &|| {
            storage.delete_but_for(&[chain.checkpoint], [full.checkpoint].into_iter(), true);
            true
        });
        assert_eq!(
            storage.checkpoint_ids().expect("the checkpoint chain is listed"),
            [full.checkpoint].into()
        );
    }

    #[test]
    fn checkpoints_expire_without_waiting_for_a_blocked_deletion() {
        let store = SimulatedObjectStore::default();
        let storage =
            std::sync::Arc::new(CheckpointStorage::simulated(&store, "l").expect("simulated storage"));
        let cleaner = CheckpointCleaner::new(storage.clone(), true, 0);
        store.block_deletions(true);
        for checkpoint in 1..=20 {
            write_chain(&storage, checkpoint..=checkpoint);
            cleaner.expire(vec![checkpoint - 1], vec![checkpoint]);
        }
        assert_eq!(storage.checkpoint_ids().expect("the chain is listed").len(), 20);

        store.block_deletions(false);
        cleaner.wait(std::time::Duration::from_secs(60));
        assert_eq!(storage.checkpoint_ids().expect("the chain is listed"), [20].into());
    }

    #[test]
    fn late_deletion_by_a_replaced_master_spares_the_files_of_later_checkpoints() {
        let storage =
            CheckpointStorage::simulated(&SimulatedObjectStore::default(), "l").expect("simulated storage");
        let latest = write_chain(&storage, 1..=3);
        storage.delete_but_for(&[1], [2].into_iter(), true);
        storage.verify(&latest).expect("the checkpoint is intact");
    }
}
