//! Pins the encoding of the handshake, which processes of different releases must be able to exchange.
//!
//! The samples are derived from the types, so they cover every field and variant at any depth. A rename
//! changes only the text of the snapshot. If the bytes of a line change, other releases cannot read that
//! message. Regenerate the snapshot only for renames and appended variants.

use std::fmt::{Debug, Write};

use expect_test::expect_file;
use serde::Serialize;
use serde::de::value::{Error, U32Deserializer};
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error as _, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};

use super::message::{Hello, Welcome};

/// A deserializer that generates sample values. Numbers count up, so that swapped fields change the snapshot.
#[derive(Default)]
struct Sampler {
    /// For each enum in the value, the chosen variant and the number of variants.
    choices: Vec<(u32, usize)>,
    visited_enums: usize,
    counter: u8,
}

impl Sampler {
    fn next_number(&mut self) -> u8 {
        self.counter = self.counter % 100 + 1;
        self.counter
    }

    /// Moves on to the next combination of variants. Returns `false` after the last.
    fn advance(&mut self) -> bool {
        (self.visited_enums, self.counter) = (0, 0);
        while let Some((variant, count)) = self.choices.pop() {
            if variant as usize + 1 < count {
                self.choices.push((variant + 1, count));
                return true;
            }
        }
        false
    }
}

macro_rules! samples {
    ($($method:ident($($arg:ty),*) => |$sampler:ident, $visitor:ident| $value:expr;)*) => {$(
        fn $method<V: Visitor<'de>>(self, $(_: $arg,)* $visitor: V) -> Result<V::Value, Error> {
            let $sampler = self;
            $value
        }
    )*};
}

impl<'de> Deserializer<'de> for &mut Sampler {
    type Error = Error;

    samples! {
        deserialize_any() => |s, v| v.visit_u8(s.next_number());
        deserialize_bool() => |_s, v| v.visit_bool(true);
        // Some string fields must hold JSON, so every sample string is valid JSON.
        deserialize_str() => |_s, v| v.visit_str("{}");
        deserialize_string() => |s, v| s.deserialize_str(v);
        deserialize_bytes() => |s, v| v.visit_bytes(&[s.next_number()]);
        deserialize_byte_buf() => |s, v| s.deserialize_bytes(v);
        deserialize_option() => |s, v| v.visit_some(s);
        deserialize_unit() => |_s, v| v.visit_unit();
        deserialize_newtype_struct(&'static str) => |s, v| v.visit_newtype_struct(s);
        deserialize_seq() => |s, v| v.visit_seq(Elements(s, 1));
        deserialize_map() => |s, v| v.visit_map(Elements(s, 1));
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(Elements(self, length))
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(length, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(fields.len(), visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        if self.visited_enums == self.choices.len() {
            self.choices.push((0, variants.len()));
        }
        self.visited_enums += 1;
        visitor.visit_enum(self)
    }

    serde::forward_to_deserialize_any! {
        i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char unit_struct identifier ignored_any
    }
}

impl<'de> EnumAccess<'de> for &mut Sampler {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        let (variant, _) =
            self.choices.get(self.visited_enums - 1).ok_or_else(|| Error::custom("no choice"))?;
        Ok((seed.deserialize(U32Deserializer::new(*variant))?, self))
    }
}

impl<'de> VariantAccess<'de> for &mut Sampler {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(length, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(fields.len(), visitor)
    }
}

/// The remaining elements of a sequence, or entries of a map.
struct Elements<'a>(&'a mut Sampler, usize);

impl<'de> SeqAccess<'de> for Elements<'_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        let Some(left) = self.1.checked_sub(1) else { return Ok(None) };
        self.1 = left;
        seed.deserialize(&mut *self.0).map(Some)
    }
}

impl<'de> MapAccess<'de> for Elements<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(&mut *self.0)
    }
}

/// Returns one line, with the bytes and the value, per sample of `T`.
pub(crate) fn samples<T: Serialize + DeserializeOwned + Debug>() -> String {
    let mut sampler = Sampler::default();
    let mut lines = String::new();
    loop {
        // A released message that cannot be sampled is missing from the snapshot, which fails the test.
        if let Ok(value) = T::deserialize(&mut sampler) {
            let bytes = postcard::to_vec(&value).expect("encodable");
            writeln!(lines, "{} {value:?}", hex::encode(bytes)).expect("in memory");
        }
        if !sampler.advance() {
            return lines;
        }
    }
}

#[test]
fn handshake_keeps_its_encoding() {
    expect_file!["encodings.txt"].assert_eq(&[samples::<Hello>(), samples::<Welcome>()].join("\n"));
}
