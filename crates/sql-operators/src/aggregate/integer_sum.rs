//! The accumulator of SUM, $SUM0 and AVG over integers.
//!
//! The state is a sum in the argument's type, and a count. A sum that wraps around records a [carry](CARRY) in its
//! count.
//!
//! Invariant: the state is exact, whatever the order of rows, retractions and merges. Only a result can overflow.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, Int64Array, PrimitiveArray};
use arrow::buffer::NullBuffer;
use arrow::compute::cast;
use arrow::datatypes::{ArrowNativeTypeOp, ArrowPrimitiveType, DataType as ArrowType, Int64Type};
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::expr::failed_results::integer_overflow_error;

use super::Accumulator;

/// What a count gains when its sum wraps around upwards. It leaves 2³⁹ rows and 2²³ carries to a group.
const CARRY: i64 = 1 << 40;

/// What the accumulator returns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum IntegerResult {
    Sum,
    /// A sum that is 0 for an empty group.
    Sum0,
    /// The truncated average, in this type.
    Average(ArrowType),
}

pub(super) struct IntegerSum<T: ArrowPrimitiveType> {
    sums: Vec<T::Native>,
    /// The number of non-NULL values in each group, plus its carries.
    counts: Vec<i64>,
    result: IntegerResult,
    returns_failed_results: bool,
    /// Whether a count had no room for another carry.
    has_lost_carry: bool,
}

/// The number of carries in a stored count.
#[inline]
fn carries(count: i64) -> i64 {
    count.saturating_add(CARRY / 2).div_euclid(CARRY)
}

/// The exact sum and number of values of a state whose sum has `bits` bits.
#[inline]
fn exact_state(sum: i64, count: i64, bits: usize) -> (i128, i64) {
    let carries = carries(count);
    (i128::from(sum) + (i128::from(carries) << bits), count - carries * CARRY)
}

/// Converts the state columns of a sum of narrower integers to those of a sum of BIGINTs.
pub(super) fn widened_state(state: &[ArrayRef]) -> OperatorResult<Vec<ArrayRef>> {
    let bits = state[0].data_type().primitive_width().unwrap_or_default() * 8;
    let sums = cast(&state[0], &ArrowType::Int64)?;
    let counts = state[1].as_primitive::<Int64Type>().values();
    let widen = |(sum, count): (&i64, &i64)| {
        let (sum, count) = exact_state(*sum, *count, bits);
        // 23 bits of carries and 32 bits of the sum always fit.
        (sum as i64, count)
    };
    let (sums, counts): (Vec<_>, Vec<_>) =
        sums.as_primitive::<Int64Type>().values().iter().zip(counts).map(widen).unzip();
    Ok(vec![Arc::new(Int64Array::from(sums)), Arc::new(Int64Array::from(counts))])
}

impl<T: ArrowPrimitiveType<Native: Into<i64>>> IntegerSum<T> {
    pub(super) fn new(result: IntegerResult) -> Self {
        Self {
            sums: Vec::new(),
            counts: Vec::new(),
            result,
            returns_failed_results: false,
            has_lost_carry: false,
        }
    }

    #[inline]
    fn apply_value(&mut self, group: u32, value: T::Native, count: i64, retract: bool) {
        let group = group as usize;
        let old = self.sums[group];
        let new = if retract { old.sub_wrapping(value) } else { old.add_wrapping(value) };
        self.sums[group] = new;

        let (count, is_lost) = self.counts[group].overflowing_add(if retract { -count } else { count });
        self.counts[group] = count;

        // A sum has wrapped around if it has moved against its change.
        let is_decrease = if retract { value > T::Native::ZERO } else { value < T::Native::ZERO };
        if is_lost | ((new < old) != is_decrease) {
            self.carry(group, is_lost, is_decrease);
        }
    }

    #[cold]
    fn carry(&mut self, group: usize, is_lost: bool, is_decrease: bool) {
        match self.counts[group].checked_add(if is_decrease { -CARRY } else { CARRY }) {
            Some(count) if !is_lost => self.counts[group] = count,
            _ => self.has_lost_carry = true,
        }
    }

    fn add(&mut self, groups: &[u32], values: &ArrayRef, retract: bool) -> OperatorResult<()> {
        let values = Self::argument(values)?;
        let rows = groups.iter().zip(values.values());
        match values.nulls().filter(|nulls| nulls.null_count() > 0) {
            None => rows.for_each(|(group, value)| self.apply_value(*group, *value, 1, retract)),
            Some(nulls) => {
                for ((group, value), _) in rows.zip(nulls).filter(|(_, is_valid)| *is_valid) {
                    self.apply_value(*group, *value, 1, retract);
                }
            }
        }
        self.check_carries()
    }

    /// The argument in the type of the sums. AVG sums all integers as BIGINTs.
    fn argument(values: &ArrayRef) -> OperatorResult<PrimitiveArray<T>> {
        Ok(match values.as_primitive_opt::<T>() {
            Some(values) => values.clone(),
            None => cast(values, &T::DATA_TYPE)?.as_primitive().clone(),
        })
    }

