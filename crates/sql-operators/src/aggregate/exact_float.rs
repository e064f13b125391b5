//! Floating-point SUM, AVG, VAR and STDDEV for input with retractions.
//!
//! Subtraction cannot undo a floating-point addition: a large value absorbs its neighbors, and an infinity
//! leaves NaN. This accumulator sums exactly, counts the values that are not finite, and rounds only its
//! results.
//!
//! Invariant: a result depends only on the group's current values. The state has the columns of the plain
//! (inexact) accumulator, followed by the exact sums. If the exact sums are NULL, the plain columns are
//! restored as if they were exact.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, BinaryBuilder, Float64Array, Int64Array};
use arrow::compute::cast;
use arrow::datatypes::{DataType as ArrowType, Float64Type};
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction as F;
use streamkeeper_sql_expr::spec::AggregateCall;

use super::exact_number::{ExactNumber, Scaled, take_bytes};
use super::{Accumulator, BOX_OVERHEAD_BYTES, variance};

/// The prefix of [`AggregateCall::origin`] that selects this accumulator's state layout. The planner sets it.
pub const EXACT_ORIGIN_PREFIX: &str = "exact-";

/// The infinity count that is assigned to a restored plain sum that is not finite. The finite values in such
/// a sum are lost. The count is therefore so high that retractions cannot bring it to 0.
const UNRETRACTABLE_COUNT: i64 = 1 << 40;

fn is_variance(function: F) -> bool {
    matches!(function, F::StddevPop | F::StddevSamp | F::VarPop | F::VarSamp)
}

/// Whether a call accumulates floating-point numbers.
pub fn sums_floats(call: &AggregateCall) -> bool {
    let has_float_argument = call.arg_types.first().is_some_and(|argument| argument.to_arrow().is_floating());
    is_variance(call.function) || (has_float_argument && matches!(call.function, F::Sum | F::Sum0 | F::Avg))
}

/// The sums of one group.
#[derive(Debug, Clone, Default, PartialEq)]
struct ExactSums {
    count: i64,
    /// The number of positive infinities. A NaN counts as an infinity of each sign.
    positive_infinities: i64,
    negative_infinities: i64,
    negative_zeros: i64,
    sum: ExactNumber,
    /// The sum of squares. It stays zero unless the function is a variance.
    squares: ExactNumber,
}

impl ExactSums {
    fn heap_bytes(&self) -> usize {
        self.sum.heap_bytes() + self.squares.heap_bytes()
    }

    fn add(&mut self, value: f64, step: i64, with_squares: bool) {
        self.count += step;
        if !value.is_finite() || value == 0.0 {
            return self.count_special(value, step);
        }
        let value = Scaled::from_f64(value);
        self.sum.add(value.times(step));
        if with_squares {
            self.squares.add(value.squared().times(step));
        }
    }

    fn count_special(&mut self, value: f64, times: i64) {
        if value.is_nan() || value == f64::INFINITY {
            self.positive_infinities += times;
        }
        if value.is_nan() || value == f64::NEG_INFINITY {
            self.negative_infinities += times;
        }
        if value == 0.0 && value.is_sign_negative() {
            self.negative_zeros += times;
        }
    }

    /// The sum, if it is infinite, NaN or -0.0.
    fn special_sum(&self) -> Option<f64> {
        match (self.positive_infinities > 0, self.negative_infinities > 0) {
            (true, true) => Some(f64::NAN),
            (true, false) => Some(f64::INFINITY),
            (false, true) => Some(f64::NEG_INFINITY),
            (false, false) => (self.count > 0 && self.negative_zeros == self.count).then_some(-0.0),
        }
    }

    fn mean(&self) -> f64 {
        if self.count == 0 {
            return 0.0;
        }
        self.special_sum().unwrap_or_else(|| self.sum.approximate().divided_by(self.count).to_f64())
    }

    /// The sum of the squared deviations from the mean.
    fn sum_of_squared_deviations(&self, scratch: &mut ExactNumber) -> f64 {
        if self.count <= 0 {
            return 0.0;
        }
        if self.special_sum().is_some_and(|sum| !sum.is_finite()) {
            return f64::NAN;
        }
        scratch.clear();
        scratch.add_multiple(&self.squares, self.count);
        scratch.subtract_square(&self.sum);
        scratch.approximate().divided_by(self.count).to_f64().max(0.0)
    }

