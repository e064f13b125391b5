//! The state of a multi-way join as rows, for checkpoints and spilling.
//!
//! A stored row has the columns of the result, and then one flag per input that says whether the row has
//! values from that input. A row and its matches are stored together, so the key and the references are
//! written once. A match that belongs to no row is stored on its own, with its key and its reference in the
//! columns of the row:
//!
//! ```text
//! order  customer  total  name   $has0  $has1
//! 7      1         9.50   Ann    true   true
//! 7      2         NULL   Bob    false  true
//! ```
//!
//! The values of a dimension table repeat in many rows, so checkpoints compress this state.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, BooleanArray, RecordBatch};
use streamkeeper_dataflow::data::arrow_batch::compressed_in_checkpoints;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::gather::{gather_from, take_rows};
use streamkeeper_types::schema::{Field, TypeKind, to_arrow_schema};

use super::{MultiJoinSpec, MultiJoinState};
use crate::join::fingerprint;
use crate::join::row_store::NO_ROW;
use crate::keyed::{KeyedStateDescriptor, state_names};

const STATE: &str = state_names::MULTI_JOIN_ROWS;

pub(super) fn descriptor(spec: &MultiJoinSpec) -> KeyedStateDescriptor {
    // Prefix each column name with its input: schema migration matches columns by name, and inputs can share
    // names.
    let inputs = std::iter::once(&spec.columns).chain(spec.matches.iter().map(|input| &input.columns));
    let mut fields = Vec::new();
    for (input, columns) in inputs.enumerate() {
        for Field { name, data_type, .. } in columns {
            fields.push(Field::new(format!("{input}.{name}"), data_type.clone().with_nullable(true)));
        }
    }

    let fingerprint = fingerprint(&fields, &spec.key);
    for input in 0..=spec.matches.len() {
        fields.push(Field::new(format!("$has{input}"), TypeKind::Boolean.into()));
    }
    KeyedStateDescriptor {
        name: STATE,
        fingerprint,
        keys: spec.key.clone(),
        schema: compressed_in_checkpoints(&to_arrow_schema(&fields)),
        layout: None,
    }
}

/// The indices of the stored rows that contain values from `input`, which is one of `input_count` inputs.
fn rows_with_input(stored: &RecordBatch, input: usize, input_count: usize) -> OperatorResult<Vec<u32>> {
    let position = (stored.num_columns() + input).checked_sub(input_count);
    let Some(flags) = position.and_then(|position| stored.column(position).as_boolean_opt()) else {
        return Err(OperatorError::fatal("the rows of a multi-way join in the checkpoint are corrupt"));
    };
    Ok(flags.values().set_indices().map(|row| row as u32).collect())
}

impl MultiJoinState {
    /// For each input, the slot of each stored row of these keys.
    fn stored_slots(&self, keys: &[u32], owners: &mut Vec<u32>) -> Vec<Vec<u32>> {
        let mut slots = vec![Vec::with_capacity(keys.len()); 1 + self.matches.len()];
        for (owner, &key) in (0u32..).zip(keys) {
            let row = self.row_slots[key as usize];
            if row != NO_ROW {
                owners.push(owner);
                slots[0].push(row);
                for (slots, matches) in slots[1..].iter_mut().zip(&self.matches) {
                    slots.push(matches.selected_slot(key));
                }
            }

            for (index, matches) in self.matches.iter().enumerate() {
                for slot in
                    matches.slots_of_key(key).filter(|slot| row == NO_ROW || !matches.is_selected(key, *slot))
                {
                    owners.push(owner);
                    for (input, slots) in slots.iter_mut().enumerate() {
                        slots.push(if input == index + 1 { slot } else { NO_ROW });
                    }
                }
            }
        }
        slots
    }

    /// Exports the state of these keys as stored rows, for
    /// [`KeyedStorage::rows`](crate::keyed::KeyedStorage::rows).
    pub(super) fn export(&self, keys: &[u32], owners: &mut Vec<u32>) -> OperatorResult<Vec<ArrayRef>> {
        let first_owner = owners.len();
        let slots = self.stored_slots(keys, owners);

        let mut columns = self.rows.gather(&slots[0])?;
        if slots[0].contains(&NO_ROW) {
            let keys: Vec<u32> = owners[first_owner..].iter().map(|owner| keys[*owner as usize]).collect();
            self.fill_keys_of_lone_matches(&mut columns, &keys, &slots)?;
        }
        for (matches, slots) in self.matches.iter().zip(&slots[1..]) {
            columns.extend(matches.gather(slots)?);
        }
        for slots in &slots {
            let flags: Vec<bool> = slots.iter().map(|slot| *slot != NO_ROW).collect();
            columns.push(Arc::new(BooleanArray::from(flags)));
        }
        Ok(columns)
    }

    /// Fills in `columns` for the stored matches that have no row of input 0. Their key and reference values
    /// are copied into the columns of that missing row.
    fn fill_keys_of_lone_matches(
        &self,
        columns: &mut [ArrayRef],
        keys: &[u32],
        slots: &[Vec<u32>],
    ) -> OperatorResult<()> {
        let has_no_row = |row: usize| slots[0][row] == NO_ROW;

        let sources: Vec<_> = (0..keys.len()).map(|row| (usize::from(has_no_row(row)), row)).collect();
        for (column, values) in self.spec.key.iter().zip(self.keys.key_columns(keys)?) {
            columns[*column] = gather_from(&[&columns[*column], &values], &sources)?;
        }

        for ((input, matches), slots) in self.spec.matches.iter().zip(&self.matches).zip(&slots[1..]) {
            let is_lone = |row: usize| has_no_row(row) && slots[row] != NO_ROW;
            let sources: Vec<_> = (0..keys.len()).map(|row| (usize::from(is_lone(row)), row)).collect();
            for (position, column) in input.reference.iter().enumerate() {
                let values = matches.store.column(position, slots)?;
                columns[*column] = gather_from(&[&columns[*column], &values], &sources)?;
            }
        }
        Ok(())
    }

    /// Adds stored rows to the state, for [`KeyedStorage::add`](crate::keyed::KeyedStorage::add).
    pub(super) fn import(&mut self, stored: &RecordBatch) -> OperatorResult<()> {
        let keys = self.intern_keys(0, stored)?;
        let input_count = 1 + self.matches.len();
        let (row_columns, mut remaining) = stored.columns().split_at(self.spec.columns.len());

        let present_rows = rows_with_input(stored, 0, input_count)?;
        let rows = RecordBatch::try_new(
            to_arrow_schema(&self.spec.columns),
            take_rows(row_columns, &present_rows)?,
        )?;
        let references = self.hash_references(&rows)?;
        for (row, slot) in self.rows.add(rows)?.into_iter().enumerate() {
            self.set_row(keys[present_rows[row] as usize], slot, &references, row);
        }

        for (index, (input, matches)) in self.spec.matches.iter().zip(&mut self.matches).enumerate() {
            let (added, rest) = remaining.split_at(input.columns.len());
            remaining = rest;
            let reference = input.reference.iter().map(|column| &row_columns[*column]);
            let columns: Vec<ArrayRef> = reference.chain(added).cloned().collect();

            let present_rows = rows_with_input(stored, index + 1, input_count)?;
            for (row, slot) in present_rows.iter().zip(matches.add(take_rows(&columns, &present_rows)?)?) {
                matches.link(keys[*row as usize], slot);
            }
        }
        Ok(())
    }
}
