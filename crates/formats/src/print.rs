//! Rows in the text form of Flink's `Row.toString`: `+I[1, a, null]`.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, ListArray, RecordBatch, StringArray, StructArray};
use arrow::datatypes::{Field as ArrowField, Int8Type, Int32Type, Int64Type, Schema};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::bitmap::bitmap_text;
use streamkeeper_types::map_entries::{EntryRange, MapEntries};
use streamkeeper_types::row_kind::ROW_KIND_COLUMN;
use streamkeeper_types::schema::TypeKind;
use streamkeeper_types::text::interval;
use streamkeeper_types::text::number::{write_decimal_java, write_f32, write_f64, write_i64};
use streamkeeper_types::text::time::{from_epoch, write_date, write_java_time};

use crate::cells::{Column, TypedArray};

/// Converts interval and bitmap columns, which Arrow holds as numbers and bytes, to strings.
pub(crate) fn spelled(batch: RecordBatch, columns: &[TypeKind]) -> OperatorResult<RecordBatch> {
    stringify_columns(batch, columns, is_printed_as_text)
}

/// Like [`spelled`], but also converts the intervals and bitmaps inside arrays, maps and rows.
pub fn spelled_recursively(batch: RecordBatch, columns: &[TypeKind]) -> OperatorResult<RecordBatch> {
    stringify_columns(batch, columns, contains_type_printed_as_text)
}

fn is_printed_as_text(kind: &TypeKind) -> bool {
    matches!(kind, TypeKind::IntervalDayTime | TypeKind::IntervalYearMonth | TypeKind::Bitmap)
}

fn contains_type_printed_as_text(kind: &TypeKind) -> bool {
    match kind {
        TypeKind::Array(item) | TypeKind::Multiset(item) => contains_type_printed_as_text(&item.kind),
        TypeKind::Map(key, value) => {
            contains_type_printed_as_text(&key.kind) || contains_type_printed_as_text(&value.kind)
        }
        TypeKind::Row(fields) => {
            fields.iter().any(|field| contains_type_printed_as_text(&field.data_type.kind))
        }
        other => is_printed_as_text(other),
    }
}

fn stringify_columns(
    batch: RecordBatch,
    columns: &[TypeKind],
    is_converted: fn(&TypeKind) -> bool,
) -> OperatorResult<RecordBatch> {
    if !columns.iter().any(is_converted) {
        return Ok(batch);
    }
    let mut fields = batch.schema().fields().to_vec();
    let mut arrays = batch.columns().to_vec();
    for (i, kind) in columns.iter().enumerate().filter(|(_, kind)| is_converted(kind)) {
        arrays[i] = stringify(&arrays[i], kind)?;
        fields[i] = with_type_of(&fields[i], &arrays[i]);
    }
    Ok(RecordBatch::try_new(Arc::new(Schema::new(fields)), arrays)?)
}

fn stringify(array: &ArrayRef, kind: &TypeKind) -> OperatorResult<ArrayRef> {
    let strings = |strings: StringArray| Arc::new(strings) as ArrayRef;
    let map = |kinds: [&TypeKind; 2]| -> OperatorResult<ArrayRef> {
        let MapEntries { offsets, keys, values, nulls } = MapEntries::decode(array.as_map())?;
        let keys = stringify(&keys, kinds[0])?;
        let values = stringify(&values, kinds[1])?;
        let (field, ..) = array.as_map().clone().into_parts();
        Ok(Arc::new(MapEntries { offsets, keys, values, nulls }.encode(&field)?))
    };
    Ok(match kind {
        TypeKind::IntervalYearMonth => {
            strings(array.as_primitive::<Int32Type>().iter().map(|v| v.map(interval::period)).collect())
        }
        TypeKind::IntervalDayTime => {
            strings(array.as_primitive::<Int64Type>().iter().map(|v| v.map(interval::duration)).collect())
        }
        TypeKind::Bitmap => strings(array.as_binary::<i32>().iter().map(|v| v.map(bitmap_text)).collect()),
        TypeKind::Array(item) => {
            let (field, offsets, values, nulls) = array.as_list::<i32>().clone().into_parts();
            let values = stringify(&values, &item.kind)?;
            Arc::new(ListArray::try_new(with_type_of(&field, &values), offsets, values, nulls)?)
        }
        TypeKind::Map(key, value) => map([&key.kind, &value.kind])?,
        TypeKind::Multiset(item) => map([&item.kind, &TypeKind::Int])?,
        TypeKind::Row(fields) => {
            Arc::new(stringify_fields(array.as_struct(), fields.iter().map(|field| &field.data_type.kind))?)
        }
        _ => Arc::clone(array),
    })
}

