//! The JDBC dialect for MySQL and MariaDB. Rows are transferred as text in both directions.

use arrow::array::RecordBatch;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_db_client::AbortHandle;
use streamkeeper_formats::cells::{Column, TypedArray};
use streamkeeper_formats::codec::Encoder;
use streamkeeper_text::base64;
use streamkeeper_types::schema::{Field, TypeKind};
use streamkeeper_types::text::number::{parse_f64, write_decimal_plain, write_f32, write_f64, write_i64};
use streamkeeper_types::text::time::{TimestampFormat, write_date, write_time, write_timestamp};

use super::condition::{Constant, DatabaseColumnType, SqlBounds};
use super::dialect::{Dialect, JdbcWriteTarget, LookupQuery, Rows, Session};
use super::mysql_lookup::{Collations, lookup_query, query_collations};
use super::{NULL, append_hex, mysql_writer};
use crate::db::mysql::client::{Address, Connection, Value};
use crate::db::{DatabaseError, TargetServerType};

/// The MySQL dialect. Like the JDBC drivers, it reads a `timestamp` in the server's time zone. If any column
/// is TIMESTAMP_LTZ, the session uses UTC, so that every instant has an unambiguous text.
pub(super) struct MySql(Address);

impl MySql {
    pub(super) fn new(mut address: Address, columns: &[Field]) -> Self {
        if columns.iter().any(|column| matches!(column.data_type.kind, TypeKind::TimestampLtz(_))) {
            address.settings.push("time_zone = '+00:00'".into());
        }
        Self(address)
    }

    fn open(&self, role: TargetServerType) -> Result<Box<dyn Session>, DatabaseError> {
        let connection = Connection::open(&self.0, role)?;
        Ok(Box::new(MySqlSession { connection, zero_is_null: self.0.zero_is_null, collations: None }))
    }
}

pub(super) fn quoted(name: &str) -> String {
    format!("`{}`", name.replace('`', "``"))
}

impl Dialect for MySql {
    fn connect(&self) -> Result<Box<dyn Session>, DatabaseError> {
        self.open(TargetServerType::Any)
    }

    fn connect_to_write(&self) -> Result<Box<dyn Session>, DatabaseError> {
        self.open(TargetServerType::PreferPrimary)
    }

    fn session_variables(&self) -> &[String] {
        &self.0.settings
    }

    fn quoted(&self, name: &str) -> String {
        quoted(name)
    }

    fn select_sql(&self, column: &Field) -> String {
        let name = quoted(&column.name);
        // The server prints a FLOAT with only six digits, so convert it to DOUBLE.
        if column.data_type.kind == TypeKind::Float { format!("{name} + 0e0") } else { name }
    }

    fn offset_clause(&self, rows: u64, limit: Option<u64>) -> String {
        format!("LIMIT {} OFFSET {rows}", limit.unwrap_or(u64::MAX))
    }

    fn columns_query(&self, table: &str) -> String {
        format!("SHOW FULL COLUMNS FROM {table}")
    }

    fn bounds_for(
        &self,
        column: &str,
        stored: &DatabaseColumnType<'_>,
        constant: &Constant,
    ) -> Option<SqlBounds> {
        let has_type = |types: &[&str]| types.iter().any(|name| stored.data_type.starts_with(name));
        let is_number = has_type(&["tinyint", "smallint", "mediumint", "int", "bigint", "decimal"]);
        let name = quoted(column);
        Some(match constant {
            Constant::Integer(value) if is_number => SqlBounds::exact(name, value.to_string()),
            Constant::Decimal(value, next) if is_number => SqlBounds {
                column: name,
                low: format!("{value} - {next}"),
                high: format!("{value} + {next}"),
            },
            Constant::Date(value) if stored.data_type == "date" => {
                SqlBounds::exact(name, format!("DATE '{value}'"))
            }
            // Push down only for `datetime`: other types depend on the server's time zone, which is unknown.
            Constant::Timestamp(value) if has_type(&["datetime"]) => millisecond_bounds(name, value),
            Constant::Instant(value) if has_type(&["datetime", "timestamp"]) => {
                millisecond_bounds(name, value)
            }
            Constant::Text(value)
                if has_type(&["varchar", "char", "text", "tinytext", "mediumtext", "longtext"]) =>
            {
                // Do not push down a string that the column's character set may be unable to hold, because
                // the server would reject the comparison.
                let max_character = match stored.collation.unwrap_or_default() {
                    collation if collation.starts_with("utf8mb4") => char::MAX,
                    collation if collation.starts_with("utf8") => '\u{ffff}',
                    _ => '\x7f',
                };
                if value.chars().any(|character| character > max_character) {
                    return None;
                }
                let mut literal = Vec::new();
                write_text_literal(value.as_bytes(), &mut literal);
                SqlBounds::exact(name, String::from_utf8(literal).ok()?)
            }
            _ => return None,
        })
    }

