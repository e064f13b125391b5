//! Applies `ON DELETE` actions to child rows that arrive after the delete of their parent.
//!
//! MySQL's binlog omits these actions. So if a buffer or a replay lets a delete overtake a change of a child row,
//! neither the parent nor a correction of the child follows.

use std::collections::HashSet;

use arrow::array::{RecordBatch, new_null_array};
use streamkeeper_dataflow::OperatorResult;

use super::super::dialect::Change;
use super::super::target::{DeleteAction, ForeignKey};
use super::table_writer::TableWriter;
use super::waiting::WaitingChange;
use crate::api::bad_rows::encode_rows;

/// At least this many deleted keys are retained, and at most twice as many.
const RETAINED_KEYS: usize = 50_000;

/// The recent keys whose latest change is a delete, as SQL literals.
#[derive(Default)]
pub(super) struct DeletedKeys {
    newer: HashSet<Vec<String>>,
    older: HashSet<Vec<String>>,
}

impl DeletedKeys {
    pub(super) fn is_empty(&self) -> bool {
        self.newer.is_empty() && self.older.is_empty()
    }
}

impl TableWriter {
    pub(super) fn track_deletes(&mut self, changes: &[Change<'_>]) {
        let Some(checked) = &self.checked else { return };
        let deleted = &mut self.deleted_keys;
        for change in changes {
            if change.row.is_none() {
                if deleted.newer.len() >= RETAINED_KEYS {
                    deleted.older = std::mem::take(&mut deleted.newer);
                }
                deleted.newer.insert(checked.dialect.literals(change.key));
            } else if !deleted.is_empty() {
                let key = checked.dialect.literals(change.key);
                deleted.newer.remove(&key);
                deleted.older.remove(&key);
            }
        }
    }

    /// Whether this subtask has deleted the row to which a foreign key of `child` makes `row` refer.
    fn has_deleted_parent(&self, key: &ForeignKey, child: &Self, row: &[String]) -> bool {
        let Some((parent, child)) = self.checked.as_ref().zip(child.checked.as_ref()) else { return false };
        if parent.table.name != key.parent {
            return false;
        }

        let literals = parent.key.iter().map(|column| {
            let name = &key.columns[key.parent_columns.iter().position(|name| *name == column.name)?];
            row.get(child.written.iter().position(|column| column.name == *name)?).cloned()
        });
        let DeletedKeys { newer, older } = &self.deleted_keys;
        literals.collect::<Option<Vec<_>>>().is_some_and(|key| newer.contains(&key) || older.contains(&key))
    }

    /// The index of a cascading foreign key by which a waiting row refers to a row that one of `parents` has deleted.
    pub(super) fn orphaning_key(&self, waiting: &WaitingChange, parents: &[&Self]) -> Option<usize> {
        let checked = self.checked.as_ref().filter(|_| !parents.is_empty())?;
        let row = checked.dialect.literals(waiting.change().row?);
        checked.table.foreign_keys.iter().position(|key| {
            matches!(key.on_delete, DeleteAction::Cascade | DeleteAction::SetNull)
                && parents.iter().any(|parent| parent.has_deleted_parent(key, self, &row))
        })
    }

    /// Turns the change of an orphan into the result of its foreign key's action.
    pub(super) fn apply_delete_action(&mut self, waiting: &mut WaitingChange) -> OperatorResult<()> {
        let Some((index, checked)) = waiting.orphaned_by.take().zip(self.checked.clone()) else {
            return Ok(());
        };
        let key = &checked.table.foreign_keys[index];
        waiting.rejection.would_cascade = true;
        if key.on_delete == DeleteAction::Cascade {
            waiting.row = None;
            self.track_deletes(&[waiting.change()]);
            return Ok(());
        }

        let mut columns = waiting.input.columns().to_vec();
        for (index, column) in self.sink.written.iter().zip(&checked.written) {
            if key.columns.contains(&column.name) && !checked.is_key_column(&column.name) {
                columns[*index] = new_null_array(columns[*index].data_type(), 1);
            }
        }
        waiting.input = RecordBatch::try_from_iter(columns.into_iter().map(|column| ("", column)))?;

        let mut row = Vec::new();
        encode_rows(
            &mut *self.row_encoder,
            &waiting.input.project(&self.sink.written)?,
            &mut row,
            &mut Vec::new(),
        )?;
        waiting.row = Some(row);
        Ok(())
    }
}
