//! Creates or extends the publication of the captured tables.
//!
//! Invariant: publishing never makes an application's UPDATE or DELETE fail. PostgreSQL accepts any table
//! into a publication, and rejects later writes if its replica identity cannot be published. Those rules
//! depend on the version, so the publishing transaction asks the server to plan an UPDATE and a DELETE before
//! it commits. If later DDL blocks them, the job removes the table from a publication that it created.

use std::collections::BTreeSet;
use std::time::Duration;

use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::{Limit, WarningKind};

use super::catalog::{Catalog, TableDefinition};
use super::catalog_query::query_catalogs;
use super::columns::MIN_VERSION_FOR_GENERATED_COLUMNS;
use super::identity::Server;
use super::setup::{UNDEFINED_TABLE, first_value};
use super::{Publication, Settings};
use crate::db::DatabaseError;
use crate::db::cdc::RESNAPSHOT;
use crate::db::postgres::client::{Connection, literal, quoted};

/// The SQLSTATEs of a write to a table whose replica identity is missing, or is not published in full.
const BLOCKED_WRITE_CODES: [&str; 2] = ["55000", "42P10"];
/// The SQLSTATEs of a race with another source that changes the same publication, or with DDL.
const CONFLICT_CODES: [&str; 4] = ["42710", "23505", "XX000", UNDEFINED_TABLE];
/// The `COMMENT ON PUBLICATION` text that marks a publication as created by a job.
const OWNER_COMMENT: &str = "Managed by Streamkeeper";
const MAX_CONFLICTS: u32 = 50;
const CONFLICT_DELAY: Duration = Duration::from_millis(20);

/// A table on which the server rejects UPDATE or DELETE.
struct BlockedTable {
    /// The table's quoted, schema-qualified name.
    path: String,
    reason: String,
}

