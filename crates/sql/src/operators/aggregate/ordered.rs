//! Aggregates that depend on arrival order: FIRST_VALUE, LAST_VALUE, LISTAGG, ARRAY_AGG, JSON_ARRAYAGG,
//! JSON_OBJECTAGG and SINGLE_VALUE. NULLs are ignored, except by SINGLE_VALUE and ARRAY_AGG.

use std::collections::VecDeque;

use arrow::array::{Array, ArrayRef, AsArray, StringArray};
use arrow::datatypes::DataType as ArrowType;
use std::sync::Arc;
use streamkeeper_dataflow::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::rows::{RowCodec, list, list_or_null, list_type, unlist};
use super::{Accumulator, BOX_OVERHEAD_BYTES, RESULTS, ResultSize};
use crate::batch_size;

/// The result to compute from the ordered values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OrderedResult {
    /// The first.
    First,
    /// The last.
    Last,
    /// The only one; more are an error.
    Only,
    /// All texts, joined by the separator.
    Joined,
    /// All values, as a list; NULL of none.
    All,
    /// Texts that are JSON, as a JSON array.
    JsonArray,
    /// Texts `"key":value`, as a JSON object in the order of its keys.
    JsonObject,
}

/// FIRST_VALUE and LAST_VALUE for insert-only input, which store one value per group.
pub(super) struct FirstLastAccumulator {
    codec: RowCodec,
    values: Vec<Option<Box<[u8]>>>,
    /// Bytes that the values have on the heap.
    heap: usize,
    pick: OrderedResult,
}

fn heap_of(value: &[u8]) -> usize {
    value.len() + BOX_OVERHEAD_BYTES
}

impl FirstLastAccumulator {
    pub(super) fn new(argument: &ArrowType, pick: OrderedResult) -> OperatorResult<Self> {
        Ok(Self { codec: RowCodec::new(argument)?, values: Vec::new(), heap: 0, pick })
    }
}

impl Accumulator for FirstLastAccumulator {
    fn grow(&mut self, groups: usize) {
        if groups > self.values.len() {
            self.values.resize(groups, None);
        }
    }

    fn update(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        let rows = self.codec.encode(&args[0])?;
        for (row, group) in groups.iter().enumerate() {
            let held = &mut self.values[*group as usize];
            if args[0].is_valid(row) && (self.pick == OrderedResult::Last || held.is_none()) {
                let value: Box<[u8]> = rows.row(row).data().into();
                self.heap += heap_of(&value);
                self.heap -= held.replace(value).map_or(0, |held| heap_of(&held));
            }
        }
        Ok(())
    }

    fn retract(&mut self, _groups: &[u32], _args: &[ArrayRef]) -> OperatorResult<()> {
        Err(OperatorError::fatal(
            "FIRST_VALUE and LAST_VALUE were planned for insert-only input, but a row was retracted",
        ))
    }

    fn reset(&mut self, group: u32) {
        self.heap -= self.values[group as usize].take().map_or(0, |held| heap_of(&held));
    }

    fn renumber(&mut self, groups: &Renumbering) -> OperatorResult<()> {
        groups.apply(&mut self.values);
        self.heap = self.values.iter().flatten().map(|value| heap_of(value)).sum();
        Ok(())
    }

    fn bytes(&self, groups: usize) -> usize {
        vector_bytes(&self.values, groups) + self.heap
    }

    fn evaluate(&self, groups: &[u32]) -> OperatorResult<ArrayRef> {
        self.codec.decode(groups.iter().map(|group| self.values[*group as usize].as_deref()))
    }

    fn result_size(&self) -> ResultSize {
        ResultSize::one_of(&self.codec.data_type)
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
}

/// All values of each group, in arrival order. A retraction removes the earliest equal value.
pub(super) struct OrderedAccumulator {
    codec: RowCodec,
    groups: Vec<VecDeque<Box<[u8]>>>,
    /// Bytes that the values have on the heap.
    heap: usize,
    pick: OrderedResult,
    separator: String,
}

impl OrderedAccumulator {
    pub(super) fn new(argument: &ArrowType, pick: OrderedResult) -> OperatorResult<Self> {
        let codec = RowCodec::new(argument)?;
        Ok(Self { codec, groups: Vec::new(), heap: 0, pick, separator: ",".into() })
    }

    fn counts(&self, values: &ArrayRef, row: usize) -> bool {
        matches!(self.pick, OrderedResult::Only | OrderedResult::All) || values.is_valid(row)
    }

    /// The result of a group, unless the result is made of all values.
    fn picked(&self, group: u32) -> Option<&[u8]> {
        let held = &self.groups[group as usize];
        if self.pick == OrderedResult::Last { held.back() } else { held.front() }.map(AsRef::as_ref)
    }

    /// The approximate size of all values of a group with separators between them.
    fn joined_bytes(&self, group: u32) -> usize {
        self.groups[group as usize].iter().map(|value| value.len() + self.separator.len()).sum()
    }

    fn learn_separator(&mut self, args: &[ArrayRef]) {
        if let Some(separators) = args.get(1).and_then(|arg| arg.as_string_opt::<i32>())
            && let Some(separator) = separators.iter().flatten().next()
        {
            separator.clone_into(&mut self.separator);
        }
    }
}

impl Accumulator for OrderedAccumulator {
    fn grow(&mut self, groups: usize) {
        if groups > self.groups.len() {
            self.groups.resize_with(groups, VecDeque::new);
        }
    }

