//! Connects the PostgreSQL protocol server to a JobManager's users, catalog and jobs. Any JobManager can
//! serve it, leader or not.
//!
//! Invariant: a user with the `see` role can read only the catalog, materialized tables and plain tables
//! (those without a connector). Such a user can access nothing that needs the cluster's privileges: no files,
//! topics, models or passwords. This also holds if the user had a higher role earlier in the session. A user
//! with the `read` role can only query those of these relations on which it has a grant.

mod object_locks;
mod planning;
mod table_cache;
mod transaction;

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use streamkeeper_cluster::JobManagerHandle;
use streamkeeper_cluster::config::ClusterConfig;
use streamkeeper_cluster::console::{Settings, StatementOutcome};
use streamkeeper_cluster::rest::SecurityContext;
use streamkeeper_cluster_access::Role;
use streamkeeper_cluster_access::audit::{AuditEntry, catalog_object};
use streamkeeper_cluster_common::journal::{JournalEntry, Kind};
use streamkeeper_coordination::catalog::Change;
use streamkeeper_coordination::jobs::JobState;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::config::{Config, state_memory};
use streamkeeper_dataflow::job::JobHandle;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_diagnostics::{CodedError, KnownFault, warn};
use streamkeeper_net::scram::Verifier;
use streamkeeper_postgres::{
    AuthMethod, CertificateDer, Cluster, Engine, Error, Ident, Limits, ObjectName, Server, ServerConfig,
    StagedDdl, StatementOutput, Tables, of_coded, of_sql,
};
use streamkeeper_queryable::TableName;
use streamkeeper_queryable::writes::TableHost;
use streamkeeper_sql::config::time_zone;
use streamkeeper_sql::session::{Arguments, CreatedTable, PlannedJob, PlannedWrite, PreparedWrite, Session};
use streamkeeper_sql_parser::parser::parse_statement;
use streamkeeper_sql_parser::planning::bounded;
use streamkeeper_sql_planner::catalog::ObjectPath;
use streamkeeper_start::launch::launch;
use streamkeeper_types::schema::Field;

use self::object_locks::LockTable;
use self::table_cache::TableCache;
use self::transaction::DdlTransaction;
use super::catalog::{self, Disclosure};
use super::scripts::initial_config_and_directory;
use super::session::ClientSession;
use super::statement_summary::summary;
use crate::live_config::LiveConfig;
use crate::roles;
use crate::timestamp::time;

/// How often an awaited job is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Starts the PostgreSQL server, if the configuration names a port for it.
pub fn serve(
    config: &Config,
    handle: JobManagerHandle,
    security: &SecurityContext,
) -> Result<Option<Server>, roles::Error> {
    let cluster = ClusterConfig::new(config.clone());
    let Some((host, port)) = cluster.postgres_bind() else { return Ok(None) };
    let listen_error =
        |reason| roles::Error::Failed(format!("sql.postgres.port: cannot listen on {host}:{port}: {reason}"));
    let listener = TcpListener::bind((host.trim_matches(['[', ']']), port)).map_err(listen_error)?;
    let address = listener.local_addr().map_err(listen_error)?;

    match (address.ip().is_loopback(), &security.access, &security.tls) {
        (false, None, _) => {
            return Err(roles::Error::Configuration(format!(
                "sql.postgres.bind-address is {host}, but authentication is not configured: set \
                 security.rest.users, or keep the address at 127.0.0.1"
            )));
        }
        (false, _, None) => warn!(
            Fault(KnownFault::UnencryptedLogin),
            "the PostgreSQL protocol is served on {address} without TLS: anyone on the network path \
             can read rows and alter statements"
        ),
        _ => {}
    }

    if !StateMemory::is_configured() {
        state_memory(config, None).configure();
    }
    let (connections, queries) = cluster.postgres_limits();
    let shared = PostgresState {
        handle,
        security: security.clone(),
        config: config.clone(),
        tables: TableCache::new(config.clone()),
        object_locks: LockTable::default(),
    };
    Server::start(listener, Arc::new(PostgresBackend(Arc::new(shared))), Limits { connections, queries })
        .map(Some)
        .map_err(listen_error)
}

struct PostgresState {
    handle: JobManagerHandle,
    security: SecurityContext,
    config: Config,
    tables: TableCache,
    object_locks: LockTable,
}

