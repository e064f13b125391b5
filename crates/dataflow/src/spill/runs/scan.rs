//! Reads several runs in key order, one page at a time. A key range is the only state between pages.

use std::ops::Range;

use super::key::{Entry, Key, KeyRange};
use super::run::{Run, Slice, prefetch_trailers, total_bytes};
use crate::base::error::OperatorResult;
use crate::spill::pool::fetch_all;

/// The blocks that one run contributes to a page.
struct PagePart<'a> {
    slice: &'a Slice,
    range: KeyRange,
    blocks: Range<usize>,
}

impl PagePart<'_> {
    fn read(&self) -> OperatorResult<Vec<u8>> {
        let file = &self.slice.file;
        let mut bytes = Vec::new();
        file.read(file.trailer()?.index.byte_range(self.blocks.clone()), &mut bytes)?;
        Ok(bytes)
    }

    fn parse<'a>(&self, mut bytes: &'a [u8], entries: &mut Vec<Entry<'a>>) -> OperatorResult<()> {
        let file = &self.slice.file;
        let index = &file.trailer()?.index;
        for number in self.blocks.clone() {
            let Range { start, end } = index.byte_range(number..number + 1);
            let (block_bytes, rest) = bytes.split_at((end - start) as usize);
            bytes = rest;
            file.parse_block(block_bytes, start, |block| {
                let mut visible = 0..block.len();
                if number == self.blocks.start {
                    visible.start = block.count_before(self.range.start.as_key())?;
                }
                if number + 1 == self.blocks.end {
                    visible.end = block.count_before(self.range.end.as_key())?;
                }
                for index in visible {
                    entries.push(block.entry(index)?);
                }
                Some(())
            })?;
        }
        Ok(())
    }
}

/// Passes the first page of `range` to `each`, and advances the range. A page has one entry for each of
/// its keys, including tombstones. Returns the number of bytes read, which is roughly `page_bytes`.
pub(super) fn read_page(
    runs: &[Run],
    range: &mut KeyRange,
    page_bytes: usize,
    each: &mut dyn FnMut(Entry<'_>) -> OperatorResult<()>,
) -> OperatorResult<usize> {
    if range.is_empty() {
        return Ok(0);
    }
    prefetch_trailers(runs.iter().filter_map(|run| first_slice(run, range)))?;
    let page = KeyRange { start: range.start.clone(), end: page_end(runs, range, page_bytes)?.into() };
    debug_assert!(!page.is_empty(), "a scan must advance");

    let mut parts = Vec::new();
    for slice in runs.iter().rev().filter_map(|run| first_slice(run, &page)) {
        let range = slice.range.intersection(&page);
        let trailer = slice.file.trailer()?;
        let blocks = trailer.index.blocks_in(&range);
        let is_filtered_out = range.start.position == range.last_position()
            && trailer.filter.lock().matching_indexes(&[range.start.position]).is_empty();
        if !blocks.is_empty() && !is_filtered_out {
            parts.push(PagePart { slice, range, blocks });
        }
    }
    let buffers = if parts.iter().any(|part| part.slice.file.is_remote()) {
        fetch_all(&parts, PagePart::read)?
    } else {
        parts.iter().map(PagePart::read).collect::<OperatorResult<_>>()?
    };

    let mut entries = Vec::new();
    for (part, bytes) in parts.iter().zip(&buffers) {
        part.parse(bytes, &mut entries)?;
    }
    if parts.len() > 1 {
        // The stable sort merges the sorted parts, and leaves the newest version of each key first.
        entries.sort_by(|a, b| a.key.cmp(&b.key));
    }
    Entry::for_each_combined(&entries, each)?;
    range.start = page.end;
    Ok(buffers.iter().map(Vec::len).sum())
}

fn first_slice<'a>(run: &'a Run, range: &KeyRange) -> Option<&'a Slice> {
    run.slices_from(range.start.as_key()).first().filter(|slice| slice.range.start < range.end)
}

/// The lowest key at which a run exceeds its part of the page, or continues in another slice.
fn page_end<'a>(runs: &'a [Run], range: &'a KeyRange, page_bytes: usize) -> OperatorResult<Key<'a>> {
    let total_bytes = total_bytes(runs).max(1);
    let mut end = range.end.as_key();
    for run in runs {
        let Some((slice, later)) = run.slices_from(range.start.as_key()).split_first() else { continue };
        let start = range.start.as_key().max(slice.range.start.as_key());
        if start >= end {
            continue;
        }
        if let Some(next) = later.first() {
            end = end.min(next.range.start.as_key());
        }

        // The first block does not count, because the previous page may have consumed most of it.
        let fraction = (run.bytes as f64 / total_bytes as f64).max(1.0 / runs.len() as f64);
        let index = &slice.file.trailer()?.index;
        let offset = index.offset(index.block_of(start) + 1);
        let end_block = index.block_at_offset(offset.saturating_add((page_bytes as f64 * fraction) as u64));
        if end_block < index.len() && index.separator(end_block) < slice.range.end.as_key() {
            end = end.min(index.separator(end_block));
        }
    }
    Ok(end)
}
