//! Aggregate functions that return a BITMAP or its cardinality. They count the rows that contain each
//! integer, so they support retraction.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, BinaryArray, Int32Array, Int64Array};
use arrow::datatypes::{DataType as ArrowType, Int8Type, Int16Type, Int32Type, Int64Type};
use roaring::RoaringBitmap;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::expr::functions::bitmap::{read, write};

use super::rows::{flatten_lists, list_column, list_type};
use super::{Accumulator, TREE_ENTRY_BYTES, growth, running_row_by_row};

/// The set operation that combines the bitmaps: OR, AND or XOR.
#[derive(Debug, Clone, Copy)]
pub(super) enum BitmapOperation {
    /// The integers that occur in any row.
    Or,
    /// The integers that occur in all rows.
    And,
    /// The integers that occur in an odd number of rows.
    Xor,
}

#[derive(Debug, Clone, Default)]
struct BitmapGroup {
    rows: i64,
    /// For each integer, the number of rows that contain it.
    numbers: BTreeMap<u32, i64>,
    /// The number of integers with a positive count.
    positive_count: i64,
    /// The number of integers with an odd count.
    odd_count: i64,
}

pub(super) struct BitmapAccumulator {
    operation: BitmapOperation,
    returns_cardinality: bool,
    groups: Vec<BitmapGroup>,
    /// The total number of entries in all groups.
    entry_count: usize,
}

impl BitmapAccumulator {
    pub(super) fn new(operation: BitmapOperation, returns_cardinality: bool) -> Self {
        Self { operation, returns_cardinality, groups: Vec::new(), entry_count: 0 }
    }

    /// Adds row `i` to its group `times(i)` times; a negative count retracts it. Calls `after_row` with the
    /// group after each row.
    fn add(
        &mut self,
        groups: &[u32],
        values: &ArrayRef,
        times: impl Fn(usize) -> i64,
        mut after_row: impl FnMut(&Self, u32),
    ) -> OperatorResult<()> {
        let bitmaps = values.as_binary_opt::<i32>();
        let integer_at = |row: usize| match values.data_type() {
            ArrowType::Int8 => Ok(i32::from(values.as_primitive::<Int8Type>().value(row))),
            ArrowType::Int16 => Ok(i32::from(values.as_primitive::<Int16Type>().value(row))),
            ArrowType::Int32 => Ok(values.as_primitive::<Int32Type>().value(row)),
            other => Err(OperatorError::fatal(format!("a bitmap cannot hold values of type {other}"))),
        };

        for (row, id) in groups.iter().enumerate() {
            interrupt::check()?;
            let count = times(row);
            if count == 0 || values.is_null(row) {
                after_row(self, *id);
                continue;
            }

            let group = &mut self.groups[*id as usize];
            self.entry_count -= group.numbers.len();
            group.rows += count;
            match bitmaps {
                Some(bitmaps) => {
                    let bitmap =
                        read(bitmaps.value(row)).map_err(|error| OperatorError::coded(error, false))?;
                    bitmap.iter().try_for_each(|number| group.add_count(number, count))?;
                }
                None => group.add_count(integer_at(row)?.cast_unsigned(), count)?,
            }
            self.entry_count += group.numbers.len();
            after_row(self, *id);
        }
        Ok(())
    }

    fn cardinality(&self, id: u32) -> Option<i64> {
        let numbers = self.numbers(id)?;
        let group = &self.groups[id as usize];
        Some(match self.operation {
            BitmapOperation::Or => group.positive_count,
            BitmapOperation::Xor => group.odd_count,
            BitmapOperation::And => numbers.count() as i64,
        })
    }

    /// The integers in the group's result, or `None` if the group has no rows.
    fn numbers(&self, group: u32) -> Option<impl Iterator<Item = u32>> {
        let BitmapGroup { rows, numbers, .. } = &self.groups[group as usize];
        let is_in_result = |count: i64| match self.operation {
            BitmapOperation::Or => count > 0,
            BitmapOperation::And => count == *rows,
            BitmapOperation::Xor => count % 2 != 0,
        };
        (*rows > 0).then(|| {
            numbers.iter().filter(move |(_, count)| is_in_result(**count)).map(|(number, _)| *number)
        })
    }
}

impl BitmapGroup {
    fn add_count(&mut self, number: u32, count: i64) -> OperatorResult<()> {
        let total = self.numbers.entry(number).or_default();
        if *total == 0 {
            // Reserve memory per integer, because a few input bytes can encode a run of many integers.
            drop(growth::reserve(TREE_ENTRY_BYTES)?);
        }
        self.positive_count += i64::from(*total + count > 0) - i64::from(*total > 0);
        self.odd_count += ((*total + count) & 1) - (*total & 1);
        *total += count;
        if *total == 0 {
            self.numbers.remove(&number);
        }
        Ok(())
    }
}

