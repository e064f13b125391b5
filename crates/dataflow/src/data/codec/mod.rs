//! Serializes the values of typed programs for checkpoints, spill files and the network.
//!
//! A value is stored in one of two formats. The *positional* format is `postcard`: fields in order, without
//! names or types. It cannot represent every serde type (`skip_serializing_if`, `tag`, `untagged`, `flatten`,
//! `serde_json::Value`). Those values use the *tagged* format, which is self-describing and starts with
//! [`MAGIC`].
//!
//! Invariant: [`decode`] reads back every value that [`Codec::encode`] accepts. Each type is inspected once
//! per process (the [`survey`]). Unless the survey shows that the positional format fits the type, every
//! value is verified by decoding it again.

mod decoder;
mod dropped;
mod encoder;
mod error;
mod probe;
mod shape;
mod survey;
mod tag;
#[cfg(test)]
mod tests;

use std::any::{TypeId, type_name};
use std::collections::BTreeMap;

use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::decoder::Decoder;
pub use self::dropped::DroppedFields;
use self::encoder::{Arities, Encoder};
pub use self::error::CodecError;
pub use self::shape::Shape;
pub use self::survey::shape_of;
use self::tag::Tag;

/// The prefix of a value in the tagged format. If a value's positional encoding would start with these bytes,
/// the value is written in the tagged format instead.
const MAGIC: [u8; 8] = [0xf7, 0x9d, 0xc1, 0xb5, 0xe8, 0x8a, 0xd3, 0x01];

/// How the values of a type are encoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Strategy {
    /// Positional without verification, unless the value omits a field.
    Trusted,
    /// Positional if the value survives a round trip in that format, and tagged otherwise.
    Verified,
    /// Always tagged: the type needs a self-describing format.
    Tagged,
}

/// The encoder for the values of one type.
#[derive(Debug)]
pub struct Codec {
    type_name: &'static str,
    strategy: Strategy,
    arities: Arities,
    shape: Option<Shape>,
    round_trips: fn(&[u8], bool) -> Result<bool, CodecError>,
}

impl Codec {
    /// The codec of `T`. Takes a lock: call it once per batch, not per value.
    pub fn of<T: Serialize + DeserializeOwned + 'static>() -> &'static Self {
        static CODECS: Mutex<BTreeMap<TypeId, &'static Codec>> = Mutex::new(BTreeMap::new());
        if let Some(codec) = CODECS.lock().get(&TypeId::of::<T>()).copied() {
            return codec;
        }
        // Inspect the type without holding the lock, because that runs the user's serde code.
        let survey::TypeSurvey { strategy, arities, shape } = survey::survey::<T>();
        let codec =
            Self { type_name: type_name::<T>(), strategy, arities, shape, round_trips: round_trips::<T> };
        CODECS.lock().entry(TypeId::of::<T>()).or_insert_with(|| Box::leak(Box::new(codec)))
    }

    /// The positional layout of the type, with aliases resolved; `None` if it could not be determined.
    pub fn shape(&self) -> Option<&Shape> {
        self.shape.as_ref()
    }

    /// Whether all values of the type are stored with their field names.
    pub fn is_self_describing(&self) -> bool {
        self.strategy == Strategy::Tagged
    }

    /// Appends `value`, which must serialize like the codec's type. It may use references in place of owned
    /// fields.
    ///
    /// # Errors
    /// When the value could not be read back. The message names the serde attribute, and `into` is unchanged.
    #[inline]
    pub fn encode<V: Serialize + ?Sized>(&self, value: &V, into: &mut Vec<u8>) -> Result<(), CodecError> {
        let start = into.len();
        let mut is_readable = false;
        if self.strategy != Strategy::Tagged
            && let Ok(matches_arities) = self.encode_positional(value, into)
            && !is_tagged(&into[start..])
        {
            if matches_arities && self.strategy == Strategy::Trusted {
                return Ok(());
            }
            match (self.round_trips)(&into[start..], false) {
                Ok(true) => return Ok(()),
                outcome => is_readable = outcome.is_ok(),
            }
        }
        into.truncate(start);
        let Err(error) = self.encode_tagged(value, into) else { return Ok(()) };
        into.truncate(start);
        // Fall back to a positional encoding that decoded but did not compare equal. Such a value may
        // serialize differently each time, like an `Instant` stored as its age.
        if is_readable { self.encode_positional(value, into).map(drop) } else { Err(error) }
    }

    /// Appends a value in the positional format. Returns whether its enums and tuples have the variant and
    /// field counts that the type's `Deserialize` expects.
    #[inline]
    fn encode_positional<V: Serialize + ?Sized>(
        &self,
        value: &V,
        into: &mut Vec<u8>,
    ) -> Result<bool, CodecError> {
        let mut encoder = Encoder::<false>::new(into, &self.arities);
        value.serialize(&mut encoder)?;
        Ok(encoder.matches_arities)
    }

