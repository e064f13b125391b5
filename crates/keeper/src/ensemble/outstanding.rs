//! The ordered queue of transactions that are proposed but not yet committed.

use std::collections::VecDeque;

use streamkeeper_keeper_database::txns::Txns;

/// The transactions that are proposed but not yet committed, in zxid order.
#[derive(Debug, Default)]
pub(super) struct OutstandingTxns(VecDeque<Txns>);

impl OutstandingTxns {
    pub(super) fn push(&mut self, txns: Txns) {
        self.0.push_back(txns);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Txns> {
        self.0.iter()
    }

    /// Removes and returns the transactions up to and including the zxid `up_to`.
    pub(super) fn take(&mut self, up_to: i64) -> Vec<Txns> {
        let mut taken = Vec::new();
        while let Some(txns) = self.0.pop_front() {
            taken.extend(txns.up_to(up_to));
            if let Some(rest) = txns.after(up_to) {
                self.0.push_front(rest);
                break;
            }
        }
        taken
    }
}