impl Accumulator for BitmapAccumulator {
    fn grow(&mut self, groups: usize) {
        if groups > self.groups.len() {
            self.groups.resize_with(groups, BitmapGroup::default);
        }
    }

    fn update(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.add(groups, &args[0], |_| 1, |_, _| {})
    }

    fn retract(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.add(groups, &args[0], |_| -1, |_, _| {})
    }

    fn running_results(
        &mut self,
        groups: &[u32],
        args: &[ArrayRef],
        steps: Option<&[i8]>,
    ) -> OperatorResult<ArrayRef> {
        if !self.returns_cardinality {
            return running_row_by_row(self, groups, args, steps);
        }

        let mut results = Vec::with_capacity(groups.len());
        let times = |row: usize| steps.map_or(1, |steps| steps[row].into());
        self.add(groups, &args[0], times, |this, group| results.push(this.cardinality(group)))?;
        Ok(Arc::new(Int64Array::from(results)))
    }

    fn reset(&mut self, group: u32) {
        self.entry_count -= std::mem::take(&mut self.groups[group as usize]).numbers.len();
    }

    fn renumber(&mut self, groups: &Renumbering) -> OperatorResult<()> {
        groups.apply(&mut self.groups);
        self.entry_count = self.groups.iter().map(|group| group.numbers.len()).sum();
        Ok(())
    }

    fn memory_bytes(&self, groups: usize) -> usize {
        vector_bytes(&self.groups, groups) + self.entry_count * TREE_ENTRY_BYTES
    }

    fn evaluate(&self, groups: &[u32]) -> OperatorResult<ArrayRef> {
        if self.returns_cardinality {
            let counts = groups.iter().map(|group| self.cardinality(*group));
            return Ok(Arc::new(counts.collect::<Int64Array>()));
        }

        let numbers: usize = groups.iter().map(|group| self.groups[*group as usize].numbers.len()).sum();
        let _reservation = growth::reserve_copy(0, numbers.min(self.entry_count) * size_of::<u32>())?;
        let serialize = |group: &u32| {
            let bitmap = self.numbers(*group).map(|numbers| numbers.collect::<RoaringBitmap>());
            bitmap
                .map(|bitmap| write(&bitmap).map_err(|error| OperatorError::coded(error, false)))
                .transpose()
        };
        let bitmaps = groups.iter().map(serialize).collect::<OperatorResult<Vec<_>>>()?;
        Ok(Arc::new(bitmaps.iter().map(Option::as_deref).collect::<BinaryArray>()))
    }

    fn state_types(&self) -> Vec<ArrowType> {
        vec![ArrowType::Int64, list_type(&ArrowType::Int32), list_type(&ArrowType::Int64)]
    }

    fn state(&self, groups: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        let group_state = |group: &u32| &self.groups[*group as usize];
        let lengths = || groups.iter().map(|group| group_state(group).numbers.len());
        let _reservation = growth::reserve_copy(lengths().sum(), 0)?;
        let entries = || groups.iter().flat_map(|group| &group_state(group).numbers);
        let numbers = Int32Array::from_iter_values(entries().map(|entry| entry.0.cast_signed()));
        let counts = Int64Array::from_iter_values(entries().map(|entry| *entry.1));
        Ok(vec![
            Arc::new(Int64Array::from_iter_values(groups.iter().map(|group| group_state(group).rows))),
            list_column(Arc::new(numbers), lengths())?,
            list_column(Arc::new(counts), lengths())?,
        ])
    }

    fn merge(&mut self, groups: &[u32], state: &[ArrayRef]) -> OperatorResult<()> {
        for (group, rows) in groups.iter().zip(state[0].as_primitive::<Int64Type>().values()) {
            self.groups[*group as usize].rows += rows;
        }

        let (numbers, value_groups) = flatten_lists(&state[1], groups)?;
        let (counts, _) = flatten_lists(&state[2], groups)?;
        let numbers = numbers.as_primitive::<Int32Type>();
        let counts = counts.as_primitive::<Int64Type>();
        for ((group, number), count) in value_groups.iter().zip(numbers.values()).zip(counts.values()) {
            let group = &mut self.groups[*group as usize];
            self.entry_count -= group.numbers.len();
            group.add_count(number.cast_unsigned(), *count)?;
            self.entry_count += group.numbers.len();
        }
        Ok(())
    }
}
