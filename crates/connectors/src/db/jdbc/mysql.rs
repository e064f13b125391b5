//! The JDBC dialect for MySQL and MariaDB. Rows are transferred as text in both directions.

use std::time::{SystemTime, UNIX_EPOCH};

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_db_client::AbortHandle;
use streamkeeper_formats::cells::Column;
use streamkeeper_formats::codec::Encoder;
use streamkeeper_types::schema::{Field, TypeKind};
use streamkeeper_types::zone::Zone;

use super::condition::{Constant, SqlBounds};
use super::decoder::{Conversion, SelectedColumn};
use super::dialect::{Dialect, JdbcWriteTarget, LookupQuery, Rows, Session, fetch_ids};
use super::fence::SinkIdentity;
use super::legacy;
use super::mysql_lookup::lookup_query;
use super::mysql_target::MySqlTarget;
use super::mysql_writer;
use super::stored::{StoredColumn, StoredTable, WrittenColumn};
use super::target::TargetDialect;
use crate::db::mysql::client::{Address, Connection, Value};
use crate::db::mysql::values::zone::{ServerZone, TimeRules, ZONE_VARIABLE};
use crate::db::mysql::values::{
    Charset, Kind, LiteralWriter, ValueReader, ZeroDates, stored_type, write_text_literal,
};
use crate::db::values::{Conversions, Moment, ReadRules, Row, StoredType, TextRows};
use crate::db::{DatabaseError, TargetServerType};

/// Returns a row if the server rounds excess fractional digits of times.
const ROUNDING_QUERY: &str = "SELECT 1 FROM DUAL WHERE SECOND(CAST('2000-01-01 00:00:00.9' AS DATETIME)) = 1";

pub(super) struct MySql {
    address: Address,
    /// The zone of `serverTimezone`.
    zone: Option<Zone>,
    /// Whether the sessions may send instants, for which they need a [fixed offset](crate::db::mysql::values::zone).
    fixes_offset: bool,
    rules: ReadRules,
}

impl MySql {
    pub(super) fn new(mut address: Address, zone: Option<Zone>, columns: &[Field], rules: ReadRules) -> Self {
        let has_instants =
            columns.iter().any(|column| matches!(column.data_type.kind, TypeKind::TimestampLtz(_)));
        let fixes_offset = !rules.is_legacy() && (has_instants || zone.is_some());
        if rules.is_legacy() && has_instants {
            address.settings.push("time_zone = '+00:00'".into());
        }
        if fixes_offset {
            // This is assigned once the URL's variables apply. It also keeps these sessions in a pool of their own.
            address.settings.push(format!("{ZONE_VARIABLE} = NULL"));
        }
        Self { address, zone, fixes_offset, rules }
    }

    fn open(&self, role: TargetServerType) -> Result<MySqlSession, DatabaseError> {
        let connection = Connection::open(&self.address, role)?;
        let mut session = MySqlSession {
            connection,
            fixes_offset: self.fixes_offset,
            offset_minute: None,
            has_token_number: false,
        };
        if self.fixes_offset {
            session.execute(&format!("SET {ZONE_VARIABLE} = @@time_zone"))?;
        }
        Ok(session)
    }

    /// The kind of a field's column. Warns if its times depend on a doubtful zone.
    fn checked_kind(table: &StoredTable, field: &Field) -> Kind {
        let kind =
            table.column(&field.name).map_or(Kind::Bytes, |column| Kind::of_column_type(&column.data_type));
        if !table.has_verbatim_timestamps {
            table.times.check_column(&table.name, field, &kind);
        }
        kind
    }

    /// The variable with the zone in which the sessions start.
    fn zone_variable(&self) -> &'static str {
        if self.fixes_offset { ZONE_VARIABLE } else { "@@time_zone" }
    }
}

fn query_zone(session: &mut dyn Session, variable: &str) -> Result<ServerZone, DatabaseError> {
    let rows = session.query(&ServerZone::query(variable))?;
    let row = Vec::from_iter(rows.into_iter().flatten().map(Option::unwrap_or_default));
    ServerZone::parse(&row)
        .ok_or_else(|| DatabaseError::settings(format!("unknown server time zone {row:?}")))
}

pub(super) fn quoted(name: &str) -> String {
    format!("`{}`", name.replace('`', "``"))
}

