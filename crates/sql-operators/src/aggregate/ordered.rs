//! Aggregates that depend on arrival order: FIRST_VALUE, LAST_VALUE, LISTAGG, ARRAY_AGG, JSON_ARRAYAGG,
//! JSON_OBJECTAGG and SINGLE_VALUE. NULLs are ignored, except by SINGLE_VALUE and ARRAY_AGG.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, StringArray, StructArray};
use arrow::datatypes::{DataType as ArrowType, Field as ArrowField};
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::base::read_ahead::{from_here, places, read_ahead_by};
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::batch_size;
use streamkeeper_sql_expr::expr::error_values::MORE_THAN_ONE_ROW;
use streamkeeper_sql_expr::expr::failed_results::JSON_ERROR_PREFIX;

use super::rows::{flatten_lists, list_column, list_or_null, list_type};
use super::values::{ResultBuffer, ValueCodec, ValueList};
use super::{Accumulator, BOX_OVERHEAD_BYTES, RESULTS_LABEL, ResultSize, growth};

/// The result to compute from the ordered values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OrderedResult {
    /// FIRST_VALUE.
    First,
    /// LAST_VALUE.
    Last,
    /// SINGLE_VALUE. A second value is an immediate error, unless values can be retracted.
    SingleValue { can_retract: bool },
    /// LISTAGG: all strings, joined by the separator.
    ListAgg,
    /// ARRAY_AGG: all values as a list, or NULL for an empty group.
    ArrayAgg,
    /// JSON_ARRAYAGG of serialized JSON values.
    JsonArray,
    /// JSON_OBJECTAGG of serialized `"key":value` entries, sorted by key.
    JsonObject,
}

/// FIRST_VALUE and LAST_VALUE for insert-only input, which store one value per group.
pub(super) struct FirstLastAccumulator {
    codec: ValueCodec,
    values: Vec<Option<Box<[u8]>>>,
    /// The heap memory of the values, in bytes.
    heap_bytes: usize,
    result_kind: OrderedResult,
}

fn heap_bytes(value: &[u8]) -> usize {
    value.len() + BOX_OVERHEAD_BYTES
}

impl FirstLastAccumulator {
    pub(super) fn new(argument: &ArrowType, result_kind: OrderedResult) -> OperatorResult<Self> {
        Ok(Self { codec: ValueCodec::new(argument)?, values: Vec::new(), heap_bytes: 0, result_kind })
    }

    fn add(&mut self, group: u32, value: &[u8]) {
        match &mut self.values[group as usize] {
            Some(_) if self.result_kind == OrderedResult::First => {}
            Some(current) if current.len() == value.len() => current.copy_from_slice(value),
            current => {
                self.heap_bytes += heap_bytes(value);
                self.heap_bytes -= current.replace(value.into()).map_or(0, |current| heap_bytes(&current));
            }
        }
    }
}

impl Accumulator for FirstLastAccumulator {
    fn grow(&mut self, groups: usize) {
        if groups > self.values.len() {
            self.values.resize(groups, None);
        }
    }

    fn update(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        let values = self.codec.encode(&args[0])?;
        for (row, group) in groups.iter().enumerate().filter(|(row, _)| args[0].is_valid(*row)) {
            self.add(*group, values.get(row));
        }
        Ok(())
    }

    fn retract(&mut self, _groups: &[u32], _args: &[ArrayRef]) -> OperatorResult<()> {
        Err(OperatorError::fatal(
            "FIRST_VALUE and LAST_VALUE were planned for insert-only input, but a row was retracted",
        ))
    }

    fn reset(&mut self, group: u32) {
        self.heap_bytes -= self.values[group as usize].take().map_or(0, |current| heap_bytes(&current));
    }

    fn renumber(&mut self, groups: &Renumbering) -> OperatorResult<()> {
        groups.apply(&mut self.values);
        self.heap_bytes = self.values.iter().flatten().map(|value| heap_bytes(value)).sum();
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

        let values = self.codec.encode(&args[0])?;
        let mut results = ResultBuffer::default();
        for (row, group) in groups.iter().enumerate() {
            if args[0].is_valid(row) && steps.is_none_or(|steps| steps[row] != 0) {
                self.add(*group, values.get(row));
            }
            results.push(self.values[*group as usize].as_deref())?;
        }
        self.codec.finish(results)
    }
}