    fn reads_zero_dates_as_null(&self) -> bool {
        self.0.zero_is_null
    }

    fn create_staging_sql(&self, staging: &str, target: &JdbcWriteTarget) -> Vec<String> {
        let JdbcWriteTarget { name, columns, keys } = target;
        let key =
            if keys.is_empty() { String::new() } else { format!("(PRIMARY KEY ({}))", keys.join(", ")) };
        vec![format!(
            "CREATE TEMPORARY TABLE {staging} {key} AS SELECT {} FROM {name} LIMIT 0",
            columns.join(", ")
        )]
    }

    fn update_from_sql(&self, target: &str, source: &str, columns: &[&String], condition: &str) -> String {
        let assignments: Vec<String> =
            columns.iter().map(|column| format!("{target}.{column} = {source}.{column}")).collect();
        format!("UPDATE {target} JOIN {source} ON {condition} SET {}", assignments.join(", "))
    }

    fn encoder(&self, columns: &[Field]) -> Box<dyn Encoder> {
        Box::new(SqlTupleEncoder(columns.len()))
    }
}

/// The bounds from the timestamp `from` to one millisecond later.
fn millisecond_bounds(column: String, from: &str) -> SqlBounds {
    let low = format!("TIMESTAMP '{from}'");
    SqlBounds { column, high: format!("{low} + INTERVAL 1000 MICROSECOND"), low }
}

struct MySqlSession {
    connection: Connection,
    zero_is_null: bool,
    /// The collations of the lookup table, loaded on first use.
    collations: Option<Collations>,
}

impl Session for MySqlSession {
    fn select(
        &mut self,
        query: &str,
        columns: &[Field],
        on_row: &mut dyn FnMut(&[u8]) -> bool,
    ) -> Result<(), DatabaseError> {
        let mut line = Vec::new();
        let zero_is_null = self.zero_is_null;
        self.connection.run(query.as_bytes(), &mut |row| {
            line.clear();
            for (value, column) in row.zip(columns) {
                write_value(value, &column.data_type.kind, zero_is_null, &mut line);
                line.push(b',');
            }
            line.pop();
            line.push(b'\n');
            on_row(&line)
        })
    }

    fn lookup_query(
        &mut self,
        table: &str,
        selected: &str,
        keys: (&[Field], &RecordBatch),
    ) -> Result<LookupQuery, DatabaseError> {
        let collations = match &mut self.collations {
            Some(collations) => collations,
            none => none.insert(query_collations(&mut self.connection, table)?),
        };
        lookup_query(collations, (table, selected), keys)
            .map_err(|error| DatabaseError::settings(error.to_string()))
    }

    fn execute(&mut self, statement: &str) -> Result<(), DatabaseError> {
        self.connection.run(statement.as_bytes(), &mut |_| true)
    }

    fn detach_from_task(&mut self) -> Option<AbortHandle> {
        self.connection.detach_from_task()
    }

    fn write(&mut self, table: &JdbcWriteTarget, rows: Rows<'_>) -> Result<(), DatabaseError> {
        mysql_writer::write(&mut self.connection, table, rows)
    }
}