impl Settings {
    /// Returns the quoted names of the publication's tables.
    fn published_tables(&self, connection: &mut Connection) -> Result<BTreeSet<String>, DatabaseError> {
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

    /// Adds tables of these members to the publication. `unpublished` returns their quoted names. Returns
    /// whether the publication had to be created or changed.
    pub(super) fn publish(
        &self,
        connection: &mut Connection,
        server: &Server,
        members: &[&Settings],
        unpublished: impl Fn(&Catalog) -> Vec<String>,
    ) -> OperatorResult<bool> {
        let requests: Vec<_> =
            members.iter().enumerate().map(|(at, member)| (at, *member, &[][..])).collect();
        let mut covers_all_tables = self.create == Publication::All;
        let mut is_new = false;
        let mut conflicts = 0;
        loop {
            let catalogs = query_catalogs(connection, &requests)?.by_member;
            let missing: BTreeSet<String> =
                catalogs.values().flat_map(|catalog| unpublished(catalog)).collect();
            let missing = Vec::from_iter(missing);
            let exists = catalogs.values().any(|catalog| catalog.publication.is_some());
            if exists && missing.is_empty() {
                return Ok(is_new);
            }
            is_new = true;
            covers_all_tables &= !exists;

            let statement = self.publishing_statement(server, &missing, exists, covers_all_tables);
            if self.create == Publication::Existing {
                return Err(
                    self.fatal_error(format!("the table's changes are not published. Run {statement}"))
                );
            }

            // Publish on a separate connection, so that closing it after an error rolls the transaction back.
            let mut publisher = self.open()?;
            let mut statements = statement.clone();
            if !exists {
                statements +=
                    &format!("; COMMENT ON PUBLICATION {} IS '{OWNER_COMMENT}'", quoted(&self.publication));
            }

            match self.try_publish(&mut publisher, &statements) {
                Ok(None) => tracing::info!("{}: {statement}", self.endpoint()),
                Ok(Some(blocked)) if covers_all_tables => {
                    notice::warn(
                        WarningKind::NoEffect,
                        format_args!(
                            "{}: publishing only the captured tables, because FOR ALL TABLES would make UPDATE \
                         and DELETE fail on table {}",
                            self.endpoint(),
                            blocked.path
                        ),
                    );
                    covers_all_tables = false;
                }
                Ok(Some(blocked)) => return Err(self.blocked_error(server, &blocked, exists)),
                Err(error) if has_code(&error, &CONFLICT_CODES) && conflicts < MAX_CONFLICTS => {
                    conflicts += 1;
                    std::thread::sleep(CONFLICT_DELAY);
                }
                Err(error) if error.is_transient => {
                    return Err(self.operation_error("cannot create the publication")(error));
                }
                Err(error) => {
                    return Err(self.fatal_error(format!(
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
        // Use ONLY, or else inheriting tables are published too, although they do not inherit the replica
        // identity.
        let tables = format!("TABLE ONLY {}", missing.join(", ONLY "));
        if exists {
            return format!("ALTER PUBLICATION {name} ADD {tables}");
        }

        let scope = if covers_all_tables {
            " FOR ALL TABLES".to_owned()
        } else if missing.is_empty() {
            String::new()
        } else {
            format!(" FOR {tables}")
        };

        // Always publish generated columns, because REPLICA IDENTITY FULL includes them, even those that no
        // query reads or that are added later.
        let options = if server.version >= MIN_VERSION_FOR_GENERATED_COLUMNS {
            " WITH (publish_generated_columns = stored)"
        } else {
            ""
        };
        format!("CREATE PUBLICATION {name}{scope}{options}")
    }

    /// Commits `statement`, unless it would make a previously writable table reject writes. In that case,
    /// returns the blocked table.
    fn try_publish(
        &self,
        connection: &mut Connection,
        statement: &str,
    ) -> Result<Option<BlockedTable>, DatabaseError> {
        let published_before = self.published_tables(connection)?;
        connection.query(&format!("BEGIN; SAVEPOINT unpublished; {statement}"))?;

        let mut blocked = Vec::new();
        for path in self.published_tables(connection)?.difference(&published_before) {
            blocked.extend(self.probe_writes(connection, path)?);
        }

        if !blocked.is_empty() {
            // Ignore tables whose writes another publication already blocks, such as an insert-only table
            // without a key.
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

    /// Detects DDL that has made a published table reject writes. If a job created the publication,
    /// unpublishes the table so that writes succeed again.
    pub(super) fn check_writes(
        &self,
        connection: &mut Connection,
        server: &Server,
        catalog: &Catalog,
    ) -> OperatorResult<()> {
        let failed = self.operation_error("cannot verify that the published tables accept writes");
        for table in catalog.leaves().filter(|table| !table.entries.is_empty()) {
            let has_generated = server.version >= MIN_VERSION_FOR_GENERATED_COLUMNS
                && table.columns.iter().any(|column| column.is_generated);
            if table.has_identity() && !has_generated {
                continue;
            }

            connection.query("BEGIN").map_err(&failed)?;
            let blocked = self.probe_writes(connection, &table.qualified_name()).map_err(&failed)?;
            connection.query("ROLLBACK").map_err(&failed)?;
            let Some(blocked) = blocked else { continue };

            let reason = blocked.reason.trim_end_matches('.');
            match self.unpublish_blocked(table, catalog) {
                Ok(true) => {
                    return Err(self.fatal_error(format!(
                        "table {} was removed from publication '{}', because DDL made the application's UPDATE \
                         and DELETE fail: {reason}. Correct its replica identity. {RESNAPSHOT}",
                        catalog.root(table),
                        self.publication
                    )));
                }
                Err(error) if error.is_transient => return Err(failed(error)),
                Ok(false) | Err(_) => notice::warn(
                    WarningKind::Limit(Limit::ExternalChange),
                    format_args!(
                        "UPDATE and DELETE fail on table {table}: {reason}. Correct its replica identity, or remove it \
                     from publication '{}'",
                        self.publication
                    ),
                ),
            }
        }
        Ok(())
    }

    /// Unpublishes a blocked table. The other matched tables are unpublished too, because the same DDL may
    /// block them. Returns false, and changes nothing, if no job created the publication or the table would
    /// still be blocked.
    fn unpublish_blocked(&self, table: &TableDefinition, catalog: &Catalog) -> Result<bool, DatabaseError> {
        let mut connection = Connection::open(&self.address)?;
        let comment = connection.query(&format!(
            "SELECT obj_description(oid, 'pg_publication') FROM pg_publication WHERE pubname = {}",
            literal(&self.publication)
        ))?;
        let paths: Vec<String> = catalog
            .tables
            .iter()
            .filter(|table| table.is_listed())
            .map(TableDefinition::qualified_name)
            .collect();
        if self.create == Publication::Existing
            || first_value(&comment) != Some(OWNER_COMMENT)
            || paths.is_empty()
        {
            return Ok(false);
        }

        let name = quoted(&self.publication);
        connection
            .query(&format!("BEGIN; ALTER PUBLICATION {name} DROP TABLE ONLY {}", paths.join(", ONLY ")))?;
        let is_writable = self.probe_writes(&mut connection, &table.qualified_name())?.is_none();
        connection.query(if is_writable { "COMMIT" } else { "ROLLBACK" })?;
        Ok(is_writable)
    }

    /// Checks whether the server rejects UPDATE or DELETE on a table, by planning both in the open
    /// transaction. This changes no row and fires no trigger.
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
        let update = first_value(&columns)
            .map(|column| format!("UPDATE ONLY {path} SET {} = DEFAULT", quoted(column)));

        for write in update.into_iter().chain([format!("DELETE FROM ONLY {path}")]) {
            // With `row_security` off, a policy would end the statement before its replica identity is checked.
            connection.query("SAVEPOINT probe; SET LOCAL row_security = on")?;
            let error = match connection.query(&format!("EXPLAIN {write} WHERE false")) {
                Err(error) if error.is_transient && !has_code(&error, &BLOCKED_WRITE_CODES) => {
                    return Err(error);
                }
                result => result.err(),
            };
            if error.is_some() {
                connection.settle()?;
            }
            // Rolling back to the savepoint also releases the table's lock.
            connection.query("ROLLBACK TO probe; RELEASE probe")?;

            let Some(error) = error else { continue };
            if has_code(&error, &BLOCKED_WRITE_CODES) {
                return Ok(Some(BlockedTable { path: path.to_owned(), reason: error.message }));
            }
            notice::warn(
                WarningKind::NoEffect,
                format_args!(
                    "{}: cannot verify that table {path} accepts UPDATE and DELETE once it is published: {}",
                    self.endpoint(),
                    error.message
                ),
            );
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
             Run ALTER TABLE … REPLICA IDENTITY FULL. If it has generated columns, use a key without them as \
             its replica identity, and set 'changelog-mode' = 'upsert'",
            table.path,
            table.reason.trim_end_matches('.')
        );
        if publication_exists && server.version >= MIN_VERSION_FOR_GENERATED_COLUMNS {
            message.push_str(&format!(
                ". For STORED generated columns, it is enough to run ALTER PUBLICATION {} SET \
                 (publish_generated_columns = stored), or to set a new 'debezium.publication.name'",
                quoted(&self.publication)
            ));
        }
        self.fatal_error(message)
    }
}

/// The quoted names of the tables that a new job must publish.
///
/// Publishing a partitioned table also publishes its future partitions. They inherit its primary key but not
/// its replica identity, so without a usable key each partition is published separately.
pub(super) fn unpublished_tables(catalog: &Catalog) -> Vec<String> {
    let mut paths = BTreeSet::new();
    for leaf in catalog.leaves().filter(|leaf| leaf.entries.is_empty()) {
        let root = catalog.root(leaf);
        let has_key = root.keys.iter().any(|key| key.is_primary && !key.is_deferrable);
        paths.insert(if has_key && !catalog.is_via_root() {
            root.qualified_name()
        } else {
            leaf.qualified_name()
        });
    }
    paths.into_iter().collect()
}

fn table_path(schema: &str, name: &str) -> String {
    format!("{}.{}", quoted(schema), quoted(name))
}

fn has_code(error: &DatabaseError, codes: &[&str]) -> bool {
    codes.iter().any(|code| error.is(code))
}
