//! An allocator for byte strings that are replaced often. Short strings share pages, and a free list per size
//! lets a new string reuse the space (the *hole*) of a removed one. A long string has its own page.
//!
//! Invariant: a string moves only in [`Slab::compact`] and [`Slab::evacuate`].

use std::ops::Deref;

use arrow::buffer::Buffer;
use streamkeeper_dataflow::spill::memory::vector_bytes;

/// Offsets and sizes in shared pages are multiples of this.
const UNIT_BYTES: usize = 8;

/// Shared pages grow with the slab, within these bounds.
const MIN_PAGE_BYTES: usize = 2 << 10;
const MAX_PAGE_BYTES: usize = 64 << 10;

/// Freeing memory is about this much faster than moving strings.
const FREED_BYTES_PER_MOVED_BYTE: usize = 4;

/// The location of a slot's row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Location {
    /// The slot has no row.
    Free,
    /// The row is still in its input batch.
    Staged {
        row: u32,
    },
    /// The row is in a shared page. `offset` and `units` are in multiples of [`UNIT_BYTES`].
    Shared {
        page: u32,
        offset: u16,
        units: u8,
    },
    Dedicated {
        page: u32,
    },
}

/// A page of rows, which is copied on write while a [snapshot](super::snapshot) shares it. Only the first
/// write after a snapshot checks for sharing, because an atomic operation per write would wait for the cache
/// misses of the previous write.
pub(super) enum Page {
    Exclusive(Vec<u8>),
    Shared(Buffer),
}

impl Default for Page {
    fn default() -> Self {
        Self::Exclusive(Vec::new())
    }
}

impl Deref for Page {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Self::Exclusive(bytes) => bytes,
            Self::Shared(bytes) => bytes,
        }
    }
}

impl Page {
    fn share(&mut self) -> Self {
        let bytes = match std::mem::take(self) {
            Self::Exclusive(bytes) => Buffer::from_vec(bytes),
            Self::Shared(bytes) => bytes,
        };
        *self = Self::Shared(bytes.clone());
        Self::Shared(bytes)
    }

    #[inline]
    fn make_mut(&mut self) -> &mut [u8] {
        if let Self::Shared(bytes) = self {
            *self =
                Self::Exclusive(std::mem::take(bytes).into_vec().unwrap_or_else(|shared| shared.to_vec()));
        }
        match self {
            Self::Exclusive(bytes) => bytes,
            Self::Shared(_) => unreachable!("the page has just been made exclusive"),
        }
    }
}

/// The bytes at a location, which may end with padding.
#[inline]
pub(super) fn bytes_at(pages: &[Page], location: Location) -> &[u8] {
    match location {
        Location::Shared { page, offset, units } => &pages[page as usize][byte_range(offset, units)],
        Location::Dedicated { page } => &pages[page as usize],
        Location::Free | Location::Staged { .. } => unreachable!("only packed rows are read from the slab"),
    }
}

#[inline]
fn byte_range(offset: u16, units: u8) -> std::ops::Range<usize> {
    let start = usize::from(offset) * UNIT_BYTES;
    start..start + usize::from(units) * UNIT_BYTES
}

/// A pass over the slots that moves all strings out of the shared pages, and then frees those pages.
struct Evacuation {
    /// By page: whether it is one of the old pages, and not freed yet. Their holes are not reused.
    is_retired: Vec<bool>,
    next_slot: usize,
    /// The size of the strings that exist twice. The budget's reserve for a copy of the state covers them.
    copied_bytes: usize,
}

impl Evacuation {
    #[inline]
    fn has_retired(&self, page: u32) -> bool {
        self.is_retired.get(page as usize) == Some(&true)
    }
}

/// Pages of byte strings, and the holes in them.
#[derive(Default)]
pub(super) struct Slab {
    pages: Vec<Page>,
    /// By page: whether short strings share it, unless it is released.
    has_short_strings: Vec<bool>,
    /// The indices of released pages.
    free_pages: Vec<u32>,
    /// The shared page that is being filled, and its unused units.
    open_page: u32,
    unused: std::ops::Range<u16>,
    /// The free lists of holes, indexed by their size in multiples of [`UNIT_BYTES`].
    holes: Vec<Vec<Location>>,
    hole_count: usize,
    hole_bytes: usize,
    page_bytes: usize,
    evacuation: Option<Evacuation>,
}

