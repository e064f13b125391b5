//! Runs an aggregate UDF whose exceptions become [failed results](streamkeeper_sql_expr::expr::failed_results).
//!
//! A change on which the UDF throws is *withheld*: it is stored beside the group's accumulator, and the group has
//! no valid result meanwhile. The opposite change cancels it. Any other change may have removed the cause, and so
//! leads to a retry.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, BinaryArray, StringArray, StructArray, new_null_array};
use arrow::compute::concat;
use arrow::datatypes::{DataType as ArrowType, Fields};
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::expr::failed_results::ResultFailure;
use streamkeeper_sql_expr::spec::AggregateCall;

use super::Accumulator;
use super::user_defined::UdfAccumulator;
use super::withheld_changes::{self, WithheldChange};

pub(super) struct TolerantUdfAccumulator {
    inner: UdfAccumulator,
    /// The value and the error.
    result_fields: Fields,
    /// The withheld changes by group, oldest first. No list is empty.
    withheld: BTreeMap<u32, Vec<WithheldChange>>,
    withheld_bytes: usize,
}

/// Separates the error that a row's values have caused from one that fails the task.
fn attempt<T>(result: OperatorResult<T>) -> OperatorResult<Result<T, OperatorError>> {
    match result {
        Err(error) if !error.is_bad_row() => Err(error),
        result => Ok(result),
    }
}

impl TolerantUdfAccumulator {
    pub(super) fn new(inner: UdfAccumulator, call: &AggregateCall) -> Self {
        let ArrowType::Struct(result_fields) =
            ResultFailure::Exception.column_type(&call.data_type).to_arrow()
        else {
            unreachable!("the result of a tolerant UDF is a ROW")
        };
        Self { inner, result_fields, withheld: BTreeMap::new(), withheld_bytes: 0 }
    }

    fn valid_results(&self, values: ArrayRef) -> OperatorResult<ArrayRef> {
        let errors = new_null_array(&ArrowType::Utf8, values.len());
        Ok(Arc::new(StructArray::try_new(self.result_fields.clone(), vec![values, errors], None)?))
    }

    fn failed_result(&self, message: &str) -> OperatorResult<ArrayRef> {
        let value = new_null_array(self.result_fields[0].data_type(), 1);
        let error = Arc::new(StringArray::from(vec![message]));
        Ok(Arc::new(StructArray::try_new(self.result_fields.clone(), vec![value, error], None)?))
    }

    fn first_withheld(&self, groups: &[u32]) -> Option<&WithheldChange> {
        groups.iter().find_map(|group| self.withheld.get(group)?.first())
    }

    fn withhold(&mut self, group: u32, change: WithheldChange) {
        self.withheld_bytes += change.num_bytes();
        self.withheld.entry(group).or_default().push(change);
    }

    fn release(&mut self, group: u32, index: usize) {
        let Some(changes) = self.withheld.get_mut(&group) else { return };
        self.withheld_bytes -= changes.remove(index).num_bytes();
        if changes.is_empty() {
            self.withheld.remove(&group);
        }
    }

    /// Applies rows in order, and bisects them if that fails. Returns the result after each if `gives_values` is set.
    fn apply(
        &mut self,
        groups: &[u32],
        args: &ArrayRef,
        steps: &[i8],
        gives_values: bool,
    ) -> OperatorResult<ArrayRef> {
        if self.first_withheld(groups).is_none() {
            let applied =
                self.inner.apply_rows(groups, std::slice::from_ref(args), |row| steps[row], gives_values);
            if let Ok(values) = attempt(applied)? {
                return self.valid_results(values);
            }
        }

        interrupt::check()?;
        if let [group] = groups {
            self.apply_one(*group, args, steps[0])?;
            return self.evaluate(if gives_values { groups } else { &[] });
        }
        let half = groups.len() / 2;
        let first = self.apply(&groups[..half], &args.slice(0, half), &steps[..half], gives_values)?;
        let rest = args.slice(half, groups.len() - half);
        let second = self.apply(&groups[half..], &rest, &steps[half..], gives_values)?;
        Ok(concat(&[&first, &second])?)
    }

