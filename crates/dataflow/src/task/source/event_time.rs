//! A source task's event time: emits watermarks and idleness, and reports progress and quiet splits.

use std::time::{Duration, Instant};

use super::SourceTask;
use crate::api::source::WatermarkCut;
use crate::base::error::OperatorResult;
use crate::base::time::{MAX_WATERMARK, MIN_WATERMARK, Timestamp};
use crate::base::{monotonic, notice};
use crate::data::batch::Batch;
use crate::snapshot::sink_progress::InputTime;
use crate::task::TaskEvent;
use crate::task::aligned::Progress;
use crate::task::splits::{EMPTY_SPLIT_TIMEOUT, QUIET_SPLIT_TIMEOUT};

/// How often a source emits a watermark on which no result depends. Each one flushes the partial batches of
/// all downstream tasks.
const UNUSED_WATERMARK_INTERVAL: Duration = Duration::from_millis(200);

impl<S: Batch, B: Batch> SourceTask<S, B> {
    /// Emits a split's batch, with the watermarks within and after it.
    pub(super) fn on_batch(&mut self, split: &str, mut batch: S) -> OperatorResult<()> {
        if self.splits.has_timeout() {
            let now = monotonic::now();
            self.splits.mark_active(split, now);
            self.check_idle(now)?;
        } else if self.quiet_check_at.is_some() {
            let now = monotonic::now();
            self.splits.mark_active(split, now);
            self.check_quiet_splits(now);
        }

        let generator = self.generators.iter_mut().find(|(id, _)| id == split);
        let mut cuts = std::mem::take(&mut self.cuts);
        let batch_watermark = match generator {
            Some((_, generator)) => {
                generator.set_reader_bounds(self.splits.bounds(split));
                generator.on_records(&mut batch, &mut cuts)?
            }
            None => None,
        };

        let mut begin = 0;
        let rows = batch.num_rows();
        for WatermarkCut { row, watermark } in cuts.drain(..) {
            self.splits.update_watermark(split, watermark);
            // The batch is cut only where the reader's watermark advances, which another split may prevent.
            let Some(watermark) = self.splits.advance() else { continue };
            if row > begin {
                self.emit(batch.slice(begin, row - begin))?;
                begin = row;
            }
            self.shared.on_watermark(watermark)?;
        }
        self.cuts = cuts;

        if begin > 0 {
            batch = batch.slice(begin, rows - begin);
        }
        if begin < rows {
            self.emit(batch)?;
        }
        if let Some(batch_watermark) = batch_watermark {
            self.splits.update_watermark(split, batch_watermark);
        }
        self.advance_watermark_if_due()
    }

    pub(super) fn advance_watermark(&mut self) -> OperatorResult<()> {
        match self.splits.advance() {
            Some(watermark) => self.shared.on_watermark(watermark),
            None => Ok(()),
        }
    }

    /// Like [`Self::advance_watermark`], but delays a watermark on which no result depends.
    pub(super) fn advance_watermark_if_due(&mut self) -> OperatorResult<()> {
        let Some(due) = self.next_watermark_at else { return self.advance_watermark() };
        let Some(watermark) = self.splits.pending() else { return Ok(()) };
        if !self.is_significant(watermark) {
            let now = monotonic::now();
            if now < due {
                return Ok(());
            }
            self.next_watermark_at = Some(now + UNUSED_WATERMARK_INTERVAL);
        }
        self.advance_watermark()
    }

    /// When to wake for a delayed watermark. The next step of a live stream comes earlier, and takes it along.
    pub(super) fn watermark_deadline(&self, now: Instant) -> Option<Instant> {
        let due = self.next_watermark_at.filter(|due| *due > now)?;
        Some(due + 2 * self.latency_budget)
    }

    fn is_significant(&self, watermark: Timestamp) -> bool {
        let Some(strategy) = &self.watermarks else { return false };
        strategy.is_waited_for() && watermark >= strategy.next_significant_watermark(self.splits.watermark())
    }

    pub(super) fn check_idle(&mut self, now: Instant) -> OperatorResult<()> {
        let Some(idle) = self.splits.check_idle(now, |split| self.reader.has_unread(split)) else {
            return Ok(());
        };

        if idle {
            self.advance_watermark()?;
        }
        // A checkpoint records whether the source is idle.
        self.shared.note_change();
        self.shared.on_idle(idle)
    }

    /// Reports a quiet split that holds back the watermark. If other splits of this reader are active, the
    /// user is warned directly. Otherwise the master decides, since it knows the other readers.
    pub(super) fn check_quiet_splits(&mut self, now: Instant) {
        if self.quiet_check_at.is_none_or(|due| now < due) {
            return;
        }

        self.quiet_check_at = Some(now + EMPTY_SPLIT_TIMEOUT);
        if let Some(splits) = self.splits.take_stalling_splits(now, |split| self.reader.has_unread(split)) {
            notice::warn_of_idle_splits(&self.name, &splits);
        }
        if now < self.quiet_report_at {
            return;
        }

        self.quiet_report_at = now + QUIET_SPLIT_TIMEOUT;
        match self.splits.quiet_blocking_split(now, |split| self.reader.has_unread(split)) {
            Some((split, true)) => notice::warn_watermark_held_back(&self.name, split),
            Some((split, false)) => {
                let quiet = TaskEvent::Quiet { task: self.shared.id, split: split.to_owned() };
                self.shared.report(TaskEvent::Progress { task: self.shared.id, watermark: self.progress() });
                self.shared.report(quiet);
            }
            None => {}
        }
    }

    pub(super) fn progress(&self) -> Progress {
        match self.reader.downstream_watermark() {
            Some(MAX_WATERMARK) => None,
            Some(watermark) => Some(watermark),
            None => (!self.splits.is_idle()).then(|| self.splits.watermark()),
        }
    }

    /// The reader's event time, if any operator waits for its watermarks.
    pub(super) fn input_time(&self) -> Option<InputTime> {
        self.watermarks.as_ref().filter(|strategy| strategy.is_waited_for())?;
        let slowest = self.progress().filter(|watermark| *watermark < MAX_WATERMARK);
        Some(InputTime { slowest, highest: self.splits.highest(), restored: MIN_WATERMARK })
    }

    /// Reports progress for watermark alignment. Returns whether this reader is too far ahead.
    pub(super) fn report_and_check_alignment(&mut self) -> bool {
        let progress = self.progress();
        let Some(aligned) = &mut self.watermark_alignment else { return false };
        if let Some(watermark) = aligned.take_due_report(progress, monotonic::now()) {
            self.shared.report(TaskEvent::Progress { task: self.shared.id, watermark });
        }
        if self.reader.downstream_watermark().is_none() {
            return aligned.is_ahead(self.splits.watermark());
        }
        // Sinks and other readers wait for the end of the transaction.
        !self.reader.is_in_transaction() && progress.is_some_and(|watermark| aligned.is_ahead(watermark))
    }
}