    fn encode(&self, out: &mut Vec<u8>) {
        self.sum.encode(out);
        self.squares.encode(out);
        let counts = [self.positive_infinities, self.negative_infinities, self.negative_zeros];
        if counts != [0; 3] {
            out.extend(counts.into_iter().flat_map(i64::to_le_bytes));
        }
    }

    fn merge_encoded(&mut self, mut bytes: &[u8]) -> Option<()> {
        self.sum.add_encoded(&mut bytes)?;
        self.squares.add_encoded(&mut bytes)?;
        if !bytes.is_empty() {
            for count in
                [&mut self.positive_infinities, &mut self.negative_infinities, &mut self.negative_zeros]
            {
                *count += i64::from_le_bytes(take_bytes(&mut bytes)?);
            }
        }
        Some(())
    }

    fn merge_plain_sum(&mut self, count: i64, sum: f64) {
        if sum.is_finite() {
            self.count_special(sum, count);
            self.sum.add(Scaled::from_f64(sum));
        } else {
            self.count_special(sum, UNRETRACTABLE_COUNT);
        }
    }

    fn merge_plain_moments(&mut self, count: i64, mean: f64, deviations: f64) {
        if !mean.is_finite() || !deviations.is_finite() {
            return self.count_special(f64::NAN, UNRETRACTABLE_COUNT);
        }
        let mut sum = ExactNumber::default();
        sum.add(Scaled::from_f64(mean).times(count));
        self.sum.add_multiple(&sum, 1);
        self.squares.add_product(&sum, Scaled::from_f64(mean));
        self.squares.add(Scaled::from_f64(deviations));
    }
}

pub(super) struct ExactFloatAccumulator {
    function: F,
    result: ArrowType,
    groups: Vec<ExactSums>,
    heap_bytes: usize,
}

impl ExactFloatAccumulator {
    pub(super) fn new(function: F, result: ArrowType) -> Self {
        Self { function, result, groups: Vec::new(), heap_bytes: 0 }
    }

    /// Adds (step 1) or retracts (step -1) each row, and calls `after_row` with its group.
    fn apply(
        &mut self,
        groups: &[u32],
        values: &ArrayRef,
        step: impl Fn(usize) -> i8,
        mut after_row: impl FnMut(&Self, u32),
    ) -> OperatorResult<()> {
        for (row, (group, value)) in groups.iter().zip(&cast_to_doubles(values)?).enumerate() {
            if let Some(value) = value {
                let sums = &mut self.groups[*group as usize];
                self.heap_bytes -= sums.heap_bytes();
                sums.add(value, step(row).into(), is_variance(self.function));
                self.heap_bytes += sums.heap_bytes();
            }
            after_row(self, *group);
        }
        Ok(())
    }

    fn sum_type(&self) -> &ArrowType {
        if self.function == F::Avg { &ArrowType::Float64 } else { &self.result }
    }

    fn rounded_sum(&self, sums: &ExactSums) -> f64 {
        sums.special_sum().unwrap_or_else(|| match self.sum_type() {
            ArrowType::Float32 => sums.sum.approximate().to_f32().into(),
            _ => sums.sum.approximate().to_f64(),
        })
    }

    fn result(&self, group: u32, scratch: &mut ExactNumber) -> Option<f64> {
        let sums = &self.groups[group as usize];
        match self.function {
            // `$SUM0` starts from 0.0, so its result is never -0.0.
            F::Sum0 => Some(0.0 + self.rounded_sum(sums)),
            _ if sums.count == 0 => None,
            F::Sum => Some(self.rounded_sum(sums)),
            F::Avg => Some(self.rounded_sum(sums) / sums.count as f64),
            function => {
                variance::result(function, sums.count as f64, sums.sum_of_squared_deviations(scratch))
            }
        }
    }
}

fn cast_to_doubles(values: &ArrayRef) -> OperatorResult<Float64Array> {
    Ok(cast(values, &ArrowType::Float64)?.as_primitive::<Float64Type>().clone())
}

impl Accumulator for ExactFloatAccumulator {
    fn grow(&mut self, groups: usize) {
        if groups > self.groups.len() {
            self.groups.resize_with(groups, ExactSums::default);
        }
    }

    fn update(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.apply(groups, &args[0], |_| 1, |_, _| {})
    }

    fn retract(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.apply(groups, &args[0], |_| -1, |_, _| {})
    }

