//! Kernels of the array functions.
//!
//! Invariant: a result array is a selection of the arguments' elements. Elements are copied with one gather
//! per batch. Elements are compared by their Arrow row encoding, in which NULLs are equal and sort first.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::ops::Range;
use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, AsArray, BooleanArray, Int32Array, ListArray, StringArray, new_null_array,
};
use arrow::buffer::{NullBuffer, OffsetBuffer};
use arrow::compute::interleave;
use arrow::datatypes::{DataType as ArrowType, Int32Type, Int64Type};
use arrow::row::{RowConverter, Rows, SortField};
use foldhash::HashSet;

use super::string::string_column;
use crate::expr::equality::in_order;
use crate::expr::eval::Args;
use crate::expr::{ColumnarValue, EvalError, budget};
use crate::integer_columns::widen;

/// An ARRAY argument, which maps each row to its range of elements in `values`.
pub(crate) struct ListArg<'a> {
    list: &'a ListArray,
    scalar: bool,
}

impl<'a> ListArg<'a> {
    pub(crate) fn new(args: &'a Args<'_>, i: usize) -> Self {
        let value = &args.values[i];
        Self { list: value.array().as_list::<i32>(), scalar: matches!(value, ColumnarValue::Scalar(_)) }
    }

    pub(crate) fn get(&self, row: usize) -> Option<Range<usize>> {
        let row = if self.scalar { 0 } else { row };
        let offsets = self.list.value_offsets();
        self.list.is_valid(row).then(|| offsets[row] as usize..offsets[row + 1] as usize)
    }

    pub(crate) fn values(&self) -> &'a ArrayRef {
        self.list.values()
    }
}

/// An element as `(source array, index in that array)`.
pub(crate) type ElementRef = (usize, usize);

/// Builds an array for each row from the elements that `choose` selects. A row is NULL if `choose` returns
/// `None`.
pub(crate) fn gather(
    args: &Args<'_>,
    sources: &[&dyn Array],
    mut choose: impl FnMut(usize, &mut Vec<ElementRef>) -> Result<Option<()>, EvalError>,
) -> Result<ArrayRef, EvalError> {
    let mut selected = Vec::new();
    let mut valid = Vec::with_capacity(args.rows);
    let mut offsets = vec![0_i32];

    for row in 0..args.rows {
        let start = selected.len();
        let chosen = choose(row, &mut selected)?;
        if chosen.is_none() {
            selected.truncate(start);
        }
        valid.push(chosen.is_some());
        let end = i32::try_from(selected.len());
        offsets.push(end.map_err(|_| EvalError::new("the arrays of a batch have too many elements"))?);
    }

    let ArrowType::List(item) = args.data_type.to_arrow() else {
        return Err(EvalError::new(format!("{} is not an array", args.data_type.kind)));
    };
    let values = interleave(sources, &selected)?;
    let offsets = OffsetBuffer::new(offsets.into());
    Ok(Arc::new(ListArray::try_new(item, offsets, values, Some(NullBuffer::from(valid)))?))
}

/// Encodes arrays of one type so that they can be compared.
pub(crate) fn encode_comparable(arrays: &[&ArrayRef]) -> Result<Vec<Rows>, EvalError> {
    let converter = RowConverter::new(vec![SortField::new(arrays[0].data_type().clone())])?;
    arrays.iter().map(|array| Ok(converter.convert_columns(&[in_order(array)?])?)).collect()
}

/// Arrays of one type, prepared for comparisons between their elements.
enum ComparableElements<'a> {
    /// Integer-like arrays without NULLs need no encoding.
    Integers(Vec<Cow<'a, [i64]>>),
    Encoded(Vec<Rows>),
}

