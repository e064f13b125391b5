//! Encoding and decoding errors, and the serde attributes that cause them.

use std::convert::Infallible;
use std::error::Error;
use std::fmt::{self, Display};

use postcard::{DeserializerError, SerializerError, UnexpectedEnd};
use serde::{de, ser};

/// Why a value cannot be encoded or decoded.
#[derive(Debug)]
pub struct CodecError(Box<Details>);

#[derive(Debug)]
struct Details {
    message: String,
    /// The likely cause and the remedy, shown if this error occurs while a newly encoded value is read back.
    advice: &'static str,
}

impl CodecError {
    #[cold]
    fn with_advice(message: impl Display, advice: &'static str) -> Self {
        Self(Box::new(Details { message: message.to_string(), advice }))
    }

    pub(super) fn new(message: impl Display) -> Self {
        Self::with_advice(
            message,
            "Deserialize must accept what Serialize writes: check #[serde(serialize_with)], #[serde(deserialize_with)] and \
             #[serde(skip_serializing_if)], and use no 128-bit integers under #[serde(tag)], #[serde(untagged)] or #[serde(flatten)]",
        )
    }

    pub(super) fn round_trip_mismatch() -> Self {
        Self::with_advice(
            "it reads back as a different value",
            "With #[serde(untagged)], an earlier variant also matches it: reorder the variants or add a tag. Otherwise check \
             #[serde(rename(serialize))], #[serde(skip_deserializing)] and #[serde(serialize_with)]",
        )
    }

    pub(super) fn in_field(mut self, field: &str) -> Self {
        self.0.message = format!("`{field}`: {}", self.0.message);
        self
    }

    /// Adds the name of the type that cannot be stored, and the advice, to the message.
    pub(super) fn with_explanation(self, type_name: &str) -> Self {
        let Details { message, advice } = *self.0;
        Self::new(format_args!("a value of `{type_name}` could not be read back: {message}. {advice}"))
    }
}

impl Display for CodecError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.message)
    }
}

impl Error for CodecError {}

impl From<SerializerError<Infallible, Infallible>> for CodecError {
    fn from(error: SerializerError<Infallible, Infallible>) -> Self {
        Self::new(error)
    }
}

impl From<DeserializerError<UnexpectedEnd, Infallible>> for CodecError {
    fn from(error: DeserializerError<UnexpectedEnd, Infallible>) -> Self {
        // The source has the better text for a truncated value.
        Self::new(error.source().unwrap_or(&error))
    }
}

impl ser::Error for CodecError {
    fn custom<T: Display>(message: T) -> Self {
        Self::with_advice(
            message,
            "Its Serialize fails, as it does for a variant with #[serde(skip)] or #[serde(skip_serializing)], and for a newtype \
             variant of a scalar or sequence under #[serde(tag)] without `content`",
        )
    }
}

impl de::Error for CodecError {
    fn custom<T: Display>(message: T) -> Self {
        Self::new(message)
    }

    fn missing_field(field: &'static str) -> Self {
        Self::with_advice(
            format_args!("missing field `{field}`"),
            "A field with #[serde(skip_serializing_if)] or #[serde(skip_serializing)] also needs #[serde(default)], and one with \
             #[serde(rename(serialize))] needs that name as an alias",
        )
    }

    fn unknown_variant(variant: &str, _: &'static [&'static str]) -> Self {
        Self::with_advice(
            format_args!("unknown variant `{variant}`"),
            "Remove #[serde(skip_deserializing)] from the variant; one with #[serde(rename(serialize))] needs that name as an alias",
        )
    }
}
