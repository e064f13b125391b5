//! Locks on catalog objects, which make the transactions of one JobManager wait for each other's DDL.
//!
//! Two transactions that rename different tables both edit a view on these tables, as dbt's threads do. Without a
//! lock, the second commit would fail. Correctness does not depend on the locks, since each commit checks for
//! concurrent changes.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use streamkeeper_coordination::catalog::ObjectName;

/// The locked objects of all sessions.
pub(super) type LockTable = Arc<Mutex<BTreeSet<ObjectName>>>;

/// The locks of one transaction. Dropping them releases them.
#[derive(Default)]
pub(super) struct ObjectLocks {
    table: LockTable,
    held: BTreeSet<ObjectName>,
}

impl ObjectLocks {
    pub(super) fn holds_all(&self, names: &BTreeSet<ObjectName>) -> bool {
        names.is_subset(&self.held)
    }

    /// Takes all locks or none. The error is an object that another transaction has locked.
    pub(super) fn try_lock(
        &mut self,
        table: &LockTable,
        names: &BTreeSet<ObjectName>,
    ) -> Result<(), ObjectName> {
        let mut locked = table.lock();
        if let Some(taken) = names.difference(&self.held).find(|name| locked.contains(name)) {
            return Err(taken.clone());
        }

        locked.extend(names.iter().cloned());
        self.held.extend(names.iter().cloned());
        self.table = table.clone();
        Ok(())
    }
}

impl Drop for ObjectLocks {
    fn drop(&mut self) {
        self.table.lock().retain(|name| !self.held.contains(name));
    }
}
