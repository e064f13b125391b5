//! Stores the rows of a large key as pages, so that a small change writes little.
//!
//! The encoded rows are cut where their content says so (content-defined chunking), so an insertion or a
//! removal changes only the pages around it. Each page is an entry of its own. The key's record has the *page
//! list*: the expiry time of the pages, and their numbers as pairs of a first number and a count.
//!
//! A key that is written whole compares its pages with the hashes of the stored ones. A [patch](super::patches)
//! only appends pages. The list of a key with patches starts with the pair for their pages, and with the
//! estimated size of what they supersede.
//!
//! Invariants: pages do not expire before their record. Pages with the same 128-bit hash are equal; the seeds
//! are random and never stored, so input cannot be crafted to collide.

use std::hash::BuildHasher;
use std::ops::Range;
use std::sync::LazyLock;

use foldhash::HashMap;
use foldhash::quality::RandomState;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::key_group::hash_bytes;
use streamkeeper_dataflow::spill::reservation::{Reservation, try_grow};
use streamkeeper_dataflow::spill::runs::{Key, KeyRange, RunReader, WriteBatch};

use super::bytes::{Corrupt, read_signed, read_unsigned, write_signed, write_unsigned};
use super::keys::{PAGE_TAG, PART_MARKER};
use super::{LARGE_KEY_LABEL, PORTION_BYTES};

const MIN_PAGE_BYTES: usize = 128;
const MAX_PAGE_BYTES: usize = 2048;
const PATCH_PAGE_BYTES: usize = 16 << 10;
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

fn write_range(numbers: &Range<u64>, out: &mut Vec<u8>) {
    write_unsigned(numbers.start, out);
    write_unsigned(numbers.end - numbers.start, out);
}

fn read_range(input: &mut &[u8]) -> Result<Range<u64>, Corrupt> {
    let first = read_unsigned(input)?;
    Ok(first..first.saturating_add(read_unsigned(input)?))
}

/// The pages that the runs have of one key.
#[derive(Default)]
pub(in crate::keyed) struct StoredPages {
    /// The numbers of the body's pages, by content.
    numbers: HashMap<PageHash, u64>,
    /// The same numbers in order, as the page list has them.
    body_list: Vec<u8>,
    /// The numbers of the patches' pages. No page has a higher number.
    patch_numbers: Range<u64>,
    pub(super) garbage_bytes: usize,
    pub(in crate::keyed) expires_at: Timestamp,
}

impl StoredPages {
    /// The rows of a key are paged if they have about this size or more.
    pub(in crate::keyed) const MIN_KEY_BYTES: usize = MAX_PAGE_BYTES;

    /// The approximate memory for a body of this size.
    pub(in crate::keyed) fn memory_bytes(body_bytes: usize) -> usize {
        size_of::<Self>() + body_bytes / CUT_INTERVAL_BYTES as usize * size_of::<(PageHash, u64)>()
    }

    pub(in crate::keyed) fn has_patches(&self) -> bool {
        !self.patch_numbers.is_empty()
    }

    fn put(&self, page_key: Key<'_>, page: &[u8], batch: &mut WriteBatch) -> OperatorResult<()> {
        batch.reserve(1, page_key.suffix.len() + size_of_val(&PART_MARKER) + page.len())?;
        batch.put_with(page_key, self.expires_at, |value| {
            value.push(PART_MARKER);
            value.extend_from_slice(page);
        });
        Ok(())
    }

    /// Replaces the body and the patches by `body`.
    pub(in crate::keyed) fn replace(
        &mut self,
        key: Key<'_>,
        mut body: &[u8],
        expires_at: Timestamp,
        batch: &mut WriteBatch,
    ) -> OperatorResult<()> {
        if self.expires_at != expires_at {
            self.delete(key, batch);
            self.expires_at = expires_at;
        }

        let mut next_number = self.patch_numbers.end;
        let mut current = HashMap::default();
        current.reserve(body.len() / (MIN_PAGE_BYTES + CUT_INTERVAL_BYTES as usize));
        let mut order = Vec::new();
        let mut suffix = Vec::new();
        while !body.is_empty() {
            let (page, rest) = body.split_at(first_page_len(body));
            body = rest;

            let hash = hash_page(page);
            let stored = self.numbers.remove(&hash).or_else(|| current.get(&hash).copied());
            let number = stored.unwrap_or(next_number);
            if stored.is_none() {
                self.put(page_key(key, number, &mut suffix), page, batch)?;
                next_number += 1;
            }
            current.insert(hash, number);
            order.push(number);
        }
        self.delete(key, batch);
        self.numbers = current;
        self.patch_numbers = next_number..next_number;

        self.body_list.clear();
        for consecutive in order.chunk_by(|number, next| number + 1 == *next) {
            write_range(&(consecutive[0]..consecutive[0] + consecutive.len() as u64), &mut self.body_list);
        }
        Ok(())
    }

