//! A client session: executes statements, and holds the state between them.
//!
//! - `transaction`: implicit transactions, blocks and savepoints
//! - `commands`: settings and cursors; `catalog`: queries on `pg_catalog`; `results`:
//!   starting queries, and COPY TO; `writes`: writes to plain tables, and COPY FROM; `write_plans`: their cached plans
//! - `reads`: queries that run without a job
//!
//! Invariant: a transaction holds only writes to plain tables (those without a connector), and the DDL that
//! the engine has [staged](crate::engine::StagedDdl). Each statement reads its own snapshot, and all other
//! changes take effect immediately.

mod catalog;
mod commands;
mod reads;
mod results;
mod transaction;
mod write_plans;
mod writes;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;

use streamkeeper_diagnostics::warn;
use streamkeeper_pg_catalog::{Error, Type};
use streamkeeper_sql::session::Transaction as Writes;
use streamkeeper_sql_parser::parser::{Effect, parse_statement};
use streamkeeper_sql_parser::planning::bounded;
use streamkeeper_types::zone::Zone;

pub(crate) use self::transaction::Continuation;
use self::transaction::Transaction;
use self::write_plans::WritePlans;
use crate::clients::{ClientState, Clients};
use crate::column::Column;
use crate::command::Command;
use crate::engine::{Engine, Role, StatementOutput};
use crate::error::{Result, error};
use crate::lexer;
use crate::query_limit::Admission;
use crate::read_cache::ReadCache;
use crate::rows::{Encoding, Failure, Formats, Rows, Wait};
use crate::settings::Settings;
use crate::statement::{Action, Preparer, Statement};
use crate::wire::MessageStream;

/// The maximum number and total size in bytes of a session's prepared statements.
const PREPARED_STATEMENT_LIMITS: (usize, usize) = (10_000, 8 << 20);
/// The maximum number and total size in bytes of a session's portals and cursors.
const PORTAL_LIMITS: (usize, usize) = (64, 8 << 20);

/// A prepared statement with bound parameter values. A cursor is a portal too.
pub(crate) struct Portal {
    statement: Arc<Statement>,
    parameters: Vec<Option<String>>,
    formats: Formats,
    /// The remaining rows, once execution has started.
    rows: Option<Rows>,
    /// The command tag of a write that has run, and whose result is `rows`.
    write_tag: Option<String>,
    /// Whether the cursor is declared WITH HOLD, and outlives its transaction.
    is_held: bool,
}

impl Portal {
    pub(crate) fn new(statement: Arc<Statement>, parameters: Vec<Option<String>>, formats: Formats) -> Self {
        Self { statement, parameters, formats, rows: None, write_tag: None, is_held: false }
    }

    fn memory_bytes(&self) -> usize {
        self.statement.memory_bytes()
            + self.rows.as_ref().map_or(0, Rows::buffered_bytes)
            + self
                .parameters
                .iter()
                .map(|value| size_of_val(value) + value.as_ref().map_or(0, String::len))
                .sum::<usize>()
    }
}

/// The outcome of executing a portal.
pub(crate) enum ExecuteOutcome {
    Empty,
    /// The statement has completed, with this command tag.
    Complete(String),
    /// The portal may have more rows: the row limit was reached, or the result is a subscription.
    Suspended,
}

/// The state that all sessions of a server share.
pub(crate) struct SharedState {
    pub(crate) admission: Admission,
    pub(crate) clients: Clients,
}

pub(crate) struct Session {
    engine: Box<dyn Engine>,
    database: String,
    client: Arc<ClientState>,
    shared: Arc<SharedState>,
    settings: Settings,
    /// The settings at connection startup, which RESET restores.
    initial_settings: Settings,
    zone: Zone,
    /// Incremented by each change that can affect names or plans, to invalidate prepared statements.
    generation: u64,
    transaction: Transaction,
    pub(crate) continuation: Continuation,
    /// The transaction's uncommitted writes.
    writes: Writes,
    /// Whether Flink's BEGIN STATEMENT SET is open.
    in_statement_set: bool,
    statements: BTreeMap<String, Arc<Statement>>,
    statement_bytes: usize,
    /// The text and the parameter types that the client sent for the unnamed statement.
    unnamed_source: (String, Vec<Type>),
    write_plans: WritePlans,
    reads: ReadCache,
    /// The notices of ended transactions that the client has not received yet.
    pub(crate) pending_notices: Vec<String>,
    portals: BTreeMap<String, Portal>,
}

fn limit_error(what: &str, (count, bytes): (usize, usize)) -> Error {
    error("54000", format!("a session can hold at most {count} {what}, totaling {bytes} bytes: close some"))
}

