//! Encodes rows as protobuf messages, byte for byte as Java does: fields in number order, and default values
//! omitted for fields without presence.

use arrow::array::{Array, RecordBatch};
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_types::map_entries::EntryRange;
use streamkeeper_types::schema::Field;

use super::ProtobufOptions;
use super::plan::{ColumnPlan, Item, MessagePlan, Scalar, ScalarEncoding, Shape};
use super::wire::{write_length_delimited, write_tag, write_value, zigzag};
use crate::cells::{Column, TypedArray};
use crate::codec::Encoder;

pub(crate) struct ProtobufEncoder {
    plan: MessagePlan,
    null_text: String,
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
                .map_err(|why| OperatorError::fatal(format!("format 'protobuf': {why}")))?;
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
        // Returns the indices in `plan.members` of the non-NULL columns, starting at column `first`.
        let members_with_value = |first: usize| {
            let non_null_columns =
                plan.columns.iter().zip(columns).skip(first).filter(|(_, column)| !column.is_null(row));
            non_null_columns.map(|(column_plan, _)| column_plan.member)
        };

        let mut members = plan.members.iter().enumerate();
        if let Some((_, member)) = members
            .find(|(at, member)| member.is_required && !members_with_value(0).any(|member| member == *at))
        {
            return Err(format!("the required field `{}` has no value", member.name));
        }

        for at in plan.column_order.iter().copied().filter(|at| !columns[*at].is_null(row)) {
            let column_plan = &plan.columns[at];
            let member = &plan.members[plan.columns[at].member];
            // Within a `oneof`, the last non-NULL column wins.
            if member.oneof_index.is_none()
                || !members_with_value(at + 1)
                    .any(|later| plan.members[later].oneof_index == member.oneof_index)
            {
                self.write_field(column_plan, member.number, &columns[at].cells, row, out)
                    .map_err(|why| format!("field `{}`: {why}", member.name))?;
            }
        }
        Ok(())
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
                // A NULL key is written as the default value of its type.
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

    /// Writes one value as a field. Protobuf has no NULL in arrays and maps, so it becomes the default.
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
                at.map_or(Ok(()), |at| self.write_message(plan, fields, at, out))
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
            let is_text = matches!(scalar.encoding, ScalarEncoding::Text { .. });
            return Ok((scalar.default.0, if is_text { self.null_text.as_bytes() } else { &[] }));
        };
        let whole: i64 = match (cells, &scalar.encoding) {
            (TypedArray::Text(c), ScalarEncoding::Enum { names, .. }) => {
                return Ok((enum_number(names, names.iter().find(|(_, name)| name == c.value(at))), &[]));
            }
            (TypedArray::Text(c), _) => return Ok((0, c.value(at).as_bytes())),
            (TypedArray::Binary(c), _) => return Ok((0, c.value(at))),
            (TypedArray::Float(c), _) => return Ok((c.value(at).to_bits().into(), &[])),
            (TypedArray::Double(c), _) => return Ok((c.value(at).to_bits(), &[])),
            (TypedArray::Boolean(c), _) => c.value(at).into(),
            (TypedArray::TinyInt(c), _) => c.value(at).into(),
            (TypedArray::SmallInt(c), _) => c.value(at).into(),
            (TypedArray::Int(c), ScalarEncoding::Unsigned) => (c.value(at) as u32).into(),
            (TypedArray::Int(c), _) => c.value(at).into(),
            (TypedArray::BigInt(c), _) => c.value(at),
            _ => return Err(unsupported_type()),
        };
        let number = match &scalar.encoding {
            ScalarEncoding::Enum { names, .. } => {
                enum_number(names, names.iter().find(|(number, _)| i64::from(*number) == whole))
            }
            ScalarEncoding::ZigZag => zigzag(whole),
            ScalarEncoding::Int if i32::try_from(whole).is_err() => {
                return Err(format!("{whole} is out of range"));
            }
            ScalarEncoding::Unsigned if u32::try_from(whole).is_err() => {
                return Err(format!("{whole} is out of range"));
            }
            _ => whole as u64,
        };
        Ok((number, &[]))
    }
}

/// The number of the enum value `found`. Without one, warns and falls back to the enum's first value.
fn enum_number(names: &[(i32, String)], found: Option<&(i32, String)>) -> u64 {
    let first = || {
        names.first().inspect(|(_, name)| {
            notice::warn(
                WarningKind::Unreviewed,
                format_args!(
                    "format 'protobuf': a value that is not in its enum is written as {name}, as in Flink"
                ),
            );
        })
    };
    found.or_else(first).map_or(0, |(number, _)| i64::from(*number) as u64)
}

fn unsupported_type() -> String {
    "its column has an incompatible type".to_owned()
}
