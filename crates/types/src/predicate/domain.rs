//! Sets of column values, stored as the sorted values at which membership changes.
//!
//! Every value has a [successor](Value::successor), so all ranges are half-open, and a single value is the
//! range up to its successor. A complement only flips a flag, and a membership test is a binary search.

use arrow::array::{Array, ArrowPrimitiveType, AsArray};
use arrow::buffer::BooleanBuffer;
use arrow::compute::pack_bits;
use arrow::datatypes::{DataType, Float32Type, Float64Type};

use super::value::{NAN_RANK, Value, rank, with_integer_type};
use crate::comparison::Comparison;

/// A set of values of one column, which may include NULL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Domain {
    has_null: bool,
    /// Whether the values below the first boundary are members.
    starts_inside: bool,
    /// The range boundaries, strictly ascending. Each is either the inclusive start or the exclusive end of a
    /// range.
    boundaries: Vec<Value>,
}

/// Statistics of a column's values in a set of rows, such as a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bounds {
    /// The lower bound, or `None` if it is unknown.
    pub min: Option<Value>,
    /// The upper bound, or `None` if it is unknown.
    pub max: Option<Value>,
    /// Whether a row may be NULL.
    pub may_have_null: bool,
    /// Whether a row may have a value other than NULL.
    pub may_have_value: bool,
}

impl Bounds {
    /// The bounds of rows that may have any value.
    pub const UNKNOWN: Self = Self { min: None, max: None, may_have_null: true, may_have_value: true };
    /// The bounds of rows that are all NULL.
    pub const NULL: Self = Self { may_have_value: false, ..Self::UNKNOWN };

    /// Creates bounds from a stored minimum and maximum, each a one-element array. Floating-point bounds are
    /// ignored, because they do not cover NaN.
    pub fn between(min: &dyn Array, max: &dyn Array) -> Self {
        if min.data_type().is_floating() {
            return Self::UNKNOWN;
        }
        Self { min: Value::of(min, 0), max: Value::of(max, 0), ..Self::UNKNOWN }
    }

    /// The bounds of rows that all have the value of a one-element array.
    pub fn exactly(value: &dyn Array) -> Self {
        if value.logical_null_count() > 0 {
            return Self::NULL;
        }
        let value = Value::of(value, 0);
        Self { min: value.clone(), max: value, may_have_null: false, may_have_value: true }
    }
}

impl Domain {
    /// The domain that contains only NULL.
    pub const NULL: Self = Self { has_null: true, starts_inside: false, boundaries: Vec::new() };
    /// All values except NULL.
    pub const NOT_NULL: Self = Self { has_null: false, starts_inside: true, boundaries: Vec::new() };

    /// The values from `start` up to, but excluding, `end`. `None` is unbounded.
    pub(crate) fn range(start: Option<Value>, end: Option<Value>) -> Self {
        let starts_inside = start.is_none();
        let mut boundaries: Vec<Value> = start.into_iter().chain(end).collect();
        if matches!(boundaries.as_slice(), [start, end] if start >= end) {
            boundaries.clear();
        }
        Self { has_null: false, starts_inside, boundaries }
    }

    /// The values for which a comparison with the first element of `constant` is true. Returns `None` if that
    /// element is NULL or NaN, or if its type has no order.
    pub fn compared(comparison: Comparison, constant: &dyn Array) -> Option<Self> {
        let value = Value::of(constant, 0)?;
        // End floating-point ranges before NaN, because a comparison with NaN is false.
        let end = constant.data_type().is_floating().then_some(Value::Integer(NAN_RANK.into()));
        if end.as_ref() == Some(&value) {
            return None;
        }
        let successor = Some(value.successor());
        Some(match comparison {
            Comparison::Equal => Self::range(Some(value), successor),
            Comparison::Less => Self::range(None, Some(value)),
            Comparison::LessOrEqual => Self::range(None, successor),
            Comparison::Greater => Self::range(successor, end),
            Comparison::GreaterOrEqual => Self::range(Some(value), end),
        })
    }

