//! The JDBC dialect for PostgreSQL. Rows are read with `COPY`.

use std::convert::Infallible;
use std::sync::{Arc, OnceLock};

use arrow::array::RecordBatch;
use streamkeeper_db_client::AbortHandle;
use streamkeeper_formats::codec::Encoder;
use streamkeeper_types::schema::{Field, TypeKind};

use super::condition::{Constant, SqlBounds};
use super::copy_text::CopyTextEncoder;
use super::decoder::{Conversion, SelectedColumn};
use super::dialect::{Dialect, JdbcWriteTarget, LookupQuery, Rows, Session, fetch_ids};
use super::fence::{Fence, SinkIdentity};
use super::key_form::{UUID_PATTERN, matches_pattern};
use super::legacy;
use super::postgres_lookup::lookup_query;
use super::postgres_target::PostgresTarget;
use super::postgres_writer::{self, TransactionFence};
use super::stored::{StoredColumn, StoredTable};
use super::target::TargetDialect;
use crate::db::DatabaseError;
use crate::db::postgres::client::{Address, Connection, literal, quoted};
use crate::db::postgres::values::{for_each_copy_value, output_settings, stored_type};
use crate::db::values::{Conversions, ReadRules, Row, StoredType, TextRows, split_type_parameters};

/// Lets a transaction continue if its table rejects `COPY`.
const COPY_SAVEPOINT: &str = "streamkeeper_copy";

/// The SQLSTATEs with which the server denies a startup parameter to a user, and PgBouncer to all users.
const PARAMETER_REJECTIONS: [&str; 2] = ["42501", "08P01"];

pub(super) struct Postgres {
    address: Address,
    rules: ReadRules,
    is_replica: bool,
    /// Whether the first replica session could set its role. A sink checks its triggers once, so all later sessions
    /// must have the same role.
    has_replica_role: OnceLock<bool>,
}

impl Postgres {
    pub(super) fn new(address: Address, rules: ReadRules, is_replica: bool) -> Self {
        Self { address, rules, is_replica, has_replica_role: OnceLock::new() }
    }

    /// Opens a session in which ordinary triggers, rules and foreign keys do not fire, or else a plain one.
    ///
    /// The role is a startup parameter, because a pooler would pass the effect of a SET on to its other clients.
    fn open_as_replica(&self) -> Result<Connection, DatabaseError> {
        if self.has_replica_role.get() == Some(&false) {
            return Connection::open_to_write(&self.address);
        }

        let mut address = self.address.clone();
        address.settings.push(("session_replication_role", "replica".to_owned()));
        let failure = match Connection::open_to_write(&address) {
            Ok(connection) => {
                self.has_replica_role.get_or_init(|| true);
                return Ok(connection);
            }
            Err(failure) => failure,
        };
        if !PARAMETER_REJECTIONS.iter().any(|code| failure.is(code)) {
            return Err(failure);
        }

        let plain = Connection::open_to_write(&self.address)?;
        if *self.has_replica_role.get_or_init(|| false) { Err(failure) } else { Ok(plain) }
    }

    fn session(&self, connection: Connection) -> Box<dyn Session> {
        let output_settings = output_settings("LOCAL", self.rules);
        Box::new(PostgresSession {
            connection,
            output_settings,
            fence: TransactionFence::default(),
            tables_without_copy: Vec::new(),
            upserted_tables: Vec::new(),
        })
    }

    fn text_bounds(&self, column: &StoredColumn, value: &str) -> Option<SqlBounds> {
        let name = quoted(&column.name);
        let (type_name, _) = split_type_parameters::<usize>(&column.data_type);
        Some(match type_name.as_str() {
            "text" | "character varying" => SqlBounds::exact(name, literal(value)),
            // Compare as `uuid` where possible, because a comparison as text cannot use an index.
            "uuid" if matches_pattern(value, UUID_PATTERN) => {
                SqlBounds::exact(name, format!("{}::uuid", literal(value)))
            }
            "character" | "bpchar" if !self.rules.is_legacy() => SqlBounds::exact(name, literal(value)),
            // The cast of these types differs from the text that is read.
            "boolean" | "inet" | "xml" if self.rules.conversions == Conversions::Current => return None,
            _ => SqlBounds::exact(format!("{name}::text"), literal(value)),
        })
    }
}

