//! The ids of the cluster's checkpoint directories, stored in one persistent document.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::cluster::Cluster;
use crate::error::Result;

/// The `storage` document.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StorageIds {
    /// The id that each checkpoint directory must have, by its absolute path.
    pub directories: BTreeMap<String, String>,
}

impl Cluster {
    /// Applies `change`, which must be idempotent, to the ids, and returns the result. It writes only if they change.
    ///
    /// # Errors
    /// As [`Self::update_drains`].
    pub async fn update_storage_ids(&self, change: impl Fn(&mut StorageIds)) -> Result<StorageIds> {
        Ok(self.update_document(self.layout().storage(), change).await?.1)
    }
}