fn stringify_fields<'a>(
    rows: &StructArray,
    kinds: impl IntoIterator<Item = &'a TypeKind>,
) -> OperatorResult<StructArray> {
    let columns = rows.columns().iter().zip(kinds).map(|(column, kind)| stringify(column, kind));
    let columns = columns.collect::<OperatorResult<Vec<_>>>()?;
    let fields = rows.fields().iter().zip(&columns).map(|(field, column)| with_type_of(field, column));
    Ok(StructArray::try_new(fields.collect(), columns, rows.nulls().cloned())?)
}

/// Copies `field`, with its type replaced by the type of `array`.
fn with_type_of(field: &ArrowField, array: &dyn Array) -> Arc<ArrowField> {
    Arc::new(field.clone().with_data_type(array.data_type().clone()))
}

/// Appends one line per row to `out`: `prefix`, the row kind, and the values of the first `columns` columns.
pub fn print_batch(
    batch: &RecordBatch,
    columns: usize,
    prefix: &[u8],
    out: &mut Vec<u8>,
) -> OperatorResult<()> {
    let schema = batch.schema();
    let row_kinds = match batch.num_columns() {
        n if n > columns && schema.field(n - 1).name() == ROW_KIND_COLUMN => {
            batch.column(n - 1).as_primitive_opt::<Int8Type>()
        }
        _ => None,
    };

    let cells = batch
        .columns()
        .iter()
        .take(columns)
        .map(|array| Column::new(array.as_ref()))
        .collect::<OperatorResult<Vec<_>>>()?;

    for row in 0..batch.num_rows() {
        out.extend_from_slice(prefix);
        let kind: &[u8; 2] = match row_kinds.map_or(0, |row_kinds| row_kinds.value(row)) {
            0 => b"+I",
            1 => b"-U",
            2 => b"+U",
            3 => b"-D",
            other => return Err(OperatorError::fatal(format!("unknown row kind {other}"))),
        };
        out.extend_from_slice(kind);
        write_row(&cells, row, out);
        out.push(b'\n');
    }
    Ok(())
}

