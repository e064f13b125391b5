//! Tells the transactions of a connection from those of its session's earlier connections.
//!
//! A transaction finds its request by session id and cxid. Some clients, such as kazoo, restart their xids on
//! each connection, so the xid alone is ambiguous while a write of the previous connection is in flight:
//!
//! ```text
//! connection 1   xid 1: create /a ──► proposed ─────────────────────► committed
//! connection 2                        resumes, xid 1: delete /b       must not get the create's response
//! ```
//!
//! A connection that resumes a session therefore masks its xids with a pseudorandom number. The leader treats
//! a cxid as opaque, so this also works with Apache's servers.

use std::hash::{DefaultHasher, Hash, Hasher};

use super::{ConnectionId, Core};

/// Set in every resumed connection's mask, so that it differs from that of a session's first connection.
const RESUMED_BIT: i32 = 1 << 30;

/// Converts between xids and cxids. The default, for a session's first connection, leaves them equal.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct CxidMask(i32);

impl CxidMask {
    pub(super) fn cxid_of(self, xid: i32) -> i32 {
        xid ^ self.0
    }

    pub(super) fn xid_of(self, cxid: i32) -> i32 {
        cxid ^ self.0
    }
}

impl Core {
    /// Chooses the mask of a connection that resumes a session.
    pub(super) fn new_cxid_mask(&self, id: ConnectionId) -> CxidMask {
        let mut hasher = DefaultHasher::new();
        (self.options.server_id, id, self.now.wall_ms).hash(&mut hasher);
        CxidMask(RESUMED_BIT | (hasher.finish() as i32 & (RESUMED_BIT - 1)))
    }

    /// The cxid of the transaction that a connection's request leads to.
    pub(super) fn cxid_of(&self, id: ConnectionId, xid: i32) -> i32 {
        self.connections.get(&id).map_or(xid, |connection| connection.cxid_mask.cxid_of(xid))
    }
}
