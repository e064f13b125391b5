//! The notices for a session's reads that may have returned outdated rows.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;

/// The notices that a session's readers have raised while they ran. Clones share them.
///
/// A reader adds its notice before it passes on the rows that it concerns.
#[derive(Debug, Clone, Default)]
pub struct StaleReads(Arc<Mutex<BTreeSet<String>>>);

impl StaleReads {
    pub(super) fn add(&self, notice: String) {
        self.0.lock().insert(notice);
    }

    /// Returns the notices since the last call.
    pub fn take(&self) -> BTreeSet<String> {
        std::mem::take(&mut *self.0.lock())
    }
}
