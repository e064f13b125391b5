//! Executes session commands: transactions, settings and cursors.
//!
//! Invariant: `TimeZone` and `search_path` always match the time zone and the current database of the
//! engine's session, whichever side was changed.

use std::collections::BTreeMap;
use std::time::Instant;

use streamkeeper_sql::config::time_zone;
use streamkeeper_sql_planner::catalog::DatabasePath;

use super::writes::is_on;
use super::{ExecuteOutcome, Portal, Savepoint, Session, Transaction};
use crate::command::{Command, TransactionModes};
use crate::error::{Result, error, of_sql, unsupported};
use crate::rows::{Encoding, Failure, Formats, Rows, Wait};
use crate::settings::{SEARCH_PATH, Settings, TIME_ZONE, time_zone_setting};
use crate::statement::Action;
use crate::wire::MessageStream;

/// Maximum number of savepoints that a transaction retains.
const MAX_SAVEPOINTS: usize = 1000;
/// The number of significant characters in a savepoint's name.
const MAX_NAME_CHARS: usize = 63;

impl Session {
    /// Applies the settings in the client's startup message, including those in its `options`.
    pub(super) fn apply_startup_parameters(
        &mut self,
        startup_parameters: &BTreeMap<String, String>,
    ) -> Result<()> {
        self.sync_settings_from_engine(None)?;
        let options =
            startup_parameters.get("options").into_iter().flat_map(|options| options.split_whitespace());
        let options = options
            .filter_map(|option| option.trim_start_matches("-c").trim_start_matches("--").split_once('='));
        let is_setting = |name: &str| {
            !["user", "database", "options", "replication"].contains(&name) && !name.starts_with("_pq_.")
        };

        let mut settings = self.settings.clone();
        for (name, value) in startup_parameters
            .iter()
            .map(|(name, value)| (&**name, &**value))
            .filter(|(name, _)| is_setting(name))
            .chain(options)
        {
            settings.set(&name.to_lowercase(), value)?;
        }
        self.initial_settings = settings.clone();
        self.apply_settings(settings)
    }

    /// Replaces the settings, and propagates the search path and time zone to the engine.
    pub(super) fn apply_settings(&mut self, settings: Settings) -> Result<()> {
        if settings.get(SEARCH_PATH) != self.settings.get(SEARCH_PATH) {
            let tables = self.engine.tables()?;
            if let Some(database) = settings.schemas().find_map(|schema| tables.database_for_schema(schema)) {
                self.run_statement(&format!("USE default_catalog.`{}`", database.replace('`', "``")))?;
            }
            self.generation += 1;
        }
        if settings.flink_time_zone() != self.settings.flink_time_zone() {
            self.engine
                .session()
                .set("table.local-time-zone", &settings.flink_time_zone())
                .map_err(|cause| of_sql(&cause))?;
            self.zone = time_zone(self.engine.session().config());
            self.generation += 1;
        }
        self.settings = settings;
        Ok(())
    }

