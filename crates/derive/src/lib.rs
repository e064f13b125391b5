//! Derive macros: `Record` maps a struct's fields to table columns, and `KeyHash` makes a type a stream key.

#![warn(missing_docs)]

mod attributes;
mod key_hash;
mod record;

use proc_macro::TokenStream;

/// Derives `Record`: each named field is a column of the same name, whose type follows from the field's
/// (`streamkeeper::record` has the table of types). A field is NOT NULL unless it is an `Option`.
///
/// | attribute | where | meaning |
/// |---|---|---|
/// | `#[record(rename = "name")]` | field | the column's name |
/// | `#[record(rowtime)]` | one field | the event time: a `NaiveDateTime` is a TIMESTAMP(3), a `DateTime<Utc>` a TIMESTAMP_LTZ(3); values are truncated to milliseconds |
/// | `#[record(key)]` | fields | they are the primary key; none of them may be an `Option` |
/// | `#[record(precision = 6)]` | fields | the precision of a timestamp, 0 to 9; further digits are truncated |
/// | `#[record(crate = "path")]` | struct | the path to use instead of `streamkeeper::record` |
#[proc_macro_derive(Record, attributes(record))]
pub fn derive_record(input: TokenStream) -> TokenStream {
    let input = syn::parse_macro_input!(input as syn::DeriveInput);
    record::expand(&input).unwrap_or_else(|e| e.to_compile_error()).into()
}

/// Derives `KeyHash`, so that a struct or an enum can be the key of a stream.
///
/// A struct hashes like the tuple of its fields. An enum hashes the name of the variant, then its fields. The
/// hash decides the key group of stored state, so a job cannot restore its state after a key's fields are
/// added, removed or reordered, or its variants are renamed. Variants can be added and reordered.
///
/// A program that depends on `streamkeeper-datastream` instead of `streamkeeper` adds
/// `#[key_hash(crate = "streamkeeper_datastream")]`.
#[proc_macro_derive(KeyHash, attributes(key_hash))]
pub fn derive_key_hash(input: TokenStream) -> TokenStream {
    let input = syn::parse_macro_input!(input as syn::DeriveInput);
    key_hash::expand(&input).unwrap_or_else(|e| e.to_compile_error()).into()
}