fn system_error(reason: impl Into<CodedError>) -> Error {
    of_coded("58000", reason)
}

impl PostgresState {
    /// The user's current role, or `None` if the user has been removed.
    fn role(&self, user: &str) -> Option<Role> {
        self.security.access.as_ref().map_or(Some(Role::Administer), |access| access.role(user))
    }

    fn new_session(&self) -> Result<ClientSession, Error> {
        let (config, directory) = initial_config_and_directory(&self.config).map_err(system_error)?;
        ClientSession::new(config, &Settings::new(), directory)
            .map(ClientSession::with_caller_executed_writes)
            .map_err(system_error)
    }

    /// Writes an audit record. `status` is the equivalent HTTP status in the REST API.
    fn audit(&self, user: &str, from: SocketAddr, action: &str, objects: &[String], status: u16) {
        let Some(audit) = &self.security.audit else { return };
        let role = self.role(user);
        let role = if status == 401 { None } else { role };
        let entry = AuditEntry {
            time_ms: chrono::Utc::now().timestamp_millis(),
            user: user.to_owned(),
            role: role.map_or("", Role::name),
            from: from.to_string(),
            forwarded_for: String::new(),
            agent: String::new(),
            method: "POSTGRES".to_owned(),
            path: action.to_owned(),
            status,
        };
        audit.write_with_objects(&entry, objects, matches!(status, 401 | 403));
    }
}

struct PostgresBackend(Arc<PostgresState>);

impl Cluster for PostgresBackend {
    fn tls(&self) -> Option<Arc<ServerConfig>> {
        self.0.security.tls.as_ref().map(|tls| tls.server())
    }

    fn login(&self, user: &str, certificate: Option<&CertificateDer<'_>>) -> AuthMethod {
        let Some(access) = &self.0.security.access else { return AuthMethod::Trusted(user.to_owned()) };
        certificate
            .and_then(|certificate| access.holder(certificate))
            .map(AuthMethod::Trusted)
            .unwrap_or_else(|| {
                let (rounds, salt, keys) = access.password(user).for_scram();
                AuthMethod::Password(Verifier { rounds, salt, keys })
            })
    }

    fn refused(&self, user: &str, from: SocketAddr) {
        self.0.audit(user, from, "login", &[], 401);
    }

    fn open(&self, user: &str, from: SocketAddr) -> Result<Box<dyn Engine>, Error> {
        Ok(Box::new(PostgresClient {
            shared: self.0.clone(),
            user: user.to_owned(),
            client_address: from,
            session: self.0.new_session()?,
            was_privileged: false,
            pending_audit: None,
            affected_objects: Vec::new(),
            ddl: DdlTransaction::default(),
            is_statement_staged: false,
        }))
    }

    fn role(&self, user: &str) -> Option<streamkeeper_postgres::Role> {
        self.0.role(user).map(|role| match role {
            Role::Read => streamkeeper_postgres::Role::Read,
            Role::See => streamkeeper_postgres::Role::See,
            Role::Operate => streamkeeper_postgres::Role::Operate,
            Role::Administer => streamkeeper_postgres::Role::Administer,
        })
    }

    fn is_granted(&self, user: &str, relation: &ObjectPath) -> bool {
        let Ok(catalog) = self.0.handle.catalog() else { return false };
        catalog::is_granted(&catalog, user, relation)
    }

    fn has_users(&self) -> bool {
        self.0.security.access.is_some()
    }
}

struct PostgresClient {
    shared: Arc<PostgresState>,
    user: String,
    client_address: SocketAddr,
    session: ClientSession,
    /// Whether the session may contain objects or settings that only the `operate` role can create.
    was_privileged: bool,
    /// The summary of the current statement, if it has not been written to the audit log yet.
    pending_audit: Option<String>,
    /// The tables and jobs that the current statement has affected, for the audit log.
    affected_objects: Vec<String>,
    ddl: DdlTransaction,
    /// Whether the last statement was staged, so that a rollback undoes it.
    is_statement_staged: bool,
}

impl PostgresClient {
    /// Looks up the user's current role, and restricts the session to that role.
    fn refresh_role(&mut self) -> Result<Role, Error> {
        let role = self.shared.role(&self.user);
        let role = role.ok_or_else(|| Error {
            code: "28000",
            message: format!("role \"{}\" does not exist", self.user),
        })?;

        if self.was_privileged && role < Role::Operate {
            self.reset_session()?;
        }
        self.was_privileged = role >= Role::Operate;
        self.session.session().confine(role < Role::Operate);
        self.session.session().set_grantee((role == Role::Read).then_some(&self.user));
        Ok(role)
    }

