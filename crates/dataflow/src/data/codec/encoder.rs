//! The serializer of both the positional (`postcard`) and the tagged format, which adds type tags and names.
//!
//! Invariant: the positional output is byte for byte that of `postcard`. Where `postcard` would silently omit
//! a field, this serializer fails.

use std::convert::Infallible;
use std::fmt::Display;

use postcard::ser_flavors::Flavor;
use serde::ser::{self, Serialize, Serializer};

use super::CodecError;
use super::tag::Tag;

type Result<T = ()> = std::result::Result<T, CodecError>;

/// The variant and field counts that a type's `Deserialize` expects, by name. Serde does not report a skipped
/// tuple field or a variant with `skip_deserializing`, so the encoder detects them by comparing these counts.
#[derive(Debug, Default)]
pub(super) struct Arities {
    /// The number of variants of each enum.
    pub(super) enums: Vec<(&'static str, usize)>,
    /// The number of fields of each tuple struct and tuple variant.
    pub(super) tuples: Vec<(&'static str, usize)>,
}

/// A variant as `Serialize` reports it: the enum's name, the index and the variant's name.
pub(super) type VariantName = (&'static str, u32, &'static str);

struct Append<'a>(&'a mut Vec<u8>);

impl Flavor for Append<'_> {
    type Output = ();
    type PushError = Infallible;
    type FinalizeError = Infallible;

    #[inline]
    fn try_push(&mut self, byte: u8) -> std::result::Result<(), Infallible> {
        self.0.push(byte);
        Ok(())
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> std::result::Result<(), Infallible> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }

    fn finalize(self) -> std::result::Result<(), Infallible> {
        Ok(())
    }
}

/// Appends a value to a buffer.
pub(super) struct Encoder<'a, const TAGGED: bool> {
    out: &'a mut Vec<u8>,
    arities: &'a Arities,
    /// False once an enum or tuple has contradicted `arities`.
    pub(super) matches_arities: bool,
    /// If this is `Some`, it collects the variants that are written in the tagged format.
    pub(super) variants: Option<Vec<VariantName>>,
}

impl<'a, const TAGGED: bool> Encoder<'a, TAGGED> {
    #[inline]
    pub(super) fn new(into: &'a mut Vec<u8>, arities: &'a Arities) -> Self {
        Self { out: into, arities, matches_arities: true, variants: None }
    }

    #[inline]
    fn positional(&mut self) -> postcard::Serializer<Append<'_>> {
        postcard::Serializer::from_flavor(Append(self.out))
    }

    #[inline]
    fn tag(&mut self, tag: Tag) {
        if TAGGED {
            self.out.push(tag as u8);
        }
    }

    /// Starts a sequence or map.
    #[inline]
    fn begin_collection(&mut self, tag: Tag, length: Option<usize>) -> Result {
        self.tag(tag);
        match length {
            _ if TAGGED => Ok(()),
            Some(length) => Ok(length.serialize(&mut self.positional())?),
            None => Err(CodecError::new("the length of a collection is unknown")),
        }
    }

    #[inline]
    fn variant(&mut self, name: &'static str, index: u32, variant: &'static str) -> Result {
        if TAGGED {
            self.variants.iter_mut().for_each(|variants| variants.push((name, index, variant)));
            return self.serialize_str(variant);
        }
        if self.arities.enums.iter().any(|(enum_name, count)| index as usize >= *count && *enum_name == name)
        {
            self.matches_arities = false;
        }
        Ok(index.serialize(&mut self.positional())?)
    }

    #[inline]
    fn check_tuple_arity(&mut self, name: &'static str, length: usize) {
        if self.arities.tuples.iter().any(|(tuple_name, count)| length != *count && *tuple_name == name) {
            self.matches_arities = false;
        }
        self.tag(Tag::Seq);
    }
}

macro_rules! scalars {
    ($($method:ident($type:ty) $tag:ident)*) => {$(
        #[inline]
        fn $method(self, value: $type) -> Result {
            self.tag(Tag::$tag);
            Ok(Serializer::$method(&mut self.positional(), value)?)
        }
    )*};
}

