//! Keys that have no room in memory: what is kept of them is on local disk until a record comes for them, or a timer of theirs is due.
//!
//! Who keeps something by key says how large it is ([`Measured`]), and how the entries of keys come out and go in ([`Hot`]).
//!
//! Invariants: all that is kept of a key is in memory, or all of it is on disk. While all keys fit, nothing is done but to count bytes, once a batch.
//!
//! - [`room`]: whether keys have to leave, and which; [`size`]: how much memory a value takes
//! - [`disk`]: their entries; [`due`]: when they have to come back

mod disk;
mod due;
mod room;
mod size;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::operator::OperatorContext;
use streamkeeper_dataflow::time::Timestamp;

pub(crate) use self::disk::{Disk, Hot, Leaving, Saved, Unexpired, decode, decode_key, entry_of};
pub(crate) use self::room::{Choice, Measured, Room, Wanted};
pub(crate) use self::size::{Sample, heap_bytes};
use super::TimeDomain;

/// At most so many keys come into memory at a time where no batch says how many: out of a checkpoint, or by their timers.
pub(crate) const KEYS_AT_ONCE: usize = 4096;

/// The share that one store has of the memory, and its keys on disk.
pub(crate) struct Cold {
    room: Room,
    pub(crate) disk: Disk,
}

impl Cold {
    pub(crate) fn new(context: &OperatorContext) -> Self {
        Self { room: Room::new(context), disk: Disk::new(context.memory.directory()) }
    }

    /// Makes room for a batch of so many `records`, and brings back their keys. `keys` says which these are, if that matters.
    pub(crate) fn prepare<H: Measured + Hot>(
        &mut self,
        hot: &mut H,
        records: usize,
        keys: impl FnOnce(&H, &mut Wanted),
    ) -> OperatorResult<()> {
        if !self.room.is_tight(hot, self.disk.bytes(), records)? && self.disk.is_empty() {
            return Ok(());
        }
        let mut wanted = self.room.wanted(records);
        keys(hot, &mut wanted);
        let disk = &mut self.disk;
        self.room.make(hot, &wanted, |hot, choice| disk.put_away(hot, choice, 1))?;
        disk.fetch(hot, wanted.into_missing())
    }

    /// So many keys that they take a small part of the memory.
    pub(crate) fn keys_at_once(&self) -> usize {
        self.room.keys_at_once()
    }

    /// Makes room for so many keys, none of which is on disk.
    pub(crate) fn make_room<H: Measured + Hot>(&mut self, hot: &mut H, keys: usize) -> OperatorResult<()> {
        self.prepare(hot, keys, |_, _| ())
    }

    /// Brings back keys until the earliest timer of a clock is in memory, if it is due at `now`. `first` tells of those in memory.
    #[inline]
    pub(crate) fn wake<H: Measured + Hot>(
        &mut self,
        hot: &mut H,
        domain: TimeDomain,
        now: Timestamp,
        first: impl Fn(&H) -> Option<Timestamp>,
    ) -> OperatorResult<()> {
        while self
            .disk
            .next_due(domain)
            .is_some_and(|due| due <= now && first(hot).is_none_or(|first| due < first))
        {
            let keys = self.disk.count_due(domain, now).min(self.room.keys_at_once());
            self.make_room(hot, keys)?;
            self.disk.wake(hot, domain, now, keys)?;
        }
        Ok(())
    }
}
