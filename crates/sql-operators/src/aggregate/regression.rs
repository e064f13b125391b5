//! The accumulator for `corr`, `covar_pop`, `covar_samp` and the `regr_…` functions.
//!
//! These statistics are differences of large sums, so rounded sums would suffer catastrophic cancellation,
//! and could not be retracted exactly.
//! The accumulator sums the values, their squares and their products exactly, and rounds only its results.
//!
//! Invariant: a result depends only on the group's current pairs in which neither value is NULL.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, BinaryBuilder, Float64Array};
use arrow::datatypes::{DataType as ArrowType, Float64Type};
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::expr::aggregate::postgres::Statistic;

use super::exact_number::{ExactNumber, Scaled, take_bytes};
use super::{Accumulator, BOX_OVERHEAD_BYTES};

/// The number of [`ExactNumber`]s in a group.
const SUMS_PER_GROUP: usize = 5;

/// The sums of one of the two variables.
#[derive(Default)]
struct Variable {
    sum: ExactNumber,
    squares: ExactNumber,
    /// The number of positive infinities. A NaN counts as an infinity of each sign.
    positive_infinities: i64,
    negative_infinities: i64,
}

impl Variable {
    fn add(&mut self, value: f64, step: i64) {
        if value.is_finite() {
            self.sum.add(Scaled::from_f64(value).times(step));
            self.squares.add(Scaled::from_f64(value).squared().times(step));
            return;
        }
        if value != f64::NEG_INFINITY {
            self.positive_infinities += step;
        }
        if value != f64::INFINITY {
            self.negative_infinities += step;
        }
    }

    fn is_finite(&self) -> bool {
        self.positive_infinities <= 0 && self.negative_infinities <= 0
    }

    fn mean(&self, count: i64) -> f64 {
        match (self.positive_infinities > 0, self.negative_infinities > 0) {
            (true, true) => f64::NAN,
            (true, false) => f64::INFINITY,
            (false, true) => f64::NEG_INFINITY,
            (false, false) => self.sum.approximate().divided_by(count).to_f64(),
        }
    }
}

/// The sums of one group.
#[derive(Default)]
struct PairSums {
    count: i64,
    x: Variable,
    y: Variable,
    products: ExactNumber,
}

impl PairSums {
    fn heap_bytes(&self) -> usize {
        let sums = [&self.x.sum, &self.x.squares, &self.y.sum, &self.y.squares, &self.products];
        sums.into_iter().map(ExactNumber::heap_bytes).sum()
    }

    fn add(&mut self, y: f64, x: f64, step: i64) {
        self.count += step;
        self.x.add(x, step);
        self.y.add(y, step);
        if x.is_finite() && y.is_finite() {
            self.products.add(Scaled::from_f64(x).product(Scaled::from_f64(y)).times(step));
        }
    }

    /// The sum of the products of two variables' deviations from their means. `products` is the sum of the
    /// products of their values.
    fn deviations(
        &self,
        a: &Variable,
        b: &Variable,
        products: &ExactNumber,
        scratch: &mut ExactNumber,
    ) -> f64 {
        if !a.is_finite() || !b.is_finite() {
            return f64::NAN;
        }
        scratch.clear();
        scratch.add_multiple(products, self.count);
        scratch.subtract_product(&a.sum, &b.sum);
        scratch.approximate().divided_by(self.count).to_f64()
    }

    fn result(&self, statistic: Statistic, scratch: &mut ExactNumber) -> Option<f64> {
        if self.count <= 0 {
            return None;
        }

        let Self { count, x, y, products } = self;
        let sxx = self.deviations(x, x, &x.squares, scratch);
        let syy = self.deviations(y, y, &y.squares, scratch);
        let sxy = self.deviations(x, y, products, scratch);
        Some(match statistic {
            Statistic::MeanX => x.mean(*count),
            Statistic::MeanY => y.mean(*count),
            Statistic::SquaresX => sxx,
            Statistic::SquaresY => syy,
            Statistic::Products => sxy,
            Statistic::PopulationCovariance => sxy / *count as f64,
            Statistic::SampleCovariance if *count == 1 => return None,
            Statistic::SampleCovariance => sxy / (*count - 1) as f64,
            _ if sxx == 0.0 => return None,
            Statistic::Slope => sxy / sxx,
            Statistic::Intercept => y.mean(*count) - x.mean(*count) * sxy / sxx,
            Statistic::Correlation if syy == 0.0 => return None,
            Statistic::Correlation => sxy / (sxx * syy).sqrt(),
            Statistic::RSquared if syy == 0.0 => 1.0,
            Statistic::RSquared => sxy * sxy / (sxx * syy),
        })
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self.count.to_le_bytes());
        for variable in [&self.x, &self.y] {
            variable.sum.encode(out);
            variable.squares.encode(out);
            out.extend(variable.positive_infinities.to_le_bytes());
            out.extend(variable.negative_infinities.to_le_bytes());
        }
        self.products.encode(out);
    }

    /// Merges encoded sums into this group. Returns `None` if the bytes are corrupt.
    fn merge_encoded(&mut self, mut bytes: &[u8]) -> Option<()> {
        self.count += i64::from_le_bytes(take_bytes(&mut bytes)?);
        for variable in [&mut self.x, &mut self.y] {
            variable.sum.add_encoded(&mut bytes)?;
            variable.squares.add_encoded(&mut bytes)?;
            variable.positive_infinities += i64::from_le_bytes(take_bytes(&mut bytes)?);
            variable.negative_infinities += i64::from_le_bytes(take_bytes(&mut bytes)?);
        }
        self.products.add_encoded(&mut bytes)
    }
}

