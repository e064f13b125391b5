//! Plans a statement of a PostgreSQL client within its transaction.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use streamkeeper_cluster::console::{Settings, StatementOutcome};
use streamkeeper_cluster::tables::plain;
use streamkeeper_cluster_access::Role;
use streamkeeper_coordination::catalog::{Catalog, Change, ObjectName};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_postgres::{Error, of_sql};
use streamkeeper_sql::session::DdlMode;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{Effect, Statement, parse_statement, postgres_source};
use streamkeeper_sql_parser::planning::bounded;

use super::{POLL_INTERVAL, PostgresClient, system_error};
use crate::sql::catalog::load_from;
use crate::sql::session::{ClientSession, SavedObjects};
use crate::sql::staged_catalog::concerns_connector;
use crate::sql::statement_summary::summary;

/// How long a statement waits for the DDL of other transactions. This also ends a deadlock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct PlannedStatement {
    pub(super) outcome: StatementOutcome,
    pub(super) changes: Vec<Change>,
    pub(super) effect: Effect,
    /// Whether the statement is staged even if it is independent of the transaction's other DDL.
    pub(super) is_transactional: bool,
    /// The catalog against which the statement was planned.
    pub(super) catalog: Arc<Catalog>,
    /// The session's objects before the statement.
    pub(super) before: SavedObjects,
}

impl PlannedStatement {
    /// The existing objects that the statement changes. A dropped plain table has its write lock instead. A
    /// database, which holds the grants on its objects, is locked under an empty object name.
    fn objects_to_lock(&self) -> BTreeSet<ObjectName> {
        let mut names = BTreeSet::new();
        for change in &self.changes {
            if let Change::Object { database, object, content, .. } = change
                && let Some(existing) = self.catalog.get(database, object)
                && (content.is_some() || !plain::is_plain(&existing.value))
            {
                names.insert((database.clone(), object.clone()));
            }
            if let Change::Database { database, content: Some(_), version: Some(_) } = change {
                names.insert((database.clone(), String::new()));
            }
        }
        names
    }
}

/// Whether a statement is DDL that PostgreSQL has too. A creation that is a whole transaction needs no staging.
fn is_transactional(statement: &Statement, mode: DdlMode) -> bool {
    let is_creation = match statement {
        Statement::CreateTable(create) => {
            create.temporary || Effect::of(statement) == Effect::TableDefinition
        }
        Statement::CreateView(_) => true,
        Statement::CreateMaterializedTable(create) => {
            create.table.as_query.as_deref().and_then(postgres_source).is_some()
        }
        Statement::AlterTable { .. } => return mode.stages_creations(),
        Statement::PostgresDdl(_) => return true,
        _ => false,
    };
    is_creation && mode.stages_creations()
}

/// Qualifies the names that the search path has resolved. Returns `None` if the statement needs no change.
fn qualified(
    client: &mut ClientSession,
    statement: &Statement,
    catalog: &Catalog,
) -> Result<Option<Statement>, SqlError> {
    let session = client.session();
    if !session.needs_qualification(statement) {
        return Ok(None);
    }
    load_from(catalog, session);
    let qualified = session.qualified(statement);
    session.forget_definitions();
    Ok(Some(qualified?).filter(|qualified| qualified != statement))
}

impl PostgresClient {
    /// Plans a statement, and locks the objects that it changes.
    pub(super) fn plan(
        &mut self,
        text: &str,
        check_cancelled: &dyn Fn() -> Result<(), Error>,
    ) -> Result<PlannedStatement, Error> {
        let deadline = Instant::now() + LOCK_TIMEOUT;
        loop {
            let planned = self.plan_once(text).inspect_err(|_| self.restore_staged_names())?;
            match self.secure(&planned, deadline, check_cancelled) {
                Ok(true) => return Ok(planned),
                outdated => {
                    self.undo_statement(planned.before);
                    outdated?;
                }
            }
        }
    }

    fn plan_once(&mut self, text: &str) -> Result<PlannedStatement, Error> {
        let role = self.refresh_role()?;
        let catalog = self.visible_catalog()?;

        let session = &mut self.session;
        let plan = || {
            let statement = parse_statement(text)?.node;
            let effect = Effect::of(&statement);
            if role == Role::Read || effect.is_privileged() && role < Role::Operate {
                return Ok(None);
            }
            let before = session.save_objects();
            let (outcome, changes) = match qualified(session, &statement, &catalog)? {
                Some(qualified) => {
                    session.run(&qualified, &qualified.to_string(), &Settings::new(), &catalog)?
                }
                None => session.run(&statement, text, &Settings::new(), &catalog)?,
            };
            let is_transactional = is_transactional(&statement, session.session().ddl_mode())
                && matches!(outcome, StatementOutcome::Done)
                && !changes.iter().any(|change| concerns_connector(&catalog, change));
            Ok(Some(PlannedStatement { outcome, changes, effect, is_transactional, catalog, before }))
        };

        let planned = bounded(plan).and_then(|planned| planned).map_err(|error| of_sql(&error))?;
        planned.ok_or_else(|| self.permission_denied(&summary(text)))
    }

    /// Obtains the tables and locks that a statement needs. Returns whether its plan is still current.
    fn secure(
        &mut self,
        planned: &PlannedStatement,
        deadline: Instant,
        check_cancelled: &dyn Fn() -> Result<(), Error>,
    ) -> Result<bool, Error> {
        if self.session.has_write() && self.make_tables_available()? {
            return Ok(false);
        }
        let names = planned.objects_to_lock();
        if !planned.is_transactional || self.ddl.locks.holds_all(&names) {
            return Ok(true);
        }

        while let Err((database, name)) = self.ddl.locks.try_lock(&self.shared.object_locks, &names) {
            check_cancelled()?;
            if Instant::now() > deadline {
                let object = if name.is_empty() { database } else { format!("{database}.{name}") };
                let message = format!("another transaction is changing `{object}`: end it, and try again");
                return Err(system_error(SqlState::LockNotAvailable.error(message)));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        let current = self.visible_catalog()?;
        let is_unchanged = |(database, name): &ObjectName| match name.as_str() {
            "" => current.database(database) == planned.catalog.database(database),
            name => current.get(database, name) == planned.catalog.get(database, name),
        };
        Ok(names.iter().all(is_unchanged))
    }
}
