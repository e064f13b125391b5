//! Stores the rows of a large key as pages, so that a small change writes little.
//!
//! The encoded rows are cut where their content says so (content-defined chunking), so an insertion or a
//! removal changes only the pages around it. Each page is an entry of its own. The key's record has the *page
//! list*: the expiry time of the pages, and their numbers as pairs of a first number and a count.
//!
//! Operators do not report which rows changed. The writer compares the pages with the hashes of the stored
//! ones, so no change can be missed. The price is that a changed key is encoded and hashed as a whole.
//!
//! Invariants: pages do not expire before their record. Pages with the same 128-bit hash are equal; the seeds
//! are random and never stored, so input cannot be crafted to collide.

use std::hash::BuildHasher;
use std::sync::LazyLock;

use foldhash::HashMap;
use foldhash::quality::RandomState;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::key_group::hash_bytes;
use streamkeeper_dataflow::spill::runs::{Key, KeyRange, RunReader, WriteBatch};
use streamkeeper_dataflow::time::Timestamp;

use super::PORTION_BYTES;
use super::bytes::{ByteStrings, Corrupt, read_signed, read_unsigned, write_signed, write_unsigned};
use super::keys::{PAGE_TAG, PART_MARKER};

const MIN_PAGE_BYTES: usize = 128;
const MAX_PAGE_BYTES: usize = 2048;
/// Beyond the minimum size, one in this many bytes ends a page.
const CUT_INTERVAL_BYTES: u64 = 384;

/// The random value that each byte adds to the rolling hash. Readers do not depend on it.
static BYTE_HASHES: LazyLock<[u64; 256]> =
    LazyLock::new(|| std::array::from_fn(|byte| hash_bytes(&[byte as u8])));
static SEEDS: LazyLock<[RandomState; 2]> = LazyLock::new(Default::default);

type PageHash = [u64; 2];

fn hash_page(page: &[u8]) -> PageHash {
    SEEDS.each_ref().map(|seed| seed.hash_one(page))
}

/// The length of the first page of `bytes`.
fn first_page_len(bytes: &[u8]) -> usize {
    let byte_hashes = &*BYTE_HASHES;
    let max_len = bytes.len().min(MAX_PAGE_BYTES);
    let mut hash = 0u64;
    // The hash depends only on the last 64 bytes.
    let mut len = MIN_PAGE_BYTES - 64;
    while len < max_len {
        hash = (hash << 1).wrapping_add(byte_hashes[bytes[len] as usize]);
        len += 1;
        if hash < u64::MAX / CUT_INTERVAL_BYTES && len >= MIN_PAGE_BYTES {
            return len;
        }
    }
    max_len
}

fn page_key<'a>(key: Key<'_>, number: u64, suffix: &'a mut Vec<u8>) -> Key<'a> {
    suffix.clear();
    suffix.extend_from_slice(key.suffix);
    suffix.push(PAGE_TAG);
    write_unsigned(number, suffix);
    Key { position: key.position, suffix }
}

/// The pages that the runs have of one key.
#[derive(Default)]
pub(in crate::keyed) struct StoredPages {
    numbers: HashMap<PageHash, u64>,
    expires_at: Timestamp,
}

impl StoredPages {
    /// The rows of a key are paged if they have at least this size.
    pub(in crate::keyed) const MIN_KEY_BYTES: usize = MAX_PAGE_BYTES;

    pub(in crate::keyed) fn is_empty(&self) -> bool {
        self.numbers.is_empty()
    }

    pub(in crate::keyed) fn memory_bytes(&self) -> usize {
        self.numbers.capacity() * size_of::<(PageHash, u64)>()
    }

    /// Replaces the pages by those of `body`, and returns the page list for a record with this expiry time.
    /// Pages get another `ttl_ms`, so that unchanged ones are rewritten at most once per TTL.
    pub(in crate::keyed) fn write(
        &mut self,
        key: Key<'_>,
        mut body: &[u8],
        expires_at: Timestamp,
        ttl_ms: i64,
        batch: &mut WriteBatch,
    ) -> Vec<u8> {
        let latest_expiry = expires_at.saturating_add(ttl_ms);
        if !(expires_at..=latest_expiry).contains(&self.expires_at) {
            self.delete(key, batch);
            self.expires_at = latest_expiry;
        }

        let mut last_number = self.numbers.values().copied().max().unwrap_or(0);
        let mut current = HashMap::default();
        let mut order = Vec::new();
        let mut suffix = Vec::new();
        while !body.is_empty() {
            let (page, rest) = body.split_at(first_page_len(body));
            body = rest;

            let hash = hash_page(page);
            let stored = self.numbers.remove(&hash).or_else(|| current.get(&hash).copied());
            let number = stored.unwrap_or_else(|| {
                last_number += 1;
                batch.put_with(page_key(key, last_number, &mut suffix), self.expires_at, |value| {
                    value.push(PART_MARKER);
                    value.extend_from_slice(page);
                });
                last_number
            });
            current.insert(hash, number);
            order.push(number);
        }
        self.delete(key, batch);
        self.numbers = current;

        let mut list = Vec::new();
        write_signed(self.expires_at, &mut list);
        for consecutive in order.chunk_by(|number, next| number + 1 == *next) {
            write_unsigned(consecutive[0], &mut list);
            write_unsigned(consecutive.len() as u64, &mut list);
        }
        list
    }

    pub(in crate::keyed) fn delete(&mut self, key: Key<'_>, batch: &mut WriteBatch) {
        let mut suffix = Vec::new();
        for number in std::mem::take(&mut self.numbers).into_values() {
            batch.delete(page_key(key, number, &mut suffix));
        }
    }

    /// Reads the pages of a page list, and appends them to `body`. Returns `None` if they have expired: a merge
    /// can drop them before their expired record, which a restore sees until its first sweep.
    pub(super) fn read(
        runs: &RunReader,
        key: Key<'_>,
        mut list: &[u8],
        body: &mut Vec<u8>,
    ) -> OperatorResult<Option<Self>> {
        let prefix = [key.suffix, &[PAGE_TAG]].concat();
        let mut pages = ByteStrings::default();
        let mut index_by_number = HashMap::default();
        let mut range = KeyRange::prefix(key.position, &prefix);
        while !range.is_empty() {
            runs.scan(&mut range, PORTION_BYTES, |entry| {
                let number = read_unsigned(&mut &entry.key.suffix[prefix.len()..])?;
                index_by_number.insert(number, index_by_number.len());
                pages.push(entry.value.get(1..).ok_or(Corrupt)?);
                Ok(())
            })?;
        }

        let mut stored = Self { numbers: HashMap::default(), expires_at: read_signed(&mut list)? };
        while !list.is_empty() {
            let first = read_unsigned(&mut list)?;
            for number in first..first.saturating_add(read_unsigned(&mut list)?) {
                let page = match index_by_number.get(&number) {
                    Some(index) => pages.get(*index),
                    None if stored.expires_at < Timestamp::MAX => return Ok(None),
                    None => return Err(Corrupt.into()),
                };
                stored.numbers.insert(hash_page(page), number);
                body.extend_from_slice(page);
            }
        }
        Ok(Some(stored))
    }
}
