//! The checkpoint storage of each simulated job.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_files::simulated::SimulatedObjectStore;

/// The storages by checkpoint chain, which is the job's id. All processes share them.
#[derive(Clone, Default)]
pub(super) struct Storages(Arc<Mutex<BTreeMap<String, Arc<CheckpointStorage>>>>);

impl Storages {
    /// Places a checkpoint chain in `store`, through which the caller can inject faults.
    pub(super) fn insert(&self, chain_id: &str, store: &SimulatedObjectStore, is_durable: bool) {
        let storage = CheckpointStorage::simulated(store, chain_id, is_durable).expect("memory");
        self.0.lock().insert(chain_id.to_owned(), Arc::new(storage));
    }

    pub(super) fn of(&self, chain_id: &str) -> Arc<CheckpointStorage> {
        if !self.0.lock().contains_key(chain_id) {
            self.insert(chain_id, &SimulatedObjectStore::default(), true);
        }
        self.0.lock()[chain_id].clone()
    }
}
