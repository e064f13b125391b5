//! `streamkeeper savepoint inspect --rows`: exports the rows of an operator's state.
//!
//! SQL state is stored as Arrow rows, which carry their schema. The state types of a compiled program are
//! known only to that program.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use arrow::array::{BooleanArray, RecordBatch};
use arrow::compute::filter_record_batch;
use arrow::datatypes::{Schema, SchemaRef};
use arrow::error::ArrowError;
use arrow::row::{RowConverter, SortField};
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::data::batch::Batch;
use streamkeeper_dataflow::snapshot::manifest::{Manifest, StateEntry};
use streamkeeper_dataflow::snapshot::state::{Frame, RestoredState, StateKind, StateSegment};
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::WarningKind::NoEffect;
use streamkeeper_formats::encode::{RowEncoder, TextForm, columns_of};
use streamkeeper_sql_operators::keyed::legacy::EditedKeys;
use streamkeeper_sql_operators::keyed::{AppendedRows, StoredRuns};

use crate::Failure;
use crate::output::print_verbatim;
use crate::output::screen::print_warning;

/// The name of the window aggregation state. A window is dropped as a whole when it ends. An incremental
/// checkpoint does not record that deletion for each row.
const WINDOW_STATE: &str = "window-aggs";

/// Prints the rows of the selected state. `operator` is an id, an id prefix, or part of a task name.
pub(super) fn print_rows(
    storage: &CheckpointStorage,
    manifest: &Manifest,
    operator: &str,
    state: Option<&str>,
    form: TextForm,
) -> Result<(), Failure> {
    let operators = states_with_rows(storage, manifest)?;
    let uid = select_operator(manifest, &operators, operator)?;
    let mut states = operators.get(uid).cloned().unwrap_or_default();
    let names = states.iter().cloned().collect::<Vec<_>>().join(", ");
    let name = &match (state, states.len()) {
        (None, 1) => states.pop_first(),
        (None, _) => {
            return Err(Failure::usage(format!(
                "{uid} has several states; select one with --state: {names}"
            )));
        }
        (Some(name), _) => states.take(name),
    }
    .ok_or_else(|| Failure::usage(format!("{uid} has no such state; it has {names}")))?;

    let mut output: Option<(SchemaRef, Vec<usize>, RowEncoder)> = None;
    let fail = |e: &dyn std::fmt::Display| Failure::job(format!("state {name} of {uid}: {e}"));
    let belongs_to_operator =
        |candidate: &&StateEntry| candidate.kind == StateKind::Keyed && candidate.uid == uid;
    let (files, entries): (Vec<&StateEntry>, Vec<&StateEntry>) =
        manifest.states.iter().filter(belongs_to_operator).partition(|entry| entry.is_file());
    // Each layer is one delta of an incremental checkpoint. A key's rows in a later delta replace its
    // earlier rows.
    let layers: BTreeSet<u64> = entries.iter().map(|entry| entry.legacy_layer()).collect();
    let has_edits = entries.iter().any(|entry| EditedKeys::are_listed_in(&entry.name));
    let is_append_only = !has_edits && entries.iter().all(|entry| entry.legacy_key_columns().is_empty());
    let has_log = files.iter().any(|entry| AppendedRows::is_log(&entry.name));
    if has_log || ((name == WINDOW_STATE || is_append_only) && layers.len() > 1) {
        eprintln!(
            "note: this checkpoint is incremental, so the rows may include windows that ended \
             recently, and rows that were emitted or retracted"
        );
    }

    let is_selected = |entry: &StateEntry| belongs_to_operator(&entry) && entry.is_file();
    let parts = storage.open_where(manifest.checkpoint, is_selected).map_err(Failure::usage)?.segments;
    let mut print_result = Ok(());
    let read_result = read_runs(&parts, name, |rows| {
        print_result = print_batch(&rows, &mut output, form);
        if print_result.is_ok() { Ok(()) } else { Err(OperatorError::fatal("printing has failed")) }
    });
    print_result?;
    read_result.map_err(|e| fail(&e))?;

    let mut edited = EditedKeys::default();
    if has_edits {
        let parts = storage.parts(manifest, |entry| belongs_to_operator(&entry));
        let parts = parts.collect::<Result<Vec<_>, _>>().map_err(Failure::usage)?;
        let restored = RestoredState::share(&parts, 0, 1, |_| true).map_err(|e| fail(&e))?;
        edited = EditedKeys::find(&restored).map_err(|e| fail(&e))?;
        for rows in edited_rows(&edited, &restored, name).map_err(|e| fail(&e))? {
            print_batch(&rows, &mut output, form)?;
        }
    }

    let mut superseded = SupersededKeys::default();
    for layer in layers.iter().rev() {
        let mut layer_keys = Vec::new();
        for entry in entries.iter().filter(|entry| entry.legacy_layer() == *layer) {
            let is_selected = entry.name == *name;
            // Other states are read only for the keys that they supersede. Watermark and access-time states
            // have no keys.
            if !is_selected && (*layer == 0 || entry.legacy_key_columns().is_empty()) {
                continue;
            }
            for part in storage.parts(manifest, |candidate| std::ptr::eq(candidate, *entry)) {
                for (_, bytes) in part.map_err(Failure::usage)?.frames {
                    let mut rows = RecordBatch::decode(&bytes).map_err(|e| fail(&e))?;
                    rows = edited.exclude(entry.legacy_key_columns(), rows).map_err(|e| fail(&e))?;
                    if !entry.legacy_key_columns().is_empty() && layers.len() > 1 {
                        let keys = superseded
                            .encode_keys(&rows, entry.legacy_key_columns())
                            .map_err(|e| fail(&e))?;
                        let is_current: BooleanArray =
                            keys.iter().map(|key| Some(!superseded.keys.contains(key))).collect();
                        rows = filter_record_batch(&rows, &is_current).map_err(|e| fail(&e))?;
                        if *layer > 0 {
                            layer_keys.extend(keys);
                        }
                    }
                    if is_selected && rows.num_rows() > 0 {
                        print_batch(&rows, &mut output, form)?;
                    }
                }
            }
        }
        superseded.keys.extend(layer_keys);
    }
    Ok(())
}

