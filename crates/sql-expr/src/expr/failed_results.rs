//! Represents the error of an aggregate function as a *failed result*: a value that no valid result has.
//!
//! Every aggregating operator can store, compare and retract such a value. The screen of its output turns it into
//! a bad row, or [`valid_result`] raises it later. The accumulator stays exact, so the result is valid again after
//! a correction.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, RecordBatch};
use arrow::datatypes::{
    ArrowNativeTypeOp, ArrowPrimitiveType, DataType as ArrowType, Decimal128Type, Int8Type, Int16Type,
    Int32Type, Int64Type,
};
use streamkeeper_dataflow::OperatorError;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use super::infer::typed_call;
use super::{ColumnarValue, EvalError, EvalErrorKind, Expr, ExprRef, ScalarExpr};

pub(super) const VALID_RESULT: &str = "$VALID_RESULT";

/// Starts the origin of a call that returns failed results instead of errors. It is not stored.
pub const TOLERANT_ORIGIN_PREFIX: &str = "tolerant-";

/// The failed result of a decimal SUM or AVG.
pub const OVERFLOWED_DECIMAL: i128 = i128::MAX;

/// Precedes the message in the failed result of JSON_OBJECTAGG.
pub const JSON_ERROR_PREFIX: &str = "!";

/// What happens to a row with a failed result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnFailure {
    /// It is a bad row.
    DropRow,
    /// It fails the job under either policy, because other rows would be wrong without it.
    FailJob,
    /// It is emitted, and its consumer reads it with [`valid_result`].
    Forward,
}

/// The way in which a function can fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResultFailure {
    /// A decimal SUM or AVG exceeds 38 digits.
    Overflow,
    /// An integer SUM exceeds its type. The failed result is the type's least value.
    IntegerOverflow,
    /// A group of JSON_OBJECTAGG repeats a key.
    DuplicateKey,
    /// A UDF can return any value, so its result becomes a ROW of the value and the error.
    Exception,
    /// SINGLE_VALUE has several rows. Its result becomes such a ROW too.
    SeveralRows,
}

impl ResultFailure {
    /// Whether each result is a ROW of the value and the error.
    pub fn wraps_values(self) -> bool {
        matches!(self, Self::Exception | Self::SeveralRows)
    }

    /// The type of a column that holds both valid and failed results.
    pub fn column_type(self, result: &DataType) -> DataType {
        if !self.wraps_values() {
            return result.clone();
        }
        let value = Field::new("value", result.clone().with_nullable(true));
        TypeKind::Row(vec![value, Field::new("error", DataType::string())]).into()
    }

    /// The values of such a column, in the function's own type.
    pub fn values(self, column: &ArrayRef) -> &ArrayRef {
        if self.wraps_values() { column.as_struct().column(0) } else { column }
    }

    /// The index and the error of each failed result.
    pub fn errors(self, column: &ArrayRef) -> Vec<(usize, OperatorError)> {
        match self {
            Self::Overflow => {
                let sums = column.as_primitive::<Decimal128Type>().iter().enumerate();
                sums.filter(|(_, sum)| *sum == Some(OVERFLOWED_DECIMAL))
                    .map(|(row, _)| (row, overflow_error()))
                    .collect()
            }
            Self::IntegerOverflow => {
                let rows = match column.data_type() {
                    ArrowType::Int8 => least_values::<Int8Type>(column),
                    ArrowType::Int16 => least_values::<Int16Type>(column),
                    ArrowType::Int32 => least_values::<Int32Type>(column),
                    _ => least_values::<Int64Type>(column),
                };
                rows.into_iter().map(|row| (row, integer_overflow_error(column.data_type()))).collect()
            }
            Self::DuplicateKey => texts(column)
                .filter_map(|(row, text)| {
                    Some((row, OperatorError::fatal(text.strip_prefix(JSON_ERROR_PREFIX)?)))
                })
                .collect(),
            Self::SeveralRows => texts(column.as_struct().column(1))
                .map(|(row, message)| (row, OperatorError::fatal(message)))
                .collect(),
            Self::Exception => texts(column.as_struct().column(1))
                .map(|(row, message)| (row, OperatorError::recoverable(message)))
                .collect(),
        }
    }
}

/// The strings that are not NULL, with their indices.
fn texts(column: &ArrayRef) -> impl Iterator<Item = (usize, &str)> {
    column.as_string::<i32>().iter().enumerate().filter_map(|(row, text)| Some((row, text?)))
}

/// The rows that have the least value of their type.
fn least_values<T: ArrowPrimitiveType>(column: &ArrayRef) -> Vec<usize> {
    let values = column.as_primitive::<T>().values().iter().enumerate();
    let least = values.filter(|(row, value)| **value == T::Native::MIN_TOTAL_ORDER && column.is_valid(*row));
    least.map(|(row, _)| row).collect()
}

/// The error of a SUM of integers of this type.
pub fn integer_overflow_error(sum_type: &ArrowType) -> OperatorError {
    let (name, wider) = match sum_type {
        ArrowType::Int8 => ("TINYINT", "BIGINT"),
        ArrowType::Int16 => ("SMALLINT", "BIGINT"),
        ArrowType::Int32 => ("INT", "BIGINT"),
        _ => ("BIGINT", "DECIMAL(38, 0)"),
    };
    OperatorError::fatal(
        SqlState::NumericValueOutOfRange
            .error(format!("a SUM is out of range for {name}; write SUM(CAST(x AS {wider}))")),
    )
}

pub fn overflow_error() -> OperatorError {
    OperatorError::fatal(
        "a SUM or AVG of decimals exceeds 38 digits; cast the argument to DOUBLE or to fewer digits",
    )
}

/// An expression that returns the results of a [forwarded](OnFailure::Forward) call, and raises the failed ones.
pub fn valid_result(column: ScalarExpr, result_type: DataType) -> ScalarExpr {
    typed_call(VALID_RESULT, vec![column], result_type)
}

#[derive(Debug)]
pub(super) struct ValidResultExpr {
    pub(super) results: ExprRef,
    pub(super) data_type: DataType,
}

impl Expr for ValidResultExpr {
    fn eval(&self, batch: &RecordBatch) -> Result<ColumnarValue, EvalError> {
        let results = self.results.eval(batch)?.into_array(batch.num_rows())?;
        let failure = match results.data_type() {
            ArrowType::Decimal128(..) => ResultFailure::Overflow,
            ArrowType::Utf8 => ResultFailure::DuplicateKey,
            ArrowType::Struct(_) => ResultFailure::Exception,
            // The function has no failed results of this type.
            _ => return Ok(ColumnarValue::Array(results)),
        };

        if let Some((_, error)) = failure.errors(&results).first() {
            let is_exception = failure == ResultFailure::Exception;
            let kind = if is_exception { EvalErrorKind::UdfException } else { EvalErrorKind::BadValue };
            return Err(EvalError::of_kind(kind, error.clone()));
        }
        Ok(ColumnarValue::Array(Arc::clone(failure.values(&results))))
    }

    fn data_type(&self) -> &DataType {
        &self.data_type
    }
}
