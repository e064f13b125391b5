//! The capabilities of aggregate calls. A function has only those that list it here.

use arrow::datatypes::DataType as ArrowType;

use crate::expr::aggregate::AggregateFunction::{
    ArrayAgg, Avg, Collect, Count, FirstValue, JsonArrayAgg, JsonObjectAgg, LastValue, ListAgg, Max, Min,
    SingleValue, Sum, Sum0,
};
use crate::expr::failed_results::{OnFailure, ResultFailure};
use crate::expr::types::{is_approximate, is_integer};
use crate::spec::AggregateCall;

/// No group has enough rows for a sum of such decimals to overflow.
const MAX_SAFE_DIGITS: u8 = 23;

impl AggregateCall {
    /// The way in which the call can fail, if it has failed results.
    pub fn failure(&self) -> Option<ResultFailure> {
        if self.of_user.is_some() {
            return Some(ResultFailure::Exception);
        }
        match (self.function, self.arg_types.first()?.to_arrow()) {
            (Sum | Sum0 | Avg, ArrowType::Decimal128(digits, _)) if digits > MAX_SAFE_DIGITS => {
                Some(ResultFailure::Overflow)
            }
            (JsonObjectAgg, _) => Some(ResultFailure::DuplicateKey),
            (SingleValue, _) => Some(ResultFailure::SeveralRows),
            _ => None,
        }
    }

    /// Whether the call can have the failure [`ResultFailure::IntegerOverflow`]. Released plans do not provide for
    /// it, so [`Self::failure`] omits it, and it is never [forwarded](OnFailure::Forward).
    pub fn sums_integers(&self) -> bool {
        self.of_user.is_none() && matches!(self.function, Sum | Sum0) && is_integer(&self.data_type.kind)
    }

    /// Replaces [`OnFailure::DropRow`] by [`OnFailure::FailJob`]. This changes no uid.
    pub fn require_result(&mut self) {
        if self.on_failure == OnFailure::DropRow {
            self.on_failure = OnFailure::FailJob;
        }
    }

    /// Makes a required or forwarded call [strict](Self::is_strict). This changes no uid.
    pub fn make_strict(&mut self) {
        self.is_strict |= self.on_failure != OnFailure::DropRow;
    }

    /// Sets [`OnFailure::Forward`].
    pub fn forward_failures(&mut self) {
        self.on_failure = OnFailure::Forward;
    }

    /// Whether every row changes the result, as for `COUNT(*)`.
    pub fn counts_rows(&self) -> bool {
        self.of_user.is_none() && self.function == Count && self.args.is_empty() && self.filter.is_none()
    }

    /// Whether the result is the same for any order of the rows.
    pub fn ignores_order(&self) -> bool {
        match self.function {
            Count | Min | Max => true,
            Sum => !is_approximate(&self.data_type.kind),
            _ => false,
        }
    }

    /// Whether inserts that change the result in one order also change it in any other order.
    pub fn changes_regardless_of_order(&self) -> bool {
        match self.function {
            _ if self.of_user.is_some() => false,
            Count | Sum | Sum0 | Min | Max | FirstValue | LastValue | ListAgg | ArrayAgg | Collect => true,
            Avg => self.data_type.to_arrow().is_floating(),
            _ => false,
        }
    }

    /// Whether inserts move the result in one direction only, so that it never returns to an earlier value.
    pub fn is_monotonic(&self) -> bool {
        self.of_user.is_none() && matches!(self.function, Count | Min | Max | FirstValue)
    }

    /// Whether the accumulator grows with every row.
    pub fn stores_every_value(&self) -> bool {
        !self.distinct && self.of_user.is_none() && matches!(self.function, ListAgg | ArrayAgg | JsonArrayAgg)
    }
}
