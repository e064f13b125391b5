//! A database table: its connection settings, and the queries that read its rows.

use std::cell::Cell;
use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_connector_api::table::TableDescriptor;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_formats::codec::shorten;
use streamkeeper_formats::infinity::InfinityMode;
use streamkeeper_formats::options::Options;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::{Field, TypeKind};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::decoder::{RowDecoder, SelectedColumn, select_list, to_csv};
use super::dialect::{Dialect, Session};
use super::mysql::MySql;
use super::postgres::Postgres;
use super::stored::StoredTable;
use crate::column_types::is_supported;
use crate::db::DatabaseError;
use crate::db::mysql::client as mysql;
use crate::db::mysql::values::zone;
use crate::db::postgres::client as postgres;
use crate::db::values::{ReadRules, Row};

pub(super) const REPLICA_MODE: &str = "sink.replica-mode";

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
    /// Whether rows are written as a replica writes them.
    pub(super) is_replica: bool,
    /// The SQL table's name, for messages.
    sql_name: String,
    rules: ReadRules,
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

/// Sums the hashes of the rows that a scan has read, so that a restored scan can verify the rows that it skips.
pub(super) struct RowChecksum {
    sum: Cell<u64>,
    /// The number of leading rows that remain to be skipped.
    unskipped_count: Cell<u64>,
    /// The sum of all skipped rows.
    expected: u64,
}

impl RowChecksum {
    /// Continues after rows with this `sum`. The query returns `repeated_count` of them again: all or none.
    pub(super) fn resume(sum: u64, repeated_count: u64) -> Self {
        let start = if repeated_count == 0 { sum } else { 0 };
        Self { sum: Cell::new(start), unskipped_count: Cell::new(repeated_count), expected: sum }
    }

    pub(super) fn sum(&self) -> u64 {
        self.sum.get()
    }

    /// Whether the query has not returned the rows that the scan had read.
    pub(super) fn has_mismatch(&self) -> bool {
        self.unskipped_count.get() > 0
    }

    fn add(&self, row: Row<'_>) {
        let hash = row.values(0).fold(0_u64, |seed, value| match value {
            Some(text) => xxh3_64_with_seed(text, seed),
            None => xxh3_64_with_seed(&[], !seed),
        });
        self.sum.set(self.sum().wrapping_add(hash));
    }

    /// Skips a row that was read before. Returns false if the skipped rows differ from those.
    fn skip(&self, row: Row<'_>) -> bool {
        self.add(row);
        let remaining = self.unskipped_count.get() - 1;
        let may_match = remaining > 0 || self.sum() == self.expected;
        if may_match {
            self.unskipped_count.set(remaining);
        }
        may_match
    }
}

