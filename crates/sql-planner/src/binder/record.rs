//! Checks the columns of a query against the fields of the Rust record type that its rows are converted to.
//!
//! Invariant: the resulting plan has exactly the record's columns, in the record's order and with its types.
//! A non-nullable field receives NULL only when a value does not fit the target type of a cast.

use sqlparser::tokenizer::Span;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use super::implicit_cast;
use super::insert::{format_columns, is_implicitly_castable};
use super::scope::suggestion;
use crate::plan::{Column, Plan, column};

/// Projects the plan to the fields of `record`, matching columns by name.
///
/// # Errors
/// When a column is missing, has no field, or cannot be assigned to its field. The error lists both schemas.
pub fn to_record(plan: Plan, record: &[Field], span: Span) -> Result<Plan, SqlError> {
    let mismatch = |cause: String| {
        let query = plan.schema.iter().map(|c| (c.name.as_str(), &c.data_type));
        let fields = record.iter().map(|f| (f.name.as_str(), &f.data_type));
        SqlError::validation(
            format!(
                "The columns of the query and the fields of the record do not match.\nCause: {cause}\n\nQuery schema:  \
                 [{}]\nRecord schema: [{}]",
                format_columns(query),
                format_columns(fields)
            ),
            span,
        )
    };

    if let Some(extra) = plan.schema.iter().find(|c| record.iter().all(|f| f.name != c.name)) {
        return Err(mismatch(format!(
            "The record has no field named '{}'; add one, or do not select the column.",
            extra.name
        )));
    }

    let mut projection = Vec::new();
    for field in record {
        let mut found = (0..plan.schema.len()).filter(|i| plan.schema[*i].name == field.name);
        let Some(at) = found.next() else {
            let hint = suggestion(&field.name, plan.schema.iter().map(|c| c.name.as_str()))
                .map_or(String::new(), |s| format!(" Did you mean '{s}'?"));
            return Err(mismatch(format!("The query has no column named '{}'.{hint}", field.name)));
        };
        if found.next().is_some() {
            return Err(mismatch(format!("Two columns are named '{}'; rename one with AS.", field.name)));
        }
        let value = column(&plan.schema, at);
        let from = value.data_type();
        let to = &field.data_type;
        if !is_implicitly_castable(&from.kind, &to.kind) {
            return Err(mismatch(format!(
                "Column '{}' is of type {from}, which cannot be assigned to a field of type {to}.",
                field.name
            )));
        }
        if !accepts_nulls_of(from, to) {
            return Err(mismatch(format!(
                "Column '{}' of type {from} is nullable where the field of type {to} is not; make \
                 the field an Option, or use COALESCE.",
                field.name
            )));
        }
        projection.push(implicit_cast(value, to, span)?);
    }

    let names: Vec<String> = record.iter().map(|f| f.name.clone()).collect();
    let mut plan = plan.calc(None, projection, names);
    for (column, field) in plan.schema.iter_mut().zip(record) {
        *column =
            Column { rowtime: column.rowtime, ..Column::new(field.name.clone(), field.data_type.clone()) };
    }
    Ok(plan)
}

/// Whether `to` is nullable at every nesting level where `from` is.
fn accepts_nulls_of(from: &DataType, to: &DataType) -> bool {
    use TypeKind as T;
    (to.nullable || !from.nullable)
        && match (&from.kind, &to.kind) {
            (T::Array(from), T::Array(to)) | (T::Multiset(from), T::Multiset(to)) => {
                accepts_nulls_of(from, to)
            }
            (T::Map(from_key, from), T::Map(to_key, to)) => {
                accepts_nulls_of(from_key, to_key) && accepts_nulls_of(from, to)
            }
            (T::Row(from), T::Row(to)) => {
                from.iter().zip(to).all(|(from, to)| accepts_nulls_of(&from.data_type, &to.data_type))
            }
            _ => true,
        }
}