/// Whether a column's character set has codes that Unicode lacks. MySQL's `latin1` maps all its codes.
fn may_have_unmapped_codes(table: &StoredTable, field: &Field) -> bool {
    let collation = table.column(&field.name).and_then(|column| column.collation.as_deref());
    let charset = collation.and_then(|collation| collation.split('_').next());
    charset.is_some_and(|charset| charset != "latin1" && Charset::unicode(charset).is_none())
}

/// Selects a string in UTF-8. The server converts an unmapped code to `?`, or to U+FFFD in TIS-620 and Big5, so such a
/// value is made invalid instead.
fn checked_text_sql(name: &str) -> String {
    let text = format!("CONVERT({name} USING utf8mb4)");
    let is_exact = format!("CHAR_LENGTH(REPLACE({text}, '?', '')) = CHAR_LENGTH(REPLACE({name}, '?', ''))");
    let bytes = format!("CAST({text} AS BINARY)");
    // Of the legacy sets, only GB 18030 has a code for U+FFFD.
    let bytes = format!("IF(CHARSET({name}) = 'gb18030', {bytes}, REPLACE({bytes}, x'efbfbd', x'ff'))");
    format!("IF({is_exact}, {bytes}, REPLACE({bytes}, '?', x'ff'))")
}

impl Dialect for MySql {
    fn connect(&self) -> Result<Box<dyn Session>, DatabaseError> {
        Ok(Box::new(self.open(TargetServerType::Any)?))
    }

    fn connect_to_write(&self) -> Result<Box<dyn Session>, DatabaseError> {
        let mut session = self.open(TargetServerType::PreferPrimary)?;
        session.fix_offset()?;
        Ok(Box::new(session))
    }

    fn session_variables(&self) -> &[String] {
        &self.address.settings
    }

    fn user(&self) -> &str {
        &self.address.user
    }

    fn fenced_name(&self, table: &str) -> String {
        // The locks are global to the server.
        if table.contains("`.`") {
            table.to_owned()
        } else {
            format!("{}.{table}", quoted(&self.address.database))
        }
    }

    fn quoted(&self, name: &str) -> String {
        quoted(name)
    }

    fn select(&self, table: &StoredTable, field: &Field) -> SelectedColumn {
        let name = quoted(&field.name);
        let mut reader = ValueReader {
            kind: Self::checked_kind(table, field),
            charset: Charset::Utf8,
            zone: table.times.zone(),
            zero_dates: if self.address.zero_is_null { ZeroDates::Null } else { ZeroDates::Reject },
        };

        let sql = match (&reader.kind, &field.data_type.kind) {
            (kind, declared) if legacy::reads_mysql_text(self.rules.conversions, table, field, kind) => {
                reader.kind = Kind::Bytes;
                if *declared == TypeKind::Float { Kind::Float.select_sql(name) } else { name }
            }
            (Kind::Timestamp, declared) => {
                // Unlike the column's text, its epoch seconds are unambiguous in any session zone.
                let mut time =
                    format!("TIMESTAMP '1970-01-01 00:00:00' + INTERVAL UNIX_TIMESTAMP({name}) SECOND");
                if table.times.is_approximate() && !matches!(declared, TypeKind::TimestampLtz(_)) {
                    time = format!("CONVERT_TZ({time}, '+00:00', {})", self.zone_variable());
                    reader.zone = Zone::UTC;
                }
                format!("IF(UNIX_TIMESTAMP({name}) > 0, {time}, CAST({name} AS CHAR))")
            }
            // Read a string's bytes in its own character set, as the binlog has them.
            (Kind::Other(type_name), TypeKind::Binary(_) | TypeKind::Varbinary(_))
                if !matches!(type_name.as_str(), "enum" | "set") =>
            {
                format!("CAST({name} AS BINARY)")
            }
            (Kind::Other(_), _) if may_have_unmapped_codes(table, field) => checked_text_sql(&name),
            (kind, _) => kind.select_sql(name),
        };
        SelectedColumn { field: field.clone(), sql, conversion: Conversion::MySql(reader) }
    }

    fn describe(&self, session: &mut dyn Session, table: &str) -> Result<StoredTable, DatabaseError> {
        let rows = session.query(&format!("SHOW FULL COLUMNS FROM {table}"))?;
        let times = TimeRules {
            configured: self.zone,
            server: query_zone(session, self.zone_variable())?,
            fixes_offset: self.fixes_offset,
            rounds: !session.query(ROUNDING_QUERY)?.is_empty(),
        };
        Ok(StoredTable {
            is_mysql: true,
            times,
            has_verbatim_timestamps: self.rules.has_verbatim_timestamps,
            ..StoredTable::parse(table, &rows, stored_type)
        })
    }