pub(super) struct RegressionAccumulator {
    statistic: Statistic,
    groups: Vec<PairSums>,
    heap_bytes: usize,
}

impl RegressionAccumulator {
    pub(super) fn new(statistic: Statistic) -> Self {
        Self { statistic, groups: Vec::new(), heap_bytes: 0 }
    }

    /// Adds (step 1) or retracts (step -1) each row, and calls `after_row` with the sums of its group.
    fn apply(
        &mut self,
        groups: &[u32],
        args: &[ArrayRef],
        step: impl Fn(usize) -> i8,
        mut after_row: impl FnMut(&PairSums),
    ) {
        let pairs = args[0].as_primitive::<Float64Type>().iter().zip(args[1].as_primitive::<Float64Type>());
        for (row, (group, pair)) in groups.iter().zip(pairs).enumerate() {
            let sums = &mut self.groups[*group as usize];
            if let (Some(y), Some(x)) = pair {
                self.heap_bytes -= sums.heap_bytes();
                sums.add(y, x, step(row).into());
                self.heap_bytes += sums.heap_bytes();
            }
            after_row(sums);
        }
    }
}

impl Accumulator for RegressionAccumulator {
    fn grow(&mut self, groups: usize) {
        if groups > self.groups.len() {
            self.groups.resize_with(groups, PairSums::default);
        }
    }

    fn update(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.apply(groups, args, |_| 1, |_| {});
        Ok(())
    }

    fn retract(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.apply(groups, args, |_| -1, |_| {});
        Ok(())
    }

    fn running_results(
        &mut self,
        groups: &[u32],
        args: &[ArrayRef],
        steps: Option<&[i8]>,
    ) -> OperatorResult<ArrayRef> {
        let statistic = self.statistic;
        let mut results = Vec::with_capacity(groups.len());
        let mut scratch = ExactNumber::default();
        let step = |row: usize| steps.map_or(1, |steps| steps[row]);
        self.apply(groups, args, step, |sums| results.push(sums.result(statistic, &mut scratch)));
        Ok(Arc::new(Float64Array::from(results)))
    }

    fn reset(&mut self, group: u32) {
        self.heap_bytes -= std::mem::take(&mut self.groups[group as usize]).heap_bytes();
    }

    fn renumber(&mut self, groups: &Renumbering) -> OperatorResult<()> {
        groups.apply(&mut self.groups);
        self.heap_bytes = self.groups.iter().map(PairSums::heap_bytes).sum();
        Ok(())
    }

    fn memory_bytes(&self, groups: usize) -> usize {
        vector_bytes(&self.groups, groups) + self.heap_bytes + groups * SUMS_PER_GROUP * BOX_OVERHEAD_BYTES
    }

    fn evaluate(&self, groups: &[u32]) -> OperatorResult<ArrayRef> {
        let mut scratch = ExactNumber::default();
        let result = |group: &u32| self.groups[*group as usize].result(self.statistic, &mut scratch);
        Ok(Arc::new(groups.iter().map(result).collect::<Float64Array>()))
    }

    fn state_types(&self) -> Vec<ArrowType> {
        vec![ArrowType::Binary]
    }

    fn state(&self, groups: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        let mut encoded = BinaryBuilder::with_capacity(groups.len(), 0);
        let mut bytes = Vec::new();
        for group in groups {
            bytes.clear();
            self.groups[*group as usize].encode(&mut bytes);
            encoded.append_value(&bytes);
        }
        Ok(vec![Arc::new(encoded.finish())])
    }

    fn merge(&mut self, groups: &[u32], state: &[ArrayRef]) -> OperatorResult<()> {
        let corrupt = || OperatorError::fatal("corrupt aggregate state: regression sums cannot be decoded");
        for (group, bytes) in groups.iter().zip(state[0].as_binary_opt::<i32>().ok_or_else(corrupt)?) {
            let Some(bytes) = bytes else { continue };
            let sums = &mut self.groups[*group as usize];
            self.heap_bytes -= sums.heap_bytes();
            let merged = sums.merge_encoded(bytes);
            self.heap_bytes += sums.heap_bytes();
            merged.ok_or_else(corrupt)?;
        }
        Ok(())
    }
}
