//! A probing deserializer that records what a type's `Deserialize` requests, and responds with synthetic
//! values.
//!
//! It behaves like the positional format: structs are sequences, enums are numbered, and nothing is
//! self-describing.

use std::any::type_name;
use std::collections::HashMap;
use std::fmt::Display;

use serde::de::IntoDeserializer;
use serde::de::value::{BorrowedStrDeserializer, U32Deserializer};
use serde::de::{
    DeserializeSeed, Deserializer, EnumAccess, Error, MapAccess, SeqAccess, VariantAccess, Visitor,
};

use super::shape::{SAMPLE_NUMBERS, SAMPLE_STRINGS, Shape};

/// A tuple with more elements than this is treated as an array.
const MAX_TUPLE_LENGTH: usize = 16;

/// Maximum nesting depth to which a type is probed.
const MAX_DEPTH: usize = 48;

/// Maximum number of values that are requested in one probing run.
const MAX_PARTS: u64 = 20_000;

/// The state shared by all probes of one type.
#[derive(Default)]
pub(super) struct ProbeTrace {
    /// The stack of types being probed, outermost first.
    type_stack: Vec<&'static str>,
    request_count: u64,
    requests_before_run: u64,
    /// How often each variant of an enum was tried.
    pub(super) variant_attempts: HashMap<&'static str, Vec<u32>>,
    /// A non-recursive variant of each enum.
    non_recursive_variants: HashMap<&'static str, (usize, Shape)>,
    /// Whether struct fields are supplied by name, to discover their aliases.
    by_name: bool,
    names: HashMap<&'static str, FieldNames>,
    /// The enums that have aliases, and therefore list more names than variants. They are discovered only if
    /// `by_name` is set.
    aliased_enums: HashMap<&'static str, AliasedEnum>,
    /// Whether the shape is already known, so that probing now samples each variant in turn.
    is_sampling: bool,
}

struct AliasedEnum {
    name: &'static str,
    /// The names and aliases of all variants.
    names: &'static [&'static str],
    variants: usize,
}

/// The known field names and aliases of a struct.
#[derive(Default)]
struct FieldNames {
    /// The field aliases.
    aliases: Vec<&'static str>,
    /// The primary names of the fields that have aliases, by field index.
    primary_names: HashMap<usize, &'static str>,
}

impl ProbeTrace {
    /// Creates a trace that distinguishes primary field names from aliases.
    pub(super) fn by_name() -> Self {
        Self { by_name: true, ..Self::default() }
    }

    pub(super) fn begin_sampling(&mut self) {
        self.is_sampling = true;
        self.variant_attempts.clear();
    }

    /// All names and aliases of the enum whose shape has the variants `listed`; `None` if no aliases were found.
    pub(super) fn names_with_aliases(&self, name: &str, listed: &[&str]) -> Option<&'static [&'static str]> {
        let is_match =
            |aliased: &&AliasedEnum| aliased.name == name && aliased.names[..aliased.variants] == *listed;
        self.aliased_enums.values().find(is_match).map(|aliased| aliased.names)
    }

    pub(super) fn begin_run(&mut self) {
        self.type_stack.clear();
        self.requests_before_run = self.request_count;
    }

    /// Returns the sequence number of the latest request for a primitive.
    pub(super) fn last_request(&self) -> u64 {
        self.request_count
    }

    fn count_request(&mut self) -> Result<u64, ProbeAbort> {
        self.request_count += 1;
        if self.request_count - self.requests_before_run > MAX_PARTS {
            Err(ProbeAbort::Unsupported)
        } else {
            Ok(self.request_count)
        }
    }
}

/// Why a run of `Deserialize` ended early.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProbeAbort {
    /// The type rejected a synthetic value.
    Value,
    /// The type is recursive. The next run terminates the recursion.
    Recursion,
    /// The type requests something that the codec cannot supply, or is too large.
    Unsupported,
    /// The field with this name was supplied twice.
    DuplicateField(&'static str),
    /// A field alias was discovered. The next run takes it into account.
    AliasFound,
    /// The enum has no variant with this index.
    NoSuchVariant,
}