/// Queries how `money` parses numbers, which depends on `lc_monetary`.
fn money_type(session: &mut dyn Session) -> Result<StoredType, DatabaseError> {
    let rows = session.query("SELECT 0::money::text, scale(0::money::numeric)")?;
    let values = Vec::from_iter(rows.into_iter().flatten().flatten());
    Ok(match &values[..] {
        [zero, scale] if !zero.contains("0,0") => StoredType::Decimal(scale.parse().ok()),
        // Such a locale takes a point for a thousands separator.
        _ => StoredType::StringsOnly,
    })
}

impl Dialect for Postgres {
    fn connect(&self) -> Result<Box<dyn Session>, DatabaseError> {
        Ok(self.session(Connection::open(&self.address)?))
    }

    fn connect_to_write(&self) -> Result<Box<dyn Session>, DatabaseError> {
        let opened =
            if self.is_replica { self.open_as_replica() } else { Connection::open_to_write(&self.address) };
        Ok(self.session(opened?))
    }

    fn overrides_identity(&self) -> bool {
        self.is_replica
    }

    fn user(&self) -> &str {
        &self.address.user
    }

    fn fenced_name(&self, table: &str) -> String {
        let search_path = self.address.settings.iter().find(|(name, _)| *name == "search_path");
        match search_path {
            Some((_, schemas)) if !table.contains("\".\"") => format!("{}.{table}", quoted(schemas)),
            _ => table.to_owned(),
        }
    }

    fn quoted(&self, name: &str) -> String {
        quoted(name)
    }

    fn select(&self, table: &StoredTable, field: &Field) -> SelectedColumn {
        let mut sql = quoted(&field.name);
        if let Some(cast) = legacy::postgres_cast(self.rules.conversions, table, field) {
            sql = format!("{sql}::{cast}");
        } else if matches!(field.data_type.kind, TypeKind::Array(_))
            && table.column(&field.name).is_some_and(|column| column.data_type == "box[]")
        {
            // This array separates its elements with semicolons.
            sql = format!("{sql}::text[]");
        }
        SelectedColumn { field: field.clone(), sql, conversion: Conversion::Postgres }
    }

    fn describe(&self, session: &mut dyn Session, table: &str) -> Result<StoredTable, DatabaseError> {
        let rows = session.query(&format!(
            "WITH RECURSIVE typed AS (SELECT attrelid, attnum, attname, atttypid AS type, atttypmod AS modifier, \
             ''::text AS brackets FROM pg_catalog.pg_attribute WHERE attrelid = {}::regclass AND attnum > 0 AND NOT attisdropped \
             UNION ALL SELECT attrelid, attnum, attname, d.typbasetype, d.typtypmod, \
             brackets || CASE WHEN d.oid = type THEN '' ELSE '[]' END \
             FROM typed JOIN pg_catalog.pg_type AS y ON y.oid = type JOIN pg_catalog.pg_type AS d \
             ON d.oid = CASE y.typtype WHEN 'd' THEN y.oid ELSE y.typelem END AND d.typtype = 'd') \
             SELECT attname, format_type(type, modifier) || brackets, NULL::text, CASE typtype WHEN 'e' THEN 'ENUM' END, \
             (SELECT 'PRI' FROM pg_catalog.pg_constraint JOIN pg_catalog.pg_class AS t ON t.oid = conrelid \
             WHERE conrelid = attrelid AND contype = 'p' AND attnum = ANY (conkey) \
             AND (t.relkind = 'p' OR NOT t.relhassubclass)) \
             FROM typed JOIN pg_catalog.pg_type AS y ON y.oid = type AND typtype <> 'd' WHERE NOT EXISTS \
             (SELECT 1 FROM pg_catalog.pg_type AS e WHERE e.oid = y.typelem AND e.typtype = 'd') ORDER BY attnum",
            literal(table)
        ))?;

        let mut stored = StoredTable::parse(table, &rows, stored_type);
        for column in &mut stored.columns {
            match column.data_type.as_str() {
                "money" => column.stored_type = money_type(session)?,
                "money[]" => column.stored_type = StoredType::Array(Box::new(money_type(session)?)),
                _ => {}
            }
        }
        Ok(stored)
    }

