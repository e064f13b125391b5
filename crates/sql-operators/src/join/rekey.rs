//! Restores the rows of a join from a checkpoint that stores them under different join keys.
//!
//! That happens if an earlier release did not use a computed key, or if the
//! expression of a key has changed. The rows of a new key can then be in any key group, so each subtask reads
//! all rows, computes their keys, and takes its share. The extra integer that is stored with a row, such as
//! its match count, does not depend on the keys.
//!
//! Invariant: each stored row is restored by exactly one subtask.

use std::sync::Arc;

use arrow::array::{ArrayRef, BooleanArray, RecordBatch};
use arrow::compute::filter_record_batch;
use arrow::datatypes::{Schema, SchemaRef};
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::backend::store::{WATERMARK_STATE, watermarks};
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::data::key_group::key_group;
use streamkeeper_dataflow::snapshot::manifest::StateEntry;
use streamkeeper_dataflow::snapshot::state::{RestoredState, StateKind};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::expr::ExprRef;
use streamkeeper_sql_expr::spec::JoinSpec;
use streamkeeper_types::schema::{Field, to_arrow_schema};

use super::output::rows_with_null;
use super::state::fingerprint;
use crate::calc::to_operator_error;
use crate::keyed::legacy::{DELETED_KEYS_STATE, EditedKeys};
use crate::keyed::{AppendedRows, StoredRuns, state_names};
use crate::keys::{GroupTable, NO_GROUP, hash_columns, key_columns};
use crate::write_times::{WRITE_TIME_COLUMN, untimed_fingerprint};

/// The names of the states that hold the rows of each input.
const STATES: [&str; 2] = state_names::JOIN_ROWS;

/// How the rows of a join are keyed in checkpoints.
pub struct StoredKeys {
    sides: [StoredSide; 2],
    /// Whether rows with a NULL key are skipped on restore, because the operator does not store them.
    skips_null_keys: bool,
}

struct StoredSide {
    fingerprint: String,
    /// The fingerprint prefix that does not depend on the keys.
    prefix: String,
    /// The columns of the input, followed by the computed keys.
    schema: SchemaRef,
    keys: Vec<usize>,
    computed_keys: Vec<ExprRef>,
}

/// A callback that receives the restored rows of an input.
pub(crate) type RowConsumer<'a> = &'a mut dyn FnMut(usize, RecordBatch) -> OperatorResult<()>;

impl StoredKeys {
    /// Describes the keys of `join`. `keys` are the columns by which the state is partitioned. The last
    /// columns of each input are the results of the expressions `left` or `right`, and `definition`
    /// identifies those expressions.
    pub fn new(
        join: &JoinSpec,
        keys: &[Vec<usize>; 2],
        [left, right]: [Vec<ExprRef>; 2],
        definition: Option<&str>,
    ) -> Self {
        let side = |columns: &[Field], keys: &[usize], computed: Vec<ExprRef>| {
            let input = &columns[..columns.len() - computed.len()];
            let suffix = definition.map_or(String::new(), |definition| format!(" computed {definition}"));
            StoredSide {
                fingerprint: fingerprint(input, keys) + &suffix,
                prefix: fingerprint(input, &[]).trim_end_matches(']').to_owned(),
                schema: to_arrow_schema(columns),
                keys: keys.to_vec(),
                computed_keys: computed,
            }
        };
        let sides = [side(&join.left, &keys[0], left), side(&join.right, &keys[1], right)];
        Self { sides, skips_null_keys: false }
    }

    /// Skips rows with a NULL key, for an operator that does not store them.
    pub fn without_null_keys(self) -> Self {
        Self { skips_null_keys: true, ..self }
    }

    pub fn fingerprint(&self, input: usize) -> String {
        self.sides[input].fingerprint.clone()
    }

    /// The key columns of a stored state, if that state holds an input's rows under different keys.
    fn stored_keys_if_different(&self, state: &str, fingerprint: &str) -> Option<Vec<usize>> {
        let side = &self.sides[STATES.iter().position(|name| *name == EditedKeys::state_of(state))?];
        let fingerprint = untimed_fingerprint(fingerprint);
        if fingerprint == side.fingerprint {
            return None;
        }
        let rest = fingerprint.strip_prefix(&side.prefix)?;
        rest.split_once(']')?.0.split_terminator(", ").map(|key| key.parse().ok()).collect()
    }

