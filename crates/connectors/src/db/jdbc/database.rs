//! A database table: its connection settings, the SQL for its columns, and the decoding of its rows.

use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::batch::MAX_BATCH_BYTES;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::codec::{BATCH_ROWS, Decoder, shorten};
use streamkeeper_formats::csv::{CsvDecoder, CsvOptions};
use streamkeeper_formats::infinity::InfinityMode;
use streamkeeper_formats::options::Options;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::{Field, TypeKind};

use super::dialect::{Dialect, Session};
use super::mysql::MySql;
use super::{csv_options, postgres_arrays};
use crate::api::table::TableDescriptor;
use crate::column_types::is_supported;
use crate::db::DatabaseError;
use crate::db::mysql::client as mysql;
use crate::db::postgres::client as postgres;

/// Buffered rows are decoded when they reach this size.
const CHUNK_BYTES: usize = 256 << 10;

/// A table in a database, with the dialect used to access it.
#[derive(Clone)]
pub(super) struct JdbcTable {
    pub(super) dialect: Arc<dyn Dialect>,
    /// The URL without credentials, for messages.
    pub(super) redacted_url: String,
    /// Equal for tables that can share a connection. It contains the password.
    pub(super) connection_settings: String,
    /// The quoted table name.
    pub(super) table: String,
    /// How to handle dates and timestamps outside a column's range.
    infinity: InfinityMode,
}

/// A part of a query's result.
pub(super) enum Scanned {
    Rows(RecordBatch),
    Malformed(MalformedRow),
}

pub(super) struct MalformedRow {
    /// The row as CSV.
    pub(super) text: Vec<u8>,
    pub(super) error: OperatorError,
}

/// The first row of CSV text, without its line end.
fn first_row(rows: &[u8]) -> &[u8] {
    let mut is_quoted = false;
    let end = rows.iter().position(|byte| {
        is_quoted ^= *byte == b'"';
        *byte == b'\n' && !is_quoted
    });
    &rows[..end.unwrap_or(rows.len())]
}

impl JdbcTable {
    pub(super) fn from_options(
        table: &TableDescriptor,
        options: &Options<'_>,
    ) -> Result<Self, ConnectorError> {
        let url = options.required("url")?;
        let user = options.get("username");
        let password = options.get("password").map(str::to_owned);

        let mysql_url = url.strip_prefix("jdbc:mysql:").or_else(|| url.strip_prefix("jdbc:mariadb:"));
        let parsed = match mysql_url {
            Some(rest) => mysql::Address::of_url(rest).map(|mut address| {
                user.into_iter().for_each(|user| user.clone_into(&mut address.user));
                address.password = password.or(address.password);
                let ignored = std::mem::take(&mut address.ignored);
                (Arc::new(MySql::new(address, &table.columns)) as Arc<dyn Dialect>, ignored)
            }),
            None => postgres::Address::of_url(url).map(|mut address| {
                user.into_iter().for_each(|user| user.clone_into(&mut address.user));
                address.password = password.or(address.password);
                let ignored = std::mem::take(&mut address.ignored);
                (Arc::new(address) as _, ignored)
            }),
        };
        let (dialect, ignored) =
            parsed.map_err(|expected| options.invalid("url", &redact_url(url), &expected))?;

        for parameter in ignored {
            options.warn(format_args!("the URL parameter '{parameter}' has no effect"));
        }

        let name = options.required("table-name")?;
        let name = name.split('.').map(|part| dialect.quoted(part)).collect::<Vec<_>>().join(".");
        let is_storable = |column: &&Field| match &column.data_type.kind {
            TypeKind::Array(element) if mysql_url.is_none() => is_supported(&element.kind),
            kind => is_supported(kind),
        };
        if let Some(column) = table.columns.iter().find(|column| !is_storable(column)) {
            return Err(ConnectorError::invalid(format!(
                "table `{}`: connector 'jdbc' does not support column `{}` of type {}",
                table.name, column.name, column.data_type
            )));
        }

        let connection_settings =
            format!("{:?}", (url, user, options.get("password"), dialect.session_variables()));
        Ok(Self {
            dialect,
            connection_settings,
            redacted_url: redact_url(url),
            table: name,
            infinity: InfinityMode::of(options)?,
        })
    }

