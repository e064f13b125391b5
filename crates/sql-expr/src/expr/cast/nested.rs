//! Casts between arrays, maps, multisets and rows, element by element.
//!
//! Invariants: with TRY_CAST, one element that cannot be cast makes the whole value NULL, at every level.
//! Elements of a NULL row, or outside the array's slice, are never cast.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, ListArray, StructArray, UInt32Array};
use arrow::buffer::{NullBuffer, OffsetBuffer};
use arrow::compute::{is_null, nullif, take};
use arrow::datatypes::DataType as ArrowType;
use streamkeeper_types::map_entries::MapEntries;
use streamkeeper_types::schema::{DataType, TypeKind};

use super::{OnError, cast_array};
use crate::expr::{EvalContext, EvalError};

pub(super) fn cast(
    array: &ArrayRef,
    from: &DataType,
    to: &DataType,
    on_error: OnError,
    ctx: &EvalContext,
) -> Result<ArrayRef, EvalError> {
    let from_types = child_types(from);
    let to_types = child_types(to);
    let types: Vec<_> = from_types.iter().zip(&to_types).collect();
    let cast_children = |children: &[ArrayRef]| cast_children(children, &types, on_error, ctx);

    match (array.data_type(), to.to_arrow()) {
        (ArrowType::Struct(_), ArrowType::Struct(fields)) => {
            let is_null = is_null(array)?;
            let columns = array.as_struct().columns().iter().map(|column| nullif(column, &is_null));
            let (columns, succeeded) = cast_children(&columns.collect::<Result<Vec<_>, _>>()?)?;
            let nulls = NullBuffer::union(array.nulls(), succeeded.as_ref());
            Ok(Arc::new(StructArray::try_new(fields, columns, nulls)?))
        }
        (ArrowType::List(_), ArrowType::List(field)) => {
            let list = array.as_list::<i32>();
            let input = Collections::new(list.offsets(), std::slice::from_ref(list.values()), list.nulls())?;
            let Collections { offsets, mut children, nulls } = input.cast_with(cast_children)?;
            Ok(Arc::new(ListArray::try_new(field, offsets, children.remove(0), nulls)?))
        }
        (ArrowType::Map(..), ArrowType::Map(field, _)) => {
            let MapEntries { offsets, keys, values, nulls } = MapEntries::decode(array.as_map())?;
            let input = Collections::new(&offsets, &[keys, values], nulls.as_ref())?;
            let Collections { offsets, mut children, nulls } = input.cast_with(cast_children)?;
            let keys = children.remove(0);
            let values = children.remove(0);
            Ok(Arc::new(MapEntries { offsets, keys, values, nulls }.encode(&field)?))
        }
        _ => Err(EvalError::new(format!("cannot cast {from} to {to}"))),
    }
}

/// The types of the child arrays of a nested type.
fn child_types(data_type: &DataType) -> Vec<DataType> {
    match &data_type.kind {
        TypeKind::Array(element) => vec![(**element).clone()],
        TypeKind::Map(key, value) => vec![(**key).clone(), (**value).clone()],
        TypeKind::Multiset(element) => vec![(**element).clone(), TypeKind::Int.into()],
        TypeKind::Row(fields) => fields.iter().map(|field| field.data_type.clone()).collect(),
        _ => Vec::new(),
    }
}

/// The child arrays after their cast, and a mask that is NULL wherever the cast of any child failed.
type CastChildren = (Vec<ArrayRef>, Option<NullBuffer>);

fn cast_children(
    children: &[ArrayRef],
    types: &[(&DataType, &DataType)],
    on_error: OnError,
    ctx: &EvalContext,
) -> Result<CastChildren, EvalError> {
    let mut results = Vec::with_capacity(children.len());
    let mut succeeded = None;
    for (child, (from, to)) in children.iter().zip(types) {
        let result = cast_array(child, from, to, on_error, ctx)?;
        if on_error == OnError::Null && result.logical_null_count() > child.logical_null_count() {
            let mask: NullBuffer = (0..child.len()).map(|i| result.is_valid(i) || child.is_null(i)).collect();
            succeeded = NullBuffer::union(succeeded.as_ref(), Some(&mask));
        }
        results.push(result);
    }
    Ok((results, succeeded))
}

/// A column of arrays or maps, whose children hold only the elements of its non-NULL rows.
struct Collections {
    offsets: OffsetBuffer<i32>,
    children: Vec<ArrayRef>,
    nulls: Option<NullBuffer>,
}

impl Collections {
    fn new(
        offsets: &OffsetBuffer<i32>,
        children: &[ArrayRef],
        nulls: Option<&NullBuffer>,
    ) -> Result<Self, EvalError> {
        let visible = |row: usize| {
            let is_null = nulls.is_some_and(|nulls| nulls.is_null(row));
            if is_null { 0..0 } else { offsets[row] as u32..offsets[row + 1] as u32 }
        };

        let rows = offsets.len() - 1;
        let compact = OffsetBuffer::<i32>::from_lengths((0..rows).map(|row| visible(row).len()));

        let first = offsets[0] as usize;
        let length = compact[rows] as usize;
        // If NULL rows hide no elements, the visible elements are contiguous and a slice avoids the copy.
        let children = if first + length == offsets[rows] as usize {
            children.iter().map(|child| child.slice(first, length)).collect()
        } else {
            let indices = UInt32Array::from_iter_values((0..rows).flat_map(visible).collect::<Vec<_>>());
            children.iter().map(|child| take(child, &indices, None)).collect::<Result<_, _>>()?
        };
        Ok(Self { offsets: compact, children, nulls: nulls.cloned() })
    }

    /// Casts the children. A row becomes NULL if the cast of any of its elements fails.
    fn cast_with(
        self,
        cast: impl FnOnce(&[ArrayRef]) -> Result<CastChildren, EvalError>,
    ) -> Result<Self, EvalError> {
        let (children, succeeded) = cast(&self.children)?;
        let Some(succeeded) = succeeded else { return Ok(Self { children, ..self }) };
        let is_complete = |ends: &[i32]| (ends[0]..ends[1]).all(|at| succeeded.is_valid(at as usize));
        let complete: NullBuffer = self.offsets.windows(2).map(is_complete).collect();
        Self::new(&self.offsets, &children, NullBuffer::union(self.nulls.as_ref(), Some(&complete)).as_ref())
    }
}
