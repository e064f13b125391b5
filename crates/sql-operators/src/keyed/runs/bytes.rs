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

/// The largest size of an integer. Writing a smaller one needs up to this much capacity, too.
pub(super) const MAX_INTEGER_BYTES: usize = 10;

/// An upper bound on the size of each of some signed integers.
pub(super) fn max_signed_bytes(values: impl Iterator<Item = i64>) -> usize {
    let used_bits = values.fold(1, |bits, value| bits | value.unsigned_abs());
    (used_bits.ilog2() as usize + 1) / 7 + 1
}

#[inline]
pub(super) fn write_unsigned(mut value: u64, out: &mut Vec<u8>) {
    while value >= 1 << 56 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }

    // Spread the groups of seven bits without a loop, whose end the CPU could not predict.
    let halves = (value & 0x0fff_ffff) | (value >> 28) << 32;
    let quarters = (halves & 0x0000_3fff_0000_3fff) | (halves & 0x0fff_c000_0fff_c000) << 2;
    let groups = (quarters & 0x007f_007f_007f_007f) | (quarters & 0x3f80_3f80_3f80_3f80) << 1;
    let last_byte = (groups | 1).ilog2() / 8;
    let continuation_bits = 0x8080_8080_8080_8080 & ((1 << (8 * last_byte)) - 1);

    let end = out.len() + last_byte as usize + 1;
    out.extend_from_slice(&(groups | continuation_bits).to_le_bytes());
    out.truncate(end);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_of_every_length_round_trip_in_their_shortest_form() {
        let patterns = [u64::MAX, 1 << 63, 0x9e37_79b9_7f4a_7c15, 0];
        for value in (0..64).flat_map(|shift| patterns.map(|pattern| pattern >> shift)) {
            let mut bytes = Vec::new();
            write_unsigned(value, &mut bytes);
            assert_eq!(bytes.len() as u32, (value | 1).ilog2() / 7 + 1, "{value}");
            assert_eq!(read_unsigned(&mut &bytes[..]).unwrap(), value);
        }
    }
}
