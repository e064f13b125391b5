//! Decodes protobuf messages into columns.
//!
//! Fields can occur in any order and repeatedly: the last scalar wins, lists are concatenated, and messages
//! are merged. So a message's fields are indexed first, and then each column reads its field.

use std::ops::Range;

use arrow::array::{RecordBatch, RecordBatchOptions};
use arrow::datatypes::SchemaRef;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_types::schema::{Field, to_arrow_schema};

use super::ProtobufOptions;
use super::plan::{ColumnPlan, Item, MessagePlan, Scalar, ScalarEncoding, Shape};
use super::wire::{Input, LENGTH_DELIMITED, RawField};
use crate::codec::{Decoder, ParseWarning, ParseWarnings, RecordError};
use crate::column::Column;

pub(crate) struct ProtobufDecoder {
    plan: MessagePlan,
    reads_defaults: bool,
    ignores_errors: bool,
    columns: Vec<Column>,
    schema: SchemaRef,
    rows: usize,
    occurrences: Vec<FieldOccurrence>,
    skipped: u64,
    parse_warnings: ParseWarnings,
}

/// An occurrence of a field in a message.
#[derive(Clone)]
struct FieldOccurrence {
    /// The field's index in [`MessagePlan::members`].
    member: usize,
    /// The position in wire order.
    wire_position: usize,
    raw: RawField,
}

impl ProtobufDecoder {
    pub(crate) fn new(options: &ProtobufOptions, columns: &[Field], projection: &[usize]) -> Self {
        let fields: Vec<Field> = projection.iter().map(|at| columns[*at].clone()).collect();
        Self {
            plan: options.plan(&fields),
            reads_defaults: options.reads_defaults,
            ignores_errors: options.ignores_parse_errors,
            columns: fields.iter().map(|field| Column::new(&field.data_type)).collect(),
            schema: to_arrow_schema(&fields),
            rows: 0,
            occurrences: Vec::new(),
            skipped: 0,
            parse_warnings: ParseWarnings::default(),
        }
    }
}

impl ProtobufDecoder {
    /// Appends a message as a row, or nothing if it is malformed.
    fn push_message(&mut self, bytes: &[u8]) -> Result<(), String> {
        self.occurrences.clear();
        self.occurrences.push(FieldOccurrence {
            member: 0,
            wire_position: 0,
            raw: RawField { wire_type: LENGTH_DELIMITED, number: 0, bytes: 0..bytes.len() },
        });
        let mut reader =
            Reader { bytes, occurrences: &mut self.occurrences, reads_defaults: self.reads_defaults };
        reader
            .read_message(&self.plan, 0..1, &mut self.columns)
            .inspect_err(|_| self.take_back(self.rows))?;
        self.rows += 1;
        Ok(())
    }
}

impl Decoder for ProtobufDecoder {
    fn decode(&mut self, bytes: &[u8], _: bool, _: usize, _: usize) -> Result<usize, RecordError> {
        if let Err(reason) = self.push_message(bytes) {
            if !self.ignores_errors {
                return Err(RecordError { offset: 0, end: bytes.len(), reason });
            }
            self.skipped += 1;
            self.parse_warnings.add(ParseWarning::Ignored, 0, bytes.len(), || {
                format!("{reason}; such messages are skipped")
            });
        }
        Ok(bytes.len())
    }

    fn decode_document_run(&mut self, bytes: &[u8], documents: &[Range<usize>]) -> usize {
        documents.iter().take_while(|&document| self.push_message(&bytes[document.clone()]).is_ok()).count()
    }

    fn rows(&self) -> usize {
        self.rows
    }

    fn take_back(&mut self, rows: usize) {
        self.columns.iter_mut().for_each(|column| column.truncate(rows));
        self.rows = rows;
    }

    fn num_bytes(&self) -> usize {
        self.columns.iter().map(Column::num_bytes).sum()
    }

    fn finish(&mut self) -> OperatorResult<RecordBatch> {
        let arrays = self.columns.iter_mut().map(Column::finish).collect::<Result<_, _>>()?;
        let options = RecordBatchOptions::new().with_row_count(Some(std::mem::take(&mut self.rows)));
        Ok(RecordBatch::try_new_with_options(self.schema.clone(), arrays, &options)?)
    }

    fn take_skipped(&mut self) -> u64 {
        std::mem::take(&mut self.skipped)
    }

    fn take_doubts(&mut self) -> Vec<(ParseWarning, RecordError)> {
        std::mem::take(&mut self.parse_warnings.pending)
    }
}

struct Reader<'a> {
    bytes: &'a [u8],
    /// The fields of the messages being decoded, the innermost last. The ranges that the methods take are
    /// indices into it.
    occurrences: &'a mut Vec<FieldOccurrence>,
    reads_defaults: bool,
}