impl Display for ProbeAbort {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{self:?}")
    }
}

impl std::error::Error for ProbeAbort {}

impl Error for ProbeAbort {
    fn custom<T: Display>(_: T) -> Self {
        Self::Value
    }

    fn duplicate_field(field: &'static str) -> Self {
        Self::DuplicateField(field)
    }
}

/// A deserializer that records the [`Shape`] of one part of a type.
pub(super) struct Probe<'a> {
    shape: &'a mut Shape,
    trace: &'a mut ProbeTrace,
}

impl<'a> Probe<'a> {
    pub(super) fn new(shape: &'a mut Shape, trace: &'a mut ProbeTrace) -> Self {
        Self { shape, trace }
    }

    /// Records a primitive, and returns the index of the sample value to supply.
    fn record_leaf(self, kind: &'static str) -> Result<usize, ProbeAbort> {
        let request_number = self.trace.count_request()?;
        if let Shape::Leaf { attempt, asked, .. } = self.shape {
            *asked = request_number;
            return Ok(*attempt);
        }
        *self.shape = Shape::Leaf { kind, attempt: 0, asked: request_number };
        Ok(0)
    }

    fn sample_number(self, kind: &'static str) -> Result<u8, ProbeAbort> {
        Ok(SAMPLE_NUMBERS[self.record_leaf(kind)? % SAMPLE_NUMBERS.len()])
    }

    fn sample_string(self) -> Result<&'static str, ProbeAbort> {
        Ok(SAMPLE_STRINGS[self.record_leaf("String")? % SAMPLE_STRINGS.len()])
    }

    /// Probes the type that `V` produces with `visit`, unless that type is already being probed.
    fn probe_nested<V, R>(
        self,
        name: &'static str,
        initial_shape: impl FnOnce() -> Shape,
        visit: impl FnOnce(&mut Shape, &mut ProbeTrace) -> Result<R, ProbeAbort>,
    ) -> Result<R, ProbeAbort> {
        self.trace.count_request()?;
        let identity = type_name::<V>();
        if self.trace.type_stack.len() >= MAX_DEPTH {
            return Err(ProbeAbort::Unsupported);
        }
        if !name.is_empty() && self.trace.type_stack.contains(&identity) {
            *self.shape = Shape::Recursive(name);
            return Err(ProbeAbort::Recursion);
        }

        if matches!(self.shape, Shape::Unseen) {
            *self.shape = initial_shape();
        }

        self.trace.type_stack.push(identity);
        let result = visit(self.shape, self.trace);
        self.trace.type_stack.pop();
        result
    }

    fn probe_tuple<'de, V: Visitor<'de>>(
        self,
        name: &'static str,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, ProbeAbort> {
        let initial_shape = || match length > MAX_TUPLE_LENGTH {
            true => Shape::Array(Box::new(Shape::Unseen), length),
            false => Shape::Tuple(name, vec![Shape::Unseen; length]),
        };
        self.probe_nested::<V, _>(name, initial_shape, |shape, trace| match shape {
            Shape::Tuple(_, parts) => visitor.visit_seq(TupleElements { parts: parts.iter_mut(), trace }),
            Shape::Array(inner, length) => {
                visitor.visit_seq(UniformElements { shape: inner, remaining: *length, trace })
            }
            _ => Err(ProbeAbort::Unsupported),
        })
    }

    fn probe_fields<'de, V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ProbeAbort> {
        let initial_shape =
            || Shape::Struct(name, fields.iter().map(|field| (*field, Shape::Unseen)).collect());
        self.probe_nested::<V, _>(name, initial_shape, |shape, trace| match shape {
            Shape::Struct(_, parts) if trace.by_name => supply_fields_by_name(fields, parts, trace, visitor),
            Shape::Struct(_, parts) => {
                visitor.visit_seq(TupleElements { parts: parts.iter_mut().map(|(_, part)| part), trace })
            }
            _ => Err(ProbeAbort::Unsupported),
        })
    }
}

