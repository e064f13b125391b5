//! Creates or extends the publication of the captured tables.
//!
//! Invariant: publishing never makes an application's UPDATE or DELETE fail. PostgreSQL accepts any table
//! into a publication, and rejects later writes if its replica identity cannot be published. Those rules
//! depend on the version, so the publishing transaction asks the server to plan both writes before it
//! commits.

use std::collections::BTreeSet;
use std::time::Duration;

use streamkeeper_dataflow::{OperatorError, OperatorResult, notice};

use super::columns::WITH_GENERATED;
use super::identity::Server;
use super::progress::Table;
use super::setup::one;
use super::{Publication, Settings};
use crate::db::DatabaseError;
use crate::db::postgres::client::{Connection, literal, quoted};

/// The SQLSTATEs of a write to a table whose replica identity is missing, or is not published in full.
const BLOCKED_WRITE_CODES: [&str; 2] = ["55000", "42P10"];
/// The SQLSTATEs of a race with another source that changes the same publication.
const CONFLICT_CODES: [&str; 3] = ["42710", "23505", "XX000"];
const MAX_CONFLICTS: u32 = 50;
const CONFLICT_DELAY: Duration = Duration::from_millis(20);

/// A table on which the server rejects UPDATE or DELETE.
struct BlockedTable {
    path: String,
    reason: String,
}

impl Settings {
    /// Returns the quoted names of the tables that the publication lacks, and whether it exists.
    pub(super) fn unpublished(
        &self,
        connection: &mut Connection,
        tables: &[Table],
    ) -> OperatorResult<(Vec<String>, bool)> {
        let failed = self.failed("cannot query the publication");
        let query = format!("SELECT 1 FROM pg_publication WHERE pubname = {}", literal(&self.publication));
        let exists = !connection.query(&query).map_err(&failed)?.is_empty();
        let published = self.published(connection).map_err(&failed)?;

        let paths = tables.iter().map(|table| table_path(&table.schema, &table.name));
        Ok((paths.filter(|path| !published.contains(path)).collect(), exists))
    }

    /// Returns the quoted names of the publication's tables.
    fn published(&self, connection: &mut Connection) -> Result<BTreeSet<String>, DatabaseError> {
        let rows = connection.query(&format!(
            "SELECT schemaname, tablename FROM pg_publication_tables WHERE pubname = {}",
            literal(&self.publication)
        ))?;
        let path = |row: &Vec<Option<String>>| match row.as_slice() {
            [Some(schema), Some(name)] => Some(table_path(schema, name)),
            _ => None,
        };
        Ok(rows.iter().filter_map(path).collect())
    }

    /// Publishes the tables. Returns whether any of them was not published before.
    pub(super) fn publish(
        &self,
        connection: &mut Connection,
        server: &Server,
        tables: &[Table],
    ) -> OperatorResult<bool> {
        let mut covers_all_tables = self.create == Publication::All;
        let mut is_new = false;
        let mut conflicts = 0;
        loop {
            let (missing, exists) = self.unpublished(connection, tables)?;
            if missing.is_empty() {
                return Ok(is_new);
            }
            is_new = true;
            covers_all_tables &= !exists;

            let statement = self.publishing_statement(server, &missing, exists, covers_all_tables);
            if self.create == Publication::Given {
                return Err(self.fatal(format!("the table's changes are not published. Run {statement}")));
            }

            // After an error, closing this connection rolls its transaction back.
            let mut publisher = Connection::open(&self.address).map_err(self.failed("cannot connect"))?;
            match self.try_publish(&mut publisher, &statement) {
                Ok(None) => tracing::info!("{}: {statement}", self.place()),
                Ok(Some(blocked)) if covers_all_tables => {
                    notice::warn(format_args!(
                        "{}: publishing only the captured tables, because FOR ALL TABLES would make UPDATE \
                         and DELETE fail on table {}",
                        self.place(),
                        blocked.path
                    ));
                    covers_all_tables = false;
                }
                Ok(Some(blocked)) => return Err(self.blocked_error(server, &blocked, exists)),
                Err(error) if has_code(&error, &CONFLICT_CODES) && conflicts < MAX_CONFLICTS => {
                    conflicts += 1;
                    std::thread::sleep(CONFLICT_DELAY);
                }
                Err(error) if error.is_transient => {
                    return Err(self.failed("cannot create the publication")(error));
                }
                Err(error) => {
                    return Err(self.fatal(format!(
                        "{}. Ask a user with the required privileges to run {statement}",
                        error.message
                    )));
                }
            }
        }
    }