impl Reader<'_> {
    /// Appends a message's fields to `self.occurrences`, sorted by member, and returns their range. `parts`
    /// are the occurrences of the message itself. `member` maps a field number to its member index.
    fn collect_fields(
        &mut self,
        parts: Range<usize>,
        member: impl Fn(u32) -> Option<usize>,
    ) -> Result<Range<usize>, String> {
        let begin = self.occurrences.len();
        for part in parts {
            let mut input = Input::new(self.bytes, &self.occurrences[part].raw.bytes);
            while let Some((number, raw)) = input.read_field()? {
                let order = self.occurrences.len();
                self.occurrences.extend(member(number).map(|member| FieldOccurrence {
                    member,
                    wire_position: order,
                    raw,
                }));
            }
        }
        self.occurrences[begin..]
            .sort_unstable_by_key(|occurrence| (occurrence.member, occurrence.wire_position));
        Ok(begin..self.occurrences.len())
    }

    /// The occurrences of one member within `fields`.
    fn member_range(&self, fields: &Range<usize>, member: usize) -> Range<usize> {
        let before = |member| {
            fields.start
                + self.occurrences[fields.clone()].partition_point(|occurrence| occurrence.member < member)
        };
        before(member)..before(member + 1)
    }

    /// Decodes a message by merging its occurrences, `parts`. The range is empty for an absent message.
    fn read_message(
        &mut self,
        plan: &MessagePlan,
        parts: Range<usize>,
        columns: &mut [Column],
    ) -> Result<(), String> {
        let is_present = !parts.is_empty();
        let fields = self.collect_fields(parts, |number| {
            plan.members.binary_search_by_key(&number, |member| member.number).ok()
        })?;
        let mut members = plan.members.iter().enumerate();
        if let Some((_, member)) = members.find(|(at, member)| {
            is_present && member.is_required && self.member_range(&fields, *at).is_empty()
        }) {
            return Err(format!("the required field `{}` is missing", member.name));
        }
        for (column_plan, column) in plan.columns.iter().zip(columns) {
            let member = &plan.members[column_plan.member];
            let mut member_occurrences = self.member_range(&fields, column_plan.member);
            if member.oneof_index.is_some() {
                // A later occurrence of another member of the `oneof` discards this member's earlier
                // occurrences.
                let is_other_oneof_member = |occurrence: &&FieldOccurrence| {
                    occurrence.member != column_plan.member
                        && plan.members[occurrence.member].oneof_index == member.oneof_index
                };
                let last = self.occurrences[fields.clone()]
                    .iter()
                    .filter(is_other_oneof_member)
                    .map(|occurrence| occurrence.wire_position)
                    .max();
                member_occurrences.start += self.occurrences[member_occurrences.clone()]
                    .partition_point(|occurrence| Some(occurrence.wire_position) < last);
            }
            self.read_column(column_plan, member_occurrences, column)
                .map_err(|why| format!("field `{}`: {why}", member.name))?;
        }
        self.occurrences.truncate(fields.start);
        Ok(())
    }

    fn read_column(
        &mut self,
        column_plan: &ColumnPlan,
        occurrence_range: Range<usize>,
        column: &mut Column,
    ) -> Result<(), String> {
        let reads_default = self.reads_defaults || column_plan.is_never_null;
        let has_items = match (&column_plan.shape, &mut *column) {
            (Shape::One(item), column) => {
                return self.read_item(item, occurrence_range, reads_default, column);
            }
            (Shape::List { item, .. }, Column::List { item: items, .. }) => {
                let first = items.len();
                occurrence_range.into_iter().try_for_each(|at| self.read_items(item, at, items))?;
                items.len() > first
            }
            (Shape::Map(key, value), Column::Map { key: keys, value: values, .. }) => {
                let first = keys.len();
                // If a key is repeated, read the entries again in reverse, so that its last value wins.
                if !self.read_entries((key, value), occurrence_range.clone(), keys, values)? {
                    keys.truncate(first);
                    values.truncate(first);
                    self.read_entries((key, value), occurrence_range.rev(), keys, values)?;
                }
                keys.len() > first
            }
            _ => false,
        };
        if has_items || reads_default {
            column.close_row()
        } else {
            column.push_null()
        }
        Ok(())
    }

    fn read_item(
        &mut self,
        item: &Item,
        occurrence_range: Range<usize>,
        reads_default: bool,
        column: &mut Column,
    ) -> Result<(), String> {
        match (item, &mut *column) {
            (Item::Scalar(scalar), _) => match self.occurrences[occurrence_range]
                .iter()
                .rfind(|occurrence| scalar.is_valid_value(&occurrence.raw))
            {
                Some(FieldOccurrence { raw, .. }) => {
                    scalar.push(raw.number, &self.bytes[raw.bytes.clone()], column)?
                }
                None if reads_default => scalar.push(scalar.default.0, &scalar.default.1, column)?,
                None => column.push_null(),
            },
            (Item::Message(plan), Column::Row { fields, .. })
                if reads_default || !occurrence_range.is_empty() =>
            {
                self.read_message(plan, occurrence_range, fields)?;
                column.close_row();
            }
            (Item::Message(_), _) => column.push_null(),
        }
        Ok(())
    }

    /// Appends one occurrence of a repeated field: a single item or packed numbers.
    fn read_items(&mut self, item: &Item, at: usize, items: &mut Column) -> Result<(), String> {
        let raw = self.occurrences[at].raw.clone();
        match item {
            Item::Scalar(scalar)
                if raw.wire_type == LENGTH_DELIMITED && scalar.wire_type != LENGTH_DELIMITED =>
            {
                let mut input = Input::new(self.bytes, &raw.bytes);
                while !input.is_empty() {
                    let raw = input.read_value(scalar.wire_type)?;
                    if scalar.is_valid_value(&raw) {
                        scalar.push(raw.number, &[], items)?;
                    }
                }
                Ok(())
            }
            Item::Scalar(scalar) if !scalar.is_valid_value(&raw) => Ok(()),
            Item::Message(_) if raw.wire_type != LENGTH_DELIMITED => Ok(()),
            item => self.read_item(item, at..at + 1, true, items),
        }
    }

    /// Appends a map's entries, skipping repeated keys. Returns false if a key was repeated.
    fn read_entries(
        &mut self,
        (key, value): (&Item, &Item),
        entries: impl Iterator<Item = usize>,
        keys: &mut Column,
        values: &mut Column,
    ) -> Result<bool, String> {
        let first = keys.len();
        let mut are_keys_unique = true;
        for at in entries {
            let fields = self.collect_fields(at..at + 1, |number| Some(number as usize))?;
            self.read_item(key, self.member_range(&fields, 1), true, keys)?;
            if keys.repeats_since(first) {
                keys.truncate(keys.len() - 1);
                are_keys_unique = false;
            } else {
                self.read_item(value, self.member_range(&fields, 2), true, values)?;
            }
            self.occurrences.truncate(fields.start);
        }
        Ok(are_keys_unique)
    }
}

