//! Names the runs in a checkpoint, and reads them without the operator that wrote them.
//!
//! The records are presented as the frames of a full snapshot. A restore into another layout, a join whose keys
//! have changed, and `savepoint inspect` thus need no code of their own for runs.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::backend::store::CapturedState;
use streamkeeper_dataflow::base::shared_file::{ListedFile, Uploader};
use streamkeeper_dataflow::data::batch::Batch;
use streamkeeper_dataflow::snapshot::state::{RestoredState, StateWriter};
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_dataflow::spill::runs::{KeyRange, RunStore};
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::PORTION_BYTES;
use super::chunks::read_chunks;
use super::layout::RunLayout;
use super::record::{DecodedKeys, Records};
use crate::keyed::state_names::{ACCESS_TIMES_FINGERPRINT, access_times_name};

const RECORDS_SUFFIX: &str = "#records";

/// The name of the state with the records of `owner`, which is an operator's first state, or a pane.
pub(in crate::keyed) fn records_name(owner: &str) -> String {
    format!("{owner}{RECORDS_SUFFIX}")
}

pub(in crate::keyed) fn timers_name(owner: &str) -> String {
    format!("{owner}#timers")
}

/// Captures the current files of a store as the state `name`.
pub(in crate::keyed) fn captured_runs(
    name: String,
    layout: &Arc<RunLayout>,
    runs: &mut RunStore,
) -> CapturedState {
    let layout = Arc::clone(layout);
    let snapshot = runs.snapshot();
    Box::new(move |writer, _| {
        if writer.takes_keyed() {
            for mut file in snapshot.files()? {
                // Timers are not rows of state.
                if !name.ends_with(RECORDS_SUFFIX) {
                    file.rows = 0;
                }
                writer.file(&name, &layout.fingerprint, file);
            }
        }
        Ok(())
    })
}

/// The runs of an operator or of a pane, in a checkpoint.
pub struct StoredRuns<'a> {
    pub(crate) owner: &'a str,
    pub(in crate::keyed) fingerprint: &'a str,
    pub(in crate::keyed) records: &'a [ListedFile],
    pub(in crate::keyed) timers: &'a [ListedFile],
}

impl<'a> StoredRuns<'a> {
    /// Lists the runs in a subtask's share of a checkpoint.
    ///
    /// # Errors
    /// When records and their timers were written under different fingerprints.
    pub fn find(restored: &'a RestoredState) -> OperatorResult<Vec<Self>> {
        let mut found = Vec::new();
        for (name, fingerprint) in restored.file_states() {
            let Some(owner) = name.strip_suffix(RECORDS_SUFFIX) else { continue };
            let records = restored.files(name, fingerprint)?;
            let timers = restored.files(&timers_name(owner), fingerprint)?;
            if !records.is_empty() {
                found.push(Self { owner, fingerprint, records, timers });
            }
        }
        Ok(found)
    }

    /// The name and the fingerprint of each state whose rows are in the stored state `name`. The list is empty
    /// unless that state has records.
    pub fn states_in(name: &str, fingerprint: &str) -> Vec<(String, String)> {
        if !name.ends_with(RECORDS_SUFFIX) {
            return Vec::new();
        }
        let states = RunLayout::parse(fingerprint).into_iter().flat_map(|layout| layout.states);
        states.map(|state| (state.name, state.fingerprint)).collect()
    }

    /// Passes all rows and access times to `each`, in portions. Only a wide key can span several portions.
    ///
    /// # Errors
    /// When a file cannot be read or is corrupt, or when `each` fails.
    pub fn read(
        &self,
        memory: &Arc<StateMemory>,
        mut each: impl FnMut(&RestoredState) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let layout = RunLayout::parse(self.fingerprint).ok_or_else(|| {
            OperatorError::fatal(format!(
                "cannot restore state `{}`: its format is unknown; restore it with the release that wrote it",
                self.owner
            ))
        })?;
        let mut store = RunStore::new(Arc::clone(memory), Uploader::default());
        store.restore(self.records)?;

        let scan_bytes = (memory.limit() / 64).clamp(1 << 10, PORTION_BYTES);
        let mut range = KeyRange::all();
        while !range.is_empty() {
            interrupt::check()?;
            let records = Records::scan(&store.reader(), &mut range, scan_bytes)?;
            read_as_frames(&records, &layout, &mut each)?;
        }
        Ok(())
    }
}

/// Passes the records to `each`, with their chunks, as [`StoredRuns::read`] does.
fn read_as_frames(
    records: &Records,
    layout: &RunLayout,
    each: &mut dyn FnMut(&RestoredState) -> OperatorResult<()>,
) -> OperatorResult<()> {
    records.decode(layout, records.indices(), |decoded| {
        for (index, header) in decoded.headers.iter().enumerate() {
            if header.has_chunks {
                read_chunks(
                    &records.runs,
                    layout,
                    &[decoded.keys.get(index)],
                    PORTION_BYTES / 4,
                    |chunks| each(&to_frames(layout, &chunks.rows, &decoded, index..index + 1)?),
                )?;
            }
        }
        each(&to_frames(layout, &decoded.rows, &decoded, 0..decoded.keys.len())?)
    })
}

/// Encodes the `rows` of each state, and the access times of the `keys` among `decoded`.
fn to_frames(
    layout: &RunLayout,
    rows: &[RecordBatch],
    decoded: &DecodedKeys,
    keys: Range<usize>,
) -> OperatorResult<RestoredState> {
    let mut writer = StateWriter::default();
    for (state, rows) in layout.states.iter().zip(rows).filter(|(_, rows)| rows.num_rows() > 0) {
        let mut frame = Vec::new();
        rows.encode(&mut frame)?;
        writer.keyed(&state.name, &state.fingerprint, 0, frame);
    }

    for (ttl, (state_index, _)) in layout.ttls.iter().enumerate() {
        let mut frame = Vec::new();
        for key in keys.clone() {
            frame.extend(decoded.keys.get(key).position.to_be_bytes());
            frame.extend(decoded.access_times[key * layout.ttls.len() + ttl].to_be_bytes());
        }
        writer.keyed(
            &access_times_name(&layout.states[*state_index].name),
            ACCESS_TIMES_FINGERPRINT,
            0,
            frame,
        );
    }
    RestoredState::share(&writer.into_segments(), 0, 1, |_| true)
}