/// Supplies a struct's fields by name. Serde lists all aliases of a field, and rejects a field that is
/// supplied under two of them.
fn supply_fields_by_name<'de, V: Visitor<'de>>(
    fields: &'static [&'static str],
    parts: &mut Vec<(&'static str, Shape)>,
    trace: &mut ProbeTrace,
    visitor: V,
) -> Result<V::Value, ProbeAbort> {
    let identity = type_name::<V>();
    let mut access = NamedFieldAccess {
        identity,
        fields: fields.iter(),
        name: "",
        count: 0,
        parts: &mut *parts,
        trace: &mut *trace,
    };
    let result = visitor.visit_map(&mut access);
    let name = access.name;
    let count = access.count;

    match result {
        Err(ProbeAbort::DuplicateField(primary_name)) if count > 0 => {
            let names = trace.names.entry(identity).or_default();
            names.aliases.push(name);
            names.primary_names.insert(count - 1, primary_name);
            Err(ProbeAbort::AliasFound)
        }
        Ok(value) => {
            parts.truncate(count);
            Ok(value)
        }
        Err(abort) => Err(abort),
    }
}

/// Supplies the fields of a struct, each under one of its names.
struct NamedFieldAccess<'a> {
    identity: &'static str,
    fields: std::slice::Iter<'static, &'static str>,
    /// The most recently supplied field name.
    name: &'static str,
    /// The number of field values supplied so far.
    count: usize,
    parts: &'a mut Vec<(&'static str, Shape)>,
    trace: &'a mut ProbeTrace,
}

impl<'de> MapAccess<'de> for &mut NamedFieldAccess<'_> {
    type Error = ProbeAbort;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, ProbeAbort> {
        let names = self.trace.names.get(self.identity);
        let is_alias = |name: &&'static str| names.is_some_and(|names| names.aliases.contains(name));
        let next = self.fields.by_ref().copied().find(|name| !is_alias(name));
        let Some(name) = next else { return Ok(None) };
        self.name = name;
        seed.deserialize(BorrowedStrDeserializer::<ProbeAbort>::new(name)).map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, ProbeAbort> {
        let primary_name =
            self.trace.names.get(self.identity).and_then(|names| names.primary_names.get(&self.count));
        let primary_name = primary_name.copied().unwrap_or(self.name);
        let Some((name, shape)) = self.parts.get_mut(self.count) else { return Err(ProbeAbort::Unsupported) };
        *name = primary_name;
        self.count += 1;
        seed.deserialize(Probe { shape, trace: &mut *self.trace })
    }
}

/// Supplies the elements of a tuple or struct, each of which has its own shape.
struct TupleElements<'a, I> {
    parts: I,
    trace: &'a mut ProbeTrace,
}

impl<'de, 'a, I: Iterator<Item = &'a mut Shape>> SeqAccess<'de> for TupleElements<'_, I> {
    type Error = ProbeAbort;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, ProbeAbort> {
        self.parts.next().map(|shape| seed.deserialize(Probe { shape, trace: self.trace })).transpose()
    }

    fn size_hint(&self) -> Option<usize> {
        self.parts.size_hint().1
    }
}

/// Supplies sequence elements that all have the same shape.
struct UniformElements<'a> {
    shape: &'a mut Shape,
    remaining: usize,
    trace: &'a mut ProbeTrace,
}

impl<'de> SeqAccess<'de> for UniformElements<'_> {
    type Error = ProbeAbort;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, ProbeAbort> {
        if self.remaining == 0 {
            return Ok(None);
        }
        self.remaining -= 1;
        seed.deserialize(Probe { shape: self.shape, trace: self.trace }).map(Some)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.remaining)
    }
}

/// Supplies at most one map entry.
struct Entry<'a> {
    entry: &'a mut (Shape, Shape),
    remaining: usize,
    trace: &'a mut ProbeTrace,
}

