//! The checkpoint storage of each simulated job.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use streamkeeper_cluster_common::lock::lock;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_files::simulated::SimulatedObjectStore;

/// The storages by lineage, which is the job's id. All processes share them.
#[derive(Clone, Default)]
pub(super) struct Storages(Arc<Mutex<BTreeMap<String, Arc<CheckpointStorage>>>>);

impl Storages {
    /// Places a lineage in `store`, through which the caller can inject faults.
    pub(super) fn insert(&self, lineage: &str, store: &SimulatedObjectStore, is_durable: bool) {
        let storage = CheckpointStorage::simulated(store, lineage, is_durable).expect("memory");
        lock(&self.0).insert(lineage.to_owned(), Arc::new(storage));
    }

    pub(super) fn of(&self, lineage: &str) -> Arc<CheckpointStorage> {
        if !lock(&self.0).contains_key(lineage) {
            self.insert(lineage, &SimulatedObjectStore::default(), true);
        }
        lock(&self.0)[lineage].clone()
    }
}