    /// Whether a stored state has rows of an input under different keys, as frames or as runs.
    fn has_other_keys(&self, state: &str, fingerprint: &str) -> bool {
        let differs =
            |state: &str, fingerprint: &str| self.stored_keys_if_different(state, fingerprint).is_some();
        differs(state, fingerprint)
            || StoredRuns::states_in(state, fingerprint)
                .iter()
                .any(|(state, fingerprint)| differs(state, fingerprint))
    }

    /// Whether every subtask may need this part of a checkpoint, whatever its key groups are.
    pub fn is_needed_by_all(&self, entry: &StateEntry) -> bool {
        entry.name == DELETED_KEYS_STATE
            || EditedKeys::are_listed_in(&entry.name)
            || entry.name == WATERMARK_STATE
            || self.has_other_keys(&entry.name, &entry.fingerprint)
    }

    /// Whether the operator's checkpoint uses different keys, so that it needs [`StoredKeys::rekey`].
    pub(crate) fn differ_from_checkpoint(&self, context: &OperatorContext) -> bool {
        let mut own_segments = context.segments.iter().filter(|segment| segment.uid == context.uid);
        own_segments.any(|segment| self.has_other_keys(&segment.name, &segment.fingerprint))
    }

    /// Passes the subtask's rows to `add`, with their new keys. Returns the restored watermark.
    pub(crate) fn rekey(&self, context: &OperatorContext, add: RowConsumer<'_>) -> OperatorResult<Timestamp> {
        let all_state = state_of_all_subtasks(context)?;
        let mut add_owned_rows = |input: usize, rows: RecordBatch| {
            let rows = self.rekey_owned_rows(input, &rows, context)?;
            if rows.num_rows() > 0 { add(input, rows) } else { Ok(()) }
        };

        for runs in StoredRuns::find(&all_state)? {
            runs.read(&context.memory, |rows| {
                self.for_each_stored_batch(rows, |input, _, rows| add_owned_rows(input, rows))
            })?;
        }

        let edited = EditedKeys::find(&all_state)?;
        edited.for_each_slice(&all_state, context.memory.limit(), |_, rows| {
            self.for_each_stored_batch(rows, |input, _, rows| add_owned_rows(input, rows))
        })?;

        let layers: Vec<&RestoredState> =
            std::iter::once(&all_state).chain(all_state.legacy_deltas()).collect();
        // Read the newest delta first, and skip its keys in older ones: a delta replaces or deletes whole
        // keys.
        let mut superseded = KeySet::default();
        for (layer_index, layer) in layers.into_iter().enumerate().rev() {
            self.for_each_stored_batch(layer, |input, keys, rows| {
                add_owned_rows(input, superseded.exclude(keys, edited.exclude(keys, rows)?)?)
            })?;
            if layer_index == 0 {
                continue;
            }
            self.for_each_stored_batch(layer, |_, keys, rows| {
                superseded.add(&key_columns(&rows, keys)?, rows.num_rows())
            })?;
            if let Some(stored_fingerprint) = layer.written_as(DELETED_KEYS_STATE, StateKind::Keyed) {
                for keys in layer.rows::<RecordBatch>(DELETED_KEYS_STATE, stored_fingerprint)? {
                    let keys = keys?;
                    superseded.add(keys.columns(), keys.num_rows())?;
                }
            }
        }
        restored_watermark(context)
    }

    /// Like [`StoredKeys::rekey`], for a join that stores [`AppendedRows`]. Each batch comes with the
    /// watermark of its previous key group.
    pub(crate) fn rekey_appended(
        &self,
        context: &OperatorContext,
        mut add: impl FnMut(usize, RecordBatch, Timestamp) -> OperatorResult<()>,
    ) -> OperatorResult<Timestamp> {
        let all_state = state_of_all_subtasks(context)?;
        for (input, state) in STATES.into_iter().enumerate() {
            let stored_fingerprint = AppendedRows::written_as(&all_state, state);
            // Accept the stored fingerprint if only its keys differ. Otherwise pass this operator's
            // fingerprint, so that the restore rejects an incompatible layout.
            let fingerprint = match stored_fingerprint {
                Some(stored_fingerprint)
                    if self.stored_keys_if_different(state, stored_fingerprint).is_some() =>
                {
                    stored_fingerprint
                }
                _ => &self.sides[input].fingerprint,
            };
            AppendedRows::restore(&all_state, state, fingerprint, |rows, watermark| {
                interrupt::check()?;
                let rows = self.rekey_owned_rows(input, &rows, context)?;
                if rows.num_rows() > 0 { add(input, rows, watermark) } else { Ok(()) }
            })?;
        }
        restored_watermark(context)
    }