fn write_row(columns: &[Column<'_>], row: usize, out: &mut Vec<u8>) {
    out.push(b'[');
    for (i, column) in columns.iter().enumerate() {
        if i > 0 {
            out.extend_from_slice(b", ");
        }
        if column.is_null(row) {
            out.extend_from_slice(b"null");
        } else {
            write_value(&column.cells, row, out);
        }
    }
    out.push(b']');
}

/// Formats each value of `array` as Flink's `Row.toString` does. A NULL becomes `None`.
pub fn cell_texts(array: &ArrayRef) -> OperatorResult<Vec<Option<String>>> {
    let column = Column::new(array.as_ref())?;
    let text = |row: usize| {
        let mut out = Vec::new();
        write_value(&column.cells, row, &mut out);
        String::from_utf8_lossy(&out).into_owned()
    };
    Ok((0..array.len()).map(|row| (!column.is_null(row)).then(|| text(row))).collect())
}

/// Appends a value as `Row.toString` of Flink prints it.
fn write_value(cells: &TypedArray<'_>, row: usize, out: &mut Vec<u8>) {
    match cells {
        TypedArray::Boolean(c) => out.extend_from_slice(if c.value(row) { b"true" } else { b"false" }),
        TypedArray::TinyInt(c) => write_i64(i64::from(c.value(row)), out),
        TypedArray::SmallInt(c) => write_i64(i64::from(c.value(row)), out),
        TypedArray::Int(c) => write_i64(i64::from(c.value(row)), out),
        TypedArray::BigInt(c) => write_i64(c.value(row), out),
        TypedArray::Float(c) => write_f32(c.value(row), out),
        TypedArray::Double(c) => write_f64(c.value(row), out),
        TypedArray::Decimal(c, scale) => write_decimal_java(c.value(row), *scale, out),
        TypedArray::Text(c) => out.extend_from_slice(c.value(row).as_bytes()),
        TypedArray::Binary(c) => {
            out.push(b'[');
            for (i, byte) in c.value(row).iter().enumerate() {
                if i > 0 {
                    out.extend_from_slice(b", ");
                }
                write_i64(i64::from(*byte as i8), out);
            }
            out.push(b']');
        }
        TypedArray::Date(c) => write_date(i64::from(c.value(row)), out),
        TypedArray::Time(c) => write_java_time(i64::from(c.value(row)) * 1_000_000, false, out),
        TypedArray::Timestamp(values, per_second, zoned) => {
            let (days, nanos) = from_epoch(values[row], *per_second);
            write_date(days, out);
            out.push(b'T');
            // An `Instant` always shows its seconds, a `LocalDateTime` only if they are not zero.
            write_java_time(nanos, *zoned, out);
            if *zoned {
                out.push(b'Z');
            }
        }
        TypedArray::List(list, items) => {
            let offsets = list.value_offsets();
            out.push(b'[');
            for (i, at) in (offsets[row] as usize..offsets[row + 1] as usize).enumerate() {
                if i > 0 {
                    out.extend_from_slice(b", ");
                }
                write_nullable(list.values().as_ref(), items, at, out);
            }
            out.push(b']');
        }
        TypedArray::Map(map, keys, values) => {
            let entries = EntryRange::of(map, row);
            out.push(b'{');
            for (i, at) in hash_order(keys, &entries).enumerate() {
                if i > 0 {
                    out.extend_from_slice(b", ");
                }
                let keys = if entries.null_key == Some(at) { &TypedArray::Null } else { keys.as_ref() };
                write_nullable(map.keys().as_ref(), keys, at, out);
                out.push(b'=');
                write_nullable(map.values().as_ref(), values, at, out);
            }
            out.push(b'}');
        }
        TypedArray::Row(_, fields) => {
            out.extend_from_slice(b"+I");
            write_row(fields, row, out);
        }
        TypedArray::Null => out.extend_from_slice(b"null"),
    }
}

/// A map's entries in the iteration order of `java.util.HashMap`, as Flink prints them. The order is
/// unchanged unless the keys are strings, numbers or booleans.
fn hash_order(keys: &TypedArray<'_>, entries: &EntryRange) -> impl Iterator<Item = usize> {
    let EntryRange { all: entries, null_key } = entries.clone();
    let mut buckets = 16_u32;
    while entries.len() as u64 * 4 > u64::from(buckets) * 3 {
        buckets *= 2;
    }
    let mut entries: Vec<usize> = entries.collect();
    entries.sort_by_key(|at| {
        let hash = match keys {
            _ if null_key == Some(*at) => 0,
            TypedArray::Text(keys) => {
                let units = keys.value(*at).encode_utf16();
                units.fold(0_u32, |hash, unit| hash.wrapping_mul(31).wrapping_add(u32::from(unit)))
            }
            TypedArray::TinyInt(keys) => i32::from(keys.value(*at)) as u32,
            TypedArray::SmallInt(keys) => i32::from(keys.value(*at)) as u32,
            TypedArray::Int(keys) => keys.value(*at) as u32,
            TypedArray::BigInt(keys) => (keys.value(*at) ^ (keys.value(*at) >> 32)) as u32,
            TypedArray::Boolean(keys) => {
                if keys.value(*at) {
                    1231
                } else {
                    1237
                }
            }
            _ => 0,
        };
        (hash ^ (hash >> 16)) & (buckets - 1)
    });
    entries.into_iter()
}

fn write_nullable(array: &dyn Array, cells: &TypedArray<'_>, row: usize, out: &mut Vec<u8>) {
    if matches!(cells, TypedArray::Null) || array.is_null(row) {
        out.extend_from_slice(b"null");
    } else {
        write_value(cells, row, out);
    }
}

#[cfg(test)]
mod tests {
    use arrow::array::{Int8Array, Int64Array, TimestampMillisecondArray};

    use super::*;

    #[test]
    fn rows_are_printed_with_their_row_kind_and_java_style_timestamps() {
        let columns: Vec<(&str, ArrayRef)> = vec![
            ("a", Arc::new(Int64Array::from(vec![Some(1), None]))),
            ("b", Arc::new(StringArray::from(vec![Some("x y"), Some("")]))),
            ("t", Arc::new(TimestampMillisecondArray::from(vec![1_436_918_400_587, 1_436_918_400_000]))),
            (ROW_KIND_COLUMN, Arc::new(Int8Array::from(vec![2, 3]))),
        ];
        let batch = RecordBatch::try_from_iter(columns).unwrap();
        let mut out = Vec::new();
        print_batch(&batch, 3, b"", &mut out).unwrap();
        assert_eq!(
            String::from_utf8(out).unwrap(),
            "+U[1, x y, 2015-07-15T00:00:00.587]\n-D[null, , 2015-07-15T00:00]\n"
        );
    }
}
