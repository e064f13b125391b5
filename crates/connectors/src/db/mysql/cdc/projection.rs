//! Selects the columns to read from a table with a given layout, and converts their text values to Arrow
//! columns.

use std::collections::BTreeSet;

use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::codec::shorten;
use streamkeeper_types::schema::Field;
use streamkeeper_types::text::number::{parse_f64, write_f64};
use streamkeeper_types::zone::Zone;

use super::labels::UNKNOWN_LABEL_REMEDY;
use super::layout::Kind;
use super::progress::{KeyColumn, Name, SnapshotProgress, Table, quoted};
use super::statements::Catalog;
use crate::db::cdc::ChangeBatchBuilder;
use crate::db::mysql::values::{Charset, ValueReader};
use crate::db::values::Row;

/// A source column that the job reads.
pub(super) struct ProjectedColumn {
    name: String,
    /// The column's position in the table. `None` if the column is added later; until then it reads as NULL.
    pub(super) at: Option<usize>,
    pub(super) reader: ValueReader,
}

pub(super) struct TableProjection {
    pub(super) name: Name,
    /// The projected columns, followed by the declared key, and then by the key that orders the snapshot.
    pub(super) source_columns: Vec<ProjectedColumn>,
    /// The index in `source_columns` at which the declared key starts.
    pub(super) key_start: usize,
    /// The index in `source_columns` at which the snapshot's order key starts.
    pub(super) order_key_start: usize,
    pub(super) order: Vec<KeyColumn>,
    /// If there are any, a query returns only the rows that meet one of these SQL conditions.
    pub(super) conditions: Vec<String>,
}

impl TableProjection {
    /// Resolves the projected `fields` and the declared `key` against the table's layout.
    ///
    /// # Errors
    /// When the table lacks a column, or has one that cannot be read.
    pub(super) fn new(
        table: &Table,
        fields: &[Field],
        key: &[String],
        awaited_columns: &BTreeSet<(Name, String)>,
        zone: Zone,
        catalog: &mut dyn Catalog,
    ) -> OperatorResult<Self> {
        let order =
            if let SnapshotProgress::UpTo { key, .. } = &table.read { key.clone() } else { Vec::new() };

        let source = |name: &String| ProjectedColumn::new(table, name, awaited_columns, zone, catalog);
        let names =
            fields.iter().map(|field| &field.name).chain(key).chain(order.iter().map(|column| &column.name));
        let source_columns = names.map(source).collect::<OperatorResult<_>>()?;

        let key_start = fields.len();
        let order_key_start = fields.len() + key.len();
        Ok(Self {
            name: table.name.clone(),
            source_columns,
            key_start,
            order_key_start,
            order,
            conditions: Vec::new(),
        })
    }

    /// Converts a row and appends it to `builder`. `time` is in milliseconds since the epoch.
    pub(super) fn emit(
        &self,
        row: Row<'_>,
        kind: i8,
        time: i64,
        builder: &mut ChangeBatchBuilder,
        scratch: &mut Vec<u8>,
    ) -> OperatorResult<()> {
        let rules = builder.projection.rules;
        for (at, (source, text)) in
            self.source_columns[..self.key_start].iter().zip(row.values(0)).enumerate()
        {
            let (column, field) = builder.column(at);
            let Some(text) = text else {
                column.push_null();
                continue;
            };
            match source.reader.push(column, field, text, rules, scratch) {
                None if source.reader.has_unknown_label(text) => {
                    builder.reject_value(at, text, UNKNOWN_LABEL_REMEDY)
                }
                fit => builder.check_value(at, text, fit),
            }
        }
        builder.name_bad_row(|| format!("table {}{}", self.name, self.describe_key(row)));
        builder.end_row(kind, time, (&self.name.database, &self.name.table));
        Ok(())
    }

    /// Describes a row by its key, for an error message.
    fn describe_key(&self, row: Row<'_>) -> String {
        let key =
            self.source_columns[self.key_start..self.order_key_start].iter().zip(row.values(self.key_start));
        let key: Vec<String> = key
            .map(|(source, text)| format!("{} = {}", source.name, shorten(text.unwrap_or(b"NULL"))))
            .collect();
        if key.is_empty() { String::new() } else { format!(", row with {}", key.join(", ")) }
    }

    /// For each source column, the index of an earlier one that is the same. A query selects only the first, although
    /// a key column is listed up to three times.
    pub(super) fn find_repetitions(&self) -> Vec<Option<usize>> {
        let columns = &self.source_columns;
        let earlier = |index: usize| columns[..index].iter().position(|other| other.at == columns[index].at);
        (0..columns.len()).map(earlier).collect()
    }

    /// The query for all rows, in any order.
    pub(super) fn table_query(&self) -> String {
        let distinct =
            self.source_columns.iter().zip(self.find_repetitions()).filter(|(_, earlier)| earlier.is_none());
        let selected: Vec<String> = distinct.map(|(column, _)| column.select_sql()).collect();
        let selected = if selected.is_empty() { "1".to_owned() } else { selected.join(", ") };
        format!("SELECT {selected} FROM {}", self.name.quoted())
    }