    fn bounds_for(&self, _: &StoredTable, column: &StoredColumn, constant: &Constant) -> Option<SqlBounds> {
        let name = quoted(&column.name);
        let stored = column.data_type.as_str();
        let is_number = matches!(stored, "smallint" | "integer" | "bigint") || stored.starts_with("numeric");
        let is_time = |zone| stored.starts_with("timestamp") && stored.ends_with(zone);
        let millisecond = "INTERVAL '1 millisecond'";

        Some(match constant {
            Constant::Integer(value) if is_number => SqlBounds::exact(name, value.to_string()),
            Constant::Decimal(value, next) if is_number => SqlBounds {
                column: name,
                low: format!("{value} - {next}"),
                high: format!("{value} + {next}"),
            },
            Constant::Double(value) if stored == "double precision" => {
                SqlBounds::exact(name, format!("'{value:e}'::float8"))
            }
            Constant::Boolean(value) if stored == "boolean" => SqlBounds::exact(name, value.to_string()),
            Constant::Date(value) if stored == "date" => SqlBounds::exact(name, format!("DATE '{value}'")),
            Constant::Timestamp(value) if is_time("without time zone") => {
                let low = format!("TIMESTAMP '{value}'");
                SqlBounds { column: name, high: format!("{low} + {millisecond}"), low }
            }
            Constant::Instant(value) if is_time("with time zone") => {
                let low = format!("TIMESTAMPTZ '{value}+00'");
                SqlBounds { column: name, high: format!("{low} + {millisecond}"), low }
            }
            Constant::Text(value) => self.text_bounds(column, value)?,
            _ => return None,
        })
    }

    fn like_sql(&self, string: &str, pattern: &str) -> String {
        // Force the "C" collation, because PostgreSQL rejects LIKE on a nondeterministic collation.
        format!("{string} COLLATE \"C\" LIKE {pattern}")
    }

    fn create_staging_sql(&self, staging: &str, target: &JdbcWriteTarget) -> Vec<String> {
        let JdbcWriteTarget { name, columns, keys, .. } = target;
        let mut statements = vec![format!(
            "CREATE TEMPORARY TABLE {staging} AS SELECT {} FROM {name} LIMIT 0",
            columns.join(", ")
        )];
        if !keys.is_empty() {
            statements.push(format!("ALTER TABLE {staging} ADD PRIMARY KEY ({})", keys.join(", ")));
        }
        statements
    }

    fn create_trial_sql(&self, trial: &str, target: &JdbcWriteTarget, stored: &StoredTable) -> Vec<String> {
        let mut statements =
            vec![format!("CREATE TEMPORARY TABLE {trial} (LIKE {} INCLUDING CONSTRAINTS)", target.name)];
        // The columns that the job does not write keep their values, so their constraints must not apply.
        let names = stored.columns.iter().map(|column| self.quoted(&column.name));
        for unwritten in names.filter(|name| !target.columns.contains(name)) {
            statements.push(format!("ALTER TABLE {trial} DROP COLUMN {unwritten}"));
        }
        statements
    }

    fn update_from_sql(&self, target: &str, source: &str, columns: &[&String], condition: &str) -> String {
        let assignments: Vec<String> =
            columns.iter().map(|column| format!("{column} = {source}.{column}")).collect();
        format!("UPDATE {target} SET {} FROM {source} WHERE {condition}", assignments.join(", "))
    }

    fn target_dialect(&self) -> &'static dyn TargetDialect {
        &PostgresTarget
    }

    fn encoder(&self, table: &StoredTable, columns: &[Field]) -> Box<dyn Encoder> {
        Box::new(CopyTextEncoder::new(table, columns))
    }
}

struct PostgresSession {
    connection: Connection,
    /// The statements that precede each query, in its transaction.
    output_settings: String,
    fence: TransactionFence,
    /// The tables that have rejected `COPY`, so their rows are written with `INSERT`.
    tables_without_copy: Vec<String>,
    /// The keyed tables in which a load has failed, usually at an existing key. Further loads would fail too.
    upserted_tables: Vec<String>,
}

