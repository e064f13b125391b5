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

use super::lists::{ElementRef, ListArg, encode_comparable, pick_element, value_index};
use crate::expr::eval::Args;
use crate::expr::{ColumnarValue, EvalError};

/// The value of a non-NULL string constant.
pub(crate) fn string_constant(value: &ArrayRef) -> Option<&str> {
    value.as_string_opt::<i32>().filter(|s| s.len() == 1 && s.is_valid(0)).map(|s| s.value(0))
}

fn entries(args: &Args<'_>, i: usize, row: usize) -> Option<EntryRange> {
    let map = args.values[i].array().as_map();
    let row = value_index(&args.values[i], row);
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
            Entry::Occupied(existing) => self.values[*existing.get()] = value,
            Entry::Vacant(vacant) => {
                vacant.insert(self.keys.len());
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
        self.offsets.push(end.map_err(|_| EvalError::new("the maps of a batch have too many entries"))?);
        Ok(())
    }

    fn finish(
        self,
        args: &Args<'_>,
        keys: &[&dyn Array],
        values: &[&dyn Array],
    ) -> Result<ArrayRef, EvalError> {
        let ArrowType::Map(field, _) = args.data_type.to_arrow() else {
            return Err(EvalError::new(format!("{} is not a map", args.data_type.kind)));
        };
        let keys = interleave(keys, &self.keys)?;
        let values = interleave(values, &self.values)?;
        let offsets = OffsetBuffer::new(self.offsets.into());
        let nulls = Some(NullBuffer::from(self.valid));
        Ok(Arc::new(MapEntries { offsets, keys, values, nulls }.encode(&field)?))
    }
}

/// `MAP[k1, v1, k2, v2, …]`.
pub(crate) fn map(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let side = |offset: usize| args.values.iter().skip(offset).step_by(2).collect::<Vec<&ColumnarValue>>();
    let keys = side(0);
    let values = side(1);
    let rows = encode_comparable(&keys.iter().map(|k| k.array()).collect::<Vec<_>>())?;

    let mut result = MapEntriesBuilder::new();
    for row in 0..args.rows {
        for (i, (key, value)) in keys.iter().zip(&values).enumerate() {
            let key = (i, value_index(key, row));
            let value = (i, value_index(value, row));
            result.insert(rows[i].row(key.1), key, value);
        }
        result.end_map(true)?;
    }

    let arrays = |side: &[&ColumnarValue]| side.iter().map(|v| Arc::clone(v.array())).collect::<Vec<_>>();
    let keys = arrays(&keys);
    let values = arrays(&values);
    result.finish(args, &as_dyn_arrays(&keys), &as_dyn_arrays(&values))
}

fn as_dyn_arrays(arrays: &[ArrayRef]) -> Vec<&dyn Array> {
    arrays.iter().map(AsRef::as_ref).collect()
}

/// `MAP_UNION(m1, m2, …)`. For duplicate keys, the last map's value wins.
pub(crate) fn union(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let maps = args.values.iter().map(|maps| MapEntries::decode(maps.array().as_map()));
    let maps = maps.collect::<Result<Vec<_>, _>>()?;
    let (keys, values): (Vec<_>, Vec<_>) =
        maps.iter().map(|maps| (Arc::clone(&maps.keys), Arc::clone(&maps.values))).unzip();
    let rows = encode_comparable(&keys.iter().collect::<Vec<_>>())?;
    let mut result = MapEntriesBuilder::new();
    for row in 0..args.rows {
        let is_valid = args.values.iter().all(|maps| maps.array().is_valid(value_index(maps, row)));
        if !is_valid {
            result.end_map(false)?;
            continue;
        }
        for (i, rows) in rows.iter().enumerate() {
            let row = value_index(&args.values[i], row);
            for at in maps[i].offsets[row] as usize..maps[i].offsets[row + 1] as usize {
                result.insert(rows.row(at), (i, at), (i, at));
            }
        }
        result.end_map(true)?;
    }
    result.finish(args, &as_dyn_arrays(&keys), &as_dyn_arrays(&values))
}

pub(crate) fn from_arrays(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let keys = ListArg::new(args, 0);
    let values = ListArg::new(args, 1);
    let mut result = MapEntriesBuilder::new();
    for row in 0..args.rows {
        let (Some(k), Some(v)) = (keys.get(row), values.get(row)) else {
            result.end_map(false)?;
            continue;
        };
        if k.len() != v.len() {
            return Err(EvalError::new(format!("there are {} keys, but {} values", k.len(), v.len())));
        }
        result.keys.extend(k.map(|key| (0, key)));
        result.values.extend(v.map(|value| (0, value)));
        result.end_map(true)?;
    }
    result.finish(args, &[keys.values()], &[values.values()])
}

