//! Checks and creates the prerequisites of logical replication: the tables, a publication and a slot. Each
//! problem is reported with its remedy.

use std::time::{Duration, Instant};

use streamkeeper_dataflow::{OperatorError, OperatorResult, notice};

use super::pgoutput::{Lsn, lsn_of, shown};
use super::progress::{KeyColumn, Order, Progress, Table, TransactionSnapshot};
use super::relations::{Mode, no_old_rows};
use super::{PostgresStartupMode, Settings};
use crate::db::DatabaseError;
use crate::db::postgres::client::{Connection, literal};

/// The OIDs of PostgreSQL's integer types.
const INTEGER_TYPE_OIDS: [&str; 3] = ["20", "21", "23"];
const UUID: &str = "2950";

/// Maximum WAL backlog of an existing slot that is replayed for a new snapshot. A slot with a larger backlog
/// is recreated.
const MAX_BACKLOG: Lsn = 256 << 20;

impl Settings {
    pub(super) fn fatal(&self, message: impl std::fmt::Display) -> OperatorError {
        OperatorError::fatal(format!("{}: {message}", self.place()))
    }

    pub(super) fn failed(&self, what: &str) -> impl Fn(DatabaseError) -> OperatorError + use<> {
        let what = format!("{}: {what}", self.place());
        move |failure| failure.during(&what)
    }

    /// Prepares everything, and says where to begin.
    pub(super) fn begin(&self, connection: &mut Connection, is_first: bool) -> OperatorResult<Progress> {
        let is_read = matches!(self.start, PostgresStartupMode::Latest | PostgresStartupMode::Committed);
        let (tables, identities) = self.tables(connection, is_read)?;
        if self.start == PostgresStartupMode::Snapshot {
            return Ok(Progress { tables, ..Progress::default() });
        }
        let server = self.server(connection)?;
        let level = connection.query("SHOW wal_level").map_err(self.failed("cannot query 'wal_level'"))?;
        if one(&level) != Some("logical") {
            return Err(self.fatal(
                "logical replication is not enabled. Run ALTER SYSTEM SET wal_level = logical, and \
                 restart the server",
            ));
        }
        for (table, identity) in tables.iter().zip(identities) {
            let place = format!("table {}.{}", table.schema, table.name);
            match (self.interest.mode, identity.as_str()) {
                (Mode::All, "f") => {}
                (Mode::All, _) => return Err(self.fatal(no_old_rows(&place))),
                (Mode::Upsert, "n") => return Err(self.fatal(no_identity(&place))),
                (Mode::Upsert, "d") if table.key.is_empty() => return Err(self.fatal(no_identity(&place))),
                (Mode::Upsert, _) => {}
            }
        }
        let columns = self.columns(connection, &tables)?;
        let is_new = self.publish(connection, &server, &tables)?;
        self.check_columns(connection, &server, &columns)?;
        self.warn_of_partitions(connection, &tables)?;
        let end = self.end_of_log(connection)?;
        let slot = self.free_slot(connection, is_first)?;
        let next = match slot.map(|slot| slot.confirmed) {
            None => self.create_slot(connection, &server)?,
            // Nobody needs so much of what was before: what the tables have now is shorter.
            Some(confirmed)
                if self.start == PostgresStartupMode::Initial
                    && end.saturating_sub(confirmed) > MAX_BACKLOG =>
            {
                let drop = format!("SELECT pg_drop_replication_slot({})", literal(&self.slot));
                connection.query(&drop).map_err(self.failed("cannot recreate the slot"))?;
                self.create_slot(connection, &server)?
            }
            Some(confirmed) => {
                if is_new {
                    // Changes made before are not in it, though their transactions may end later.
                    let now = self.moment(connection)?;
                    self.wait(connection, |moment| moment.is_behind(&now))?;
                }
                match self.start {
                    PostgresStartupMode::Latest => end,
                    _ => confirmed,
                }
            }
        };
        Ok(Progress {
            tables,
            next,
            within: None,
            origin: server.origin,
            slot_suffix: self.slot_suffix.clone(),
        })
    }

    /// Those of the names asked for, with how the log tells which old row is meant.
    fn tables(
        &self,
        connection: &mut Connection,
        is_read: bool,
    ) -> OperatorResult<(Vec<Table>, Vec<String>)> {
        let query = format!(
            "SELECT n.nspname, c.relname, c.relkind, c.relreplident, c.oid, a.attname, a.atttypid \
             FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
             LEFT JOIN pg_index i ON i.indrelid = c.oid AND i.indisprimary \
             LEFT JOIN LATERAL unnest(i.indkey::int2[]) WITH ORDINALITY AS k (number, place) ON TRUE \
             LEFT JOIN pg_attribute a ON a.attrelid = c.oid AND a.attnum = k.number \
             WHERE c.relkind IN ('r', 'p') AND {} ORDER BY n.nspname, c.relname, k.place",
            self.table_condition()
        );
        let rows = connection.query(&query).map_err(self.failed("cannot list tables"))?;
        let (mut tables, mut identities): (Vec<Table>, Vec<String>) = (Vec::new(), Vec::new());
        let mut partitioned = None;
        for row in rows {
            let mut row = row.into_iter();
            let mut text = || row.next().flatten();
            let (Some(schema), Some(name), Some(kind), Some(identity), Some(oid)) =
                (text(), text(), text(), text(), text())
            else {
                continue;
            };
            if kind == "p" {
                partitioned = Some(format!("{schema}.{name}"));
                continue;
            }
            if tables.last().is_none_or(|last| last.schema != schema || last.name != name) {
                let oid = oid.parse().unwrap_or_default();
                tables.push(Table { oid, ..Table::new(schema, name, is_read) });
                identities.push(identity);
            }
            if let (Some(name), Some(kind), Some(table)) = (text(), text(), tables.last_mut()) {
                let order = match kind.as_str() {
                    kind if INTEGER_TYPE_OIDS.contains(&kind) => Order::Number,
                    UUID => Order::Bytes,
                    _ => Order::Text,
                };
                table.key.push(KeyColumn { name, order });
            }
        }
        match (tables.is_empty(), partitioned) {
            (false, _) => Ok((tables, identities)),
            (true, Some(name)) => Err(self.fatal(format!(
                "table {name} is partitioned, and its changes are logged under its partitions: match \
                 them with a pattern in 'table-name'"
            ))),
            (true, None) => Err(self.fatal(format!("there is no table {}.{}", self.schema, self.table))),
        }
    }

