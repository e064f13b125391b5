//! Parameters of a prepared query: placeholders whose types are inferred from their context.
//!
//! A query with parameters can only be described. To run it, the caller substitutes literals for the
//! parameters, or binds it with the types of their values and replaces the resulting [arguments](argument_index).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use arrow::array::AsArray;
use arrow::datatypes::Int32Type;
use sqlparser::ast::Expr as Ast;
use streamkeeper_types::schema::{DataType, TypeKind};

use super::{ScalarExpr, literal_int, literal_null};

const PREFIX: &str = "$parameter ";

/// The function that stands for the value of a parameter. It has no kernel, so it is never folded.
const ARGUMENT: &str = "$argument";

/// The zero-based index of a parameter, if the expression stands for its value.
pub fn argument_index(expr: &ScalarExpr) -> Option<usize> {
    let ScalarExpr::Call { function: ARGUMENT, args, .. } = expr else { return None };
    let [ScalarExpr::Literal { value, .. }] = &args[..] else { return None };
    usize::try_from(value.as_primitive_opt::<Int32Type>()?.value(0)).ok()
}

/// The placeholder for the parameter with this number in a query's text.
pub fn text(number: usize) -> String {
    format!("`{PREFIX}{number}`")
}

/// The inferred types of a query's parameters, by number.
#[derive(Debug, Clone, Default)]
pub struct Parameters {
    inferred: Arc<Mutex<BTreeMap<usize, DataType>>>,
    /// The types of the values, if the statement is bound for repeated execution.
    arguments: Arc<[DataType]>,
}

impl Parameters {
    /// Binds `$1`, `$2` and so on as [arguments](argument_index) of these types.
    pub fn with_arguments(types: &[DataType]) -> Self {
        Self { arguments: types.into(), ..Self::default() }
    }

    pub(super) fn argument(&self, index: u16) -> Option<ScalarExpr> {
        let data_type = self.arguments.get(usize::from(index))?.clone();
        Some(ScalarExpr::Call { function: ARGUMENT, args: vec![literal_int(index.into())], data_type })
    }

    pub fn types(&self) -> BTreeMap<usize, DataType> {
        self.inferred.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Sets the type of a parameter in the PostgreSQL dialect, unless it already has one. Returns its type.
    pub(super) fn infer(&self, index: usize, data_type: &DataType) -> DataType {
        let mut types = self.inferred.lock().unwrap_or_else(PoisonError::into_inner);
        types.entry(index).or_insert_with(|| data_type.clone()).clone()
    }

    /// The parameter's number, if the expression is a parameter placeholder.
    pub fn number(expr: &Ast) -> Option<usize> {
        match expr {
            Ast::Identifier(name) => name.value.strip_prefix(PREFIX)?.parse().ok(),
            Ast::Nested(inner) => Self::number(inner),
            _ => None,
        }
    }

    /// Binds a parameter that is an argument of `function`. `sibling` is the type of another argument. The
    /// parameter's first occurrence determines its type.
    pub(super) fn bind(&self, number: usize, function: &str, sibling: Option<&DataType>) -> ScalarExpr {
        use TypeKind as T;
        let kind = match (function, sibling.map(|sibling| &sibling.kind)) {
            ("AND" | "OR" | "NOT", _) => T::Boolean,
            ("EXTRACT" | "DATE_TRUNC", _) => DataType::string().kind,
            ("+" | "-", Some(T::Timestamp(_) | T::TimestampLtz(_) | T::Time(_))) => T::IntervalDayTime,
            ("*" | "/", Some(T::IntervalDayTime | T::IntervalYearMonth))
            | ("ROUND" | "SUBSTRING" | "LEFT" | "RIGHT", _) => T::Int,
            (_, None | Some(T::Null | T::Char(_) | T::Varchar(_))) | ("||", _) => DataType::string().kind,
            (_, Some(kind)) => kind.clone(),
        };
        let mut types = self.inferred.lock().unwrap_or_else(PoisonError::into_inner);
        literal_null(types.entry(number).or_insert(kind.into()).clone())
    }
}
