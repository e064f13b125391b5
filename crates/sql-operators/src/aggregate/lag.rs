//! The accumulator for LAG, which returns the value of an earlier row of the group, including NULLs.

use std::collections::VecDeque;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, Int32Array};
use arrow::datatypes::DataType as ArrowType;
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::rows::{flatten_lists, list_column, list_type};
use super::values::{ResultBuffer, ValueCodec};
use super::{Accumulator, BOX_OVERHEAD_BYTES, growth};

/// Stores the last `offset + 1` values of each group, oldest first. An offset that may reach a discarded
/// value is an error.
pub(super) struct LagAccumulator {
    codec: ValueCodec,
    groups: Vec<LagGroup>,
    /// The heap memory of the values, in bytes.
    heap_bytes: usize,
}

#[derive(Clone, Default)]
struct LagGroup {
    values: VecDeque<Box<[u8]>>,
    /// The result when the offset reaches before the first row.
    default: Option<Box<[u8]>>,
    /// The offset of the latest row.
    offset: usize,
}

impl LagGroup {
    /// Fails if the next row's offset may reach a value that has been discarded.
    fn check_reach(&self, offset: usize) -> OperatorResult<()> {
        let may_have_discarded = self.values.len() > self.offset;
        if may_have_discarded && offset > self.values.len() {
            return Err(OperatorError::fatal(format!(
                "the offset of LAG has grown from {} to {offset}, but a stream retains only the rows within the \
                 previous offset: use a constant offset, or batch mode",
                self.offset
            )));
        }
        Ok(())
    }

    fn heap_bytes(&self) -> usize {
        self.values.iter().chain(&self.default).map(|value| heap_bytes(value)).sum()
    }
}

fn heap_bytes(value: &[u8]) -> usize {
    value.len() + 2 * BOX_OVERHEAD_BYTES
}

impl LagAccumulator {
    pub(super) fn new(argument: &ArrowType) -> OperatorResult<Self> {
        Ok(Self { codec: ValueCodec::new(argument)?, groups: Vec::new(), heap_bytes: 0 })
    }

    fn set_default(&mut self, group: u32, value: &[u8]) {
        let default = &mut self.groups[group as usize].default;
        if default.as_deref() != Some(value) {
            self.heap_bytes += heap_bytes(value);
            self.heap_bytes -= default.replace(value.into()).map_or(0, |value| heap_bytes(&value));
        }
    }

    fn push(&mut self, group: u32, value: &[u8], offset: usize) -> OperatorResult<()> {
        self.groups[group as usize].offset = offset;
        let values = &mut self.groups[group as usize].values;
        let mut oldest = None;
        while values.len() > offset {
            oldest = values.pop_front();
            self.heap_bytes -= oldest.as_deref().map_or(0, heap_bytes);
        }
        self.heap_bytes += heap_bytes(value);
        let stored = match oldest.filter(|oldest| oldest.len() == value.len()) {
            Some(mut reused) => {
                reused.copy_from_slice(value);
                reused
            }
            None => value.into(),
        };
        growth::push_value(values, stored)
    }

    /// Adds the rows that `is_added` selects, and calls `after_row` with the group of each row.
    fn add(
        &mut self,
        groups: &[u32],
        args: &[ArrayRef],
        is_added: impl Fn(usize) -> bool,
        mut after_row: impl FnMut(&Self, u32) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let offsets = args.get(1).and_then(|offsets| offsets.as_primitive_opt());
        let values = self.codec.encode(&args[0])?;
        let defaults = args.get(2).map(|defaults| self.codec.encode(defaults)).transpose()?;

        for (row, group) in groups.iter().enumerate() {
            if is_added(row) {
                let offset = offset_at(offsets, row)?;
                self.groups[*group as usize].check_reach(offset)?;
                self.push(*group, values.get(row), offset)?;
                defaults.iter().for_each(|defaults| self.set_default(*group, defaults.get(row)));
            }
            after_row(self, *group)?;
        }
        Ok(())
    }

