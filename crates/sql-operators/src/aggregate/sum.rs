//! Accumulators for COUNT, and for SUM, $SUM0 and AVG of floats and decimals.
//!
//! Invariant: the values of a group are added sequentially in arrival order, so DOUBLE sums match Flink's bit
//! for bit if the input order is the same.

use std::any::Any;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, Int64Array, PrimitiveArray};
use arrow::buffer::{NullBuffer, ScalarBuffer};
use arrow::compute::cast;
use arrow::datatypes::{
    ArrowNativeTypeOp, ArrowPrimitiveType, DataType as ArrowType, Decimal128Type, Float32Type, Float64Type,
    Int8Type, Int16Type, Int32Type, Int64Type, i256,
};
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::expr::decimal;
use streamkeeper_sql_expr::expr::failed_results::{OVERFLOWED_DECIMAL, overflow_error};

use super::Accumulator;
use super::integer_sum::{IntegerResult, IntegerSum};

/// The least magnitude that has more than 38 digits.
const DECIMAL_OVERFLOW_LIMIT: u128 = 10u128.pow(38);

/// A decimal sum that wraps around adds this to its count, or subtracts it. The sum thus stays exact through
/// retractions and merges, without another state column.
const CARRY: i64 = 1 << 50;

/// `COUNT(*)` and `COUNT(x)`.
#[derive(Debug, Default)]
pub(super) struct Count {
    counts: Vec<i64>,
}

impl Count {
    fn add(&mut self, groups: &[u32], args: &[ArrayRef], step: i64) {
        match args.first().and_then(|arg| arg.logical_nulls()).filter(|nulls| nulls.null_count() > 0) {
            None => groups.iter().for_each(|group| self.counts[*group as usize] += step),
            Some(nulls) => {
                for (group, valid) in groups.iter().zip(nulls.iter()) {
                    self.counts[*group as usize] += if valid { step } else { 0 };
                }
            }
        }
    }
}

impl Accumulator for Count {
    fn grow(&mut self, groups: usize) {
        if groups > self.counts.len() {
            self.counts.resize(groups, 0);
        }
    }

    fn update(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.add(groups, args, 1);
        Ok(())
    }

    fn retract(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.add(groups, args, -1);
        Ok(())
    }

    fn reset(&mut self, group: u32) {
        self.counts[group as usize] = 0;
    }

    fn renumber(&mut self, groups: &Renumbering) -> OperatorResult<()> {
        groups.apply(&mut self.counts);
        Ok(())
    }

    fn memory_bytes(&self, groups: usize) -> usize {
        vector_bytes(&self.counts, groups)
    }

    fn evaluate(&self, groups: &[u32]) -> OperatorResult<ArrayRef> {
        Ok(Arc::new(Int64Array::from_iter_values(groups.iter().map(|group| self.counts[*group as usize]))))
    }

    fn state_types(&self) -> Vec<ArrowType> {
        vec![ArrowType::Int64]
    }

    fn state(&self, groups: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        Ok(vec![self.evaluate(groups)?])
    }

    fn merge(&mut self, groups: &[u32], state: &[ArrayRef]) -> OperatorResult<()> {
        let counts = state[0].as_primitive::<Int64Type>().values();
        groups.iter().zip(counts).for_each(|(group, count)| self.counts[*group as usize] += count);
        Ok(())
    }

    fn running_results(
        &mut self,
        groups: &[u32],
        args: &[ArrayRef],
        steps: Option<&[i8]>,
    ) -> OperatorResult<ArrayRef> {
        let nulls = args.first().and_then(|arg| arg.logical_nulls()).filter(|nulls| nulls.null_count() > 0);
        let mut results = Vec::with_capacity(groups.len());
        match (nulls, steps) {
            (None, None) => results.extend(groups.iter().map(|group| {
                let count = &mut self.counts[*group as usize];
                *count += 1;
                *count
            })),
            (None, Some(steps)) => results.extend(groups.iter().zip(steps).map(|(group, step)| {
                let count = &mut self.counts[*group as usize];
                *count += i64::from(*step);
                *count
            })),
            (Some(nulls), steps) => {
                for (row, group) in groups.iter().enumerate() {
                    let count = &mut self.counts[*group as usize];
                    if nulls.is_valid(row) {
                        *count += steps.map_or(1, |steps| i64::from(steps[row]));
                    }
                    results.push(*count);
                }
            }
        }
        Ok(Arc::new(Int64Array::from(results)))
    }
}

