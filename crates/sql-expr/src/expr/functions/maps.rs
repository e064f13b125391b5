//! Kernels of the MAP and ROW functions, and of element access.
//!
//! Invariant: map entries keep the order in which their keys first appeared. For duplicate keys, the last
//! value wins. The entry of a NULL key comes first.

use std::collections::hash_map::Entry;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, Int32Array, ListArray, StructArray, make_array};
use arrow::buffer::{NullBuffer, OffsetBuffer};
use arrow::compute::interleave;
use arrow::datatypes::{DataType as ArrowType, Int32Type};
use arrow::row::Row;
use foldhash::HashMap;
use streamkeeper_types::map_entries::{EntryRange, MapEntries};
use streamkeeper_types::schema::TypeKind;

use super::lists::{ElementRef, ListArg, encoded, pick, place};
use crate::expr::eval::Args;
use crate::expr::{ColumnarValue, EvalError};

/// The text of a constant.
pub(crate) fn text(value: &ArrayRef) -> Option<&str> {
    value.as_string_opt::<i32>().filter(|s| s.len() == 1 && s.is_valid(0)).map(|s| s.value(0))
}

fn entries(a: &Args<'_>, i: usize, row: usize) -> Option<EntryRange> {
    let map = a.values[i].array().as_map();
    let row = place(&a.values[i], row);
    map.is_valid(row).then(|| EntryRange::of(map, row))
}

/// Builds maps from entries, each a reference to a key and a reference to a value.
#[derive(Default)]
struct MapEntriesBuilder<'a> {
    keys: Vec<ElementRef>,
    values: Vec<ElementRef>,
    offsets: Vec<i32>,
    valid: Vec<bool>,
    /// The index of each entry of the current map, by its encoded key.
    current: HashMap<Row<'a>, usize>,
}

impl<'a> MapEntriesBuilder<'a> {
    fn new() -> Self {
        Self { offsets: vec![0], ..Self::default() }
    }

    /// Adds an entry to the current map, or replaces the value of an equal key.
    fn insert(&mut self, encoded_key: Row<'a>, key: ElementRef, value: ElementRef) {
        match self.current.entry(encoded_key) {
            Entry::Occupied(known) => self.values[*known.get()] = value,
            Entry::Vacant(new) => {
                new.insert(self.keys.len());
                self.keys.push(key);
                self.values.push(value);
            }
        }
    }

    /// Ends the current map. A NULL map must have no entries.
    fn end_map(&mut self, is_valid: bool) -> Result<(), EvalError> {
        self.valid.push(is_valid);
        self.current.clear();
        let end = i32::try_from(self.keys.len());
        self.offsets.push(end.map_err(|_| EvalError("the maps of a batch have too many entries".into()))?);
        Ok(())
    }

    fn finish(self, a: &Args<'_>, keys: &[&dyn Array], values: &[&dyn Array]) -> Result<ArrayRef, EvalError> {
        let ArrowType::Map(field, _) = a.data_type.to_arrow() else {
            return Err(EvalError(format!("{} is not a map", a.data_type.kind)));
        };
        let (keys, values) = (interleave(keys, &self.keys)?, interleave(values, &self.values)?);
        let (offsets, nulls) = (OffsetBuffer::new(self.offsets.into()), Some(NullBuffer::from(self.valid)));
        Ok(Arc::new(MapEntries { offsets, keys, values, nulls }.encode(&field)?))
    }
}

/// `MAP[k1, v1, k2, v2, …]`.
pub(crate) fn map(a: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let side = |odd: usize| a.values.iter().skip(odd).step_by(2).collect::<Vec<&ColumnarValue>>();
    let (keys, values) = (side(0), side(1));
    let rows = encoded(&keys.iter().map(|k| k.array()).collect::<Vec<_>>())?;
    let mut result = MapEntriesBuilder::new();
    for row in 0..a.rows {
        for (i, (key, value)) in keys.iter().zip(&values).enumerate() {
            let (key, value) = ((i, place(key, row)), (i, place(value, row)));
            result.insert(rows[i].row(key.1), key, value);
        }
        result.end_map(true)?;
    }
    let arrays = |side: &[&ColumnarValue]| side.iter().map(|v| Arc::clone(v.array())).collect::<Vec<_>>();
    let (keys, values) = (arrays(&keys), arrays(&values));
    result.finish(a, &dynamic(&keys), &dynamic(&values))
}

fn dynamic(arrays: &[ArrayRef]) -> Vec<&dyn Array> {
    arrays.iter().map(AsRef::as_ref).collect()
}

/// `MAP_UNION(m1, m2, …)`: a later map's value counts.
pub(crate) fn union(a: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let maps = a.values.iter().map(|maps| MapEntries::decode(maps.array().as_map()));
    let maps = maps.collect::<Result<Vec<_>, _>>()?;
    let (keys, values): (Vec<_>, Vec<_>) =
        maps.iter().map(|maps| (Arc::clone(&maps.keys), Arc::clone(&maps.values))).unzip();
    let rows = encoded(&keys.iter().collect::<Vec<_>>())?;
    let mut result = MapEntriesBuilder::new();
    for row in 0..a.rows {
        let is_valid = a.values.iter().all(|maps| maps.array().is_valid(place(maps, row)));
        for (i, rows) in rows.iter().enumerate().filter(|_| is_valid) {
            let row = place(&a.values[i], row);
            for at in maps[i].offsets[row] as usize..maps[i].offsets[row + 1] as usize {
                result.insert(rows.row(at), (i, at), (i, at));
            }
        }
        result.end_map(is_valid)?;
    }
    result.finish(a, &dynamic(&keys), &dynamic(&values))
}

