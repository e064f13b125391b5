//! Aligns [transaction boundaries](crate::data::transaction_marker) on the channels that descend from a database's
//! reader. A channel is blocked at its boundary until the others have reached that tick.
//!
//! Two readers can send a boundary and a barrier in opposite orders, so the barrier takes precedence.
//!
//! Invariants: no channel waits at a boundary while another one with markers waits at a barrier. Each tick is
//! forwarded, as a boundary or as skipped, so no consumer waits for it in vain.

use super::{Gate, GateEvent};
use crate::base::ids::CheckpointId;
use crate::data::transaction_marker::TransactionMarker;

impl<B> Gate<B> {
    /// Selects the channels whose markers count, by index. Those of the other channels are ignored.
    pub(crate) fn with_marked_channels(mut self, has_markers: impl Fn(usize) -> bool) -> Self {
        for (index, channel) in self.channels.iter_mut().enumerate() {
            channel.has_markers = has_markers(index);
        }
        self
    }

    /// Whether the barrier that was just aligned falls within a transaction.
    pub(crate) fn is_torn(&self, checkpoint: CheckpointId) -> bool {
        self.torn_checkpoint == checkpoint
    }

    pub(super) fn on_marker(&mut self, channel: usize, marker: TransactionMarker) -> GateEvent<B> {
        if !self.channels[channel].has_markers {
            return GateEvent::Nothing;
        }

        match marker {
            TransactionMarker::Torn(checkpoint) => {
                self.torn_checkpoint = self.torn_checkpoint.max(checkpoint);
                GateEvent::Nothing
            }
            TransactionMarker::Boundary(tick) | TransactionMarker::Skipped(tick)
                if tick <= self.closed_tick =>
            {
                GateEvent::Nothing
            }
            TransactionMarker::Skipped(tick) => self.close_ticks(tick, TransactionMarker::Skipped),
            TransactionMarker::Boundary(tick) => {
                self.channels[channel].boundary = Some(tick);
                self.align_boundaries()
            }
        }
    }

    /// Decides on the waiting boundaries, after a channel has delivered a boundary or a barrier.
    pub(super) fn align_boundaries(&mut self) -> GateEvent<B> {
        let marked = || self.channels.iter().filter(|c| c.has_markers);
        let Some(latest) = marked().filter_map(|c| c.boundary).max() else { return GateEvent::Nothing };
        if marked().any(|c| c.is_blocked_by_barrier) {
            return self.close_ticks(latest, TransactionMarker::Skipped);
        }

        match marked().try_fold(latest, |earliest, c| Some(earliest.min(c.boundary?))) {
            Some(earliest) => self.close_ticks(earliest, TransactionMarker::Boundary),
            None => GateEvent::Nothing,
        }
    }

    fn close_ticks(&mut self, last: u64, marker: fn(u64) -> TransactionMarker) -> GateEvent<B> {
        self.closed_tick = last;
        for channel in &mut self.channels {
            channel.boundary.take_if(|tick| *tick <= last);
        }
        GateEvent::Marker(marker(last))
    }
}
