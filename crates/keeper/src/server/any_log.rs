//! A transaction log that is either on disk or only in memory. A server without a data directory loses all
//! data when it stops.

use std::collections::BTreeMap;
use std::sync::mpsc::TryRecvError;

use streamkeeper_keeper_database::storage::StorageError;
use streamkeeper_keeper_database::storage::epochs::Epochs;
use streamkeeper_keeper_database::tree::Tree;
use streamkeeper_keeper_database::txns::Txns;

use super::ServerError;
use super::durability::DurableLog;
use super::replica::{Log, Outcome};

/// A transaction log on disk, or its in-memory substitute.
pub(super) enum AnyLog {
    Disk(Box<DurableLog>),
    /// The in-memory substitute. It holds the newest appended zxid until that is reported as committed.
    Memory(Option<i64>),
}

impl AnyLog {
    /// Polls for the next result of appending transactions.
    pub(super) fn poll_outcome(&mut self) -> Result<Option<Outcome>, ServerError> {
        match self {
            AnyLog::Memory(logged) => Ok(logged.take().map(Outcome::Committed)),
            AnyLog::Disk(log) => match log.outcomes.try_recv() {
                Ok(outcome) => Ok(Some(outcome)),
                Err(TryRecvError::Empty) => Ok(None),
                Err(TryRecvError::Disconnected) => Err(ServerError::LogStopped),
            },
        }
    }

    /// The on-disk log, or `None` for an in-memory server.
    pub(super) fn durable_log(&mut self) -> Option<&mut DurableLog> {
        match self {
            AnyLog::Disk(log) => Some(log),
            AnyLog::Memory(_) => None,
        }
    }
}

impl Log for AnyLog {
    fn append(&mut self, txns: Txns) {
        match self {
            AnyLog::Disk(log) => log.append(txns),
            AnyLog::Memory(logged) => *logged = Some(txns.last_zxid()),
        }
    }

    fn resume(&mut self) {
        if let AnyLog::Disk(log) = self {
            log.resume();
        }
    }

    fn save_epochs(&mut self, epochs: Epochs) -> Result<(), StorageError> {
        self.durable_log().map_or(Ok(()), |log| log.save_epochs(epochs))
    }

    fn truncate(&mut self, zxid: i64) -> Result<(Tree, BTreeMap<i64, i32>), StorageError> {
        match self {
            AnyLog::Disk(log) => log.truncate(zxid),
            // Only ensemble members truncate, and they always have a data directory.
            AnyLog::Memory(_) => Ok((Tree::new(true), BTreeMap::new())),
        }
    }

    fn install(&mut self, tree: &Tree, sessions: &BTreeMap<i64, i32>) -> Result<(), StorageError> {
        self.durable_log().map_or(Ok(()), |log| log.install(tree, sessions))
    }
}
