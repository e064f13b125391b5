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

/// A column that is read.
pub(super) struct ProjectedColumn {
    name: String,
    /// Its position in the table; `None` if it is added later, and reads as NULL.
    pub(super) at: Option<usize>,
    pub(super) kind: Kind,
    charset: Charset,
}

pub(super) struct TableProjection {
    pub(super) name: Name,
    /// Those that are wanted, then those of the declared key, then those of the key in whose order the table is being read.
    pub(super) sources: Vec<ProjectedColumn>,
    pub(super) keys_from: usize,
    pub(super) order_from: usize,
    order: Vec<KeyColumn>,
    zone: Zone,
}

impl TableProjection {
    /// # Errors
    /// When the table lacks a column, or has one that cannot be read.
    pub(super) fn new(
        table: &Table,
        wanted: &[Field],
        key: &[String],
        awaited_columns: &BTreeSet<(Name, String)>,
        zone: Zone,
        catalog: &mut dyn Catalog,
    ) -> OperatorResult<Self> {
        let order =
            if let SnapshotProgress::UpTo { key, .. } = &table.read { key.clone() } else { Vec::new() };
        let source = |name: &String| {
            let Some(at) = table.layout.find(name) else {
                if awaited_columns.contains(&(table.name.clone(), name.to_lowercase())) {
                    return Ok(ProjectedColumn {
                        name: name.clone(),
                        at: None,
                        kind: Kind::Bytes,
                        charset: Charset::Utf8,
                    });
                }
                let there: Vec<String> =
                    table.layout.columns.iter().map(|column| quoted(&column.name)).collect();
                let (table, there) = (&table.name, there.join(", "));
                return Err(OperatorError::fatal(format!(
                    "table {table} has no column `{name}`; its columns are {there}"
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
            Ok(ProjectedColumn { name: name.clone(), at: Some(at), kind, charset })
        };
        let names =
            wanted.iter().map(|field| &field.name).chain(key).chain(order.iter().map(|column| &column.name));
        let sources = names.map(source).collect::<OperatorResult<_>>()?;
        let (keys_from, order_from) = (wanted.len(), wanted.len() + key.len());
        Ok(Self { name: table.name.clone(), sources, keys_from, order_from, order, zone })
    }

    /// Appends a row. `time` is in milliseconds since the epoch.
    pub(super) fn tell(
        &self,
        row: Row<'_>,
        kind: i8,
        time: i64,
        to: &mut ChangeBatchBuilder,
        room: &mut Vec<u8>,
    ) -> OperatorResult<()> {
        for (at, (source, text)) in self.sources[..self.keys_from].iter().zip(row.values(0)).enumerate() {
            let (column, field) = to.column(at);
            let Some(text) = text else {
                column.push_null();
                continue;
            };
            if source.push(text, column, field.data_type.nullable, self.zone, room).is_none() {
                return Err(OperatorError::fatal(format!(
                    "table {}{}: column `{}` of type {}: cannot convert the value {}",
                    self.name,
                    self.which(row),
                    field.name,
                    field.data_type,
                    shorten(text)
                )));
            }
        }
        to.end(kind, time, (&self.name.database, &self.name.table));
        Ok(())
    }

    /// Which row it is, for a message.
    fn which(&self, row: Row<'_>) -> String {
        let key = self.sources[self.keys_from..self.order_from].iter().zip(row.values(self.keys_from));
        let key: Vec<String> = key
            .map(|(source, text)| format!("{} = {}", source.name, shorten(text.unwrap_or(b"NULL"))))
            .collect();
        if key.is_empty() { String::new() } else { format!(", row with {}", key.join(", ")) }
    }

    /// A query of at most `limit` rows behind the one with the key `last`, in the key's order. Of a table without a key it gives all.
    pub(super) fn query(&self, last: &[Vec<u8>], limit: usize) -> String {
        let selected: Vec<String> = self.sources.iter().map(ProjectedColumn::selected).collect();
        let selected = if selected.is_empty() { "1".to_owned() } else { selected.join(", ") };
        let query = format!("SELECT {selected} FROM {}", self.name.quoted());
        if self.order.is_empty() {
            return query;
        }
        let names: Vec<String> = self.order.iter().map(|column| quoted(&column.name)).collect();
        // Written as a comparison of rows it would not use the index.
        let columns = names.iter().zip(self.literals(last.iter().map(Vec::as_slice))).rev();
        let behind = columns.fold(None, |rest, (name, value)| {
            Some(match rest {
                None => format!("{name} > {value}"),
                Some(rest) => format!("({name} > {value} OR {name} = {value} AND {rest})"),
            })
        });
        let condition = behind.map(|behind| format!(" WHERE {behind}")).unwrap_or_default();
        format!("{query}{condition} ORDER BY {} LIMIT {limit}", names.join(", "))
    }

    /// The values of the key in whose order the table is read.
    pub(super) fn key_of<'a>(&self, row: Row<'a>) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        row.values(self.order_from).map(Option::unwrap_or_default)
    }

    /// These as constants, which the server compares as it does the columns.
    pub(super) fn literals<'a>(&self, key: impl Iterator<Item = &'a [u8]>) -> Vec<String> {
        let columns = self.sources[self.order_from..].iter().zip(&self.order);
        columns
            .zip(key)
            .map(|((source, column), text)| source.literal(text, column.collation.as_deref()))
            .collect()
    }
}

impl ProjectedColumn {
    fn selected(&self) -> String {
        if self.at.is_none() {
            return "NULL".to_owned();
        }
        let name = quoted(&self.name);
        match self.kind {
            // Of a FLOAT there would be six digits.
            Kind::Float => format!("{name} + 0e0"),
            Kind::Enum(_) | Kind::Set(_) | Kind::Bits(_) | Kind::Year => format!("CAST({name} AS UNSIGNED)"),
            // Without the zeros of ZEROFILL.
            Kind::Unsigned | Kind::Decimal => format!("{name} + 0"),
            _ => name,
        }
    }

