//! Executes session commands: transactions, settings and cursors.
//!
//! Invariant: `TimeZone` always matches the time zone of the engine's session, whichever side was changed. The
//! engine gets the existing schemas of `search_path` before each statement is prepared.

use std::collections::BTreeMap;
use std::time::Instant;

use streamkeeper_pg_catalog::quote_identifier;
use streamkeeper_sql::config::time_zone;
use streamkeeper_sql_parser::parser::{double_quoted, quote};
use streamkeeper_sql_planner::catalog::CatalogObject;

use super::writes::is_on;
use super::{ExecuteOutcome, Portal, Session};
use crate::command::{Command, TransactionModes};
use crate::error::{Result, error, of_sql};
use crate::rows::{Encoding, Failure, Formats, Rows, Wait};
use crate::settings::{SEARCH_PATH, Settings, TIME_ZONE, time_zone_setting};
use crate::statement::Action;
use crate::tables::Tables;
use crate::wire::MessageStream;

impl Session {
    /// Applies the settings in the client's startup message, including those in its `options`.
    pub(super) fn apply_startup_parameters(
        &mut self,
        startup_parameters: &BTreeMap<String, String>,
    ) -> Result<()> {
        self.sync_settings_from_engine(false)?;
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
        if settings == self.settings {
            return Ok(());
        }
        if settings.flink_time_zone() != self.settings.flink_time_zone() {
            self.engine
                .session()
                .set("table.local-time-zone", &settings.flink_time_zone())
                .map_err(|cause| of_sql(&cause))?;
            self.zone = time_zone(self.engine.session().config());
            self.generation += 1;
        }

        let previous = std::mem::replace(&mut self.settings, settings);
        if previous.get(SEARCH_PATH) != self.settings.get(SEARCH_PATH) {
            self.generation += 1;
            let tables = self.engine.tables()?;
            self.engine.session().use_default_catalog();
            self.resolve_search_path(&tables);
        }
        Ok(())
    }

    /// Passes the schemas of the search path that exist among `tables` to the engine.
    pub(super) fn resolve_search_path(&mut self, tables: &Tables) {
        let schemas = self.settings.schemas(&self.client.interrupt.user);
        self.engine.session().set_search_path(tables.search_path(&schemas));
    }

    /// Updates the settings that a Flink SQL statement may have changed. `selects_database` is true after USE.
    pub(super) fn sync_settings_from_engine(&mut self, selects_database: bool) -> Result<()> {
        let zone = time_zone(self.engine.session().config());
        if std::mem::replace(&mut self.zone, zone) != zone {
            self.record_setting(TIME_ZONE, &time_zone_setting(zone))?;
        }
        if selects_database {
            let tables = self.engine.tables()?;
            let current = &self.engine.session().catalog().current().database;
            let path = quote_identifier(tables.schema_for_database(current));
            self.record_setting(SEARCH_PATH, &path)?;
            self.resolve_search_path(&tables);
        }
        Ok(())
    }

    /// Records a value that the engine already has.
    fn record_setting(&mut self, name: &str, value: &str) -> Result<()> {
        let mut all = self.transaction.settings_at_commit.iter_mut().chain([&mut self.settings]);
        all.try_for_each(|settings| settings.set(name, value))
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
        let commits = commits && !self.transaction.has_failed;
        self.portals.retain(|_, portal| portal.is_held);
        let ended = if commits { self.commit_transaction() } else { self.roll_back_transaction() };
        self.pending_notices.drain(..).try_for_each(|notice| wire.put_notice(&notice))?;
        ended?;
        Ok(if commits { "COMMIT" } else { "ROLLBACK" })
    }

    pub(super) fn set(&mut self, name: &str, value: Option<&str>, is_local: bool) -> Result<()> {
        let changed = |settings: &Settings| {
            let mut settings = settings.clone();
            match value {
                Some(value) => settings.set(name, value)?,
                None => settings.reset(name, &self.initial_settings),
            }
            Ok(settings)
        };
        let settings = changed(&self.settings)?;

        let sets_access_mode = name == "transaction_read_only";
        if sets_access_mode && value.is_some() {
            self.transaction.modes.is_read_only = Some(is_on(value));
        }
        let at_commit = &mut self.transaction.settings_at_commit;
        if is_local || sets_access_mode {
            at_commit.get_or_insert_with(|| self.settings.clone());
        } else {
            *at_commit = at_commit.as_ref().map(changed).transpose()?;
        }
        self.apply_settings(settings)
    }

    fn reset_all(&mut self) -> Result<()> {
        self.transaction.settings_at_commit = None;
        self.apply_settings(self.initial_settings.clone())
    }

    fn drop_temporary_objects(&mut self) -> Result<()> {
        for kind in ["VIEW", "TABLE"] {
            let mut names = Vec::new();
            for (path, object) in self.engine.session().catalog().temporary_objects() {
                if matches!(
                    (kind, object),
                    ("VIEW", CatalogObject::View(_)) | ("TABLE", CatalogObject::Table(_))
                ) {
                    names.push(
                        [&path.catalog, &path.database, &path.object]
                            .map(|part| double_quoted(part))
                            .join("."),
                    );
                }
            }
            if !names.is_empty() {
                let drop = format!("DROP {kind} {} CASCADE", names.join(", "));
                self.run_statement(&format!("CALL POSTGRES {}", quote(&drop)))?;
                self.discard_writes_to_dropped_table();
                self.generation += 1;
            }
        }
        Ok(())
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
                    self.require_block("DECLARE CURSOR")?;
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
                self.begin_block(*modes);
                "BEGIN"
            }
            Command::SetTransaction(modes) => {
                self.transaction.modes = modes.or(self.transaction.modes);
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
            Command::ResetAll => self.reset_all().map(|()| "RESET")?,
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
            Command::DiscardTemporary => self.drop_temporary_objects().map(|()| "DISCARD TEMP")?,
            Command::DiscardAll => {
                self.drop_temporary_objects()?;
                self.deallocate_all();
                self.portals.clear();
                self.reset_all().map(|()| "DISCARD ALL")?
            }
            Command::NoOp(tag) => tag,
            Command::Show(_) | Command::Declare { .. } => return Ok(ExecuteOutcome::Empty),
        };
        Ok(ExecuteOutcome::Complete(tag.to_owned()))
    }
}
