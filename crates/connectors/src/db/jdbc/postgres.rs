//! The JDBC dialect for PostgreSQL. Rows are read as CSV with `COPY`.

use std::time::Duration;

use arrow::array::RecordBatch;
use streamkeeper_db_client::AbortHandle;
use streamkeeper_formats::codec::Encoder;
use streamkeeper_types::schema::{Field, TypeKind};

use super::condition::{Constant, DatabaseColumnType, SqlBounds};
use super::copy_text::CopyTextEncoder;
use super::dialect::{Change, Dialect, JdbcWriteTarget, LookupQuery, Rows, Session};
use super::postgres_lookup::{ColumnTypes, lookup_query, query_column_types};
use super::{NULL, postgres_arrays, postgres_writer};
use crate::db::DatabaseError;
use crate::db::postgres::client::{Address, Connection, literal, quoted};

impl Dialect for Address {
    fn connect(&self) -> Result<Box<dyn Session>, DatabaseError> {
        Ok(Box::new(PostgresSession::from(Connection::open(self)?)))
    }

    fn connect_to_write(&self) -> Result<Box<dyn Session>, DatabaseError> {
        Ok(Box::new(PostgresSession::from(Connection::open_to_write(self)?)))
    }

    fn quoted(&self, name: &str) -> String {
        quoted(name)
    }

    fn select_sql(&self, column: &Field) -> String {
        let name = quoted(&column.name);
        match &column.data_type.kind {
            TypeKind::Boolean | TypeKind::Char(_) | TypeKind::Varchar(_) => format!("{name}::text"),
            TypeKind::Timestamp(_) => format!("{name}::timestamp"),
            TypeKind::TimestampLtz(_) => {
                format!("({name}::timestamptz AT TIME ZONE 'UTC')::text || 'Z'")
            }
            TypeKind::Date => format!("{name}::date"),
            TypeKind::Time(_) => format!("{name}::time"),
            TypeKind::Binary(_) | TypeKind::Varbinary(_) => {
                format!("translate(encode({name}::bytea, 'base64'), E'\\n', '')")
            }
            TypeKind::Array(element) => {
                let element = Field::new(postgres_arrays::ELEMENT, (**element).clone());
                postgres_arrays::select_sql(&name, &self.select_sql(&element))
            }
            _ => name,
        }
    }

    fn offset_clause(&self, rows: u64, limit: Option<u64>) -> String {
        let limit = limit.map_or_else(String::new, |limit| format!("LIMIT {limit} "));
        format!("{limit}OFFSET {rows}")
    }

    fn columns_query(&self, table: &str) -> String {
        format!(
            "SELECT attname::text, format_type(atttypid, atttypmod), NULL::text, NULL::text, (SELECT 'PRI' FROM pg_catalog.pg_constraint \
             JOIN pg_catalog.pg_class AS t ON t.oid = conrelid WHERE conrelid = attrelid AND contype = 'p' AND attnum = ANY (conkey) \
             AND (t.relkind = 'p' OR NOT t.relhassubclass)) FROM pg_catalog.pg_attribute \
             WHERE attrelid = {}::regclass AND attnum > 0 AND NOT attisdropped",
            literal(table)
        )
    }

    fn bounds_for(
        &self,
        column: &str,
        stored: &DatabaseColumnType<'_>,
        constant: &Constant,
    ) -> Option<SqlBounds> {
        let name = quoted(column);
        let stored = stored.data_type;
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
            Constant::Text(value) => match stored {
                "text" => SqlBounds::exact(name, literal(value)),
                _ if stored.starts_with("character varying") => SqlBounds::exact(name, literal(value)),
                // Compare as `uuid` where possible, because a comparison as text cannot use an index.
                "uuid" if is_uuid(value) => SqlBounds::exact(name, format!("{}::uuid", literal(value))),
                _ => SqlBounds::exact(format!("{name}::text"), literal(value)),
            },
            _ => return None,
        })
    }

    fn like_sql(&self, string: &str, pattern: &str) -> String {
        // Force the "C" collation, because PostgreSQL rejects LIKE on a nondeterministic collation.
        format!("{string} COLLATE \"C\" LIKE {pattern}")
    }

    fn create_staging_sql(&self, staging: &str, target: &JdbcWriteTarget) -> Vec<String> {
        let JdbcWriteTarget { name, columns, keys } = target;
        let mut statements = vec![format!(
            "CREATE TEMPORARY TABLE {staging} AS SELECT {} FROM {name} LIMIT 0",
            columns.join(", ")
        )];
        if !keys.is_empty() {
            statements.push(format!("ALTER TABLE {staging} ADD PRIMARY KEY ({})", keys.join(", ")));
        }
        statements
    }

    fn update_from_sql(&self, target: &str, source: &str, columns: &[&String], condition: &str) -> String {
        let assignments: Vec<String> =
            columns.iter().map(|column| format!("{column} = {source}.{column}")).collect();
        format!("UPDATE {target} SET {} FROM {source} WHERE {condition}", assignments.join(", "))
    }

    fn encoder(&self, columns: &[Field]) -> Box<dyn Encoder> {
        Box::new(CopyTextEncoder::new(columns))
    }
}

