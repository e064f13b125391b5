//! The type tags of the self-describing format. Their numbers are stored in checkpoints: only append.
//!
//! A scalar is its tag, then its `postcard` encoding. Sequences and maps end with [`Tag::End`]. The rest of
//! serde's data model is mapped as in JSON, which is what serde's buffering of `untagged`, `tag` and
//! `flatten` expects: a struct is a map by field name, a unit variant is its name, any other variant is a map
//! with one entry, and a newtype is its content.

use super::CodecError;

macro_rules! tags {
    ($($tag:ident)*) => {
        /// The type of the next value.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(super) enum Tag {
            $($tag,)*
        }

        const TAGS: &[Tag] = &[$(Tag::$tag,)*];
    };
}

tags!(End Unit None Some Seq Map Str Bytes Bool Char I8 I16 I32 I64 I128 U8 U16 U32 U64 U128 F32 F64);

impl Tag {
    /// The tag at the start of `bytes`, and the bytes after it.
    pub(super) fn split(bytes: &[u8]) -> Result<(Self, &[u8]), CodecError> {
        let (byte, rest) =
            bytes.split_first().ok_or_else(|| CodecError::new("unexpected end of the value"))?;
        let tag = TAGS.get(usize::from(*byte));
        Ok((*tag.ok_or_else(|| CodecError::new(format_args!("unknown type tag {byte}")))?, rest))
    }

    /// Strips this tag from the start of `bytes`. Fails if they start with another tag.
    pub(super) fn strip(self, bytes: &[u8]) -> Result<&[u8], CodecError> {
        match Self::split(bytes)? {
            (tag, rest) if tag == self => Ok(rest),
            _ if self == Self::End => Err(CodecError::new("it has more elements than the type reads")),
            (tag, _) => Err(CodecError::new(format_args!("expected {self:?}, found {tag:?}"))),
        }
    }
}