impl Slab {
    /// The approximate memory of the slab, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        let free_lists = vector_bytes(&self.holes, 0) + self.hole_count * size_of::<Location>();
        let copied_bytes = self.evacuation.as_ref().map_or(0, |evacuation| evacuation.copied_bytes);
        self.page_bytes.saturating_sub(copied_bytes) + vector_bytes(&self.pages, 0) + free_lists
    }

    /// The total size of the holes, which [`Slab::compact`] would free.
    pub(super) fn hole_bytes(&self) -> usize {
        self.hole_bytes
    }

    #[inline]
    pub(super) fn get(&self, location: Location) -> &[u8] {
        bytes_at(&self.pages, location)
    }

    #[inline]
    pub(super) fn get_mut(&mut self, location: Location) -> &mut [u8] {
        match location {
            Location::Shared { page, offset, units } => {
                &mut self.pages[page as usize].make_mut()[byte_range(offset, units)]
            }
            Location::Dedicated { page } => self.pages[page as usize].make_mut(),
            Location::Free | Location::Staged { .. } => {
                unreachable!("only packed rows are written to the slab")
            }
        }
    }

    pub(super) fn share_pages(&mut self) -> Vec<Page> {
        self.pages.iter_mut().map(Page::share).collect()
    }

    /// Allocates at least `length` bytes, whose content is arbitrary.
    #[inline]
    pub(super) fn allocate(&mut self, length: usize) -> Location {
        let Ok(units) = u8::try_from(length.div_ceil(UNIT_BYTES).max(1)) else {
            return Location::Dedicated { page: self.add_page(zeroed_page(length)) };
        };

        let (page, offset) = match self.holes.get_mut(usize::from(units)).and_then(Vec::pop) {
            Some(Location::Shared { page, offset, .. }) => {
                self.hole_count -= 1;
                self.hole_bytes -= usize::from(units) * UNIT_BYTES;
                (page, offset)
            }
            _ => self.take_unused(units),
        };
        Location::Shared { page, offset, units }
    }

    /// Allocates from the open page. Returns the page and the offset.
    #[inline]
    fn take_unused(&mut self, units: u8) -> (u32, u16) {
        if self.unused.len() < usize::from(units) {
            let page_units =
                (self.page_bytes / 8).clamp(MIN_PAGE_BYTES, MAX_PAGE_BYTES).next_power_of_two() / UNIT_BYTES;
            self.open_page = self.add_page(zeroed_page(page_units * UNIT_BYTES));
            self.has_short_strings[self.open_page as usize] = true;
            self.unused = 0..page_units as u16;
        }

        let offset = self.unused.start;
        self.unused.start += u16::from(units);
        (self.open_page, offset)
    }

    fn add_page(&mut self, page: Page) -> u32 {
        self.page_bytes += page.len();
        if let Some(index) = self.free_pages.pop() {
            self.pages[index as usize] = page;
            self.has_short_strings[index as usize] = false;
            return index;
        }
        self.pages.push(page);
        self.has_short_strings.push(false);
        (self.pages.len() - 1) as u32
    }

    /// Frees the bytes at a location, if it has any.
    #[inline]
    pub(super) fn release(&mut self, location: Location) {
        match location {
            Location::Shared { page, .. }
                if self.evacuation.as_ref().is_some_and(|evacuation| evacuation.has_retired(page)) => {}
            Location::Shared { units, .. } => {
                let units = usize::from(units);
                if self.holes.len() <= units {
                    self.holes.resize_with(units + 1, Vec::new);
                }
                self.holes[units].push(location);
                self.hole_count += 1;
                self.hole_bytes += units * UNIT_BYTES;
            }
            Location::Dedicated { page } => {
                self.page_bytes -= std::mem::take(&mut self.pages[page as usize]).len();
                self.free_pages.push(page);
            }
            Location::Free | Location::Staged { .. } => {}
        }
    }

    /// Frees about `max_bytes` of the pages with the most holes, and moves their strings. `locations` must
    /// have all strings. Each old page is freed before the next is copied.
    pub(super) fn compact(&mut self, locations: &mut [Location], max_bytes: usize) {
        debug_assert!(!self.is_evacuating());
        let is_retired = self.retire_sparsest_pages(max_bytes);
        let mut moved = Vec::new();
        for (slot, location) in (0u32..).zip(&*locations) {
            if let Location::Shared { page, offset, units } = *location
                && is_retired[page as usize]
            {
                moved.push((page, slot, offset, units));
            }
        }
        moved.sort_unstable_by_key(|(page, ..)| *page);

        let mut moved = moved.into_iter().peekable();
        for page in (0..is_retired.len() as u32).filter(|page| is_retired[*page as usize]) {
            let old_page = std::mem::take(&mut self.pages[page as usize]);
            self.free_pages.push(page);
            while let Some((_, slot, offset, units)) = moved.next_if(|(from, ..)| *from == page) {
                let bytes = &old_page[byte_range(offset, units)];
                let location = self.allocate(bytes.len());
                self.get_mut(location).copy_from_slice(bytes);
                locations[slot as usize] = location;
            }
        }
    }

    pub(super) fn is_evacuating(&self) -> bool {
        self.evacuation.is_some()
    }

    /// Begins or continues an evacuation, by about `max_bytes`. Unlike [`Slab::compact`], a step does not
    /// visit all `locations`, but the memory is freed only by the last steps. No string may change its slot
    /// meanwhile.
    pub(super) fn evacuate(&mut self, locations: &mut [Location], max_bytes: usize) {
        let mut evacuation = self.evacuation.take().unwrap_or_else(|| self.retire_shared_pages());
        let mut bytes = 0;
        while bytes < max_bytes
            && let Some(location) = locations.get_mut(evacuation.next_slot)
        {
            evacuation.next_slot += 1;
            bytes += size_of::<Location>();
            if let Location::Shared { page, offset, units } = *location
                && evacuation.has_retired(page)
            {
                let old_page = std::mem::take(&mut self.pages[page as usize]);
                let string = &old_page[byte_range(offset, units)];
                *location = self.allocate(string.len());
                self.get_mut(*location).copy_from_slice(string);
                bytes += string.len();
                evacuation.copied_bytes += string.len();
                self.pages[page as usize] = old_page;
            }
        }

        // The step has bytes left only after the last slot.
        while bytes < max_bytes {
            let Some(is_retired) = evacuation.is_retired.pop() else { return };
            if is_retired {
                let page = evacuation.is_retired.len();
                let page_bytes = std::mem::take(&mut self.pages[page]).len();
                self.free_pages.push(page as u32);
                self.page_bytes -= page_bytes;
                evacuation.copied_bytes = evacuation.copied_bytes.saturating_sub(page_bytes);
                bytes += page_bytes / FREED_BYTES_PER_MOVED_BYTE;
            }
        }
        self.evacuation = Some(evacuation);
    }

    fn retire_shared_pages(&mut self) -> Evacuation {
        self.holes = Vec::new();
        self.hole_count = 0;
        self.hole_bytes = 0;
        self.unused = 0..0;
        let is_retired = self
            .pages
            .iter()
            .zip(&self.has_short_strings)
            .map(|(page, is_shared)| *is_shared && !page.is_empty());
        Evacuation { is_retired: is_retired.collect(), next_slot: 0, copied_bytes: 0 }
    }

    /// Excludes the pages with the most holes from allocation and from `page_bytes`. Returns a flag per page.
    fn retire_sparsest_pages(&mut self, max_bytes: usize) -> Vec<bool> {
        let mut hole_bytes = vec![0; self.pages.len()];
        for hole in self.holes.iter().flatten() {
            if let Location::Shared { page, units, .. } = *hole {
                hole_bytes[page as usize] += usize::from(units) * UNIT_BYTES;
            }
        }
        let mut candidates: Vec<usize> = (0..self.pages.len()).filter(|page| hole_bytes[*page] > 0).collect();
        candidates.sort_unstable_by_key(|page| hole_bytes[*page]);

        let mut is_retired = vec![false; self.pages.len()];
        let mut retired_bytes = 0;
        while retired_bytes < max_bytes
            && let Some(page) = candidates.pop()
        {
            is_retired[page] = true;
            retired_bytes += self.pages[page].len();
            self.hole_bytes -= hole_bytes[page];
            if page == self.open_page as usize {
                self.unused = 0..0;
            }
        }
        self.page_bytes -= retired_bytes;

        for holes in &mut self.holes {
            holes.retain(|hole| matches!(hole, Location::Shared { page, .. } if !is_retired[*page as usize]));
            holes.shrink_to(2 * holes.len());
        }
        self.hole_count = self.holes.iter().map(Vec::len).sum();
        is_retired
    }
}

