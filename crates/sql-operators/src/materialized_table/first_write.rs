//! Waits for the first write to a plain table, which gives the table its shard.
//!
//! Each check is a request to ZooKeeper. Invariant: in a process, at most one reader of a cluster's table polls
//! for it, and the others wait for that reader.

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use streamkeeper_queryable::TableName;

use super::reader::{Reader, ShouldContinue};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How often a reader that does not poll checks whether its task has ended.
const CANCELLATION_CHECK_INTERVAL: Duration = Duration::from_secs(10);

static POLLED_TABLES: Mutex<BTreeSet<TableName>> = Mutex::new(BTreeSet::new());
static POLLING_ENDED: Condvar = Condvar::new();

/// The exclusive right to poll for a table.
struct PollingGuard<'a>(&'a TableName);

impl<'a> PollingGuard<'a> {
    fn acquire(table: &'a TableName, should_continue: ShouldContinue<'_>) -> Option<Self> {
        let mut polled = POLLED_TABLES.lock();
        while should_continue() {
            if polled.insert(table.clone()) {
                return Some(Self(table));
            }
            POLLING_ENDED.wait_for(&mut polled, CANCELLATION_CHECK_INTERVAL);
        }
        None
    }
}

impl Drop for PollingGuard<'_> {
    fn drop(&mut self) {
        POLLED_TABLES.lock().remove(self.0);
        POLLING_ENDED.notify_all();
    }
}

/// Blocks until the table has a shard, cannot be located, or is no longer needed.
pub(super) fn await_shard(reader: &Reader, should_continue: ShouldContinue<'_>) {
    let Some(_guard) = PollingGuard::acquire(reader.name(), should_continue) else { return };
    while should_continue() && reader.locate(false).is_ok_and(|location| location.shards.is_empty()) {
        std::thread::sleep(POLL_INTERVAL);
    }
}