    /// The strings that start with `prefix`.
    pub fn starting_with(prefix: &str) -> Self {
        let mut end = prefix.as_bytes().to_vec();
        let Some(last) = end.last_mut() else { return Self::NOT_NULL };
        // The increment cannot overflow, because UTF-8 has no byte 0xff.
        *last += 1;
        Self::range(Some(Value::Bytes(prefix.into())), Some(Value::Bytes(end)))
    }

    /// The complement of the domain, without NULL. It contains the values for which the negated comparison is
    /// true.
    #[must_use]
    pub fn complement(self) -> Self {
        Self { has_null: false, starts_inside: !self.starts_inside, ..self }
    }

    /// The values that are in any of the domains.
    pub fn union(domains: Vec<Self>) -> Self {
        Self::values_in_at_least(domains, 1)
    }

    /// The values that are in all domains.
    pub(crate) fn intersection(domains: Vec<Self>) -> Self {
        let count = domains.len() as isize;
        Self::values_in_at_least(domains, count)
    }

    /// The values that are in at least `required` of the domains.
    fn values_in_at_least(domains: Vec<Self>, required: isize) -> Self {
        let has_null = domains.iter().filter(|domain| domain.has_null).count() as isize >= required;
        let mut covering_count = domains.iter().filter(|domain| domain.starts_inside).count() as isize;
        let starts_inside = covering_count >= required;

        let mut changes: Vec<(Value, isize)> = Vec::new();
        for domain in domains {
            let steps = if domain.starts_inside { [-1, 1] } else { [1, -1] };
            changes.extend(domain.boundaries.into_iter().zip(steps.into_iter().cycle()));
        }
        changes.sort();

        let mut boundaries = Vec::new();
        for changes in changes.chunk_by(|one, other| one.0 == other.0) {
            let was_inside = covering_count >= required;
            covering_count += changes.iter().map(|(_, step)| step).sum::<isize>();
            if was_inside != (covering_count >= required) {
                boundaries.push(changes[0].0.clone());
            }
        }
        Self { has_null, starts_inside, boundaries }
    }

    /// Maps the start and the end of each range of integers, and leaves out NULL. `None` if a function returns
    /// `None`.
    pub fn map_ranges(
        &self,
        map_start: impl Fn(i128) -> Option<i128>,
        map_end: impl Fn(i128) -> Option<i128>,
    ) -> Option<Self> {
        let map = |boundary: Option<&Value>, map: &dyn Fn(i128) -> Option<i128>| match boundary {
            None => Some(None),
            Some(Value::Integer(value)) => Some(Some(Value::Integer(map(*value)?))),
            Some(Value::Bytes(_)) => None,
        };
        let ranges =
            self.ranges().map(|(start, end)| Some(Self::range(map(start, &map_start)?, map(end, &map_end)?)));
        Some(Self::union(ranges.collect::<Option<_>>()?))
    }

    /// Whether NULL is a member.
    pub fn has_null(&self) -> bool {
        self.has_null
    }

    /// The ascending ranges, each with its first member and the first value after it. `None` is unbounded.
    pub fn ranges(&self) -> impl Iterator<Item = (Option<&Value>, Option<&Value>)> {
        let first = usize::from(!self.starts_inside);
        let range =
            |index: usize| (index.checked_sub(1).map(|at| &self.boundaries[at]), self.boundaries.get(index));
        (first..=self.boundaries.len()).step_by(2).map(range)
    }

    /// `Some(true)` if all values and NULL are members, and `Some(false)` if there are no members.
    pub(super) fn as_constant(&self) -> Option<bool> {
        (self.boundaries.is_empty() && self.has_null == self.starts_inside).then_some(self.has_null)
    }

