//! MIN and MAX for insert-only input, which store only the current result of each group.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, PrimitiveArray};
use arrow::buffer::{NullBuffer, ScalarBuffer};
use arrow::datatypes::{
    ArrowPrimitiveType, DataType as ArrowType, Date32Type, Decimal128Type, Float32Type, Float64Type,
    Int8Type, Int16Type, Int32Type, Int64Type, Time32MillisecondType, TimeUnit, TimestampMicrosecondType,
    TimestampMillisecondType, TimestampNanosecondType,
};
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::values::ValueCodec;
use super::{Accumulator, BOX_OVERHEAD_BYTES, ResultSize};

/// Creates the accumulator of MIN, or of MAX if `is_max` is set, for a column of type `argument`.
pub(super) fn min_max_accumulator(
    argument: &ArrowType,
    is_max: bool,
) -> OperatorResult<Box<dyn Accumulator>> {
    fn primitive_accumulator<T: ArrowPrimitiveType>(
        data_type: &ArrowType,
        is_max: bool,
    ) -> Box<dyn Accumulator> {
        let data_type = data_type.clone();
        Box::new(MinMaxAccumulator::<T> { values: Vec::new(), has_value: Vec::new(), data_type, is_max })
    }

    Ok(match argument {
        ArrowType::Int8 => primitive_accumulator::<Int8Type>(argument, is_max),
        ArrowType::Int16 => primitive_accumulator::<Int16Type>(argument, is_max),
        ArrowType::Int32 => primitive_accumulator::<Int32Type>(argument, is_max),
        ArrowType::Int64 => primitive_accumulator::<Int64Type>(argument, is_max),
        ArrowType::Float32 => primitive_accumulator::<Float32Type>(argument, is_max),
        ArrowType::Float64 => primitive_accumulator::<Float64Type>(argument, is_max),
        ArrowType::Decimal128(..) => primitive_accumulator::<Decimal128Type>(argument, is_max),
        ArrowType::Date32 => primitive_accumulator::<Date32Type>(argument, is_max),
        ArrowType::Time32(TimeUnit::Millisecond) => {
            primitive_accumulator::<Time32MillisecondType>(argument, is_max)
        }
        ArrowType::Timestamp(TimeUnit::Millisecond, _) => {
            primitive_accumulator::<TimestampMillisecondType>(argument, is_max)
        }
        ArrowType::Timestamp(TimeUnit::Microsecond, _) => {
            primitive_accumulator::<TimestampMicrosecondType>(argument, is_max)
        }
        ArrowType::Timestamp(TimeUnit::Nanosecond, _) => {
            primitive_accumulator::<TimestampNanosecondType>(argument, is_max)
        }
        other => {
            let codec = ValueCodec::new(other)?;
            Box::new(EncodedMinMaxAccumulator { codec, values: Vec::new(), heap_bytes: 0, is_max })
        }
    })
}

struct MinMaxAccumulator<T: ArrowPrimitiveType> {
    values: Vec<T::Native>,
    has_value: Vec<bool>,
    data_type: ArrowType,
    is_max: bool,
}

impl<T: ArrowPrimitiveType> MinMaxAccumulator<T> {
    #[inline]
    fn accumulate_value(&mut self, group: u32, value: T::Native) {
        let group = group as usize;
        let current = self.values[group];
        let is_better = if self.is_max { value > current } else { value < current };
        if is_better || !self.has_value[group] {
            self.values[group] = value;
            self.has_value[group] = true;
        }
    }

    fn build_array(&self, values: Vec<T::Native>, present: Vec<bool>) -> ArrayRef {
        let nulls = Some(NullBuffer::from(present)).filter(|nulls| nulls.null_count() > 0);
        Arc::new(
            PrimitiveArray::<T>::new(ScalarBuffer::from(values), nulls)
                .with_data_type(self.data_type.clone()),
        )
    }
}

impl<T: ArrowPrimitiveType> Accumulator for MinMaxAccumulator<T> {
    fn grow(&mut self, groups: usize) {
        if groups > self.values.len() {
            self.values.resize(groups, T::default_value());
            self.has_value.resize(groups, false);
        }
    }

    fn update(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        let values = args[0].as_primitive::<T>();
        match values.nulls().filter(|nulls| nulls.null_count() > 0) {
            None => groups
                .iter()
                .zip(values.values())
                .for_each(|(group, value)| self.accumulate_value(*group, *value)),
            Some(nulls) => {
                for ((group, value), valid) in groups.iter().zip(values.values()).zip(nulls.iter()) {
                    if valid {
                        self.accumulate_value(*group, *value);
                    }
                }
            }
        }
        Ok(())
    }

    fn retract(&mut self, _groups: &[u32], _args: &[ArrayRef]) -> OperatorResult<()> {
        Err(OperatorError::fatal("MIN and MAX were planned for insert-only input, but a row was retracted"))
    }

    fn reset(&mut self, group: u32) {
        self.has_value[group as usize] = false;
    }

