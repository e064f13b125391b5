use arrow::array::{Float64Array, Int8Array, StringArray};

use super::*;
use crate::comparison::Comparison;

/// The domain whose members are the set bits of `members`. Bit 0 also stands for all smaller values, bit 4 for
/// all greater ones, and bit 5 for NULL.
fn domain_of(members: u8) -> Domain {
    let boundary = |value: i128| (1..=4).contains(&value).then_some(Value::Integer(value));
    let single =
        |bit: i128| if bit == 5 { Domain::NULL } else { Domain::range(boundary(bit), boundary(bit + 1)) };
    Domain::union((0..=5).filter(|bit| members >> bit & 1 == 1).map(single).collect())
}

#[test]
fn domains_behave_like_sets() {
    let values = Int8Array::from(vec![Some(0), Some(1), Some(2), Some(3), Some(4), None]);
    for one in 0..64u8 {
        let found = domain_of(one).contains_each(&values);
        assert_eq!(found.set_indices().fold(0, |members, bit| members | 1 << bit), one);
        assert_eq!(domain_of(one).complement(), domain_of(!one & 31));
        for other in 0..64 {
            assert_eq!(Domain::union(vec![domain_of(one), domain_of(other)]), domain_of(one | other));
            assert_eq!(Domain::intersection(vec![domain_of(one), domain_of(other)]), domain_of(one & other));
        }
        for (min, max) in (0..5).flat_map(|min| (min..5).map(move |max| (min, max))) {
            let bounds = Bounds::between(&values.slice(min, 1), &values.slice(max, 1));
            let overlaps = (min..=max).chain([5]).any(|bit| one >> bit & 1 == 1);
            assert_eq!(domain_of(one).may_overlap(&bounds), overlaps);
        }
    }
}

#[test]
fn range_with_bounds_outside_the_column_type_selects_the_values_within_it() {
    let members = |start, end| {
        let domain = Domain::range(Some(Value::Integer(start)), Some(Value::Integer(end)));
        domain.contains_each(&Int8Array::from(vec![-128, 0, 127])).iter().collect::<Vec<_>>()
    };
    assert_eq!(members(-1000, 1), [true, true, false]);
    assert_eq!(members(0, 128), [false, true, true]);
    assert_eq!(members(-1000, -500), [false; 3]);
}

#[test]
fn nan_satisfies_only_negated_comparisons() {
    let values = Float64Array::from(vec![-0.0, f64::INFINITY, -f64::NAN, -1.0]);
    let domain = Domain::compared(Comparison::GreaterOrEqual, &Float64Array::from(vec![0.0])).unwrap();
    assert_eq!(domain.contains_each(&values).iter().collect::<Vec<_>>(), [true, true, false, false]);
    assert_eq!(
        domain.complement().contains_each(&values).iter().collect::<Vec<_>>(),
        [false, false, true, true]
    );
}

#[test]
fn prefix_domain_contains_exactly_the_strings_with_that_prefix() {
    let values = StringArray::from(vec!["a", "aé", "aé\u{10ffff}", "aê"]);
    let found = Domain::starting_with("aé").contains_each(&values);
    assert_eq!(found.iter().collect::<Vec<_>>(), [false, true, true, false]);
}

#[test]
fn restrictions_of_one_column_are_merged() {
    let column = |column, members| Predicate::column(column, domain_of(members));
    assert_eq!(Predicate::any([column(0, 1), column(0, 4)]), column(0, 5));
    assert_eq!(Predicate::all([column(0, 1), column(1, 1), column(0, 4)]), Predicate::FALSE);
    let either = Predicate::any([column(0, 1), column(1, 1)]);
    assert_eq!(either.remap_columns(|column| (column == 0).then_some(0)), Predicate::TRUE);
}