    /// Visits the rows of the base or of one delta, with their input and their stored key columns.
    fn for_each_stored_batch(
        &self,
        layer: &RestoredState,
        mut visit: impl FnMut(usize, &[usize], RecordBatch) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        for (input, state) in STATES.into_iter().enumerate() {
            let Some(stored_fingerprint) = layer.written_as(state, StateKind::Keyed) else { continue };
            let keys = match self.stored_keys_if_different(state, stored_fingerprint) {
                Some(keys) => keys,
                None => {
                    // If the stored layout is not this operator's, `keyed` returns the incompatibility error.
                    if untimed_fingerprint(stored_fingerprint) != self.sides[input].fingerprint {
                        drop(layer.keyed(state, &self.sides[input].fingerprint)?);
                    }
                    self.sides[input].keys.clone()
                }
            };
            for rows in layer.rows(state, stored_fingerprint)? {
                interrupt::check()?;
                visit(input, &keys, rows?)?;
            }
        }
        Ok(())
    }

    /// Replaces the computed keys of stored rows, and keeps the rows that the subtask owns.
    fn rekey_owned_rows(
        &self,
        input: usize,
        stored: &RecordBatch,
        context: &OperatorContext,
    ) -> OperatorResult<RecordBatch> {
        let StoredSide { schema, keys, computed_keys: computed, .. } = &self.sides[input];
        let width = schema.fields().len() - computed.len();
        let count = stored.num_rows();
        let corrupt = || OperatorError::fatal("the rows of a join in the checkpoint are corrupt");
        let mut columns = stored.columns().get(..width).ok_or_else(corrupt)?.to_vec();
        for key in computed {
            columns.push(key.eval(stored).and_then(|key| key.into_array(count)).map_err(to_operator_error)?);
        }
        let mut fields = schema.fields().to_vec();
        let stored_schema = stored.schema();
        for name in [super::row_store::EXTRA_COLUMN, WRITE_TIME_COLUMN] {
            let Some((at, field)) = stored_schema.column_with_name(name) else { continue };
            fields.push(Arc::new(field.clone()));
            columns.push(Arc::clone(stored.column(at)));
        }
        let rows = RecordBatch::try_new(Arc::new(Schema::new(fields)), columns)?;
        let keys = key_columns(&rows, keys)?;
        let mut hashes = Vec::new();
        hash_columns(&keys, count, &mut hashes)?;
        let nulls = if self.skips_null_keys { rows_with_null(&keys, count) } else { None };
        let is_owned = |(row, hash): (usize, &u64)| {
            let group = key_group(*hash, context.max_parallelism);
            Some(context.key_groups.contains(&group) && nulls.as_ref().is_none_or(|nulls| !nulls[row]))
        };
        Ok(filter_record_batch(&rows, &hashes.iter().enumerate().map(is_owned).collect())?)
    }
}

fn state_of_all_subtasks(context: &OperatorContext) -> OperatorResult<RestoredState> {
    let segments = context.segments.iter().filter(|segment| segment.uid == context.uid);
    RestoredState::share(segments, 0, 1, |_| true)
}

fn restored_watermark(context: &OperatorContext) -> OperatorResult<Timestamp> {
    let stored = watermarks(&context.restored)?.into_values().min().unwrap_or(MIN_WATERMARK);
    Ok(context.restored.resumed_watermark(stored))
}

/// A set of stored keys, whose types are known once the first key is added.
#[derive(Default)]
struct KeySet(Option<GroupTable>);

