//! The documents of an election: one for each candidate, and one for the leader.

use serde::{Deserialize, Serialize};

/// The identity and addresses of a candidate, as stored in its latch node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CandidateInfo {
    /// The process's id, which is unique even across restarts on the same host.
    pub id: String,
    /// `host:port` for TaskManagers and other JobManagers.
    pub rpc_address: String,
    /// `host:port` for clients.
    pub rest_address: String,
}

/// The document in `leader/epoch`. It remains after its leader is gone, and then identifies the last leader.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LeaderDocument {
    /// The leader's epoch, which strictly increases with each leadership. It is 0 before the first election.
    pub epoch: u64,
    /// The leader's process id ([`CandidateInfo::id`]), which differs after each restart.
    #[serde(default)]
    pub leader: String,
    /// `host:port` for TaskManagers and other JobManagers.
    #[serde(default)]
    pub rpc_address: String,
    /// `host:port` for clients.
    #[serde(default)]
    pub rest_address: String,
    /// The name of the leader's latch node. While it exists, the leader's session is alive.
    #[serde(default)]
    pub latch: String,
}