/// Appends a value in the CSV form that the decoder expects for this type.
fn write_value(value: Option<Value<'_>>, kind: &TypeKind, zero_is_null: bool, line: &mut Vec<u8>) {
    let text = match value {
        None => return line.extend_from_slice(NULL.as_bytes()),
        Some(Value::Bits(number)) if *kind == TypeKind::Boolean => {
            return line.extend_from_slice(if number == 0 { b"false" } else { b"true" });
        }
        Some(Value::Bits(number)) => return line.extend_from_slice(number.to_string().as_bytes()),
        Some(Value::Text(text)) => text,
    };
    match kind {
        TypeKind::Binary(_) | TypeKind::Varbinary(_) => {
            line.push(b'"');
            base64::encode(text, line);
            line.push(b'"');
        }
        TypeKind::Boolean => match parse_f64(text) {
            Some(number) => line.extend_from_slice(if number == 0.0 { b"false" } else { b"true" }),
            None => write_text(text, line),
        },
        TypeKind::Date | TypeKind::Timestamp(_) | TypeKind::TimestampLtz(_)
            if zero_is_null && is_zero_date(text) =>
        {
            line.extend_from_slice(NULL.as_bytes());
        }
        TypeKind::TimestampLtz(_) => {
            write_text(text, line);
            line.push(b'Z');
        }
        _ => write_text(text, line),
    }
}

/// Whether the date has a zero month or day, which only MySQL allows.
fn is_zero_date(date: &[u8]) -> bool {
    [5..7, 8..10].into_iter().any(|part| date.get(part) == Some(b"00"))
}

/// Appends a string as a CSV field, quoted where needed so that it is never read as NULL.
fn write_text(text: &[u8], line: &mut Vec<u8>) {
    if !text.is_empty() && !text.iter().any(|byte| matches!(byte, b',' | b'"' | b'\n' | b'\r' | 1)) {
        line.extend_from_slice(text);
        return;
    }
    line.push(b'"');
    for byte in text {
        if *byte == b'"' {
            line.push(b'"');
        }
        line.push(*byte);
    }
    line.push(b'"');
}

/// Encodes rows as SQL tuples, such as `(1,'a')`. The field is the number of leading columns to encode.
pub(super) struct SqlTupleEncoder(pub(super) usize);

impl Encoder for SqlTupleEncoder {
    fn encode_rows(
        &mut self,
        batch: &RecordBatch,
        out: &mut Vec<u8>,
        ends: &mut Vec<usize>,
    ) -> OperatorResult<()> {
        let columns = batch.columns().iter().take(self.0).map(|array| Column::new(array.as_ref()));
        let columns = columns.collect::<OperatorResult<Vec<_>>>()?;
        for row in 0..batch.num_rows() {
            out.push(b'(');
            for (at, column) in columns.iter().enumerate() {
                if at > 0 {
                    out.push(b',');
                }
                if column.is_null(row) {
                    out.extend_from_slice(b"NULL");
                } else {
                    write_literal(&column.cells, row, out)?;
                }
            }
            out.push(b')');
            ends.push(out.len());
            out.push(b'\n');
        }
        Ok(())
    }
}

pub(super) fn write_literal(cells: &TypedArray<'_>, row: usize, out: &mut Vec<u8>) -> OperatorResult<()> {
    let mut quote = |write: &dyn Fn(&mut Vec<u8>)| {
        out.push(b'\'');
        write(out);
        out.push(b'\'');
    };
    match cells {
        TypedArray::Date(c) => quote(&|out| write_date(i64::from(c.value(row)), out)),
        TypedArray::Time(c) => quote(&|out| write_time(i64::from(c.value(row)) * 1_000_000, out)),
        TypedArray::Timestamp(values, per_second, _) => {
            quote(&|out| write_timestamp(values[row], *per_second, TimestampFormat::Sql, false, out));
        }
        TypedArray::Text(c) => write_text_literal(c.value(row).as_bytes(), out),
        TypedArray::Binary(c) => write_hex(c.value(row), out),
        TypedArray::Boolean(c) => out.push(if c.value(row) { b'1' } else { b'0' }),
        TypedArray::TinyInt(c) => write_i64(i64::from(c.value(row)), out),
        TypedArray::SmallInt(c) => write_i64(i64::from(c.value(row)), out),
        TypedArray::Int(c) => write_i64(i64::from(c.value(row)), out),
        TypedArray::BigInt(c) => write_i64(c.value(row), out),
        TypedArray::Decimal(c, scale) => write_decimal_plain(c.value(row), *scale, out),
        TypedArray::Float(c) if c.value(row).is_finite() => write_f32(c.value(row), out),
        TypedArray::Double(c) if c.value(row).is_finite() => write_f64(c.value(row), out),
        TypedArray::Float(_) | TypedArray::Double(_) => {
            return Err(OperatorError::fatal("MySQL does not support NaN or infinity"));
        }
        TypedArray::List(..) | TypedArray::Map(..) | TypedArray::Row(..) | TypedArray::Null => {
            return Err(OperatorError::fatal("cannot write a value of this type to MySQL"));
        }
    }
    Ok(())
}

