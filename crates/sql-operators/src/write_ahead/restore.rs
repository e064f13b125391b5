//! Reads the repairs from the undo log and the checkpoint. A changed job may have other sink columns than these.
//!
//! Invariant: the changes are converted as `ALTER TABLE` would have converted them in the sink. The primary
//! key cannot differ, because it is part of the operator's state semantics.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, Int64Array, RecordBatch, new_null_array};
use arrow::compute::{cast, filter_record_batch};
use arrow::datatypes::{Schema, SchemaRef};
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::data::batch::Batch;
use streamkeeper_dataflow::data::key_group::key_group;
use streamkeeper_dataflow::snapshot::state::RestoredState;
use streamkeeper_dataflow::snapshot::undo_log::UndoLog;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::state::PendingRepairs;
use crate::keyed::TieredState;
use crate::keys::{hash_columns, key_columns};

/// Adds the repairs that undo the logged changes of this subtask's keys.
pub(super) fn read_log(
    tiers: &mut TieredState<PendingRepairs>,
    log: &dyn UndoLog,
    context: &OperatorContext,
) -> OperatorResult<()> {
    let descriptor = tiers.state.descriptor();
    let record_schema = Arc::clone(&tiers.state.schema);
    log.read_backwards(&mut |record| {
        let stored = RecordBatch::decode(record)?;
        let inverses = convert_to_current_layout(&stored, &record_schema, &tiers.state.spec.table)?;
        let mut columns = inverses.columns().to_vec();
        columns.push(Arc::new(Int64Array::from_value(0, inverses.num_rows())));
        let repairs = RecordBatch::try_new(Arc::clone(&descriptor.schema), columns)?;

        let mut hashes = Vec::new();
        hash_columns(&key_columns(&repairs, &descriptor.keys)?, repairs.num_rows(), &mut hashes)?;
        let key_groups = hashes.iter().map(|hash| key_group(*hash, context.max_parallelism));
        let is_own: Vec<bool> = key_groups.map(|group| context.key_groups.contains(&group)).collect();
        if !is_own.contains(&true) {
            return Ok(());
        }
        tiers.add(0, filter_record_batch(&repairs, &is_own.into())?)
    })
}

/// Adds the repairs that were pending at the checkpoint.
pub(super) fn read_checkpoint(
    tiers: &mut TieredState<PendingRepairs>,
    restored: &RestoredState,
) -> OperatorResult<()> {
    let descriptor = tiers.state.descriptor();
    for stored in restored.rows::<RecordBatch>(descriptor.name, &descriptor.fingerprint)? {
        let changes = convert_to_current_layout(&stored?, &descriptor.schema, &tiers.state.spec.table)?;
        tiers.add(0, changes)?;
    }
    Ok(())
}

/// Converts the stored changes to the current schema. Added columns are NULL.
fn convert_to_current_layout(
    stored: &RecordBatch,
    schema: &SchemaRef,
    table: &str,
) -> OperatorResult<RecordBatch> {
    let mut columns = Vec::new();
    for (position, field) in schema.fields().iter().enumerate() {
        let Some(column) = stored_column(stored, schema, position) else {
            columns.push(new_null_array(field.data_type(), stored.num_rows()));
            continue;
        };
        match cast(column, field.data_type()) {
            // Compare the NULL counts, because the cast turns a value that does not fit into NULL.
            Ok(converted) if converted.null_count() == column.null_count() => columns.push(converted),
            _ => {
                return Err(OperatorError::fatal(format!(
                    "cannot repair table `{table}` after the restore: the type of column `{}` has changed. Run the \
                     previous query, stop it with a savepoint, and start from that savepoint",
                    field.name()
                )));
            }
        }
    }
    Ok(RecordBatch::try_new(Arc::clone(schema), columns)?)
}

/// Finds the stored column with the same name. If the column was renamed, it is found by its position.
fn stored_column<'a>(stored: &'a RecordBatch, schema: &Schema, position: usize) -> Option<&'a ArrayRef> {
    let field = schema.field(position);
    if let Some(column) = stored.column_by_name(field.name()) {
        return Some(column);
    }

    let previous = stored.schema_ref().fields().get(position)?;
    let is_renamed = previous.data_type() == field.data_type() && schema.index_of(previous.name()).is_err();
    is_renamed.then(|| stored.column(position))
}