    /// Whether the values between boundary `count - 1` and boundary `count` are members.
    fn is_inside(&self, count: usize) -> bool {
        self.starts_inside == count.is_multiple_of(2)
    }

    /// Whether rows with these bounds may contain a value of this domain.
    pub fn may_overlap(&self, bounds: &Bounds) -> bool {
        let count_up_to = |value: &Value| self.boundaries.partition_point(|boundary| boundary <= value);
        let low = bounds.min.as_ref().map_or(0, count_up_to);
        let high = bounds.max.as_ref().map_or(self.boundaries.len(), count_up_to);
        (self.has_null && bounds.may_have_null)
            || (bounds.may_have_value && (low != high || self.is_inside(low)))
    }

    /// Tests whether each element of an array is in the domain. Elements of a type without an order pass,
    /// unless they are NULL.
    pub fn contains_each(&self, array: &dyn Array) -> BooleanBuffer {
        let row_count = array.len();
        let is_member = match array.data_type() {
            _ if self.boundaries.is_empty() => BooleanBuffer::collect_bool(row_count, |_| self.starts_inside),
            DataType::Boolean => {
                let values: Vec<i8> = array.as_boolean().values().iter().map(i8::from).collect();
                self.contains_integers(&values, |value| value)
            }
            DataType::Float32 => self
                .contains_integers(array.as_primitive::<Float32Type>().values(), |value| rank(value.into())),
            DataType::Float64 => self.contains_integers(array.as_primitive::<Float64Type>().values(), rank),
            DataType::Utf8 => {
                let strings = array.as_string::<i32>();
                BooleanBuffer::collect_bool(row_count, |row| {
                    self.contains_bytes(strings.value(row).as_bytes())
                })
            }
            DataType::Binary => {
                let values = array.as_binary::<i32>();
                BooleanBuffer::collect_bool(row_count, |row| self.contains_bytes(values.value(row)))
            }
            other => with_integer_type!(
                other,
                T => self.contains_primitives::<T>(array),
                _ => BooleanBuffer::new_set(row_count)
            ),
        };
        match array.logical_nulls() {
            None => is_member,
            Some(nulls) if self.has_null => &is_member | &!nulls.inner(),
            Some(nulls) => &is_member & nulls.inner(),
        }
    }

    fn contains_bytes(&self, value: &[u8]) -> bool {
        let is_reached =
            |boundary: &Value| matches!(boundary, Value::Bytes(bytes) if bytes.as_slice() <= value);
        self.is_inside(self.boundaries.partition_point(is_reached))
    }

    fn contains_primitives<T>(&self, array: &dyn Array) -> BooleanBuffer
    where
        T: ArrowPrimitiveType<Native: Ord + TryFrom<i128>>,
    {
        self.contains_integers(array.as_primitive::<T>().values(), |value| value)
    }

    fn contains_integers<T: Copy, K: Copy + Ord + TryFrom<i128>>(
        &self,
        values: &[T],
        key: impl Fn(T) -> K,
    ) -> BooleanBuffer {
        // Convert the boundaries to the column's integer width, so that the loops vectorize.
        let mut boundaries: Vec<K> = Vec::new();
        let mut boundaries_below_min = 0;
        for boundary in &self.boundaries {
            let Value::Integer(boundary) = boundary else { continue };
            match K::try_from(*boundary) {
                Ok(boundary) => boundaries.push(boundary),
                Err(_) => boundaries_below_min += usize::from(*boundary < 0),
            }
        }

        let is_flipped = match *boundaries.as_slice() {
            [start] => pack_bits(values, |value| key(value) >= start),
            [start, end] => pack_bits(values, |value| (key(value) >= start) & (key(value) < end)),
            _ => pack_bits(values, |value| {
                boundaries.partition_point(|boundary| *boundary <= key(value)) % 2 == 1
            }),
        };
        if self.is_inside(boundaries_below_min) { !&is_flipped } else { is_flipped }
    }
}
