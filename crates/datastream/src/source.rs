//! The built-in sources: collections and number sequences. Custom sources implement [`Source`].

use std::sync::Arc;

use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::source::{Assignment, Poll, Source, SourceReader, Split, SplitEnumerator};
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::data::batch::Records;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use crate::Data;

/// The number of records that a reader emits per batch.
const BATCH_SIZE: usize = 2048;
const SPLIT_ID: &str = "collection";

/// A source over a list of records, which one subtask reads in order.
pub(crate) struct CollectionSource<T>(Arc<Vec<T>>);

impl<T> CollectionSource<T> {
    pub(crate) fn new(records: Vec<T>) -> Self {
        Self(Arc::new(records))
    }
}

/// An enumerator over the unassigned splits.
pub(crate) struct PendingSplits(Vec<Split>);

impl SplitEnumerator for PendingSplits {
    fn next_split(&mut self, _: usize) -> Assignment {
        self.0.pop().map_or(Assignment::NoMoreSplits, Assignment::Split)
    }

    fn add_splits_back(&mut self, splits: Vec<Split>) {
        self.0.extend(splits);
    }

    fn snapshot(&self) -> OperatorResult<Vec<u8>> {
        postcard::to_vec(&self.0).map_err(OperatorError::fatal)
    }
}

impl PendingSplits {
    /// Creates an enumerator over the splits restored from a checkpoint, or else over `initial_splits`. It
    /// assigns the last split first.
    pub(crate) fn open(
        restored: Option<&[u8]>,
        initial_splits: impl FnOnce() -> Vec<Split>,
    ) -> OperatorResult<Box<dyn SplitEnumerator>> {
        let splits = match restored {
            None => initial_splits(),
            Some(bytes) => postcard::from_bytes(bytes).map_err(|e| {
                OperatorError::fatal(format!("the source's splits in the checkpoint are corrupt: {e}"))
            })?,
        };
        Ok(Box::new(Self(splits)))
    }
}

impl<T: Data + Sync> Source<Records<T>> for CollectionSource<T> {
    fn enumerator(&self, _: usize, restored: Option<&[u8]>) -> OperatorResult<Box<dyn SplitEnumerator>> {
        PendingSplits::open(restored, || {
            vec![Split { id: SPLIT_ID.into(), payload: vec![0; 8], watermark: MIN_WATERMARK }]
        })
    }

    fn reader(&self, _: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<Records<T>>>> {
        Ok(Box::new(CollectionReader { records: self.0.clone(), next: None }))
    }

    fn is_bounded(&self) -> bool {
        true
    }
}

struct CollectionReader<T> {
    records: Arc<Vec<T>>,
    /// The index of the next record, or `None` if this reader does not have the split.
    next: Option<usize>,
}

impl<T: Data> SourceReader<Records<T>> for CollectionReader<T> {
    fn add_split(&mut self, split: Split) -> OperatorResult<()> {
        let position = split.payload.as_slice().try_into().map(u64::from_le_bytes);
        let position =
            position.ok().and_then(|p| usize::try_from(p).ok()).filter(|p| *p <= self.records.len());
        let position = position.ok_or_else(|| {
            OperatorError::fatal("cannot restore from_collection: the checkpointed position is out of range, so the collection has changed")
        })?;
        self.next = Some(position);
        Ok(())
    }

    fn poll(&mut self, _: Timestamp) -> OperatorResult<Poll<Records<T>>> {
        let Some(next) = self.next else { return Ok(Poll::NeedSplit) };
        let end = (next + BATCH_SIZE).min(self.records.len());
        if next == end {
            self.next = None;
            return Ok(Poll::SplitEnd(SPLIT_ID.into()));
        }
        self.next = Some(end);
        let values = self.records[next..end].to_vec();
        let batch = Records::new(values, vec![Timestamp::MIN; end - next]);
        Ok(Poll::Batch { split: SPLIT_ID.into(), batch })
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        let split = self.next.map(|next| Split {
            id: SPLIT_ID.into(),
            payload: (next as u64).to_le_bytes().to_vec(),
            watermark: MIN_WATERMARK,
        });
        Ok(split.into_iter().collect())
    }
}

/// A source over a sequence of numbers, split into one range per reader.
pub(crate) struct NumberSequenceSource {
    pub(crate) from: u64,
    /// The end of the sequence, exclusive.
    pub(crate) to: u64,
}

/// The unread part of a range.
#[derive(Debug, Clone, Copy, serde::Serialize, serde::Deserialize)]
struct NumberRange {
    next: u64,
    end: u64,
}

impl NumberRange {
    fn split(self, id: String) -> OperatorResult<Split> {
        let payload = postcard::to_vec(&self).map_err(OperatorError::fatal)?;
        Ok(Split { id, payload, watermark: MIN_WATERMARK })
    }
}

impl Source<Records<u64>> for NumberSequenceSource {
    fn enumerator(
        &self,
        parallelism: usize,
        restored: Option<&[u8]>,
    ) -> OperatorResult<Box<dyn SplitEnumerator>> {
        let count = u128::from(self.to.saturating_sub(self.from));
        let parts = parallelism as u128;
        let bound = |part: u128| self.from + (count * part / parts) as u64;
        let splits: Vec<Split> = (0..parts)
            .rev()
            .map(|part| {
                NumberRange { next: bound(part), end: bound(part + 1) }.split(format!("numbers-{part}"))
            })
            .collect::<OperatorResult<_>>()?;
        PendingSplits::open(restored, || splits)
    }

    fn reader(&self, _: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<Records<u64>>>> {
        Ok(Box::new(NumberReader(Vec::new())))
    }

    fn is_bounded(&self) -> bool {
        true
    }
}

/// Reads the number ranges assigned to one subtask, most recently assigned first.
struct NumberReader(Vec<(String, NumberRange)>);

impl SourceReader<Records<u64>> for NumberReader {
    fn add_split(&mut self, split: Split) -> OperatorResult<()> {
        let range = postcard::from_bytes(&split.payload)
            .map_err(|e| OperatorError::fatal(format!("split {} is corrupt: {e}", split.id)))?;
        self.0.push((split.id, range));
        Ok(())
    }

    fn poll(&mut self, _: Timestamp) -> OperatorResult<Poll<Records<u64>>> {
        let Some((id, range)) = self.0.last_mut() else { return Ok(Poll::NeedSplit) };
        let end = range.end.min(range.next.saturating_add(BATCH_SIZE as u64));
        if range.next >= end {
            let split = id.clone();
            self.0.pop();
            return Ok(Poll::SplitEnd(split));
        }
        let values: Vec<u64> = (range.next..end).collect();
        range.next = end;
        let timestamps = vec![Timestamp::MIN; values.len()];
        Ok(Poll::Batch { split: id.clone(), batch: Records::new(values, timestamps) })
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        self.0.iter().map(|(id, range)| range.split(id.clone())).collect()
    }
}
