//! Maps each column to a field of the protobuf message, and checks that their types are compatible, as in
//! Flink.

use protox::prost_reflect::{
    Cardinality, EnumDescriptor, FieldDescriptor, Kind, MessageDescriptor, Syntax, Value,
};
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use super::wire::{self, FIXED32, FIXED64, LENGTH_DELIMITED, VARINT};

#[derive(Debug, Default)]
pub(super) struct MessagePlan {
    /// All fields of the message, by field number.
    pub(super) members: Vec<Member>,
    pub(super) columns: Vec<ColumnPlan>,
    /// The column indices, in field number order.
    pub(super) column_order: Vec<usize>,
}

/// A field of a protobuf message.
#[derive(Debug)]
pub(super) struct Member {
    pub(super) number: u32,
    pub(super) name: String,
    pub(super) is_required: bool,
    /// The index of the field's `oneof`, if any.
    pub(super) oneof_index: Option<i32>,
}

#[derive(Debug)]
pub(super) struct ColumnPlan {
    /// The index of the column's field in [`MessagePlan::members`].
    pub(super) member: usize,
    pub(super) shape: Shape,
    /// Whether absence is distinct from the default value. Otherwise a default value is not written.
    pub(super) has_presence: bool,
    /// Whether an absent field is read as its default, regardless of the options.
    pub(super) is_never_null: bool,
}

/// Whether a field is singular, repeated or a map, with the types of its values.
#[derive(Debug)]
pub(super) enum Shape {
    One(Item),
    List { item: Item, is_packed: bool },
    Map(Item, Item),
}

/// The type of a singular field, a list element, or a map's key or value.
#[derive(Debug)]
pub(super) enum Item {
    Scalar(Scalar),
    Message(MessagePlan),
}

#[derive(Debug)]
pub(super) struct Scalar {
    pub(super) encoding: ScalarEncoding,
    pub(super) wire_type: u8,
    /// The default's wire representation: a number or bytes.
    pub(super) default: (u64, Vec<u8>),
}

#[derive(Debug)]
pub(super) enum ScalarEncoding {
    Bool,
    /// A signed 32-bit integer.
    Int,
    /// An unsigned 32-bit integer.
    Unsigned,
    /// A signed 64-bit integer.
    Long,
    /// An unsigned 64-bit integer.
    UnsignedLong,
    ZigZag,
    Float,
    Double,
    Text,
    Bytes,
    /// An enum. In proto2 it is closed: other numbers are invalid.
    Enum {
        names: Vec<(i32, String)>,
        is_closed: bool,
    },
}

impl MessagePlan {
    /// Matches the table's columns to the fields of `message`.
    ///
    /// # Errors
    /// When a column does not match the message. The error names the column.
    pub(super) fn new(message: &MessageDescriptor, columns: &[Field]) -> Result<Self, String> {
        let mut plan = Self::from_message(message, columns)?;
        if message.parent_file().syntax() == Syntax::Proto3 {
            plan.default_absent_scalars();
        }
        Ok(plan)
    }

    /// Reads absent scalars as their defaults, as `proto3` does. As in Flink, that includes nested `proto2`
    /// messages.
    fn default_absent_scalars(&mut self) {
        for column_plan in &mut self.columns {
            match &mut column_plan.shape {
                Shape::One(Item::Scalar(_)) => column_plan.is_never_null = true,
                Shape::One(Item::Message(nested))
                | Shape::List { item: Item::Message(nested), .. }
                | Shape::Map(_, Item::Message(nested)) => nested.default_absent_scalars(),
                Shape::List { .. } | Shape::Map(..) => {}
            }
        }
    }

    fn from_message(message: &MessageDescriptor, columns: &[Field]) -> Result<Self, String> {
        let mut fields: Vec<FieldDescriptor> = message.fields().collect();
        fields.sort_by_key(FieldDescriptor::number);
        let plan_column = |column: &Field| {
            let Some(member) = fields.iter().position(|field| field.name() == column.name) else {
                let names: Vec<&str> = fields.iter().map(FieldDescriptor::name).collect();
                return Err(format!(
                    "message {} has no field `{}`; its fields are {}",
                    message.full_name(),
                    column.name,
                    names.join(", ")
                ));
            };

            let field = &fields[member];
            let shape = shape(field, &column.data_type)?;
            let is_never_null = message.parent_file().syntax() == Syntax::Proto3
                && matches!(shape, Shape::One(Item::Scalar(_)));
            Ok(ColumnPlan { member, shape, has_presence: field.supports_presence(), is_never_null })
        };
        let columns: Vec<ColumnPlan> = columns.iter().map(plan_column).collect::<Result<_, _>>()?;

        let mut column_order: Vec<usize> = (0..columns.len()).collect();
        column_order.sort_by_key(|at| columns[*at].member);
        let member = |field: &FieldDescriptor| Member {
            number: field.number(),
            name: field.name().to_owned(),
            is_required: field.cardinality() == Cardinality::Required,
            oneof_index: field.field_descriptor_proto().oneof_index,
        };
        Ok(Self { members: fields.iter().map(member).collect(), columns, column_order })
    }
}

fn shape(field: &FieldDescriptor, data_type: &DataType) -> Result<Shape, String> {
    let name = field.full_name();
    match (&data_type.kind, field.kind()) {
        _ if field.is_group() => Err(format!("field {name} is a group, which is not supported")),
        (TypeKind::Map(key, value), Kind::Message(entry)) if field.is_map() => Ok(Shape::Map(
            plan_item(&entry.map_entry_key_field(), key)?,
            plan_item(&entry.map_entry_value_field(), value)?,
        )),
        _ if field.is_map() => Err(format!("field {name} is read as MAP, and not as {data_type}")),
        (TypeKind::Array(item_type), _) if field.is_list() => {
            Ok(Shape::List { item: plan_item(field, item_type)?, is_packed: is_packed(field) })
        }
        _ if field.is_list() => Err(format!("field {name} is read as ARRAY, and not as {data_type}")),
        _ => plan_item(field, data_type).map(Shape::One),
    }
}

