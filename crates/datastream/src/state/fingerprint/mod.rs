//! Type fingerprints, which are stored in checkpoints so that state is never read as another type.
//!
//! The [`Shape`] of a type is found by running its `Deserialize` on synthetic values. Invariant: a type has
//! the same fingerprint in every process and build. Two types that the codec reads differently have different
//! fingerprints, unless they reject every synthetic value.

use std::any::type_name;

use serde::de::DeserializeOwned;
use streamkeeper_dataflow::data::codec::{Codec, Shape, shape_of};
use xxhash_rust::xxh3::xxh3_64;

use super::schema::{Primitive, Schema};
use crate::Data;

/// The maximum length of a fingerprint. A longer one is truncated, and ends with a hash of the full text.
const MAX_CHARS: usize = 240;

/// Returns a description of `T`: the names and types of its fields or variants, recursively.
///
/// ```
/// use streamkeeper_datastream::state::fingerprint;
///
/// #[derive(serde::Deserialize)]
/// struct Order {
///     id: u64,
///     tags: Vec<String>,
///     paid: Option<(i64, Payment)>,
/// }
///
/// #[derive(serde::Deserialize)]
/// enum Payment {
///     Cash,
///     Card { number: String },
/// }
///
/// assert_eq!(
///     fingerprint::<Order>(),
///     "Order{id: u64, tags: [String], paid: Option<(i64, Payment(Cash | Card{number: String}))>}"
/// );
/// ```
pub fn fingerprint<T: DeserializeOwned>() -> String {
    describe::<T>().0
}

/// Returns the fingerprint of `T`, and whether the fingerprint covers the whole type.
pub(super) fn describe<T: DeserializeOwned>() -> (String, bool) {
    let (shape, is_whole) = shape_of::<T>();
    let mut text = shape.to_string();
    if !is_whole {
        text.push_str(" of ");
        text.push_str(&short_name(type_name::<T>()));
    }
    (truncate_with_hash(text), is_whole)
}

/// Returns the schema of `T`, if it can be determined. Fields and variants have their primary names, not
/// aliases.
pub(super) fn schema<T: Data>() -> Option<Schema> {
    let codec = Codec::of::<T>();
    if codec.is_self_describing() { Some(Schema::Opaque) } else { schema_of(codec.shape()?) }
}

fn schema_of(shape: &Shape) -> Option<Schema> {
    let named = |(name, part): &(&str, Shape)| Some(((*name).to_owned(), schema_of(part)?));
    Some(match shape {
        Shape::Unseen | Shape::Unsupported => return None,
        Shape::Leaf { kind, .. } => Schema::Primitive(Primitive::from_name(kind)?),
        Shape::Recursive(name) => Schema::Recursive((*name).to_owned()),
        Shape::Option(inner) => Schema::optional(schema_of(inner)?),
        Shape::Sequence(inner) => Schema::list(schema_of(inner)?),
        Shape::Map(entry) => Schema::Map(Box::new((schema_of(&entry.0)?, schema_of(&entry.1)?))),
        Shape::Array(inner, length) => Schema::Array(Box::new(schema_of(inner)?), *length),
        Shape::Unit(_) => Schema::Unit,
        Shape::Tuple(_, parts) if parts.is_empty() => Schema::Unit,
        Shape::Tuple(name, parts) => {
            Schema::Tuple((*name).to_owned(), parts.iter().map(schema_of).collect::<Option<_>>()?)
        }
        Shape::Struct(name, fields) => {
            Schema::Struct((*name).to_owned(), fields.iter().map(named).collect::<Option<_>>()?)
        }
        Shape::Enum(name, variants) => {
            Schema::Enum((*name).to_owned(), variants.iter().map(named).collect::<Option<_>>()?)
        }
    })
}

/// Returns a type's name without module paths.
fn short_name(name: &str) -> String {
    let mut short = String::with_capacity(name.len());
    let mut start = 0;
    for (i, c) in name.char_indices() {
        if !(c.is_alphanumeric() || c == '_' || c == ':') {
            short.push_str(last_segment(&name[start..i]));
            short.push(c);
            start = i + c.len_utf8();
        }
    }
    short.push_str(last_segment(&name[start..]));
    short
}

fn last_segment(path: &str) -> &str {
    path.rsplit("::").next().unwrap_or(path)
}

fn truncate_with_hash(text: String) -> String {
    match text.char_indices().nth(MAX_CHARS) {
        None => text,
        Some(_) => {
            let prefix: String = text.chars().take(MAX_CHARS - 18).collect();
            format!("{prefix}…#{:016x}", xxh3_64(text.as_bytes()))
        }
    }
}

#[cfg(test)]
mod tests;
