//! Runs an aggregate UDF that has its own accumulators. The operator stores the accumulators in serialized
//! form, and sends them to the UDF together with the rows of their groups.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, BinaryArray, new_empty_array};
use arrow::datatypes::DataType as ArrowType;
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::batch_size;
use streamkeeper_sql_expr::expr::EvalError;
use streamkeeper_sql_expr::udf::{Accumulate, AccumulatorInput, UserFunction};
use streamkeeper_types::map_entries::reject_null_keys;

use super::{Accumulator, BOX_OVERHEAD_BYTES, RESULTS_LABEL};

pub(super) struct UdfAccumulator {
    function: Arc<UserFunction>,
    result: ArrowType,
    /// The serialized accumulator of each group, or `None` before its first row.
    accumulators: Vec<Option<Box<[u8]>>>,
    heap_bytes: usize,
}

impl UdfAccumulator {
    pub(super) fn new(function: Arc<UserFunction>, result: ArrowType) -> Self {
        Self { function, result, accumulators: Vec::new(), heap_bytes: 0 }
    }

    fn invoke<T>(&self, invoke: impl FnOnce(&dyn Accumulate) -> Result<T, EvalError>) -> OperatorResult<T> {
        let no_accumulators = || Err(EvalError::new("the function has no accumulators"));
        let outcome = self.function.evaluation.accumulation().map_or_else(no_accumulators, invoke);
        outcome.map_err(|error| error.context(&self.function.name).into_task_failure())
    }

    fn serialized_accumulators(&self, groups: &[u32]) -> OperatorResult<ArrayRef> {
        let accumulators = || groups.iter().map(|group| self.accumulators[*group as usize].as_deref());
        let _reservation = batch_size::reserve(accumulators().map(heap_bytes).sum(), RESULTS_LABEL)?;
        Ok(Arc::new(BinaryArray::from_iter(accumulators())))
    }

    fn set(&mut self, group: u32, bytes: Option<&[u8]>) {
        let stored = &mut self.accumulators[group as usize];
        self.heap_bytes = self.heap_bytes + heap_bytes(bytes) - heap_bytes(stored.as_deref());
        match (stored.as_deref_mut(), bytes) {
            (Some(stored), Some(bytes)) if stored.len() == bytes.len() => stored.copy_from_slice(bytes),
            _ => *stored = bytes.map(Box::from),
        }
    }

    /// If it fails, no accumulator has changed.
    pub(super) fn apply_rows(
        &mut self,
        groups: &[u32],
        args: &[ArrayRef],
        step: impl Fn(usize) -> i8,
        gives_values: bool,
    ) -> OperatorResult<ArrayRef> {
        let (Some(args), false) = (args.first(), groups.is_empty()) else {
            return Ok(new_empty_array(&self.result));
        };
        reject_null_keys(args, "the argument of a UDF")
            .map_err(|error| OperatorError::fatal(error).of_bad_row())?;

        let mut touched = groups.to_vec();
        touched.sort_unstable();
        touched.dedup();
        let position = |group: &u32| touched.partition_point(|other| other < group) as u32;
        let steps: Vec<_> =
            groups.iter().enumerate().map(|(row, group)| (position(group), step(row))).collect();

        let rows = AccumulatorInput { args, steps: &steps, gives_values };
        let accumulators = self.serialized_accumulators(&touched)?;
        let [changed, values] = self.invoke(|function| function.change(accumulators, rows))?;
        let _reservation = batch_size::reserve(batch_size::array_bytes(&changed), RESULTS_LABEL)?;
        touched.iter().zip(changed.as_binary::<i32>()).for_each(|(group, bytes)| self.set(*group, bytes));
        Ok(values)
    }
}

fn heap_bytes(bytes: Option<&[u8]>) -> usize {
    bytes.map_or(0, |bytes| bytes.len() + BOX_OVERHEAD_BYTES)
}

impl Accumulator for UdfAccumulator {
    fn grow(&mut self, groups: usize) {
        self.accumulators.resize(groups.max(self.accumulators.len()), None);
    }

    fn update(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.apply_rows(groups, args, |_| 1, false).map(drop)
    }

    fn retract(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.apply_rows(groups, args, |_| -1, false).map(drop)
    }

    fn reset(&mut self, group: u32) {
        self.set(group, None);
    }

    fn renumber(&mut self, groups: &Renumbering) -> OperatorResult<()> {
        groups.apply(&mut self.accumulators);
        self.heap_bytes = self.accumulators.iter().map(|bytes| heap_bytes(bytes.as_deref())).sum();
        Ok(())
    }

    fn memory_bytes(&self, groups: usize) -> usize {
        vector_bytes(&self.accumulators, groups) + self.heap_bytes
    }

    fn evaluate(&self, groups: &[u32]) -> OperatorResult<ArrayRef> {
        if groups.is_empty() {
            return Ok(new_empty_array(&self.result));
        }
        let accumulators = self.serialized_accumulators(groups)?;
        self.invoke(|function| function.values(accumulators))
    }

    fn state_types(&self) -> Vec<ArrowType> {
        vec![ArrowType::Binary]
    }

    fn state(&self, groups: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        Ok(vec![self.serialized_accumulators(groups)?])
    }

    /// Merges state into groups, which must be empty, because a UDF need not implement merging. The planner
    /// uses a UDF only in plans that never merge into a non-empty group.
    fn merge(&mut self, groups: &[u32], state: &[ArrayRef]) -> OperatorResult<()> {
        let state_error =
            |what| OperatorError::fatal(format!("the accumulators of {} {what}", self.function.name));
        let state = state.first().and_then(|state| state.as_binary_opt::<i32>());
        let state = state.ok_or_else(|| state_error("are corrupt"))?;

        if state.iter().flatten().any(super::withheld_changes::is_encoded) {
            return Err(state_error("have rows on which it has failed").of_bad_row());
        }

        let is_occupied =
            |(row, group): (usize, &u32)| state.is_valid(row) && self.accumulators[*group as usize].is_some();
        if groups.iter().enumerate().any(is_occupied) {
            return Err(state_error("cannot be merged"));
        }

        for (group, bytes) in groups.iter().zip(state).filter(|(_, bytes)| bytes.is_some()) {
            self.set(*group, bytes);
        }
        Ok(())
    }

    fn running_results(
        &mut self,
        groups: &[u32],
        args: &[ArrayRef],
        steps: Option<&[i8]>,
    ) -> OperatorResult<ArrayRef> {
        self.apply_rows(groups, args, |row| steps.map_or(1, |steps| steps[row]), true)
    }
}
