//! Begins and ends a session's transactions, and manages their savepoints.
//!
//! Invariant: each statement belongs to a transaction. Outside a transaction block, that is an implicit one, which
//! ends with the query string, or at the next `Sync`. `BEGIN` turns it into a block, with its earlier statements.

use streamkeeper_sql::session::DdlMode;

use super::Session;
use crate::command::TransactionModes;
use crate::error::{Result, error, unsupported};
use crate::settings::Settings;

/// Maximum number of savepoints that a transaction retains.
const MAX_SAVEPOINTS: usize = 1000;
/// The number of significant characters in a savepoint's name.
const MAX_NAME_CHARS: usize = 63;

/// Whether more statements follow the current one before its implicit transaction ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Continuation {
    None,
    /// In the extended protocol, the next message is not known to be `Sync`.
    Possible,
    Certain,
}

#[derive(Default)]
pub(super) struct Transaction {
    pub(super) is_block: bool,
    /// When the first statement arrived, in milliseconds since the epoch.
    pub(super) start_ms: Option<i64>,
    settings_at_start: Settings,
    /// The settings without the changes of SET LOCAL, if there are any.
    pub(super) settings_at_commit: Option<Settings>,
    pub(super) has_failed: bool,
    /// Whether the transaction has made changes that ROLLBACK cannot undo.
    pub(super) has_irreversible_changes: bool,
    pub(super) modes: TransactionModes,
    pub(super) savepoints: Vec<(String, Savepoint)>,
    has_evicted_savepoints: bool,
}

/// The state of a transaction when a savepoint was set.
#[derive(Clone)]
pub(super) struct Savepoint {
    /// The revision of the writes, or `None` if these writes were discarded with their table.
    pub(super) write_revision: Option<u64>,
    staged_ddl: usize,
    settings: Settings,
    settings_at_commit: Option<Settings>,
}

impl Transaction {
    pub(super) fn new(settings: &Settings) -> Self {
        Self { settings_at_start: settings.clone(), ..Self::default() }
    }
}

impl Session {
    /// The value of `now()`, in milliseconds since the epoch. The first call starts the transaction.
    pub(super) fn transaction_start_ms(&mut self) -> i64 {
        *self.transaction.start_ms.get_or_insert_with(|| chrono::Utc::now().timestamp_millis())
    }

    pub(super) fn has_uncommitted_changes(&mut self) -> bool {
        self.writes.is_open() || self.engine.staged_ddl().is_some()
    }

    /// How the engine must apply the DDL of the current statement.
    pub(super) fn ddl_mode(&mut self) -> DdlMode {
        if self.transaction.is_block {
            DdlMode::InBlock
        } else if self.continuation != Continuation::None || self.has_uncommitted_changes() {
            DdlMode::Implicit
        } else {
            DdlMode::Autocommit
        }
    }

    pub(super) fn begin_block(&mut self, modes: TransactionModes) {
        // A read-only transaction stays so when the default changes.
        let is_read_only = self.is_read_only().then_some(true);
        let inherited = self.transaction.modes.or(TransactionModes { is_read_only, needs_snapshot: None });
        // The modes also apply if a driver has already begun the block.
        self.transaction.modes = modes.or(inherited);
        self.transaction.is_block = true;
    }

    /// Commits the implicit transaction. Does nothing in a transaction block.
    pub(crate) fn commit_implicitly(&mut self) -> Result<()> {
        if self.transaction.is_block { Ok(()) } else { self.commit_transaction() }
    }

    /// Commits the transaction, or rolls it back if that fails.
    pub(super) fn commit_transaction(&mut self) -> Result<()> {
        match self.commit() {
            Ok(notices) => self.pending_notices.extend(notices),
            Err(cause) => return self.roll_back_transaction().and(Err(cause)),
        }
        let settings = self.transaction.settings_at_commit.take().unwrap_or_else(|| self.settings.clone());
        self.start_next_transaction(settings)
    }

