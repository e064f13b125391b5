//! The row-kind column of a changelog.

use std::sync::Arc;

use arrow::array::{AsArray, RecordBatch};
use arrow::datatypes::{DataType as ArrowType, Field as ArrowField, Int8Type, Schema, SchemaRef};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::row_kind::{DELETE, UPDATE_BEFORE};
use streamkeeper_types::schema::{Field, to_arrow_schema};

use crate::ROW_KIND;

pub fn missing_row_kind(operator: &str) -> OperatorError {
    OperatorError::fatal(format!("the input of {operator} should have a column `{ROW_KIND}`, but has none"))
}

pub(crate) fn is_retraction(kind: i8) -> bool {
    kind == UPDATE_BEFORE || kind == DELETE
}

/// Splits a changelog batch into its rows and their kinds. `operator` names the caller in the error.
pub(crate) fn split_kinds<'a>(
    batch: &'a RecordBatch,
    operator: &str,
) -> OperatorResult<(RecordBatch, &'a [i8])> {
    let kinds = batch.columns().last().and_then(|kinds| kinds.as_primitive_opt::<Int8Type>());
    let kinds = kinds.ok_or_else(|| missing_row_kind(operator))?;
    let rows = batch.project(&Vec::from_iter(0..batch.num_columns() - 1))?;
    Ok((rows, kinds.values()))
}

/// The Arrow schema of `fields`, followed by the row kind column if `changelog` is set.
pub(crate) fn changelog_schema(fields: &[Field], changelog: bool) -> SchemaRef {
    let schema = to_arrow_schema(fields);
    if !changelog {
        return schema;
    }

    let mut fields = schema.fields().to_vec();
    fields.push(Arc::new(ArrowField::new(ROW_KIND, ArrowType::Int8, true)));
    Arc::new(Schema::new(fields))
}