fn zeroed_page(length: usize) -> Page {
    Page::Exclusive(vec![0; length])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_pages_do_not_change_when_their_holes_are_reused() {
        let mut slab = Slab::default();
        let location = slab.allocate(8);
        slab.get_mut(location).fill(0);

        let mut snapshots = Vec::new();
        for version in 1..4 {
            snapshots.push(slab.share_pages());
            drop(slab.share_pages());
            slab.release(location);
            let reused = slab.allocate(8);
            slab.get_mut(reused).fill(version);
            assert_eq!(slab.get(location), [version; 8]);
        }
        for (version, pages) in (0..).zip(snapshots) {
            assert_eq!(bytes_at(&pages, location), [version; 8]);
        }
    }

    #[test]
    fn evacuation_step_moves_a_bounded_part_while_strings_are_replaced() {
        const STEP_BYTES: usize = 16 << 10;
        let mut random = streamkeeper_test_rounds::Xorshift(1);
        let mut slab = Slab::default();
        let mut locations = vec![Location::Free; 500];
        let mut model = vec![Vec::new(); locations.len()];
        let mut completed = 0;
        while completed < 5 {
            for _ in 0..40 {
                let slot = random.below(model.len() as u64) as usize;
                model[slot] = random.below(1 << 60).to_le_bytes().repeat(1 + random.below(300) as usize);
                slab.release(locations[slot]);
                locations[slot] = slab.allocate(model[slot].len());
                slab.get_mut(locations[slot]).copy_from_slice(&model[slot]);
            }

            let before = locations.clone();
            slab.evacuate(&mut locations, STEP_BYTES);
            completed += usize::from(!slab.is_evacuating());
            let moved = locations.iter().zip(&before).filter(|(new, old)| new != old);
            assert!(moved.map(|(new, _)| slab.get(*new).len()).sum::<usize>() < STEP_BYTES + MIN_PAGE_BYTES);
            assert_eq!(slab.page_bytes, slab.pages.iter().map(|page| page.len()).sum::<usize>());
            for (location, string) in locations.iter().zip(&model) {
                assert!(string.is_empty() || slab.get(*location) == string);
            }
        }

        locations.drain(..).for_each(|location| slab.release(location));
        slab.evacuate(&mut locations, usize::MAX);
        assert_eq!(slab.page_bytes, 0);
    }

    #[test]
    fn compaction_step_moves_a_bounded_part_and_preserves_all_strings() {
        let string_of = |slot: usize| slot.to_le_bytes().repeat(1 + slot * 7 % 270);
        let mut slab = Slab::default();
        let mut locations = vec![Location::Free; 2_000];
        for stride in [2, 3, 7, 1] {
            for (slot, location) in locations.iter_mut().enumerate() {
                if *location == Location::Free {
                    *location = slab.allocate(string_of(slot).len());
                    slab.get_mut(*location).copy_from_slice(&string_of(slot));
                }
            }
            for location in locations.iter_mut().step_by(stride) {
                slab.release(std::mem::replace(location, Location::Free));
            }

            while slab.hole_bytes() > 0 {
                let before = locations.clone();
                slab.compact(&mut locations, 2 * MAX_PAGE_BYTES);
                let moved = locations.iter().zip(&before).filter(|(new, old)| new != old);
                assert!(moved.map(|(new, _)| slab.get(*new).len()).sum::<usize>() < 3 * MAX_PAGE_BYTES);
                assert_eq!(slab.page_bytes, slab.pages.iter().map(|page| page.len()).sum::<usize>());
            }
            for slot in (0..locations.len()).filter(|slot| !slot.is_multiple_of(stride)) {
                assert_eq!(slab.get(locations[slot]), string_of(slot));
            }
        }
        assert_eq!((slab.page_bytes, slab.hole_count), (0, 0));
    }
}