/// Passes the rows that the shared files of an operator have of the state `name` to `each`.
fn read_runs(
    files: &[StateSegment],
    name: &str,
    mut each: impl FnMut(RecordBatch) -> OperatorResult<()>,
) -> OperatorResult<()> {
    let restored = RestoredState::share(files, 0, 1, |_| true)?;
    if let Some(fingerprint) = AppendedRows::written_as(&restored, name) {
        return AppendedRows::restore(&restored, name, fingerprint, |rows, _| each(rows));
    }

    for runs in StoredRuns::find(&restored)? {
        runs.read(&StateMemory::of_process(), |frames| {
            let fingerprint = frames.written_as(name, StateKind::Keyed).unwrap_or_default();
            frames.rows(name, fingerprint)?.try_for_each(|rows| each(rows?))
        })?;
    }
    Ok(())
}

/// Returns the current rows of the state `name` for the keys in `edited`.
fn edited_rows(
    edited: &EditedKeys,
    restored: &RestoredState,
    name: &str,
) -> OperatorResult<Vec<RecordBatch>> {
    let mut batches = Vec::new();
    edited.for_each_slice(restored, usize::MAX, |_, current| {
        for rows in current.rows(name, current.written_as(name, StateKind::Keyed).unwrap_or_default())? {
            batches.push(rows?);
        }
        Ok(())
    })?;
    Ok(batches)
}

/// The keys that occur in later deltas of an incremental checkpoint. Their rows in earlier deltas are
/// obsolete.
#[derive(Default)]
struct SupersededKeys {
    converter: Option<RowConverter>,
    keys: HashSet<Box<[u8]>>,
}

impl SupersededKeys {
    /// Encodes each row's key as bytes that can be compared for equality.
    fn encode_keys(&mut self, rows: &RecordBatch, keys: &[usize]) -> Result<Vec<Box<[u8]>>, ArrowError> {
        let columns = rows.project(keys)?.columns().to_vec();
        let converter = match &mut self.converter {
            Some(converter) => converter,
            none => {
                let fields = columns.iter().map(|column| SortField::new(column.data_type().clone()));
                none.insert(RowConverter::new(fields.collect())?)
            }
        };
        Ok(converter.convert_columns(&columns)?.iter().map(|key| key.data().into()).collect())
    }
}

/// Prints rows, with a header before the first batch. `output` caches the projection and the encoder for
/// the current schema.
fn print_batch(
    rows: &RecordBatch,
    output: &mut Option<(SchemaRef, Vec<usize>, RowEncoder)>,
    form: TextForm,
) -> Result<(), Failure> {
    let mut text = Vec::new();
    if output.as_ref().is_none_or(|(schema, ..)| *schema != rows.schema()) {
        let (projection, mut encoder) = projection_and_encoder(&rows.schema(), form)?;
        if output.is_none() {
            encoder.begin(&mut text).map_err(Failure::job)?;
        }
        *output = Some((rows.schema(), projection, encoder));
    }

    let Some((_, projection, encoder)) = output else { return Ok(()) };
    let rows = rows.project(projection).map_err(Failure::job)?;
    encoder.encode(&rows, &mut text).map_err(Failure::job)?;
    print_verbatim(&String::from_utf8_lossy(&text))
}

