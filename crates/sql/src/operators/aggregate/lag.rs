//! The accumulator for LAG, which returns the value of an earlier row of the group, including NULLs.

use std::collections::VecDeque;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, Int32Array};
use arrow::datatypes::{DataType as ArrowType, Int32Type};
use streamkeeper_dataflow::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::rows::{RowCodec, list, list_type, unlist};
use super::{Accumulator, BOX_OVERHEAD_BYTES};

/// The last `offset + 1` values of each group, oldest first.
pub(super) struct LagAccumulator {
    codec: RowCodec,
    groups: Vec<LagGroup>,
    /// Bytes that the values have on the heap.
    heap: usize,
    offset: usize,
}

#[derive(Clone, Default)]
struct LagGroup {
    values: VecDeque<Box<[u8]>>,
    /// What there is before the first row.
    default: Option<Box<[u8]>>,
}

impl LagGroup {
    fn heap(&self) -> usize {
        self.values.iter().chain(&self.default).map(|value| heap_of(value)).sum()
    }
}

/// Bytes that a value has on the heap.
fn heap_of(value: &[u8]) -> usize {
    value.len() + 2 * BOX_OVERHEAD_BYTES
}

impl LagAccumulator {
    pub(super) fn new(argument: &ArrowType) -> OperatorResult<Self> {
        Ok(Self { codec: RowCodec::new(argument)?, groups: Vec::new(), heap: 0, offset: 1 })
    }

    fn set_default(&mut self, group: u32, value: &[u8]) {
        let replaced = self.groups[group as usize].default.replace(value.into());
        self.heap += heap_of(value);
        self.heap -= replaced.map_or(0, |value| heap_of(&value));
    }

    fn learn_offset(&mut self, offsets: Option<&ArrayRef>) -> OperatorResult<()> {
        let Some(offsets) = offsets.and_then(|offsets| offsets.as_primitive_opt::<Int32Type>()) else {
            return Ok(());
        };
        let Some(offset) = offsets.iter().flatten().next() else { return Ok(()) };
        self.offset = usize::try_from(offset).map_err(|_| {
            OperatorError::fatal(format!("the offset of LAG must be 0 or more, but is {offset}"))
        })?;
        Ok(())
    }
}

impl Accumulator for LagAccumulator {
    fn grow(&mut self, groups: usize) {
        if groups > self.groups.len() {
            self.groups.resize(groups, LagGroup::default());
        }
    }

    fn update(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.learn_offset(args.get(1))?;
        let rows = self.codec.encode(&args[0])?;
        let defaults = args.get(2).map(|defaults| self.codec.encode(defaults)).transpose()?;
        for (row, group) in groups.iter().enumerate() {
            let values = &mut self.groups[*group as usize].values;
            values.push_back(rows.row(row).data().into());
            self.heap += heap_of(rows.row(row).data());
            while values.len() > self.offset + 1 {
                self.heap -= values.pop_front().map_or(0, |value| heap_of(&value));
            }
            if let Some(defaults) = &defaults {
                self.set_default(*group, defaults.row(row).data());
            }
        }
        Ok(())
    }

    /// The rows that leave a frame are the oldest, and no more than those are kept anyway.
    fn retract(&mut self, _groups: &[u32], _args: &[ArrayRef]) -> OperatorResult<()> {
        Err(OperatorError::fatal("LAG was planned for insert-only input, but a row was retracted"))
    }

    fn reset(&mut self, group: u32) {
        self.heap -= std::mem::take(&mut self.groups[group as usize]).heap();
    }

    fn renumber(&mut self, groups: &Renumbering) -> OperatorResult<()> {
        groups.apply(&mut self.groups);
        self.heap = self.groups.iter().map(LagGroup::heap).sum();
        Ok(())
    }

    fn bytes(&self, groups: usize) -> usize {
        vector_bytes(&self.groups, groups) + self.heap
    }

    fn evaluate(&self, groups: &[u32]) -> OperatorResult<ArrayRef> {
        let value = |group: &u32| {
            let held = &self.groups[*group as usize];
            if held.values.len() > self.offset { held.values.front() } else { held.default.as_ref() }
        };
        self.codec.decode(groups.iter().map(|group| value(group).map(AsRef::as_ref)))
    }

    fn state_types(&self) -> Vec<ArrowType> {
        vec![list_type(&self.codec.data_type), ArrowType::Int32, self.codec.data_type.clone()]
    }

    fn state(&self, groups: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        let of = |group: &u32| &self.groups[*group as usize];
        let values =
            self.codec.decode(groups.iter().flat_map(|g| &of(g).values).map(|v| Some(v.as_ref())))?;
        let lists = list(values, groups.iter().map(|group| of(group).values.len()))?;
        let offsets = Int32Array::from(vec![i32::try_from(self.offset).unwrap_or(i32::MAX); groups.len()]);
        let defaults = self.codec.decode(groups.iter().map(|group| of(group).default.as_deref()))?;
        Ok(vec![lists, Arc::new(offsets), defaults])
    }

    fn merge(&mut self, groups: &[u32], state: &[ArrayRef]) -> OperatorResult<()> {
        let (values, owners) = unlist(&state[0], groups)?;
        self.learn_offset(state.get(1))?;
        self.update(&owners, &[values])?;
        let defaults = self.codec.encode(&state[2])?;
        for (row, group) in groups.iter().enumerate() {
            if state[2].is_valid(row) {
                self.set_default(*group, defaults.row(row).data());
            }
        }
        Ok(())
    }
}