    fn publishing_statement(
        &self,
        server: &Server,
        missing: &[String],
        exists: bool,
        covers_all_tables: bool,
    ) -> String {
        let name = quoted(&self.publication);
        // Without ONLY, inheriting tables are published too, although they do not inherit the replica identity.
        let tables = format!("TABLE ONLY {}", missing.join(", ONLY "));
        if exists {
            return format!("ALTER PUBLICATION {name} ADD {tables}");
        }

        let scope = if covers_all_tables { "ALL TABLES" } else { &tables };
        // REPLICA IDENTITY FULL includes generated columns, also those that no query reads or that are added later.
        let options =
            if server.version >= WITH_GENERATED { " WITH (publish_generated_columns = stored)" } else { "" };
        format!("CREATE PUBLICATION {name} FOR {scope}{options}")
    }

    /// Commits `statement`, unless it blocks writes to a table that accepted them. Returns that table.
    fn try_publish(
        &self,
        connection: &mut Connection,
        statement: &str,
    ) -> Result<Option<BlockedTable>, DatabaseError> {
        let published_before = self.published(connection)?;
        connection.query(&format!("BEGIN; SAVEPOINT unpublished; {statement}"))?;

        let mut blocked = Vec::new();
        for path in self.published(connection)?.difference(&published_before) {
            blocked.extend(self.probe_writes(connection, path)?);
        }

        if !blocked.is_empty() {
            // Another publication may block them already, as on an insert-only table without a key.
            connection.query("ROLLBACK TO unpublished")?;
            for table in blocked {
                if self.probe_writes(connection, &table.path)?.is_none() {
                    connection.query("ROLLBACK")?;
                    return Ok(Some(table));
                }
            }
            connection.query(statement)?;
        }
        connection.query("COMMIT")?;
        Ok(None)
    }

    /// Plans an UPDATE and a DELETE in the open transaction. This changes no row and fires no trigger.
    fn probe_writes(
        &self,
        connection: &mut Connection,
        path: &str,
    ) -> Result<Option<BlockedTable>, DatabaseError> {
        let columns = connection.query(&format!(
            "SELECT attname FROM pg_attribute WHERE attrelid = to_regclass({}) AND attnum > 0 \
             AND NOT attisdropped ORDER BY attnum LIMIT 1",
            literal(path)
        ))?;
        let update =
            one(&columns).map(|column| format!("UPDATE ONLY {path} SET {} = DEFAULT", quoted(column)));

        for write in update.into_iter().chain([format!("DELETE FROM ONLY {path}")]) {
            connection.query("SAVEPOINT probe")?;
            let error = match connection.query(&format!("EXPLAIN {write} WHERE false")) {
                Err(error) if error.is_transient && !has_code(&error, &BLOCKED_WRITE_CODES) => {
                    return Err(error);
                }
                result => result.err(),
            };
            if error.is_some() {
                connection.settle()?;
            }
            // This also releases the table's lock.
            connection.query("ROLLBACK TO probe; RELEASE probe")?;

            let Some(error) = error else { continue };
            if has_code(&error, &BLOCKED_WRITE_CODES) {
                return Ok(Some(BlockedTable { path: path.to_owned(), reason: error.message }));
            }
            notice::warn(format_args!(
                "{}: cannot verify that table {path} accepts UPDATE and DELETE once it is published: {}",
                self.place(),
                error.message
            ));
        }
        Ok(None)
    }

    fn blocked_error(
        &self,
        server: &Server,
        table: &BlockedTable,
        publication_exists: bool,
    ) -> OperatorError {
        let mut message = format!(
            "table {} was not published, because the application's UPDATE and DELETE would then fail: {}. \
             Use a key that is neither DEFERRABLE nor generated as its replica identity, and set \
             'changelog-mode' = 'upsert'",
            table.path,
            table.reason.trim_end_matches('.')
        );
        if publication_exists && server.version >= WITH_GENERATED {
            message.push_str(&format!(
                ". For STORED generated columns, it is enough to run ALTER PUBLICATION {} SET \
                 (publish_generated_columns = stored), or to set a new 'debezium.publication.name'",
                quoted(&self.publication)
            ));
        }
        self.fatal(message)
    }
}

fn table_path(schema: &str, name: &str) -> String {
    format!("{}.{}", quoted(schema), quoted(name))
}

fn has_code(error: &DatabaseError, codes: &[&str]) -> bool {
    codes.iter().any(|code| error.is(code))
}
