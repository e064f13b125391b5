//! The split enumerator of a source that has exactly one split.

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::source::{Assignment, Split, SplitEnumerator};
use streamkeeper_dataflow::base::time::MIN_WATERMARK;

/// Creates an enumerator that assigns one split, unless the `restored` state shows that the split was already
/// assigned.
pub fn one_split(id: &str, restored: Option<&[u8]>) -> Box<dyn SplitEnumerator> {
    let split = Split { id: id.to_owned(), payload: Vec::new(), watermark: MIN_WATERMARK };
    let splits = if restored.is_some_and(|bytes| bytes == [0]) { vec![] } else { vec![split] };
    Box::new(Enumerator { splits })
}

struct Enumerator {
    splits: Vec<Split>,
}

impl SplitEnumerator for Enumerator {
    fn next_split(&mut self, _subtask: usize) -> Assignment {
        self.splits.pop().map_or(Assignment::NoMoreSplits, Assignment::Split)
    }

    fn add_splits_back(&mut self, splits: Vec<Split>) {
        self.splits.extend(splits);
    }

    fn snapshot(&self) -> OperatorResult<Vec<u8>> {
        Ok(vec![u8::from(!self.splits.is_empty())])
    }
}
