//! Records the row that has caused an [error value](super::error_values), and describes it for a dead letter.
//!
//! The error of a subquery is raised for an outer row, long after the bad row has passed. The error value therefore
//! ends in the columns that the failed expression has read, as JSON.
//!
//! Invariant: an error value depends only on those columns, so that a retraction repeats it.

use std::collections::BTreeMap;

use arrow::array::{Array, ArrayRef, AsArray, RecordBatch};
use streamkeeper_connector_api::bad_rows::to_json;
use streamkeeper_dataflow::api::bad_rows::BadRow;
use streamkeeper_diagnostics::CodedError;
use streamkeeper_types::schema::Field;

use super::ScalarExpr;
use super::failed_results::VALID_RESULT;

/// Starts the names of the columns that hold error values.
pub const ERROR_COLUMN_PREFIX: &str = "$error";

/// Separates the message from the row, in whose JSON it would be escaped.
const ROW_SEPARATOR: &str = "\u{2}row\u{2}";

/// The columns that an expression reads, with their indices, ordered by name.
#[derive(Debug)]
pub(super) struct ReadColumns(Vec<(usize, Field)>);

impl ReadColumns {
    pub(super) fn of(expr: &ScalarExpr) -> Self {
        let mut fields = BTreeMap::new();
        let mut pending = vec![expr];
        while let Some(expr) = pending.pop() {
            if let ScalarExpr::Column { index, name, data_type } = expr {
                fields.insert(*index, Field::new(name, data_type.clone()));
            }
            // A failed result is no value that a user would recognize.
            if !matches!(expr, ScalarExpr::Call { function: VALID_RESULT, .. }) {
                pending.extend(expr.children());
            }
        }

        let mut columns = Vec::from_iter(fields);
        columns.sort_by(|(_, one), (_, other)| declared_name(one).cmp(&declared_name(other)));
        Self(columns)
    }

    pub(super) fn declared_names(&self) -> Vec<String> {
        self.0.iter().filter_map(|(_, field)| declared_name(field)).map(str::to_owned).collect()
    }

    /// The error value of the only row of `row`. An error that the expression has merely raised retains its row.
    pub(super) fn error_value(&self, message: &str, row: &RecordBatch) -> String {
        let columns = Vec::from_iter(self.0.iter().map(|(index, field)| (field, row.column(*index))));
        let mut causes = columns.iter().filter_map(|(_, value)| recorded_error(value));
        if let Some((_, cause)) = causes.find(|(raised, _)| *raised == message) {
            return format!("{message}{ROW_SEPARATOR}{cause}");
        }
        format!("{message}{ROW_SEPARATOR}{}", String::from_utf8_lossy(&readable_json(&columns, "{}")))
    }
}

/// The message of an error value.
pub(super) fn message_of(error: &str) -> &str {
    error.rsplit_once(ROW_SEPARATOR).map_or(error, |(message, _)| message)
}

/// A column's name, unless the planner has generated it.
fn declared_name(field: &Field) -> Option<&str> {
    let is_generated = field.name.starts_with('$') || field.name.starts_with("EXPR$");
    (!is_generated).then_some(&field.name)
}

/// Restores the user's names of the `fields` that `exprs` read. The planner's copy of a column has a generated
/// name, but a reference to it retains the declared one.
pub fn with_declared_names<'a>(
    mut fields: Vec<Field>,
    exprs: impl IntoIterator<Item = &'a ScalarExpr>,
) -> Vec<Field> {
    for (index, reference) in exprs.into_iter().flat_map(|expr| ReadColumns::of(expr).0) {
        if let Some(field) = fields.get_mut(index)
            && declared_name(field).is_none()
            && declared_name(&reference).is_some()
        {
            field.name = reference.name;
        }
    }
    fields
}

/// The message and the row in a column of one row, if that is an error value or a failed attempt.
fn recorded_error(value: &ArrayRef) -> Option<(&str, &str)> {
    let error = match value.as_struct_opt() {
        Some(attempt) if attempt.is_valid(0) => attempt.columns().first()?,
        _ => value,
    };
    error.as_string_opt::<i32>()?.iter().next()??.rsplit_once(ROW_SEPARATOR)
}

/// Describes the row on which an expression has failed with `error`. If a row of a subquery has caused the error,
/// its columns follow.
pub fn describe_failed_row(fields: &[Field], values: &[ArrayRef], error: &dyn std::fmt::Display) -> BadRow {
    let error = error.to_string();
    let mut causes = values.iter().filter_map(recorded_error);
    let cause = causes.find(|(stored, _)| {
        error.contains(&CodedError::from_stored(stored.trim_start_matches(char::is_control)).message)
    });

    let columns = Vec::from_iter(fields.iter().zip(values));
    BadRow::Row { json: readable_json(&columns, cause.map_or("{}", |(_, row)| row)), values: values.to_vec() }
}

/// Formats columns as a JSON object that ends in the members of `cause`. Without those, a generated column, such as
/// an unnamed aggregate, may have the bad value, and is named as in a query's result.
fn readable_json(columns: &[(&Field, &ArrayRef)], cause: &str) -> Vec<u8> {
    let cause_members: serde_json::Map<_, _> = serde_json::from_str(cause).unwrap_or_default();

    let mut fields = Vec::new();
    let mut values = Vec::new();
    for &(field, value) in columns {
        let is_error = field.name.starts_with(ERROR_COLUMN_PREFIX) || recorded_error(value).is_some();
        let mut name = match declared_name(field) {
            _ if is_error => continue,
            Some(name) => name.to_owned(),
            None if cause_members.is_empty() => format!("EXPR${}", fields.len()),
            None => continue,
        };
        while cause_members.contains_key(&name) {
            name.push('0');
        }
        fields.push(Field::new(name, field.data_type.clone()));
        values.push(value.clone());
    }

    let mut json = to_json(&fields, &values);
    if !cause_members.is_empty() {
        // The text is appended, because parsing would round its decimals.
        json.pop();
        if json.len() > 1 {
            json.push(b',');
        }
        json.extend(cause.trim_start().bytes().skip(1));
    }
    json
}