/// The accumulator of SUM over a column of type `argument`.
pub(super) fn sum_accumulator(
    argument: &ArrowType,
    result: ArrowType,
    zero_if_empty: bool,
) -> OperatorResult<Box<dyn Accumulator>> {
    let integer_result = if zero_if_empty { IntegerResult::Sum0 } else { IntegerResult::Sum };
    Ok(match argument {
        ArrowType::Int8 => Box::new(IntegerSum::<Int8Type>::new(integer_result)),
        ArrowType::Int16 => Box::new(IntegerSum::<Int16Type>::new(integer_result)),
        ArrowType::Int32 => Box::new(IntegerSum::<Int32Type>::new(integer_result)),
        ArrowType::Int64 => Box::new(IntegerSum::<Int64Type>::new(integer_result)),
        ArrowType::Float32 => Box::new(Sum::<Float32Type>::new(result, zero_if_empty)),
        ArrowType::Float64 => Box::new(Sum::<Float64Type>::new(result, zero_if_empty)),
        ArrowType::Decimal128(..) => Box::new(Sum::<Decimal128Type>::new(result, zero_if_empty)),
        other => {
            return Err(OperatorError::fatal(format!("SUM does not take an argument of Arrow type {other}")));
        }
    })
}

/// The unscaled value of a decimal, or 0 for any other type. The compiler resolves the downcast.
#[inline]
fn unscaled(value: impl Any + Copy) -> i128 {
    (&value as &dyn Any).downcast_ref().copied().unwrap_or_default()
}

/// [`OVERFLOWED_DECIMAL`], for code that is generic over the type of the sum.
fn failed_result<N: Any + Copy + Default>() -> N {
    (&OVERFLOWED_DECIMAL as &dyn Any).downcast_ref().copied().unwrap_or_default()
}

struct Sum<T: ArrowPrimitiveType> {
    sums: Vec<T::Native>,
    /// The number of non-NULL values in each group, plus its [carries](CARRY).
    counts: Vec<i64>,
    data_type: ArrowType,
    /// Whether an empty group evaluates to 0 instead of NULL, as in `$SUM0`.
    zero_if_empty: bool,
    initial: T::Native,
    returns_failed_results: bool,
    /// Whether a count had no room for another carry.
    has_lost_carry: bool,
}