pub(crate) fn from_arrays(a: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let (keys, values) = (ListArg::new(a, 0), ListArg::new(a, 1));
    let mut result = MapEntriesBuilder::new();
    for row in 0..a.rows {
        let (Some(k), Some(v)) = (keys.get(row), values.get(row)) else {
            result.end_map(false)?;
            continue;
        };
        if k.len() != v.len() {
            return Err(EvalError(format!("there are {} keys, but {} values", k.len(), v.len())));
        }
        result.keys.extend(k.map(|key| (0, key)));
        result.values.extend(v.map(|value| (0, value)));
        result.end_map(true)?;
    }
    result.finish(a, &[keys.values()], &[values.values()])
}

/// The keys (0), the values (1) or both as an array.
pub(crate) fn parts(a: &Args<'_>, column: Option<usize>) -> Result<ArrayRef, EvalError> {
    let MapEntries { offsets, keys, values, nulls } = MapEntries::decode(a.values[0].array().as_map())?;
    let mut columns = vec![keys, values];
    let ArrowType::List(item) = a.data_type.to_arrow() else {
        return Err(EvalError(format!("{} is not an array", a.data_type.kind)));
    };
    let values: ArrayRef = match (column, item.data_type()) {
        (Some(column), _) => columns.swap_remove(column),
        (None, ArrowType::Struct(fields)) => Arc::new(StructArray::try_new(fields.clone(), columns, None)?),
        (None, other) => return Err(EvalError(format!("a map entry must be a row, not {other}"))),
    };
    Ok(Arc::new(ListArray::try_new(item, offsets, values, nulls)?))
}

pub(crate) fn cardinality(a: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let list = matches!(a.types[0].kind, TypeKind::Array(_));
    let lists = list.then(|| ListArg::new(a, 0));
    let one = |row| match &lists {
        Some(lists) => lists.get(row).map(|r| r.len() as i32),
        None => entries(a, 0, row).map(|entries| entries.all.len() as i32),
    };
    Ok(Arc::new((0..a.rows).map(one).collect::<Int32Array>()))
}

/// `array[place]`, from 1, or `map[key]`.
pub(crate) fn item(a: &Args<'_>) -> Result<ArrayRef, EvalError> {
    if a.types[0].kind == TypeKind::Variant {
        return super::variant::item(a);
    }
    if matches!(a.types[0].kind, TypeKind::Array(_)) {
        let (lists, at) = (ListArg::new(a, 0), a.prim::<Int32Type>(1));
        return pick(a, lists.values(), |row| {
            let (Some(range), Some(at)) = (lists.get(row), at.get(row)) else { return Ok(None) };
            let Some(skipped) = usize::try_from(at).ok().and_then(|at| at.checked_sub(1)) else {
                return Err(EvalError(format!("array indices start at 1, but the index is {at}")));
            };
            Ok((skipped < range.len()).then(|| range.start + skipped))
        });
    }
    let (map, key) = (a.values[0].array().as_map(), a.any(1));
    let (keys, values) = (map.keys(), map.values());
    // Later entries count, should a map have a key twice.
    if let (Some(known), Some(_)) = (keys.as_string_opt::<i32>(), key.array.as_string_opt::<i32>()) {
        let wanted = a.str(1);
        return pick(a, values, |row| {
            let (Some(entries), Some(wanted)) = (entries(a, 0, row), wanted.get(row)) else {
                return Ok(None);
            };
            Ok(entries.with_keys().rfind(|&i| known.value(i) == wanted))
        });
    }
    let rows = encoded(&[keys, key.array])?;
    pick(a, values, |row| {
        let (Some(entries), Some(wanted)) = (entries(a, 0, row), key.index(row)) else { return Ok(None) };
        Ok(entries.with_keys().rfind(|&i| rows[0].row(i) == rows[1].row(wanted)))
    })
}

/// `ROW(a, b, …)`.
pub(crate) fn row(a: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let ArrowType::Struct(fields) = a.data_type.to_arrow() else {
        return Err(EvalError(format!("{} is not a row", a.data_type.kind)));
    };
    let columns = a.values.iter().map(|v| v.clone().into_array(a.rows)).collect::<Result<Vec<_>, _>>()?;
    Ok(Arc::new(StructArray::try_new(fields, columns, None)?))
}

/// `row.name`: NULL when the row is.
pub(crate) fn field(a: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let TypeKind::Row(fields) = &a.types[0].kind else {
        return Err(EvalError(format!("{} is not a row", a.types[0].kind)));
    };
    let name = text(a.values[1].array());
    let Some(at) = fields.iter().position(|f| name == Some(&f.name)) else {
        return Err(EvalError(format!("the row has no field {}", name.unwrap_or("NULL"))));
    };
    let rows = a.values[0].array().as_struct();
    let column = rows.column(at);
    let Some(nulls) = rows.nulls() else { return Ok(Arc::clone(column)) };
    let nulls = NullBuffer::union(Some(nulls), column.logical_nulls().as_ref());
    Ok(make_array(column.to_data().into_builder().nulls(nulls).build()?))
}
