//! Accumulators for STDDEV and VAR. They track the count, the mean and the sum of squared deviations, which
//! are updated per value and merged pairwise.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, Float64Array};
use arrow::compute::cast;
use arrow::datatypes::{DataType as ArrowType, Float64Type};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;

use super::Accumulator;

#[derive(Debug, Clone, Copy, Default)]
struct Moments {
    count: f64,
    mean: f64,
    /// The sum of the squared deviations from the mean.
    squares: f64,
}

impl Moments {
    fn add(&mut self, value: f64) {
        self.count += 1.0;
        let delta = value - self.mean;
        self.mean += delta / self.count;
        self.squares += delta * (value - self.mean);
    }

    fn retract(&mut self, value: f64) {
        if self.count <= 1.0 {
            *self = Self::default();
            return;
        }
        self.count -= 1.0;
        let delta = value - self.mean;
        self.mean -= delta / self.count;
        self.squares -= delta * (value - self.mean);
    }
}

pub(super) struct Variance {
    groups: Vec<Moments>,
    function: AggregateFunction,
    result: ArrowType,
}

impl Variance {
    pub(super) fn new(function: AggregateFunction, result: ArrowType) -> Self {
        Self { groups: Vec::new(), function, result }
    }

    /// Adds (step 1) or retracts (step -1) each row, and calls `after_row` with its group.
    fn apply(
        &mut self,
        groups: &[u32],
        values: &ArrayRef,
        step: impl Fn(usize) -> i8,
        mut after_row: impl FnMut(&Self, u32),
    ) -> OperatorResult<()> {
        let values = cast(values, &ArrowType::Float64)?;
        for (row, (group, value)) in groups.iter().zip(values.as_primitive::<Float64Type>()).enumerate() {
            match (step(row), value) {
                (0, _) | (_, None) => {}
                (1, Some(value)) => self.groups[*group as usize].add(value),
                (_, Some(value)) => self.groups[*group as usize].retract(value),
            }
            after_row(self, *group);
        }
        Ok(())
    }

    fn result(&self, group: u32) -> Option<f64> {
        let moments = self.groups[group as usize];
        result(self.function, moments.count, moments.squares)
    }
}

/// The result of `function` for `count` values whose squared deviations add up to `squares`.
pub(super) fn result(function: AggregateFunction, count: f64, squares: f64) -> Option<f64> {
    let is_sample = matches!(function, AggregateFunction::StddevSamp | AggregateFunction::VarSamp);
    let is_stddev = matches!(function, AggregateFunction::StddevSamp | AggregateFunction::StddevPop);
    let divisor = if is_sample { count - 1.0 } else { count };
    let variance = (divisor > 0.0).then(|| squares / divisor)?;
    // Use `powf` instead of `sqrt`, because Flink computes the square root as POWER(x, 0.5).
    Some(if is_stddev { variance.powf(0.5) } else { variance })
}

impl Accumulator for Variance {
    fn grow(&mut self, groups: usize) {
        if groups > self.groups.len() {
            self.groups.resize(groups, Moments::default());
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
        let step = |row: usize| steps.map_or(1, |steps| steps[row]);
        self.apply(groups, &args[0], step, |this, group| results.push(this.result(group)))?;
        Ok(cast(&Float64Array::from(results), &self.result)?)
    }

    fn reset(&mut self, group: u32) {
        self.groups[group as usize] = Moments::default();
    }

    fn renumber(&mut self, groups: &Renumbering) -> OperatorResult<()> {
        groups.apply(&mut self.groups);
        Ok(())
    }

    fn memory_bytes(&self, groups: usize) -> usize {
        vector_bytes(&self.groups, groups)
    }

    fn evaluate(&self, groups: &[u32]) -> OperatorResult<ArrayRef> {
        let values: Float64Array = groups.iter().map(|group| self.result(*group)).collect();
        Ok(cast(&values, &self.result)?)
    }

    fn state_types(&self) -> Vec<ArrowType> {
        vec![ArrowType::Float64; 3]
    }

    fn state(&self, groups: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        let column = |pick: fn(&Moments) -> f64| -> ArrayRef {
            Arc::new(Float64Array::from_iter_values(groups.iter().map(|g| pick(&self.groups[*g as usize]))))
        };
        Ok(vec![column(|m| m.count), column(|m| m.mean), column(|m| m.squares)])
    }

    fn merge(&mut self, groups: &[u32], state: &[ArrayRef]) -> OperatorResult<()> {
        let [counts, means, squares] = [0, 1, 2].map(|i| state[i].as_primitive::<Float64Type>().values());
        for (row, group) in groups.iter().enumerate() {
            let m = &mut self.groups[*group as usize];
            let count = m.count + counts[row];
            if m.count == 0.0 {
                // The group is empty, so copy the incoming moments. The merge formula would add rounding
                // errors.
                *m = Moments { count, mean: means[row], squares: squares[row] };
            } else if counts[row] > 0.0 {
                let delta = means[row] - m.mean;
                m.squares += squares[row] + delta * delta * m.count * counts[row] / count;
                m.mean += delta * counts[row] / count;
                m.count = count;
            }
        }
        Ok(())
    }
}
