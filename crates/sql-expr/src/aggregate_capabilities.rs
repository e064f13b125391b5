//! The capabilities of aggregate calls. A function has only those that list it here.

use crate::expr::types::is_approximate;
use crate::spec::AggregateCall;
use crate::spec::AggregateFunction::{
    ArrayAgg, Avg, Collect, Count, FirstValue, JsonArrayAgg, LastValue, ListAgg, Max, Min, Sum, Sum0,
};

impl AggregateCall {
    /// Whether every row changes the result, as for `COUNT(*)`.
    #[doc(hidden)]
    pub fn counts_rows(&self) -> bool {
        self.of_user.is_none() && self.function == Count && self.args.is_empty() && self.filter.is_none()
    }

    /// Whether the result is the same for any order of the rows.
    #[doc(hidden)]
    pub fn ignores_order(&self) -> bool {
        match self.function {
            Count | Min | Max => true,
            Sum => !is_approximate(&self.data_type.kind),
            _ => false,
        }
    }

    /// Whether inserts that change the result in one order also change it in any other order.
    #[doc(hidden)]
    pub fn changes_regardless_of_order(&self) -> bool {
        match self.function {
            _ if self.of_user.is_some() => false,
            Count | Sum | Sum0 | Min | Max | FirstValue | LastValue | ListAgg | ArrayAgg | Collect => true,
            Avg => self.data_type.to_arrow().is_floating(),
            _ => false,
        }
    }

    /// Whether inserts move the result in one direction only, so that it never returns to an earlier value.
    #[doc(hidden)]
    pub fn is_monotonic(&self) -> bool {
        self.of_user.is_none() && matches!(self.function, Count | Min | Max | FirstValue)
    }

    /// Whether the accumulator grows with every row.
    #[doc(hidden)]
    pub fn stores_every_value(&self) -> bool {
        !self.distinct && self.of_user.is_none() && matches!(self.function, ListAgg | ArrayAgg | JsonArrayAgg)
    }
}
