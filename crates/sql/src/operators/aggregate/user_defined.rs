//! Runs a user-defined aggregate function that has its own accumulators. They are stored here in serialized
//! form, and sent to the function together with the rows of their groups.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, BinaryArray, new_empty_array};
use arrow::datatypes::DataType as ArrowType;
use streamkeeper_dataflow::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::map_entries::reject_null_keys;

use super::{Accumulator, BOX_OVERHEAD_BYTES};
use crate::expr::EvalError;
use crate::udf::{Accumulate, AccumulatorInput, UserFunction, task_failure};

pub(super) struct UdfAccumulator {
    function: Arc<UserFunction>,
    result: ArrowType,
    /// By group; `None`: it has had no row.
    accumulators: Vec<Option<Box<[u8]>>>,
    heap: usize,
}

impl UdfAccumulator {
    pub(super) fn new(function: Arc<UserFunction>, result: ArrowType) -> Self {
        Self { function, result, accumulators: Vec::new(), heap: 0 }
    }

    fn ask<T>(&self, ask: impl FnOnce(&dyn Accumulate) -> Result<T, EvalError>) -> OperatorResult<T> {
        let none = || Err(EvalError("the function has no accumulators".into()));
        let answer = self.function.evaluation.accumulation().map_or_else(none, ask);
        answer.map_err(|error| task_failure(format!("{}: {error}", self.function.name)))
    }

    fn of(&self, groups: &[u32]) -> ArrayRef {
        Arc::new(BinaryArray::from_iter(
            groups.iter().map(|group| self.accumulators[*group as usize].as_deref()),
        ))
    }

    fn set(&mut self, group: u32, bytes: Option<&[u8]>) {
        let kept = &mut self.accumulators[group as usize];
        self.heap = self.heap + on_heap(bytes) - on_heap(kept.as_deref());
        match (kept.as_deref_mut(), bytes) {
            (Some(kept), Some(bytes)) if kept.len() == bytes.len() => kept.copy_from_slice(bytes),
            _ => *kept = bytes.map(Box::from),
        }
    }

    fn change(
        &mut self,
        groups: &[u32],
        args: &[ArrayRef],
        step: impl Fn(usize) -> i8,
        gives_values: bool,
    ) -> OperatorResult<ArrayRef> {
        let (Some(args), false) = (args.first(), groups.is_empty()) else {
            return Ok(new_empty_array(&self.result));
        };
        reject_null_keys(args, "the argument of a UDF").map_err(OperatorError::fatal)?;
        let mut touched = groups.to_vec();
        touched.sort_unstable();
        touched.dedup();
        let place = |group: &u32| touched.partition_point(|other| other < group) as u32;
        let steps: Vec<_> = groups.iter().enumerate().map(|(row, group)| (place(group), step(row))).collect();
        let rows = AccumulatorInput { args, steps: &steps, gives_values };
        let [changed, values] = self.ask(|function| function.change(self.of(&touched), rows))?;
        touched.iter().zip(changed.as_binary::<i32>()).for_each(|(group, bytes)| self.set(*group, bytes));
        Ok(values)
    }
}

fn on_heap(bytes: Option<&[u8]>) -> usize {
    bytes.map_or(0, |bytes| bytes.len() + BOX_OVERHEAD_BYTES)
}

impl Accumulator for UdfAccumulator {
    fn grow(&mut self, groups: usize) {
        self.accumulators.resize(groups.max(self.accumulators.len()), None);
    }

    fn update(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.change(groups, args, |_| 1, false).map(drop)
    }

    fn retract(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.change(groups, args, |_| -1, false).map(drop)
    }

    fn reset(&mut self, group: u32) {
        self.set(group, None);
    }

    fn renumber(&mut self, groups: &Renumbering) -> OperatorResult<()> {
        groups.apply(&mut self.accumulators);
        self.heap = self.accumulators.iter().map(|bytes| on_heap(bytes.as_deref())).sum();
        Ok(())
    }

    fn bytes(&self, groups: usize) -> usize {
        vector_bytes(&self.accumulators, groups) + self.heap
    }

    fn evaluate(&self, groups: &[u32]) -> OperatorResult<ArrayRef> {
        if groups.is_empty() {
            return Ok(new_empty_array(&self.result));
        }
        self.ask(|function| function.values(self.of(groups)))
    }

    fn state_types(&self) -> Vec<ArrowType> {
        vec![ArrowType::Binary]
    }

    fn state(&self, groups: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        Ok(vec![self.of(groups)])
    }

    /// Only into groups that are empty: a function need not know how to merge, and is planned only where that is enough.
    fn merge(&mut self, groups: &[u32], state: &[ArrayRef]) -> OperatorResult<()> {
        let wrong = |what| OperatorError::fatal(format!("the accumulators of {} {what}", self.function.name));
        let state = state.first().and_then(|state| state.as_binary_opt::<i32>());
        let state = state.ok_or_else(|| wrong("are corrupt"))?;
        let is_taken =
            |(row, group): (usize, &u32)| state.is_valid(row) && self.accumulators[*group as usize].is_some();
        if groups.iter().enumerate().any(is_taken) {
            return Err(wrong("cannot be merged"));
        }
        for (group, bytes) in groups.iter().zip(state).filter(|(_, bytes)| bytes.is_some()) {
            self.set(*group, bytes);
        }
        Ok(())
    }

    fn running(
        &mut self,
        groups: &[u32],
        args: &[ArrayRef],
        steps: Option<&[i8]>,
    ) -> OperatorResult<ArrayRef> {
        self.change(groups, args, |row| steps.map_or(1, |steps| steps[row]), true)
    }
}