/// The names of each operator's states that have rows.
type OperatorStates<'a> = BTreeMap<&'a str, BTreeSet<String>>;

/// Lists each operator's states that hold rows. A state's first part determines its format.
fn states_with_rows<'a>(
    storage: &CheckpointStorage,
    manifest: &'a Manifest,
) -> Result<OperatorStates<'a>, Failure> {
    let mut seen = BTreeSet::new();
    let mut operators = OperatorStates::new();
    for first in manifest.states.iter().filter(|candidate| candidate.kind == StateKind::Keyed) {
        if EditedKeys::are_listed_in(&first.name) || !seen.insert((&first.uid, &first.name)) {
            continue;
        }
        let name = EditedKeys::state_of(&first.name);
        if name != first.name {
            let stored_with_it =
                StoredRuns::states_in(&first.name, &first.fingerprint).into_iter().map(|(name, _)| name);
            operators.entry(&first.uid).or_default().extend(stored_with_it.chain([name.to_owned()]));
            continue;
        }
        if first.is_file() {
            continue;
        }
        for part in storage.parts(manifest, |entry| std::ptr::eq(entry, first)) {
            if has_rows(&part.map_err(Failure::usage)?) {
                operators.entry(&first.uid).or_default().insert(first.name.clone());
            }
        }
    }
    Ok(operators)
}

fn has_rows(segment: &StateSegment) -> bool {
    // Check the length too: each Arrow IPC message starts with this marker, but so does the eight-byte
    // final watermark.
    let is_arrow = |(_, bytes): &Frame| bytes.len() > 8 && bytes.starts_with(&[0xff; 4]);
    segment.kind == StateKind::Keyed && !segment.frames.is_empty() && segment.frames.iter().all(is_arrow)
}

fn select_operator<'a>(
    manifest: &Manifest,
    operators: &OperatorStates<'a>,
    selector: &str,
) -> Result<&'a str, Failure> {
    let task = |uid: &str| manifest.names.get(uid).map_or("", String::as_str);
    let uids = || operators.keys().copied();
    let matching: Vec<&str> =
        uids().filter(|uid| uid.starts_with(selector) || task(uid).contains(selector)).collect();
    if let [uid] = matching[..] {
        return Ok(uid);
    }

    let (problem, candidates) = match matching.is_empty() {
        true => ("no operator with printable keyed SQL state has", uids().collect()),
        false => ("several operators with printable keyed SQL state have", matching),
    };
    let lines: Vec<String> = candidates.iter().map(|uid| format!("\n  {uid}  {}", task(uid))).collect();
    Err(Failure::usage(format!("{problem} this id or name: {selector}. Candidates:{}", lines.concat())))
}

/// Returns the exported column indexes and their encoder. Columns without a SQL type are reported and
/// omitted.
fn projection_and_encoder(schema: &Arc<Schema>, form: TextForm) -> Result<(Vec<usize>, RowEncoder), Failure> {
    let mut projection = Vec::new();
    let mut columns = Vec::new();
    for (index, column) in columns_of(schema).into_iter().enumerate() {
        match column {
            Some(column) => {
                projection.push(index);
                columns.push(column);
            }
            None => {
                let name = schema.field(index).name();
                print_warning(
                    NoEffect,
                    &format!("column `{name}` has no text representation, and is omitted"),
                );
            }
        }
    }
    let encoder = RowEncoder::new(form, &columns)
        .map_err(|e| Failure::usage(format!("{e}; --json supports all column types")))?;
    Ok((projection, encoder))
}

#[cfg(test)]
mod tests {
    use arrow::array::Int64Array;
    use streamkeeper_dataflow::base::time::MAX_WATERMARK;
    use streamkeeper_dataflow::snapshot::state::StateWriter;

    use super::*;

    #[test]
    fn final_watermark_is_not_mistaken_for_rows() {
        let rows = RecordBatch::try_from_iter([("a", Arc::new(Int64Array::from(vec![1])) as _)]);
        let mut bytes = Vec::new();
        rows.expect("batch should be valid").encode(&mut bytes).expect("batch should be encoded");
        let mut writer = StateWriter::new("op");
        writer.keyed("rows", "f", 0, bytes);
        writer.keyed("watermark", "i64", 0, MAX_WATERMARK.to_le_bytes().to_vec());
        let output: Vec<bool> = writer.into_segments().iter().map(has_rows).collect();
        assert_eq!(output, [true, false]);
    }
}