impl Session for PostgresSession {
    fn export_snapshot(&mut self) -> Result<Option<String>, DatabaseError> {
        let begin = "BEGIN ISOLATION LEVEL REPEATABLE READ; SET LOCAL idle_in_transaction_session_timeout = 0; \
                     SELECT pg_export_snapshot()";
        Ok(self.connection.query(begin)?.into_iter().flatten().flatten().next())
    }

    fn import_snapshot(&mut self, shared: Option<&str>) -> Result<(), DatabaseError> {
        let shared =
            shared.map_or_else(String::new, |name| format!("SET TRANSACTION SNAPSHOT {}; ", literal(name)));
        // Synchronized scans start in the middle of a table and parallel scans interleave rows, so disable
        // both.
        self.connection
            .query(&format!(
                "BEGIN ISOLATION LEVEL REPEATABLE READ; {shared}SET LOCAL synchronize_seqscans = off; \
             SET LOCAL max_parallel_workers_per_gather = 0"
            ))
            .map(drop)
    }

    fn select(&mut self, query: &str, on_row: &mut dyn FnMut(Row<'_>) -> bool) -> Result<(), DatabaseError> {
        self.connection.copy_out(&format!("{}; COPY ({query}) TO STDOUT", self.output_settings))?;
        let mut texts = TextRows::default();
        let mut unescaped = Vec::new();
        while let Some(line) = self.connection.copied()? {
            texts.clear();
            let Ok(()) = for_each_copy_value::<Infallible>(&line, &mut unescaped, |_, value| {
                texts.push(value);
                Ok(())
            });
            if !on_row(texts.row()) {
                break;
            }
        }
        Ok(())
    }

    fn lookup_query(
        &mut self,
        table: &StoredTable,
        selected: &str,
        keys: (&[Field], &RecordBatch),
    ) -> Result<LookupQuery, DatabaseError> {
        lookup_query(table, selected, keys)
    }

    fn fetch(&mut self, query: &str) -> Result<Vec<Vec<Option<String>>>, DatabaseError> {
        self.connection.query(query)
    }

    fn execute(&mut self, statement: &str) -> Result<(), DatabaseError> {
        self.connection.query(statement).map(drop).map_err(postgres_writer::recognize_collision)
    }

    fn register(&mut self, sink: &SinkIdentity) -> Result<(), DatabaseError> {
        // This only tests the locks. Each transaction takes them again.
        self.execute(&sink.postgres_lock_sql())?;
        self.fence.has_locks = true;
        Ok(())
    }

    fn write_for(&mut self, fences: &[Arc<Fence>]) {
        self.fence.fences.clear();
        self.fence.fences.extend_from_slice(fences);
    }

    fn replaced_sessions(&mut self, sink: &SinkIdentity) -> Result<Vec<u64>, DatabaseError> {
        fetch_ids(self, &sink.postgres_replaced_query())
    }

    fn terminate(&mut self, sink: &SinkIdentity, _: &[u64]) -> Result<(), DatabaseError> {
        // Find the sessions again, because a pooler may have passed them on. Only the login role may signal them.
        let replaced = sink.postgres_replaced_query();
        self.execute(&format!(
            "SET LOCAL ROLE NONE; SELECT pg_terminate_backend(pid) FROM ({replaced}) AS replaced"
        ))
    }

    fn begin_with(&mut self, script: &str) -> Result<(), DatabaseError> {
        self.fence.begin(&mut self.connection, script).map(drop)
    }

    fn roll_back(&mut self) -> Result<(), DatabaseError> {
        self.connection.roll_back()
    }

    fn roll_back_to(&mut self, savepoint: &str) -> Result<(), DatabaseError> {
        self.connection.settle()?;
        self.execute(&format!("ROLLBACK TO SAVEPOINT {savepoint}"))
    }

    fn detach_from_task(&mut self) -> Option<AbortHandle> {
        self.connection.detach_from_task()
    }

    fn write(&mut self, table: &JdbcWriteTarget, rows: Rows<'_>) -> Result<(), DatabaseError> {
        if let Rows::KeyedChanges(changes) = rows
            && postgres_writer::is_load(changes)
            && !self.upserted_tables.contains(&table.name)
        {
            if postgres_writer::try_load(&mut self.connection, &self.fence, table, changes)? {
                return Ok(());
            }
            self.upserted_tables.push(table.name.clone());
        }

        if let (Rows::Appends { lines, .. }, true) = (rows, self.tables_without_copy.contains(&table.name)) {
            return postgres_writer::insert(&mut self.connection, &self.fence, table, lines);
        }
        match (postgres_writer::write(&mut self.connection, &self.fence, table, rows), rows) {
            (Err(failure), Rows::Appends { lines, .. }) if postgres_writer::is_copy_unsupported(&failure) => {
                self.tables_without_copy.push(table.name.clone());
                self.connection.settle()?;
                postgres_writer::insert(&mut self.connection, &self.fence, table, lines)
            }
            (written, _) => written,
        }
    }

    fn append(&mut self, table: &JdbcWriteTarget, lines: &[u8], count: usize) -> Result<(), DatabaseError> {
        if !self.tables_without_copy.contains(&table.name) {
            self.execute(&format!("SAVEPOINT {COPY_SAVEPOINT}"))?;
            match postgres_writer::write(
                &mut self.connection,
                &TransactionFence::default(),
                table,
                Rows::Appends { lines, count },
            ) {
                Err(failure) if postgres_writer::is_copy_unsupported(&failure) => {
                    self.tables_without_copy.push(table.name.clone());
                    self.roll_back_to(COPY_SAVEPOINT)?;
                }
                copied => return copied,
            }
        }
        self.execute(&postgres_writer::statement_per_change(table, &postgres_writer::appends(lines)))
    }
}

#[cfg(test)]
mod tests {
    use arrow::array::{ArrayRef, StringArray};

