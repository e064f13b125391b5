//! Determines which transactions are visible to the snapshot query.
//!
//! A transaction can be in the WAL before it is visible. The snapshot's rows do not contain its changes then,
//! so those changes must not be undone.

use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::OperatorResult;

use super::Settings;
use super::setup::first_value;
use crate::db::postgres::client::Connection;

/// The result of `txid_current_snapshot()`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct VisibleTransactions {
    /// `xmax`: this transaction and all later ones are invisible.
    next: u32,
    /// The earlier transactions that were still in progress.
    running: Vec<u32>,
}

/// The later of two transaction ids, which wrap around.
pub(super) fn later_transaction(one: u32, other: u32) -> u32 {
    if (one.wrapping_sub(other) as i32) < 0 { other } else { one }
}

impl VisibleTransactions {
    /// The latest transaction that is visible together with all earlier ones.
    pub(super) fn horizon(&self) -> u32 {
        self.running.first().unwrap_or(&self.next).wrapping_sub(1)
    }

    /// Parses `xmin:xmax:running,…`. Returns `None` if the text is malformed.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split(':').skip(1);
        // The WAL has only the low 32 bits of a transaction id.
        let number = |text: &str| text.parse::<u64>().ok().map(|number| number as u32);
        let next = number(parts.next()?)?;
        let running = parts.next()?.split(',').filter(|text| !text.is_empty()).map(number);
        Some(Self { next, running: running.collect::<Option<_>>()? })
    }

    pub(super) fn contains(&self, transaction: u32) -> bool {
        // Compare with wrapping arithmetic, because transaction ids wrap around.
        (transaction.wrapping_sub(self.next) as i32) < 0 && !self.running.contains(&transaction)
    }
}

impl Settings {
    pub(super) fn query_visible(&self, connection: &mut Connection) -> OperatorResult<VisibleTransactions> {
        let failed = self.operation_error("cannot query the transaction snapshot");
        let rows = connection.query("SELECT txid_current_snapshot()").map_err(failed)?;
        let visible = first_value(&rows).and_then(VisibleTransactions::parse);
        visible.ok_or_else(|| self.fatal_error("the server returned no transaction snapshot"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_finished_transactions_are_visible_even_across_wraparound() {
        let visible = VisibleTransactions::parse("10:20:10,14").expect("a snapshot");
        let found: Vec<u32> = (8..22).filter(|number| visible.contains(*number)).collect();
        assert_eq!(found, [8, 9, 11, 12, 13, 15, 16, 17, 18, 19]);
        let visible = VisibleTransactions::parse("4294967290:4294967298:").expect("a snapshot");
        assert!(visible.contains(u32::MAX) && visible.contains(1) && !visible.contains(2));
        assert_eq!([VisibleTransactions::parse("1:2"), VisibleTransactions::parse("1:2:x")], [None, None]);
    }
}
