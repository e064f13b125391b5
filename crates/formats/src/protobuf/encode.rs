//! Encodes rows as protobuf messages, byte for byte as Java does: fields in number order, and default values
//! omitted for fields without presence.

use arrow::array::{Array, RecordBatch};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::map_entries::EntryRange;
use streamkeeper_types::schema::Field;

use super::ProtobufOptions;
use super::plan::{ColumnPlan, Item, MessagePlan, Scalar, ScalarEncoding, Shape};
use super::wire::{write_length_delimited, write_tag, write_value, zigzag};
use crate::cells::{Column, TypedArray};
use crate::codec::{Encoder, shorten};

const NULL_ELEMENT_REASON: &str = "arrays and maps cannot hold NULL; replace it in the query, or for strings set \
     'protobuf.write-null-string-literal'";

pub(crate) struct ProtobufEncoder {
    plan: MessagePlan,
    null_text: Option<String>,
}

impl ProtobufEncoder {
    pub(crate) fn new(options: &ProtobufOptions, columns: &[Field]) -> Self {
        Self { plan: options.plan(columns), null_text: options.null_text.clone() }
    }
}

impl Encoder for ProtobufEncoder {
    fn encode_rows(
        &mut self,
        batch: &RecordBatch,
        out: &mut Vec<u8>,
        ends: &mut Vec<usize>,
    ) -> OperatorResult<()> {
        let columns =
            batch.columns().iter().take(self.plan.columns.len()).map(|array| Column::new(array.as_ref()));
        let columns = columns.collect::<OperatorResult<Vec<_>>>()?;
        for row in 0..batch.num_rows() {
            self.write_message(&self.plan, &columns, row, out)
                .map_err(|why| OperatorError::fatal(format!("format 'protobuf': {why}")).of_bad_row())?;
            ends.push(out.len());
            out.push(b'\n');
        }
        Ok(())
    }
}