/// Each map's keys (column 0), values (column 1) or entries (`None`) as an array.
pub(crate) fn entries_as_array(args: &Args<'_>, column: Option<usize>) -> Result<ArrayRef, EvalError> {
    let MapEntries { offsets, keys, values, nulls } = MapEntries::decode(args.values[0].array().as_map())?;
    let mut columns = vec![keys, values];
    let ArrowType::List(item) = args.data_type.to_arrow() else {
        return Err(EvalError::new(format!("{} is not an array", args.data_type.kind)));
    };
    let values: ArrayRef = match (column, item.data_type()) {
        (Some(column), _) => columns.swap_remove(column),
        (None, ArrowType::Struct(fields)) => Arc::new(StructArray::try_new(fields.clone(), columns, None)?),
        (None, other) => return Err(EvalError::new(format!("a map entry must be a row, not {other}"))),
    };
    Ok(Arc::new(ListArray::try_new(item, offsets, values, nulls)?))
}

pub(crate) fn cardinality(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let is_array = matches!(args.types[0].kind, TypeKind::Array(_));
    let lists = is_array.then(|| ListArg::new(args, 0));
    let eval_row = |row| match &lists {
        Some(lists) => lists.get(row).map(|r| r.len() as i32),
        None => entries(args, 0, row).map(|entries| entries.all.len() as i32),
    };
    Ok(Arc::new((0..args.rows).map(eval_row).collect::<Int32Array>()))
}

/// `array[index]` with a 1-based index, or `map[key]`.
pub(crate) fn item(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    if args.types[0].kind == TypeKind::Variant {
        return super::variant::item(args);
    }
    if matches!(args.types[0].kind, TypeKind::Array(_)) {
        let lists = ListArg::new(args, 0);
        let at = args.prim::<Int32Type>(1);
        return pick_element(args, lists.values(), |row| {
            let (Some(range), Some(at)) = (lists.get(row), at.get(row)) else { return Ok(None) };
            let Some(offset) = usize::try_from(at).ok().and_then(|at| at.checked_sub(1)) else {
                return Err(EvalError::new(format!("array indices start at 1, but the index is {at}")));
            };
            Ok((offset < range.len()).then(|| range.start + offset))
        });
    }

    let map = args.values[0].array().as_map();
    let key = args.any(1);
    let keys = map.keys();
    let values = map.values();
    // If a map has duplicate keys, the last entry wins.
    if let (Some(string_keys), Some(_)) = (keys.as_string_opt::<i32>(), key.array.as_string_opt::<i32>()) {
        let wanted = args.str(1);
        return pick_element(args, values, |row| {
            let (Some(entries), Some(wanted)) = (entries(args, 0, row), wanted.get(row)) else {
                return Ok(None);
            };
            Ok(entries.with_keys().rfind(|&i| string_keys.value(i) == wanted))
        });
    }

    let rows = encode_comparable(&[keys, key.array])?;
    pick_element(args, values, |row| {
        let (Some(entries), Some(wanted)) = (entries(args, 0, row), key.index(row)) else { return Ok(None) };
        Ok(entries.with_keys().rfind(|&i| rows[0].row(i) == rows[1].row(wanted)))
    })
}

/// `ROW(a, b, …)`.
pub(crate) fn row(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let ArrowType::Struct(fields) = args.data_type.to_arrow() else {
        return Err(EvalError::new(format!("{} is not a row", args.data_type.kind)));
    };
    let columns =
        args.values.iter().map(|v| v.clone().into_array(args.rows)).collect::<Result<Vec<_>, _>>()?;
    Ok(Arc::new(StructArray::try_new(fields, columns, None)?))
}

/// `row.name`, which is NULL if the row is NULL.
pub(crate) fn field(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let TypeKind::Row(fields) = &args.types[0].kind else {
        return Err(EvalError::new(format!("{} is not a row", args.types[0].kind)));
    };
    let name = string_constant(args.values[1].array());
    let Some(at) = fields.iter().position(|f| name == Some(&f.name)) else {
        return Err(EvalError::new(format!("the row has no field {}", name.unwrap_or("NULL"))));
    };
    let rows = args.values[0].array().as_struct();
    let column = rows.column(at);
    let Some(nulls) = rows.nulls() else { return Ok(Arc::clone(column)) };
    let nulls = NullBuffer::union(Some(nulls), column.logical_nulls().as_ref());
    Ok(make_array(column.to_data().into_builder().nulls(nulls).build()?))
}