    fn result(&self, group: u32) -> Option<&[u8]> {
        let LagGroup { values, default, offset } = &self.groups[group as usize];
        if values.len() > *offset { values.front() } else { default.as_ref() }.map(AsRef::as_ref)
    }
}

/// The offset of a row. It is 1 by default.
fn offset_at(offsets: Option<&Int32Array>, row: usize) -> OperatorResult<usize> {
    let offset = offsets.filter(|offsets| offsets.is_valid(row)).map_or(1, |offsets| offsets.value(row));
    usize::try_from(offset)
        .map_err(|_| OperatorError::fatal(format!("the offset of LAG must be 0 or more, but is {offset}")))
}

impl Accumulator for LagAccumulator {
    fn grow(&mut self, groups: usize) {
        if groups > self.groups.len() {
            self.groups.resize(groups, LagGroup::default());
        }
    }

    fn update(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.add(groups, args, |_| true, |_, _| Ok(()))
    }

    /// Always fails, because LAG is only planned for insert-only input.
    fn retract(&mut self, _groups: &[u32], _args: &[ArrayRef]) -> OperatorResult<()> {
        Err(OperatorError::fatal("LAG was planned for insert-only input, but a row was retracted"))
    }

    fn reset(&mut self, group: u32) {
        self.heap_bytes -= std::mem::take(&mut self.groups[group as usize]).heap_bytes();
    }

    fn renumber(&mut self, groups: &Renumbering) -> OperatorResult<()> {
        groups.apply(&mut self.groups);
        self.heap_bytes = self.groups.iter().map(LagGroup::heap_bytes).sum();
        Ok(())
    }

    fn memory_bytes(&self, groups: usize) -> usize {
        vector_bytes(&self.groups, groups) + self.heap_bytes
    }

    fn evaluate(&self, groups: &[u32]) -> OperatorResult<ArrayRef> {
        self.codec.decode(groups.iter().map(|group| self.result(*group)))
    }

    fn state_types(&self) -> Vec<ArrowType> {
        vec![list_type(&self.codec.data_type), ArrowType::Int32, self.codec.data_type.clone()]
    }

    fn state(&self, groups: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        let group_at = |group: &u32| &self.groups[*group as usize];
        let values =
            self.codec.decode(groups.iter().flat_map(|g| &group_at(g).values).map(|v| Some(v.as_ref())))?;
        let lists = list_column(values, groups.iter().map(|group| group_at(group).values.len()))?;
        let offsets = Int32Array::from_iter_values(groups.iter().map(|group| group_at(group).offset as i32));
        let defaults = self.codec.decode(groups.iter().map(|group| group_at(group).default.as_deref()))?;
        Ok(vec![lists, Arc::new(offsets), defaults])
    }

    fn merge(&mut self, groups: &[u32], state: &[ArrayRef]) -> OperatorResult<()> {
        let (values, value_groups) = flatten_lists(&state[0], groups)?;
        for (row, group) in groups.iter().enumerate() {
            self.groups[*group as usize].offset = offset_at(state[1].as_primitive_opt(), row)?;
        }
        let values = self.codec.encode(&values)?;
        for (row, group) in value_groups.iter().enumerate() {
            self.push(*group, values.get(row), self.groups[*group as usize].offset)?;
        }
        let defaults = self.codec.encode(&state[2])?;
        for (row, group) in groups.iter().enumerate() {
            if state[2].is_valid(row) {
                self.set_default(*group, defaults.get(row));
            }
        }
        Ok(())
    }

    fn running_results(
        &mut self,
        groups: &[u32],
        args: &[ArrayRef],
        steps: Option<&[i8]>,
    ) -> OperatorResult<ArrayRef> {
        if steps.is_some_and(|steps| steps.contains(&-1)) {
            self.retract(groups, args)?;
        }
        let mut results = ResultBuffer::default();
        let is_added = |row: usize| steps.is_none_or(|steps| steps[row] != 0);
        self.add(groups, args, is_added, |lag, group| results.push(lag.result(group)))?;
        self.codec.finish(results)
    }
}
