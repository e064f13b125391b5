//! Applies the edits of a checkpoint, and yields the current rows of the edited keys as ordinary keyed state.
//!
//! This happens in the stored layout, before rows are migrated or rekeyed, and needs no operator. A version
//! of a key is held as a list of ranges of the stored batches, so entries are copied once however many edits
//! there are.
//!
//! A key with spilled [chunks](super::chunks) counts as edited too.
//!
//! Invariant: a reader takes the rows of an edited key from this module, and skips that key in the base and
//! all deltas.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, BooleanArray, RecordBatch, UInt32Array};
use arrow::compute::{concat, filter_record_batch, take_record_batch};
use arrow::datatypes::{Int32Type, SchemaRef};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::data::batch::{Batch, Rows};
use streamkeeper_dataflow::snapshot::state::{RestoredState, StateKind, StateWriter};

use super::chunks::{CHUNKS_SUFFIX, LiveChunks, WIDE_KEYS_STATE};
use super::script::{EditScript, Step};
use super::sequences::{self, Sequence};
use super::{BATCH_BYTES, EDITS_STATE, EditedState, corrupt_state_error, parse_fingerprint};
use crate::keyed::legacy::DELETED_KEYS_STATE;
use crate::keyed::slices::key_group_slices;
use crate::keys::{GroupTable, NO_GROUP, key_columns};

/// The states whose rows start with the columns that identify an edited key.
const KEY_STATES: [&str; 2] = [EDITS_STATE, WIDE_KEYS_STATE];

/// The keys that have an edit or spilled chunks in any part of a checkpoint.
#[derive(Default)]
pub struct EditedKeys {
    states: Vec<EditedState>,
    /// The table of edited keys, or `None` if the checkpoint has no edits.
    table: Option<GroupTable>,
}

/// One version of a key: its rows in each state, by state index.
type KeyVersion = BTreeMap<usize, Version>;

impl EditedKeys {
    /// Whether a stored state lists edited keys, instead of holding an operator's rows.
    pub fn are_listed_in(state: &str) -> bool {
        KEY_STATES.contains(&state)
    }

    /// The name of the operator state that a stored state belongs to. The names differ only for spilled
    /// chunks and for runs.
    pub fn state_of(stored: &str) -> &str {
        let name = stored.split_once('#').map_or(stored, |(name, _)| name);
        name.strip_suffix(CHUNKS_SUFFIX).unwrap_or(name)
    }

    /// Collects the edited keys from a checkpoint's base and deltas.
    ///
    /// # Errors
    /// When the checkpoint cannot be read, or is corrupt.
    pub fn find(restored: &RestoredState) -> OperatorResult<Self> {
        let mut edited = Self::default();
        let layers = std::iter::once(restored).chain(restored.legacy_deltas());
        for (layer, name) in layers.flat_map(|layer| KEY_STATES.map(|name| (layer, name))) {
            let Some(fingerprint) = layer.written_as(name, StateKind::Keyed) else { continue };
            edited.states = parse_fingerprint(fingerprint)
                .ok_or_else(|| corrupt_state_error("its fingerprint is unknown"))?;
            for edits in stored_rows(layer, name)? {
                let edits = edits?;
                let keys = key_columns(&edits, &edited.edit_key_columns())?;
                let types: Vec<_> = keys.iter().map(|key| key.data_type().clone()).collect();
                let table = match &mut edited.table {
                    Some(table) => table,
                    none => none.insert(GroupTable::new(&types)?),
                };
                table.intern(&keys, edits.num_rows(), &mut Vec::new())?;
            }
        }
        Ok(edited)
    }

    /// Whether no key has an edit or spilled chunks.
    pub(crate) fn is_empty(&self) -> bool {
        self.table.is_none()
    }

    /// Drops the rows of edited keys. The columns `keys` identify the key of a row.
    ///
    /// # Errors
    /// When the key columns' types differ from those of the edited keys.
    pub fn exclude(&self, keys: &[usize], rows: RecordBatch) -> OperatorResult<RecordBatch> {
        if self.table.is_none() {
            return Ok(rows);
        }
        let is_unedited: BooleanArray =
            self.edited_key_ids(keys, &rows)?.iter().map(|id| Some(*id == NO_GROUP)).collect();
        Ok(filter_record_batch(&rows, &is_unedited)?)
    }