impl KeySet {
    fn add(&mut self, keys: &[ArrayRef], rows: usize) -> OperatorResult<()> {
        let table = match &mut self.0 {
            Some(table) => table,
            none => {
                let types: Vec<_> = keys.iter().map(|key| key.data_type().clone()).collect();
                none.insert(GroupTable::new(&types)?)
            }
        };
        table.intern(keys, rows, &mut Vec::new())
    }

    /// Returns the rows whose key, read from the columns `keys`, is not in the set.
    fn exclude(&self, keys: &[usize], rows: RecordBatch) -> OperatorResult<RecordBatch> {
        let Some(table) = &self.0 else { return Ok(rows) };
        let mut ids = Vec::new();
        table.lookup(&key_columns(&rows, keys)?, rows.num_rows(), &mut ids)?;
        let is_new: BooleanArray = ids.iter().map(|id| Some(*id == NO_GROUP)).collect();
        Ok(filter_record_batch(&rows, &is_new)?)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use streamkeeper_dataflow::data::key_group::{DEFAULT_MAX_PARALLELISM, subtask_of};
    use streamkeeper_sql_expr::expr::{EvalContext, ScalarExpr, call, compile};
    use streamkeeper_sql_expr::spec::{JoinKind, RegularJoinSpec};
    use streamkeeper_types::schema::{DataType, TypeKind};

    use super::*;
    use crate::harness::{Harness, batch};
    use crate::join::RegularJoin;

    fn columns() -> Vec<Field> {
        ["a", "b"].map(|name| Field::new(name, TypeKind::BigInt.into())).to_vec()
    }

    /// A full join on both columns, of which only the first is a key unless `keys_both_columns`.
    fn new_join(keys_both_columns: bool) -> RegularJoin {
        let data_type = DataType::from(TypeKind::BigInt);
        let column = |index| ScalarExpr::Column { index, name: String::new(), data_type: data_type.clone() };
        let equal =
            compile(&call("=", vec![column(1), column(3)]).unwrap(), &EvalContext::default()).unwrap();
        let keys = if keys_both_columns { vec![0, 1] } else { vec![0] };
        let join = JoinSpec {
            kind: JoinKind::Full,
            left: columns(),
            right: columns(),
            left_keys: keys.clone(),
            right_keys: keys.clone(),
            condition: (!keys_both_columns).then_some(equal),
            output: [columns(), columns()].concat(),
        };
        let stored =
            StoredKeys::new(&join, &[keys.clone(), keys], Default::default(), None).without_null_keys();
        let spec =
            RegularJoinSpec { join, left_changelog: true, right_changelog: true, output_changelog: true };
        RegularJoin::new(spec).with_stored_keys(&Arc::new(stored))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(12))]

        /// A change retracts its row if that is present, and inserts it otherwise.
        #[test]
        fn runs_with_deleted_keys_are_rekeyed(changes in prop::collection::vec((0usize..2, 0u8..8, 0usize..3), 60)) {
            let mut present = std::collections::HashSet::new();
            let mut changes = changes.into_iter().map(|change @ (input, a, b)| {
                let kind = if present.remove(&change) { "-D" } else { "+I" };
                present.extend((kind == "+I").then_some(change));
                (input, batch(&columns(), true, &[&format!("{kind}|{a}|{}", ["1", "2", "null"][b])]).unwrap())
            });
            let mut old = Harness::open(new_join(false)).unwrap();
            let mut state = Vec::new();
            for count in [25, 5, 5] {
                changes.by_ref().take(count).for_each(|(input, row)| old.push(input, row).unwrap());
                state = old.checkpoint(true).unwrap();
            }
            prop_assert!(state.iter().any(|segment| !segment.files().is_empty()));
            old.take_batches();
            let mut new = [0, 1].map(|subtask| Harness::restore(new_join(true), &state, subtask, 2).unwrap());
            for (input, row) in changes {
                let mut hashes = Vec::new();
                hash_columns(&row.columns()[..2], 1, &mut hashes).unwrap();
                let owner = subtask_of(key_group(hashes[0], DEFAULT_MAX_PARALLELISM), 2, DEFAULT_MAX_PARALLELISM);
                old.push(input, row.clone()).unwrap();
                new[owner].push(input, row).unwrap();
                prop_assert_eq!(new[owner].take(), old.take());
            }
        }
    }
}
