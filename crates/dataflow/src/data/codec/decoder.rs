//! The deserializer of the tagged format. Fields and variants are matched by name, so the type may have
//! changed since the value was written.

use serde::de::value::BorrowedStrDeserializer;
use serde::de::{
    Deserialize, DeserializeSeed, Deserializer, EnumAccess, IgnoredAny, MapAccess, SeqAccess, VariantAccess,
    Visitor,
};

use super::CodecError;
use super::tag::Tag;

type Result<T> = std::result::Result<T, CodecError>;

/// Bounds the recursion, so that corrupt bytes cannot overflow the stack.
const MAX_DEPTH: usize = 256;

/// A field of a stored value. Its value is located by the number of bytes that remain in the buffer.
pub(super) struct StoredField<'de> {
    pub(super) name: &'de str,
    pub(super) remaining_at_start: usize,
    pub(super) remaining_at_end: usize,
}

/// Reads values from a buffer.
pub(super) struct Decoder<'de> {
    pub(super) rest: &'de [u8],
    depth: usize,
    /// The length of `rest` at the start of the last value that was ignored.
    remaining_at_last_ignored: usize,
    /// Whether a struct has ignored a stored field.
    pub(super) has_ignored_field: bool,
    /// Whether a struct ignored one stored field and lacked another. Such a struct may serialize a field
    /// under a name that it does not deserialize.
    pub(super) may_have_misnamed_field: bool,
}

impl<'de> Decoder<'de> {
    pub(super) fn new(bytes: &'de [u8]) -> Self {
        Self {
            rest: bytes,
            depth: 0,
            remaining_at_last_ignored: usize::MAX,
            has_ignored_field: false,
            may_have_misnamed_field: false,
        }
    }

    /// Skips a value, and lists all map entries inside it that have a string key, in stored order.
    pub(super) fn list_fields(&mut self, fields: &mut Vec<StoredField<'de>>) -> Result<()> {
        let tag = self.peek()?;
        if !matches!(tag, Tag::Some | Tag::Seq | Tag::Map) {
            return self.deserialize_any(IgnoredAny).map(drop);
        }
        self.next_tag()?;
        self.descend()?;
        if tag == Tag::Some {
            self.list_fields(fields)?;
            self.depth -= 1;
            return Ok(());
        }
        while self.peek()? != Tag::End {
            if tag == Tag::Map && self.peek()? == Tag::Str {
                let name = self.name()?;
                let index = fields.len();
                fields.push(StoredField { name, remaining_at_start: self.rest.len(), remaining_at_end: 0 });
                self.list_fields(fields)?;
                fields[index].remaining_at_end = self.rest.len();
            } else {
                (0..if tag == Tag::Map { 2 } else { 1 }).try_for_each(|_| self.list_fields(fields))?;
            }
        }
        self.ascend()
    }

    fn peek(&self) -> Result<Tag> {
        Ok(Tag::split(self.rest)?.0)
    }

    fn next_tag(&mut self) -> Result<Tag> {
        let (tag, rest) = Tag::split(self.rest)?;
        self.rest = rest;
        Ok(tag)
    }

    fn read_scalar<T: Deserialize<'de>>(&mut self) -> Result<T> {
        let (value, rest) = postcard::take_from_bytes(self.rest)?;
        self.rest = rest;
        Ok(value)
    }

    fn name(&mut self) -> Result<&'de str> {
        self.rest = Tag::Str.strip(self.rest)?;
        self.read_scalar()
    }

    fn descend(&mut self) -> Result<()> {
        self.depth += 1;
        match self.depth > MAX_DEPTH {
            true => Err(CodecError::new(format_args!("it is nested more than {MAX_DEPTH} levels deep"))),
            false => Ok(()),
        }
    }

    /// Leaves a sequence or map, which must have been read to its end.
    fn ascend(&mut self) -> Result<()> {
        self.depth -= 1;
        self.rest = Tag::End.strip(self.rest)?;
        Ok(())
    }

    /// Rejects the next value if its stored type is in `inexact`, because converting it to `float` could
    /// round.
    fn reject_rounding(&self, float: &str, inexact: &[Tag]) -> Result<()> {
        match self.peek()? {
            tag if inexact.contains(&tag) => Err(CodecError::new(format_args!(
                "the stored type is {tag:?}, which does not fit into {float}"
            ))),
            _ => Ok(()),
        }
    }
}