    fn check_carries(&self) -> OperatorResult<()> {
        if self.has_lost_carry {
            let error = integer_overflow_error(&T::DATA_TYPE);
            return Err(OperatorError::fatal(format!("{error} (the sum is too large to be a bad row)")));
        }
        Ok(())
    }

    /// The result of each of these states.
    fn results(&self, mut sums: Vec<T::Native>, counts: &[i64]) -> OperatorResult<ArrayRef> {
        if let IntegerResult::Average(result) = &self.result {
            let average = |(sum, count): (T::Native, &i64)| match exact_state(sum.into(), *count, 64) {
                (_, 0) => None,
                (exact, count) => Some(match i64::try_from(exact) {
                    Ok(sum) => sum.wrapping_div(count),
                    Err(_) => (exact / i128::from(count)) as i64,
                }),
            };
            let averages: Int64Array = sums.into_iter().zip(counts).map(average).collect();
            return Ok(cast(&averages, result)?);
        }

        for (sum, _) in sums.iter_mut().zip(counts).filter(|(_, count)| carries(**count) != 0) {
            if !self.returns_failed_results {
                return Err(integer_overflow_error(&T::DATA_TYPE).of_bad_row());
            }
            *sum = T::Native::MIN_TOTAL_ORDER;
        }
        let has_nulls = self.result == IntegerResult::Sum && counts.contains(&0);
        let nulls = has_nulls.then(|| NullBuffer::from_iter(counts.iter().map(|count| *count != 0)));
        Ok(Arc::new(PrimitiveArray::<T>::new(sums.into(), nulls)))
    }

    fn states(&self, groups: &[u32]) -> (Vec<T::Native>, Vec<i64>) {
        let sums = groups.iter().map(|group| self.sums[*group as usize]).collect();
        let counts = groups.iter().map(|group| self.counts[*group as usize]).collect();
        (sums, counts)
    }
}

impl<T: ArrowPrimitiveType<Native: Into<i64>>> Accumulator for IntegerSum<T> {
    fn grow(&mut self, groups: usize) {
        if groups > self.sums.len() {
            self.sums.resize(groups, T::Native::ZERO);
            self.counts.resize(groups, 0);
        }
    }

    fn update(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.add(groups, &args[0], false)
    }

    fn retract(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.add(groups, &args[0], true)
    }

    fn reset(&mut self, group: u32) {
        self.sums[group as usize] = T::Native::ZERO;
        self.counts[group as usize] = 0;
    }

    fn renumber(&mut self, groups: &Renumbering) -> OperatorResult<()> {
        groups.apply(&mut self.sums);
        groups.apply(&mut self.counts);
        Ok(())
    }

    fn memory_bytes(&self, groups: usize) -> usize {
        vector_bytes(&self.sums, groups) + vector_bytes(&self.counts, groups)
    }

    fn return_failed_results(&mut self) {
        self.returns_failed_results = true;
    }

    fn evaluate(&self, groups: &[u32]) -> OperatorResult<ArrayRef> {
        let (sums, counts) = self.states(groups);
        self.results(sums, &counts)
    }

    fn state_types(&self) -> Vec<ArrowType> {
        vec![T::DATA_TYPE, ArrowType::Int64]
    }

    fn state(&self, groups: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        let (sums, counts) = self.states(groups);
        Ok(vec![Arc::new(PrimitiveArray::<T>::new(sums.into(), None)), Arc::new(Int64Array::from(counts))])
    }

    fn merge(&mut self, groups: &[u32], state: &[ArrayRef]) -> OperatorResult<()> {
        let sums = state[0].as_primitive::<T>().values();
        let counts = state[1].as_primitive::<Int64Type>().values();
        for ((group, sum), count) in groups.iter().zip(sums).zip(counts) {
            self.apply_value(*group, *sum, *count, false);
        }
        self.check_carries()
    }

    fn unmerge(&mut self, groups: &[u32], state: &[ArrayRef]) -> Option<OperatorResult<()>> {
        let sums = state[0].as_primitive::<T>().values();
        let counts = state[1].as_primitive::<Int64Type>().values();
        for ((group, sum), count) in groups.iter().zip(sums).zip(counts) {
            self.apply_value(*group, *sum, *count, true);
        }
        Some(self.check_carries())
    }

    fn running_results(
        &mut self,
        groups: &[u32],
        args: &[ArrayRef],
        steps: Option<&[i8]>,
    ) -> OperatorResult<ArrayRef> {
        let values = Self::argument(&args[0])?;
        let nulls = values.nulls().filter(|nulls| nulls.null_count() > 0);
        let mut sums = Vec::with_capacity(groups.len());
        let mut counts = Vec::with_capacity(groups.len());
        for (row, (group, value)) in groups.iter().zip(values.values()).enumerate() {
            let step = steps.map_or(1, |steps| steps[row]);
            if step != 0 && nulls.is_none_or(|nulls| nulls.is_valid(row)) {
                self.apply_value(*group, *value, 1, step < 0);
            }
            sums.push(self.sums[*group as usize]);
            counts.push(self.counts[*group as usize]);
        }

        self.check_carries()?;
        self.results(sums, &counts)
    }
}