    /// Calls `each` with a slice of the key groups of `restored`, and with the current rows of the edited
    /// keys in that slice. The size of a slice depends on `memory`, the state memory budget in bytes. One
    /// slice may take several calls. A key's spilled rows are passed before its other rows.
    ///
    /// # Errors
    /// When the checkpoint cannot be read or is corrupt, or when `each` fails.
    pub fn for_each_slice(
        &self,
        restored: &RestoredState,
        memory: usize,
        mut each: impl FnMut(&RestoredState, &RestoredState) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        if self.table.is_none() {
            return Ok(());
        }
        for key_groups in key_group_slices(restored, memory) {
            let slice = restored.of(&key_groups);
            let keys = Self::find(&slice)?;
            if keys.table.is_none() {
                continue;
            }

            let mut chunks = LiveChunks::default();
            let rows = keys.current_rows(&slice, &mut chunks)?;
            chunks.read(&slice, &keys.states, |spilled| each(&slice, spilled))?;
            each(&slice, &rows)?;
        }
        Ok(())
    }

    /// The columns that identify the key of an edit or a tombstone.
    fn edit_key_columns(&self) -> Vec<usize> {
        (0..self.states[0].identity.len()).collect()
    }

    /// The id of each row's key, or [`NO_GROUP`] if it has no edits.
    fn edited_key_ids(&self, keys: &[usize], rows: &RecordBatch) -> OperatorResult<Vec<u32>> {
        let mut ids = Vec::new();
        if let Some(table) = &self.table {
            table.lookup(&key_columns(rows, keys)?, rows.num_rows(), &mut ids)?;
        }
        Ok(ids)
    }

    /// Returns the rows of the edited keys, except for their spilled rows. Those are recorded in `chunks`.
    fn current_rows(
        &self,
        restored: &RestoredState,
        chunks: &mut LiveChunks,
    ) -> OperatorResult<RestoredState> {
        let layers = || std::iter::once(restored).chain(restored.legacy_deltas());
        let mut versions = BTreeMap::new();
        for (layer_index, layer) in layers().enumerate() {
            let mut replaced = self.replaced_versions(layer)?;
            self.apply_edits(layer, &versions, &mut replaced)?;
            replaced.keys().for_each(|id| chunks.reset(*id));
            versions.extend(replaced);

            let keys = self.edit_key_columns();
            for rows in stored_rows(layer, WIDE_KEYS_STATE)? {
                let rows = rows?;
                chunks.apply_series_list(
                    layer_index,
                    &self.edited_key_ids(&keys, &rows)?,
                    &rows.columns()[keys.len()..],
                )?;
            }
        }

        let mut writer = StateWriter::new(EDITS_STATE);
        for (state_index, version) in versions.into_values().flatten() {
            let name = &self.states[state_index].name;
            let fingerprint = layers().find_map(|layer| layer.written_as(name, StateKind::Keyed));
            let Some(rows) = version.into_rows()? else { continue };

            let step = (BATCH_BYTES * rows.num_rows() / rows.num_bytes().max(1)).max(1);
            for start in (0..rows.num_rows()).step_by(step) {
                let count = step.min(rows.num_rows() - start);
                let mut bytes = Vec::new();
                rows.slice(start, count).encode(&mut bytes)?;
                writer.keyed_rows(name, fingerprint.unwrap_or_default(), 0, count, bytes);
            }
        }
        RestoredState::share(&writer.into_segments(), 0, 1, |_| true)
    }