fn result_type_changed_error() -> Error {
    error("0A000", "cached plan must not change result type")
}

fn column_types(columns: Option<&[Column]>) -> impl Iterator<Item = Type> {
    columns.into_iter().flatten().map(|column| column.data_type)
}

impl Session {
    /// Creates a session with the parameters of the client's startup message.
    pub(crate) fn new(
        engine: Box<dyn Engine>,
        startup_parameters: &BTreeMap<String, String>,
        client: Arc<ClientState>,
        shared: Arc<SharedState>,
    ) -> Result<Self> {
        let mut session = Self {
            engine,
            database: client.database(),
            client,
            shared,
            settings: Settings::default(),
            initial_settings: Settings::default(),
            zone: Zone::UTC,
            generation: 0,
            transaction: Transaction::default(),
            continuation: Continuation::None,
            writes: Writes::default(),
            in_statement_set: false,
            statements: BTreeMap::new(),
            statement_bytes: 0,
            unnamed_source: Default::default(),
            write_plans: WritePlans::default(),
            reads: ReadCache::default(),
            pending_notices: Vec::new(),
            portals: BTreeMap::new(),
        };
        session.apply_startup_parameters(startup_parameters)?;
        session.transaction = Transaction::new(&session.settings);
        Ok(session)
    }

    pub(crate) fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Whether the current transaction has failed. `None` outside a transaction block.
    pub(crate) fn has_failed(&self) -> Option<bool> {
        self.transaction.is_block.then_some(self.transaction.has_failed)
    }

    /// Starts the timeout of a statement, and shows the statement in `pg_stat_activity`.
    pub(crate) fn begin_statement(&self, text: &str) {
        self.client.interrupt.begin_statement(self.settings.statement_timeout());
        self.client.set_active(text);
    }

    /// Calls [`Self::begin_statement`] for the statement of a portal.
    pub(crate) fn begin_portal(&self, name: &str) {
        self.begin_statement(self.portals.get(name).map_or("", |portal| &portal.statement.text));
    }

    /// Records that the server is waiting for the next statement.
    pub(crate) fn set_idle(&mut self) {
        self.write_plans.evict_outdated(self.generation);

        let state = match self.has_failed() {
            None => "idle",
            Some(false) => "idle in transaction",
            Some(true) => "idle in transaction (aborted)",
        };
        self.client.interrupt.begin_statement(None);
        self.client.set_idle(state, self.settings.get("application_name").unwrap_or_default());
    }

    /// Handles a failed statement: audits permission and authorization errors, and fails the transaction.
    pub(crate) fn on_statement_error(&mut self, error: &Error) {
        if matches!(error.code, "42501" | "28000") {
            self.engine.audit(&error.message, true);
        }
        if self.transaction.is_block {
            self.transaction.has_failed = true;
        } else if let Err(cause) = self.roll_back_transaction() {
            warn!(NoEffect, "cannot restore the settings after a rollback: {}", cause.message);
        }
    }

    /// Closes all portals that are not WITH HOLD cursors. Does nothing in a transaction block.
    pub(crate) fn close_unheld_portals(&mut self) {
        if !self.transaction.is_block {
            self.portals.retain(|_, portal| portal.is_held);
        }
    }

    /// Rejects a statement in a failed transaction, unless the statement ends the transaction.
    fn check_transaction(&self, statement: Option<&Statement>) -> Result<()> {
        match self.has_failed() == Some(true) && !statement.is_some_and(Statement::ends_transaction) {
            true => Err(error(
                "25P02",
                "current transaction is aborted, commands ignored until end of transaction block",
            )),
            false => Ok(()),
        }
    }

    /// Prepares a text that holds a single statement.
    pub(crate) fn prepare(&mut self, text: &str, declared_types: &[Type]) -> Result<Arc<Statement>> {
        let tables = self.engine.tables()?;
        self.engine.session().set_client_database(&self.database);
        self.resolve_search_path(&tables);
        let generation = self.generation;
        self.reads.clear_if_outdated(&tables, generation);

        let prepared = Preparer {
            engine: &mut *self.engine,
            tables,
            generation,
            user: &self.client.interrupt.user,
            database: &self.database,
            admit: &|| self.shared.admission.planners.acquire(&self.client.interrupt),
            reads: &mut self.reads,
        }
        .prepare(text, declared_types);

        self.check_transaction(prepared.as_ref().ok())?;
        prepared.map(Arc::new)
    }