    /// Warns that the set of captured partitions is fixed.
    fn warn_of_partitions(&self, connection: &mut Connection, tables: &[Table]) -> OperatorResult<()> {
        let oids: Vec<String> = tables.iter().map(|table| table.oid.to_string()).collect();
        let query = format!(
            "SELECT pg_partition_root(oid) FROM pg_class WHERE relispartition AND oid IN ({}) AND relname <> {}",
            oids.join(", "),
            literal(&self.table)
        );
        let roots = connection.query(&query).map_err(self.failed("cannot list partitions"))?;
        if let Some(root) = one(&roots) {
            notice::warn(format_args!(
                "{}: partitions of table {root} that are created later are not captured: create them before \
                 the job starts, or read them with another job",
                self.place()
            ));
        }
        Ok(())
    }

    /// Warns of the tables that match the pattern now, and did not when the job started.
    pub(super) fn warn_of_new_tables(
        &self,
        connection: &mut Connection,
        captured: &[Table],
    ) -> OperatorResult<()> {
        let query = format!(
            "SELECT n.nspname || '.' || c.relname FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
             WHERE c.relkind = 'r' AND {} AND c.oid NOT IN ({}) ORDER BY 1",
            self.table_condition(),
            captured.iter().map(|table| table.oid.to_string()).collect::<Vec<_>>().join(", ")
        );
        let rows = connection.query(&query).map_err(self.failed("cannot list tables"))?;
        let names: Vec<String> = rows.into_iter().flatten().flatten().collect();
        if !names.is_empty() {
            notice::warn(format_args!(
                "{}: these tables match 'table-name', but are not captured, because they did not when the job \
                 started; read them with another job: {}",
                self.place(),
                names.join(", ")
            ));
        }
        Ok(())
    }

    /// The SQL condition on `pg_class c` and `pg_namespace n` that selects the tables to capture.
    fn table_condition(&self) -> String {
        let matches = |column: &str, name: &str| {
            format!("({column} = {} OR {column} ~ {})", literal(name), literal(&format!("^(?:{name})$")))
        };
        format!(
            "c.relpersistence = 'p' AND n.nspname NOT IN ('pg_catalog', 'information_schema') AND {} AND {}",
            matches("n.nspname", &self.schema),
            matches("c.relname", &self.table)
        )
    }

    /// Whether the log can be read on from where a checkpoint has left it.
    pub(super) fn check(&self, connection: &mut Connection, progress: &mut Progress) -> OperatorResult<()> {
        let server = self.server(connection)?;
        self.recognise(&server, progress)?;
        self.look_for_tables(connection, &mut progress.tables)?;
        match self.slot(connection)? {
            None => Err(self.fatal(self.gone("slot '{slot}' no longer exists", None))),
            Some(slot) if slot.confirmed > progress.next => {
                let (confirmed, next) = (shown(slot.confirmed), shown(progress.next));
                let why = format!(
                    "slot '{{slot}}' was advanced to {confirmed} by another consumer, or recreated \
                     there, but the job must resume from {next}"
                );
                Err(self.fatal(self.gone(&why, Some(&slot))))
            }
            Some(_) => Ok(()),
        }
    }

    /// What the database shows now.
    fn moment(&self, connection: &mut Connection) -> OperatorResult<TransactionSnapshot> {
        let rows = connection
            .query("SELECT pg_current_snapshot()")
            .map_err(self.failed("cannot query the transaction snapshot"))?;
        one(&rows)
            .and_then(TransactionSnapshot::parse)
            .ok_or_else(|| self.fatal("the server returned no transaction snapshot"))
    }

    pub(super) fn wait(
        &self,
        connection: &mut Connection,
        is_due: impl Fn(&TransactionSnapshot) -> bool,
    ) -> OperatorResult<()> {
        let mut tell_at = Instant::now() + Duration::from_secs(10);
        while !is_due(&self.moment(connection)?) {
            if Instant::now() > tell_at {
                tracing::warn!("{}: waiting for transactions that started before the job", self.place());
                tell_at += Duration::from_secs(60);
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    }

    pub(super) fn end_of_log(&self, connection: &mut Connection) -> OperatorResult<Lsn> {
        let rows = connection.query("SELECT pg_current_wal_insert_lsn()");
        let rows = rows.map_err(self.failed("cannot query the current WAL position"))?;
        one(&rows).and_then(lsn_of).ok_or_else(|| self.fatal("the server returned no WAL position"))
    }
}

fn no_identity(place: &str) -> String {
    format!(
        "{place}: the table has no replica identity, so deleted rows cannot be identified. Add a \
         PRIMARY KEY, or run ALTER TABLE … REPLICA IDENTITY FULL"
    )
}

/// The first value of the first row.
pub(super) fn one(rows: &[Vec<Option<String>>]) -> Option<&str> {
    rows.first()?.first()?.as_deref()
}