    #[cold]
    fn encode_tagged<V: Serialize + ?Sized>(&self, value: &V, into: &mut Vec<u8>) -> Result<(), CodecError> {
        let start = into.len();
        into.extend_from_slice(&MAGIC);
        let written = value.serialize(&mut Encoder::<true>::new(into, &self.arities));
        match written.and_then(|()| (self.round_trips)(&into[start..], true)) {
            Ok(true) => Ok(()),
            Ok(false) => Err(CodecError::round_trip_mismatch().with_explanation(self.type_name)),
            Err(error) => Err(error.with_explanation(self.type_name)),
        }
    }
}

/// Whether `bytes` decode to a value that encodes to the same bytes again.
fn round_trips<T: Serialize + DeserializeOwned>(bytes: &[u8], tagged: bool) -> Result<bool, CodecError> {
    if tagged {
        let mut decoder = Decoder::new(&bytes[MAGIC.len()..]);
        let value = T::deserialize(&mut decoder)?;
        // Skip the comparison if a `skip_deserializing` field was ignored, because decoding resets it on
        // purpose.
        let is_reset = decoder.has_ignored_field && !decoder.may_have_misnamed_field;
        return Ok(is_reset || has_same_bytes(&to_tagged(&value)?, bytes));
    }
    let (value, rest) = postcard::take_from_bytes::<T>(bytes)?;
    if !rest.is_empty() {
        return Err(CodecError::new("it serializes more data than it deserializes"));
    }
    let mut reencoded = Vec::with_capacity(bytes.len());
    value.serialize(&mut Encoder::<false>::new(&mut reencoded, &Arities::default()))?;
    Ok(has_same_bytes(&reencoded, bytes))
}

fn to_tagged<T: Serialize>(value: &T) -> Result<Vec<u8>, CodecError> {
    let mut bytes = MAGIC.to_vec();
    value.serialize(&mut Encoder::<true>::new(&mut bytes, &Arities::default()))?;
    Ok(bytes)
}

/// Whether two encodings consist of the same bytes in any order, because hash maps have no stable order.
fn has_same_bytes(a: &[u8], b: &[u8]) -> bool {
    a.len() == b.len() && (a == b || histogram(a) == histogram(b))
}

fn histogram(bytes: &[u8]) -> [usize; 256] {
    let mut counts = [0; 256];
    bytes.iter().for_each(|byte| counts[usize::from(*byte)] += 1);
    counts
}

/// Whether the value at the start of `bytes` is in the tagged format.
#[inline]
pub fn is_tagged(bytes: &[u8]) -> bool {
    bytes.starts_with(&MAGIC)
}

/// Reads the value at the start of `bytes`, and returns it with the remaining bytes.
///
/// # Errors
/// When the bytes are corrupt or of another type.
#[inline]
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, &[u8]), CodecError> {
    match bytes.strip_prefix(&MAGIC) {
        None => Ok(postcard::take_from_bytes(bytes)?),
        Some(tagged) => decode_tagged(tagged),
    }
}

fn decode_tagged<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, &[u8]), CodecError> {
    let mut decoder = Decoder::new(bytes);
    Ok((T::deserialize(&mut decoder)?, decoder.rest))
}

/// Reads an encoded tuple element by element, for callers that do not know all its types in one place.
#[derive(Debug)]
pub struct TupleReader<'a> {
    rest: &'a [u8],
    is_tagged: bool,
}

impl<'a> TupleReader<'a> {
    /// Starts to read the tuple at the start of `bytes`.
    ///
    /// # Errors
    /// When the bytes are corrupt or not a tuple.
    #[inline]
    pub fn new(bytes: &'a [u8]) -> Result<Self, CodecError> {
        Ok(match bytes.strip_prefix(&MAGIC) {
            None => Self { rest: bytes, is_tagged: false },
            Some(tagged) => Self { rest: Tag::Seq.strip(tagged)?, is_tagged: true },
        })
    }

    /// Reads the next element.
    ///
    /// # Errors
    /// Fails if the bytes are corrupt or of another type.
    #[inline]
    pub fn element<T: DeserializeOwned>(&mut self) -> Result<T, CodecError> {
        let (value, rest) = match self.is_tagged {
            true => decode_tagged(self.rest)?,
            false => postcard::take_from_bytes(self.rest)?,
        };
        self.rest = rest;
        Ok(value)
    }

    /// Returns the bytes after the tuple. All its elements must have been read.
    ///
    /// # Errors
    /// When the tuple has more elements.
    pub fn finish(self) -> Result<&'a [u8], CodecError> {
        if self.is_tagged { Tag::End.strip(self.rest) } else { Ok(self.rest) }
    }
}