    /// Handles a Parse message: prepares a statement, and stores it under `name`.
    pub(crate) fn parse(&mut self, name: String, text: &str, declared_types: &[Type]) -> Result<()> {
        let texts = lexer::statements(text);
        if name.is_empty() {
            // Some drivers send the unnamed statement again for each row. Retain it, and with it its plans.
            if let Some(previous) = self.statements.get("").cloned()
                && matches!(previous.action, Action::Write { .. })
                && self.unnamed_source.0 == text
                && self.unnamed_source.1 == declared_types
                && self.is_current(&previous)?
            {
                return self.check_transaction(Some(&previous));
            }
            self.unnamed_source = (text.to_owned(), declared_types.to_vec());
            self.deallocate("");
        } else if self.statements.contains_key(&name) {
            return Err(error("42P05", format!("prepared statement \"{name}\" already exists")));
        }
        let statement = match texts[..] {
            [] => self.prepare("", declared_types)?,
            [text] => self.prepare(text, declared_types)?,
            _ => return Err(error("42601", "cannot insert multiple commands into a prepared statement")),
        };
        self.store_statement(name, statement)
    }

    fn store_statement(&mut self, name: String, statement: Arc<Statement>) -> Result<()> {
        let bytes = self.statement_bytes + name.len() + statement.memory_bytes();
        if self.statements.len() >= PREPARED_STATEMENT_LIMITS.0 || bytes > PREPARED_STATEMENT_LIMITS.1 {
            return Err(limit_error("prepared statements", PREPARED_STATEMENT_LIMITS));
        }
        self.statement_bytes = bytes;
        self.statements.insert(name, statement);
        Ok(())
    }

    /// Removes a prepared statement. Returns whether it existed.
    pub(crate) fn deallocate(&mut self, name: &str) -> bool {
        self.statements
            .remove(name)
            .map(|statement| self.statement_bytes -= name.len() + statement.memory_bytes())
            .is_some()
    }

    /// Whether neither the tables nor the session have changed since the statement was prepared.
    fn is_current(&mut self, statement: &Statement) -> Result<bool> {
        let (tables, generation) = &statement.prepared_for;
        Ok(std::ptr::eq(tables.as_ptr(), Arc::as_ptr(&self.engine.tables()?))
            && *generation == self.generation)
    }

    /// Returns a prepared statement. It is prepared again if the tables or the session have changed.
    pub(crate) fn statement(&mut self, name: &str) -> Result<Arc<Statement>> {
        let cached = self
            .statements
            .get(name)
            .ok_or_else(|| error("26000", format!("prepared statement \"{name}\" does not exist")))?
            .clone();
        if self.is_current(&cached)? {
            return Ok(cached);
        }

        let reprepared = self.prepare(&cached.text, &cached.parameters)?;
        if !column_types(reprepared.columns.as_deref()).eq(column_types(cached.columns.as_deref())) {
            return Err(result_type_changed_error());
        }
        self.deallocate(name);
        self.store_statement(name.to_owned(), reprepared.clone()).map(|()| reprepared)
    }

    pub(crate) fn bind(&mut self, name: String, portal: Portal) -> Result<()> {
        self.check_transaction(Some(&portal.statement))?;
        if name.is_empty() {
            self.portals.remove("");
        } else if self.portals.contains_key(&name) {
            return Err(error("42P03", format!("cursor \"{name}\" already exists")));
        }
        // The unnamed portal is exempt from the limit, because the client needs it to run the CLOSE
        // statements that free other portals.
        let bytes = || {
            self.portals
                .iter()
                .chain([(&name, &portal)])
                .map(|(name, portal)| name.len() + portal.memory_bytes())
                .sum::<usize>()
        };
        if !name.is_empty() && (self.portals.len() >= PORTAL_LIMITS.0 || bytes() > PORTAL_LIMITS.1) {
            return Err(limit_error("cursors and portals", PORTAL_LIMITS));
        }
        self.portals.insert(name, portal);
        Ok(())
    }

    pub(crate) fn close_portal(&mut self, name: &str) -> Result<Portal> {
        self.portals.remove(name).ok_or_else(|| unknown_portal_error(name))
    }

    /// The result columns of a statement. For a FETCH, these are the cursor's columns.
    pub(crate) fn columns<'a>(&'a self, statement: &'a Statement) -> Option<&'a [Column]> {
        match &statement.action {
            Action::Command(Command::Fetch { cursor, is_move: false, .. }) => {
                self.portals.get(cursor)?.statement.columns.as_deref()
            }
            _ => statement.columns.as_deref(),
        }
    }