impl<'a> ComparableElements<'a> {
    fn new(arrays: &[&'a ArrayRef]) -> Result<Self, EvalError> {
        let integers = arrays.iter().map(|array| if array.null_count() == 0 { widen(array) } else { None });
        match integers.collect() {
            Some(integers) => Ok(Self::Integers(integers)),
            None => encode_comparable(arrays).map(Self::Encoded),
        }
    }

    #[inline]
    fn compare(&self, x: ElementRef, y: ElementRef) -> Ordering {
        match self {
            Self::Integers(arrays) => arrays[x.0][x.1].cmp(&arrays[y.0][y.1]),
            Self::Encoded(arrays) => arrays[x.0].row(x.1).cmp(&arrays[y.0].row(y.1)),
        }
    }
}

/// `ARRAY[a, b, …]`.
pub(crate) fn array(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let sources: Vec<&dyn Array> = args.values.iter().map(|v| v.array().as_ref()).collect();
    gather(args, &sources, |row, selected| {
        selected.extend(args.values.iter().enumerate().map(|(i, value)| (i, value_index(value, row))));
        Ok(Some(()))
    })
}

pub(crate) fn value_index(value: &ColumnarValue, row: usize) -> usize {
    if matches!(value, ColumnarValue::Scalar(_)) { 0 } else { row }
}

/// Concatenates an array (argument 0) and an element (argument 1) in the given `order`.
pub(crate) fn concat(args: &Args<'_>, order: &[usize]) -> Result<ArrayRef, EvalError> {
    let lists = ListArg::new(args, 0);
    gather(args, &[lists.values(), args.values[1].array()], |row, selected| {
        let Some(range) = lists.get(row) else { return Ok(None) };
        for source in order {
            match source {
                0 => selected.extend(range.clone().map(|i| (0, i))),
                _ => selected.push((1, value_index(&args.values[1], row))),
            }
        }
        Ok(Some(()))
    })
}

pub(crate) fn concat_all(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let lists: Vec<_> = (0..args.len()).map(|i| ListArg::new(args, i)).collect();
    let sources: Vec<&dyn Array> = lists.iter().map(|l| l.values().as_ref()).collect();
    gather(args, &sources, |row, selected| {
        for (source, list) in lists.iter().enumerate() {
            let Some(range) = list.get(row) else { return Ok(None) };
            selected.extend(range.map(|i| (source, i)));
        }
        Ok(Some(()))
    })
}

/// The distinct elements of the first array for which `keep(index, is_in_second_array)` is true.
pub(crate) fn set_operation(args: &Args<'_>, keep: fn(usize, bool) -> bool) -> Result<ArrayRef, EvalError> {
    let lists: Vec<_> = (0..args.len()).map(|i| ListArg::new(args, i)).collect();
    let rows = encode_comparable(&lists.iter().map(ListArg::values).collect::<Vec<_>>())?;
    let mut seen = HashSet::default();
    let mut second_elements = HashSet::default();
    gather(args, &[lists[0].values()], |row, selected| {
        seen.clear();
        second_elements.clear();
        let Some(range) = lists[0].get(row) else { return Ok(None) };
        if let Some(other) = lists.get(1) {
            let Some(range) = other.get(row) else { return Ok(None) };
            second_elements.extend(range.map(|i| rows[1].row(i)));
        }
        selected.extend(
            range
                .filter(|&i| {
                    keep(i, second_elements.contains(&rows[0].row(i))) && seen.insert(rows[0].row(i))
                })
                .map(|i| (0, i)),
        );
        Ok(Some(()))
    })
}

pub(crate) fn union(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let lists = [ListArg::new(args, 0), ListArg::new(args, 1)];
    let rows = encode_comparable(&[lists[0].values(), lists[1].values()])?;
    let mut seen = HashSet::default();
    gather(args, &[lists[0].values(), lists[1].values()], |row, selected| {
        seen.clear();
        for (source, list) in lists.iter().enumerate() {
            let Some(range) = list.get(row) else { return Ok(None) };
            selected.extend(range.filter(|&i| seen.insert(rows[source].row(i))).map(|i| (source, i)));
        }
        Ok(Some(()))
    })
}

/// For each row, the zero-based position of the searched element. The outer `None` stands for a NULL array,
/// and the inner `None` for an element that is not found.
fn element_positions(args: &Args<'_>) -> Result<Vec<Option<Option<usize>>>, EvalError> {
    let lists = ListArg::new(args, 0);
    let elements = ComparableElements::new(&[lists.values(), args.values[1].array()])?;
    let eval_row = |row| {
        let wanted = (1, value_index(&args.values[1], row));
        lists.get(row).map(|mut range| range.position(|i| elements.compare((0, i), wanted).is_eq()))
    };
    Ok((0..args.rows).map(eval_row).collect())
}

pub(crate) fn contains(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let found = element_positions(args)?.into_iter().map(|at| at.map(|at| at.is_some()));
    Ok(Arc::new(found.collect::<BooleanArray>()))
}

pub(crate) fn position(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let wanted = args.any(1);
    let eval_row = |(row, at): (usize, Option<Option<usize>>)| {
        wanted.index(row)?;
        at.map(|at| at.map_or(0, |at| at as i32 + 1))
    };
    Ok(Arc::new(element_positions(args)?.into_iter().enumerate().map(eval_row).collect::<Int32Array>()))
}

pub(crate) fn remove(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let lists = ListArg::new(args, 0);
    let elements = ComparableElements::new(&[lists.values(), args.values[1].array()])?;
    gather(args, &[lists.values()], |row, selected| {
        let wanted = (1, value_index(&args.values[1], row));
        let Some(range) = lists.get(row) else { return Ok(None) };
        selected.extend(range.map(|i| (0, i)).filter(|element| elements.compare(*element, wanted).is_ne()));
        Ok(Some(()))
    })
}

pub(crate) fn reverse(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let lists = ListArg::new(args, 0);
    gather(args, &[lists.values()], |row, selected| {
        let Some(range) = lists.get(row) else { return Ok(None) };
        selected.extend(range.rev().map(|i| (0, i)));
        Ok(Some(()))
    })
}

/// `ARRAY_SLICE(array, start, end)`. Positions count from 1, or from the end if negative. 0 is treated as 1.
pub(crate) fn slice(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let lists = ListArg::new(args, 0);
    let start = args.prim::<Int32Type>(1);
    let end = (args.len() > 2).then(|| args.prim::<Int32Type>(2));
    gather(args, &[lists.values()], |row, selected| {
        let (Some(range), Some(start)) = (lists.get(row), start.get(row)) else { return Ok(None) };
        let length = range.len() as i64;
        let resolve = |position: i32| match i64::from(position) {
            0 => 1,
            position @ 1.. => position,
            position => length + position + 1,
        };
        let end = match &end {
            Some(end) => match end.get(row) {
                Some(end) => resolve(end).min(length),
                None => return Ok(None),
            },
            None => length,
        };
        selected.extend((resolve(start).max(1)..=end).map(|i| (0, range.start + i as usize - 1)));
        Ok(Some(()))
    })
}

/// `ARRAY_SORT(array, ascending, nulls_first)`. By default, NULLs come first only in ascending order.
pub(crate) fn sort(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let lists = ListArg::new(args, 0);
    let elements = ComparableElements::new(&[lists.values()])?;
    let nulls = lists.values().logical_nulls();
    let is_null = |i: &usize| nulls.as_ref().is_some_and(|nulls| nulls.is_null(*i));
    let ascending = (args.len() > 1).then(|| args.bool(1));
    let nulls_first = (args.len() > 2).then(|| args.bool(2));
    gather(args, &[lists.values()], |row, selected| {
        let Some(range) = lists.get(row) else { return Ok(None) };
        let ascending = match &ascending {
            Some(ascending) => ascending.get(row),
            None => Some(true),
        };
        let nulls_first = match &nulls_first {
            Some(nulls_first) => nulls_first.get(row),
            None => ascending,
        };
        let (Some(ascending), Some(nulls_first)) = (ascending, nulls_first) else { return Ok(None) };
        let start = selected.len();
        selected.extend(range.clone().filter(|i| !is_null(i)).map(|i| (0, i)));
        selected[start..]
            .sort_by(|x, y| if ascending { elements.compare(*x, *y) } else { elements.compare(*y, *x) });
        let null_count = range.len() - (selected.len() - start);
        selected.extend(range.filter(is_null).map(|i| (0, i)));
        if nulls_first {
            selected[start..].rotate_right(null_count);
        }
        Ok(Some(()))
    })
}

/// Selects one element of `values` per row, at the index that `choose` returns. `None` yields NULL.
pub(crate) fn pick_element(
    args: &Args<'_>,
    values: &ArrayRef,
    choose: impl Fn(usize) -> Result<Option<usize>, EvalError>,
) -> Result<ArrayRef, EvalError> {
    let rows = (0..args.rows).map(|row| Ok(choose(row)?.map(|i| i as u32)));
    let selected = rows.collect::<Result<arrow::array::UInt32Array, EvalError>>()?;
    Ok(crate::gather::take(values, &selected)?)
}

pub(crate) fn min_or_max(args: &Args<'_>, greatest: bool) -> Result<ArrayRef, EvalError> {
    let lists = ListArg::new(args, 0);
    let values = lists.values();
    let rows = encode_comparable(&[values])?.remove(0);
    pick_element(args, values, |row| {
        let Some(range) = lists.get(row) else { return Ok(None) };
        let non_null = range.filter(|&i| values.is_valid(i));
        let order = |x: &usize, y: &usize| rows.row(*x).cmp(&rows.row(*y));
        Ok(if greatest { non_null.max_by(order) } else { non_null.min_by(order) })
    })
}

pub(crate) fn element(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let lists = ListArg::new(args, 0);
    pick_element(args, lists.values(), |row| match lists.get(row) {
        Some(range) if range.len() > 1 => {
            Err(EvalError::new(format!("the array has {} elements, but at most one is allowed", range.len())))
        }
        Some(range) => Ok(range.into_iter().next()),
        None => Ok(None),
    })
}

/// `ARRAY_JOIN`. NULL elements are skipped, or replaced by the third argument.
pub(crate) fn join(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let lists = ListArg::new(args, 0);
    let separator = args.str(1);
    let values: &StringArray = lists.values().as_string();
    let null_replacement = (args.len() > 2).then(|| args.str(2));
    string_column(args, |row, out| {
        let range = lists.get(row)?;
        let separator = separator.get(row)?;
        let null_replacement = match &null_replacement {
            Some(null_replacement) => Some(null_replacement.get(row)?),
            None => None,
        };
        let parts =
            range.filter_map(|i| if values.is_valid(i) { Some(values.value(i)) } else { null_replacement });
        for (n, part) in parts.enumerate() {
            if n > 0 {
                budget::push(out, separator)?;
            }
            budget::push(out, part)?;
        }
        Some(())
    })
}

/// `ELT(n, a, b, …)`: the n-th argument after `n`, or NULL if there is none.
pub(crate) fn choose(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let index = args.prim::<Int64Type>(0);
    let null = new_null_array(args.values[1].array().data_type(), 1);
    let mut sources: Vec<&dyn Array> = vec![&null];
    sources.extend(args.values[1..].iter().map(|v| v.array().as_ref()));
    let eval_row = |row| {
        let n = index.get(row).and_then(|n| usize::try_from(n).ok()).filter(|n| (1..args.len()).contains(n));
        n.map_or((0, 0), |n| (n, value_index(&args.values[n], row)))
    };
    let selected: Vec<ElementRef> = (0..args.rows).map(eval_row).collect();
    Ok(interleave(&sources, &selected)?)
}

/// `$REPEATED(n)`: builds an array of `n` dummy elements per row, for EXCEPT ALL and INTERSECT ALL.
pub(crate) fn placeholder_arrays(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let times = args.prim::<arrow::datatypes::Int64Type>(0);
    let mut lists = arrow::array::ListBuilder::new(arrow::array::BooleanBuilder::new());
    let mut elements = 0;
    for row in 0..args.rows {
        let count = usize::try_from(times.get(row).unwrap_or(0)).unwrap_or(0);
        if count > MAX_ROW_REPETITIONS {
            return Err(EvalError::new(format!(
                "a row occurs {count} times, which exceeds the maximum of {MAX_ROW_REPETITIONS}"
            )));
        }
        elements += count;
        budget::require(elements)?;
        lists.values().append_n(count, true);
        lists.append(true);
    }
    Ok(Arc::new(lists.finish()))
}

/// Maximum number of times that one row may be repeated.
const MAX_ROW_REPETITIONS: usize = 1 << 24;