    /// Whether a date or timestamp that is not NULL in the database can be read as NULL.
    pub(super) fn reads_invalid_times_as_null(&self) -> bool {
        self.infinity == InfinityMode::Null || self.dialect.reads_zero_dates_as_null()
    }

    pub(super) fn connect(&self) -> OperatorResult<Box<dyn Session>> {
        self.dialect.connect().map_err(|e| self.operation_error("cannot connect", e))
    }

    /// Connects to a writable server.
    pub(super) fn connect_to_write(&self) -> Result<Box<dyn Session>, DatabaseError> {
        self.dialect.connect_to_write()
    }

    /// Adds context to a database error. Connection and overload errors are retryable; statement and data
    /// errors are not.
    pub(super) fn operation_error(&self, what: &str, failure: DatabaseError) -> OperatorError {
        failure.during(format_args!("{}, table {}: {what}", self.redacted_url, self.table))
    }

    /// The error for a row that cannot be decoded. `rows` starts with that row.
    fn decode_error(&self, rows: &[u8], columns: &[Field], reason: &str) -> OperatorError {
        let row = rows.split(|byte| *byte == b'\n').next().unwrap_or_default();
        let row = shorten(row);
        let advice = decoding_advice(rows, columns);
        let redacted_url = &self.redacted_url;
        let table = &self.table;
        OperatorError::fatal(format!("{redacted_url}, table {table}: {reason}{advice}; the row is {row}"))
    }

    /// The SELECT list for these columns.
    pub(super) fn select_sql(&self, columns: &[Field]) -> String {
        columns.iter().map(|column| self.dialect.select_sql(column)).collect::<Vec<_>>().join(", ")
    }

    /// Runs a query whose SELECT list comes from [`JdbcTable::select_sql`]. Passes batches of the first
    /// `output_width` columns to `consume`, until `consume` returns false.
    pub(super) fn read(
        &self,
        session: &mut dyn Session,
        query: &str,
        columns: (&[Field], usize),
        consume: &mut dyn FnMut(RecordBatch) -> bool,
    ) -> OperatorResult<()> {
        self.scan(session, query, columns, &mut |scanned| match scanned {
            Scanned::Rows(batch) => Ok(consume(batch)),
            Scanned::Malformed(row) => Err(row.error),
        })
    }

    /// Like [`Self::read`], but also passes the rows that cannot be decoded, in order.
    pub(super) fn scan(
        &self,
        session: &mut dyn Session,
        query: &str,
        (columns, output_width): (&[Field], usize),
        consume: &mut dyn FnMut(Scanned) -> OperatorResult<bool>,
    ) -> OperatorResult<()> {
        let projection: Vec<usize> = (0..output_width).collect();
        let options = CsvOptions { infinity: Some(self.infinity), ..csv_options() };
        let mut decoder =
            CsvDecoder::new(options.clone(), &postgres_arrays::selected_fields(columns), &projection);
        let decode_arrays = |batch| postgres_arrays::decode(batch, columns, &options);
        let mut buffer = Vec::with_capacity(2 * CHUNK_BYTES);

        let mut decode = |buffer: &mut Vec<u8>, is_end: bool| -> OperatorResult<bool> {
            let mut offset = 0;
            loop {
                match decoder.decode(&buffer[offset..], is_end, usize::MAX, BATCH_ROWS) {
                    Ok(consumed_bytes) => offset += consumed_bytes,
                    Err(malformed) => {
                        offset += malformed.offset;
                        let text = first_row(&buffer[offset..]).to_vec();
                        let error = self.decode_error(&buffer[offset..], columns, &malformed.reason);
                        offset = buffer.len().min(offset + text.len() + 1);

                        let wants_more =
                            decoder.rows() == 0 || consume(Scanned::Rows(decode_arrays(decoder.finish()?)?))?;
                        if !wants_more || !consume(Scanned::Malformed(MalformedRow { text, error }))? {
                            return Ok(false);
                        }
                        continue;
                    }
                }
                let is_full = decoder.rows() >= BATCH_ROWS
                    || (decoder.rows() > 0 && decoder.num_bytes() >= MAX_BATCH_BYTES);
                if (is_full || (is_end && decoder.rows() > 0))
                    && !consume(Scanned::Rows(decode_arrays(decoder.finish()?)?))?
                {
                    return Ok(false);
                }
                if !is_full {
                    break;
                }
            }
            buffer.drain(..offset);
            Ok(true)
        };

        // Whether to continue reading, or the decoding error.
        let mut should_continue = Ok(true);
        let read = session.select(query, columns, &mut |row| {
            buffer.extend_from_slice(row);
            if buffer.len() >= CHUNK_BYTES {
                should_continue = decode(&mut buffer, false);
            }
            matches!(should_continue, Ok(true))
        });
        read.map_err(|e| self.operation_error("cannot read", e))?;
        if should_continue? { decode(&mut buffer, true).map(drop) } else { Ok(()) }
    }
}