impl<T: ArrowPrimitiveType> Sum<T>
where
    T::Native: ArrowNativeTypeOp,
{
    const IS_DECIMAL: bool = size_of::<T::Native>() == size_of::<i128>();

    fn new(data_type: ArrowType, zero_if_empty: bool) -> Self {
        // Start SUM from -0.0, the additive identity of floats: 0.0 would turn a sum of -0.0 into 0.0.
        let initial = if zero_if_empty { T::Native::ZERO } else { T::Native::ZERO.neg_wrapping() };
        Self {
            sums: Vec::new(),
            counts: Vec::new(),
            data_type,
            zero_if_empty,
            initial,
            returns_failed_results: false,
            has_lost_carry: false,
        }
    }

    #[inline]
    fn apply_value(&mut self, group: u32, value: T::Native, count: i64, retract: bool) {
        let group = group as usize;
        let sum = self.sums[group];
        let total = self.counts[group];
        let count = if retract { -count } else { count };
        let new_sum = if retract { sum.sub_wrapping(value) } else { sum.add_wrapping(value) };
        self.sums[group] = new_sum;
        if !Self::IS_DECIMAL {
            self.counts[group] = total + count;
            return;
        }

        let old = unscaled(sum);
        let change = unscaled(value);
        let exact_sum = if retract { old.checked_sub(change) } else { old.checked_add(change) };
        match total.checked_add(count) {
            Some(total) if exact_sum.is_some() => self.counts[group] = total,
            total => self.carry(group, total, (change > 0) != retract),
        }
    }

    /// Sets the count of a group whose sum has wrapped around. `count` is `None` if it has overflowed itself.
    #[cold]
    fn carry(&mut self, group: usize, count: Option<i64>, is_increase: bool) {
        let carry = if is_increase { CARRY } else { -CARRY };
        match count.and_then(|count| count.checked_add(carry)) {
            Some(count) => self.counts[group] = count,
            None => self.has_lost_carry = true,
        }
    }

    /// Whether a sum with this count is a decimal of more than 38 digits.
    #[inline]
    fn overflows(sum: T::Native, count: i64) -> bool {
        Self::IS_DECIMAL
            && (unscaled(sum).unsigned_abs() >= DECIMAL_OVERFLOW_LIMIT
                || count.unsigned_abs() >= CARRY.unsigned_abs() / 2)
    }

    #[inline]
    fn result(&self, group: u32) -> T::Native {
        let sum = self.sums[group as usize];
        if Self::IS_DECIMAL
            && self.returns_failed_results
            && Self::overflows(sum, self.counts[group as usize])
        {
            return failed_result();
        }
        sum
    }

    fn add(&mut self, groups: &[u32], values: &ArrayRef, retract: bool) -> OperatorResult<()> {
        let values = values.as_primitive::<T>();
        match values.nulls().filter(|nulls| nulls.null_count() > 0) {
            None => {
                for (group, value) in groups.iter().zip(values.values()) {
                    self.apply_value(*group, *value, 1, retract);
                }
            }
            Some(nulls) => {
                for ((group, value), valid) in groups.iter().zip(values.values()).zip(nulls.iter()) {
                    if valid {
                        self.apply_value(*group, *value, 1, retract);
                    }
                }
            }
        }
        self.check_overflow(groups)
    }

    /// Fails if a decimal sum exceeds 38 digits, unless that is a failed result.
    fn check_overflow(&self, groups: &[u32]) -> OperatorResult<()> {
        if self.has_lost_carry {
            return Err(OperatorError::fatal(
                "a SUM or AVG of decimals exceeds 38 digits by too much to be a bad row; cast the argument to DOUBLE",
            ));
        }
        if !Self::IS_DECIMAL || self.returns_failed_results {
            return Ok(());
        }

        let overflows = |group: usize| Self::overflows(self.sums[group], self.counts[group]);
        let has_overflow = if self.sums.len() < groups.len() {
            (0..self.sums.len()).any(overflows)
        } else {
            groups.iter().any(|group| overflows(*group as usize))
        };
        if has_overflow { Err(overflow_error().of_bad_row()) } else { Ok(()) }
    }

    fn build_array(&self, sums: Vec<T::Native>, nulls: Option<NullBuffer>) -> ArrayRef {
        let nulls = nulls.filter(|nulls| !self.zero_if_empty && nulls.null_count() > 0);
        Arc::new(
            PrimitiveArray::<T>::new(ScalarBuffer::from(sums), nulls).with_data_type(self.data_type.clone()),
        )
    }
}