impl<const TAGGED: bool> Serializer for &mut Encoder<'_, TAGGED> {
    type Ok = ();
    type Error = CodecError;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    scalars! {
        serialize_bool(bool) Bool serialize_char(char) Char serialize_str(&str) Str serialize_bytes(&[u8]) Bytes
        serialize_i8(i8) I8 serialize_i16(i16) I16 serialize_i32(i32) I32 serialize_i64(i64) I64 serialize_i128(i128) I128
        serialize_u8(u8) U8 serialize_u16(u16) U16 serialize_u32(u32) U32 serialize_u64(u64) U64 serialize_u128(u128) U128
        serialize_f32(f32) F32 serialize_f64(f64) F64
    }

    fn collect_str<T: Display + ?Sized>(self, value: &T) -> Result {
        self.tag(Tag::Str);
        Ok(Serializer::collect_str(&mut self.positional(), value)?)
    }

    #[inline]
    fn serialize_none(self) -> Result {
        self.out.push(if TAGGED { Tag::None as u8 } else { 0 });
        Ok(())
    }

    #[inline]
    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result {
        self.out.push(if TAGGED { Tag::Some as u8 } else { 1 });
        value.serialize(self)
    }

    #[inline]
    fn serialize_unit(self) -> Result {
        self.tag(Tag::Unit);
        Ok(())
    }

    #[inline]
    fn serialize_unit_struct(self, _: &'static str) -> Result {
        self.serialize_unit()
    }

    #[inline]
    fn serialize_unit_variant(self, name: &'static str, index: u32, variant: &'static str) -> Result {
        self.variant(name, index, variant)
    }

    #[inline]
    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &'static str, value: &T) -> Result {
        value.serialize(self)
    }

    #[inline]
    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
        value: &T,
    ) -> Result {
        self.tag(Tag::Map);
        self.variant(name, index, variant)?;
        value.serialize(&mut *self)?;
        self.tag(Tag::End);
        Ok(())
    }

    #[inline]
    fn serialize_seq(self, length: Option<usize>) -> Result<Self> {
        self.begin_collection(Tag::Seq, length)?;
        Ok(self)
    }

    #[inline]
    fn serialize_tuple(self, _: usize) -> Result<Self> {
        self.tag(Tag::Seq);
        Ok(self)
    }

    #[inline]
    fn serialize_tuple_struct(self, name: &'static str, length: usize) -> Result<Self> {
        self.check_tuple_arity(name, length);
        Ok(self)
    }

    #[inline]
    fn serialize_tuple_variant(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
        length: usize,
    ) -> Result<Self> {
        self.tag(Tag::Map);
        self.variant(name, index, variant)?;
        self.check_tuple_arity(variant, length);
        Ok(self)
    }

    #[inline]
    fn serialize_map(self, length: Option<usize>) -> Result<Self> {
        self.begin_collection(Tag::Map, length)?;
        Ok(self)
    }

    #[inline]
    fn serialize_struct(self, _: &'static str, _: usize) -> Result<Self> {
        self.tag(Tag::Map);
        Ok(self)
    }

    #[inline]
    fn serialize_struct_variant(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Self> {
        self.tag(Tag::Map);
        self.variant(name, index, variant)?;
        self.tag(Tag::Map);
        Ok(self)
    }

    /// True for the tagged format, because serde reads buffered (`untagged`, `flatten`) values as
    /// human-readable, and the writer must match.
    #[inline]
    fn is_human_readable(&self) -> bool {
        TAGGED
    }
}

macro_rules! compounds {
    ($($trait:ident: $($method:ident)* $(, named $field:ident)?; ends $ends:literal;)*) => {$(
        impl<const TAGGED: bool> ser::$trait for &mut Encoder<'_, TAGGED> {
            type Ok = ();
            type Error = CodecError;

            $(
                #[inline]
                fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result {
                    value.serialize(&mut **self)
                }
            )*

            $(
                #[inline]
                fn $field<T: Serialize + ?Sized>(&mut self, name: &'static str, value: &T) -> Result {
                    if TAGGED {
                        name.serialize(&mut **self)?;
                    }
                    value.serialize(&mut **self)
                }

                fn skip_field(&mut self, _: &'static str) -> Result {
                    if TAGGED { Ok(()) } else { Err(CodecError::new("a field is skipped")) }
                }
            )?

            #[inline]
            fn end(self) -> Result {
                for _ in 0..$ends {
                    self.tag(Tag::End);
                }
                Ok(())
            }
        }
    )*};
}

compounds! {
    SerializeSeq: serialize_element; ends 1;
    SerializeTuple: serialize_element; ends 1;
    SerializeTupleStruct: serialize_field; ends 1;
    SerializeTupleVariant: serialize_field; ends 2;
    SerializeMap: serialize_key serialize_value; ends 1;
    SerializeStruct: , named serialize_field; ends 1;
    SerializeStructVariant: , named serialize_field; ends 2;
}
