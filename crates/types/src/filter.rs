//! Filters pushed down to a source. The source may use them to skip rows; the query evaluates them again.

use arrow::array::ArrayRef;

use crate::comparison::Comparison;

/// A predicate that every row of the query's result satisfies: `column < value`.
#[derive(Debug, Clone)]
pub struct Filter {
    /// The index into the physical columns.
    pub column: usize,
    /// The comparison operator.
    pub comparison: Comparison,
    /// The constant, as a one-element array of the column's type.
    pub value: ArrayRef,
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::{Float64Array, Int64Array};

    use super::*;
    use crate::predicate::{Bounds, Domain};

    impl Filter {
        fn may_hold(&self, min: &ArrayRef, max: &ArrayRef) -> bool {
            let domain = Domain::compared(self.comparison, &self.value);
            domain.is_none_or(|domain| domain.may_overlap(&Bounds::between(min, max)))
        }
    }

    #[test]
    fn only_ranges_that_cannot_match_are_pruned() {
        let scalar = |value: Option<i64>| Arc::new(Int64Array::from(vec![value])) as ArrayRef;
        let holds = |comparison, value, min, max| {
            Filter { column: 0, comparison, value: scalar(Some(value)) }.may_hold(&scalar(min), &scalar(max))
        };

        use Comparison as C;
        let within = |comparison| [1, 2, 5, 9, 10].map(|value| holds(comparison, value, Some(2), Some(9)));
        assert_eq!(within(C::Equal), [false, true, true, true, false]);
        assert_eq!(within(C::Less), [false, false, true, true, true]);
        assert_eq!(within(C::LessOrEqual), [false, true, true, true, true]);
        assert_eq!(within(C::Greater), [true, true, true, false, false]);
        assert_eq!(within(C::GreaterOrEqual), [true, true, true, true, false]);

        assert!(holds(C::Equal, 1, None, Some(9)), "an unknown minimum must not prune the range");
        assert!(!holds(C::Equal, 10, None, Some(9)));

        let float = |value| Arc::new(Float64Array::from(vec![value])) as ArrayRef;
        let filter = Filter { column: 0, comparison: C::Greater, value: float(5.0) };
        assert!(filter.may_hold(&float(1.0), &float(2.0)), "there may be NaN");
    }
}