impl<T: ArrowPrimitiveType> Accumulator for Sum<T>
where
    T::Native: ArrowNativeTypeOp,
{
    fn grow(&mut self, groups: usize) {
        if groups > self.sums.len() {
            self.sums.resize(groups, self.initial);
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
        self.sums[group as usize] = self.initial;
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
        let sums = groups.iter().map(|group| self.result(*group)).collect();
        let nulls = NullBuffer::from_iter(groups.iter().map(|group| self.counts[*group as usize] != 0));
        Ok(self.build_array(sums, Some(nulls)))
    }

    fn state_types(&self) -> Vec<ArrowType> {
        vec![self.data_type.clone(), ArrowType::Int64]
    }

    fn state(&self, groups: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        let sums = groups.iter().map(|group| self.sums[*group as usize]).collect();
        let counts = groups.iter().map(|group| self.counts[*group as usize]).collect::<Vec<_>>();
        Ok(vec![self.build_array(sums, None), Arc::new(Int64Array::from(counts))])
    }

    fn merge(&mut self, groups: &[u32], state: &[ArrayRef]) -> OperatorResult<()> {
        let sums = state[0].as_primitive::<T>().values();
        let counts = state[1].as_primitive::<Int64Type>().values();
        for ((group, sum), count) in groups.iter().zip(sums).zip(counts) {
            self.apply_value(*group, *sum, *count, false);
        }
        self.check_overflow(groups)
    }

    fn running_results(
        &mut self,
        groups: &[u32],
        args: &[ArrayRef],
        steps: Option<&[i8]>,
    ) -> OperatorResult<ArrayRef> {
        let values = args[0].as_primitive::<T>();
        let nulls = values.nulls().filter(|nulls| nulls.null_count() > 0);
        let mut sums = Vec::with_capacity(groups.len());
        let mut valid = Vec::with_capacity(groups.len());
        for (row, (group, value)) in groups.iter().zip(values.values()).enumerate() {
            let step = steps.map_or(1, |steps| steps[row]);
            if step != 0 && nulls.is_none_or(|nulls| nulls.is_valid(row)) {
                self.apply_value(*group, *value, 1, step < 0);
            }
            sums.push(self.result(*group));
            valid.push(self.counts[*group as usize] != 0);
        }

        self.check_overflow(groups)?;
        Ok(self.build_array(sums, Some(NullBuffer::from(valid))))
    }
}

/// The accumulator of AVG over a column of type `argument`.
pub(super) fn avg_accumulator(
    argument: &ArrowType,
    result: ArrowType,
) -> OperatorResult<Box<dyn Accumulator>> {
    Ok(match argument {
        ArrowType::Int8 | ArrowType::Int16 | ArrowType::Int32 | ArrowType::Int64 => {
            Box::new(IntegerSum::<Int64Type>::new(IntegerResult::Average(result)))
        }
        ArrowType::Float32 | ArrowType::Float64 => Box::new(Avg::<Float64Type> {
            sum: Sum::new(ArrowType::Float64, false),
            result,
            divide: Box::new(|sum, count| sum / count as f64),
        }),
        ArrowType::Decimal128(_, scale) => {
            let ArrowType::Decimal128(_, result_scale) = result else {
                return Err(OperatorError::fatal("the result type of AVG over decimals must be DECIMAL"));
            };
            let shift = u8::try_from(result_scale - scale).unwrap_or(0);
            Box::new(Avg::<Decimal128Type> {
                sum: Sum::new(ArrowType::Decimal128(38, *scale), false),
                result,
                divide: Box::new(move |sum, count| divide_half_up(sum, count, shift)),
            })
        }
        other => {
            return Err(OperatorError::fatal(format!("AVG does not take an argument of Arrow type {other}")));
        }
    })
}

/// `sum * 10^shift / count`, rounded half away from zero.
fn divide_half_up(sum: i128, count: i64, shift: u8) -> i128 {
    if let Some(quotient) = decimal::divide((sum, 0), (count.into(), 0), shift.into()) {
        return quotient;
    }

    let scaled = i256::from_i128(sum).wrapping_mul(i256::from_i128(10i128.pow(u32::from(shift))));
    let count = i256::from_i128(i128::from(count));
    let quotient = scaled.wrapping_div(count);
    let remainder = scaled.wrapping_sub(quotient.wrapping_mul(count)).wrapping_abs();
    let rounds_up = remainder.wrapping_add(remainder) >= count.wrapping_abs();
    let away_from_zero = if (sum < 0) == (count < i256::ZERO) { i256::ONE } else { i256::MINUS_ONE };
    (if rounds_up { quotient.wrapping_add(away_from_zero) } else { quotient })
        .to_i128()
        .unwrap_or(OVERFLOWED_DECIMAL)
}

type Divide<N> = Box<dyn Fn(N, i64) -> N + Send>;

struct Avg<T: ArrowPrimitiveType> {
    /// The sum of the argument, widened to DOUBLE unless it is a decimal.
    sum: Sum<T>,
    result: ArrowType,
    divide: Divide<T::Native>,
}

impl<T: ArrowPrimitiveType> Avg<T>
where
    T::Native: ArrowNativeTypeOp,
{
    fn widen_argument(&self, args: &[ArrayRef]) -> OperatorResult<ArrayRef> {
        let widen = args[0].data_type() != &T::DATA_TYPE && !matches!(self.result, ArrowType::Decimal128(..));
        Ok(if widen { cast(&args[0], &T::DATA_TYPE)? } else { args[0].clone() })
    }

    fn averages(&self, pairs: impl Iterator<Item = (T::Native, i64)>) -> OperatorResult<ArrayRef> {
        let mut has_overflow = false;
        let mut average = |sum, count| {
            let average = (self.divide)(sum, count);
            let has_failed_sum = self.sum.returns_failed_results && Sum::<T>::overflows(sum, count);
            if has_failed_sum || Sum::<T>::overflows(average, 0) {
                has_overflow = true;
                return failed_result();
            }
            average
        };
        let values = pairs.map(|(sum, count)| (count != 0).then(|| average(sum, count)));
        let values = values.collect::<PrimitiveArray<T>>();
        if has_overflow && !self.sum.returns_failed_results {
            return Err(overflow_error().of_bad_row());
        }

        if matches!(self.result, ArrowType::Decimal128(..)) {
            return Ok(Arc::new(values.with_data_type(self.result.clone())));
        }
        let values: ArrayRef = Arc::new(values);
        Ok(if values.data_type() == &self.result { values } else { cast(&values, &self.result)? })
    }
}

impl<T: ArrowPrimitiveType> Accumulator for Avg<T>
where
    T::Native: ArrowNativeTypeOp,
{
    fn grow(&mut self, groups: usize) {
        self.sum.grow(groups);
    }

    fn update(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.sum.add(groups, &self.widen_argument(args)?, false)
    }

    fn retract(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.sum.add(groups, &self.widen_argument(args)?, true)
    }

    fn reset(&mut self, group: u32) {
        self.sum.reset(group);
    }

    fn renumber(&mut self, groups: &Renumbering) -> OperatorResult<()> {
        self.sum.renumber(groups)
    }

    fn memory_bytes(&self, groups: usize) -> usize {
        self.sum.memory_bytes(groups)
    }

    fn return_failed_results(&mut self) {
        self.sum.return_failed_results();
    }

    fn evaluate(&self, groups: &[u32]) -> OperatorResult<ArrayRef> {
        self.averages(groups.iter().map(|g| (self.sum.sums[*g as usize], self.sum.counts[*g as usize])))
    }

    fn state_types(&self) -> Vec<ArrowType> {
        self.sum.state_types()
    }

    fn state(&self, groups: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        self.sum.state(groups)
    }

    fn merge(&mut self, groups: &[u32], state: &[ArrayRef]) -> OperatorResult<()> {
        self.sum.merge(groups, state)
    }

    fn running_results(
        &mut self,
        groups: &[u32],
        args: &[ArrayRef],
        steps: Option<&[i8]>,
    ) -> OperatorResult<ArrayRef> {
        let values = self.widen_argument(args)?;
        let values = values.as_primitive::<T>();
        let mut pairs = Vec::with_capacity(groups.len());
        for (row, (group, value)) in groups.iter().zip(values.values()).enumerate() {
            let step = steps.map_or(1, |steps| steps[row]);
            if step != 0 && values.is_valid(row) {
                self.sum.apply_value(*group, *value, 1, step < 0);
            }
            pairs.push((self.sum.sums[*group as usize], self.sum.counts[*group as usize]));
        }

        self.sum.check_overflow(groups)?;
        self.averages(pairs.into_iter())
    }
}