fn write_text_literal(text: &[u8], out: &mut Vec<u8>) {
    // Write text with a backslash or newline as hex: a backslash's meaning depends on server settings, and a
    // newline would end the encoded row.
    if text.iter().any(|byte| matches!(byte, b'\\' | b'\n')) {
        out.extend_from_slice(b"_utf8mb4 ");
        return write_hex(text, out);
    }
    out.push(b'\'');
    for byte in text {
        if *byte == b'\'' {
            out.push(b'\'');
        }
        out.push(*byte);
    }
    out.push(b'\'');
}

fn write_hex(bytes: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(b"x'");
    append_hex(bytes, out);
    out.push(b'\'');
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::{ArrayRef, BinaryArray, Int64Array, StringArray};

    use super::super::condition::tests::{pushed_down_sql, values};
    use super::*;

    #[test]
    fn special_characters_are_escaped_in_sql_literals() {
        let columns: [(&str, ArrayRef); 3] = [
            ("a", Arc::new(Int64Array::from(vec![Some(-1), None]))),
            ("b", Arc::new(StringArray::from(vec!["it's", "\\\n"]))),
            ("c", Arc::new(BinaryArray::from(vec![&b"\0\xff"[..], b""]))),
        ];
        let batch = RecordBatch::try_from_iter(columns).expect("a valid batch");
        let mut out = Vec::new();
        let mut ends = Vec::new();
        SqlTupleEncoder(3).encode_rows(&batch, &mut out, &mut ends).expect("the values can be encoded");
        assert_eq!(String::from_utf8_lossy(&out), "(-1,'it''s',x'00ff')\n(NULL,_utf8mb4 x'5c0a',x'')\n");
    }

    #[test]
    fn filters_are_pushed_down_only_for_compatible_column_types() {
        let server = MySql(Address::of_url("//h/d").expect("a URL"));
        let types = ["int(11)", "decimal(10,2)", "double", "tinyint(1)", "date", "datetime(6)", "varchar(9)"];
        let found =
            types.into_iter().zip(values()).map(|(stored, value)| pushed_down_sql(&server, stored, value));
        let expected = [
            ["`c` = 17", "`c` <= 17"],
            ["`c` BETWEEN -12.50 - 0.01 AND -12.50 + 0.01", "`c` <= -12.50 + 0.01"],
            ["", ""],
            ["", ""],
            ["`c` = DATE '2024-02-29'", "`c` <= DATE '2024-02-29'"],
            [
                "`c` BETWEEN TIMESTAMP '1970-01-01 00:00:01.5' AND TIMESTAMP '1970-01-01 00:00:01.5' + INTERVAL 1000 MICROSECOND",
                "`c` <= TIMESTAMP '1970-01-01 00:00:01.5' + INTERVAL 1000 MICROSECOND",
            ],
            ["`c` = 'it''s'", ""],
        ];
        assert_eq!(found.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn values_are_converted_to_the_declared_column_type() {
        let as_csv = |value: Value<'_>, kind: TypeKind| {
            let mut line = Vec::new();
            write_value(Some(value), &kind, true, &mut line);
            String::from_utf8_lossy(&line).into_owned()
        };
        assert_eq!(as_csv(Value::Text(b"-1"), TypeKind::Boolean), "true");
        assert_eq!(as_csv(Value::Bits(0), TypeKind::Boolean), "false");
        assert_eq!(as_csv(Value::Bits(513), TypeKind::Int), "513");
        assert_eq!(as_csv(Value::Text(b"0000-00-00"), TypeKind::Date), NULL);
        assert_eq!(as_csv(Value::Text(b"2024-02-00 00:00:00"), TypeKind::Timestamp(0)), NULL);
        assert_eq!(
            as_csv(Value::Text(b"2024-02-10 00:00:00"), TypeKind::Timestamp(0)),
            "2024-02-10 00:00:00"
        );
        assert_eq!(as_csv(Value::Text(NULL.as_bytes()), TypeKind::Varchar(9)), format!("\"{NULL}\""));
    }
}
