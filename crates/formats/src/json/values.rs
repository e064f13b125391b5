//! Parses a JSON object or value into columns. This is the general parser: it takes
//! over wherever a [template](super::template) or the [prediction of fields](super::fast) stops.

use std::collections::HashMap;

use streamkeeper_text::base64;
use streamkeeper_types::text::notation::DateOrder;
use streamkeeper_types::text::number::{Decimal, parse_decimal, trim};
use streamkeeper_types::text::time::TimestampFormat;

use super::advice;
use super::fast::{ObjectCursor, StopPosition};
use super::layout::{Layout, SlotId};
use super::parser::{Parser, Text};
use crate::codec::ParseWarning;
use crate::column::Column;
use crate::value_types::is_lossless;

impl Parser<'_> {
    /// Parses an object into row `row` of `columns`, matching its fields by `names`.
    pub(super) fn push_object(
        &mut self,
        columns: &mut [Column],
        names: &[String],
        mut layout: Option<&mut Layout>,
        row: usize,
        depth: usize,
    ) -> Result<(), String> {
        let mut has_more = self.enter_container(b'{', depth)?;
        let mut cursor = ObjectCursor { previous_slot: SlotId::START, missing_count: columns.len() };
        let reports_unknown = self.options.reports_unknown_fields(depth);
        let rejects_unknown = reports_unknown && !self.options.ignore_parse_errors;
        let mut may_skip_rest = depth == 1 && !reports_unknown;
        // Predict that the next field belongs to the next column, because fields mostly come in column order.
        let mut next = 0;

        while has_more {
            // As in Flink, further fields are ignored once all columns have a value. The record must still be
            // complete.
            let active_columns = if cursor.missing_count == 0 { 0 } else { columns.len() };
            if active_columns == 0 && std::mem::take(&mut may_skip_rest) && self.skip_flat() {
                return Ok(());
            }

            let mut stop = StopPosition::Name;
            if let Some(layout) = &layout {
                (stop, self.at) = self.fast_path.push_fields(
                    self.at,
                    layout,
                    &mut cursor,
                    &mut columns[..active_columns],
                    |_| true,
                    row,
                );
            }
            let found = match stop {
                StopPosition::End => break,
                StopPosition::Complete => continue,
                StopPosition::Separator => {
                    has_more = self.has_next(b'}')?;
                    continue;
                }
                StopPosition::Value(column) => column,
                StopPosition::Name => {
                    let (key, column) = self.read_column_name(
                        names,
                        next,
                        layout.as_deref_mut(),
                        &mut cursor,
                        rejects_unknown,
                    )?;
                    if reports_unknown && column.is_none() {
                        self.report_unknown_field(&key, names)?;
                    }
                    column.filter(|index| *index < active_columns)
                }
            };

            match found {
                None => self.skip(depth + 1)?,
                Some(index) => {
                    next = index + 1;
                    let column = &mut columns[index];
                    if column.len() == row {
                        cursor.missing_count -= 1;
                    } else {
                        column.truncate(row);
                    }
                    let nested = layout.as_deref_mut().map(|layout| layout.nested(index));
                    self.push_field_with_layout(column, &names[index], nested, row, depth + 1)?;
                }
            }
            has_more = self.has_next(b'}')?;
        }

        if cursor.missing_count == 0 {
            return Ok(());
        }
        for (column, name) in columns.iter_mut().zip(names) {
            if column.len() == row {
                if self.options.fail_on_missing_field {
                    return Err(format!("could not find field with name '{name}'"));
                }
                column.push_null();
            }
        }
        Ok(())
    }

    /// Reads a field's name, looks it up in `names` starting with the expected index `next`, and records it
    /// in the layout. With `rejects_unknown`, an unknown name is not recorded, because the fast path would skip it.
    pub(super) fn read_column_name(
        &mut self,
        names: &[String],
        next: usize,
        layout: Option<&mut Layout>,
        cursor: &mut ObjectCursor,
        rejects_unknown: bool,
    ) -> Result<(Text, Option<usize>), String> {
        let start = self.at;
        let key = self.read_name()?;
        self.peek();
        let name = self.text(&key);

        let find = || match names.get(next) {
            Some(column) if column.as_bytes() == name => Some(next),
            _ => names.iter().position(|column| column.as_bytes() == name),
        };
        let column = match layout {
            _ if rejects_unknown && find().is_none() => None,
            Some(layout) => layout.learn(&mut cursor.previous_slot, &self.bytes[start..self.at], find),
            None => find(),
        };
        Ok((key, column))
    }

    /// Appends a field's value. A malformed value becomes NULL if parse errors are ignored.
    pub(super) fn push_field(
        &mut self,
        column: &mut Column,
        name: &str,
        row: usize,
        depth: usize,
    ) -> Result<(), String> {
        self.push_field_with_layout(column, name, None, row, depth)
    }

    /// As [`Self::push_field`], with the layout of the rows that are nested in the value.
    pub(super) fn push_field_with_layout(
        &mut self,
        column: &mut Column,
        name: &str,
        layout: Option<&mut Layout>,
        row: usize,
        depth: usize,
    ) -> Result<(), String> {
        self.peek();
        let start = self.at;
        if let Some(end) = self.fast_path.push_scalar(column, start, row) {
            self.at = end;
            return Ok(());
        }

        let Err(error) = self.push_value(column, layout, depth) else { return Ok(()) };
        if !self.options.ignore_parse_errors {
            return Err(format!("column `{name}`: {error}"));
        }

        // Rewind, skip the invalid value, and replace any partial output with NULL.
        self.at = start;
        self.skip(depth)?;
        self.warn(ParseWarning::Ignored, || format!("column `{name}`: {error}; it becomes NULL"));
        *self.skipped += 1;
        column.truncate(row);
        column.push_null();
        Ok(())
    }

    fn push_value(
        &mut self,
        column: &mut Column,
        mut layout: Option<&mut Layout>,
        depth: usize,
    ) -> Result<(), String> {
        let first = self.peek();
        match (&mut *column, first) {
            (_, Some(b'n')) => {
                self.read_literal(b"null")?;
                column.push_null();
            }
            (Column::List { item, .. }, Some(b'[')) => {
                let mut has_more = self.enter_container(b'[', depth)?;
                while has_more {
                    let row = item.len();
                    self.push_field_with_layout(item, "element", layout.as_deref_mut(), row, depth + 1)?;
                    has_more = self.has_next(b']')?;
                }
                column.close_row();
            }
            (Column::Map { key, value, .. }, Some(b'{')) => {
                self.push_map(key, value, layout, depth)?;
                column.close_row();
            }
            (Column::Row { names, fields, len, .. }, Some(b'{')) => {
                self.push_object(fields, names, layout, *len, depth)?;
                column.close_row();
            }
            (Column::Text(c), Some(b'{' | b'[')) => {
                self.write_compact(&mut c.values, depth)?;
                c.close();
            }
            _ => return self.push_scalar(column, first, depth),
        }
        Ok(())
    }

    /// Appends a map's entries. For duplicate keys, the last entry wins.
    fn push_map(
        &mut self,
        key: &mut Column,
        value: &mut Column,
        mut layout: Option<&mut Layout>,
        depth: usize,
    ) -> Result<(), String> {
        let start = self.at;
        let first_row = key.len();
        self.push_entries(key, value, layout.as_deref_mut(), depth, &[])?;

        // The last duplicate key wins, so parse the map again without the overridden entries.
        let overridden = overridden_entries(key, first_row);
        if !overridden.is_empty() {
            let skipped = *self.skipped;
            self.at = start;
            key.truncate(first_row);
            value.truncate(first_row);
            self.push_entries(key, value, layout, depth, &overridden)?;
            *self.skipped = skipped;
        }
        Ok(())
    }

    fn push_entries(
        &mut self,
        key: &mut Column,
        value: &mut Column,
        mut layout: Option<&mut Layout>,
        depth: usize,
        overridden: &[bool],
    ) -> Result<(), String> {
        let mut has_more = self.enter_container(b'{', depth)?;
        let mut entry = 0;
        while has_more {
            let name = self.read_name()?;
            if overridden.get(entry) == Some(&true) {
                self.skip(depth + 1)?;
            } else {
                let row = key.len();
                if let Column::Text(keys) = &mut *key {
                    keys.push(self.text(&name));
                }
                self.push_field_with_layout(value, "value", layout.as_deref_mut(), row, depth + 1)?;
            }
            entry += 1;
            has_more = self.has_next(b'}')?;
        }
        Ok(())
    }

    fn push_scalar(&mut self, column: &mut Column, first: Option<u8>, depth: usize) -> Result<(), String> {
        let start = self.at;
        let (text, is_number) = match first {
            Some(b'"') => (self.read_string()?, false),
            Some(b't') => (self.read_literal(b"true")?, false),
            Some(b'f') => (self.read_literal(b"false")?, false),
            Some(b'-' | b'0'..=b'9') => (self.read_number()?, true),
            Some(b'{' | b'[') => {
                self.skip(depth)?;
                return Err(advice::type_mismatch_message(column, &self.bytes[start..self.at], self.options));
            }
            found => return Err(self.unexpected_byte_error(found, "a value")),
        };
        let text: &[u8] = match &text {
            Text::Plain(from, to) => &self.bytes[*from..*to],
            Text::Unescaped => self.scratch,
        };

        let quoted = first == Some(b'"');
        let is_time = matches!(column, Column::Date(_) | Column::Timestamp { .. });
        let may_truncate = self.options.cuts_times || !self.options.exact;
        let is_checked = self.options.exact && !(is_time && self.options.accepts_any_time_notation);
        let ok = match column {
            _ if is_checked && !is_lossless(column, text, may_truncate) => false,
            Column::Text(c) => {
                c.push(text);
                true
            }
            Column::Boolean(_) => column.push_boolean(trim(text)),
            Column::Binary(c) => {
                let ok = quoted && base64::decode(text, &mut c.values);
                if ok {
                    c.close();
                }
                ok
            }
            // Unlike in CSV, a time must include seconds.
            Column::Time(_) if text.len() < 8 => false,
            Column::Date(_) | Column::Timestamp { .. } if self.options.accepts_any_time_notation => {
                column.push_localized_time(text, DateOrder::Ymd, may_truncate)
            }
            Column::Timestamp { .. } if self.options.accepts_iso_times && text.get(10) == Some(&b'T') => {
                column.push_time(text, TimestampFormat::Iso8601)
            }
            Column::Date(_) | Column::Time(_) | Column::Timestamp { .. } => {
                column.push_time(text, self.options.timestamps)
            }
            Column::Int(_) | Column::BigInt(_) if is_number && text.iter().any(|b| b"eE.".contains(b)) => {
                whole_number(text).is_some_and(|value| column.push_integer(value))
            }
            Column::Decimal { .. } => column.push_number(text),
            _ => column.push_number(trim(text)),
        };

        let value = &self.bytes[start..self.at];
        if !ok {
            return Err(advice::type_mismatch_message(column, value, self.options));
        }

        Ok(())
    }
}