/// Whether the text is a UUID in PostgreSQL's canonical form.
fn is_uuid(text: &str) -> bool {
    let digit = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
    let is_valid_byte = |(at, byte)| if matches!(at, 8 | 13 | 18 | 23) { byte == b'-' } else { digit(byte) };
    text.len() == 36 && text.bytes().enumerate().all(is_valid_byte)
}

struct PostgresSession {
    connection: Connection,
    /// The column types of the lookup table, loaded on first use.
    types: Option<ColumnTypes>,
    /// The tables that have rejected `COPY`, so their rows are written with `INSERT`.
    tables_without_copy: Vec<String>,
}

impl From<Connection> for PostgresSession {
    fn from(connection: Connection) -> Self {
        Self { connection, types: None, tables_without_copy: Vec::new() }
    }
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

    fn select(
        &mut self,
        query: &str,
        _: &[Field],
        on_row: &mut dyn FnMut(&[u8]) -> bool,
    ) -> Result<(), DatabaseError> {
        self.connection.copy_out(&format!("COPY ({query}) TO STDOUT (FORMAT csv, NULL '{NULL}')"))?;
        while let Some(row) = self.connection.copied()? {
            if !on_row(&row) {
                break;
            }
        }
        Ok(())
    }

    fn lookup_query(
        &mut self,
        table: &str,
        selected: &str,
        keys: (&[Field], &RecordBatch),
    ) -> Result<LookupQuery, DatabaseError> {
        let types = match &mut self.types {
            Some(types) => types,
            none => none.insert(query_column_types(&mut self.connection, table)?),
        };
        lookup_query(types, (table, selected), keys)
    }

    fn execute(&mut self, statement: &str) -> Result<(), DatabaseError> {
        self.connection.query(statement).map(drop)
    }

    fn roll_back(&mut self) -> Result<(), DatabaseError> {
        self.connection.roll_back()
    }

    fn swap(
        &mut self,
        table: &JdbcWriteTarget,
        upserts: &[Change<'_>],
        pause: Duration,
    ) -> Result<(), DatabaseError> {
        super::postgres_swap::swap(&mut self.connection, table, upserts, pause)
    }

    fn detach_from_task(&mut self) -> Option<AbortHandle> {
        self.connection.detach_from_task()
    }

    fn write(&mut self, table: &JdbcWriteTarget, rows: Rows<'_>) -> Result<(), DatabaseError> {
        if let (Rows::Appends { lines, .. }, true) = (rows, self.tables_without_copy.contains(&table.name)) {
            return postgres_writer::insert(&mut self.connection, table, lines);
        }
        match (postgres_writer::write(&mut self.connection, table, rows), rows) {
            (Err(failure), Rows::Appends { lines, .. }) if postgres_writer::is_copy_unsupported(&failure) => {
                self.tables_without_copy.push(table.name.clone());
                self.connection.settle()?;
                postgres_writer::insert(&mut self.connection, table, lines)
            }
            (written, _) => written,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::{ArrayRef, StringArray};

    use super::super::condition::tests::{pushed_down_sql, values};
    use super::*;

    #[test]
    fn filters_are_pushed_down_only_for_compatible_column_types() {
        let address = Address::new("h", 1, "d");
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
            types.into_iter().zip(values()).map(|(stored, value)| pushed_down_sql(&address, stored, value));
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
            assert_eq!(pushed_down_sql(&address, stored, value), ["", ""], "{stored}");
        }

        let text = |text: &str| -> ArrayRef { Arc::new(StringArray::from(vec![text])) };
        assert_eq!(pushed_down_sql(&address, "uuid", text("x"))[0], "\"c\"::text = 'x'");
        let uuid = "0f8fad5b-d9cb-469f-a165-70867728950e";
        assert_eq!(pushed_down_sql(&address, "uuid", text(uuid))[0], format!("\"c\" = '{uuid}'::uuid"));
    }
}