    /// Returns the versions of the edited keys that `layer` replaces completely. A key is replaced if the
    /// layer has rows for it, or lists it as deleted or wide.
    fn replaced_versions(&self, layer: &RestoredState) -> OperatorResult<BTreeMap<u32, KeyVersion>> {
        let mut versions = BTreeMap::<u32, KeyVersion>::new();
        for keys in stored_rows(layer, DELETED_KEYS_STATE)?.chain(stored_rows(layer, WIDE_KEYS_STATE)?) {
            let listed = self
                .edited_key_ids(&self.edit_key_columns(), &keys?)?
                .into_iter()
                .filter(|id| *id != NO_GROUP);
            versions.extend(listed.map(|id| (id, KeyVersion::new())));
        }

        for (state_index, state) in self.states.iter().enumerate() {
            for rows in stored_rows(layer, &state.name)? {
                interrupt::check()?;
                let rows = rows?;
                let keys = self.edited_key_ids(&state.identity, &rows)?.into_iter().zip(0u32..);
                let mut keys: Vec<(u32, u32)> = keys.filter(|(id, _)| *id != NO_GROUP).collect();
                keys.sort_unstable();

                for run in keys.chunk_by(|one, other| one.0 == other.0) {
                    let positions = UInt32Array::from_iter_values(run.iter().map(|(_, row)| *row));
                    let version = versions.entry(run[0].0).or_default().entry(state_index);
                    let version = version.or_insert_with(|| Version::empty(rows.schema()));
                    version.append(&take_record_batch(&rows, &positions)?);
                }
            }
        }
        Ok(versions)
    }

    /// Applies the edits of a delta to the `previous` versions, and adds the results to `next`.
    fn apply_edits(
        &self,
        delta: &RestoredState,
        previous: &BTreeMap<u32, KeyVersion>,
        next: &mut BTreeMap<u32, KeyVersion>,
    ) -> OperatorResult<()> {
        let keys = self.edit_key_columns();
        for edits in stored_rows(delta, EDITS_STATE)? {
            let edits = edits?;
            let missing_column = || corrupt_state_error("an edit lacks a column");
            let Some([names, scripts, inserted @ ..]) = edits.columns().get(keys.len()..) else {
                return Err(missing_column());
            };
            let names = names.as_string_opt::<i32>().ok_or_else(missing_column)?;
            let scripts = scripts.as_binary_opt::<i32>().ok_or_else(missing_column)?;
            let inserted = inserted.iter().map(|column| column.as_list_opt::<i32>());
            let inserted = inserted.collect::<Option<Vec<_>>>().ok_or_else(missing_column)?;

            for (row, id) in self.edited_key_ids(&keys, &edits)?.into_iter().enumerate() {
                let state_index = self.states.iter().position(|state| state.name == names.value(row));
                let state_index =
                    state_index.ok_or_else(|| corrupt_state_error("an edit names an unknown state"))?;
                let version = previous.get(&id).and_then(|states| states.get(&state_index));
                let version = version.ok_or_else(|| corrupt_state_error("an edit refers to missing rows"))?;

                let values: Vec<ArrayRef> = inserted.iter().map(|lists| lists.value(row)).collect();
                next.entry(id)
                    .or_default()
                    .insert(state_index, version.apply_script(scripts.value(row), &values)?);
            }
        }
        Ok(())
    }
}

/// The rows of a state in the base or in one delta, in the layout in which they were written.
fn stored_rows<'a>(
    layer: &'a RestoredState,
    name: &str,
) -> OperatorResult<impl Iterator<Item = OperatorResult<RecordBatch>> + use<'a>> {
    layer.rows(name, layer.written_as(name, StateKind::Keyed).unwrap_or_default())
}

/// A range of stored entries.
#[derive(Clone)]
struct Piece {
    columns: Arc<[ArrayRef]>,
    start: usize,
    len: usize,
    /// The offset that is added to the entries' [number column](sequences::number_column).
    shift: i32,
}

impl Piece {
    fn column(&self, column: usize, is_number: bool) -> ArrayRef {
        let values = self.columns[column].slice(self.start, self.len);
        match values.as_primitive_opt::<Int32Type>() {
            Some(numbers) if is_number && self.shift != 0 => {
                Arc::new(numbers.unary::<_, Int32Type>(|number| number.wrapping_add(self.shift)))
            }
            _ => values,
        }
    }
}

