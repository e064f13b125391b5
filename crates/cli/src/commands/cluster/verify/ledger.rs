//! Finds the keys whose rows differ between two sides, in bounded memory and with one read of each side.
//!
//! Keys are hashed into ranges. A range's digest is the sum of its source rows' hashes minus the sum of its target
//! rows' hashes. Each key is also spooled to disk with its row's hash, but only the ranges whose digest is not
//! zero are loaded again.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, Write};
use std::ops::Range;
use std::path::PathBuf;

use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64_with_seed;

const SPOOL_COUNT: usize = 64;
const RANGES_PER_SPOOL: usize = 4096;

/// Maximum number of entries that are loaded at a time, unless a single range has more.
pub(super) const MAX_LOADED_ENTRIES: u64 = 1 << 20;

/// What an entry states about a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fact {
    SourceRow,
    SourceRetraction,
    TargetRow,
    TargetRetraction,
    /// The key has changed during the comparison, so its sides may differ.
    Changed,
}

impl Fact {
    const ALL: [Self; 5] =
        [Self::SourceRow, Self::SourceRetraction, Self::TargetRow, Self::TargetRetraction, Self::Changed];

    /// The term that a row adds to a digest.
    fn digest_term(self, row_hash: u64) -> u64 {
        match self {
            Self::SourceRow | Self::TargetRetraction => row_hash,
            Self::SourceRetraction | Self::TargetRow => row_hash.wrapping_neg(),
            Self::Changed => 0,
        }
    }
}

/// How the target's rows of a key differ from the source's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Difference {
    Missing,
    Extra,
    Different,
}

/// The sum of a key's entries.
#[derive(Default)]
struct Balance {
    digest: u64,
    /// The number of source rows minus the number of target rows.
    surplus: i64,
    is_changed: bool,
}

impl Balance {
    fn add(&mut self, fact: Fact, row_hash: u64) {
        self.digest = self.digest.wrapping_add(fact.digest_term(row_hash));
        self.surplus += fact.digest_term(1).cast_signed();
        self.is_changed |= fact == Fact::Changed;
    }

    fn difference(&self) -> Option<Difference> {
        if self.is_changed || self.digest == 0 {
            return None;
        }
        Some(match self.surplus {
            1.. => Difference::Missing,
            0 => Difference::Different,
            _ => Difference::Extra,
        })
    }
}

#[derive(Default, Clone, Copy)]
struct RangeSummary {
    digest: u64,
    entries: u64,
}

/// The entries of [`RANGES_PER_SPOOL`] ranges, in an unnamed file.
struct Spool {
    file: BufWriter<File>,
    ranges: Vec<RangeSummary>,
}

/// The rows of both sides of any number of tables.
pub(super) struct Ledger {
    directory: PathBuf,
    spools: Vec<Option<Spool>>,
}

fn range_of(table: u32, key: &[u8]) -> usize {
    xxh3_64_with_seed(key, table.into()) as usize % (SPOOL_COUNT * RANGES_PER_SPOOL)
}

impl Ledger {
    /// An empty ledger, whose temporary files go into `directory`.
    pub(super) fn new(directory: PathBuf) -> Self {
        Self { directory, spools: (0..SPOOL_COUNT).map(|_| None).collect() }
    }

    /// Records a fact about `key`. `row` is the whole row, which includes the key.
    pub(super) fn add(&mut self, table: u32, fact: Fact, key: &[u8], row: &[u8]) -> io::Result<()> {
        let range = range_of(table, key);
        let spool = match &mut self.spools[range / RANGES_PER_SPOOL] {
            Some(spool) => spool,
            empty => empty.insert(Spool {
                file: BufWriter::new(tempfile::tempfile_in(&self.directory)?),
                ranges: vec![RangeSummary::default(); RANGES_PER_SPOOL],
            }),
        };

        let row_hash = xxh3_64_with_seed(row, table.into());
        let summary = &mut spool.ranges[range % RANGES_PER_SPOOL];
        summary.digest = summary.digest.wrapping_add(fact.digest_term(row_hash));
        summary.entries += 1;

        let key_length = u32::try_from(key.len()).map_err(io::Error::other)?;
        spool.file.write_all(&[fact as u8])?;
        spool.file.write_all(&table.to_le_bytes())?;
        spool.file.write_all(&row_hash.to_le_bytes())?;
        spool.file.write_all(&key_length.to_le_bytes())?;
        spool.file.write_all(key)
    }

