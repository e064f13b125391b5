//! Removes the rows on which an operator would fail from its input, and reports them as
//! [bad rows](streamkeeper_dataflow::api::bad_rows). The operator's state never sees them.

use std::collections::BTreeMap;

use arrow::array::{ArrayRef, AsArray, BooleanArray, RecordBatch, new_null_array};
use arrow::compute::filter_record_batch;
use arrow::datatypes::{DataType as ArrowType, Int8Type, Int32Type};
use streamkeeper_dataflow::api::bad_rows::{BadRow, BadRows};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::expr::error_rows::describe_failed_row;
use streamkeeper_types::row_kind::{DELETE, UPDATE_BEFORE};
use streamkeeper_types::schema::Field;

/// What an operator requires of a column's values.
#[derive(Debug, Clone)]
pub enum ValueRule {
    /// They are not NULL.
    EventTime,
    /// They are not negative.
    LagOffset,
    /// They are among these operation codes.
    OpCode(Vec<String>),
}

impl ValueRule {
    fn violating_rows(&self, column: &ArrayRef) -> Vec<usize> {
        let rows = 0..column.len();
        match self {
            Self::EventTime if column.null_count() == 0 => Vec::new(),
            Self::EventTime => rows.filter(|row| column.is_null(*row)).collect(),
            Self::LagOffset => {
                let offsets = column.as_primitive::<Int32Type>();
                rows.filter(|row| offsets.value(*row) < 0 && column.is_valid(*row)).collect()
            }
            Self::OpCode(codes) => {
                let values = column.as_string::<i32>();
                rows.filter(|row| {
                    column.is_null(*row) || !codes.iter().any(|code| code == values.value(*row))
                })
                .collect()
            }
        }
    }

    fn error(&self, name: &str) -> OperatorError {
        OperatorError::fatal(match self {
            Self::EventTime => format!("the event-time column `{name}` is NULL in a row"),
            Self::LagOffset => "the offset of LAG must be 0 or more".to_owned(),
            Self::OpCode(codes) => {
                format!(
                    "FROM_CHANGELOG received an unknown op code. Defined op codes are: {}",
                    codes.join(", ")
                )
            }
        })
    }
}

/// The rules for one input of an operator.
#[derive(Debug, Clone)]
pub struct InputScreen {
    pub input: usize,
    pub fields: Vec<Field>,
    pub is_changelog: bool,
    /// Each rule with its column.
    pub rules: Vec<(usize, ValueRule)>,
    /// The index of the first column among the values by which a letter finds its source position.
    pub first_traced_value: usize,
}

impl InputScreen {
    pub(crate) fn valid_rows(&self, batch: RecordBatch, bad_rows: &BadRows) -> OperatorResult<RecordBatch> {
        let mut errors = BTreeMap::new();
        for (column, rule) in &self.rules {
            for row in rule.violating_rows(batch.column(*column)) {
                errors.entry(row).or_insert_with(|| rule.error(&self.fields[*column].name));
            }
        }
        if errors.is_empty() {
            return Ok(batch);
        }

        for (row, error) in &errors {
            let row = batch.slice(*row, 1);
            if self.needs_report(&row, bad_rows) {
                bad_rows.reject(error.clone(), || self.describe(&row, error))?;
            }
        }
        let is_valid = Vec::from_iter((0..batch.num_rows()).map(|row| !errors.contains_key(&row)));
        Ok(filter_record_batch(&batch, &BooleanArray::from(is_valid))?)
    }

    /// A retracted row has had its letter. A delete may instead lack the values of a valid row.
    fn needs_report(&self, row: &RecordBatch, bad_rows: &BadRows) -> bool {
        if !self.is_changelog {
            return true;
        }
        match row.column(row.num_columns() - 1).as_primitive::<Int8Type>().value(0) {
            UPDATE_BEFORE => false,
            DELETE => bad_rows.has_dead_letters(),
            _ => true,
        }
    }

    fn describe(&self, row: &RecordBatch, error: &OperatorError) -> BadRow {
        let mut described = describe_failed_row(&self.fields, row.columns(), error);
        if let BadRow::Row { values, .. } = &mut described {
            values.splice(0..0, vec![new_null_array(&ArrowType::Null, 1); self.first_traced_value]);
        }
        described
    }
}