/// All values of each group, in arrival order. A retraction removes the earliest equal value.
pub(super) struct OrderedAccumulator {
    codec: ValueCodec,
    groups: Vec<ValueList>,
    /// The heap memory of the values, in bytes.
    heap_bytes: usize,
    result_kind: OrderedResult,
    separator: String,
    defers_errors: bool,
    returns_failed_results: bool,
}

/// The results of an [`OrderedAccumulator`] for a sequence of groups.
#[derive(Default)]
struct OrderedResults {
    /// The results, or the elements of all lists.
    values: ResultBuffer,
    /// The length of each list, or the number of rows of each SINGLE_VALUE.
    lengths: Vec<usize>,
}

impl OrderedAccumulator {
    pub(super) fn new(argument: &ArrowType, result_kind: OrderedResult) -> OperatorResult<Self> {
        let codec = ValueCodec::new(argument)?;
        Ok(Self {
            codec,
            groups: Vec::new(),
            heap_bytes: 0,
            result_kind,
            separator: ",".into(),
            defers_errors: false,
            returns_failed_results: false,
        })
    }

    /// Adds (step 1) or retracts (step -1) each row, and calls `after_row` with its group.
    fn apply(
        &mut self,
        groups: &[u32],
        args: &[ArrayRef],
        step: impl Fn(usize) -> i8,
        mut after_row: impl FnMut(&Self, u32) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        self.record_separator(args);
        let values = self.codec.encode(&args[0])?;
        let counts_nulls =
            matches!(self.result_kind, OrderedResult::SingleValue { .. } | OrderedResult::ArrayAgg);
        let is_final = self.result_kind == (OrderedResult::SingleValue { can_retract: false });

        for (row, group) in groups.iter().enumerate() {
            self.prefetch(groups, row);
            let list = &mut self.groups[*group as usize];
            self.heap_bytes -= list.heap_bytes();
            match step(row) {
                _ if !counts_nulls && args[0].is_null(row) => {}
                // Further values cannot change a failed result.
                1 if is_final && list.len() > 1 => {}
                1 => list.push(values.get(row))?,
                -1 => list.remove(values.get(row))?,
                _ => {}
            }
            self.heap_bytes += list.heap_bytes();
            if is_final && list.len() > 1 && !self.returns_failed_results {
                return Err(too_many_rows_error());
            }
            after_row(self, *group)?;
        }
        Ok(())
    }

    /// Prefetches the values of the upcoming groups, in a loop over `groups` that has reached `row`.
    #[inline]
    fn prefetch(&self, groups: &[u32], row: usize) {
        if let Some(groups) = from_here(groups, row) {
            read_ahead_by(&self.groups, places(groups), ValueList::prefetch_ends);
        }
    }

    /// The result of a group for the functions that return a single input value.
    fn single_result(&self, group: u32) -> Option<&[u8]> {
        let mut values = self.groups[group as usize].iter();
        if self.result_kind == OrderedResult::Last { values.next_back() } else { values.next() }
    }

    /// The approximate size of all values of a group with separators between them.
    fn joined_bytes(&self, group: u32) -> usize {
        let list = &self.groups[group as usize];
        list.value_bytes() + list.len() * self.separator.len()
    }

    fn has_too_many_rows(&self, group: u32) -> bool {
        matches!(self.result_kind, OrderedResult::SingleValue { .. }) && self.groups[group as usize].len() > 1
    }

    /// Whether each result is a ROW of the value and the error.
    fn wraps_values(&self) -> bool {
        self.returns_failed_results && matches!(self.result_kind, OrderedResult::SingleValue { .. })
    }

