//! Selects the columns to read from a table with a given layout, and converts their text values to Arrow
//! columns.

use std::collections::BTreeSet;

use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::codec::shorten;
use streamkeeper_formats::column::Column;
use streamkeeper_types::schema::Field;
use streamkeeper_types::text::number::{parse_f64, write_f64};
use streamkeeper_types::text::time::{self, TimestampFormat};
use streamkeeper_types::zone::Zone;

use super::charset::Charset;
use super::geometry;
use super::layout::Kind;
use super::progress::{KeyColumn, Name, SnapshotProgress, Table, quoted};
use super::statements::Catalog;
use super::text_rows::Row;
use crate::db::cdc::ChangeBatchBuilder;

/// A source column that the job reads.
pub(super) struct ProjectedColumn {
    name: String,
    /// The column's position in the table. `None` if the column is added later; until then it reads as NULL.
    pub(super) at: Option<usize>,
    pub(super) kind: Kind,
    charset: Charset,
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
    zone: Zone,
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

        let source = |name: &String| ProjectedColumn::new(table, name, awaited_columns, catalog);
        let names =
            fields.iter().map(|field| &field.name).chain(key).chain(order.iter().map(|column| &column.name));
        let source_columns = names.map(source).collect::<OperatorResult<_>>()?;

        let key_start = fields.len();
        let order_key_start = fields.len() + key.len();
        Ok(Self { name: table.name.clone(), source_columns, key_start, order_key_start, order, zone })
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
        for (at, (source, text)) in
            self.source_columns[..self.key_start].iter().zip(row.values(0)).enumerate()
        {
            let (column, field) = builder.column(at);
            let Some(text) = text else {
                column.push_null();
                continue;
            };
            if source.push(text, column, field.data_type.nullable, self.zone, scratch).is_none() {
                builder.reject_value(at, text);
                builder.name_bad_row(|| format!("table {}{}", self.name, self.describe_key(row)));
            }
        }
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

