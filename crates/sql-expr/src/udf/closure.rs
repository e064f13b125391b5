//! Scalar UDFs defined by Rust closures.
//!
//! Invariant: a closure is never called with NULL for an argument that is not an `Option`. The result is NULL
//! instead, as with most SQL functions.

use std::marker::PhantomData;

use arrow::array::{Array, ArrayRef};
use arrow::buffer::NullBuffer;
use streamkeeper_types::record::{ConnectorError, FieldValue};
use streamkeeper_types::schema::DataType;

use super::{Evaluate, Signature, UdfKind, UserFunction};
use crate::expr::EvalError;

/// A closure that can be registered as a scalar UDF. Its arguments and result can have any type that a record
/// field can have.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be used as a SQL function",
    note = "it needs 1 to 6 arguments with explicit types, such as `|a: i64, b: Option<String>|`"
)]
pub trait ScalarFunction<Args>: Send + Sync + 'static {
    /// The types of the arguments.
    fn args() -> Vec<DataType>;

    /// The type of the result.
    fn result() -> DataType;

    /// Evaluates the closure for each row.
    ///
    /// # Errors
    /// When a value is out of range for its type.
    fn evaluate(&self, args: &[ArrayRef], rows: usize, result: &DataType)
    -> Result<ArrayRef, ConnectorError>;
}

macro_rules! closures {
    ($($arg:ident $at:tt),*) => {
        impl<F, R, $($arg),*> ScalarFunction<($($arg,)*)> for F
        where
            F: Fn($($arg),*) -> R + Send + Sync + 'static,
            R: FieldValue,
            $($arg: FieldValue),*
        {
            fn args() -> Vec<DataType> {
                vec![$($arg::data_type()),*]
            }

            fn result() -> DataType {
                R::data_type()
            }

            fn evaluate(&self, args: &[ArrayRef], rows: usize, result: &DataType) -> Result<ArrayRef, ConnectorError> {
                let required_nulls = [$((!$arg::data_type().nullable).then(|| args[$at].logical_nulls()).flatten()),*];
                let callable_rows = required_nulls.iter().fold(None, |all, nulls| NullBuffer::union(all.as_ref(), nulls.as_ref()));
                let readers = ($($arg::reader(&args[$at], callable_rows.as_ref())?,)*);
                let value = |row| {
                    let is_callable = callable_rows.as_ref().is_none_or(|callable_rows| callable_rows.is_valid(row));
                    is_callable.then(|| self($($arg::read(&readers.$at, row)),*))
                };
                let values: Vec<Option<R>> = (0..rows).map(value).collect();
                R::write(values.iter().map(Option::as_ref), result)
            }
        }
    };
}

closures!(A 0);
closures!(A 0, B 1);
closures!(A 0, B 1, C 2);
closures!(A 0, B 1, C 2, D 3);
closures!(A 0, B 1, C 2, D 3, E 4);
closures!(A 0, B 1, C 2, D 3, E 4, G 5);

struct Closure<F, Args>(F, PhantomData<fn(Args)>);

impl<Args, F: ScalarFunction<Args>> Evaluate for Closure<F, Args> {
    fn evaluate(&self, args: &[ArrayRef], rows: usize, result: &DataType) -> Result<ArrayRef, EvalError> {
        self.0.evaluate(args, rows, result).map_err(|error| EvalError::new(error.to_string()))
    }
}

pub(super) fn function<Args: 'static, F: ScalarFunction<Args>>(name: &str, closure: F) -> UserFunction {
    UserFunction {
        name: name.to_owned(),
        identity: format!("rust:{name}"),
        shape: UdfKind::Scalar,
        deterministic: true,
        signature: Some(Signature { args: Some(F::args()), result: F::result() }),
        evaluation: Box::new(Closure(closure, PhantomData)),
    }
}