    /// Appends the current result of a group.
    fn append_result(&self, group: u32, results: &mut OrderedResults) -> OperatorResult<()> {
        if self.wraps_values() {
            results.lengths.push(self.groups[group as usize].len());
        } else if !self.defers_errors && self.has_too_many_rows(group) {
            return Err(too_many_rows_error());
        }
        if self.result_size() != ResultSize::AllValues {
            return results.values.push(self.single_result(group));
        }

        interrupt::check()?;
        let list = &self.groups[group as usize];
        let bytes = self.joined_bytes(group);
        let json_bytes = list.value_bytes() + list.len() + "[]".len();
        let out = &mut results.values;
        match self.result_kind {
            OrderedResult::ArrayAgg => {
                results.lengths.push(list.len());
                list.iter().try_for_each(|value| out.push(Some(value)))
            }
            OrderedResult::JsonArray => {
                out.push_with(json_bytes, |out| join_texts(list.iter(), ["[", ",", "]"], out))
            }
            OrderedResult::JsonObject => match sort_json_entries(list, self.defers_errors) {
                Ok(entries) => {
                    out.push_with(json_bytes, |out| join_texts(entries.into_iter(), ["{", ",", "}"], out))
                }
                Err(error) if error.is_bad_row() && self.returns_failed_results => {
                    out.push(Some(format!("{JSON_ERROR_PREFIX}{error}").as_bytes()))
                }
                Err(error) => Err(error),
            },
            _ if list.len() == 0 => out.push(None),
            _ => out.push_with(bytes, |out| join_texts(list.iter(), ["", &self.separator, ""], out)),
        }
    }

    fn finish(&self, OrderedResults { values, lengths }: OrderedResults) -> OperatorResult<ArrayRef> {
        let values = self.codec.finish(values)?;
        if self.result_kind == OrderedResult::ArrayAgg {
            list_or_null(values, lengths.into_iter())
        } else if self.wraps_values() {
            with_cardinality_errors(values, &lengths)
        } else {
            Ok(values)
        }
    }

    fn record_separator(&mut self, args: &[ArrayRef]) {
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
            self.groups.resize_with(groups, ValueList::default);
        }
    }

    fn update(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.apply(groups, args, |_| 1, |_, _| Ok(()))
    }

    fn retract(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.apply(groups, args, |_| -1, |_, _| Ok(()))
    }

    fn running_results(
        &mut self,
        groups: &[u32],
        args: &[ArrayRef],
        steps: Option<&[i8]>,
    ) -> OperatorResult<ArrayRef> {
        let mut results = OrderedResults::default();
        let step = |row: usize| steps.map_or(1, |steps| steps[row]);
        self.apply(groups, args, step, |accumulator, group| accumulator.append_result(group, &mut results))?;
        self.finish(results)
    }

    fn reset(&mut self, group: u32) {
        self.heap_bytes -= std::mem::take(&mut self.groups[group as usize]).heap_bytes();
    }

    fn renumber(&mut self, groups: &Renumbering) -> OperatorResult<()> {
        groups.apply(&mut self.groups);
        self.heap_bytes = self.groups.iter().map(ValueList::heap_bytes).sum();
        Ok(())
    }

    fn memory_bytes(&self, groups: usize) -> usize {
        vector_bytes(&self.groups, groups) + self.heap_bytes
    }

    fn evaluate(&self, groups: &[u32]) -> OperatorResult<ArrayRef> {
        let mut results = OrderedResults::default();
        for (row, group) in groups.iter().enumerate() {
            self.prefetch(groups, row);
            self.append_result(*group, &mut results)?;
        }
        self.finish(results)
    }

    fn return_failed_results(&mut self) {
        self.returns_failed_results = true;
    }

    fn defer_errors(&mut self) -> bool {
        self.defers_errors = !self.returns_failed_results;
        self.defers_errors
            && matches!(self.result_kind, OrderedResult::SingleValue { .. } | OrderedResult::JsonObject)
    }

    fn error(&self, group: u32) -> Option<OperatorError> {
        if self.result_kind == OrderedResult::JsonObject {
            return sort_json_entries(&self.groups[group as usize], false).err();
        }
        self.has_too_many_rows(group).then(too_many_rows_error)
    }

    fn result_size(&self) -> ResultSize {
        match self.result_kind {
            OrderedResult::First | OrderedResult::Last | OrderedResult::SingleValue { .. } => {
                ResultSize::of_single_value(&self.codec.data_type)
            }
            OrderedResult::ListAgg
            | OrderedResult::ArrayAgg
            | OrderedResult::JsonArray
            | OrderedResult::JsonObject => ResultSize::AllValues,
        }
    }

    fn add_result_bytes(&self, groups: &[u32], bytes: &mut [usize]) {
        let returns_all_values = self.result_size() == ResultSize::AllValues;
        for (group, bytes) in groups.iter().zip(bytes) {
            *bytes += if returns_all_values {
                self.joined_bytes(*group)
            } else {
                self.single_result(*group).map_or(0, <[u8]>::len)
            };
        }
    }

    fn each_value_changes_result(&self, values: &ArrayRef) -> bool {
        match self.result_kind {
            OrderedResult::ArrayAgg => true,
            // Require non-empty strings, because with an empty separator an empty string changes nothing.
            OrderedResult::ListAgg | OrderedResult::JsonArray => {
                let has_text = |text: Option<&str>| text.is_some_and(|text| !text.is_empty());
                values.as_string_opt::<i32>().is_some_and(|texts| texts.iter().all(has_text))
            }
            _ => false,
        }
    }

    fn state_types(&self) -> Vec<ArrowType> {
        // The separator is a literal, but arrives only with input rows. It is stored because merged or
        // restored groups may be evaluated before any row arrives.
        vec![list_type(&self.codec.data_type), ArrowType::Utf8]
    }

    fn state(&self, groups: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        let values = groups.iter().flat_map(|group| self.groups[*group as usize].iter());
        let values = self.codec.decode(values.map(Some))?;
        let lists = list_column(values, groups.iter().map(|group| self.groups[*group as usize].len()))?;
        let _reservation = batch_size::reserve(groups.len() * self.separator.len(), RESULTS_LABEL)?;
        let separators = StringArray::from_iter_values(groups.iter().map(|_| &self.separator));
        Ok(vec![lists, Arc::new(separators)])
    }

    fn merge(&mut self, groups: &[u32], state: &[ArrayRef]) -> OperatorResult<()> {
        let (values, value_groups) = flatten_lists(&state[0], groups)?;
        self.update(&value_groups, &[values, state[1].clone()])
    }
}