/// Whether a field is packed. `FieldDescriptor::is_packed` ignores the `packed` option of a `.proto` file.
fn is_packed(field: &FieldDescriptor) -> bool {
    let options = field.options();
    let explicit =
        if options.has_field_by_name("packed") { options.get_field_by_name("packed") } else { None };
    explicit.and_then(|explicit| explicit.as_bool()).unwrap_or_else(|| field.is_packed())
}

fn plan_item(field: &FieldDescriptor, data_type: &DataType) -> Result<Item, String> {
    let kind = &data_type.kind;
    let is_text = matches!(kind, TypeKind::Varchar(_) | TypeKind::Char(_));
    let is_integer =
        matches!(kind, TypeKind::TinyInt | TypeKind::SmallInt | TypeKind::Int | TypeKind::BigInt);
    let int = (matches!(kind, TypeKind::Int | TypeKind::BigInt), "INT");
    let long = (*kind == TypeKind::BigInt, "BIGINT");
    let unsigned_long = (
        long.0 || matches!(kind, TypeKind::Decimal { precision: 20.., scale: 0 }),
        "BIGINT or DECIMAL(20, 0)",
    );
    let is_binary = matches!(kind, TypeKind::Varbinary(_) | TypeKind::Binary(_));
    let requires_utf8 = field.parent_file().syntax() == Syntax::Proto3;

    let (encoding, wire_type, (fits, expected)) = match field.kind() {
        Kind::Message(message) => match kind {
            TypeKind::Row(fields) => return MessagePlan::from_message(&message, fields).map(Item::Message),
            _ => (ScalarEncoding::Bytes, LENGTH_DELIMITED, (false, "ROW")),
        },
        Kind::Bool => (ScalarEncoding::Bool, VARINT, (*kind == TypeKind::Boolean, "BOOLEAN")),
        Kind::Int32 => (ScalarEncoding::Int, VARINT, int),
        Kind::Sfixed32 => (ScalarEncoding::Int, FIXED32, int),
        Kind::Uint32 => (ScalarEncoding::Unsigned, VARINT, int),
        Kind::Fixed32 => (ScalarEncoding::Unsigned, FIXED32, int),
        Kind::Sint32 => (ScalarEncoding::ZigZag, VARINT, (*kind == TypeKind::Int, "INT")),
        Kind::Sint64 => (ScalarEncoding::ZigZag, VARINT, long),
        Kind::Uint64 => (ScalarEncoding::UnsignedLong, VARINT, unsigned_long),
        Kind::Fixed64 => (ScalarEncoding::UnsignedLong, FIXED64, unsigned_long),
        Kind::Int64 => (ScalarEncoding::Long, VARINT, long),
        Kind::Sfixed64 => (ScalarEncoding::Long, FIXED64, long),
        Kind::Float => (ScalarEncoding::Float, FIXED32, (*kind == TypeKind::Float, "FLOAT")),
        Kind::Double => (ScalarEncoding::Double, FIXED64, (*kind == TypeKind::Double, "DOUBLE")),
        Kind::String if is_binary && !requires_utf8 => {
            (ScalarEncoding::Bytes, LENGTH_DELIMITED, (true, "BYTES"))
        }
        Kind::String => (ScalarEncoding::Text, LENGTH_DELIMITED, (is_text, "STRING")),
        Kind::Bytes => (ScalarEncoding::Bytes, LENGTH_DELIMITED, (is_binary, "BYTES")),
        Kind::Enum(descriptor) => {
            (enum_encoding(&descriptor), VARINT, (is_text || is_integer, "STRING or INT"))
        }
    };
    if !fits {
        return Err(format!("field {} is read as {expected}, and not as {data_type}", field.full_name()));
    }

    let default = if field.is_list() {
        Value::default_value(&field.kind())
    } else {
        Value::default_value_for_field(field)
    };
    let signed = |number: i64| {
        if matches!(encoding, ScalarEncoding::ZigZag) { wire::zigzag(number) } else { number as u64 }
    };
    let default = match default {
        Value::Bool(value) => (value.into(), Vec::new()),
        Value::I32(number) | Value::EnumNumber(number) => (signed(number.into()), Vec::new()),
        Value::I64(number) => (signed(number), Vec::new()),
        Value::U32(number) => (number.into(), Vec::new()),
        Value::U64(number) => (number, Vec::new()),
        Value::F32(number) => (number.to_bits().into(), Vec::new()),
        Value::F64(number) => (number.to_bits(), Vec::new()),
        Value::String(text) => (0, text.into_bytes()),
        Value::Bytes(bytes) => (0, bytes.to_vec()),
        Value::Message(_) | Value::List(_) | Value::Map(_) => (0, Vec::new()),
    };
    Ok(Item::Scalar(Scalar { encoding, wire_type, default }))
}

fn enum_encoding(descriptor: &EnumDescriptor) -> ScalarEncoding {
    let names = descriptor
        .enum_descriptor_proto()
        .value
        .iter()
        .map(|value| (value.number(), value.name().to_owned()));
    ScalarEncoding::Enum {
        names: names.collect(),
        is_closed: descriptor.parent_file().syntax() == Syntax::Proto2,
    }
}