impl ProtobufEncoder {
    fn write_message(
        &self,
        plan: &MessagePlan,
        columns: &[Column<'_>],
        row: usize,
        out: &mut Vec<u8>,
    ) -> Result<(), String> {
        let has_value = |member: usize| {
            plan.columns
                .iter()
                .zip(columns)
                .any(|(column_plan, column)| column_plan.member == member && !column.is_null(row))
        };
        let mut members = plan.members.iter().enumerate();
        if let Some((_, member)) = members.find(|(at, member)| member.is_required && !has_value(*at)) {
            return Err(format!("the required field `{}` has no value", member.name));
        }

        for at in plan.column_order.iter().copied().filter(|at| !columns[*at].is_null(row)) {
            let column_plan = &plan.columns[at];
            let member = &plan.members[plan.columns[at].member];
            if member.oneof_index.is_none()
                || self.oneof_column(plan, member.oneof_index, columns, row)? == Some(at)
            {
                self.write_field(column_plan, member.number, &columns[at].cells, row, out)
                    .map_err(|why| format!("field `{}`: {why}", member.name))?;
            }
        }
        Ok(())
    }

    /// The column that a `oneof` takes its value from. A reader returns defaults for the absent members, so a
    /// default yields to any other value.
    fn oneof_column(
        &self,
        plan: &MessagePlan,
        oneof_index: Option<i32>,
        columns: &[Column<'_>],
        row: usize,
    ) -> Result<Option<usize>, String> {
        let mut last_default = None;
        let mut other_value = None;
        for (at, (column_plan, column)) in plan.columns.iter().zip(columns).enumerate() {
            let member = &plan.members[column_plan.member];
            if member.oneof_index != oneof_index || column.is_null(row) {
                continue;
            }

            let is_default = matches!(&column_plan.shape, Shape::One(Item::Scalar(scalar))
                if self.wire_value(scalar, &column.cells, Some(row)) == Ok((scalar.default.0, &scalar.default.1)));
            if is_default {
                last_default = Some(at);
            } else if other_value.replace(at).is_some() {
                return Err(format!(
                    "field `{}`: another field of its oneof has a value too; set one of them to NULL",
                    member.name
                ));
            }
        }
        Ok(other_value.or(last_default))
    }

    fn write_field(
        &self,
        column_plan: &ColumnPlan,
        number: u32,
        cells: &TypedArray<'_>,
        row: usize,
        out: &mut Vec<u8>,
    ) -> Result<(), String> {
        let row_range = |offsets: &[i32]| offsets[row] as usize..offsets[row + 1] as usize;
        let non_null_index = |array: &dyn Array, at: usize| (!array.is_null(at)).then_some(at);
        match (&column_plan.shape, cells) {
            (Shape::One(Item::Scalar(scalar)), _) if !column_plan.has_presence => {
                let value = self.wire_value(scalar, cells, Some(row))?;
                if value != (0, &[]) {
                    write_tag(number, scalar.wire_type, out);
                    write_value(scalar.wire_type, value, out);
                }
                Ok(())
            }
            (Shape::One(item), _) => self.write_item(item, number, cells, Some(row), out),
            (Shape::List { item, is_packed }, TypedArray::List(list, items)) => {
                let mut item_indices =
                    row_range(list.value_offsets()).map(|at| non_null_index(list.values(), at));
                match item {
                    Item::Scalar(scalar) if *is_packed && item_indices.len() > 0 => {
                        write_length_delimited(number, out, |out| {
                            item_indices.try_for_each(|at| {
                                self.wire_value(scalar, items, at)
                                    .map(|value| write_value(scalar.wire_type, value, out))
                            })
                        })
                    }
                    item => item_indices.try_for_each(|at| self.write_item(item, number, items, at, out)),
                }
            }
            (Shape::Map(key, value), TypedArray::Map(map, keys, values)) => {
                EntryRange::of(map, row).all.try_for_each(|at| {
                    write_length_delimited(number, out, |out| {
                        self.write_item(key, 1, keys, non_null_index(map.keys(), at), out)?;
                        self.write_item(value, 2, values, non_null_index(map.values(), at), out)
                    })
                })
            }
            _ => Err(unsupported_type()),
        }
    }

    /// Writes one value as a field. `at` is `None` for a NULL in an array or map.
    fn write_item(
        &self,
        item: &Item,
        number: u32,
        cells: &TypedArray<'_>,
        at: Option<usize>,
        out: &mut Vec<u8>,
    ) -> Result<(), String> {
        match (item, cells) {
            (Item::Scalar(scalar), _) => {
                write_tag(number, scalar.wire_type, out);
                self.wire_value(scalar, cells, at).map(|value| write_value(scalar.wire_type, value, out))
            }
            (Item::Message(plan), TypedArray::Row(_, fields)) => write_length_delimited(number, out, |out| {
                self.write_message(plan, fields, at.ok_or(NULL_ELEMENT_REASON)?, out)
            }),
            _ => Err(unsupported_type()),
        }
    }

    /// A value's wire representation: a number or bytes.
    fn wire_value<'a>(
        &'a self,
        scalar: &'a Scalar,
        cells: &'a TypedArray<'_>,
        at: Option<usize>,
    ) -> Result<(u64, &'a [u8]), String> {
        let Some(at) = at else {
            return match (&scalar.encoding, &self.null_text) {
                (ScalarEncoding::Text, Some(text)) => Ok((0, text.as_bytes())),
                _ => Err(NULL_ELEMENT_REASON.into()),
            };
        };
        let whole: i64 = match (cells, &scalar.encoding) {
            (TypedArray::Text(c), ScalarEncoding::Enum { names, .. }) => {
                let text = c.value(at);
                let found = names.iter().find(|(_, name)| name == text);
                found.ok_or_else(|| format!("'{}' is not in its enum", shorten(text.as_bytes())))?.0.into()
            }
            (TypedArray::Decimal(c, _), _) => {
                let number =
                    u64::try_from(c.value(at)).map_err(|_| format!("{} is out of range", c.value(at)))?;
                return Ok((number, &[]));
            }
            (TypedArray::Text(c), _) => return Ok((0, c.value(at).as_bytes())),
            (TypedArray::Binary(c), _) => return Ok((0, c.value(at))),
            (TypedArray::Float(c), _) => return Ok((c.value(at).to_bits().into(), &[])),
            (TypedArray::Double(c), _) => return Ok((c.value(at).to_bits(), &[])),
            (TypedArray::Boolean(c), _) => c.value(at).into(),
            (TypedArray::TinyInt(c), _) => c.value(at).into(),
            (TypedArray::SmallInt(c), _) => c.value(at).into(),

            (TypedArray::Int(c), _) => c.value(at).into(),
            (TypedArray::BigInt(c), _) => c.value(at),
            _ => return Err(unsupported_type()),
        };
        let fits = match &scalar.encoding {
            ScalarEncoding::ZigZag => return Ok((zigzag(whole), &[])),
            ScalarEncoding::Enum { names, is_closed: true } => {
                names.iter().any(|(number, _)| i64::from(*number) == whole)
            }
            ScalarEncoding::Int | ScalarEncoding::Enum { .. } => i32::try_from(whole).is_ok(),
            ScalarEncoding::Unsigned => u32::try_from(whole).is_ok(),
            ScalarEncoding::UnsignedLong => whole >= 0,
            _ => true,
        };
        if fits { Ok((whole as u64, &[])) } else { Err(format!("{whole} is out of range")) }
    }
}

fn unsupported_type() -> String {
    "its column has an incompatible type".to_owned()
}
