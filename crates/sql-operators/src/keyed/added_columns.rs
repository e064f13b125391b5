//! Migrates checkpointed rows to a layout with more columns. The planner decides when this migration is safe.

use std::sync::Arc;

use arrow::array::{RecordBatch, new_null_array};
use arrow::datatypes::{FieldRef, Schema};
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::KeyedStateDescriptor;
use super::state_names::{CONFLICT_ROWS, JOIN_ROWS, MULTI_JOIN_ROWS, NORMALIZED_ROWS};

/// The number of columns in a [fingerprint of rows](crate::join::fingerprint).
fn column_count(fingerprint: &str) -> Option<usize> {
    let mut depth = 0;
    let mut count = 1;
    let unquoted = fingerprint.strip_prefix("rows(")?.split('`').step_by(2);
    for character in unquoted.flat_map(str::chars) {
        match character {
            ')' if depth == 0 => return Some(count),
            '(' | '<' => depth += 1,
            ')' | '>' => depth -= 1,
            ',' if depth == 0 => count += 1,
            _ => {}
        }
    }
    None
}

/// The part of a fingerprint after the key columns, which identifies the computed keys of a join.
fn computed_keys(fingerprint: &str) -> Option<&str> {
    fingerprint.rsplit_once(']').map(|(_, rest)| rest)
}

/// Inserts one contiguous block of NULL columns into stored rows. Trailing metadata columns are retained.
pub(super) struct AddedColumns<'a> {
    fields: &'a [FieldRef],
    stored_count: usize,
}

impl<'a> AddedColumns<'a> {
    /// Returns `None` unless the state supports this migration, and `stored_fingerprint` has fewer columns.
    pub(super) fn new(state: &'a KeyedStateDescriptor, stored_fingerprint: &str) -> Option<Self> {
        let fields = state.schema.fields().get(..column_count(&state.fingerprint)?)?;
        let stored_count = column_count(stored_fingerprint)?;
        let is_join = JOIN_ROWS.contains(&state.name)
            && computed_keys(stored_fingerprint) == computed_keys(&state.fingerprint);
        let is_supported = is_join || [NORMALIZED_ROWS, CONFLICT_ROWS, MULTI_JOIN_ROWS].contains(&state.name);
        (is_supported && stored_count < fields.len()).then_some(Self { fields, stored_count })
    }

    pub(super) fn insert_into(&self, rows: &RecordBatch) -> OperatorResult<RecordBatch> {
        let is_same = |(old, new): (&FieldRef, &FieldRef)| {
            old.name() == new.name() && old.data_type() == new.data_type()
        };
        let mut fields = rows.schema().fields().to_vec();
        let stored = || fields.iter().take(self.stored_count);
        let start = stored().zip(self.fields).take_while(|pair| is_same(*pair)).count();
        let (added, rest) = self.fields[start..].split_at(self.fields.len() - self.stored_count);
        if !stored().skip(start).zip(rest).all(is_same) {
            return Err(OperatorError::fatal(
                "cannot add columns to the restored rows, because other columns were renamed. Restore their names, \
                 or run the script with --resnapshot",
            ));
        }

        let mut columns = rows.columns().to_vec();
        columns.splice(
            start..start,
            added.iter().map(|field| new_null_array(field.data_type(), rows.num_rows())),
        );
        fields.splice(start..start, added.iter().cloned());
        Ok(RecordBatch::try_new(Arc::new(Schema::new(fields)), columns)?)
    }
}