    /// Drops the models, functions, catalogs, temporary objects and settings of a demoted user. The time zone
    /// and the search path stay, since every role may set them.
    fn reset_session(&mut self) -> Result<(), Error> {
        let old = self.session.session();
        let mut new = self.shared.new_session()?;
        let zone = time_zone(old.config()).to_string();
        new.session().set("table.local-time-zone", &zone).map_err(|error| of_sql(&error))?;
        new.session().set_search_path(old.catalog().search_path().unwrap_or_default().to_vec());
        self.session = new;
        self.ddl.revoke();
        Ok(())
    }

    fn permission_denied(&self, statement: &str) -> Error {
        let user = &self.user;
        let role = self.shared.role(user).map_or("", Role::name);
        let message = format!(
            "permission denied for {statement}: {user} has the role {role}, but this requires the role operate"
        );
        Error { code: "42501", message }
    }

    /// Applies a change to the cluster. Records the change in the journal, and notes it for the audit log.
    fn change_cluster<T>(
        &mut self,
        action: &str,
        job: Option<JobId>,
        work: impl FnOnce(&JobManagerHandle) -> streamkeeper_cluster_common::error::Result<T>,
    ) -> Result<T, Error> {
        self.affected_objects.extend(job.map(|job| format!("{action} job {job}")));
        let outcome = work(&self.shared.handle).map_err(system_error)?;
        self.record_in_journal(action, job);
        Ok(outcome)
    }

    fn record_in_journal(&self, action: &str, job: Option<JobId>) {
        let entry = JournalEntry::new(Kind::Request)
            .actor(format!("{} at {}", self.user, self.client_address.ip()))
            .subject(action)
            .reason("through the PostgreSQL protocol");
        self.shared.handle.journal().record(entry.job(job.map(|job| job.to_string()).unwrap_or_default()));
    }

    /// Applies changes to the cluster's catalog, and returns the resulting notices.
    fn change_catalog(&mut self, changes: &[Change]) -> Result<Vec<String>, Error> {
        self.affected_objects.extend(changes.iter().map(catalog_object));
        let mut notices = Vec::new();
        if !changes.is_empty() {
            self.change_cluster("catalog change", None, |handle| {
                handle.change_catalog_with_notices(changes).map(|received| notices = received)
            })?;
        }
        Ok(notices)
    }

    /// Writes the current statement to the audit log, unless it has already been written or needs no audit
    /// record.
    fn audit_statement(&mut self, status: u16) {
        let affected_objects = std::mem::take(&mut self.affected_objects);
        if let Some(summary) = self.pending_audit.take() {
            self.shared.audit(&self.user, self.client_address, &summary, &affected_objects, status);
        }
    }

