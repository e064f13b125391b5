//! Erasure coding: the layout of a block group, and the arithmetic of Hadoop's three codecs. No I/O.
//!
//! A block group's bytes are dealt in **cells** to its data **units**, each of which is a block on one DataNode.
//! One cell of each data unit makes a **stripe**. Each byte of a parity unit is a linear combination, in
//! GF(256), of the data units' bytes at the same offset. Bytes beyond a unit's end count as zero.

use std::io::{self, ErrorKind};

use crate::packet::CHUNK_BYTES;
use crate::proto::{ErasureCodingPolicy, LocatedBlock};

/// A block id has four bits for the unit.
const MAX_UNITS: usize = 16;
const MAX_CELL_BYTES: usize = 64 << 20;
const BUILT_IN_CELL_BYTES: usize = 1 << 20;
/// The field's reducing polynomial, x⁸ + x⁴ + x³ + x² + 1, without its highest term.
const REDUCING_POLYNOMIAL: u8 = 0x1D;

/// An erasure coding policy.
#[derive(Clone)]
pub(crate) struct Coding {
    pub(crate) data_units: usize,
    pub(crate) cell_bytes: usize,
    /// For each data and parity unit, the factors of the data units that it combines.
    generator: Vec<Vec<u8>>,
}

impl Coding {
    pub(crate) fn from_policy(policy: &ErasureCodingPolicy) -> io::Result<Self> {
        // The NameNode sends only the id of a built-in policy.
        let coding = match (&policy.schema, policy.id) {
            (Some(schema), _) => Self::new(
                &schema.codec,
                schema.data_units as usize,
                schema.parity_units as usize,
                policy.cell_size as usize,
            ),
            (None, 1) => Self::new("rs", 6, 3, BUILT_IN_CELL_BYTES),
            (None, 2) => Self::new("rs", 3, 2, BUILT_IN_CELL_BYTES),
            (None, 3) => Self::new("rs-legacy", 6, 3, BUILT_IN_CELL_BYTES),
            (None, 4) => Self::new("xor", 2, 1, BUILT_IN_CELL_BYTES),
            (None, 5) => Self::new("rs", 10, 4, BUILT_IN_CELL_BYTES),
            (None, _) => None,
        };
        coding.ok_or_else(|| {
            let message = format!(
                "the erasure coding policy {} is not supported: use one with the codec rs, rs-legacy or xor",
                policy.id
            );
            io::Error::new(ErrorKind::Unsupported, message)
        })
    }

    fn new(codec: &str, data_units: usize, parity_units: usize, cell_bytes: usize) -> Option<Self> {
        let has_valid_units = data_units > 0 && parity_units > 0 && data_units + parity_units <= MAX_UNITS;
        let has_valid_cells =
            (1..=MAX_CELL_BYTES).contains(&cell_bytes) && cell_bytes.is_multiple_of(CHUNK_BYTES);
        if !has_valid_units || !has_valid_cells {
            return None;
        }

        let mut generator: Vec<_> = (0..data_units).map(|unit| unit_vector(unit, data_units)).collect();
        generator.extend(match codec {
            "xor" if parity_units == 1 => vec![vec![1; data_units]],
            "rs" => cauchy_rows(data_units, parity_units),
            "rs-legacy" => remainder_rows(data_units, parity_units),
            _ => return None,
        });
        Some(Self { data_units, cell_bytes, generator })
    }

    /// The number of data and parity units.
    pub(crate) fn units(&self) -> usize {
        self.generator.len()
    }

    pub(crate) fn stripe_bytes(&self) -> usize {
        self.data_units * self.cell_bytes
    }

    /// The length of a unit in a block group of `group_bytes`. Parity units are as long as the first unit.
    pub(crate) fn unit_length(&self, unit: usize, group_bytes: u64) -> u64 {
        let cell_bytes = self.cell_bytes as u64;
        let stripe_bytes = self.stripe_bytes() as u64;
        let preceding_cells = if unit < self.data_units { unit as u64 } else { 0 };
        let in_last_stripe = (group_bytes % stripe_bytes).saturating_sub(preceding_cells * cell_bytes);
        group_bytes / stripe_bytes * cell_bytes + in_last_stripe.min(cell_bytes)
    }