/// The value of a number such as `19.0` or `1e3`, unless it has a fraction.
fn whole_number(text: &[u8]) -> Option<i64> {
    const SCALE: u8 = 19;
    const UNIT: i128 = 10_i128.pow(SCALE as u32);
    match parse_decimal(text, 38, SCALE)? {
        Decimal::Value(value) if value % UNIT == 0 => i64::try_from(value / UNIT).ok(),
        _ => None,
    }
}

/// For each entry from `first_row` on, whether a later entry has the same key. Empty if all keys differ.
fn overridden_entries(key: &Column, first_row: usize) -> Vec<bool> {
    let Column::Text(keys) = key else { return Vec::new() };
    let rows = first_row..key.len();
    let are_distinct = if rows.len() <= 8 {
        rows.clone().all(|row| (first_row..row).all(|other| keys.value(other) != keys.value(row)))
    } else {
        let mut sorted: Vec<&[u8]> = rows.clone().map(|row| keys.value(row)).collect();
        sorted.sort_unstable();
        sorted.windows(2).all(|pair| pair[0] != pair[1])
    };
    if are_distinct {
        return Vec::new();
    }
    let last: HashMap<&[u8], usize> = rows.clone().map(|row| (keys.value(row), row)).collect();
    rows.map(|row| last.get(keys.value(row)) != Some(&row)).collect()
}