    fn renumber(&mut self, groups: &Renumbering) -> OperatorResult<()> {
        groups.apply(&mut self.values);
        groups.apply(&mut self.has_value);
        Ok(())
    }

    fn memory_bytes(&self, groups: usize) -> usize {
        vector_bytes(&self.values, groups) + vector_bytes(&self.has_value, groups)
    }

    fn evaluate(&self, groups: &[u32]) -> OperatorResult<ArrayRef> {
        let values = groups.iter().map(|group| self.values[*group as usize]).collect();
        let present = groups.iter().map(|group| self.has_value[*group as usize]).collect();
        Ok(self.build_array(values, present))
    }

    fn state_types(&self) -> Vec<ArrowType> {
        vec![self.data_type.clone()]
    }

    fn state(&self, groups: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        Ok(vec![self.evaluate(groups)?])
    }

    fn merge(&mut self, groups: &[u32], state: &[ArrayRef]) -> OperatorResult<()> {
        self.update(groups, state)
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

        let column = args[0].as_primitive::<T>();
        let mut values = Vec::with_capacity(groups.len());
        let mut present = Vec::with_capacity(groups.len());
        for (row, (group, value)) in groups.iter().zip(column.values()).enumerate() {
            if column.is_valid(row) && steps.is_none_or(|steps| steps[row] != 0) {
                self.accumulate_value(*group, *value);
            }
            values.push(self.values[*group as usize]);
            present.push(self.has_value[*group as usize]);
        }
        Ok(self.build_array(values, present))
    }
}

/// MIN and MAX for strings and booleans, using an order-preserving encoding.
struct EncodedMinMaxAccumulator {
    codec: ValueCodec,
    /// The encoded minimum or maximum of each group. The values are shared, so that per-row running results
    /// need no copies.
    values: Vec<Option<Arc<[u8]>>>,
    /// The heap memory of `values`.
    heap_bytes: usize,
    is_max: bool,
}

impl EncodedMinMaxAccumulator {
    fn accumulate_value(&mut self, group: u32, value: &[u8]) {
        let current = &mut self.values[group as usize];
        let is_better = current
            .as_deref()
            .is_none_or(|current| if self.is_max { value > current } else { value < current });
        if is_better {
            self.heap_bytes += 2 * BOX_OVERHEAD_BYTES + value.len();
            self.heap_bytes -=
                current.replace(value.into()).map_or(0, |current| 2 * BOX_OVERHEAD_BYTES + current.len());
        }
    }
}

impl Accumulator for EncodedMinMaxAccumulator {
    fn grow(&mut self, groups: usize) {
        if groups > self.values.len() {
            self.values.resize(groups, None);
        }
    }

    fn update(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        let rows = self.codec.encode(&args[0])?;
        for (row, group) in groups.iter().enumerate() {
            if args[0].is_valid(row) {
                self.accumulate_value(*group, rows.get(row));
            }
        }
        Ok(())
    }

    fn retract(&mut self, _groups: &[u32], _args: &[ArrayRef]) -> OperatorResult<()> {
        Err(OperatorError::fatal("MIN and MAX were planned for insert-only input, but a row was retracted"))
    }

    fn reset(&mut self, group: u32) {
        self.heap_bytes -=
            self.values[group as usize].take().map_or(0, |current| 2 * BOX_OVERHEAD_BYTES + current.len());
    }

    fn renumber(&mut self, groups: &Renumbering) -> OperatorResult<()> {
        groups.apply(&mut self.values);
        self.heap_bytes =
            self.values.iter().flatten().map(|current| 2 * BOX_OVERHEAD_BYTES + current.len()).sum();
        Ok(())
    }

    fn memory_bytes(&self, groups: usize) -> usize {
        vector_bytes(&self.values, groups) + self.heap_bytes
    }

    fn evaluate(&self, groups: &[u32]) -> OperatorResult<ArrayRef> {
        self.codec.decode(groups.iter().map(|group| self.values[*group as usize].as_deref()))
    }

    fn result_size(&self) -> ResultSize {
        ResultSize::of_single_value(&self.codec.data_type)
    }

    fn add_result_bytes(&self, groups: &[u32], bytes: &mut [usize]) {
        for (group, bytes) in groups.iter().zip(bytes) {
            *bytes += self.values[*group as usize].as_deref().map_or(0, <[u8]>::len);
        }
    }

    fn state_types(&self) -> Vec<ArrowType> {
        vec![self.codec.data_type.clone()]
    }

    fn state(&self, groups: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        Ok(vec![self.evaluate(groups)?])
    }

    fn merge(&mut self, groups: &[u32], state: &[ArrayRef]) -> OperatorResult<()> {
        self.update(groups, state)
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

        let rows = self.codec.encode(&args[0])?;
        let mut results = Vec::with_capacity(groups.len());
        for (row, group) in groups.iter().enumerate() {
            if args[0].is_valid(row) && steps.is_none_or(|steps| steps[row] != 0) {
                self.accumulate_value(*group, rows.get(row));
            }
            results.push(self.values[*group as usize].clone());
        }
        self.codec.decode(results.iter().map(Option::as_deref))
    }
}