    /// The query for the rows whose key is greater than `after`, in key order. An empty key is no bound.
    pub(super) fn range_query(&self, after: &[Vec<u8>]) -> String {
        debug_assert!(!self.order.is_empty());
        let names: Vec<String> = self.order.iter().map(|column| quoted(&column.name)).collect();

        // Compare the key column by column, because a row comparison would not use the index.
        let columns = names.iter().zip(self.key_literals(after.iter().map(Vec::as_slice))).rev();
        let bound = columns.fold(None, |rest, (name, value)| {
            Some(match rest {
                None => format!("{name} > {value}"),
                Some(rest) => format!("({name} > {value} OR {name} = {value} AND {rest})"),
            })
        });
        let filter =
            if self.conditions.is_empty() { "TRUE".to_owned() } else { self.conditions.join(" OR ") };
        format!(
            "{} WHERE {} AND ({filter}) ORDER BY {}",
            self.table_query(),
            bound.as_deref().unwrap_or("TRUE"),
            names.join(", ")
        )
    }

    /// The SQL condition that one column of the snapshot's key has this value.
    pub(super) fn key_equals(&self, part: usize, text: &[u8]) -> String {
        let KeyColumn { name, collation } = &self.order[part];
        let value = self.source_columns[self.order_key_start + part].literal(text, collation.as_deref());
        format!("{} = {value}", quoted(name))
    }

    /// A row's values of the key that orders the snapshot.
    pub(super) fn order_key_values<'a>(&self, row: Row<'a>) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        row.values(self.order_key_start).map(Option::unwrap_or_default)
    }

    /// Formats key values as SQL literals that compare in the same way as the columns.
    pub(super) fn key_literals<'a>(&self, key: impl Iterator<Item = &'a [u8]>) -> Vec<String> {
        let columns = self.source_columns[self.order_key_start..].iter().zip(&self.order);
        columns
            .zip(key)
            .map(|((source, column), text)| source.literal(text, column.collation.as_deref()))
            .collect()
    }
}

impl ProjectedColumn {
    /// Resolves the column `name` against the table's layout.
    fn new(
        table: &Table,
        name: &str,
        awaited_columns: &BTreeSet<(Name, String)>,
        zone: Zone,
        catalog: &mut dyn Catalog,
    ) -> OperatorResult<Self> {
        let zero_dates = catalog.zero_dates();
        let reader = |kind, charset| ValueReader { kind, charset, zone, zero_dates };
        let Some(at) = table.layout.find(name) else {
            if awaited_columns.contains(&(table.name.clone(), name.to_lowercase())) {
                return Ok(Self {
                    name: name.to_owned(),
                    at: None,
                    reader: reader(Kind::Bytes, Charset::Utf8),
                });
            }
            let available: Vec<String> =
                table.layout.columns.iter().map(|column| quoted(&column.name)).collect();
            let table = &table.name;
            let available = available.join(", ");
            return Err(OperatorError::fatal(format!(
                "table {table} has no column `{name}`; its columns are {available}"
            )));
        };

        let kind = table.layout.columns[at].kind.clone();
        let charset = match &kind {
            Kind::Text(charset) => {
                catalog.charset(charset)?.ok_or_else(|| format!("the character set {charset}"))
            }
            Kind::Other(type_name) => Err(format!("the type {type_name}")),
            _ => Ok(Charset::Utf8),
        };
        let charset = charset.map_err(|what| {
            OperatorError::fatal(format!(
                "column `{name}` of table {} has {what}, which cannot be read",
                table.name
            ))
        })?;
        Ok(Self { name: name.to_owned(), at: Some(at), reader: reader(kind, charset) })
    }

    fn select_sql(&self) -> String {
        match &self.reader.kind {
            _ if self.at.is_none() => "NULL".to_owned(),
            // `append` removes the padding of ZEROFILL, which spares the server an expression.
            Kind::Unsigned | Kind::Decimal => quoted(&self.name),
            kind => kind.select_sql(quoted(&self.name)),
        }
    }

    /// Appends a value from a query, normalized to the text that the binlog decoder produces.
    pub(super) fn append(&self, mut text: &[u8], out: &mut Vec<u8>) {
        if matches!(self.reader.kind, Kind::Unsigned | Kind::Decimal) {
            while let [b'0', b'0'..=b'9', ..] = text {
                text = &text[1..];
            }
        }
        let float = if self.reader.kind == Kind::Float { parse_f64(text) } else { None };
        match float {
            Some(number) => write_f64(number, out),
            None => out.extend_from_slice(text),
        }
    }

    fn literal(&self, text: &[u8], collation: Option<&str>) -> String {
        let hex = || hex::encode(text);
        // Keep only the characters of numbers, temporal values and addresses, so that no escaping is needed.
        let is_plain = |byte: &&u8| byte.is_ascii_hexdigit() || b" +-.:".contains(byte);
        let plain: String = text.iter().filter(is_plain).map(|byte| char::from(*byte)).collect();
        match (&self.reader.kind, collation) {
            (Kind::Text(charset), Some(collation)) => {
                format!("_{charset} x'{}' COLLATE {}", hex(), quoted(collation))
            }
            (Kind::Text(_) | Kind::Bytes | Kind::Json | Kind::Geometry | Kind::Other(_), _) => {
                format!("_binary x'{}'", hex())
            }
            (Kind::Date | Kind::DateTime | Kind::Timestamp, _) => format!("'{plain}'"),
            (Kind::Time, _) => format!("CAST('{plain}' AS TIME(6))"),
            (Kind::Uuid, _) => format!("CAST('{plain}' AS UUID)"),
            (Kind::Inet4, _) => format!("CAST('{plain}' AS INET4)"),
            (Kind::Inet6, _) => format!("CAST('{plain}' AS INET6)"),
            _ => plain,
        }
    }
}
