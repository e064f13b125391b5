//! Converts the text of a MySQL value to a SQL type. The text is that of [`Kind::select_sql`] in UTC, which the
//! binlog decoder produces too.

use streamkeeper_formats::column::Column;
use streamkeeper_types::schema::Field;
use streamkeeper_types::text::number::{parse_f64, write_f64};
use streamkeeper_types::zone::Zone;

use super::charset::{Charset, UNKNOWN_LABEL};
use super::geometry;
use super::kind::Kind;
use crate::db::values::{Fit, Moment, ReadRules, is_zero_date, push_marker, push_moment};

/// How a date with a zero month or day is read.
#[derive(Clone, Copy)]
pub(crate) enum ZeroDates {
    Reject,
    /// As NULL, on the user's request.
    Null,
}

/// Converts the values of one column.
pub(crate) struct ValueReader {
    pub(crate) kind: Kind,
    pub(crate) charset: Charset,
    /// The [zone](super::zone) of local times.
    pub(crate) zone: Zone,
    pub(crate) zero_dates: ZeroDates,
}

impl ValueReader {
    /// Appends a value that is not NULL. If it does not fit, the caller must truncate the column.
    pub(crate) fn push(
        &self,
        column: &mut Column,
        field: &Field,
        text: &[u8],
        rules: ReadRules,
        scratch: &mut Vec<u8>,
    ) -> Option<Fit> {
        scratch.clear();
        let text = match (&self.kind, &mut *column) {
            (_, Column::Date(_) | Column::Timestamp { .. }) if is_zero_date(text) => {
                return self.push_zero_date(column, rules);
            }
            (Kind::Date | Kind::DateTime | Kind::Timestamp, Column::Date(_) | Column::Timestamp { .. }) => {
                let moment = self.convert_zone(Moment::parse(text)?, column)?;
                return push_moment(column, moment)
                    .or_else(|| rules.push_substitute(column, &field.name, text));
            }
            (Kind::Timestamp, _) if rules.reads_timestamp_verbatim(&field.data_type.kind) => text,
            (Kind::Timestamp, Column::Text(_) | Column::Binary(_) | Column::Time(_))
                if !is_zero_date(text) =>
            {
                Moment::parse(text)?.to_local(self.zone).write(scratch);
                &scratch[..]
            }
            (Kind::Float, Column::Double(column)) => {
                column.values.push(parse_f64(text)?);
                return Some(Fit::Exact);
            }
            (Kind::Float, _) => {
                write_f64(parse_f64(text)?, scratch);
                &scratch[..]
            }
            (Kind::Bits(bits), Column::Binary(_)) => {
                let bytes = parse_text::<u64>(text)?.to_le_bytes();
                scratch.extend(bytes.into_iter().take(bits.div_ceil(8).into()));
                &scratch[..]
            }
            (Kind::Enum(_) | Kind::Set(_), _) if self.has_unknown_label(text) => return None,
            // The server stores an invalid ENUM value as index 0, which reads as the empty string.
            (Kind::Enum(labels), _) => match parse_text::<usize>(text)?.checked_sub(1) {
                Some(at) => labels.get(at)?.as_bytes(),
                None => b"",
            },
            (Kind::Set(labels), Column::List { item, .. }) => {
                let Column::Text(items) = &mut **item else { return None };
                labels_in_set(labels, parse_text(text)?).for_each(|label| items.push(label));
                column.close_row();
                return Some(Fit::Exact);
            }
            (Kind::Set(labels), _) => {
                for label in labels_in_set(labels, parse_text(text)?) {
                    // As in the server, no comma follows an empty first label.
                    if !scratch.is_empty() {
                        scratch.push(b',');
                    }
                    scratch.extend_from_slice(label);
                }
                &scratch[..]
            }
            (Kind::Geometry, Column::Text(_)) => {
                geometry::write(text, scratch)?;
                &scratch[..]
            }
            (_, Column::Binary(_)) => text,
            _ => Some(self.charset.decode(text, scratch)).filter(|decoded| !decoded.is_lossy)?.text,
        };
        rules.push(column, &field.name, text)
    }

    /// Whether `text` is the number of an ENUM or SET value with an [`UNKNOWN_LABEL`].
    pub(crate) fn has_unknown_label(&self, text: &[u8]) -> bool {
        match &self.kind {
            Kind::Enum(labels) => parse_text::<usize>(text)
                .and_then(|number| labels.get(number.checked_sub(1)?))
                .is_some_and(|label| label == UNKNOWN_LABEL),
            Kind::Set(labels) => parse_text(text).is_some_and(|bits| {
                labels_in_set(labels, bits).any(|label| label == UNKNOWN_LABEL.as_bytes())
            }),
            _ => false,
        }
    }

    /// Converts between an instant and a local time, as `column` needs. `None` for a time that the zone skips.
    fn convert_zone(&self, moment: Moment, column: &Column) -> Option<Moment> {
        let wants_instant = matches!(column, Column::Timestamp { zoned: true, .. });
        match (self.kind == Kind::Timestamp, wants_instant) {
            (true, false) => Some(moment.to_local(self.zone)),
            (false, true) => (!moment.is_in_gap(self.zone)).then(|| moment.to_utc(self.zone)),
            _ => Some(moment),
        }
    }

    fn push_zero_date(&self, column: &mut Column, rules: ReadRules) -> Option<Fit> {
        match self.zero_dates {
            ZeroDates::Reject => None,
            ZeroDates::Null if rules.marks_replacements => push_marker(column),
            ZeroDates::Null => {
                column.push_null();
                Some(Fit::Exact)
            }
        }
    }
}

fn parse_text<T: std::str::FromStr>(text: &[u8]) -> Option<T> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

fn labels_in_set(labels: &[String], bits: u64) -> impl Iterator<Item = &[u8]> {
    labels.iter().zip(0..64).filter(move |(_, at)| bits >> at & 1 == 1).map(|(label, _)| label.as_bytes())
}
