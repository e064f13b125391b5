//! Reads Java's `DataInput` encoding from a byte slice.
//!
//! Invariant: no length in the input causes an allocation or a loop that exceeds the remaining input.

use crate::Result;

/// The unread rest of a byte slice.
pub(crate) struct Input<'a>(pub(crate) &'a [u8]);

impl<'a> Input<'a> {
    /// Parses `bytes`, which must have nothing after the value.
    pub(crate) fn parse<T>(bytes: &'a [u8], read: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let mut input = Self(bytes);
        let value = read(&mut input)?;
        match input.0.len() {
            0 => Ok(value),
            rest => Err(format!("{rest} unexpected bytes follow the data")),
        }
    }

    pub(crate) fn take(&mut self, length: usize) -> Result<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(length).ok_or("the data is truncated")?;
        self.0 = rest;
        Ok(taken)
    }

    pub(crate) fn skip(&mut self, length: usize) -> Result<()> {
        self.take(length).map(drop)
    }

    pub(crate) fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let (taken, rest) = self.0.split_first_chunk().ok_or("the data is truncated")?;
        self.0 = rest;
        Ok(*taken)
    }

    pub(crate) fn byte(&mut self) -> Result<u8> {
        self.array().map(u8::from_be_bytes)
    }

    pub(crate) fn int(&mut self) -> Result<i32> {
        self.array().map(i32::from_be_bytes)
    }

    pub(crate) fn long(&mut self) -> Result<i64> {
        self.array().map(i64::from_be_bytes)
    }

    /// Reads a file size or a file offset.
    pub(crate) fn size(&mut self) -> Result<u64> {
        let size = self.long()?;
        u64::try_from(size).map_err(|_| format!("{size} is not a valid size"))
    }

    /// The number of bytes or items that follow. Each item has at least one byte.
    pub(crate) fn count(&mut self) -> Result<usize> {
        let count = self.int()?;
        let valid = usize::try_from(count).ok().filter(|count| *count <= self.0.len());
        valid.ok_or_else(|| format!("the length {count} does not fit the remaining {} bytes", self.0.len()))
    }

    /// Reads a length-prefixed byte array.
    pub(crate) fn bytes(&mut self) -> Result<&'a [u8]> {
        let length = self.count()?;
        self.take(length)
    }

    /// Reads a length-prefixed list.
    pub(crate) fn list<T>(&mut self, mut item: impl FnMut(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        (0..self.count()?).map(|_| item(self)).collect()
    }

    /// A serializer's version and its output, as Flink's `SimpleVersionedSerialization` writes them.
    pub(crate) fn versioned(&mut self) -> Result<(i32, &'a [u8])> {
        Ok((self.int()?, self.bytes()?))
    }

    /// Reads a string in the format of Java's `DataOutput.writeUTF`.
    pub(crate) fn text(&mut self) -> Result<String> {
        let length = self.array().map(u16::from_be_bytes)?;
        let mut encoded = Self(self.take(length.into())?);
        let mut units = Vec::new();
        while !encoded.0.is_empty() {
            units.push(encoded.code_unit()?);
        }
        Ok(String::from_utf16_lossy(&units))
    }

    /// One UTF-16 code unit in Java's modified UTF-8.
    pub(crate) fn code_unit(&mut self) -> Result<u16> {
        let (first, continuation_bytes) = match self.byte()? {
            byte @ ..0x80 => (byte, 0),
            byte @ 0xc0..0xe0 => (byte & 0x1f, 1),
            byte @ 0xe0..0xf0 => (byte & 0x0f, 2),
            _ => return Err("a string is not valid UTF-8".into()),
        };
        let rest = self.take(continuation_bytes)?;
        Ok(rest.iter().fold(first.into(), |unit: u16, byte| (unit << 6) | u16::from(byte & 0x3f)))
    }
}
