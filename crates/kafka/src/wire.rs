//! Encodes and decodes the primitive types of Kafka's protocol: integers, strings and arrays.
//!
//! In *flexible* API versions, lengths are varints, and tagged fields may follow each structure.

use crate::{Error, TopicId};

/// Encodes the body of a request.
#[derive(Debug, Default)]
pub(crate) struct Writer(pub(crate) Vec<u8>);

impl Writer {
    /// Writes fields that only some versions have.
    pub(crate) fn when(self, condition: bool, write: impl FnOnce(Self) -> Self) -> Self {
        if condition { write(self) } else { self }
    }

    pub(crate) fn topic_id(mut self, id: TopicId) -> Self {
        self.0.extend_from_slice(&id.0.to_be_bytes());
        self
    }

    pub(crate) fn i8(mut self, value: i8) -> Self {
        self.0.extend_from_slice(&value.to_be_bytes());
        self
    }

    pub(crate) fn i16(mut self, value: i16) -> Self {
        self.0.extend_from_slice(&value.to_be_bytes());
        self
    }

    pub(crate) fn i32(mut self, value: i32) -> Self {
        self.0.extend_from_slice(&value.to_be_bytes());
        self
    }

    pub(crate) fn i64(mut self, value: i64) -> Self {
        self.0.extend_from_slice(&value.to_be_bytes());
        self
    }

    pub(crate) fn bool(self, value: bool) -> Self {
        self.i8(value.into())
    }

    pub(crate) fn text(self, text: &str) -> Self {
        let mut out = self.i16(i16::try_from(text.len()).unwrap_or(i16::MAX));
        out.0.extend_from_slice(&text.as_bytes()[..text.len().min(i16::MAX as usize)]);
        out
    }

    pub(crate) fn optional_text(self, text: Option<&str>) -> Self {
        match text {
            Some(text) => self.text(text),
            None => self.i16(-1),
        }
    }

    pub(crate) fn bytes(self, bytes: &[u8]) -> Self {
        let mut out = self.i32(bytes.len() as i32);
        out.0.extend_from_slice(bytes);
        out
    }

    pub(crate) fn list<T>(
        self,
        items: impl ExactSizeIterator<Item = T>,
        encode_item: impl FnMut(Self, T) -> Self,
    ) -> Self {
        let out = self.i32(items.len() as i32);
        items.fold(out, encode_item)
    }

    /// Writes an array's length. Flexible versions encode string lengths the same way.
    pub(crate) fn count(self, count: usize, is_flexible: bool) -> Self {
        if !is_flexible {
            return self.i32(count as i32);
        }
        let mut out = self;
        let mut rest = count + 1;
        while rest >= 0x80 {
            out = out.i8((rest as u8 | 0x80) as i8);
            rest >>= 7;
        }
        out.i8(rest as i8)
    }

    /// Writes a string, with a compact length in flexible versions.
    pub(crate) fn name(self, text: &str, is_flexible: bool) -> Self {
        if !is_flexible {
            return self.text(text);
        }
        let mut out = self.count(text.len(), true);
        out.0.extend_from_slice(text.as_bytes());
        out
    }

    /// Writes an empty set of tagged fields, which flexible versions require.
    pub(crate) fn tags(self, is_flexible: bool) -> Self {
        if is_flexible { self.i8(0) } else { self }
    }
}

#[inline(always)]
fn zigzag(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)) as u64
}

/// The number of bytes that [`put_varint`] appends.
#[inline(always)]
pub(crate) fn varint_len(value: i64) -> usize {
    (zigzag(value) | 1).ilog2() as usize / 7 + 1
}