impl<'de> Deserializer<'de> for &mut Decoder<'de> {
    type Error = CodecError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.next_tag()? {
            Tag::End => Err(CodecError::new("a value is missing")),
            Tag::Unit => visitor.visit_unit(),
            Tag::None => visitor.visit_none(),
            Tag::Some => {
                self.descend()?;
                let value = visitor.visit_some(&mut *self);
                self.depth -= 1;
                value
            }
            Tag::Seq => {
                self.descend()?;
                let value = visitor.visit_seq(&mut *self)?;
                self.ascend().map(|()| value)
            }
            Tag::Map => {
                self.descend()?;
                let value = visitor.visit_map(&mut *self)?;
                self.ascend().map(|()| value)
            }
            Tag::Str => visitor.visit_borrowed_str(self.read_scalar()?),
            Tag::Bytes => visitor.visit_borrowed_bytes(self.read_scalar()?),
            Tag::Bool => visitor.visit_bool(self.read_scalar()?),
            Tag::Char => visitor.visit_char(self.read_scalar()?),
            Tag::I8 => visitor.visit_i8(self.read_scalar()?),
            Tag::I16 => visitor.visit_i16(self.read_scalar()?),
            Tag::I32 => visitor.visit_i32(self.read_scalar()?),
            Tag::I64 => visitor.visit_i64(self.read_scalar()?),
            Tag::I128 => visitor.visit_i128(self.read_scalar()?),
            Tag::U8 => visitor.visit_u8(self.read_scalar()?),
            Tag::U16 => visitor.visit_u16(self.read_scalar()?),
            Tag::U32 => visitor.visit_u32(self.read_scalar()?),
            Tag::U64 => visitor.visit_u64(self.read_scalar()?),
            Tag::U128 => visitor.visit_u128(self.read_scalar()?),
            Tag::F32 => visitor.visit_f32(self.read_scalar()?),
            Tag::F64 => visitor.visit_f64(self.read_scalar()?),
        }
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 char str string bytes byte_buf unit unit_struct seq tuple
        tuple_struct map identifier
    }

    fn deserialize_f32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.reject_rounding("f32", &[Tag::F64, Tag::I32, Tag::I64, Tag::U32, Tag::U64])?;
        self.deserialize_any(visitor)
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.reject_rounding("f64", &[Tag::I64, Tag::U64])?;
        self.deserialize_any(visitor)
    }

    /// Reads an `Option`. Also accepts a bare value, because the field may have become an `Option` since it
    /// was written.
    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let tag = self.peek()?;
        if matches!(tag, Tag::None | Tag::Some) {
            self.next_tag()?;
        }
        if tag == Tag::None {
            return visitor.visit_none();
        }
        self.descend()?;
        let value = visitor.visit_some(&mut *self);
        self.depth -= 1;
        value
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        self.rest = Tag::Map.strip(self.rest)?;
        self.descend()?;
        let mut access = StructFields { decoder: &mut *self, name: "", fields_read: 0, has_ignored: false };
        let value = visitor.visit_map(&mut access)?;
        let StructFields { fields_read: read, has_ignored, .. } = access;
        self.has_ignored_field |= has_ignored;
        self.may_have_misnamed_field |= has_ignored && read < fields.len();
        self.ascend().map(|()| value)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        if self.peek()? == Tag::Str {
            return visitor.visit_enum(BorrowedStrDeserializer::new(self.name()?));
        }
        self.rest = Tag::Map.strip(self.rest)?;
        self.descend()?;
        let value = visitor.visit_enum(&mut *self)?;
        self.ascend().map(|()| value)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let start = self.rest.len();
        Deserializer::deserialize_any(&mut *self, IgnoredAny)?;
        self.remaining_at_last_ignored = start;
        visitor.visit_unit()
    }
}

impl<'de> SeqAccess<'de> for Decoder<'de> {
    type Error = CodecError;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>> {
        if self.peek()? == Tag::End { Ok(None) } else { seed.deserialize(self).map(Some) }
    }
}

impl<'de> MapAccess<'de> for Decoder<'de> {
    type Error = CodecError;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value> {
        seed.deserialize(self)
    }
}

/// Reads the fields of a stored struct, and records whether the type ignores any.
struct StructFields<'r, 'de> {
    decoder: &'r mut Decoder<'de>,
    name: &'de str,
    fields_read: usize,
    has_ignored: bool,
}

impl<'de> MapAccess<'de> for StructFields<'_, 'de> {
    type Error = CodecError;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>> {
        if self.decoder.peek()? == Tag::End {
            return Ok(None);
        }
        self.name = self.decoder.name()?;
        seed.deserialize(BorrowedStrDeserializer::new(self.name)).map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value> {
        let start = self.decoder.rest.len();
        let value = seed.deserialize(&mut *self.decoder).map_err(|error| error.in_field(self.name))?;
        match self.decoder.remaining_at_last_ignored == start {
            true => self.has_ignored = true,
            false => self.fields_read += 1,
        }
        Ok(value)
    }
}

impl<'de> EnumAccess<'de> for &mut Decoder<'de> {
    type Error = CodecError;
    type Variant = Self;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, Self)> {
        Ok((seed.deserialize(&mut *self)?, self))
    }
}

impl<'de> VariantAccess<'de> for &mut Decoder<'de> {
    type Error = CodecError;

    fn unit_variant(self) -> Result<()> {
        Err(CodecError::new("a unit variant was stored with a value"))
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value> {
        self.deserialize_any(visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        self.deserialize_struct("", fields, visitor)
    }
}