    fn running_results(
        &mut self,
        groups: &[u32],
        args: &[ArrayRef],
        steps: Option<&[i8]>,
    ) -> OperatorResult<ArrayRef> {
        let mut results = Vec::with_capacity(groups.len());
        let mut scratch = ExactNumber::default();
        let step = |row: usize| steps.map_or(1, |steps| steps[row]);
        self.apply(groups, &args[0], step, |this, group| results.push(this.result(group, &mut scratch)))?;
        Ok(cast(&Float64Array::from(results), &self.result)?)
    }

    fn reset(&mut self, group: u32) {
        self.heap_bytes -= std::mem::take(&mut self.groups[group as usize]).heap_bytes();
    }

    fn renumber(&mut self, groups: &Renumbering) -> OperatorResult<()> {
        groups.apply(&mut self.groups);
        self.heap_bytes = self.groups.iter().map(ExactSums::heap_bytes).sum();
        Ok(())
    }

    fn memory_bytes(&self, groups: usize) -> usize {
        let allocations = if is_variance(self.function) { 2 * groups } else { groups };
        vector_bytes(&self.groups, groups) + self.heap_bytes + allocations * BOX_OVERHEAD_BYTES
    }

    fn evaluate(&self, groups: &[u32]) -> OperatorResult<ArrayRef> {
        let mut scratch = ExactNumber::default();
        let results: Float64Array = groups.iter().map(|group| self.result(*group, &mut scratch)).collect();
        Ok(cast(&results, &self.result)?)
    }

    fn state_types(&self) -> Vec<ArrowType> {
        if is_variance(self.function) {
            return vec![ArrowType::Float64, ArrowType::Float64, ArrowType::Float64, ArrowType::Binary];
        }
        vec![self.sum_type().clone(), ArrowType::Int64, ArrowType::Binary]
    }

    fn state(&self, groups: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        let selected = || groups.iter().map(|group| &self.groups[*group as usize]);
        let counts = Int64Array::from_iter_values(selected().map(|sums| sums.count));
        let mut columns: Vec<ArrayRef> = if is_variance(self.function) {
            let mut scratch = ExactNumber::default();
            let means = Float64Array::from_iter_values(selected().map(ExactSums::mean));
            let deviations = Float64Array::from_iter_values(
                selected().map(|sums| sums.sum_of_squared_deviations(&mut scratch)),
            );
            vec![cast(&counts, &ArrowType::Float64)?, Arc::new(means), Arc::new(deviations)]
        } else {
            let totals = Float64Array::from_iter_values(selected().map(|sums| self.rounded_sum(sums)));
            vec![cast(&totals, self.sum_type())?, Arc::new(counts)]
        };

        let mut encoded = BinaryBuilder::with_capacity(groups.len(), 0);
        let mut bytes = Vec::new();
        for sums in selected() {
            bytes.clear();
            sums.encode(&mut bytes);
            // An empty group must encode as NULL, because a restore pads plain state with an empty group's
            // value.
            encoded.append_option((*sums != ExactSums::default()).then_some(&bytes));
        }
        columns.push(Arc::new(encoded.finish()));
        Ok(columns)
    }

    fn merge(&mut self, groups: &[u32], state: &[ArrayRef]) -> OperatorResult<()> {
        let corrupt = || OperatorError::fatal("corrupt aggregate state: an exact sum cannot be decoded");
        let (encoded, plain) = state.split_last().ok_or_else(corrupt)?;
        let plain = plain.iter().map(cast_to_doubles).collect::<OperatorResult<Vec<_>>>()?;
        let has_moments = is_variance(self.function);
        let counts = if has_moments { &plain[0] } else { &plain[1] };

        for (row, (group, encoded)) in groups.iter().zip(encoded.as_binary::<i32>()).enumerate() {
            let sums = &mut self.groups[*group as usize];
            let count = counts.value(row) as i64;
            self.heap_bytes -= sums.heap_bytes();
            sums.count += count;
            match encoded {
                Some(bytes) => sums.merge_encoded(bytes).ok_or_else(corrupt)?,
                None if count == 0 => {}
                None if has_moments => {
                    sums.merge_plain_moments(count, plain[1].value(row), plain[2].value(row))
                }
                None => sums.merge_plain_sum(count, plain[0].value(row)),
            }
            self.heap_bytes += sums.heap_bytes();
        }
        Ok(())
    }
}