    /// The query for the rows whose key is greater than `after` and at most `end`, in key order. An empty key
    /// is no bound.
    pub(super) fn range_query(
        &self,
        columns: &[ProjectedColumn],
        after: &[Vec<u8>],
        end: &[Vec<u8>],
    ) -> String {
        let selected: Vec<String> = columns.iter().map(ProjectedColumn::select_sql).collect();
        let selected = if selected.is_empty() { "1".to_owned() } else { selected.join(", ") };
        let query = format!("SELECT {selected} FROM {}", self.name.quoted());
        if self.order.is_empty() {
            return query;
        }

        let names: Vec<String> = self.order.iter().map(|column| quoted(&column.name)).collect();
        // Compare the key column by column, because a row comparison would not use the index.
        let compare = |key: &[Vec<u8>], operator: &str, last_operator: &str| {
            let columns = names.iter().zip(self.key_literals(key.iter().map(Vec::as_slice))).rev();
            let condition = columns.fold(None, |rest, (name, value)| {
                Some(match rest {
                    None => format!("{name} {last_operator} {value}"),
                    Some(rest) => format!("({name} {operator} {value} OR {name} = {value} AND {rest})"),
                })
            });
            condition.unwrap_or_else(|| "TRUE".to_owned())
        };
        format!(
            "{query} WHERE {} AND {} ORDER BY {}",
            compare(after, ">", ">"),
            compare(end, "<", "<="),
            names.join(", ")
        )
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
        catalog: &mut dyn Catalog,
    ) -> OperatorResult<Self> {
        let Some(at) = table.layout.find(name) else {
            if awaited_columns.contains(&(table.name.clone(), name.to_lowercase())) {
                return Ok(Self {
                    name: name.to_owned(),
                    at: None,
                    kind: Kind::Bytes,
                    charset: Charset::Utf8,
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
        Ok(Self { name: name.to_owned(), at: Some(at), kind, charset })
    }

    fn select_sql(&self) -> String {
        if self.at.is_none() {
            return "NULL".to_owned();
        }
        let name = quoted(&self.name);
        match self.kind {
            // The server prints a FLOAT with only six digits, so convert it to DOUBLE.
            Kind::Float => format!("{name} + 0e0"),
            Kind::Enum(_) | Kind::Set(_) | Kind::Bits(_) | Kind::Year => format!("CAST({name} AS UNSIGNED)"),
            // Adding 0 removes the padding of ZEROFILL.
            Kind::Unsigned | Kind::Decimal => format!("{name} + 0"),
            _ => name,
        }
    }

    /// Appends a value from a query, normalized to the text that the binlog decoder produces.
    pub(super) fn append(&self, text: &[u8], out: &mut Vec<u8>) {
        let float = if self.kind == Kind::Float { parse_f64(text) } else { None };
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
        match (&self.kind, collation) {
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

    /// Appends a non-NULL value. Returns `None` if it cannot be converted to the column's type.
    fn push(
        &self,
        text: &[u8],
        into: &mut Column,
        is_nullable: bool,
        zone: Zone,
        scratch: &mut Vec<u8>,
    ) -> Option<()> {
        scratch.clear();
        let text = match (&self.kind, &mut *into) {
            (Kind::Date | Kind::DateTime | Kind::Timestamp, Column::Date(_) | Column::Timestamp { .. }) => {
                return self.push_datetime(text, into, is_nullable, zone);
            }
            (Kind::Timestamp, Column::Text(_)) if !is_zero_date(text) => {
                let (days, nanos) = parse_datetime(text)?;
                let micros = time::to_epoch(days, nanos, 1_000_000)?;
                let local_micros = micros + zone.offset_ms(micros.div_euclid(1000)) * 1000;
                time::write_timestamp(local_micros, 1_000_000, TimestampFormat::Sql, false, scratch);
                &scratch[..]
            }
            (Kind::Bits(bits), Column::Binary(_)) => {
                scratch
                    .extend(parse_text::<u64>(text)?.to_le_bytes().into_iter().take(bits.div_ceil(8).into()));
                &scratch[..]
            }
            // The server stores an invalid ENUM value as index 0, which reads as the empty string.
            (Kind::Enum(labels), _) => match parse_text::<usize>(text)?.checked_sub(1) {
                Some(at) => labels.get(at)?.as_bytes(),
                None => b"",
            },
            (Kind::Set(labels), Column::List { item, .. }) => {
                let Column::Text(items) = &mut **item else { return None };
                labels_in_set(labels, parse_text(text)?).for_each(|label| items.push(label));
                into.close_row();
                return Some(());
            }
            (Kind::Set(labels), _) => {
                for (at, label) in labels_in_set(labels, parse_text(text)?).enumerate() {
                    scratch.extend((at > 0).then_some(b','));
                    scratch.extend_from_slice(label);
                }
                &scratch[..]
            }
            (Kind::Geometry, Column::Text(_)) => {
                geometry::write(text, scratch)?;
                &scratch[..]
            }
            (_, Column::Binary(_)) => text,
            _ => self.charset.decode(text, scratch),
        };
        match into {
            Column::Text(column) => std::str::from_utf8(text).ok().map(|_| column.push(text)),
            Column::Binary(column) => {
                column.push(text);
                Some(())
            }
            Column::Boolean(column) => parse_f64(text).map(|number| column.values.push(number != 0.0)),
            Column::Date(_) | Column::Time(_) | Column::Timestamp { .. } => {
                into.push_time(text, TimestampFormat::Sql).then_some(())
            }
            _ => into.push_number(text).then_some(()),
        }
    }

    fn push_datetime(&self, text: &[u8], into: &mut Column, is_nullable: bool, zone: Zone) -> Option<()> {
        if is_zero_date(text) && is_nullable {
            into.push_null();
            return Some(());
        }

        let wants_instant = matches!(into, Column::Timestamp { zoned: true, .. });
        let mut seconds = 0;
        let mut nanos = 0;
        if !is_zero_date(text) {
            let (days, nanos_of_day) = parse_datetime(text)?;
            (seconds, nanos) = (days * 86_400 + nanos_of_day / 1_000_000_000, nanos_of_day % 1_000_000_000);
            seconds += match (self.kind == Kind::Timestamp, wants_instant) {
                (true, false) => zone.offset_ms(seconds * 1000) / 1000,
                (false, true) => zone.first_instant(seconds * 1000) / 1000 - seconds,
                _ => 0,
            };
        }

        let days = seconds.div_euclid(86_400);
        let nanos = seconds.rem_euclid(86_400) * 1_000_000_000 + nanos;
        match into {
            Column::Date(column) => column.values.push(days as i32),
            Column::Timestamp { values, per_second, .. } => {
                values.values.push(time::to_epoch(days, nanos, *per_second)?)
            }
            _ => return None,
        }
        Some(())
    }
}

fn parse_text<T: std::str::FromStr>(text: &[u8]) -> Option<T> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

fn labels_in_set(labels: &[String], bits: u64) -> impl Iterator<Item = &[u8]> {
    labels.iter().zip(0..64).filter(move |(_, at)| bits >> at & 1 == 1).map(|(label, _)| label.as_bytes())
}

/// Parses a date or timestamp into epoch days and nanoseconds of the day.
fn parse_datetime(text: &[u8]) -> Option<(i64, i64)> {
    time::parse_date(text)
        .map(|days| (days, 0))
        .or_else(|| time::parse_timestamp(text, TimestampFormat::Sql, false))
}

/// Whether the date has a zero month or day, which only MySQL allows.
fn is_zero_date(date: &[u8]) -> bool {
    [5..7, 8..10].into_iter().any(|part| date.get(part) == Some(b"00"))
}