    fn update(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.learn_separator(args);
        let rows = self.codec.encode(&args[0])?;
        for (row, group) in groups.iter().enumerate() {
            if self.counts(&args[0], row) {
                let held = &mut self.groups[*group as usize];
                held.push_back(rows.row(row).data().into());
                self.heap += heap_of(rows.row(row).data()) + BOX_OVERHEAD_BYTES;
                if self.pick == OrderedResult::Only && held.len() > 1 {
                    return Err(OperatorError::fatal("a scalar subquery returned more than one row"));
                }
            }
        }
        Ok(())
    }

    fn retract(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        let rows = self.codec.encode(&args[0])?;
        for (row, group) in groups.iter().enumerate() {
            if self.counts(&args[0], row) {
                let held = &mut self.groups[*group as usize];
                if let Some(found) = held.iter().position(|value| value.as_ref() == rows.row(row).data()) {
                    held.remove(found);
                    self.heap -= heap_of(rows.row(row).data()) + BOX_OVERHEAD_BYTES;
                }
            }
        }
        Ok(())
    }

    fn reset(&mut self, group: u32) {
        let gone = std::mem::take(&mut self.groups[group as usize]);
        self.heap -= gone.iter().map(|value| heap_of(value) + BOX_OVERHEAD_BYTES).sum::<usize>();
    }

    fn renumber(&mut self, groups: &Renumbering) -> OperatorResult<()> {
        groups.apply(&mut self.groups);
        self.heap = self.groups.iter().flatten().map(|value| heap_of(value) + BOX_OVERHEAD_BYTES).sum();
        Ok(())
    }

    fn bytes(&self, groups: usize) -> usize {
        vector_bytes(&self.groups, groups) + self.heap
    }

    fn evaluate(&self, groups: &[u32]) -> OperatorResult<ArrayRef> {
        if self.result_size() != ResultSize::AllValues {
            return self.codec.decode(groups.iter().map(|group| self.picked(*group)));
        }
        let bytes = groups.iter().map(|group| self.joined_bytes(*group)).sum();
        let _reservation = batch_size::reserve(bytes, RESULTS)?;
        let values = self.codec.decode(
            groups.iter().flat_map(|group| &self.groups[*group as usize]).map(|value| Some(value.as_ref())),
        )?;
        let lengths = groups.iter().map(|group| self.groups[*group as usize].len());
        if self.pick == OrderedResult::All {
            return list_or_null(values, lengths);
        }
        let mut values = values.as_string::<i32>().iter().flatten();
        let joined = lengths.map(|count| {
            let mut texts = values.by_ref().take(count).collect::<Vec<_>>();
            Ok(match self.pick {
                OrderedResult::JsonArray => Some(format!("[{}]", texts.join(","))),
                OrderedResult::JsonObject => {
                    in_order_of_keys(&mut texts)?;
                    Some(format!("{{{}}}", texts.join(",")))
                }
                _ => (count > 0).then(|| texts.join(&self.separator)),
            })
        });
        Ok(Arc::new(joined.collect::<OperatorResult<StringArray>>()?))
    }

    fn result_size(&self) -> ResultSize {
        match self.pick {
            OrderedResult::First | OrderedResult::Last | OrderedResult::Only => {
                ResultSize::one_of(&self.codec.data_type)
            }
            OrderedResult::Joined
            | OrderedResult::All
            | OrderedResult::JsonArray
            | OrderedResult::JsonObject => ResultSize::AllValues,
        }
    }

    fn add_result_bytes(&self, groups: &[u32], bytes: &mut [usize]) {
        let has_all = self.result_size() == ResultSize::AllValues;
        for (group, bytes) in groups.iter().zip(bytes) {
            *bytes +=
                if has_all { self.joined_bytes(*group) } else { self.picked(*group).map_or(0, <[u8]>::len) };
        }
    }

    fn state_types(&self) -> Vec<ArrowType> {
        // The separator is a literal of the plan, but partial results and restored groups may be asked for before a
        // row brings it.
        vec![list_type(&self.codec.data_type), ArrowType::Utf8]
    }

    fn state(&self, groups: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        let values = groups.iter().flat_map(|group| &self.groups[*group as usize]);
        let values = self.codec.decode(values.map(|value| Some(value.as_ref())))?;
        let lists = list(values, groups.iter().map(|group| self.groups[*group as usize].len()))?;
        let _reservation = batch_size::reserve(groups.len() * self.separator.len(), RESULTS)?;
        let separators = StringArray::from_iter_values(groups.iter().map(|_| &self.separator));
        Ok(vec![lists, Arc::new(separators)])
    }

    fn merge(&mut self, groups: &[u32], state: &[ArrayRef]) -> OperatorResult<()> {
        let (values, owners) = unlist(&state[0], groups)?;
        self.update(&owners, &[values, state[1].clone()])
    }
}

/// Orders texts `"key":value` by their keys, of which none may come twice.
fn in_order_of_keys(entries: &mut [&str]) -> OperatorResult<()> {
    let key = |entry: &str| serde_json::Deserializer::from_str(entry).into_iter::<String>().next();
    let mut keys = Vec::with_capacity(entries.len());
    for entry in entries.iter() {
        match key(entry) {
            Some(Ok(key)) => keys.push((key, *entry)),
            _ => return Err(OperatorError::fatal("an entry of JSON_OBJECTAGG has no key")),
        }
    }
    keys.sort_by(|a, b| a.0.encode_utf16().cmp(b.0.encode_utf16()));
    if let Some(twice) = keys.windows(2).find(|pair| pair[0].0 == pair[1].0) {
        return Err(OperatorError::fatal(format!(
            "duplicate key '{}' in JSON_OBJECTAGG; keys must be unique within a group",
            twice[0].0
        )));
    }
    entries.iter_mut().zip(keys).for_each(|(entry, (_, sorted))| *entry = sorted);
    Ok(())
}
