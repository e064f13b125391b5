//! Equality of nested values. ARRAYs and ROWs are compared element by element, with nested NULLs equal to
//! each other. MAPs and MULTISETs are compared regardless of entry order.
//!
//! Invariant: after [`in_order`], equal values have the same row encoding, so the encoding can be used to
//! compare keys.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, ListArray, MapArray, StructArray, UInt32Array};
use arrow::compute::take;
use arrow::datatypes::DataType as ArrowType;
use arrow::error::ArrowError;
use arrow::row::{RowConverter, SortField};
use streamkeeper_types::map_entries::EntryRange;

/// Whether the type is or contains a map.
pub fn holds_maps(data_type: &ArrowType) -> bool {
    match data_type {
        ArrowType::Map(..) => true,
        ArrowType::List(item) => holds_maps(item.data_type()),
        ArrowType::Struct(fields) => fields.iter().any(|field| holds_maps(field.data_type())),
        _ => false,
    }
}

/// Sorts the entries of each map in the column by key.
pub fn in_order(column: &ArrayRef) -> Result<ArrayRef, ArrowError> {
    match column.data_type() {
        plain if !holds_maps(plain) => Ok(Arc::clone(column)),
        ArrowType::List(item) => {
            let lists = column.as_list::<i32>();
            let offsets = lists.offsets().clone();
            let nulls = lists.nulls().cloned();
            Ok(Arc::new(ListArray::try_new(item.clone(), offsets, in_order(lists.values())?, nulls)?))
        }
        ArrowType::Struct(fields) => {
            let rows = column.as_struct();
            let columns = rows.columns().iter().map(in_order).collect::<Result<_, _>>()?;
            Ok(Arc::new(StructArray::try_new(fields.clone(), columns, rows.nulls().cloned())?))
        }
        _ => Ok(Arc::new(sort_map_entries(column.as_map())?)),
    }
}

fn sort_map_entries(maps: &MapArray) -> Result<MapArray, ArrowError> {
    let ArrowType::Map(field, sorted) = maps.data_type() else { unreachable!("a map's type is Map") };
    let keys = in_order(maps.keys())?;
    let values = in_order(maps.values())?;
    let converter = RowConverter::new(vec![SortField::new(keys.data_type().clone())])?;
    let encoded = converter.convert_columns(std::slice::from_ref(&keys))?;
    let mut order: Vec<u32> = (0..).take(keys.len()).collect();
    for row in 0..maps.len() {
        order[EntryRange::of(maps, row).with_keys()].sort_by_key(|entry| encoded.row(*entry as usize));
    }
    let order = UInt32Array::from(order);
    let columns = vec![take(&keys, &order, None)?, take(&values, &order, None)?];
    let entries = StructArray::try_new(maps.entries().fields().clone(), columns, None)?;
    MapArray::try_new(field.clone(), maps.offsets().clone(), entries, maps.nulls().cloned(), *sorted)
}