    /// Updates the settings that a Flink SQL statement may have changed. `previous` is the database that was
    /// current before the statement.
    pub(super) fn sync_settings_from_engine(&mut self, previous: Option<&DatabasePath>) -> Result<()> {
        let zone = time_zone(self.engine.session().config());
        let current = self.engine.session().catalog().current().clone();
        if std::mem::replace(&mut self.zone, zone) != zone {
            self.settings.set(TIME_ZONE, &time_zone_setting(zone))?;
        }
        match previous {
            Some(previous) if *previous != current => {
                self.settings.set(SEARCH_PATH, self.engine.tables()?.schema_for_database(&current.database))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn show(&self, name: &str) -> Result<Rows> {
        if name == "all" {
            let rows: Vec<_> =
                self.settings.all().into_iter().map(|(name, value)| vec![Some(name), Some(value)]).collect();
            return Rows::from_texts(&["name".to_owned(), "setting".to_owned()], &rows);
        }
        let value = self
            .settings
            .get(name)
            .ok_or_else(|| error("42704", format!("unrecognized configuration parameter \"{name}\"")))?;
        Rows::from_texts(&[name.to_owned()], &[vec![Some(value.to_owned())]])
    }

    fn end_transaction(&mut self, commits: bool, wire: &mut MessageStream) -> Result<&'static str, Failure> {
        let Some(Transaction {
            settings_at_start, local_settings, has_failed, has_irreversible_changes, ..
        }) = self.transaction.take()
        else {
            return Ok(if commits { "COMMIT" } else { "ROLLBACK" });
        };
        self.close_unheld_portals();
        if commits && !has_failed {
            match self.commit() {
                Ok(notices) => notices.iter().try_for_each(|notice| wire.put_notice(notice))?,
                Err(cause) => {
                    self.roll_back()?;
                    self.apply_settings(settings_at_start)?;
                    return Err(cause.into());
                }
            }
            let mut settings = self.settings.clone();
            local_settings.iter().for_each(|name| settings.reset(name, &settings_at_start));
            return Ok(self.apply_settings(settings).map(|()| "COMMIT")?);
        }

        let has_published = self.engine.staged_ddl().is_some_and(|ddl| ddl.has_published());
        self.roll_back()?;
        if has_irreversible_changes || has_published {
            wire.put_notice(
                "ROLLBACK has no effect on jobs, on the objects that they use, and on DDL that only Flink has",
            )?;
        }
        Ok(self.apply_settings(settings_at_start).map(|()| "ROLLBACK")?)
    }

    fn set(&mut self, name: &str, value: Option<&str>, is_local: bool) -> Result<()> {
        let sets_access_mode = name == "transaction_read_only";
        if let Some(transaction) = &mut self.transaction
            && sets_access_mode
            && value.is_some()
        {
            transaction.modes.is_read_only = Some(is_on(value));
        }
        let is_local = is_local || sets_access_mode;

        let mut settings = self.settings.clone();
        match value {
            Some(value) => settings.set(name, value)?,
            None => settings.reset(name, &self.initial_settings),
        }
        match &mut self.transaction {
            Some(transaction) => {
                transaction.local_settings.retain(|other| other != name);
                if is_local && settings.get(name).is_some() {
                    transaction.local_settings.push(name.to_owned());
                }
            }
            None if is_local => return Ok(()),
            None => {}
        }
        self.apply_settings(settings)
    }

    fn require_transaction(&mut self, command: &str) -> Result<&mut Transaction> {
        self.transaction
            .as_mut()
            .ok_or_else(|| error("25P01", format!("{command} can only be used in transaction blocks")))
    }

    fn set_default_modes(&mut self, modes: TransactionModes) -> Result<()> {
        if let Some(is_read_only) = modes.is_read_only {
            self.set("default_transaction_read_only", Some(if is_read_only { "on" } else { "off" }), false)?;
        }
        if let Some(needs_snapshot) = modes.needs_snapshot {
            let level = if needs_snapshot { "serializable" } else { "read committed" };
            self.set("default_transaction_isolation", Some(level), false)?;
        }
        Ok(())
    }

    fn add_savepoint(&mut self, name: &str) -> Result<()> {
        let staged_ddl = self.engine.staged_ddl().map_or(0, |ddl| ddl.set_savepoint());
        let savepoint = Savepoint { write_revision: Some(self.writes.revision()), staged_ddl };
        let transaction = self.require_transaction("SAVEPOINT")?;
        // Some drivers set a savepoint before each statement and never release one, so evict the oldest.
        if transaction.savepoints.len() == MAX_SAVEPOINTS {
            transaction.savepoints.remove(0);
            transaction.has_evicted_savepoints = true;
        }
        transaction.savepoints.push((name.chars().take(MAX_NAME_CHARS).collect(), savepoint));
        Ok(())
    }

    /// Removes the savepoints that were set after the savepoint `name`. Returns the savepoint `name`,
    /// or `None` if there is no such savepoint.
    fn truncate_savepoints_after(&mut self, command: &str, name: &str) -> Result<Option<Savepoint>> {
        let name: String = name.chars().take(MAX_NAME_CHARS).collect();
        let savepoints = &mut self.require_transaction(command)?.savepoints;
        let Some(index) = savepoints.iter().rposition(|(candidate, _)| *candidate == name) else {
            return Ok(None);
        };
        savepoints.truncate(index + 1);
        Ok(Some(savepoints[index].1))
    }

    fn release_savepoint(&mut self, name: &str) -> Result<()> {
        if self.truncate_savepoints_after("RELEASE SAVEPOINT", name)?.is_some() {
            self.require_transaction("RELEASE SAVEPOINT")?.savepoints.pop();
        }
        Ok(())
    }

    /// Executes ROLLBACK TO SAVEPOINT. It can undo all of the transaction's writes, but not a subset of them.
    fn roll_back_to(&mut self, name: &str) -> Result<()> {
        // A savepoint that was never set must not revive a failed transaction.
        let transaction = self.require_transaction("ROLLBACK TO SAVEPOINT")?;
        let accepts_unknown = transaction.has_evicted_savepoints || !transaction.has_failed;

        let savepoint = match self.truncate_savepoints_after("ROLLBACK TO SAVEPOINT", name)? {
            Some(savepoint) => savepoint,
            // The savepoint may have been evicted, which is harmless if there is nothing to undo.
            None if accepts_unknown && self.writes.revision() == 0 && self.engine.staged_ddl().is_none() => {
                Savepoint { write_revision: Some(0), staged_ddl: 0 }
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
        self.roll_back_ddl(savepoint.staged_ddl)?;
        self.require_transaction("ROLLBACK TO SAVEPOINT")?.has_failed = false;
        Ok(())
    }

    fn deallocate_all(&mut self) {
        (self.statements, self.statement_bytes) = (BTreeMap::new(), 0);
    }

    /// Executes a session command. `max_rows` is the row limit of the client's Execute message.
    pub(super) fn execute_command(
        &mut self,
        portal: &Portal,
        max_rows: u64,
        wire: &mut MessageStream,
    ) -> Result<ExecuteOutcome, Failure> {
        let command = match &portal.statement.action {
            Action::Declare(Command::Declare { cursor, is_binary, is_held, .. }, query) => {
                if !is_held {
                    self.require_transaction("DECLARE CURSOR")?;
                }
                let declared =
                    Portal::new(query.clone(), portal.parameters.clone(), Formats(vec![(*is_binary).into()]));
                let rows = Some(self.start(&declared)?);
                self.bind(cursor.clone(), Portal { rows, is_held: *is_held, ..declared })?;
                return Ok(ExecuteOutcome::Complete("DECLARE CURSOR".to_owned()));
            }
            Action::Command(command) => command,
            _ => return Ok(ExecuteOutcome::Empty),
        };

        let tag = match command {
            Command::Begin(modes) => {
                let settings_at_start = self.settings.clone();
                // A read-only transaction stays so when the default changes.
                let is_read_only = self.is_read_only().then_some(true);
                let transaction = self.transaction.get_or_insert(Transaction {
                    settings_at_start,
                    local_settings: Vec::new(),
                    has_failed: false,
                    has_irreversible_changes: false,
                    modes: TransactionModes { is_read_only, needs_snapshot: None },
                    savepoints: Vec::new(),
                    has_evicted_savepoints: false,
                });
                // The modes also apply if a driver has already begun the transaction.
                transaction.modes = modes.or(transaction.modes);
                "BEGIN"
            }
            Command::SetTransaction(modes) => {
                self.transaction
                    .iter_mut()
                    .for_each(|transaction| transaction.modes = modes.or(transaction.modes));
                "SET"
            }
            Command::SetDefaults(modes) => self.set_default_modes(*modes).map(|()| "SET")?,
            Command::Commit | Command::Rollback => self.end_transaction(*command == Command::Commit, wire)?,
            Command::Savepoint(name) => self.add_savepoint(name).map(|()| "SAVEPOINT")?,
            Command::Release(name) => self.release_savepoint(name).map(|()| "RELEASE")?,
            Command::RollbackTo(name) => self.roll_back_to(name).map(|()| "ROLLBACK")?,
            Command::Set { name, value, is_local } => {
                self.set(name, value.as_deref(), *is_local)?;
                return Ok(ExecuteOutcome::Complete(super::command_tag(&portal.statement.text)));
            }
            Command::ResetAll => self.apply_settings(self.initial_settings.clone()).map(|()| "RESET")?,
            Command::Fetch { cursor, rows, is_move, timeout } => {
                let mut open = self.close_portal(cursor)?;
                let requested = rows.unwrap_or(u64::MAX);
                if requested > max_rows {
                    self.portals.insert(cursor.clone(), open);
                    return Err(error(
                        "0A000",
                        "a FETCH cannot be executed with a row limit: fetch fewer rows instead",
                    )
                    .into());
                }
                let mut rows = open.rows.take().map_or_else(|| self.start(&open), Ok)?;
                let encoding = if *is_move { Encoding::Discard } else { Encoding::DataRows(&portal.formats) };
                let wait = timeout.map_or(Wait::FirstRow, |timeout| Wait::Until(Instant::now() + timeout));
                let sent = rows.send(requested, self.send_context(wire, encoding, wait))?;
                self.portals.insert(cursor.clone(), Portal { rows: Some(rows), ..open });
                return Ok(ExecuteOutcome::Complete(format!(
                    "{} {sent}",
                    if *is_move { "MOVE" } else { "FETCH" }
                )));
            }
            Command::Close(Some(cursor)) => self.close_portal(cursor).map(|_| "CLOSE CURSOR")?,
            Command::Close(None) => {
                self.portals.clear();
                "CLOSE CURSOR ALL"
            }
            Command::Deallocate(Some(name)) if self.deallocate(name) => "DEALLOCATE",
            Command::Deallocate(Some(name)) => {
                return Err(error("26000", format!("prepared statement \"{name}\" does not exist")).into());
            }
            Command::Deallocate(None) => {
                self.deallocate_all();
                "DEALLOCATE ALL"
            }
            Command::Discard => {
                self.deallocate_all();
                self.portals.clear();
                self.apply_settings(self.initial_settings.clone()).map(|()| "DISCARD ALL")?
            }
            Command::NoOp(tag) => tag,
            Command::Show(_) | Command::Declare { .. } => return Ok(ExecuteOutcome::Empty),
        };
        Ok(ExecuteOutcome::Complete(tag.to_owned()))
    }
}
