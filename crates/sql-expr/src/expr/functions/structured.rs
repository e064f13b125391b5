//! `OBJECT_OF` and `OBJECT_UPDATE`, which create and modify values of structured types.
//!
//! Invariant: a structured type is the ROW of its attributes. The class name is checked and then dropped,
//! because it only tells Flink's Java API how to convert the value.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, StructArray};
use arrow::datatypes::DataType as ArrowType;
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use super::maps;
use super::signature::{Function, TypedCall, inferred, rewritten_as};
use crate::expr::eval::Args;
use crate::expr::infer::typed_call;
use crate::expr::{EvalError, FunctionError, ScalarExpr};

pub(crate) const TABLE: &[Function] = &[
    rewritten_as("OBJECT_OF", "a structured value with these field names and values", "A*", object_of)
        .form("OBJECT_OF('class', 'field', value, …)"),
    inferred("OBJECT_UPDATE", "the structured value with these fields replaced", "A*", updated_type, update)
        .form("OBJECT_UPDATE(object, 'field', value, …)"),
];

fn string_literal(arg: &ScalarExpr) -> Option<&str> {
    if let ScalarExpr::Literal { value, .. } = arg { maps::string_constant(value) } else { None }
}

/// Reads the arguments after the first as pairs of a field name and a value.
fn named_fields(function: &str, args: &[ScalarExpr]) -> Result<Vec<Field>, FunctionError> {
    if args.len() < 3 || args.len().is_multiple_of(2) {
        let expected = "an odd number of 3 or more".into();
        let got = args.len();
        return Err(FunctionError::Arguments { function: function.into(), expected, got });
    }
    let mut fields: Vec<Field> = Vec::new();
    for at in (1..args.len()).step_by(2) {
        let Some(name) = string_literal(&args[at]) else {
            let reason = format!("the field name at position {} must be a string literal", at + 1);
            return Err(FunctionError::invalid(function, reason));
        };
        if fields.iter().any(|field| field.name == name) {
            return Err(FunctionError::invalid(function, format!("the field name '{name}' is repeated")));
        }
        fields.push(Field::new(name, args[at + 1].data_type().clone()));
    }
    Ok(fields)
}

fn object_of(args: Vec<ScalarExpr>) -> Result<ScalarExpr, FunctionError> {
    if string_literal(&args[0]).is_none() {
        return Err(FunctionError::invalid("OBJECT_OF", "the class name must be a string literal"));
    }
    let data_type = DataType::from(TypeKind::Row(named_fields("OBJECT_OF", &args)?));
    Ok(typed_call("ROW", args.into_iter().skip(2).step_by(2).collect(), data_type))
}

/// Infers the type of OBJECT_UPDATE. A replaced field keeps its position, and takes the type of its new
/// value.
fn updated_type(args: Vec<ScalarExpr>) -> Result<TypedCall, FunctionError> {
    let mut data_type = args[0].data_type().clone();
    let TypeKind::Row(fields) = &mut data_type.kind else { return Ok(None) };
    for replacement in named_fields("OBJECT_UPDATE", &args)? {
        let Some(at) = fields.iter().position(|field| field.name == replacement.name) else {
            let names: Vec<&str> = fields.iter().map(|field| field.name.as_str()).collect();
            let reason = format!(
                "the object has no field '{}'; its fields are {}",
                replacement.name,
                names.join(", ")
            );
            return Err(FunctionError::invalid("OBJECT_UPDATE", reason));
        };
        fields[at] = replacement;
    }
    Ok(Some((args, data_type)))
}

fn update(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let ArrowType::Struct(fields) = args.data_type.to_arrow() else {
        return Err(EvalError::new(format!("{} is not a structured type", args.data_type.kind)));
    };
    let objects = args.values[0].clone().into_array(args.rows)?;
    let mut columns = objects.as_struct().columns().to_vec();
    for (field, column) in fields.iter().zip(&mut columns) {
        let is_field_name =
            |at: &usize| maps::string_constant(args.values[*at].array()) == Some(field.name().as_str());
        if let Some(at) = (1..args.len()).step_by(2).find(is_field_name) {
            *column = args.values[at + 1].clone().into_array(args.rows)?;
        }
    }
    Ok(Arc::new(StructArray::try_new(fields, columns, objects.nulls().cloned())?))
}
