//! The accumulator for `bit_and`, `bit_or` and `bit_xor`. It counts the values that have each bit, so a value
//! can be retracted.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, Int64Array};
use arrow::compute::cast;
use arrow::datatypes::{DataType as ArrowType, Int64Type};
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::expr::aggregate::postgres::BitOperation;

use super::Accumulator;
use super::rows::{flatten_lists, list_column, list_type};

const BITS: usize = i64::BITS as usize;

/// For each bit, the number of values in which it is set. The last element is the total number of values.
#[derive(Clone)]
struct BitCounts([i64; BITS + 1]);

impl Default for BitCounts {
    fn default() -> Self {
        Self([0; BITS + 1])
    }
}

impl BitCounts {
    fn add(&mut self, value: i64, step: i64) {
        for (bit, count) in self.0[..BITS].iter_mut().enumerate() {
            *count += (value >> bit & 1) * step;
        }
        self.0[BITS] += step;
    }

    fn result(&self, operation: BitOperation) -> Option<i64> {
        let total = self.0[BITS];
        let is_set = |count: i64| match operation {
            BitOperation::And => count == total,
            BitOperation::Or => count > 0,
            BitOperation::Xor => count % 2 != 0,
        };
        let bits = self.0[..BITS].iter().rfold(0, |bits, count| bits << 1 | i64::from(is_set(*count)));
        (total > 0).then_some(bits)
    }
}

pub(super) struct BitsAccumulator {
    operation: BitOperation,
    result: ArrowType,
    groups: Vec<BitCounts>,
}

impl BitsAccumulator {
    pub(super) fn new(operation: BitOperation, result: ArrowType) -> Self {
        Self { operation, result, groups: Vec::new() }
    }

    /// Adds (step 1) or retracts (step -1) each row, and calls `after_row` with the counts of its group.
    fn apply(
        &mut self,
        groups: &[u32],
        args: &[ArrayRef],
        step: impl Fn(usize) -> i8,
        mut after_row: impl FnMut(&BitCounts),
    ) -> OperatorResult<()> {
        let values = cast(&args[0], &ArrowType::Int64)?;
        for (row, (group, value)) in groups.iter().zip(values.as_primitive::<Int64Type>()).enumerate() {
            let counts = &mut self.groups[*group as usize];
            if let Some(value) = value {
                counts.add(value, step(row).into());
            }
            after_row(counts);
        }
        Ok(())
    }
}

impl Accumulator for BitsAccumulator {
    fn grow(&mut self, groups: usize) {
        if groups > self.groups.len() {
            self.groups.resize_with(groups, BitCounts::default);
        }
    }

    fn update(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.apply(groups, args, |_| 1, |_| {})
    }

    fn retract(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.apply(groups, args, |_| -1, |_| {})
    }

    fn running_results(
        &mut self,
        groups: &[u32],
        args: &[ArrayRef],
        steps: Option<&[i8]>,
    ) -> OperatorResult<ArrayRef> {
        let operation = self.operation;
        let mut results = Vec::with_capacity(groups.len());
        let step = |row: usize| steps.map_or(1, |steps| steps[row]);
        self.apply(groups, args, step, |counts| results.push(counts.result(operation)))?;
        Ok(cast(&Int64Array::from(results), &self.result)?)
    }

    fn reset(&mut self, group: u32) {
        self.groups[group as usize] = BitCounts::default();
    }

    fn renumber(&mut self, groups: &Renumbering) -> OperatorResult<()> {
        groups.apply(&mut self.groups);
        Ok(())
    }

    fn memory_bytes(&self, groups: usize) -> usize {
        vector_bytes(&self.groups, groups)
    }

    fn evaluate(&self, groups: &[u32]) -> OperatorResult<ArrayRef> {
        let results = groups.iter().map(|group| self.groups[*group as usize].result(self.operation));
        Ok(cast(&results.collect::<Int64Array>(), &self.result)?)
    }

    fn state_types(&self) -> Vec<ArrowType> {
        vec![list_type(&ArrowType::Int64)]
    }

    fn state(&self, groups: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        let counts = groups.iter().flat_map(|group| self.groups[*group as usize].0);
        Ok(vec![list_column(
            Arc::new(Int64Array::from_iter_values(counts)),
            groups.iter().map(|_| BITS + 1),
        )?])
    }

    fn merge(&mut self, groups: &[u32], state: &[ArrayRef]) -> OperatorResult<()> {
        let (counts, count_groups) = flatten_lists(&state[0], groups)?;
        let counts = counts
            .as_primitive_opt::<Int64Type>()
            .ok_or_else(|| OperatorError::fatal("corrupt aggregate state: bit counts are not integers"))?;
        for (at, (group, count)) in count_groups.iter().zip(counts.values()).enumerate() {
            self.groups[*group as usize].0[at % (BITS + 1)] += count;
        }
        Ok(())
    }
}