impl<'de> MapAccess<'de> for Entry<'_> {
    type Error = ProbeAbort;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, ProbeAbort> {
        if self.remaining == 0 {
            return Ok(None);
        }
        self.remaining -= 1;
        seed.deserialize(Probe { shape: &mut self.entry.0, trace: self.trace }).map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, ProbeAbort> {
        seed.deserialize(Probe { shape: &mut self.entry.1, trace: self.trace })
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.remaining)
    }
}

/// The enum variant that this run probes.
struct ProbedVariant<'a> {
    index: usize,
    shape: &'a mut Shape,
    trace: &'a mut ProbeTrace,
}

impl<'de> EnumAccess<'de> for ProbedVariant<'_> {
    type Error = ProbeAbort;
    type Variant = Self;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, Self), ProbeAbort> {
        let index: U32Deserializer<ProbeAbort> = (self.index as u32).into_deserializer();
        let by_name = self.trace.by_name;
        let variant =
            seed.deserialize(index).map_err(|e| if by_name { ProbeAbort::NoSuchVariant } else { e })?;
        Ok((variant, self))
    }
}

impl<'de> VariantAccess<'de> for ProbedVariant<'_> {
    type Error = ProbeAbort;

    fn unit_variant(self) -> Result<(), ProbeAbort> {
        *self.shape = Shape::Unit("");
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, ProbeAbort> {
        seed.deserialize(Probe { shape: self.shape, trace: self.trace })
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, ProbeAbort> {
        Probe { shape: self.shape, trace: self.trace }.probe_tuple("", length, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ProbeAbort> {
        Probe { shape: self.shape, trace: self.trace }.probe_fields("", fields, visitor)
    }
}

macro_rules! numbers {
    ($($method:ident $visit:ident $kind:ty),*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ProbeAbort> {
            visitor.$visit(<$kind>::from(self.sample_number(stringify!($kind))?))
        }
    )*};
}

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = ProbeAbort;

    numbers! {
        deserialize_i16 visit_i16 i16, deserialize_i32 visit_i32 i32, deserialize_i64 visit_i64 i64,
        deserialize_i128 visit_i128 i128, deserialize_u8 visit_u8 u8, deserialize_u16 visit_u16 u16,
        deserialize_u32 visit_u32 u32, deserialize_u64 visit_u64 u64, deserialize_u128 visit_u128 u128,
        deserialize_f32 visit_f32 f32, deserialize_f64 visit_f64 f64
    }

    fn deserialize_i8<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ProbeAbort> {
        visitor.visit_i8(self.sample_number("i8")? as i8)
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ProbeAbort> {
        visitor.visit_bool(self.record_leaf("bool")? == 0)
    }

    fn deserialize_char<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ProbeAbort> {
        visitor.visit_char(char::from(b'a' + self.sample_number("char")?))
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ProbeAbort> {
        visitor.visit_borrowed_str(self.sample_string()?)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ProbeAbort> {
        visitor.visit_borrowed_str(self.sample_string()?)
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ProbeAbort> {
        // Supply 16 bytes when probing by name, as a UUID requires. Otherwise supply none, so that state
        // fingerprints stay unchanged.
        let bytes: &[u8] = if self.trace.by_name { &[0; 16] } else { &[] };
        self.record_leaf("bytes")?;
        visitor.visit_borrowed_bytes(bytes)
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ProbeAbort> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ProbeAbort> {
        let initial_shape = || Shape::Option(Box::new(Shape::Unseen));
        self.probe_nested::<V, _>("", initial_shape, |shape, trace| match shape {
            Shape::Option(inner) if inner.is_infinite() => visitor.visit_none(),
            Shape::Option(inner) => visitor.visit_some(Probe { shape: inner, trace }),
            _ => Err(ProbeAbort::Unsupported),
        })
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ProbeAbort> {
        *self.shape = Shape::Unit("");
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, ProbeAbort> {
        *self.shape = Shape::Unit(name);
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, ProbeAbort> {
        let initial_shape = || Shape::Tuple(name, vec![Shape::Unseen]);
        self.probe_nested::<V, _>(name, initial_shape, |shape, trace| match shape {
            Shape::Tuple(_, parts) => match parts.first_mut() {
                Some(shape) => visitor.visit_newtype_struct(Probe { shape, trace }),
                None => Err(ProbeAbort::Unsupported),
            },
            _ => Err(ProbeAbort::Unsupported),
        })
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ProbeAbort> {
        let initial_shape = || Shape::Sequence(Box::new(Shape::Unseen));
        self.probe_nested::<V, _>("", initial_shape, |shape, trace| match shape {
            Shape::Sequence(inner) => {
                let left = usize::from(!inner.is_infinite());
                visitor.visit_seq(UniformElements { shape: inner, remaining: left, trace })
            }
            _ => Err(ProbeAbort::Unsupported),
        })
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ProbeAbort> {
        let initial_shape = || Shape::Map(Box::new((Shape::Unseen, Shape::Unseen)));
        self.probe_nested::<V, _>("", initial_shape, |shape, trace| match shape {
            Shape::Map(entry) => {
                let left = usize::from(!(entry.0.is_infinite() || entry.1.is_infinite()));
                visitor.visit_map(Entry { entry, remaining: left, trace })
            }
            _ => Err(ProbeAbort::Unsupported),
        })
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, ProbeAbort> {
        self.probe_tuple("", length, visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, ProbeAbort> {
        self.probe_tuple(name, length, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ProbeAbort> {
        self.probe_fields(name, fields, visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ProbeAbort> {
        let identity = type_name::<V>();
        if self.trace.type_stack.contains(&identity) {
            *self.shape = Shape::Recursive(name);
            let (index, mut shape) =
                self.trace.non_recursive_variants.get(identity).cloned().ok_or(ProbeAbort::Recursion)?;
            return visitor.visit_enum(ProbedVariant { index, shape: &mut shape, trace: self.trace });
        }
        let initial_shape =
            || Shape::Enum(name, variants.iter().map(|variant| (*variant, Shape::Unseen)).collect());
        self.probe_nested::<V, _>(name, initial_shape, |shape, trace| {
            let Shape::Enum(_, parts) = shape else { return Err(ProbeAbort::Unsupported) };
            if let Some(aliased) = trace.aliased_enums.get(identity) {
                parts.truncate(aliased.variants);
            }
            // Choose the least-tried unexplored variant, or else a non-recursive one.
            let tried = trace.variant_attempts.entry(identity).or_insert_with(|| vec![0; parts.len()]);
            let is_wanted = |i: &usize| trace.is_sampling || !parts[*i].1.is_explored();
            let least_tried = (0..parts.len()).filter(is_wanted).min_by_key(|i| tried[*i]);
            let index = least_tried.or_else(|| parts.iter().position(|(_, part)| !part.is_infinite()));
            let index = index.ok_or(ProbeAbort::Unsupported)?;
            tried[index] += 1;
            let part = &mut parts[index].1;
            let value = match visitor.visit_enum(ProbedVariant { index, shape: part, trace }) {
                Err(ProbeAbort::NoSuchVariant) => {
                    trace
                        .aliased_enums
                        .insert(identity, AliasedEnum { name, names: variants, variants: index });
                    return Err(ProbeAbort::AliasFound);
                }
                value => value?,
            };
            if part.is_explored() && !part.is_infinite() {
                trace.non_recursive_variants.entry(identity).or_insert_with(|| (index, part.clone()));
            }
            Ok(value)
        })
    }

    /// Unsupported, because the positional format is not self-describing.
    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, ProbeAbort> {
        *self.shape = Shape::Unsupported;
        Err(ProbeAbort::Unsupported)
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ProbeAbort> {
        self.deserialize_any(visitor)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ProbeAbort> {
        self.deserialize_any(visitor)
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}
