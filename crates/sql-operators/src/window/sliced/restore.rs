//! Restores the panes of a window aggregation from their runs, or from a full snapshot and 0.2.0's deltas.
//!
//! A delta does not list the panes that were dropped. The watermark of a row's key group determines whether
//! its pane is still open, and for CUMULATE also [which pane](super::cumulate) that is.
//!
//! Invariant: the key groups of a checkpoint can have different watermarks, and each row is resolved by the
//! watermark of its own key group.

use std::collections::BTreeMap;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::backend::store::watermarks;
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::data::batch::Batch;
use streamkeeper_dataflow::data::key_group::{KeySelector, key_group};
use streamkeeper_dataflow::snapshot::state::RestoredState;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::cumulate::{RELATIVE_RUNNING, RELATIVE_SLICE};
use super::{SLICE_PANE, SlicedAggregate, WINDOW_PANE, split_by_pane};
use crate::keyed::legacy::EditedKeys;
use crate::keyed::{PaneId, Panes, StoredRuns};
use crate::keys::{HashKeys, key_columns};
use crate::window::pane::{Pane, STATE};

/// The event time that a checkpoint has reached.
struct RestoredWatermarks {
    /// The distinct watermarks, in ascending order. There is at least one.
    watermarks: Vec<Timestamp>,
    by_key_group: BTreeMap<u16, Timestamp>,
    /// Whether the checkpoint has deltas. Without deltas, it has only open panes.
    has_deltas: bool,
}

impl RestoredWatermarks {
    fn read(restored: &RestoredState) -> OperatorResult<Self> {
        let by_key_group = watermarks(restored)?;
        let mut watermarks: Vec<Timestamp> = by_key_group.values().copied().collect();
        watermarks.sort_unstable();
        watermarks.dedup();
        if watermarks.is_empty() {
            watermarks.push(MIN_WATERMARK);
        }
        Ok(Self { watermarks, by_key_group, has_deltas: restored.legacy_deltas().next().is_some() })
    }

    /// The position of a key group's watermark in `watermarks`.
    fn index_of(&self, key_group: u16) -> u32 {
        let watermark = self.by_key_group.get(&key_group).copied().unwrap_or(MIN_WATERMARK);
        self.watermarks.partition_point(|other| *other < watermark) as u32
    }
}

impl SlicedAggregate {
    /// Adds the panes that a checkpoint has as runs. They are converted if the aggregate functions have changed.
    pub(super) fn restore_runs(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        for runs in StoredRuns::find(&context.restored)? {
            let id = Panes::<Pane>::id_of(&runs)?;
            self.panes.update(
                id,
                || Pane::new(&self.config, id),
                |pane| {
                    if pane.can_adopt(&runs) {
                        return pane.adopt_runs(&runs);
                    }
                    runs.read(&context.memory, |frames| {
                        self.config.layout.read(frames, STATE)?.try_for_each(|rows| pane.add(0, rows?))
                    })
                },
            )?;
            self.panes.make_room()?;
        }
        Ok(())
    }

    /// Adds the groups in the frames of a checkpoint whose windows are still open.
    pub(super) fn restore_panes(&mut self, restored: &RestoredState) -> OperatorResult<()> {
        let config = self.config.clone();
        let progress = RestoredWatermarks::read(restored)?;
        let edited = EditedKeys::find(restored)?;
        let identity: Vec<usize> = (0..config.state_columns().start).collect();

        for (at, layer) in std::iter::once(restored).chain(restored.legacy_deltas()).enumerate() {
            // Remove the groups that the delta contains, because its rows for a group replace all earlier
            // state of that group.
            if at > 0 {
                config
                    .layout
                    .read(layer, STATE)?
                    .try_for_each(|rows| self.remove_groups(rows?, &progress))?;
            }
            for rows in config.layout.read(layer, STATE)? {
                self.restore_groups(edited.exclude(&identity, rows?)?, &progress)?;
            }
        }

        let memory = self.panes.share().map_or(usize::MAX, |share| share.memory().limit());
        edited.for_each_slice(restored, memory, |_, rows| {
            config.layout.read(rows, STATE)?.try_for_each(|rows| self.restore_groups(rows?, &progress))
        })
    }

    fn restore_groups(&mut self, rows: RecordBatch, progress: &RestoredWatermarks) -> OperatorResult<()> {
        for (id, rows) in self.split_by_open_pane(rows, progress)? {
            self.panes.update(id, || Pane::new(&self.config, id), |pane| pane.add(0, rows))?;
        }
        self.panes.make_room()
    }

    /// Removes the groups that these state rows belong to.
    fn remove_groups(&mut self, rows: RecordBatch, progress: &RestoredWatermarks) -> OperatorResult<()> {
        for (id, rows) in self.split_by_open_pane(rows, progress)? {
            if let Some(pane) = self.panes.by_id.get_mut(&id) {
                pane.remove_keys(&key_columns(&rows, &self.config.state_keys)?, rows.num_rows())?;
            }
        }
        Ok(())
    }

    /// Splits stored rows by the id of their pane, and omits those of dropped panes.
    fn split_by_open_pane(
        &self,
        rows: RecordBatch,
        progress: &RestoredWatermarks,
    ) -> OperatorResult<Vec<(PaneId, RecordBatch)>> {
        let mut open = Vec::new();
        for (watermark, rows) in progress.watermarks.iter().zip(self.split_by_watermark(rows, progress)?) {
            for (name, rows) in rows.iter().flat_map(split_by_pane) {
                if let Some(id) = self.resolve_pane_id(name, *watermark, progress)? {
                    open.push((id, rows));
                }
            }
        }
        Ok(open)
    }

    /// Splits rows by the watermark of their key group, with one entry per distinct watermark.
    fn split_by_watermark(
        &self,
        rows: RecordBatch,
        progress: &RestoredWatermarks,
    ) -> OperatorResult<Vec<Option<RecordBatch>>> {
        if progress.watermarks.len() == 1 {
            return Ok(vec![Some(rows)]);
        }

        let mut hashes = Vec::new();
        HashKeys::new(self.config.state_keys.clone()).hash(&rows, &mut hashes)?;
        let key_groups = hashes.iter().map(|hash| key_group(*hash, self.share.max_parallelism()));
        let targets: Vec<u32> = key_groups.map(|key_group| progress.index_of(key_group)).collect();
        Ok(rows.partition(&targets, progress.watermarks.len()))
    }

    /// The id of the pane with this stored name, or `None` if it was dropped by `watermark`.
    fn resolve_pane_id(
        &self,
        name: PaneId,
        watermark: Timestamp,
        progress: &RestoredWatermarks,
    ) -> OperatorResult<Option<PaneId>> {
        match (name[0], self.steps()) {
            (SLICE_PANE..=WINDOW_PANE, _) => {
                let is_dropped = progress.has_deltas && self.fires_at(self.last_end(name)) <= watermark;
                Ok((!is_dropped).then_some(name))
            }
            (RELATIVE_SLICE | RELATIVE_RUNNING, Some(steps)) => Ok(steps.resolve_pane_id(name, watermark)),
            (kind, _) => Err(OperatorError::fatal(format!("corrupt window state: unknown pane kind {kind}"))),
        }
    }
}
