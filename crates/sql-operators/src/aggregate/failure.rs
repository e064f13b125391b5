//! Represents the error of an aggregate function as a *failed result*: a value that no valid result has.
//!
//! Every aggregating operator can store, compare and retract such a value, and the
//! [screen](crate::result_screen) of its output turns it into a bad row. The accumulator stays exact, so the
//! result is valid again after a correction.

use arrow::array::{ArrayRef, AsArray};
use arrow::datatypes::{DataType as ArrowType, Decimal128Type};
use streamkeeper_dataflow::OperatorError;
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use crate::spec::{AggregateCall, AggregateFunction as F};

/// Starts the origin of a call that returns failed results instead of errors. It is not stored.
pub const TOLERANT_ORIGIN_PREFIX: &str = "tolerant-";

/// The failed result of a decimal SUM or AVG.
pub(super) const OVERFLOWED_DECIMAL: i128 = i128::MAX;

/// Precedes the message in the failed result of JSON_OBJECTAGG.
pub(super) const JSON_ERROR_PREFIX: &str = "!";

/// No group has enough rows for a sum of such decimals to overflow.
const MAX_SAFE_DIGITS: u8 = 23;

/// The way in which a function can fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResultFailure {
    /// A decimal SUM or AVG exceeds 38 digits.
    Overflow,
    /// A group of JSON_OBJECTAGG repeats a key.
    DuplicateKey,
    /// A UDF can return any value, so its result becomes a ROW of the value and the error.
    Exception,
}

impl ResultFailure {
    /// Returns `None` if the call has no failed results.
    pub fn of(call: &AggregateCall) -> Option<Self> {
        if call.of_user.is_some() {
            return call.built_in().is_none().then_some(Self::Exception);
        }
        match (call.function, call.arg_types.first()?.to_arrow()) {
            (F::Sum | F::Sum0 | F::Avg, ArrowType::Decimal128(digits, _)) if digits > MAX_SAFE_DIGITS => {
                Some(Self::Overflow)
            }
            (F::JsonObjectAgg, _) => Some(Self::DuplicateKey),
            _ => None,
        }
    }

    /// The type of a column that holds both valid and failed results.
    pub fn column_type(self, result: &DataType) -> DataType {
        if self != Self::Exception {
            return result.clone();
        }
        let value = Field::new("value", result.clone().with_nullable(true));
        TypeKind::Row(vec![value, Field::new("error", DataType::string())]).into()
    }

    /// The values of such a column, in the function's own type.
    pub(crate) fn values(self, column: &ArrayRef) -> &ArrayRef {
        if self == Self::Exception { column.as_struct().column(0) } else { column }
    }

    /// The index and the error of each failed result.
    pub(crate) fn errors(self, column: &ArrayRef) -> Vec<(usize, OperatorError)> {
        match self {
            Self::Overflow => {
                let sums = column.as_primitive::<Decimal128Type>().iter().enumerate();
                sums.filter(|(_, sum)| *sum == Some(OVERFLOWED_DECIMAL))
                    .map(|(row, _)| (row, overflow_error()))
                    .collect()
            }
            Self::DuplicateKey => texts(column)
                .filter_map(|(row, text)| {
                    Some((row, OperatorError::fatal(text.strip_prefix(JSON_ERROR_PREFIX)?)))
                })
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

pub(super) fn overflow_error() -> OperatorError {
    OperatorError::fatal(
        "a SUM or AVG of decimals exceeds 38 digits; cast the argument to DOUBLE or to fewer digits",
    )
}