    fn bounds_for(
        &self,
        table: &StoredTable,
        column: &StoredColumn,
        constant: &Constant,
    ) -> Option<SqlBounds> {
        let has_type = |types: &[&str]| types.iter().any(|name| column.data_type.starts_with(name));
        let is_number = has_type(&["tinyint", "smallint", "mediumint", "int", "bigint", "decimal"]);
        let name = quoted(&column.name);
        Some(match constant {
            Constant::Integer(value) if is_number => SqlBounds::exact(name, value.to_string()),
            Constant::Decimal(value, next) if is_number => SqlBounds {
                column: name,
                low: format!("{value} - {next}"),
                high: format!("{value} + {next}"),
            },
            Constant::Date(value) if column.data_type == "date" => {
                SqlBounds::exact(name, format!("DATE '{value}'"))
            }
            // Push down only for `datetime`: other types depend on a time zone.
            Constant::Timestamp(value) if has_type(&["datetime"]) => millisecond_bounds(name, value),
            Constant::Instant(value) if has_type(&["datetime", "timestamp"]) => {
                let kind = Kind::of_column_type(&column.data_type);
                let [low, high] = table.times.local_bounds(&kind, Moment::parse(value.as_bytes())?);
                SqlBounds { column: name, low: timestamp_literal(low)?, high: timestamp_literal(high)? }
            }
            Constant::Text(value)
                if has_type(&["varchar", "char", "text", "tinytext", "mediumtext", "longtext"]) =>
            {
                // Do not push down a string that the column's character set may be unable to hold, because
                // the server would reject the comparison.
                let max_character = match column.collation.as_deref().unwrap_or_default() {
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
        self.address.zero_is_null
    }

    fn create_staging_sql(&self, staging: &str, target: &JdbcWriteTarget) -> Vec<String> {
        let JdbcWriteTarget { name, columns, keys, .. } = target;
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

    fn target_dialect(&self) -> &'static dyn TargetDialect {
        &MySqlTarget
    }

    fn encoder(&self, table: &StoredTable, columns: &[Field]) -> Box<dyn Encoder> {
        for field in columns {
            Self::checked_kind(table, field);
        }
        let literals = LiteralWriter::new(table.times, self.rules.conversions != Conversions::Current);
        Box::new(SqlTupleEncoder { targets: table.written_columns(columns), literals })
    }
}

/// `None` unless the year has four digits.
fn timestamp_literal(moment: Moment) -> Option<String> {
    let mut text = Vec::new();
    moment.write(&mut text);
    text[0].is_ascii_digit().then(|| format!("TIMESTAMP '{}'", String::from_utf8_lossy(&text)))
}

/// The bounds from the timestamp `from` to one millisecond later.
fn millisecond_bounds(column: String, from: &str) -> SqlBounds {
    let low = format!("TIMESTAMP '{from}'");
    SqlBounds { column, high: format!("{low} + INTERVAL 1000 MICROSECOND"), low }
}

struct MySqlSession {
    connection: Connection,
    fixes_offset: bool,
    /// The minute since 1970 in which the offset was last fixed.
    offset_minute: Option<u64>,
    /// Whether the session holds the locks of a token's number.
    has_token_number: bool,
}

impl MySqlSession {
    /// Sets the session to its zone's current offset, if it needs a fixed one. Offsets change at full minutes.
    fn fix_offset(&mut self) -> Result<(), DatabaseError> {
        let minute = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() / 60;
        if self.fixes_offset && self.offset_minute != Some(minute) {
            let zone = query_zone(self, ZONE_VARIABLE)?;
            self.execute(&zone.fix_offset_sql())?;
            self.offset_minute = Some(minute);
        }
        Ok(())
    }
}

impl Session for MySqlSession {
    fn select(&mut self, query: &str, on_row: &mut dyn FnMut(Row<'_>) -> bool) -> Result<(), DatabaseError> {
        let mut texts = TextRows::default();
        self.connection.run(query.as_bytes(), &mut |row| {
            texts.clear();
            for value in row {
                match value {
                    None => texts.push(None),
                    Some(Value::Text(text)) => texts.push(Some(text)),
                    Some(Value::Bits(number)) => texts.push(Some(number.to_string().as_bytes())),
                }
            }
            on_row(texts.row())
        })
    }

    fn lookup_query(
        &mut self,
        table: &StoredTable,
        selected: &str,
        keys: (&[Field], &RecordBatch),
    ) -> Result<LookupQuery, DatabaseError> {
        let mut key_columns = keys.0.iter().filter_map(|key| table.column(&key.name));
        if key_columns.any(|column| matches!(column.stored_type, StoredType::Instant(_))) {
            self.fix_offset()?;
        }
        lookup_query(table, selected, keys).map_err(|error| DatabaseError::settings(error.to_string()))
    }

    fn execute(&mut self, statement: &str) -> Result<(), DatabaseError> {
        self.connection.run(statement.as_bytes(), &mut |_| true)
    }

    fn register(&mut self, sink: &SinkIdentity) -> Result<(), DatabaseError> {
        self.execute(&sink.mysql_lock_sql(!self.has_token_number))?;
        self.has_token_number = true;
        Ok(())
    }

    fn replaced_sessions(&mut self, sink: &SinkIdentity) -> Result<Vec<u64>, DatabaseError> {
        fetch_ids(self, &sink.mysql_replaced_query())
    }

    fn terminate(&mut self, _: &SinkIdentity, ids: &[u64]) -> Result<(), DatabaseError> {
        ids.iter().try_for_each(|id| self.execute(&format!("KILL CONNECTION {id}")))
    }

    fn prepare_for_values(&mut self) -> Result<(), DatabaseError> {
        self.fix_offset()
    }

    fn execute_script(&mut self, script: &str) -> Result<(), DatabaseError> {
        self.connection.run_all(script.as_bytes(), &mut |_| ()).map_err(mysql_writer::recognize_collision)
    }

    fn detach_from_task(&mut self) -> Option<AbortHandle> {
        self.connection.detach_from_task()
    }

    fn write(&mut self, table: &JdbcWriteTarget, rows: Rows<'_>) -> Result<(), DatabaseError> {
        mysql_writer::write(&mut self.connection, table, rows)
    }

    fn append(&mut self, table: &JdbcWriteTarget, lines: &[u8], _: usize) -> Result<(), DatabaseError> {
        mysql_writer::append(&mut self.connection, table, lines)
    }
}

/// Encodes rows as SQL tuples, such as `(1,'a')`.
struct SqlTupleEncoder {
    targets: Vec<WrittenColumn>,
    literals: LiteralWriter,
}

impl Encoder for SqlTupleEncoder {
    fn encode_rows(
        &mut self,
        batch: &RecordBatch,
        out: &mut Vec<u8>,
        ends: &mut Vec<usize>,
    ) -> OperatorResult<()> {
        let columns =
            batch.columns().iter().take(self.targets.len()).map(|array| Column::new(array.as_ref()));
        let columns = columns.collect::<OperatorResult<Vec<_>>>()?;
        for row in 0..batch.num_rows() {
            out.push(b'(');
            for (at, (column, target)) in columns.iter().zip(&self.targets).enumerate() {
                if at > 0 {
                    out.push(b',');
                }
                if column.is_null(row) {
                    out.extend_from_slice(b"NULL");
                } else {
                    let fit = self.literals.write(&column.cells, row, &target.stored_type, out);
                    target.check(fit, &column.cells, row)?;
                }
            }
            out.push(b')');
            ends.push(out.len());
            out.push(b'\n');
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::{ArrayRef, BinaryArray, Int64Array, StringArray};

    use super::super::condition::tests::{pushed_down_sql, values};
    use super::*;

    fn server() -> MySql {
        MySql::new(Address::of_url("//h/d").expect("a URL"), None, &[], ReadRules::STRICT)
    }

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
        let table = StoredTable::of(&[("a", "int"), ("b", "text"), ("c", "blob")], stored_type);
        let fields = ["a", "b", "c"].map(|name| Field::new(name, TypeKind::Null.into()));
        server()
            .encoder(&table, &fields)
            .encode_rows(&batch, &mut out, &mut ends)
            .expect("the values can be encoded");
        assert_eq!(String::from_utf8_lossy(&out), "(-1,'it''s',x'00ff')\n(NULL,_utf8mb4 x'5c0a',x'')\n");
    }

    #[test]
    fn filters_are_pushed_down_only_for_compatible_column_types() {
        let server = server();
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
}
