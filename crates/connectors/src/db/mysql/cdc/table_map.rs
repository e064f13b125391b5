//! Decodes the columns of a table map event, and derives the layout of the rows that follow it.
//!
//! Depending on `binlog_row_metadata`, the event has more than the storage formats: MINIMAL adds signedness
//! and character sets, and FULL also adds names and labels. Invariant: the event's metadata takes precedence
//! over the layout that was tracked through DDL.

use streamkeeper_dataflow::OperatorResult;

use super::binlog_values::BinlogColumnType;
use super::layout::{Column, Kind, TableLayout, text_kind};
use super::statements::Catalog;
use crate::db::mysql::client::Reader;

/// The codes of column types that share their storage format with other types.
const BIT: u8 = 16;
const ENUM: u8 = 247;
const SET: u8 = 248;
const STRING: u8 = 254;
const GEOMETRY: u8 = 255;

/// The field ids of a table map event's optional metadata.
const SIGNEDNESS: u64 = 1;
const DEFAULT_CHARSET: u64 = 2;
const COLUMN_CHARSET: u64 = 3;
const COLUMN_NAME: u64 = 4;
const SET_LABELS: u64 = 5;
const ENUM_LABELS: u64 = 6;
const LABEL_DEFAULT_CHARSET: u64 = 10;
const LABEL_COLUMN_CHARSET: u64 = 11;

/// A column as a table map event describes it.
pub(super) struct LoggedColumn<'a> {
    pub(super) stored: BinlogColumnType,
    code: u8,
    bits: u8,
    name: Option<&'a [u8]>,
    is_unsigned: Option<bool>,
    /// Whether the column's signedness is uncertain, because server versions disagree on whether a YEAR
    /// column has a signedness bit.
    is_sign_ambiguous: bool,
    collation: Option<u16>,
    labels: Option<Vec<&'a [u8]>>,
}

/// Decodes the columns of a table map event. Returns `None` if they are malformed, or a type is unknown.
pub(super) fn parse_columns(mut body: Reader<'_>, is_mariadb: bool) -> Option<Vec<LoggedColumn<'_>>> {
    let codes = body.text()?;
    let mut details = Reader(body.text()?);
    let mut columns: Vec<_> =
        codes.iter().map(|code| read_column(*code, &mut details)).collect::<Option<_>>()?;

    // Skip the bitmap of nullable columns, which comes before the optional metadata.
    body.0 = body.0.get(codes.len().div_ceil(8)..).unwrap_or_default();
    while let Some(field) = body.number(1) {
        read_field(field, Reader(body.text()?), &mut columns, is_mariadb)?;
    }
    Some(columns)
}

/// Decodes the column with the type `code`, and consumes its type metadata from `details`.
fn read_column<'a>(code: u8, details: &mut Reader<'_>) -> Option<LoggedColumn<'a>> {
    let (code, bits, stored) = match (code, details.0) {
        (STRING, [real @ (ENUM | SET), ..]) => (*real, 0, STRING),
        (BIT, [bits, bytes, ..]) => (BIT, bytes.checked_mul(8)?.checked_add(*bits)?, BIT),
        (code, _) => (code, 0, code),
    };
    Some(LoggedColumn {
        stored: BinlogColumnType::parse(stored, details)?,
        code,
        bits,
        name: None,
        is_unsigned: None,
        is_sign_ambiguous: false,
        collation: None,
        labels: None,
    })
}

fn read_field<'a>(
    field: u64,
    mut value: Reader<'a>,
    columns: &mut [LoggedColumn<'a>],
    is_mariadb: bool,
) -> Option<()> {
    if field == SIGNEDNESS {
        read_signedness(value.0, columns);
        return Some(());
    }

    // Each metadata field has entries only for the columns of certain types.
    let is_listed = |column: &&mut LoggedColumn<'a>| match field {
        DEFAULT_CHARSET | COLUMN_CHARSET => column.is_string() && (is_mariadb || column.code != GEOMETRY),
        LABEL_DEFAULT_CHARSET | LABEL_COLUMN_CHARSET => matches!(column.code, ENUM | SET),
        SET_LABELS => column.code == SET,
        ENUM_LABELS => column.code == ENUM,
        _ => field == COLUMN_NAME,
    };
    let mut listed: Vec<_> = columns.iter_mut().filter(is_listed).collect();
    if matches!(field, DEFAULT_CHARSET | LABEL_DEFAULT_CHARSET) {
        let default = value.length()? as u16;
        listed.iter_mut().for_each(|column| column.collation = Some(default));
        while let Some(at) = value.length() {
            listed.get_mut(at)?.collation = Some(value.length()? as u16);
        }
        return Some(());
    }

    for column in listed {
        match field {
            COLUMN_NAME => column.name = Some(value.text()?),
            SET_LABELS | ENUM_LABELS => {
                let count = value.length()?;
                column.labels = Some((0..count).map(|_| value.text()).collect::<Option<_>>()?);
            }
            _ => column.collation = Some(value.length()? as u16),
        }
    }
    Some(())
}

