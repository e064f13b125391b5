//! Retains the images of large keys for recent checkpoints. An *image* is the page hashes of a key's
//! entries, from which the next [edit](super) is computed.
//!
//! Each checkpoint has its own set of images, which it derives from that of its base. A failed checkpoint thus
//! needs no cleanup. Keys are identified by value, so ids may change in between.
//!
//! Invariant: an image describes all rows of its key and state in that checkpoint, apart from spilled
//! [chunks](super::chunks). A key therefore loses its images when it is spilled as a whole, because its rows are
//! then written from spill files.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use arrow::array::ArrayRef;
use foldhash::HashMap;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::element::CheckpointId;
use streamkeeper_dataflow::spill::wide::SeriesVersion;

use super::pages::Pages;
use crate::keyed::incremental::CheckpointInProgress;
use crate::keys::{GroupTable, NO_GROUP};

/// How many unconfirmed checkpoints retain their images, in addition to the possible delta bases.
const MAX_PENDING_CHECKPOINTS: usize = 2;

/// The page hashes of each [sequence](super::sequences) of a key. The checkpoint's writer computes them.
pub(super) type Image = Arc<OnceLock<Vec<Pages>>>;

/// The version of each [series](super::chunks) in one checkpoint, by series id.
pub(super) type SeriesVersions = HashMap<u64, Arc<SeriesVersion>>;

#[derive(Clone)]
pub(super) struct ImagedKey {
    pub(super) image: Image,
    pub(super) rows: usize,
}

/// The large keys of one state in one checkpoint.
#[derive(Default)]
pub(super) struct StateImages {
    pub(super) key_columns: Vec<ArrayRef>,
    pub(super) keys: Vec<ImagedKey>,
}

impl StateImages {
    /// The keys that are in the table, by their current ids.
    pub(super) fn keys_by_id(&self, table: &GroupTable) -> OperatorResult<HashMap<u32, ImagedKey>> {
        let mut ids = Vec::new();
        if !self.keys.is_empty() {
            table.lookup(&self.key_columns, self.keys.len(), &mut ids)?;
        }
        let keys = ids.into_iter().zip(self.keys.iter().cloned());
        Ok(keys.filter(|(id, _)| *id != NO_GROUP).collect())
    }
}

/// The images of one checkpoint, on which later deltas base their edits.
#[derive(Default)]
pub(super) struct CheckpointImages {
    pub(super) states: BTreeMap<usize, StateImages>,
    series: SeriesVersions,
}

/// The images of an operator or a [pane](crate::keyed::panes), by checkpoint.
#[derive(Default)]
pub(in crate::keyed) struct KeyImages(pub(super) BTreeMap<CheckpointId, CheckpointImages>);

impl KeyImages {
    /// Starts a checkpoint, and drops the images that no later checkpoint can build on.
    pub(in crate::keyed) fn begin(&mut self, checkpoint: &CheckpointInProgress) {
        let bases = [checkpoint.latest.checkpoint, checkpoint.anchor];
        let pending = self.0.range(checkpoint.latest.checkpoint + 1..).rev().map(|(id, _)| *id);
        let pending: Vec<CheckpointId> = pending.take(MAX_PENDING_CHECKPOINTS).collect();
        self.0.retain(|id, _| bases.contains(id) || pending.contains(id));
        self.0.insert(checkpoint.checkpoint, CheckpointImages::default());
    }

    pub(super) fn series_of(&self, checkpoint: CheckpointId) -> SeriesVersions {
        self.0.get(&checkpoint).map(|images| images.series.clone()).unwrap_or_default()
    }

    pub(super) fn set_series(&mut self, checkpoint: CheckpointId, series: SeriesVersions) {
        self.0.entry(checkpoint).or_default().series = series;
    }

    /// The largest sum of `measure` over the keys of one checkpoint.
    pub(super) fn max_checkpoint_total(&self, measure: impl Fn(&ImagedKey) -> usize) -> usize {
        let sum = |images: &CheckpointImages| {
            images.states.values().flat_map(|state| &state.keys).map(&measure).sum::<usize>()
        };
        self.0.values().map(sum).max().unwrap_or(0)
    }

    /// The approximate memory of all images. Checkpoints share the image of an unchanged key.
    pub(in crate::keyed) fn memory_bytes(&self) -> usize {
        let page_bytes = self
            .max_checkpoint_total(|key| key.image.get().into_iter().flatten().map(Pages::memory_bytes).sum());
        let versions = self.0.values().flat_map(|images| images.series.values());
        self.0.len() * page_bytes + versions.map(|version| version.bytes()).sum::<usize>()
    }
}