    /// Returns the bytes of each unit for data that begins at a stripe boundary.
    pub(crate) fn encode(&self, data: &[u8]) -> Vec<Vec<u8>> {
        let mut units = vec![Vec::new(); self.data_units];
        for (number, cell) in data.chunks(self.cell_bytes).enumerate() {
            units[number % self.data_units].extend_from_slice(cell);
        }

        for factors in &self.generator[self.data_units..] {
            let mut parity = vec![0; units[0].len()];
            for (factor, unit) in factors.iter().zip(&units) {
                add_multiple(&mut parity, *factor, unit);
            }
            units.push(parity);
        }
        units
    }

    /// Joins the data units' parts of a range that begins at the group's offset `start`.
    pub(crate) fn interleave(&self, start: u64, units: &[Vec<u8>], output: &mut Vec<u8>) {
        let mut unread: Vec<&[u8]> = units.iter().map(Vec::as_slice).collect();
        let in_stripe = (start % self.stripe_bytes() as u64) as usize;
        let mut unit = in_stripe / self.cell_bytes;
        let mut cell_bytes = self.cell_bytes - in_stripe % self.cell_bytes;
        while !unread[unit].is_empty() {
            let (cell, rest) = unread[unit].split_at(cell_bytes.min(unread[unit].len()));
            output.extend_from_slice(cell);
            unread[unit] = rest;
            unit = (unit + 1) % self.data_units;
            cell_bytes = self.cell_bytes;
        }
    }

    /// Computes `length` bytes of a data unit from the same range of `data_units` other units. Returns `None`
    /// if these do not determine it.
    pub(crate) fn reconstruct(
        &self,
        unit: usize,
        length: usize,
        sources: &[(usize, Vec<u8>)],
    ) -> Option<Vec<u8>> {
        // Invert the sources' generator rows by Gauss-Jordan elimination.
        let size = self.data_units;
        let mut rows = Vec::new();
        for (number, (source, _)) in sources.get(..size)?.iter().enumerate() {
            rows.push([self.generator[*source].clone(), unit_vector(number, size)].concat());
        }
        for column in 0..size {
            let nonzero = (column..size).find(|row| rows[*row][column] != 0)?;
            rows.swap(column, nonzero);
            let mut pivot = vec![0; 2 * size];
            add_multiple(&mut pivot, inverse(rows[column][column]), &rows[column]);
            for row in &mut rows {
                let factor = row[column];
                add_multiple(row, factor, &pivot);
            }
            rows[column] = pivot;
        }

        let mut bytes = vec![0; length];
        for (factor, (_, source)) in rows[unit][size..].iter().zip(sources) {
            add_multiple(&mut bytes, *factor, source);
        }
        Some(bytes)
    }

    /// Describes one unit of a block group as a block of its own. It has no nodes if the unit is missing.
    pub(crate) fn locate_unit(&self, group: &LocatedBlock, unit: usize) -> LocatedBlock {
        let mut located = LocatedBlock { block: group.block.clone(), ..Default::default() };
        located.block.id = group.block.id.wrapping_add(unit as u64);
        located.block.length = self.unit_length(unit, group.block.length);
        for (position, node) in group.nodes.iter().enumerate() {
            if group.unit_indices.get(position) == Some(&(unit as u8)) {
                located.nodes.push(node.clone());
                located.storage_types.extend(group.storage_types.get(position));
                located.storage_ids.extend(group.storage_ids.get(position).cloned());
                located.token = group.unit_tokens.get(position).cloned().unwrap_or_default();
            }
        }
        located
    }
}

fn unit_vector(position: usize, length: usize) -> Vec<u8> {
    (0..length).map(|index| u8::from(index == position)).collect()
}

/// The parity rows of the codec `rs`: a Cauchy matrix.
fn cauchy_rows(data_units: usize, parity_units: usize) -> Vec<Vec<u8>> {
    let row = |unit: usize| (0..data_units).map(|column| inverse((unit ^ column) as u8)).collect();
    (data_units..data_units + parity_units).map(row).collect()
}