fn read_signedness(bits: &[u8], columns: &mut [LoggedColumn<'_>]) {
    use BinlogColumnType::{Decimal, Double, Float, Integer, Year};
    let bit = |at: usize| bits.get(at / 8).map(|byte| byte << (at % 8) & 0x80 != 0);
    let numbers = columns
        .iter_mut()
        .filter(|column| matches!(column.stored, Integer(_) | Float | Double | Decimal(..) | Year));
    let mut years = 0;
    for (at, column) in numbers.enumerate() {
        column.is_unsigned = bit(at).or(bit(at - years));
        column.is_sign_ambiguous = bit(at) != bit(at - years);
        years += usize::from(column.stored == Year);
    }
}

impl LoggedColumn<'_> {
    fn is_string(&self) -> bool {
        use BinlogColumnType::{Bytes, Compressed, Fixed};
        matches!(self.stored, Bytes(_) | Fixed(_) | Compressed(_))
    }

    /// Whether the logged column is compatible with the tracked column type `kind`.
    fn matches_kind(&self, kind: &Kind) -> bool {
        let is_unsigned = if self.is_sign_ambiguous { None } else { self.is_unsigned };
        match kind {
            Kind::Other(_) => true,
            Kind::Signed if is_unsigned == Some(true) => false,
            Kind::Unsigned if is_unsigned == Some(false) => false,
            Kind::Enum(_) => self.code == ENUM,
            Kind::Set(_) => self.code == SET,
            Kind::Geometry => self.code == GEOMETRY,
            _ => self.stored.can_store(kind) && self.code != GEOMETRY,
        }
    }

    /// The column's logical type. Details that the event omits are taken from `tracked`.
    fn kind(&self, tracked: Option<&Kind>, catalog: &mut dyn Catalog) -> OperatorResult<Kind> {
        let tracked = tracked.filter(|kind| self.matches_kind(kind));
        let charset = self.collation.map(|id| catalog.charset_of_collation(id)).transpose()?;
        let stated = match (self.stored, tracked) {
            (BinlogColumnType::Integer(_), Some(Kind::Signed | Kind::Unsigned)) => None,
            (BinlogColumnType::Integer(_), _) => {
                self.is_unsigned.map(|is_unsigned| if is_unsigned { Kind::Unsigned } else { Kind::Signed })
            }
            (BinlogColumnType::Float | BinlogColumnType::Double, _) => Some(Kind::Float),
            (BinlogColumnType::Decimal(..), _) => Some(Kind::Decimal),
            (BinlogColumnType::Bits(_), _) => Some(Kind::Bits(self.bits)),
            (BinlogColumnType::Year, _) => Some(Kind::Year),
            (BinlogColumnType::Date, _) => Some(Kind::Date),
            (BinlogColumnType::Time(_), _) => Some(Kind::Time),
            (BinlogColumnType::DateTime(_), _) => Some(Kind::DateTime),
            (BinlogColumnType::Timestamp(_), _) => Some(Kind::Timestamp),
            (BinlogColumnType::Json(_), _) => Some(Kind::Json),
            (BinlogColumnType::EnumOrSet(_), _) => self.enum_or_set_kind(charset.as_deref(), catalog)?,
            _ if self.code == GEOMETRY => Some(Kind::Geometry),
            // MariaDB logs these types as BINARY.
            (_, Some(Kind::Uuid | Kind::Inet4 | Kind::Inet6 | Kind::Other(_))) => {
                charset.filter(|charset| charset != "binary").as_deref().map(text_kind)
            }
            _ => charset.as_deref().map(text_kind),
        };
        Ok(stated.or_else(|| tracked.cloned()).unwrap_or_else(|| Kind::Other(format!("code {}", self.code))))
    }

    /// The kind of an ENUM or SET column whose labels are logged.
    fn enum_or_set_kind(
        &self,
        charset: Option<&str>,
        catalog: &mut dyn Catalog,
    ) -> OperatorResult<Option<Kind>> {
        let (Some(labels), Some(charset)) = (&self.labels, charset) else { return Ok(None) };
        let Some(charset) = catalog.charset(charset)? else { return Ok(None) };
        let labels = labels.iter().map(|label| charset.decode_label(label));
        Ok(Some(if self.code == ENUM { Kind::Enum(labels.collect()) } else { Kind::Set(labels.collect()) }))
    }
}