fn with_cardinality_errors(values: ArrayRef, row_counts: &[usize]) -> OperatorResult<ArrayRef> {
    let errors = row_counts.iter().map(|count| (*count > 1).then(|| too_many_rows_error().to_string()));
    let fields = vec![
        ArrowField::new("value", values.data_type().clone(), true),
        ArrowField::new("error", ArrowType::Utf8, true),
    ];
    let columns = vec![values, Arc::new(StringArray::from_iter(errors))];
    Ok(Arc::new(StructArray::try_new(fields.into(), columns, None)?))
}

fn too_many_rows_error() -> OperatorError {
    OperatorError::fatal(format!(
        "{MORE_THAN_ONE_ROW}. No single row is at fault: aggregate its rows, or add ORDER BY and LIMIT 1"
    ))
    .of_bad_row()
}

/// Appends texts with a prefix, separators and a suffix.
fn join_texts<'a>(
    texts: impl Iterator<Item = &'a [u8]>,
    [prefix, separator, suffix]: [&str; 3],
    out: &mut Vec<u8>,
) {
    out.extend_from_slice(prefix.as_bytes());
    for (at, text) in texts.enumerate() {
        if at > 0 {
            out.extend_from_slice(separator.as_bytes());
        }
        out.extend_from_slice(text);
    }
    out.extend_from_slice(suffix.as_bytes());
}

/// Sorts `"key":value` entries by key. A duplicate key is dropped if `drops_duplicates` is set, and is an
/// error otherwise.
fn sort_json_entries(entries: &ValueList, drops_duplicates: bool) -> OperatorResult<Vec<&[u8]>> {
    let _reservation = growth::reserve_copy(entries.len(), entries.heap_bytes())?;
    let key = |entry: &[u8]| serde_json::Deserializer::from_slice(entry).into_iter::<String>().next();
    let mut keys = Vec::with_capacity(entries.len());
    for entry in entries.iter() {
        match key(entry) {
            Some(Ok(key)) => keys.push((key, entry)),
            _ => return Err(OperatorError::fatal("an entry of JSON_OBJECTAGG has no key")),
        }
    }

    keys.sort_by(|a, b| a.0.encode_utf16().cmp(b.0.encode_utf16()));
    if drops_duplicates {
        keys.dedup_by(|a, b| a.0 == b.0);
    }
    if let Some(duplicate) = keys.windows(2).find(|pair| pair[0].0 == pair[1].0) {
        return Err(OperatorError::fatal(format!(
            "duplicate key '{}' in JSON_OBJECTAGG; keys must be unique within a group",
            duplicate[0].0
        ))
        .of_bad_row());
    }
    Ok(keys.into_iter().map(|(_, entry)| entry).collect())
}
