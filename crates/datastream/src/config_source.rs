//! Sources of a job's live configuration documents.
//!
//! Invariant: a job starts with the documents that are current at its start, and receives updates for as long
//! as it runs.

use std::collections::BTreeSet;
use std::sync::Arc;

use streamkeeper_dataflow::config::Config;
use streamkeeper_dataflow::data::live_config::ConfigSnapshot;
use streamkeeper_dataflow::job::Reconfigurer;

use crate::error::Result;

/// Starts forwarding configuration updates to a job. Forwarding stops when the returned guard is dropped,
/// which happens when the job has ended or its handle is dropped.
pub type Follow = Box<dyn FnOnce(Reconfigurer) -> Result<Box<dyn Send + Sync>>>;

/// Provides a job's live configuration documents.
pub trait ConfigSource {
    /// Returns the current revisions of `documents` for the job named `job`, and a function that subscribes
    /// to updates. Documents that do not exist yet are omitted. `config` is the environment's configuration.
    ///
    /// # Errors
    /// Fails if the documents cannot be read. The job then does not start.
    fn open(
        &self,
        job: &str,
        documents: &BTreeSet<String>,
        config: &Config,
    ) -> Result<(Arc<ConfigSnapshot>, Follow)>;
}

/// Fixed documents, which change only through
/// [`JobHandle::reconfigure`](streamkeeper_dataflow::job::JobHandle::reconfigure). For tests, and for
/// programs that load the documents themselves.
impl ConfigSource for ConfigSnapshot {
    fn open(&self, _: &str, names: &BTreeSet<String>, _: &Config) -> Result<(Arc<ConfigSnapshot>, Follow)> {
        let requested = self.documents().filter(|(name, _)| names.contains(*name));
        let requested = requested.map(|(name, document)| (name.to_owned(), document.clone())).collect();
        Ok((Arc::new(requested), Box::new(|_| Ok(Box::new(())))))
    }
}