/// Whether the event names its columns, so that the tracked layout does not matter.
pub(super) fn has_names(logged: &[LoggedColumn<'_>]) -> bool {
    logged.iter().all(|column| column.name.is_some())
}

/// Whether the logged columns are compatible with `layout`.
pub(super) fn fits(logged: &[LoggedColumn<'_>], layout: &TableLayout, is_mariadb: bool) -> bool {
    // MariaDB keeps the hashes of long unique keys in hidden columns at the end.
    let is_hidden = |column: &LoggedColumn<'_>| is_mariadb && column.stored == BinlogColumnType::Integer(8);
    logged.get(layout.columns.len()..).is_some_and(|surplus| surplus.iter().all(is_hidden))
        && logged.iter().zip(&layout.columns).all(|(column, tracked)| column.matches_kind(&tracked.kind))
}

/// Derives the layout of the logged rows from the table map event and the `tracked` layout. Columns [without
/// names](has_names) must be [compatible](fits) with `tracked`.
pub(super) fn layout(
    logged: &[LoggedColumn<'_>],
    tracked: &TableLayout,
    catalog: &mut dyn Catalog,
) -> OperatorResult<TableLayout> {
    let mut columns = Vec::new();
    for (at, column) in logged.iter().enumerate() {
        let (name, tracked_index) = match column.name.map(String::from_utf8_lossy) {
            Some(name) => (name.to_string(), tracked.find(&name)),
            None if at < tracked.columns.len() => (tracked.columns[at].name.clone(), Some(at)),
            None => break,
        };
        let kind = column.kind(tracked_index.map(|at| &tracked.columns[at].kind), catalog)?;
        columns.push(Column { name, kind, column_type: None, unverified_label_charset: None });
    }
    Ok(TableLayout { columns, charset: tracked.charset.clone() })
}

#[cfg(test)]
mod tests {
    use super::super::layout::tests::{describe_layout, parse_create_table};
    use super::super::statements::tests::MockCatalog;
    use super::*;

    /// An unsigned INT, a signed BIGINT and an ENUM, with the bitmap of nullable columns.
    const TYPES: &[u8] = b"\x03\x03\x08\xfe\x02\xf7\x01\x00\x01\x01\x80";

    #[test]
    fn logged_names_and_labels_override_the_tracked_layout() {
        let event = [TYPES, b"\x0a\x01\x2d\x04\x06\x01b\x01a\x01e\x06\x05\x02\x01x\x01y"].concat();
        let logged = parse_columns(Reader(&event), false).expect("a valid table map event");
        assert!(has_names(&logged));
        let layout =
            layout(&logged, &parse_create_table("(a int unsigned, e enum('old'))"), &mut MockCatalog)
                .expect("a layout");
        assert_eq!(describe_layout(&layout), "b Unsigned, a Signed, e Enum(['x', 'y'])");
    }

    #[test]
    fn tracked_layout_must_match_the_table_map_event() {
        let logged = parse_columns(Reader(TYPES), false).expect("a valid table map event");
        assert!(fits(&logged, &parse_create_table("(b int unsigned, a bigint, e enum('x'))"), false));
        assert!(!fits(&logged, &parse_create_table("(a bigint, b int unsigned, e enum('x'))"), false));
        assert!(!fits(&logged, &parse_create_table("(b int unsigned, a bigint, e set('x'))"), false));
        // MySQL's hidden BIGINT is the first column, not the last.
        let one = parse_create_table("(a int unsigned)");
        assert!(fits(&logged[..2], &one, true) && !fits(&logged[..2], &one, false));
    }
}