    /// The result columns of a portal, with their formats.
    pub(crate) fn describe(&self, name: &str) -> Result<Option<(&[Column], &Formats)>> {
        let portal = self.portals.get(name).ok_or_else(|| unknown_portal_error(name))?;
        Ok(self.columns(&portal.statement).map(|columns| (columns, &portal.formats)))
    }

    /// The result formats of a statement in the simple query protocol. A FETCH uses its cursor's formats, and
    /// any other statement uses text.
    pub(crate) fn formats(&self, statement: &Statement) -> Formats {
        match &statement.action {
            Action::Command(Command::Fetch { cursor, .. }) => {
                self.portals.get(cursor).map(|cursor| cursor.formats.clone()).unwrap_or_default()
            }
            _ => Formats::default(),
        }
    }

    /// Executes a portal, and sends at most `max_rows` rows. A portal that fails is closed.
    pub(crate) fn execute(
        &mut self,
        name: &str,
        max_rows: u64,
        wire: &mut MessageStream,
    ) -> Result<ExecuteOutcome, Failure> {
        match self.execute_portal(name, max_rows, wire) {
            // This error quotes the failure of the table's job, and so may contain other rows and addresses.
            Err(Failure::Statement(Error { code: "55000", .. }))
                if self.client.interrupt.role()? == Role::Read =>
            {
                let message =
                    "a table of this query is unreadable at the moment: retry; the role `see` shows why";
                Err(error("55000", message).into())
            }
            outcome => outcome,
        }
    }

    fn execute_portal(
        &mut self,
        name: &str,
        max_rows: u64,
        wire: &mut MessageStream,
    ) -> Result<ExecuteOutcome, Failure> {
        let mut portal = self.close_portal(name)?;
        self.check_transaction(Some(&portal.statement))?;

        let statement = portal.statement.clone();
        let ends_statement_set =
            self.in_statement_set && matches!(statement.action, Action::Command(Command::Commit));
        if (statement.is_write() || ends_statement_set) && self.is_read_only() {
            let tag = command_tag(&statement.text);
            let message = format!("cannot execute {} in a read-only transaction", tag.trim_end_matches(" 0"));
            return Err(error("25006", message).into());
        }

        self.enter_transaction(&statement)?;
        if let (Action::Write { template: Some(template), .. }, Some(_)) =
            (&statement.action, &statement.columns)
        {
            if portal.rows.is_none() {
                self.start_returning(&mut portal, template)?;
            }
        } else if let Some(write) = self.bind_cached_write(&portal)? {
            return Ok(ExecuteOutcome::Complete(self.execute_write(write)?));
        }

        let outcome = match &statement.action {
            Action::Empty => ExecuteOutcome::Empty,
            _ if ends_statement_set => self.execute_without_rows(&statement, &statement.text, wire)?,
            Action::Flink(template, _) | Action::Write { template, .. } if statement.columns.is_none() => {
                let filled = template
                    .as_ref()
                    .map(|template| template.substitute_parameters(&portal.parameters))
                    .transpose()?;
                self.execute_without_rows(&statement, filled.as_ref().unwrap_or(&statement.text), wire)?
            }
            Action::CopyFrom(format, table, columns) => self.copy_from(table, columns, format, wire)?,
            Action::Copy(encoder, query) => self.copy(encoder, query, &portal.parameters, wire)?,
            Action::Declare(..) | Action::Command(_) if statement.columns.is_none() => {
                self.execute_command(&portal, max_rows, wire)?
            }
            action => {
                let mut rows = portal.rows.take().map_or_else(|| self.start(&portal), Ok)?;
                let wait = if max_rows == u64::MAX { Wait::Forever } else { Wait::FirstRow };
                let sent =
                    rows.send(max_rows, self.send_context(wire, Encoding::DataRows(&portal.formats), wait))?;
                let has_more = sent == max_rows || rows.is_live();
                portal.rows = Some(rows);
                match action {
                    _ if has_more => ExecuteOutcome::Suspended,
                    Action::Command(_) | Action::Flink(..) => {
                        ExecuteOutcome::Complete(command_tag(&statement.text))
                    }
                    _ => ExecuteOutcome::Complete(
                        portal.write_tag.clone().unwrap_or_else(|| format!("SELECT {sent}")),
                    ),
                }
            }
        };

        // Retain only a portal with result rows, so that any other portal cannot be executed twice.
        if portal.rows.is_some() {
            self.portals.insert(name.to_owned(), portal);
        }
        Ok(outcome)
    }