/// The remedy to append to a decoding error. Empty unless the first CSV row in `rows` has a value with a
/// known remedy.
fn decoding_advice(rows: &[u8], columns: &[Field]) -> &'static str {
    let mut is_quoted = false;
    let values = rows.split(|byte| {
        is_quoted ^= *byte == b'"';
        !is_quoted && matches!(byte, b',' | b'\n')
    });
    let remedy = columns.iter().zip(values).find_map(|(column, value)| remedy_for(column, value));
    remedy.unwrap_or_default()
}

/// The remedy for a special database value that the column's type cannot hold.
fn remedy_for(column: &Field, value: &[u8]) -> Option<&'static str> {
    use TypeKind::{BigInt, Date, Decimal, Int, SmallInt, Timestamp, TimestampLtz, TinyInt};

    let value = String::from_utf8_lossy(value);
    let value = value.trim_matches('"');
    match column.data_type.kind {
        Date | Timestamp(_) | TimestampLtz(_) if value.contains("-00") => {
            Some("; set zeroDateTimeBehavior=CONVERT_TO_NULL in the URL to read it as NULL")
        }
        TinyInt | SmallInt | Int | BigInt | Decimal { .. }
            if matches!(value, "NaN" | "Infinity" | "-Infinity") =>
        {
            Some("; declare the column as DOUBLE to read it")
        }
        _ => None,
    }
}

/// Removes the parts of a URL that may contain a password.
fn redact_url(url: &str) -> String {
    let url = url.split_once('?').map_or(url, |(url, _)| url);
    match url.split_once("//").zip(url.rsplit_once('@')) {
        Some(((before, _), (_, after))) => format!("{before}//{after}"),
        None => url.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decoding_error_advice_depends_on_the_values_and_types_of_the_first_row() {
        let kinds = [TypeKind::Varchar(20), TypeKind::Double, TypeKind::Date, TypeKind::BigInt];
        let columns = kinds.map(|kind| Field::new("c", kind.into()));
        let advice_for = |rows: &str| decoding_advice(rows.as_bytes(), &columns);

        assert!(advice_for("\"a,\"\"\nb\",1,0000-00-00,1\n").contains("zeroDateTimeBehavior"));
        assert!(advice_for("a,1,2026-01-01,\"NaN\"\n").contains("DOUBLE"));
        assert_eq!(advice_for("0000-00-00,NaN,2026-01-01,x\na,1,0000-00-00,NaN\n"), "");
    }

    #[test]
    fn passwords_are_redacted_from_urls() {
        assert_eq!(redact_url("jdbc:postgresql://al:secret@h:1/db?password=x"), "jdbc:postgresql://h:1/db");
        assert_eq!(redact_url("jdbc:postgresql://h/db"), "jdbc:postgresql://h/db");
    }
}