    pub(super) fn roll_back_transaction(&mut self) -> Result<()> {
        let has_published = self.engine.staged_ddl().is_some_and(|ddl| ddl.has_published());
        if self.transaction.has_irreversible_changes || has_published {
            let notice = "ROLLBACK has no effect on jobs, on the objects that they use, and on DDL that only Flink has";
            self.pending_notices.push(notice.to_owned());
        }
        self.discard_writes();
        self.roll_back_ddl(0);
        self.start_next_transaction(self.transaction.settings_at_start.clone())
    }

    fn start_next_transaction(&mut self, settings: Settings) -> Result<()> {
        self.transaction = Transaction::new(&settings);
        self.apply_settings(settings)
    }

    pub(super) fn require_block(&self, command: &str) -> Result<()> {
        if self.transaction.is_block {
            return Ok(());
        }
        Err(error("25P01", format!("{command} can only be used in transaction blocks")))
    }

    fn savepoint_at(&self, write_revision: u64, staged_ddl: usize) -> Savepoint {
        Savepoint {
            write_revision: Some(write_revision),
            staged_ddl,
            settings: self.settings.clone(),
            settings_at_commit: self.transaction.settings_at_commit.clone(),
        }
    }

    pub(super) fn add_savepoint(&mut self, name: &str) -> Result<()> {
        self.require_block("SAVEPOINT")?;
        let staged_ddl = self.engine.staged_ddl().map_or(0, |ddl| ddl.set_savepoint());
        let savepoint = self.savepoint_at(self.writes.revision(), staged_ddl);

        // Some drivers set a savepoint before each statement and never release one, so evict the oldest.
        let transaction = &mut self.transaction;
        if transaction.savepoints.len() == MAX_SAVEPOINTS {
            transaction.savepoints.remove(0);
            transaction.has_evicted_savepoints = true;
        }
        transaction.savepoints.push((name.chars().take(MAX_NAME_CHARS).collect(), savepoint));
        Ok(())
    }

    /// Removes the savepoints that were set after the savepoint `name`. Returns the savepoint `name`,
    /// or `None` if there is no such savepoint.
    fn truncate_savepoints_after(&mut self, name: &str) -> Option<Savepoint> {
        let name: String = name.chars().take(MAX_NAME_CHARS).collect();
        let savepoints = &mut self.transaction.savepoints;
        let index = savepoints.iter().rposition(|(candidate, _)| *candidate == name)?;
        savepoints.truncate(index + 1);
        Some(savepoints[index].1.clone())
    }

    pub(super) fn release_savepoint(&mut self, name: &str) -> Result<()> {
        self.require_block("RELEASE SAVEPOINT")?;
        if self.truncate_savepoints_after(name).is_some() {
            self.transaction.savepoints.pop();
        }
        Ok(())
    }

    /// Executes ROLLBACK TO SAVEPOINT. It can undo all of the transaction's writes, but not a subset of them.
    pub(super) fn roll_back_to(&mut self, name: &str) -> Result<()> {
        self.require_block("ROLLBACK TO SAVEPOINT")?;
        // A savepoint that was never set must not revive a failed transaction.
        let accepts_unknown = self.transaction.has_evicted_savepoints || !self.transaction.has_failed;

        let savepoint = match self.truncate_savepoints_after(name) {
            Some(savepoint) => savepoint,
            // The savepoint may have been evicted, which is harmless if there is nothing to undo.
            None if accepts_unknown && self.writes.revision() == 0 && self.engine.staged_ddl().is_none() => {
                self.savepoint_at(0, 0)
            }
            None => return Err(error("3B001", format!("savepoint \"{name}\" does not exist"))),
        };

        match savepoint.write_revision {
            Some(0) => self.discard_writes(),
            Some(revision) if revision == self.writes.revision() => {}
            Some(_) => return Err(unsupported("ROLLBACK TO a savepoint between two writes")),
            None => {
                return Err(unsupported(
                    "ROLLBACK TO a savepoint between a write and the DROP or ALTER of its table",
                ));
            }
        }
        self.roll_back_ddl(savepoint.staged_ddl);
        self.transaction.has_failed = false;
        self.transaction.settings_at_commit = savepoint.settings_at_commit;
        self.apply_settings(savepoint.settings)
    }
}