/// The rows of one key in one state.
struct Version {
    schema: SchemaRef,
    /// The pieces of each sequence.
    sequences: Vec<Vec<Piece>>,
}

impl Version {
    fn empty(schema: SchemaRef) -> Self {
        Self { schema, sequences: Vec::new() }
    }

    fn append(&mut self, rows: &RecordBatch) {
        let sequences = sequences::split(rows);
        self.sequences.resize_with(sequences.len(), Vec::new);
        for (pieces, columns) in self.sequences.iter_mut().zip(sequences) {
            pieces.push(Piece { start: 0, len: columns[0].len(), shift: 0, columns: columns.into() });
        }
    }

    /// Applies an encoded edit script, and returns the next version. `inserted` has the new values of each
    /// column of each sequence.
    fn apply_script(&self, mut script: &[u8], mut inserted: &[ArrayRef]) -> OperatorResult<Self> {
        let mut next = Self::empty(Arc::clone(&self.schema));
        for (at, pieces) in self.sequences.iter().enumerate() {
            let width = if at == 0 { self.schema.fields().len() } else { 1 };
            let columns =
                inserted.split_off(..width).ok_or_else(|| corrupt_state_error("an edit lacks a column"))?;
            next.sequences.push(edit_sequence(pieces, &EditScript::decode(&mut script)?, columns)?);
        }
        Ok(next)
    }

    /// Copies the entries into a batch. Returns `None` if there are no rows.
    fn into_rows(self) -> OperatorResult<Option<RecordBatch>> {
        let mut number_column = sequences::number_column(&self.schema);
        let sequences = self.sequences.iter().map(|pieces| concat_pieces(pieces, number_column.take()));
        let sequences = sequences.collect::<OperatorResult<_>>()?;
        let rows = sequences::assemble(self.schema, sequences)?;
        Ok((rows.num_rows() > 0).then_some(rows))
    }
}

/// Runs the script of a sequence. The result has at least one piece, which provides the column types.
fn edit_sequence(
    previous: &[Piece],
    script: &EditScript,
    inserted: &[ArrayRef],
) -> OperatorResult<Vec<Piece>> {
    let mut ends = Vec::with_capacity(previous.len());
    let mut previous_len = 0;
    for piece in previous {
        previous_len += piece.len;
        ends.push(previous_len);
    }
    if previous_len != script.previous_len as usize {
        return Err(corrupt_state_error("an edit refers to another version of its key"));
    }

    let mut last_insert = Piece { columns: inserted.into(), start: 0, len: 0, shift: 0 };
    let mut pieces = vec![last_insert.clone()];
    for step in &script.steps {
        match *step {
            Step::Insert { len } => {
                last_insert.start += std::mem::replace(&mut last_insert.len, len as usize);
                pieces.push(last_insert.clone());
            }
            Step::Copy { start, len, shift } => {
                let mut position = start as usize;
                let end = position + len as usize;
                while position < end {
                    let at = ends.partition_point(|piece_end| *piece_end <= position);
                    let piece = previous
                        .get(at)
                        .ok_or_else(|| corrupt_state_error("an edit copies missing entries"))?;
                    let len = ends[at].min(end) - position;
                    let start = piece.start + piece.len - (ends[at] - position);
                    let shift = piece.shift.wrapping_add(shift);
                    pieces.push(Piece { columns: Arc::clone(&piece.columns), start, len, shift });
                    position += len;
                }
            }
        }
    }

    if inserted.iter().any(|column| column.len() != last_insert.start + last_insert.len) {
        return Err(corrupt_state_error("an edit has the wrong number of values"));
    }
    Ok(pieces)
}

fn concat_pieces(pieces: &[Piece], number_column: Option<usize>) -> OperatorResult<Sequence> {
    let column = |column: usize| {
        let is_number = Some(column) == number_column;
        let parts: Vec<ArrayRef> = pieces.iter().map(|piece| piece.column(column, is_number)).collect();
        Ok(concat(&parts.iter().map(|part| part.as_ref()).collect::<Vec<&dyn Array>>())?)
    };
    (0..pieces[0].columns.len()).map(column).collect()
}