    use super::super::condition::tests::{pushed_down_sql, values};
    use super::*;

    #[test]
    fn filters_are_pushed_down_only_for_compatible_column_types() {
        let server = Postgres::new(Address::new("h", 1, "d"), ReadRules::STRICT, false);
        let types = [
            "bigint",
            "numeric(9,3)",
            "double precision",
            "boolean",
            "date",
            "timestamp(6) without time zone",
            "text",
        ];

        let found =
            types.into_iter().zip(values()).map(|(stored, value)| pushed_down_sql(&server, stored, value));
        let expected = [
            ["\"c\" = 17", "\"c\" <= 17"],
            ["\"c\" BETWEEN -12.50 - 0.01 AND -12.50 + 0.01", "\"c\" <= -12.50 + 0.01"],
            ["\"c\" = '5e-1'::float8", "\"c\" <= '5e-1'::float8"],
            ["\"c\" = true", "\"c\" <= true"],
            ["\"c\" = DATE '2024-02-29'", "\"c\" <= DATE '2024-02-29'"],
            [
                "\"c\" BETWEEN TIMESTAMP '1970-01-01 00:00:01.5' AND TIMESTAMP '1970-01-01 00:00:01.5' + INTERVAL '1 millisecond'",
                "\"c\" <= TIMESTAMP '1970-01-01 00:00:01.5' + INTERVAL '1 millisecond'",
            ],
            ["\"c\" = 'it''s'", ""],
        ];
        assert_eq!(found.collect::<Vec<_>>(), expected);

        let incompatible_types = ["text", "text", "real", "integer", "timestamp with time zone", "date"];
        for (stored, value) in incompatible_types.into_iter().zip(values()) {
            assert_eq!(pushed_down_sql(&server, stored, value), ["", ""], "{stored}");
        }

        let text = |text: &str| -> ArrayRef { Arc::new(StringArray::from(vec![text])) };
        assert_eq!(pushed_down_sql(&server, "uuid", text("x"))[0], "\"c\"::text = 'x'");
        let uuid = "0f8fad5b-d9cb-469f-a165-70867728950e";
        assert_eq!(pushed_down_sql(&server, "uuid", text(uuid))[0], format!("\"c\" = '{uuid}'::uuid"));
    }
}
