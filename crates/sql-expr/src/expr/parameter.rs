//! Parameters of a prepared query: placeholders whose types are inferred from their context.
//!
//! A query with parameters can only be described. To run it, the caller substitutes literals for the
//! parameters, or binds it with the types of their values. The resulting [arguments](argument_index) are
//! [compiled](compile_with_arguments) once, and get their values [for each execution](set_arguments).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arrow::array::{ArrayRef, AsArray, RecordBatch};
use arrow::datatypes::Int32Type;
use parking_lot::Mutex;
use sqlparser::ast::Expr as Ast;
use streamkeeper_types::schema::{DataType, TypeKind};

use super::{
    ColumnarValue, EvalContext, EvalError, Expr, ExprRef, FunctionError, ScalarExpr, compile, literal_int,
    literal_null,
};

const PREFIX: &str = "$parameter ";

/// The function that stands for the value of a parameter. It has no kernel, so it is never folded.
pub(super) const ARGUMENT: &str = "$argument";

/// The function that replaces [`ARGUMENT`] once planning is over, and reads the value.
pub(super) const ARGUMENT_VALUE: &str = "$argument_value";

thread_local! {
    /// The arguments of the prepared statement that this thread is executing.
    static ARGUMENTS: RefCell<Option<Arc<[ArrayRef]>>> = const { RefCell::new(None) };
}

/// The zero-based index of a parameter, if the expression stands for its value.
pub fn argument_index(expr: &ScalarExpr) -> Option<usize> {
    let ScalarExpr::Call { function: ARGUMENT, args, .. } = expr else { return None };
    literal_index(args)
}

fn literal_index(args: &[ScalarExpr]) -> Option<usize> {
    let [ScalarExpr::Literal { value, .. }] = args else { return None };
    usize::try_from(value.as_primitive_opt::<Int32Type>()?.value(0)).ok()
}

/// Compiles an expression that may read arguments. Each is evaluated as a scalar, like a literal.
///
/// # Errors
/// As [`compile`].
pub fn compile_with_arguments(expr: &ScalarExpr, ctx: &EvalContext) -> Result<ExprRef, FunctionError> {
    let expr = expr.rewrite(&|node| match node {
        ScalarExpr::Call { function: ARGUMENT, args, data_type } => {
            ScalarExpr::Call { function: ARGUMENT_VALUE, args, data_type }
        }
        other => other,
    });
    compile(&expr, ctx)
}

/// A guard that retains this thread's arguments. Dropping it restores the previous ones.
#[must_use]
pub struct ArgumentScope(Option<Arc<[ArrayRef]>>);

/// Sets the arguments of the expressions that this thread evaluates. Each value is an array of length 1.
pub fn set_arguments(values: Arc<[ArrayRef]>) -> ArgumentScope {
    ArgumentScope(ARGUMENTS.replace(Some(values)))
}

impl Drop for ArgumentScope {
    fn drop(&mut self) {
        ARGUMENTS.set(self.0.take());
    }
}

/// A compiled call of [`ARGUMENT_VALUE`].
#[derive(Debug)]
pub(super) struct ArgumentExpr {
    index: usize,
    data_type: DataType,
}

impl ArgumentExpr {
    pub(super) fn compile(args: &[ScalarExpr], data_type: &DataType) -> Result<ExprRef, FunctionError> {
        let index = literal_index(args).ok_or_else(|| FunctionError::Unknown(ARGUMENT_VALUE.to_owned()))?;
        Ok(Arc::new(Self { index, data_type: data_type.clone() }))
    }
}

impl Expr for ArgumentExpr {
    fn eval(&self, _: &RecordBatch) -> Result<ColumnarValue, EvalError> {
        let value = ARGUMENTS.with_borrow(|values| values.as_ref()?.get(self.index).cloned());
        let missing = || EvalError::new(format!("the parameter ${} has no value", self.index + 1));
        value.map(ColumnarValue::Scalar).ok_or_else(missing)
    }

    fn data_type(&self) -> &DataType {
        &self.data_type
    }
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
    has_read_clock: Arc<AtomicBool>,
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

    /// Whether the binder has evaluated a function such as `now()`, so that the plan is valid only once.
    pub fn has_read_clock(&self) -> bool {
        self.has_read_clock.load(Ordering::Relaxed)
    }

    pub(super) fn record_clock_use(&self) {
        self.has_read_clock.store(true, Ordering::Relaxed);
    }

    pub fn types(&self) -> BTreeMap<usize, DataType> {
        self.inferred.lock().clone()
    }

    /// Sets the type of a parameter in the PostgreSQL dialect, unless it already has one. Returns its type.
    pub(super) fn infer(&self, index: usize, data_type: &DataType) -> DataType {
        let mut types = self.inferred.lock();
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
        let mut types = self.inferred.lock();
        literal_null(types.entry(number).or_insert(kind.into()).clone())
    }
}
