//! An owned key for sorted collections. A short key needs no allocation, and compares as two integers.

use std::ops::Deref;

/// Values in Arrow's row format, whose bytes compare as the values do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum EncodedSortKey {
    /// An inline key with its length. One or two numbers or timestamps fit.
    Short(u8, [u8; INLINE_KEY_BYTES]),
    Long(Box<[u8]>),
}

/// Maximum length of an inline sort key: as much as fits without enlarging the enum.
const INLINE_KEY_BYTES: usize = 22;

impl From<&[u8]> for EncodedSortKey {
    fn from(bytes: &[u8]) -> Self {
        let mut short = [0; INLINE_KEY_BYTES];
        match short.get_mut(..bytes.len()) {
            Some(prefix) => {
                prefix.copy_from_slice(bytes);
                EncodedSortKey::Short(bytes.len() as u8, short)
            }
            None => EncodedSortKey::Long(bytes.into()),
        }
    }
}

impl Deref for EncodedSortKey {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            EncodedSortKey::Short(length, bytes) => &bytes[..usize::from(*length)],
            EncodedSortKey::Long(bytes) => bytes,
        }
    }
}

impl PartialOrd for EncodedSortKey {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for EncodedSortKey {
    #[inline]
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        streamkeeper_sql_expr::work::count(1);
        match (self, other) {
            // Inline keys are padded with zeros, so the lengths break the tie between a key and its prefix.
            (Self::Short(a_length, a), Self::Short(b_length, b)) => {
                (comparison_words(a), a_length).cmp(&(comparison_words(b), b_length))
            }
            _ => self[..].cmp(&other[..]),
        }
    }
}

/// Two overlapping integers that compare as the bytes do, without a call to `memcmp`.
#[inline]
fn comparison_words(bytes: &[u8; INLINE_KEY_BYTES]) -> (Option<u128>, Option<u64>) {
    (
        bytes.first_chunk().copied().map(u128::from_be_bytes),
        bytes.last_chunk().copied().map(u64::from_be_bytes),
    )
}
