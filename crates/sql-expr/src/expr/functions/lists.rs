//! Kernels of the array functions.
//!
//! Invariant: a result array is a selection of the arguments' elements. Elements are copied with one gather
//! per batch. They compare as their row encodings do, in which NULLs are equal and sort first.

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

use super::string::texts;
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
    pub(crate) fn new(a: &'a Args<'_>, i: usize) -> Self {
        let value = &a.values[i];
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

/// The chosen elements of each row as arrays of the call's type; NULL where `choose` gives `None`.
pub(crate) fn gather(
    a: &Args<'_>,
    sources: &[&dyn Array],
    mut choose: impl FnMut(usize, &mut Vec<ElementRef>) -> Result<Option<()>, EvalError>,
) -> Result<ArrayRef, EvalError> {
    let (mut places, mut valid) = (Vec::new(), Vec::with_capacity(a.rows));
    let mut offsets = vec![0_i32];
    for row in 0..a.rows {
        let start = places.len();
        let chosen = choose(row, &mut places)?;
        if chosen.is_none() {
            places.truncate(start);
        }
        valid.push(chosen.is_some());
        let end = i32::try_from(places.len());
        offsets.push(end.map_err(|_| EvalError("the arrays of a batch have too many elements".into()))?);
    }
    let ArrowType::List(item) = a.data_type.to_arrow() else {
        return Err(EvalError(format!("{} is not an array", a.data_type.kind)));
    };
    let values = interleave(sources, &places)?;
    let offsets = OffsetBuffer::new(offsets.into());
    Ok(Arc::new(ListArray::try_new(item, offsets, values, Some(NullBuffer::from(valid)))?))
}

/// Encodes arrays of one type so that they can be compared.
pub(crate) fn encoded(arrays: &[&ArrayRef]) -> Result<Vec<Rows>, EvalError> {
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
            None => encoded(arrays).map(Self::Encoded),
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
pub(crate) fn array(a: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let sources: Vec<&dyn Array> = a.values.iter().map(|v| v.array().as_ref()).collect();
    gather(a, &sources, |row, places| {
        places.extend(a.values.iter().enumerate().map(|(i, value)| (i, place(value, row))));
        Ok(Some(()))
    })
}

pub(crate) fn place(value: &ColumnarValue, row: usize) -> usize {
    if matches!(value, ColumnarValue::Scalar(_)) { 0 } else { row }
}

/// The arguments in this order, of which the first is an array and the second an element.
pub(crate) fn concat(a: &Args<'_>, order: &[usize]) -> Result<ArrayRef, EvalError> {
    let lists = ListArg::new(a, 0);
    gather(a, &[lists.values(), a.values[1].array()], |row, places| {
        let Some(range) = lists.get(row) else { return Ok(None) };
        for source in order {
            match source {
                0 => places.extend(range.clone().map(|i| (0, i))),
                _ => places.push((1, place(&a.values[1], row))),
            }
        }
        Ok(Some(()))
    })
}

pub(crate) fn concat_all(a: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let lists: Vec<_> = (0..a.len()).map(|i| ListArg::new(a, i)).collect();
    let sources: Vec<&dyn Array> = lists.iter().map(|l| l.values().as_ref()).collect();
    gather(a, &sources, |row, places| {
        for (source, list) in lists.iter().enumerate() {
            let Some(range) = list.get(row) else { return Ok(None) };
            places.extend(range.map(|i| (source, i)));
        }
        Ok(Some(()))
    })
}

/// Different elements of the first array, if `keep(place, it is in the second array)`.
pub(crate) fn set(a: &Args<'_>, keep: fn(usize, bool) -> bool) -> Result<ArrayRef, EvalError> {
    let lists: Vec<_> = (0..a.len()).map(|i| ListArg::new(a, i)).collect();
    let rows = encoded(&lists.iter().map(ListArg::values).collect::<Vec<_>>())?;
    let (mut seen, mut second) = (HashSet::default(), HashSet::default());
    gather(a, &[lists[0].values()], |row, places| {
        seen.clear();
        second.clear();
        let Some(range) = lists[0].get(row) else { return Ok(None) };
        if let Some(other) = lists.get(1) {
            let Some(range) = other.get(row) else { return Ok(None) };
            second.extend(range.map(|i| rows[1].row(i)));
        }
        places.extend(
            range
                .filter(|&i| keep(i, second.contains(&rows[0].row(i))) && seen.insert(rows[0].row(i)))
                .map(|i| (0, i)),
        );
        Ok(Some(()))
    })
}

pub(crate) fn union(a: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let lists = [ListArg::new(a, 0), ListArg::new(a, 1)];
    let rows = encoded(&[lists[0].values(), lists[1].values()])?;
    let mut seen = HashSet::default();
    gather(a, &[lists[0].values(), lists[1].values()], |row, places| {
        seen.clear();
        for (source, list) in lists.iter().enumerate() {
            let Some(range) = list.get(row) else { return Ok(None) };
            places.extend(range.filter(|&i| seen.insert(rows[source].row(i))).map(|i| (source, i)));
        }
        Ok(Some(()))
    })
}

/// Where the wanted element of a row is in its array, from 0.
fn found(a: &Args<'_>) -> Result<Vec<Option<Option<usize>>>, EvalError> {
    let lists = ListArg::new(a, 0);
    let elements = ComparableElements::new(&[lists.values(), a.values[1].array()])?;
    let one = |row| {
        let wanted = (1, place(&a.values[1], row));
        lists.get(row).map(|mut range| range.position(|i| elements.compare((0, i), wanted).is_eq()))
    };
    Ok((0..a.rows).map(one).collect())
}

pub(crate) fn contains(a: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let found = found(a)?.into_iter().map(|at| at.map(|at| at.is_some()));
    Ok(Arc::new(found.collect::<BooleanArray>()))
}

pub(crate) fn position(a: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let wanted = a.any(1);
    let one = |(row, at): (usize, Option<Option<usize>>)| {
        wanted.index(row)?;
        at.map(|at| at.map_or(0, |at| at as i32 + 1))
    };
    Ok(Arc::new(found(a)?.into_iter().enumerate().map(one).collect::<Int32Array>()))
}

pub(crate) fn remove(a: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let lists = ListArg::new(a, 0);
    let elements = ComparableElements::new(&[lists.values(), a.values[1].array()])?;
    gather(a, &[lists.values()], |row, places| {
        let wanted = (1, place(&a.values[1], row));
        let Some(range) = lists.get(row) else { return Ok(None) };
        places.extend(range.map(|i| (0, i)).filter(|element| elements.compare(*element, wanted).is_ne()));
        Ok(Some(()))
    })
}

pub(crate) fn reverse(a: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let lists = ListArg::new(a, 0);
    gather(a, &[lists.values()], |row, places| {
        let Some(range) = lists.get(row) else { return Ok(None) };
        places.extend(range.rev().map(|i| (0, i)));
        Ok(Some(()))
    })
}

/// `ARRAY_SLICE(array, start, end)`: both count from 1, or from the end when negative; 0 is 1.
pub(crate) fn slice(a: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let (lists, start) = (ListArg::new(a, 0), a.prim::<Int32Type>(1));
    let end = (a.len() > 2).then(|| a.prim::<Int32Type>(2));
    gather(a, &[lists.values()], |row, places| {
        let (Some(range), Some(start)) = (lists.get(row), start.get(row)) else { return Ok(None) };
        let length = range.len() as i64;
        let at = |place: i32| match i64::from(place) {
            0 => 1,
            place @ 1.. => place,
            place => length + place + 1,
        };
        let end = match &end {
            Some(end) => match end.get(row) {
                Some(end) => at(end).min(length),
                None => return Ok(None),
            },
            None => length,
        };
        places.extend((at(start).max(1)..=end).map(|i| (0, range.start + i as usize - 1)));
        Ok(Some(()))
    })
}

/// `ARRAY_SORT(array, ascending, NULLs first)`.
pub(crate) fn sort(a: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let lists = ListArg::new(a, 0);
    let elements = ComparableElements::new(&[lists.values()])?;
    let nulls = lists.values().logical_nulls();
    let is_null = |i: &usize| nulls.as_ref().is_some_and(|nulls| nulls.is_null(*i));
    let (ascending, first) = ((a.len() > 1).then(|| a.bool(1)), (a.len() > 2).then(|| a.bool(2)));
    gather(a, &[lists.values()], |row, places| {
        let Some(range) = lists.get(row) else { return Ok(None) };
        let ascending = match &ascending {
            Some(ascending) => ascending.get(row),
            None => Some(true),
        };
        let first = match &first {
            Some(first) => first.get(row),
            None => ascending,
        };
        let (Some(ascending), Some(first)) = (ascending, first) else { return Ok(None) };
        let start = places.len();
        places.extend(range.clone().filter(|i| !is_null(i)).map(|i| (0, i)));
        places[start..]
            .sort_by(|x, y| if ascending { elements.compare(*x, *y) } else { elements.compare(*y, *x) });
        let null_count = range.len() - (places.len() - start);
        places.extend(range.filter(is_null).map(|i| (0, i)));
        if first {
            places[start..].rotate_right(null_count);
        }
        Ok(Some(()))
    })
}

/// The chosen element of each row's array.
pub(crate) fn pick(
    a: &Args<'_>,
    values: &ArrayRef,
    choose: impl Fn(usize) -> Result<Option<usize>, EvalError>,
) -> Result<ArrayRef, EvalError> {
    let rows = (0..a.rows).map(|row| Ok(choose(row)?.map(|i| i as u32)));
    let places = rows.collect::<Result<arrow::array::UInt32Array, EvalError>>()?;
    Ok(crate::gather::take(values, &places)?)
}

pub(crate) fn extreme(a: &Args<'_>, greatest: bool) -> Result<ArrayRef, EvalError> {
    let lists = ListArg::new(a, 0);
    let values = lists.values();
    let rows = encoded(&[values])?.remove(0);
    pick(a, values, |row| {
        let Some(range) = lists.get(row) else { return Ok(None) };
        let filled = range.filter(|&i| values.is_valid(i));
        let order = |x: &usize, y: &usize| rows.row(*x).cmp(&rows.row(*y));
        Ok(if greatest { filled.max_by(order) } else { filled.min_by(order) })
    })
}

pub(crate) fn element(a: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let lists = ListArg::new(a, 0);
    pick(a, lists.values(), |row| match lists.get(row) {
        Some(range) if range.len() > 1 => {
            Err(EvalError(format!("the array has {} elements, but at most one is allowed", range.len())))
        }
        Some(range) => Ok(range.into_iter().next()),
        None => Ok(None),
    })
}

/// NULLs are left out, or replaced by the third argument.
pub(crate) fn join(a: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let (lists, separator) = (ListArg::new(a, 0), a.str(1));
    let values: &StringArray = lists.values().as_string();
    let instead = (a.len() > 2).then(|| a.str(2));
    texts(a, |row, out| {
        let (range, separator) = (lists.get(row)?, separator.get(row)?);
        let instead = match &instead {
            Some(instead) => Some(instead.get(row)?),
            None => None,
        };
        let parts = range.filter_map(|i| if values.is_valid(i) { Some(values.value(i)) } else { instead });
        for (n, part) in parts.enumerate() {
            if n > 0 {
                budget::push(out, separator)?;
            }
            budget::push(out, part)?;
        }
        Some(())
    })
}

/// `ELT(n, a, b, …)`: the n-th of the others, NULL when there is none.
pub(crate) fn choose(a: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let index = a.prim::<Int64Type>(0);
    let null = new_null_array(a.values[1].array().data_type(), 1);
    let mut sources: Vec<&dyn Array> = vec![&null];
    sources.extend(a.values[1..].iter().map(|v| v.array().as_ref()));
    let one = |row| {
        let n = index.get(row).and_then(|n| usize::try_from(n).ok()).filter(|n| (1..a.len()).contains(n));
        n.map_or((0, 0), |n| (n, place(&a.values[n], row)))
    };
    let places: Vec<ElementRef> = (0..a.rows).map(one).collect();
    Ok(interleave(&sources, &places)?)
}

/// An array of so many elements.
pub(crate) fn repeated(a: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let times = a.prim::<arrow::datatypes::Int64Type>(0);
    let mut lists = arrow::array::ListBuilder::new(arrow::array::BooleanBuilder::new());
    let mut elements = 0;
    for row in 0..a.rows {
        let count = usize::try_from(times.get(row).unwrap_or(0)).unwrap_or(0);
        if count > MAX_REPEATED {
            return Err(EvalError(format!(
                "a row occurs {count} times, which exceeds the maximum of {MAX_REPEATED}"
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
const MAX_REPEATED: usize = 1 << 24;
