//! Estimates the memory use of user values by walking their `Serialize` implementation, since nothing else is
//! known about their types.
//!
//! Invariant: the cost is bounded, however large a value is. The first elements of a collection, and a few
//! keys of a store, serve as samples.

use std::fmt::Display;

use serde::ser::{self, Serialize};
use streamkeeper_dataflow::data::key_group::hash_i64;

/// The number of elements that are sampled per collection.
const SAMPLE_ELEMENTS: usize = 4;
/// The number of keys that are sampled per store.
const SAMPLE_KEYS: usize = 256;

/// The maximum depth to which nested collections are sampled.
const MAX_DEPTH: u32 = 6;

/// The allocator's overhead per allocation.
const ALLOCATION_OVERHEAD: usize = 16;

/// The seed that selects the sampled keys.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sample(pub(super) u64);

impl Sample {
    /// Estimates the sum of `bytes(index)` over `0..len`, from evenly spaced indices.
    fn sum(self, len: usize, bytes: impl Fn(usize) -> usize) -> usize {
        let step = len.div_ceil(SAMPLE_KEYS).max(1);
        let first_index = hash_i64(self.0.cast_signed()) as usize % step;
        (first_index..len).step_by(step).map(bytes).sum::<usize>() * step
    }

    /// Estimates the sum of `bytes(part, index)` over all indices of parts with these lengths.
    pub(crate) fn sum_over_parts(
        self,
        lengths: impl Iterator<Item = usize>,
        bytes: impl Fn(usize, usize) -> usize,
    ) -> usize {
        let mut total = 0;
        let starts = Vec::from_iter(lengths.map(|len| {
            total += len;
            total - len
        }));
        self.sum(total, |index| {
            let part = starts.partition_point(|start| *start <= index) - 1;
            bytes(part, index - starts[part])
        })
    }
}

/// Estimates a value's heap use, excluding its inline size.
pub(crate) fn heap_bytes<T: Serialize>(value: &T) -> usize {
    if std::mem::needs_drop::<T>() { heap_bytes_at_depth(value, 0) } else { 0 }
}

fn heap_bytes_at_depth<T: Serialize + ?Sized>(value: &T, depth: u32) -> usize {
    let mut counter = SizeCounter { bytes: 0, depth };
    // If serialization fails, use the bytes counted so far.
    let _ = value.serialize(&mut counter);
    counter.bytes
}

/// A serializer that adds up the estimated size of a value, and writes nothing.
struct SizeCounter {
    bytes: usize,
    depth: u32,
}

type CountResult<T = ()> = Result<T, std::fmt::Error>;

impl SizeCounter {
    fn add_allocation(&mut self, bytes: usize) -> CountResult {
        self.bytes += if bytes == 0 { 0 } else { bytes + ALLOCATION_OVERHEAD };
        Ok(())
    }

    /// Estimates the size of a collection element, assuming 50% spare capacity from growth.
    fn element_bytes<T: Serialize + ?Sized>(&self, size: usize, value: &T) -> usize {
        size * 3 / 2 + if self.depth < MAX_DEPTH { heap_bytes_at_depth(value, self.depth + 1) } else { 0 }
    }

    fn add_collection<I: Iterator>(
        &mut self,
        elements: I,
        bytes: impl Fn(&Self, I::Item) -> usize,
    ) -> CountResult {
        let len = elements.size_hint().0;
        let sample = elements.take(if len == 0 { usize::MAX } else { SAMPLE_ELEMENTS });
        let (seen, sum) = sample.fold((0, 0), |(seen, sum), element| (seen + 1, sum + bytes(self, element)));
        self.add_allocation(sum * len.max(seen) / seen.max(1))
    }
}

/// Estimates the inline size of a referenced value. `size_of` cannot be used: collections serialize
/// references, and serde does not expose the referent's size.
fn inline_bytes<T: Serialize + ?Sized>(value: &T) -> usize {
    let mut counter = SizeCounter { bytes: 0, depth: INLINE_ONLY_DEPTH };
    let _ = value.serialize(&mut counter);
    counter.bytes
}

/// A sentinel depth that makes a [`SizeCounter`] count a value's inline size instead of its heap use.
const INLINE_ONLY_DEPTH: u32 = u32::MAX;

/// The inline size of a `String` or `Vec`.
const VEC_HEADER_BYTES: usize = 3 * size_of::<usize>();

macro_rules! primitives {
    ($($method:ident: $t:ty),*) => {$(
        fn $method(self, _: $t) -> CountResult {
            self.bytes += if self.depth == INLINE_ONLY_DEPTH { size_of::<$t>() } else { 0 };
            Ok(())
        }
    )*};
}

macro_rules! compound {
    ($($method:ident($($t:ty),*) -> $with:ident),*) => {$(
        type $with = Self;

        fn $method(self, $(_: $t),*) -> CountResult<Self> {
            Ok(self)
        }
    )*};
}

impl ser::Serializer for &mut SizeCounter {
    type Ok = ();
    type Error = std::fmt::Error;