    /// Passes each differing key to `report`, with its table, and empties the ledger.
    pub(super) fn settle(
        &mut self,
        max_loaded_entries: u64,
        mut report: impl FnMut(u32, Vec<u8>, Difference),
    ) -> io::Result<()> {
        for mut spool in self.spools.iter_mut().filter_map(Option::take) {
            for ranges in passes(&spool.ranges, max_loaded_entries) {
                for ((table, key), balance) in spool.load(&ranges)? {
                    if let Some(difference) = balance.difference() {
                        report(table, key, difference);
                    }
                }
            }
        }
        Ok(())
    }
}

/// Groups the differing ranges of a spool, so that each group fits in memory.
fn passes(ranges: &[RangeSummary], max_entries: u64) -> Vec<Range<usize>> {
    let mut passes: Vec<Range<usize>> = Vec::new();
    let mut entries = 0;
    for (index, range) in ranges.iter().enumerate().filter(|(_, range)| range.digest != 0) {
        entries += range.entries;
        match passes.last_mut() {
            Some(pass) if entries <= max_entries => pass.end = index + 1,
            _ => {
                passes.push(index..index + 1);
                entries = range.entries;
            }
        }
    }
    passes
}

impl Spool {
    /// Sums the entries of each key in those of `ranges` that differ.
    fn load(&mut self, ranges: &Range<usize>) -> io::Result<HashMap<(u32, Vec<u8>), Balance>> {
        self.file.rewind()?;
        let mut reader = BufReader::new(self.file.get_ref());
        let mut balances = HashMap::<_, Balance>::new();
        let mut key = Vec::new();

        while !reader.fill_buf()?.is_empty() {
            let [tag] = read_array(&mut reader)?;
            let fact = *Fact::ALL.get(usize::from(tag)).ok_or(io::ErrorKind::InvalidData)?;
            let table = u32::from_le_bytes(read_array(&mut reader)?);
            let row_hash = u64::from_le_bytes(read_array(&mut reader)?);
            key.resize(u32::from_le_bytes(read_array(&mut reader)?) as usize, 0);
            reader.read_exact(&mut key)?;

            let range = range_of(table, &key) % RANGES_PER_SPOOL;
            if ranges.contains(&range) && self.ranges[range].digest != 0 {
                balances.entry((table, key.clone())).or_default().add(fact, row_hash);
            }
        }
        Ok(balances)
    }
}

fn read_array<const N: usize>(reader: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    reader.read_exact(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use streamkeeper_test_rounds::{Random, seeds};

    use super::*;

    /// Records a random history of one side of a key, and returns its final rows in order.
    fn draw_side(
        random: &mut Random,
        mut add: impl FnMut(Fact, u8),
        [row, retraction]: [Fact; 2],
    ) -> Vec<u8> {
        let mut values = Vec::new();
        for _ in 0..random.below(4) {
            let value = random.pick(&[0, 1]);
            add(row, value);
            if random.one_in(2) {
                add(retraction, value);
            } else {
                values.push(value);
            }
        }
        values.sort_unstable();
        values
    }

    #[test]
    fn reported_keys_are_exactly_the_unchanged_ones_that_differ() {
        for seed in seeds(4, 200) {
            let mut random = Random(seed);
            let mut ledger = Ledger::new(std::env::temp_dir());
            let mut expected = Vec::new();

            for number in 0..2000_u32 {
                let table = number % 3;
                let key = (number / 3).to_string().into_bytes();
                let mut add =
                    |fact, value| ledger.add(table, fact, &key, &[&key[..], &[value]].concat()).unwrap();
                let source = draw_side(&mut random, &mut add, [Fact::SourceRow, Fact::SourceRetraction]);
                let target = draw_side(&mut random, &mut add, [Fact::TargetRow, Fact::TargetRetraction]);

                if random.one_in(5) {
                    add(Fact::Changed, 0);
                } else if source.len() > target.len() {
                    expected.push((table, key, Difference::Missing));
                } else if source.len() < target.len() {
                    expected.push((table, key, Difference::Extra));
                } else if source != target {
                    expected.push((table, key, Difference::Different));
                }
            }

            let max_loaded_entries = if seed % 2 == 0 { 10 } else { MAX_LOADED_ENTRIES };
            let mut found = Vec::new();
            ledger.settle(max_loaded_entries, |table, key, kind| found.push((table, key, kind))).unwrap();
            found.sort();
            expected.sort();
            assert_eq!(found, expected, "seed {seed}");
        }
    }
}