/// Appends a zigzag-encoded varint.
#[inline(always)]
pub(crate) fn put_varint(out: &mut Vec<u8>, value: i64) {
    let mut rest = zigzag(value);
    while rest >= 0x80 {
        out.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    out.push(rest as u8);
}

/// Decodes a response. Truncated input or an impossible length is an error.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Reader<'a>(pub(crate) &'a [u8]);

impl<'a> Reader<'a> {
    #[inline]
    pub(crate) fn take(&mut self, count: usize) -> Result<&'a [u8], Error> {
        let (taken, rest) = self.0.split_at_checked(count).ok_or_else(truncated_error)?;
        self.0 = rest;
        Ok(taken)
    }

    /// Skips the bytes of fields that only some versions have.
    pub(crate) fn skip_if(&mut self, condition: bool, bytes: usize) -> Result<(), Error> {
        self.take(if condition { bytes } else { 0 }).map(drop)
    }

    #[inline]
    fn array<const N: usize>(&mut self) -> Result<[u8; N], Error> {
        self.take(N)?.try_into().map_err(|_| truncated_error())
    }

    #[inline]
    pub(crate) fn i8(&mut self) -> Result<i8, Error> {
        Ok(i8::from_be_bytes(self.array()?))
    }

    pub(crate) fn i16(&mut self) -> Result<i16, Error> {
        Ok(i16::from_be_bytes(self.array()?))
    }

    pub(crate) fn i32(&mut self) -> Result<i32, Error> {
        Ok(i32::from_be_bytes(self.array()?))
    }

    pub(crate) fn i64(&mut self) -> Result<i64, Error> {
        Ok(i64::from_be_bytes(self.array()?))
    }

    pub(crate) fn optional_text(&mut self) -> Result<Option<&'a str>, Error> {
        let Ok(length) = usize::try_from(self.i16()?) else { return Ok(None) };
        std::str::from_utf8(self.take(length)?).map(Some).map_err(|_| invalid_utf8_error())
    }

    pub(crate) fn text(&mut self) -> Result<&'a str, Error> {
        Ok(self.optional_text()?.unwrap_or_default())
    }

    pub(crate) fn optional_bytes(&mut self) -> Result<Option<&'a [u8]>, Error> {
        match usize::try_from(self.i32()?) {
            Ok(length) => self.take(length).map(Some),
            Err(_) => Ok(None),
        }
    }

    /// Reads an array. A null array is returned as empty.
    pub(crate) fn list<T>(
        &mut self,
        mut decode_item: impl FnMut(&mut Self) -> Result<T, Error>,
    ) -> Result<Vec<T>, Error> {
        let count = usize::try_from(self.i32()?).unwrap_or(0);
        // Cap the allocation at the remaining bytes, because each item takes at least one byte.
        let mut items = Vec::with_capacity(count.min(self.0.len()));
        for _ in 0..count {
            items.push(decode_item(self)?);
        }
        Ok(items)
    }

    /// Reads the length of an array or of a byte string. `None` means null.
    pub(crate) fn count(&mut self, is_flexible: bool) -> Result<Option<usize>, Error> {
        if !is_flexible {
            return Ok(usize::try_from(self.i32()?).ok());
        }
        Ok(self.unsigned_varint()?.checked_sub(1))
    }

    /// Reads an array of structures, and skips the tagged fields after each.
    pub(crate) fn items<T>(
        &mut self,
        is_flexible: bool,
        mut decode_item: impl FnMut(&mut Self) -> Result<T, Error>,
    ) -> Result<Vec<T>, Error> {
        let count = self.count(is_flexible)?.unwrap_or(0);
        let mut items = Vec::with_capacity(count.min(self.0.len()));
        for _ in 0..count {
            items.push(decode_item(self)?);
            self.skip_tags(is_flexible)?;
        }
        Ok(items)
    }

    /// Reads a nullable string, which has a compact length in flexible versions.
    pub(crate) fn name(&mut self, is_flexible: bool) -> Result<Option<&'a str>, Error> {
        if !is_flexible {
            return self.optional_text();
        }
        let Some(length) = self.count(true)? else { return Ok(None) };
        std::str::from_utf8(self.take(length)?).map(Some).map_err(|_| invalid_utf8_error())
    }

    pub(crate) fn topic_id(&mut self) -> Result<TopicId, Error> {
        Ok(TopicId(u128::from_be_bytes(self.array()?)))
    }

    pub(crate) fn skip_tags(&mut self, is_flexible: bool) -> Result<(), Error> {
        let count = if is_flexible { self.unsigned_varint()? } else { 0 };
        for _ in 0..count {
            self.unsigned_varint()?;
            let length = self.unsigned_varint()?;
            self.take(length)?;
        }
        Ok(())
    }

    fn unsigned_varint(&mut self) -> Result<usize, Error> {
        let mut value = 0usize;
        let mut shift = 0;
        loop {
            let byte = self.i8()? as u8;
            value |= usize::from(byte & 0x7f) << shift;
            shift += 7;
            if byte < 0x80 || shift > 28 {
                return Ok(value);
            }
        }
    }

    #[inline(always)]
    pub(crate) fn varint(&mut self) -> Result<i64, Error> {
        let mut value = 0u64;
        let mut shift = 0;
        loop {
            let (byte, rest) = self.0.split_first().ok_or_else(truncated_error)?;
            self.0 = rest;
            value |= u64::from(byte & 0x7f) << shift;
            if *byte < 0x80 {
                return Ok((value >> 1) as i64 ^ -((value & 1) as i64));
            }
            shift += 7;
            if shift > 63 {
                return Err(long_varint_error());
            }
        }
    }

    /// Reads bytes with a varint length prefix. A negative length means `None`.
    #[inline(always)]
    pub(crate) fn var_bytes(&mut self) -> Result<Option<&'a [u8]>, Error> {
        match usize::try_from(self.varint()?) {
            Ok(length) => self.take(length).map(Some),
            Err(_) => Ok(None),
        }
    }
}

#[cold]
fn long_varint_error() -> Error {
    Error::Malformed("a varint in a Kafka record is too long".into())
}

fn invalid_utf8_error() -> Error {
    Error::Malformed("a Kafka response contains a string that is not valid UTF-8".into())
}

#[cold]
fn truncated_error() -> Error {
    Error::Malformed("a Kafka response is truncated".into())
}