    /// Appends a patch. `garbage_bytes` includes what the earlier patches supersede.
    pub(in crate::keyed) fn append_patch(
        &mut self,
        key: Key<'_>,
        patch: &[u8],
        garbage_bytes: usize,
        batch: &mut WriteBatch,
    ) -> OperatorResult<()> {
        assert!(!self.numbers.is_empty(), "a patch is encoded after its body");
        let mut suffix = Vec::new();
        for page in patch.chunks(PATCH_PAGE_BYTES) {
            self.put(page_key(key, self.patch_numbers.end, &mut suffix), page, batch)?;
            self.patch_numbers.end += 1;
        }
        self.garbage_bytes = garbage_bytes;
        Ok(())
    }

    pub(in crate::keyed) fn write_list(&self, out: &mut Vec<u8>) {
        if self.has_patches() {
            write_range(&self.patch_numbers, out);
            write_unsigned(self.garbage_bytes as u64, out);
        }
        write_signed(self.expires_at, out);
        out.extend_from_slice(&self.body_list);
    }

    pub(in crate::keyed) fn delete(&mut self, key: Key<'_>, batch: &mut WriteBatch) {
        let body_numbers = std::mem::take(&mut self.numbers).into_values();
        let mut suffix = Vec::new();
        for number in body_numbers.chain(std::mem::take(&mut self.patch_numbers)) {
            batch.delete(page_key(key, number, &mut suffix));
        }
    }

    /// Reads the pages of a page list, and appends the body and the patches to `out`. Returns `None` if they have
    /// expired: a merge can drop them before their expired record, which a restore sees until its first sweep.
    pub(super) fn read(
        runs: &RunReader,
        key: Key<'_>,
        mut list: &[u8],
        has_patches: bool,
        out: &mut Vec<u8>,
    ) -> OperatorResult<Option<Self>> {
        let mut stored = Self::default();
        if has_patches {
            stored.patch_numbers = read_range(&mut list)?;
            stored.garbage_bytes = read_unsigned(&mut list)? as usize;
        }
        stored.expires_at = read_signed(&mut list)?;
        stored.body_list = list.to_vec();

        let mut ranges = Vec::new();
        while !list.is_empty() {
            ranges.push(read_range(&mut list)?);
        }
        if !has_patches {
            let next_number = ranges.iter().map(|range| range.end).max().ok_or(Corrupt)?;
            stored.patch_numbers = next_number..next_number;
        }

        let pages = ScannedPages::of_key(runs, key)?;
        let _reservation = Reservation::new(pages.contents.len(), LARGE_KEY_LABEL)?;
        try_grow(out, pages.contents.len(), LARGE_KEY_LABEL)?;
        for number in ranges.into_iter().flatten().chain(stored.patch_numbers.clone()) {
            let page = match pages.range_by_number.get(&number) {
                Some(range) => &pages.contents[range.clone()],
                None if stored.expires_at < Timestamp::MAX => return Ok(None),
                None => return Err(Corrupt.into()),
            };
            if !stored.patch_numbers.contains(&number) {
                stored.numbers.insert(hash_page(page), number);
            }
            // A body can repeat a page.
            try_grow(out, page.len(), LARGE_KEY_LABEL)?;
            out.extend_from_slice(page);
        }
        Ok(Some(stored))
    }
}

#[derive(Default)]
struct ScannedPages {
    contents: Vec<u8>,
    range_by_number: HashMap<u64, Range<usize>>,
}

impl ScannedPages {
    fn of_key(runs: &RunReader, key: Key<'_>) -> OperatorResult<Self> {
        let prefix = [key.suffix, &[PAGE_TAG]].concat();
        let mut pages = Self::default();
        let mut range = KeyRange::prefix(key.position, &prefix);
        while !range.is_empty() {
            runs.scan(&mut range, PORTION_BYTES, |entry| {
                let number = read_unsigned(&mut &entry.key.suffix[prefix.len()..])?;
                let page = entry.value.get(1..).ok_or(Corrupt)?;
                let start = pages.contents.len();
                try_grow(&mut pages.contents, page.len(), LARGE_KEY_LABEL)?;
                pages.contents.extend_from_slice(page);
                pages.range_by_number.insert(number, start..start + page.len());
                Ok(())
            })?;
        }
        Ok(pages)
    }
}