impl Scalar {
    /// Whether `raw` has this field's wire type. Other values are skipped like unknown fields.
    fn is_valid_value(&self, raw: &RawField) -> bool {
        raw.wire_type == self.wire_type
    }

    fn push(&self, number: u64, bytes: &[u8], column: &mut Column) -> Result<(), String> {
        let whole = match (&self.encoding, &mut *column) {
            (ScalarEncoding::Text, Column::Text(texts)) => {
                if std::str::from_utf8(bytes).is_err() {
                    return Err("it is not UTF-8; a proto2 string can be declared as BYTES".into());
                }
                texts.push(bytes);
                return Ok(());
            }
            (ScalarEncoding::Enum { names, .. }, Column::Text(texts)) => {
                let number = number as i32;
                let Some((_, name)) = names.iter().find(|(known, _)| *known == number) else {
                    return Err(format!(
                        "{number} is not in its enum; update the definition, or declare an INT"
                    ));
                };
                texts.push(name.as_bytes());
                return Ok(());
            }
            (ScalarEncoding::UnsignedLong, Column::Decimal { values, .. }) => {
                values.values.push(number.into());
                return Ok(());
            }
            (
                ScalarEncoding::Bytes | ScalarEncoding::Bool | ScalarEncoding::Float | ScalarEncoding::Double,
                column,
            ) => {
                match column {
                    Column::Binary(column) => column.push(bytes),
                    Column::Boolean(column) => column.values.push(number != 0),
                    Column::Float(column) => column.values.push(f32::from_bits(number as u32)),
                    Column::Double(column) => column.values.push(f64::from_bits(number)),
                    other => other.push_null(),
                }
                return Ok(());
            }
            (ScalarEncoding::Long, _) => number as i64,
            (ScalarEncoding::UnsignedLong, _) => i64::try_from(number)
                .map_err(|_| format!("{number} does not fit a BIGINT; declare a DECIMAL(20, 0)"))?,
            (ScalarEncoding::Unsigned, _) => (number as u32).into(),
            (ScalarEncoding::ZigZag, _) => (number >> 1) as i64 ^ -((number & 1) as i64),

            _ => (number as i32).into(),
        };
        if column.push_integer(whole) {
            Ok(())
        } else {
            Err(format!("{whole} does not fit its column; declare a BIGINT"))
        }
    }
}