    /// Writes the statement's audit record, then waits until the job ends. Returns the job's final state and
    /// error message.
    fn wait_for_job(
        &mut self,
        job: JobId,
        check_cancelled: &dyn Fn() -> Result<(), Error>,
    ) -> Result<(JobState, CodedError), Error> {
        self.audit_statement(200);
        loop {
            if let Some(view) =
                self.shared.handle.job(job).map_err(system_error)?.filter(|view| view.state.is_terminal())
            {
                return Ok((view.state, view.error.unwrap_or_default()));
            }
            check_cancelled().map_err(|error| Error {
                message: format!("{}; job {job} keeps running", error.message),
                ..error
            })?;
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Carries out a planned statement: changes the catalog, submits or cancels a job, or builds the result
    /// rows.
    fn apply_outcome(
        &mut self,
        outcome: StatementOutcome,
        changes: &[Change],
        check_cancelled: &dyn Fn() -> Result<(), Error>,
    ) -> Result<StatementOutput, Error> {
        let mut output = StatementOutput::default();
        let unsupported = |message: &str| Err(Error { code: "0A000", message: message.to_owned() });
        match outcome {
            StatementOutcome::Done => output.notes = self.change_catalog(changes)?,
            StatementOutcome::Table(names, rows) => output.table = Some((names, rows)),
            StatementOutcome::Text(text) => {
                output.table = Some((
                    vec!["result".to_owned()],
                    text.lines().map(|line| vec![Some(line.to_owned())]).collect(),
                ))
            }
            StatementOutcome::Jobs => {
                let jobs = self.shared.handle.view().map_err(system_error)?.jobs.into_iter();
                let rows = jobs.map(|job| {
                    [job.id, job.name, job.state.to_string(), time(job.started_ms as i64)].map(Some).to_vec()
                });
                output.table = Some((
                    ["job id", "job name", "status", "start time"].map(str::to_owned).to_vec(),
                    rows.collect(),
                ));
            }
            StatementOutcome::Job { spec, is_awaited } => {
                let job = JobId::random();
                let submitted =
                    self.change_cluster("submit", Some(job), |handle| handle.submit_or_find(job, spec))?;
                let is_new = submitted.job == job;
                let job = submitted.job;
                // Create the table only after the job is accepted, and cancel the job if the table is
                // rejected.
                if let Err(error) = self.change_catalog(changes) {
                    if is_new {
                        self.change_cluster("cancel", Some(job), |handle| handle.cancel(job))?;
                    }
                    return Err(error);
                }
                let ended = if is_awaited { Some(self.wait_for_job(job, check_cancelled)?) } else { None };
                match ended {
                    None if is_new => output.notes.push(format!("job {job} has been submitted")),
                    None => output.notes.push(format!("job {job} already runs")),
                    Some((JobState::Finished, _)) => {}
                    Some((state, reason)) => {
                        return Err(system_error(reason.context(format_args!("job {job} ended as {state}"))));
                    }
                }
            }
            StatementOutcome::Cancel(job) => {
                let job = self.shared.handle.resolve_job(&job).map_err(system_error)?;
                self.change_cluster("cancel", Some(job), |handle| handle.cancel(job))?;
                self.wait_for_job(job, check_cancelled)?;
            }
            StatementOutcome::Stop { .. } => {
                return unsupported(
                    "STOP JOB … WITH SAVEPOINT is not supported here: use `streamkeeper stop`",
                );
            }
            StatementOutcome::Query { .. } => {
                return unsupported(
                    "changelogs cannot be streamed over the PostgreSQL protocol: follow a table with \
                     `streamkeeper sql -m`",
                );
            }
        }
        Ok(output)
    }
}

impl Engine for PostgresClient {
    fn tables(&mut self) -> Result<Arc<Tables>, Error> {
        if self.refresh_role()? > Role::Read {
            return self.visible_tables();
        }
        let catalog = self.shared.handle.catalog().map_err(system_error)?;
        Ok(self.shared.tables.get(catalog, Some(&self.user)))
    }

    fn session(&mut self) -> &mut Session {
        self.session.session()
    }

    fn with_tables(&mut self, work: &mut dyn FnMut(&mut Session)) -> Result<(), Error> {
        let disclosure =
            if self.refresh_role()? == Role::Read { Disclosure::None } else { Disclosure::Passwords };
        catalog::load_with(disclosure, &*self.visible_catalog()?, self.session.session());
        work(self.session.session());
        self.session.session().forget_definitions();
        Ok(())
    }

    fn start(&mut self, job: PlannedJob) -> Result<JobHandle, Error> {
        self.make_tables_available()?;
        let mut settings = self.session.session().config().job();
        (settings.checkpoint_interval, settings.checkpoint_directory, settings.recovery_path) =
            (None, None, None);
        settings.restart = streamkeeper_dataflow::restart::RestartStrategy::None;

        let documents = Some(&job.config_documents).filter(|documents| !documents.is_empty());
        if documents.is_some() && self.refresh_role()? == Role::Read {
            let message = format!(
                "permission denied for CONFIG: {} has the role read; call it in a materialized table instead",
                self.user
            );
            return Err(Error { code: "42501", message });
        }
        let read = |documents| {
            LiveConfig::open(&self.shared.config, &job.name, documents).and_then(|live| live.snapshot())
        };
        let config = documents
            .map(read)
            .transpose()
            .map_err(|error| system_error(error.to_string()))?
            .unwrap_or_default();
        launch(job.graph, "query", &settings, None, config).map_err(system_error)
    }

    fn execute(
        &mut self,
        text: &str,
        check_cancelled: &dyn Fn() -> Result<(), Error>,
    ) -> Result<StatementOutput, Error> {
        self.is_statement_staged = false;
        let planned = self.plan(text, check_cancelled).inspect_err(|_| self.ddl.release_unused_locks())?;

        let notes = self.session.take_notes();
        self.pending_audit = planned.effect.is_audited().then(|| summary(text));
        let staged = self.stage(planned);
        self.ddl.release_unused_locks();
        let output = staged.and_then(|(outcome, immediate)| {
            check_cancelled()?;
            self.apply_outcome(outcome, &immediate, check_cancelled)
        });
        if output.is_err() {
            self.session.take_write();
        }
        // A pending write is audited later, once it has run.
        if !self.session.has_write() {
            self.audit_statement(if output.is_ok() { 200 } else { 400 });
        }
        output.map(|output| StatementOutput { notes: [notes, output.notes].concat(), ..output })
    }

    fn audit(&self, action: &str, is_denied: bool) {
        self.shared.audit(&self.user, self.client_address, action, &[], if is_denied { 403 } else { 200 });
    }

    fn take_write(&mut self) -> Option<PlannedWrite> {
        let write = self.session.take_write()?;
        // Audit the write's own summary. The generic summary omits string literals, and a write in the
        // PostgreSQL dialect is wrapped in a single literal.
        self.pending_audit = self.pending_audit.take().map(|summary| match write.created_table() {
            Some(_) => summary,
            None => write.summary(),
        });
        Some(write)
    }

    fn prepare_write(&mut self, text: &str, arguments: &Arguments) -> Result<Option<PreparedWrite>, Error> {
        let mut prepared = Ok(None);
        self.with_tables(&mut |session| {
            prepared = bounded(|| session.prepare_write(&parse_statement(text).ok()?.node, arguments));
        })?;

        let prepared = prepared.map_err(|error| of_sql(&error))?;
        if prepared.is_some() {
            self.check_tables_available()?;
        }
        Ok(prepared)
    }

    fn begin_prepared_write(&mut self, write: &PlannedWrite) -> Result<(), Error> {
        let summary = write.summary();
        if self.refresh_role()? < Role::Operate {
            return Err(self.permission_denied(&summary));
        }
        self.is_statement_staged = false;
        self.pending_audit = Some(summary);
        Ok(())
    }

    fn plan_copy(
        &mut self,
        table: &ObjectName,
        columns: &[Ident],
    ) -> Result<(PlannedWrite, Vec<Field>), Error> {
        let summary = format!("COPY {table}");
        if self.refresh_role()? < Role::Operate {
            return Err(self.permission_denied(&summary));
        }

        let mut planned = Err(system_error("the statement was not planned"));
        self.with_tables(&mut |session| {
            planned = session.plan_copy(table, columns).map_err(|error| of_sql(&error))
        })?;
        self.check_tables_available()?;
        self.pending_audit = planned.is_ok().then_some(summary);
        planned
    }

    fn finish_write(&mut self, created: Option<&CreatedTable>, failure: Option<&Error>) -> Result<(), Error> {
        self.audit_statement(if failure.is_none() { 200 } else { 400 });
        let (Some(created), Some(failure)) = (created, failure) else { return Ok(()) };
        if failure.code == SqlState::StatementCompletionUnknown.code() {
            return Ok(());
        }

        self.session.session().drop_created(created).map_err(|error| of_sql(&error))?;
        match created.in_cluster() {
            // The name still belongs to the dropped table in the cluster. The rollback removes the new one.
            Some(table) if self.ddl.is_staged(&table) => Ok(()),
            Some(table) => Err(Error {
                message: self
                    .shared
                    .handle
                    .drop_unfilled_table(&table, failure.message.clone().into())
                    .message,
                ..*failure
            }),
            None => Ok(()),
        }
    }

    fn staged_ddl(&mut self) -> Option<&mut dyn StagedDdl> {
        if self.ddl.is_open() { Some(self) } else { None }
    }

    fn table_host<'a>(
        &self,
        check: &'a dyn Fn() -> Result<(), CodedError>,
    ) -> Option<Box<dyn TableHost + 'a>> {
        Some(self.shared.handle.table_host(check))
    }

    fn size(&self, table: &TableName) -> Option<(u64, u64)> {
        let heads = self.shared.handle.heads(table).ok()?;
        Some((heads.iter().map(|head| head.rows).sum(), heads.iter().map(|head| head.bytes).sum()))
    }
}