/// The parity rows of the codec `rs-legacy`. The data units are a polynomial's higher coefficients, and the
/// parity is its remainder modulo (x + 1)(x + 2)(x + 4)….
fn remainder_rows(data_units: usize, parity_units: usize) -> Vec<Vec<u8>> {
    let mut divisor = vec![1];
    let mut root = 1;
    for _ in 0..parity_units {
        let previous = divisor.clone();
        divisor.insert(0, 0);
        add_multiple(&mut divisor, root, &previous);
        root = multiply(root, 2);
    }

    let mut rows = vec![Vec::new(); parity_units];
    let mut remainder = unit_vector(parity_units - 1, parity_units);
    for _ in 0..data_units {
        // Multiply by x, and reduce.
        remainder.insert(0, 0);
        let highest = remainder.remove(parity_units);
        add_multiple(&mut remainder, highest, &divisor);
        for (row, coefficient) in rows.iter_mut().zip(&remainder) {
            row.push(*coefficient);
        }
    }
    rows
}

/// Adds `factor` times `source` to `sum`, as far as both reach.
fn add_multiple(sum: &mut [u8], factor: u8, source: &[u8]) {
    let products: [u8; 256] = std::array::from_fn(|byte| multiply(factor, byte as u8));
    for (sum, byte) in sum.iter_mut().zip(source) {
        *sum ^= products[usize::from(*byte)];
    }
}

fn multiply(mut left: u8, mut right: u8) -> u8 {
    let mut product = 0;
    while right != 0 {
        if right & 1 != 0 {
            product ^= left;
        }
        left = if left & 0x80 == 0 { left << 1 } else { (left << 1) ^ REDUCING_POLYNOMIAL };
        right >>= 1;
    }
    product
}

fn inverse(value: u8) -> u8 {
    (1..=u8::MAX).find(|other| multiply(value, *other) == 1).expect("only zero has no inverse")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn data(length: usize) -> Vec<u8> {
        (0..length).map(|index| crc32fast::hash(&index.to_le_bytes()) as u8).collect()
    }

    #[test]
    fn any_sufficient_set_of_units_reconstructs_the_others() {
        for (codec, data_units, parity_units) in
            [("xor", 2, 1), ("rs", 3, 2), ("rs", 6, 3), ("rs-legacy", 6, 3)]
        {
            let coding = Coding::new(codec, data_units, parity_units, CHUNK_BYTES).unwrap();
            let units = coding.encode(&data(coding.stripe_bytes() + 700));
            for mask in (0u32..1 << coding.units()).filter(|mask| mask.count_ones() as usize == data_units) {
                let survives = |unit: &usize| mask & (1 << unit) != 0;
                let sources: Vec<_> =
                    units.iter().cloned().enumerate().filter(|(unit, _)| survives(unit)).collect();
                for lost in (0..data_units).filter(|unit| !survives(unit)) {
                    let reconstructed = coding.reconstruct(lost, units[lost].len(), &sources);
                    assert_eq!(reconstructed.as_ref(), Some(&units[lost]), "{codec} {mask:b}");
                }
            }
        }
    }

    #[test]
    fn any_range_is_assembled_from_its_units() {
        let coding = Coding::new("rs", 3, 2, CHUNK_BYTES).unwrap();
        let data = data(4000);
        let units = coding.encode(&data);
        let offsets = [0, 1, 511, 512, 513, 1535, 1536, 1537, 3072, 4000];
        for start in offsets {
            for end in offsets.into_iter().filter(|end| *end >= start) {
                let part = |unit: usize| {
                    units[unit]
                        [coding.unit_length(unit, start) as usize..coding.unit_length(unit, end) as usize]
                        .to_vec()
                };
                let mut assembled = Vec::new();
                coding.interleave(start, &[0, 1, 2].map(part), &mut assembled);
                assert_eq!(assembled, data[start as usize..end as usize]);
            }
        }
    }
}
