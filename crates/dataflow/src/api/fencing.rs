//! How a sink or a source keeps a replaced task from changing its external system. See
//! [`base::fencing`](crate::base::fencing) for the token and the lease on which each method builds.

use std::time::Duration;

use super::interrupt;
use crate::base::error::OperatorResult;
use crate::base::fencing::Lease;

const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The method by which a sink or a source is fenced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fencing {
    /// A replaced task can do no harm: it stores nothing, and holds no exclusive resource.
    Unneeded,
    /// The output stays invisible until its checkpoint is complete, and a repeated commit has no effect. A replaced
    /// task completes no checkpoint, so this is exact.
    Commit,
    /// A task acts only after its session has become visible to its successors, and it has then seen its lease held.
    /// A successor ends those sessions before it acts. This is exact.
    Sessions,
    /// The external system rejects an attempt's writes once a later attempt has written. The task also starts a write
    /// only while it holds its lease.
    Epochs,
    /// The task starts a write only while it holds its lease. A write that was started can still arrive after the
    /// successor's writes.
    Lease,
}

impl Fencing {
    /// Whether the runtime calls a sink's writer only while the lease is held.
    pub(crate) fn writes_need_lease(self) -> bool {
        matches!(self, Self::Sessions | Self::Epochs | Self::Lease)
    }
}

/// Blocks the task on this thread until it holds its lease.
///
/// # Errors
/// When the task is cancelled first, as a replaced task is.
pub fn wait_for_lease(lease: &Lease) -> OperatorResult<()> {
    while !lease.is_held() {
        interrupt::sleep(LEASE_POLL_INTERVAL)?;
    }
    Ok(())
}