    /// Makes a statement part of the transaction, or rejects one that could not be rolled back with earlier writes.
    fn enter_transaction(&mut self, statement: &Statement) -> Result<()> {
        match statement.action {
            Action::Write { is_flush: true, .. } => self.commit_implicitly()?,
            Action::Flink(_, Effect::Data) if !self.transaction.is_block && self.writes.is_open() => {
                let message = "this statement runs outside the transaction, so it cannot follow an uncommitted write \
                               in one query string: COMMIT first";
                return Err(error("0A000", message));
            }
            _ => {}
        }

        let start_ms = self.transaction_start_ms();
        let ddl_mode = self.ddl_mode();
        self.engine.session().set_transaction_start(start_ms);
        self.engine.session().set_ddl_mode(ddl_mode);
        Ok(())
    }

    /// Executes a statement in the engine. A planner permit is held while the statement is planned.
    fn run_statement(&mut self, text: &str) -> Result<StatementOutput> {
        let interrupt = &self.client.interrupt;
        let planner_permit = Cell::new(Some(self.shared.admission.planners.acquire(interrupt)?));
        self.engine.execute(text, &|| {
            planner_permit.set(None);
            interrupt.check()
        })
    }

    /// Executes a statement that returns no rows. `text` is its Flink SQL.
    fn execute_without_rows(
        &mut self,
        statement: &Statement,
        text: &str,
        wire: &mut MessageStream,
    ) -> Result<ExecuteOutcome, Failure> {
        let tag = command_tag(&statement.text);
        self.in_statement_set &= !matches!(&*tag, "END" | "COMMIT");

        let notice = self.dialect_notice(text, &tag)?;
        let output =
            self.run_statement(text).inspect_err(|_| self.engine.session().read_within(&self.writes))?;
        let copied = self.copy_altered_rows().and_then(|()| self.lock_dropped_tables());
        self.discard_writes_to_dropped_table();
        copied?;

        if let Some(write) = self.engine.take_write() {
            self.generation += u64::from(write.created_table().is_some());
            let tag = self.execute_write(write)?;
            notice.iter().chain(&output.notes).try_for_each(|note| wire.put_notice(note))?;
            return Ok(ExecuteOutcome::Complete(tag));
        }

        self.in_statement_set |= tag == "BEGIN";
        self.generation += 1;
        if !matches!(statement.action, Action::Flink(_, Effect::Names | Effect::Settings)) {
            self.note_if_irreversible();
        }

        let selects_database = tag == "USE" && !lexer::tokens(text).any(|token| token.is("modules"));
        self.sync_settings_from_engine(selects_database)?;
        let stale_reads = self.engine.session().stale_reads().take();
        notice.iter().chain(&output.notes).chain(&stale_reads).try_for_each(|note| wire.put_notice(note))?;
        Ok(ExecuteOutcome::Complete(tag))
    }

    /// Returns a notice if the statement stores a query whose result may differ between Flink SQL and
    /// PostgreSQL. The query is stored as Flink SQL.
    fn dialect_notice(&mut self, text: &str, tag: &str) -> Result<Option<String>> {
        let mut notice = None;
        if ["CREATE", "ALTER", "INSERT"].iter().any(|verb| tag.starts_with(verb))
            && lexer::tokens(text).any(|token| token.is("select"))
        {
            let _planner = self.shared.admission.planners.acquire(&self.client.interrupt)?;
            // Parse errors are ignored here, because an invalid statement is reported when it is executed.
            self.engine.with_tables(&mut |session| {
                notice = bounded(|| session.dialect_notice(&parse_statement(text).ok()?.node)).ok().flatten();
            })?;
        }
        Ok(notice)
    }
}

fn unknown_portal_error(name: &str) -> Error {
    error("34000", format!("cursor \"{name}\" does not exist"))
}

/// The command tag of a statement: its first words. An INSERT reports 0 rows, because its job's row count is
/// unknown.
fn command_tag(text: &str) -> String {
    let mut words = lexer::tokens(text).map(|token| token.text.to_uppercase());
    let first = words.next().unwrap_or_default();
    match &*first {
        "INSERT" => "INSERT 0 0".to_owned(),
        "CREATE" | "ALTER" | "DROP" | "REFRESH" => {
            let mut words = words.skip_while(|word| {
                ["OR", "ALTER", "REPLACE", "TEMPORARY", "TEMP", "SYSTEM", "UNIQUE"].contains(&&**word)
            });
            let object_type = words.next().unwrap_or_default();
            let kind = if object_type == "MATERIALIZED" { words.next() } else { None };
            [first, object_type].into_iter().chain(kind).collect::<Vec<_>>().join(" ")
        }
        _ => first,
    }
}
