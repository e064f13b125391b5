//! Reads and writes ZooKeeper's own file formats, so that data directories can be moved between Apache
//! ZooKeeper and this server.
//!
//! Invariant: every transaction that [`TxnLog::commit`] has acknowledged is in the result of [`recover()`],
//! whatever happens in between, or `recover` reports which file is corrupt, and where. Incomplete data is
//! never accepted silently.
//!
//! - [`disk`]: the file system interface; [`sim`]: a simulated disk with power loss, for tests
//! - [`log`]: writing the transaction log; [`log_reader`]: reading it, with `log_tail` classifying how it
//!   ends
//! - [`snapshot`]: writing snapshots; [`snapshot_reader`]: reading them; `compress`: their compression
//! - [`dirs`]: the locked data directories; `names`: the file names in them
//! - [`recover`](mod@recover): rebuilding the tree from the files; [`purge`](mod@purge): removing obsolete
//!   files
//! - [`backup`]: backups and point-in-time recovery
//!
//! An ensemble member also needs:
//!
//! - [`epochs`]: its accepted and current epoch
//! - [`log_range`]: a range of the log, for learners that are missing it
//! - [`truncate`](mod@truncate): dropping uncommitted transactions; [`install`](mod@install): replacing all
//!   data with the leader's snapshot

pub mod backup;
mod compress;
pub mod dirs;
pub mod disk;
pub mod epochs;
mod error;
pub mod install;
pub mod log;
pub(crate) mod log_range;
pub(crate) mod log_reader;
mod log_tail;
mod names;
pub mod purge;
pub mod recover;
pub mod sim;
pub mod snapshot;
pub mod snapshot_reader;
#[cfg(test)]
mod testing;
pub mod truncate;

pub use dirs::DataDirs;
pub use disk::{Disk, DiskFile, RealDisk};
pub use error::{Result, StorageError};
pub use install::install;
pub use log::{LogOptions, TxnLog};
pub use log_range::LogRange;
pub use log_reader::LogReader;
pub use purge::purge;
pub use recover::{RecoverOptions, RecoveredState, recover};
pub use snapshot::Compression;
pub use truncate::truncate;