impl JdbcTable {
    pub(super) fn from_options(
        table: &TableDescriptor,
        options: &Options<'_>,
    ) -> Result<Self, ConnectorError> {
        let url = options.required("url")?;
        let user = options.get("username");
        let password = options.get("password").map(str::to_owned);
        let rules = ReadRules::from_options(table, options)?;
        let is_replica = options.bool(REPLICA_MODE, false)?;

        let mysql_url = url.strip_prefix("jdbc:mysql:").or_else(|| url.strip_prefix("jdbc:mariadb:"));
        let parsed = match mysql_url {
            Some(rest) => mysql::Address::of_url(rest).map(|mut address| {
                user.into_iter().for_each(|user| user.clone_into(&mut address.user));
                address.password = password.or(address.password);
                if is_replica {
                    // The URL's own variables come later, and win.
                    address.settings.insert(0, mysql::REPLICA_SETTINGS.to_owned());
                }
                let zone = if rules.is_legacy() {
                    None
                } else {
                    zone::take_from_url(rest, &mut address, table.time_zone)
                };
                let ignored = std::mem::take(&mut address.ignored);
                (Arc::new(MySql::new(address, zone, &table.columns, rules)) as Arc<dyn Dialect>, ignored)
            }),
            None => postgres::Address::of_url(url).map(|mut address| {
                user.into_iter().for_each(|user| user.clone_into(&mut address.user));
                address.password = password.or(address.password);
                let ignored = std::mem::take(&mut address.ignored);
                (Arc::new(Postgres::new(address, rules, is_replica)) as _, ignored)
            }),
        };
        let (dialect, ignored) =
            parsed.map_err(|expected| options.invalid("url", &redact_url(url), &expected))?;

        for parameter in ignored {
            options
                .warn(WarningKind::NoEffect, format_args!("the URL parameter '{parameter}' has no effect"));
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
            format!("{:?}", (url, user, options.get("password"), is_replica, dialect.session_variables()));
        Ok(Self {
            dialect,
            connection_settings,
            redacted_url: redact_url(url),
            table: name,
            is_replica,
            sql_name: table.name.clone(),
            rules,
        })
    }

    /// Whether a date or timestamp that is not NULL in the database can be read as NULL.
    pub(super) fn reads_invalid_times_as_null(&self) -> bool {
        self.rules.infinity == InfinityMode::Null || self.dialect.reads_zero_dates_as_null()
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

    /// Queries the table's real columns.
    pub(super) fn describe(&self, session: &mut dyn Session) -> OperatorResult<StoredTable> {
        self.dialect
            .describe(session, &self.table)
            .map_err(|e| self.operation_error("cannot read its columns", e))
    }

    /// Like [`Self::describe`], and checks that the columns can store the types of `written`, and keep the
    /// values of `key` distinct.
    pub(super) fn describe_target(
        &self,
        session: &mut dyn Session,
        written: &[Field],
        key: &[Field],
    ) -> OperatorResult<StoredTable> {
        let mut stored = self.describe(session)?;
        self.check_zones(&stored, written)?;

        let mismatch =
            |message: String| self.operation_error("cannot write", DatabaseError::settings(message));
        if !self.rules.is_legacy() {
            stored.check_types(written).map_err(mismatch)?;
        }
        stored.declare_key(key).map_err(mismatch)?;
        Ok(stored)
    }

    /// Rejects a column whose conversion needs the rules of a time zone that the server does not name.
    pub(super) fn check_zones(&self, stored: &StoredTable, fields: &[Field]) -> OperatorResult<()> {
        for field in fields {
            let Some(column) = stored.column(&field.name) else { continue };
            let kind = crate::db::mysql::values::Kind::of_column_type(&column.data_type);
            stored.times.require_rules(&stored.name, field, &kind).map_err(OperatorError::fatal)?;
        }
        Ok(())
    }

    pub(super) fn select(&self, stored: &StoredTable, fields: &[Field]) -> Vec<SelectedColumn> {
        fields.iter().map(|field| self.dialect.select(stored, field)).collect()
    }

    /// A decoder of the leading `columns` of a query.
    pub(super) fn decoder(&self, columns: Vec<SelectedColumn>) -> RowDecoder {
        RowDecoder::new(&self.sql_name, columns, self.rules)
    }

    /// Passes the rows of a `table` with the same columns to `consume`, until that returns false. A malformed row is an error.
    pub(super) fn read_all(
        &self,
        session: &mut dyn Session,
        table: &str,
        fields: &[Field],
        consume: &mut dyn FnMut(RecordBatch) -> bool,
    ) -> OperatorResult<()> {
        let columns = self.select(&self.describe(session)?, fields);
        let query = format!("SELECT {} FROM {table}", select_list(&columns));
        self.scan(session, &query, &mut self.decoder(columns), &mut |scanned| match scanned {
            Scanned::Rows(batch) => Ok(consume(batch)),
            Scanned::Malformed(row) => Err(row.error),
        })
    }

    /// Runs a query, and passes its batches and its malformed rows to `consume` in order, until that returns
    /// false.
    pub(super) fn scan(
        &self,
        session: &mut dyn Session,
        query: &str,
        decoder: &mut RowDecoder,
        consume: &mut dyn FnMut(Scanned) -> OperatorResult<bool>,
    ) -> OperatorResult<()> {
        self.scan_with_checksum(session, query, decoder, None, consume)
    }

    /// Like [`Self::scan`]. At each call of `consume`, the checksum covers exactly the rows passed so far.
    pub(super) fn scan_with_checksum(
        &self,
        session: &mut dyn Session,
        query: &str,
        decoder: &mut RowDecoder,
        checksum: Option<&RowChecksum>,
        consume: &mut dyn FnMut(Scanned) -> OperatorResult<bool>,
    ) -> OperatorResult<()> {
        let mut decode = |row: Row<'_>| -> OperatorResult<bool> {
            if let Some(checksum) = checksum.filter(|checksum| checksum.unskipped_count.get() > 0) {
                return Ok(checksum.skip(row));
            }

            let add_to_checksum = || checksum.into_iter().for_each(|checksum| checksum.add(row));
            let pushed = decoder.push(row).inspect(|()| add_to_checksum());
            if (pushed.is_err() || decoder.is_full())
                && let Some(batch) = decoder.finish()?
                && !consume(Scanned::Rows(batch))?
            {
                return Ok(false);
            }
            match pushed {
                Ok(()) => Ok(true),
                Err(reason) => {
                    add_to_checksum();
                    consume(Scanned::Malformed(self.malformed_row(row, &reason)))
                }
            }
        };

        let mut should_continue = Ok(true);
        let read = session.select(query, &mut |row| {
            should_continue = decode(row);
            matches!(should_continue, Ok(true))
        });
        read.map_err(|e| self.operation_error("cannot read", e))?;

        if should_continue? && let Some(batch) = decoder.finish()? {
            consume(Scanned::Rows(batch))?;
        }
        Ok(())
    }

    fn malformed_row(&self, row: Row<'_>, reason: &str) -> MalformedRow {
        let text = to_csv(row);
        let message =
            format!("{}, table {}: {reason}; the row is {}", self.redacted_url, self.table, shorten(&text));
        MalformedRow { text, error: OperatorError::fatal(message) }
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
    fn passwords_are_redacted_from_urls() {
        assert_eq!(redact_url("jdbc:postgresql://al:secret@h:1/db?password=x"), "jdbc:postgresql://h:1/db");
        assert_eq!(redact_url("jdbc:postgresql://h/db"), "jdbc:postgresql://h/db");
    }
}
