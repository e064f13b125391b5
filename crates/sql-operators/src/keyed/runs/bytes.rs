//! Variable-length integers (LEB128, with zigzag encoding for signed ones) and byte strings.

use streamkeeper_dataflow::OperatorError;

/// Stored bytes that no writer produces.
#[derive(Debug)]
pub(crate) struct Corrupt;

impl From<Corrupt> for OperatorError {
    fn from(_: Corrupt) -> Self {
        Self::fatal("cannot read keyed state: a stored record is corrupt; restore another checkpoint")
    }
}

#[inline]
pub(super) fn write_unsigned(mut value: u64, out: &mut Vec<u8>) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

#[inline]
pub(super) fn write_signed(value: i64, out: &mut Vec<u8>) {
    write_unsigned(((value << 1) ^ (value >> 63)) as u64, out);
}

#[inline]
pub(super) fn read_unsigned(input: &mut &[u8]) -> Result<u64, Corrupt> {
    let mut value = 0;
    let mut shift = 0;
    while let [byte, rest @ ..] = *input
        && shift < u64::BITS
    {
        *input = rest;
        value |= u64::from(*byte & 0x7f) << shift;
        if *byte < 0x80 {
            return Ok(value);
        }
        shift += 7;
    }
    Err(Corrupt)
}

#[inline]
pub(super) fn read_signed(input: &mut &[u8]) -> Result<i64, Corrupt> {
    let value = read_unsigned(input)?;
    Ok((value >> 1) as i64 ^ -((value & 1) as i64))
}

#[inline]
pub(super) fn read_bytes<'a>(input: &mut &'a [u8], len: usize) -> Result<&'a [u8], Corrupt> {
    let (bytes, rest) = input.split_at_checked(len).ok_or(Corrupt)?;
    *input = rest;
    Ok(bytes)
}

#[inline]
pub(super) fn read_array<const N: usize>(input: &mut &[u8]) -> Result<[u8; N], Corrupt> {
    let (bytes, rest) = input.split_first_chunk().ok_or(Corrupt)?;
    *input = rest;
    Ok(*bytes)
}

/// Byte strings in one buffer, with access by index.
#[derive(Default)]
pub(super) struct ByteStrings {
    bytes: Vec<u8>,
    ends: Vec<usize>,
}

impl ByteStrings {
    pub(super) fn push(&mut self, string: &[u8]) {
        self.push_with(|bytes| bytes.extend_from_slice(string));
    }

    /// Adds the string that `append` appends to the buffer.
    pub(super) fn push_with(&mut self, append: impl FnOnce(&mut Vec<u8>)) {
        append(&mut self.bytes);
        self.ends.push(self.bytes.len());
    }

    pub(super) fn get(&self, index: usize) -> &[u8] {
        let start = if index == 0 { 0 } else { self.ends[index - 1] };
        &self.bytes[start..self.ends[index]]
    }
}
