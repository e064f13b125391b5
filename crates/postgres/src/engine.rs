//! The interfaces through which the PostgreSQL server accesses the cluster.

use std::net::SocketAddr;
use std::sync::Arc;

use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;
use sqlparser::ast::{Ident, ObjectName};
use streamkeeper_dataflow::job::JobHandle;
use streamkeeper_diagnostics::CodedError;
use streamkeeper_net::scram::Verifier;
use streamkeeper_pg_catalog::Error;
use streamkeeper_queryable::TableName;
use streamkeeper_queryable::writes::TableHost;
use streamkeeper_sql::session::{Arguments, CreatedTable, PlannedJob, PlannedWrite, PreparedWrite, Session};
use streamkeeper_sql_planner::catalog::ObjectPath;
use streamkeeper_types::schema::Field;

use crate::error::unsupported;
use crate::tables::Tables;

/// How a client is authenticated.
#[derive(Debug)]
pub enum AuthMethod {
    /// The client is accepted without a password, as the named user.
    Trusted(String),
    /// The client must prove that it knows the user's password.
    Password(Verifier),
}

/// A user's role in the cluster. Each role includes the permissions of those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Queries only the tables and views on which it has a grant.
    Read,
    /// Reads materialized tables and the catalog.
    See,
    /// Also reads other tables, and changes tables and jobs.
    Operate,
    /// Also sees and cancels the statements of other users.
    Administer,
}

/// The cluster's services that all connections share: TLS settings, authentication, and opening sessions.
pub trait Cluster: Send + Sync {
    /// The TLS settings for the next connection, or `None` if TLS is disabled.
    fn tls(&self) -> Option<Arc<ServerConfig>>;

    /// Selects the authentication method for a user, who may have presented a client certificate.
    fn login(&self, user: &str, certificate: Option<&CertificateDer<'_>>) -> AuthMethod;

    /// Reports a failed password authentication.
    fn refused(&self, user: &str, from: SocketAddr);

    /// Opens a session for an authenticated user.
    ///
    /// # Errors
    /// When the session cannot be created.
    fn open(&self, user: &str, from: SocketAddr) -> Result<Box<dyn Engine>, Error>;

    /// The current role of an authenticated user, or `None` if the user has been removed.
    fn role(&self, _user: &str) -> Option<Role> {
        Some(Role::Administer)
    }

    /// Whether a user with the role [`Role::Read`] currently has a grant on a table or view.
    fn is_granted(&self, _user: &str, _relation: &ObjectPath) -> bool {
        false
    }

    /// Whether clients authenticate. If not, no connections or query permits are reserved for administrators.
    fn has_users(&self) -> bool {
        false
    }
}

/// A result row: the text of each column, or NULL.
type Row = Vec<Option<String>>;

/// The result of a Flink SQL statement.
#[derive(Debug, Default)]
pub struct StatementOutput {
    /// The column names and rows, if the statement has a result.
    pub table: Option<(Vec<String>, Vec<Row>)>,
    /// Notices for the user.
    pub notes: Vec<String>,
}

/// One client's SQL session. Each call checks the user's current permissions.
#[allow(clippy::missing_errors_doc, reason = "each gives what the client is to be told")]
pub trait Engine: Send {
    /// A snapshot of the cluster's tables. The same `Arc` is returned until they change.
    fn tables(&mut self) -> Result<Arc<Tables>, Error>;

    /// Returns the session, for access to its settings. The cluster's tables may not be loaded in it.
    fn session(&mut self) -> &mut Session;

    /// Loads the cluster's tables into the session, and calls `work` with that session.
    fn with_tables(&mut self, work: &mut dyn FnMut(&mut Session)) -> Result<(), Error>;

    /// Runs a query in this process, without checkpoints and restarts.
    fn start(&mut self, job: PlannedJob) -> Result<JobHandle, Error>;

    /// Executes a statement that is not a query. `check` fails if the statement has been interrupted. Call
    /// `check` as soon as the statement is planned: the first call releases the permit that limits concurrent
    /// planning.
    fn execute(
        &mut self,
        statement: &str,
        check: &dyn Fn() -> Result<(), Error>,
    ) -> Result<StatementOutput, Error>;

    /// The row count and byte size of a materialized table.
    fn size(&self, table: &TableName) -> Option<(u64, u64)>;

    /// Writes an action of this client to the audit log.
    fn audit(&self, _action: &str, _is_denied: bool) {}

    /// Takes the write to a plain table (one without a connector) that the last statement planned. The caller
    /// must then call [`Engine::finish_write`].
    fn take_write(&mut self) -> Option<PlannedWrite> {
        None
    }

    /// Plans a write for repeated execution. Returns `None` if each execution needs [`Engine::execute`].
    fn prepare_write(
        &mut self,
        _statement: &str,
        _arguments: &Arguments,
    ) -> Result<Option<PreparedWrite>, Error> {
        Ok(None)
    }

    /// Authorizes an execution of a prepared write. The caller must then call [`Engine::finish_write`].
    fn begin_prepared_write(&mut self, _write: &PlannedWrite) -> Result<(), Error> {
        Ok(())
    }

    /// Plans `COPY … FROM STDIN`, and returns the write and its columns. The caller must then call
    /// [`Engine::finish_write`].
    fn plan_copy(
        &mut self,
        _table: &ObjectName,
        _columns: &[Ident],
    ) -> Result<(PlannedWrite, Vec<Field>), Error> {
        Err(unsupported("COPY FROM"))
    }

    /// Records a write in the audit log. If a `CREATE TABLE … AS` has failed, drops the table that it
    /// created.
    fn finish_write(
        &mut self,
        _created: Option<&CreatedTable>,
        _failure: Option<&Error>,
    ) -> Result<(), Error> {
        Ok(())
    }

    /// The transaction's uncommitted DDL, if it has any.
    fn staged_ddl(&mut self) -> Option<&mut dyn StagedDdl> {
        None
    }

    /// The cluster services for a write to a plain table. `check` fails if the statement has been
    /// interrupted.
    fn table_host<'a>(
        &self,
        _check: &'a dyn Fn() -> Result<(), CodedError>,
    ) -> Option<Box<dyn TableHost + 'a>> {
        None
    }
}

/// The DDL that a transaction defers to its commit.
pub trait StagedDdl {
    /// Whether the last statement was staged, rather than applied at once.
    fn includes_last_statement(&self) -> bool;

    /// Whether some DDL was applied before the commit, because a job needed its objects.
    fn has_published(&self) -> bool;

    /// Marks the current state for [`StagedDdl::roll_back_to`].
    fn set_savepoint(&mut self) -> usize;

    /// Undoes the DDL after a savepoint. Savepoint 0 is the state without staged DDL.
    fn roll_back_to(&mut self, savepoint: usize);

    /// Checks the conditions of a commit, before any part of the transaction is committed.
    ///
    /// # Errors
    /// When the user has been demoted, or another session has changed the same objects.
    fn validate(&mut self) -> Result<(), Error>;

    /// Applies the validated DDL, and returns the notices for the user.
    ///
    /// # Errors
    /// When the cluster rejects it, or `check_cancelled` fails. The caller must then roll back.
    fn commit(&mut self, check_cancelled: &dyn Fn() -> Result<(), CodedError>) -> Result<Vec<String>, Error>;
}