    fn apply_one(&mut self, group: u32, args: &ArrayRef, step: i8) -> OperatorResult<()> {
        if step == 0 {
            return Ok(());
        }

        let mut withheld = self.withheld.get(&group).into_iter().flatten();
        if let Some(opposite) = withheld.position(|change| change.step == -step && change.args.eq(args)) {
            self.release(group, opposite);
        } else if let Err(error) = self.call_udf(group, args, step)? {
            self.withhold(group, WithheldChange::new(args, step, &error)?);
            return Ok(());
        }

        while let Some(oldest) = self.first_withheld(&[group]).cloned()
            && self.call_udf(group, &oldest.args, oldest.step)?.is_ok()
        {
            self.release(group, 0);
        }
        Ok(())
    }

    fn call_udf(
        &mut self,
        group: u32,
        args: &ArrayRef,
        step: i8,
    ) -> OperatorResult<Result<(), OperatorError>> {
        attempt(self.inner.apply_rows(&[group], std::slice::from_ref(args), |_| step, false).map(drop))
    }
}

impl Accumulator for TolerantUdfAccumulator {
    fn grow(&mut self, groups: usize) {
        self.inner.grow(groups);
    }

    fn update(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.apply(groups, &args[0], &vec![1; groups.len()], false).map(drop)
    }

    fn retract(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.apply(groups, &args[0], &vec![-1; groups.len()], false).map(drop)
    }

    fn running_results(
        &mut self,
        groups: &[u32],
        args: &[ArrayRef],
        steps: Option<&[i8]>,
    ) -> OperatorResult<ArrayRef> {
        self.apply(groups, &args[0], steps.unwrap_or(&vec![1; groups.len()]), true)
    }

    fn reset(&mut self, group: u32) {
        self.inner.reset(group);
        for change in self.withheld.remove(&group).into_iter().flatten() {
            self.withheld_bytes -= change.num_bytes();
        }
    }

    fn renumber(&mut self, groups: &Renumbering) -> OperatorResult<()> {
        self.withheld_bytes = 0;
        for (old, changes) in std::mem::take(&mut self.withheld) {
            if let Some(new) = groups.get(old) {
                changes.into_iter().for_each(|change| self.withhold(new, change));
            }
        }
        self.inner.renumber(groups)
    }

    fn memory_bytes(&self, groups: usize) -> usize {
        self.inner.memory_bytes(groups) + self.withheld_bytes
    }

    fn evaluate(&self, groups: &[u32]) -> OperatorResult<ArrayRef> {
        let message = match self.first_withheld(groups) {
            Some(change) => change.message.clone(),
            None => match attempt(self.inner.evaluate(groups))? {
                Ok(values) => return self.valid_results(values),
                Err(error) => error.to_string(),
            },
        };
        if groups.len() == 1 {
            return self.failed_result(&message);
        }

        let (first, second) = groups.split_at(groups.len() / 2);
        Ok(concat(&[&self.evaluate(first)?, &self.evaluate(second)?])?)
    }

    fn state_types(&self) -> Vec<ArrowType> {
        self.inner.state_types()
    }

    fn state(&self, groups: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        let state = self.inner.state(groups)?;
        if self.first_withheld(groups).is_none() {
            return Ok(state);
        }

        let mut values = Vec::new();
        for (group, accumulator) in groups.iter().zip(state[0].as_binary::<i32>()) {
            values.push(match self.withheld.get(group) {
                Some(changes) => Some(withheld_changes::encode(accumulator, changes)?),
                None => accumulator.map(<[u8]>::to_vec),
            });
        }
        Ok(vec![Arc::new(BinaryArray::from_iter(values))])
    }

    fn merge(&mut self, groups: &[u32], state: &[ArrayRef]) -> OperatorResult<()> {
        let values = state.first().and_then(|state| state.as_binary_opt::<i32>());
        let Some(values) = values.filter(|values| values.iter().flatten().any(withheld_changes::is_encoded))
        else {
            return self.inner.merge(groups, state);
        };

        for (row, (group, value)) in groups.iter().zip(values).enumerate() {
            let (accumulator, changes) = match value {
                Some(bytes) if withheld_changes::is_encoded(bytes) => withheld_changes::decode(bytes)?,
                _ => (state[0].slice(row, 1), Vec::new()),
            };
            self.inner.merge(&[*group], &[accumulator])?;
            changes.into_iter().for_each(|change| self.withhold(*group, change));
        }
        Ok(())
    }
}