    /// Appends the text of a query as the log would give it, where there are several ways to write a value.
    pub(super) fn append(&self, text: &[u8], out: &mut Vec<u8>) {
        match (self.kind == Kind::Float).then(|| parse_f64(text)).flatten() {
            Some(number) => write_f64(number, out),
            None => out.extend_from_slice(text),
        }
    }

    fn literal(&self, text: &[u8], collation: Option<&str>) -> String {
        let hex = || hex::encode(text);
        // Numbers, times and addresses have nothing else.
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

    /// Appends a value that is not NULL; `None` when the column does not hold it.
    fn push(
        &self,
        text: &[u8],
        into: &mut Column,
        is_nullable: bool,
        zone: Zone,
        room: &mut Vec<u8>,
    ) -> Option<()> {
        room.clear();
        let text = match (&self.kind, &mut *into) {
            (Kind::Date | Kind::DateTime | Kind::Timestamp, Column::Date(_) | Column::Timestamp { .. }) => {
                return self.push_moment(text, into, is_nullable, zone);
            }
            (Kind::Timestamp, Column::Text(_)) if !is_zero(text) => {
                let (days, nanos) = moment(text)?;
                let micros = time::to_epoch(days, nanos, 1_000_000)?;
                let shown = micros + zone.offset_ms(micros.div_euclid(1000)) * 1000;
                time::write_timestamp(shown, 1_000_000, TimestampFormat::Sql, false, room);
                &room[..]
            }
            (Kind::Bits(bits), Column::Binary(_)) => {
                room.extend(parsed::<u64>(text)?.to_le_bytes().into_iter().take(bits.div_ceil(8).into()));
                &room[..]
            }
            // A value that was none of the labels is stored as 0.
            (Kind::Enum(labels), _) => match parsed::<usize>(text)?.checked_sub(1) {
                Some(at) => labels.get(at)?.as_bytes(),
                None => b"",
            },
            (Kind::Set(labels), Column::List { item, .. }) => {
                let Column::Text(items) = &mut **item else { return None };
                chosen(labels, parsed(text)?).for_each(|label| items.push(label));
                into.close_row();
                return Some(());
            }
            (Kind::Set(labels), _) => {
                for (at, label) in chosen(labels, parsed(text)?).enumerate() {
                    room.extend((at > 0).then_some(b','));
                    room.extend_from_slice(label);
                }
                &room[..]
            }
            (Kind::Geometry, Column::Text(_)) => {
                geometry::write(text, room)?;
                &room[..]
            }
            (_, Column::Binary(_)) => text,
            _ => self.charset.decode(text, room),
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

    fn push_moment(&self, text: &[u8], into: &mut Column, is_nullable: bool, zone: Zone) -> Option<()> {
        if is_zero(text) && is_nullable {
            into.push_null();
            return Some(());
        }
        let wants_instant = matches!(into, Column::Timestamp { zoned: true, .. });
        let (mut seconds, mut nanos) = (0, 0);
        if !is_zero(text) {
            let (days, of_day) = moment(text)?;
            (seconds, nanos) = (days * 86_400 + of_day / 1_000_000_000, of_day % 1_000_000_000);
            seconds += match (self.kind == Kind::Timestamp, wants_instant) {
                (true, false) => zone.offset_ms(seconds * 1000) / 1000,
                (false, true) => zone.first_instant(seconds * 1000) / 1000 - seconds,
                _ => 0,
            };
        }
        let (days, nanos) = (seconds.div_euclid(86_400), seconds.rem_euclid(86_400) * 1_000_000_000 + nanos);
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

fn parsed<T: std::str::FromStr>(text: &[u8]) -> Option<T> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

fn chosen(labels: &[String], bits: u64) -> impl Iterator<Item = &[u8]> {
    labels.iter().zip(0..64).filter(move |(_, at)| bits >> at & 1 == 1).map(|(label, _)| label.as_bytes())
}

/// Days, and nanoseconds of the day.
fn moment(text: &[u8]) -> Option<(i64, i64)> {
    time::parse_date(text)
        .map(|days| (days, 0))
        .or_else(|| time::parse_timestamp(text, TimestampFormat::Sql, false))
}

/// Whether it is a date without a month or a day, which only MySQL has.
fn is_zero(date: &[u8]) -> bool {
    [5..7, 8..10].into_iter().any(|part| date.get(part) == Some(b"00"))
}
