//! Inspects the watermarks in a checkpoint, and records an [`EventTimeReset`] in its manifest.

use super::storage::CheckpointStorage;
use crate::backend::store::WATERMARK_STATE;
use crate::base::error::Error;
use crate::base::ids::CheckpointId;
use crate::base::time::{MAX_WATERMARK, MIN_WATERMARK, Timestamp};
use crate::snapshot::event_time::{
    EventTimeReset, format_watermark, future_watermark_warning, resumed_watermark,
};
use crate::task::{SPLITS, decode_split};

impl CheckpointStorage {
    /// Makes every restore of `checkpoint` reset event time. The caller must own the checkpoint chain.
    ///
    /// # Errors
    /// When the manifest cannot be read or written.
    pub fn reset_event_time(&self, checkpoint: CheckpointId, reset: EventTimeReset) -> Result<(), Error> {
        let mut manifest = self.manifest(checkpoint)?;
        reset.record_in(&mut manifest);
        self.write_manifest(&manifest).map(drop)
    }

    /// Whether an operator in `checkpoint` has reached the end of event time, so that every further row is late.
    pub(crate) fn has_ended_event_time(&self, checkpoint: CheckpointId) -> Result<bool, Error> {
        let restored = self.read_where(checkpoint, |entry| entry.name == WATERMARK_STATE)?;
        let mut frames = restored.segments.iter().flat_map(|segment| &segment.frames);
        Ok(frames.any(|(_, bytes)| decode_watermark(WATERMARK_STATE, bytes) == Some(MAX_WATERMARK)))
    }

    /// The warning for a restore of `checkpoint` that would resume far in the future, or whose `requested` reset
    /// would have no effect.
    ///
    /// # Errors
    /// When the checkpoint cannot be read.
    pub fn event_time_warning(
        &self,
        checkpoint: CheckpointId,
        requested: Option<EventTimeReset>,
        now_ms: Timestamp,
    ) -> Result<Option<String>, Error> {
        let restored =
            self.read_where(checkpoint, |entry| entry.name == SPLITS.0 || entry.name == WATERMARK_STATE)?;
        let mut highest = MIN_WATERMARK;
        for segment in restored.segments.iter() {
            let stored =
                segment.frames.iter().filter_map(|(_, bytes)| decode_watermark(&segment.name, bytes));
            highest = stored.filter(|watermark| *watermark != MAX_WATERMARK).fold(highest, Timestamp::max);
        }

        let resumed = resumed_watermark(requested.or(EventTimeReset::of(&restored.manifest)), highest);
        if requested.is_some() && highest > MIN_WATERMARK && resumed == highest {
            return Ok(Some(format!(
                "the watermark of the last checkpoint is {}, which the reset does not lower. To lower it, name \
                 an earlier time: --reset-event-time='YYYY-MM-DD HH:MM:SS'",
                format_watermark(highest)
            )));
        }
        Ok(future_watermark_warning(resumed, now_ms))
    }
}

/// The watermark in a frame of the state `name`. The restore itself reports a corrupt frame.
fn decode_watermark(name: &str, frame: &[u8]) -> Option<Timestamp> {
    if name == SPLITS.0 {
        return Some(decode_split(frame).ok()?.watermark);
    }
    Some(Timestamp::from_le_bytes(frame.try_into().ok()?))
}
