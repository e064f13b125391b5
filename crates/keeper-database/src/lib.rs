//! The keeper's database, like ZooKeeper's `ZKDatabase`: the znodes in memory and on disk. It knows nothing
//! of connections or the quorum protocol.
//!
//! - [`txn`]: a transaction and its encoding; [`txns`]: batches of encoded transactions; [`zxid`]: their ids
//! - [`tree`]: the znodes; [`owner`]: a znode's `ephemeralOwner` field; [`digest`]: the tree's digest
//! - [`storage`]: the transaction log, snapshots, recovery and backups

pub mod digest;
pub mod owner;
pub mod storage;
pub mod time;
pub mod tree;
pub mod txn;
pub mod txns;
pub mod zxid;
