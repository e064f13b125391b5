//! The recorded output of a test harness.

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::Output;
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::data::batch::Records;

/// An element that the operators of a test harness emitted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HarnessOutput<O> {
    /// A record with its event time.
    Record(O, Timestamp),
    /// A watermark.
    Watermark(Timestamp),
    /// The output became idle, so it no longer holds back downstream watermarks.
    Idle,
    /// The output became active again.
    Active,
}

impl<O> HarnessOutput<O> {
    /// Returns the record and its event time, or `None` for any other element.
    pub fn into_record(self) -> Option<(O, Timestamp)> {
        match self {
            Self::Record(value, timestamp) => Some((value, timestamp)),
            _ => None,
        }
    }
}

/// An operator output that records all emitted elements, in order.
pub(super) struct Recorder<O> {
    output: Vec<HarnessOutput<O>>,
    watermark: Timestamp,
}

impl<O> Default for Recorder<O> {
    fn default() -> Self {
        Self { output: Vec::new(), watermark: MIN_WATERMARK }
    }
}

impl<O> Recorder<O> {
    /// Records a watermark only if it advances, as a task does.
    pub(super) fn advance_watermark(&mut self, watermark: Timestamp) {
        if watermark > self.watermark {
            self.watermark = watermark;
            self.output.push(HarnessOutput::Watermark(watermark));
        }
    }

    pub(super) fn record_idle_status(&mut self, idle: bool) {
        self.output.push(if idle { HarnessOutput::Idle } else { HarnessOutput::Active });
    }

    pub(super) fn take(&mut self) -> Vec<HarnessOutput<O>> {
        std::mem::take(&mut self.output)
    }

    pub(super) fn last_watermark(&self) -> Timestamp {
        self.watermark
    }
}

impl<O> Output<Records<O>> for Recorder<O> {
    fn emit(&mut self, batch: Records<O>) -> OperatorResult<()> {
        let records = batch.values.into_iter().zip(batch.timestamps);
        self.output.extend(records.map(|(value, timestamp)| HarnessOutput::Record(value, timestamp)));
        Ok(())
    }

    fn watermark(&mut self, watermark: Timestamp) -> OperatorResult<()> {
        self.advance_watermark(watermark);
        Ok(())
    }
}