    primitives!(serialize_bool: bool, serialize_char: char, serialize_f32: f32, serialize_f64: f64);
    primitives!(serialize_i8: i8, serialize_i16: i16, serialize_i32: i32, serialize_i64: i64, serialize_i128: i128);
    primitives!(serialize_u8: u8, serialize_u16: u16, serialize_u32: u32, serialize_u64: u64, serialize_u128: u128);
    compound!(
        serialize_seq(Option<usize>) -> SerializeSeq,
        serialize_map(Option<usize>) -> SerializeMap,
        serialize_tuple(usize) -> SerializeTuple,
        serialize_tuple_struct(&'static str, usize) -> SerializeTupleStruct,
        serialize_struct(&'static str, usize) -> SerializeStruct,
        serialize_tuple_variant(&'static str, u32, &'static str, usize) -> SerializeTupleVariant,
        serialize_struct_variant(&'static str, u32, &'static str, usize) -> SerializeStructVariant
    );

    fn serialize_str(self, text: &str) -> CountResult {
        self.serialize_bytes(text.as_bytes())
    }

    fn serialize_bytes(self, bytes: &[u8]) -> CountResult {
        if self.depth == INLINE_ONLY_DEPTH { self.add_vec_header() } else { self.add_allocation(bytes.len()) }
    }

    /// Assumes that a non-string that is serialized as text, such as a date, is small.
    fn collect_str<T: Display + ?Sized>(self, _: &T) -> CountResult {
        self.serialize_u128(0)
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, elements: I) -> CountResult {
        if self.depth == INLINE_ONLY_DEPTH {
            return self.add_vec_header();
        }
        self.add_collection(elements.into_iter(), |this, element| {
            this.element_bytes(inline_bytes(&element), &element)
        })
    }

    fn collect_map<K: Serialize, V: Serialize, I: IntoIterator<Item = (K, V)>>(
        self,
        entries: I,
    ) -> CountResult {
        self.collect_seq(entries)
    }

    fn serialize_none(self) -> CountResult {
        self.serialize_u64(0)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> CountResult {
        value.serialize(self)
    }

    fn serialize_unit(self) -> CountResult {
        Ok(())
    }

    fn serialize_unit_struct(self, _: &'static str) -> CountResult {
        Ok(())
    }

    fn serialize_unit_variant(self, _: &'static str, _: u32, _: &'static str) -> CountResult {
        self.serialize_u8(0)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &'static str, value: &T) -> CountResult {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T>(self, _: &'static str, _: u32, _: &'static str, value: &T) -> CountResult
    where
        T: Serialize + ?Sized,
    {
        value.serialize(self)
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

impl SizeCounter {
    fn add_vec_header(&mut self) -> CountResult {
        self.bytes += VEC_HEADER_BYTES;
        Ok(())
    }

    /// Counts a field, which is stored inline in its struct.
    fn add_field<T: Serialize + ?Sized>(&mut self, value: &T) -> CountResult {
        value.serialize(self)
    }

    /// Counts an element of a collection that serializes its elements individually.
    fn add_element<T: Serialize + ?Sized>(&mut self, value: &T) -> CountResult {
        if self.depth != INLINE_ONLY_DEPTH {
            self.bytes += self.element_bytes(inline_bytes(value), value);
        }
        Ok(())
    }
}

macro_rules! impl_compound_serializers {
    ($($serializer:ident: $($method:ident($($t:ty)?) => $count:ident),+;)*) => {$(
        impl ser::$serializer for &mut SizeCounter {
            type Ok = ();
            type Error = std::fmt::Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $(_: $t,)? value: &T) -> CountResult {
                self.$count(value)
            })+

            fn end(self) -> CountResult {
                Ok(())
            }
        }
    )*};
}

impl_compound_serializers! {
    SerializeSeq: serialize_element() => add_element;
    SerializeMap: serialize_key() => add_element, serialize_value() => add_element;
    SerializeTuple: serialize_element() => add_field;
    SerializeTupleStruct: serialize_field() => add_field;
    SerializeTupleVariant: serialize_field() => add_field;
    SerializeStruct: serialize_field(&'static str) => add_field;
    SerializeStructVariant: serialize_field(&'static str) => add_field;
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    #[derive(Clone, serde::Serialize)]
    struct Order {
        id: u64,
        note: Option<String>,
        prices: Vec<f64>,
    }

    #[test]
    fn heap_estimate_is_between_one_and_two_times_the_actual_size() {
        let order = Order { id: 1, note: Some("x".repeat(100)), prices: vec![0.5; 50] };
        let orders: HashMap<u32, Order> = (0..1000).map(|n| (n, order.clone())).collect();
        for (estimate, bytes) in [
            (heap_bytes(&"x".repeat(1000)), 1000),
            (heap_bytes(&vec![0u8; 1 << 20]), 1 << 20),
            (heap_bytes(&order), 500),
            (heap_bytes(&orders), 1000 * (500 + size_of::<(u32, Order)>())),
            (Sample(3).sum(100_000, |n| n % 10), 400_000),
        ] {
            assert!((bytes..2 * bytes).contains(&estimate), "{estimate} for {bytes}");
        }
        assert_eq!(heap_bytes(&(1u64, [2u8; 30], String::new())), 0);
    }
}
