//! Extrapolates a table's statistics from those of a sample of its chunks: row groups or data files.

use arrow::array::{Array, AsArray};
use arrow::datatypes::{
    DataType, Date32Type, Decimal128Type, Float32Type, Float64Type, Int8Type, Int16Type, Int32Type,
    Int64Type, TimeUnit, TimestampMicrosecondType, TimestampMillisecondType, TimestampNanosecondType,
};
use streamkeeper_connector_api::statistics::ColumnStatistics;
use streamkeeper_formats::parquet::ChunkStatistics;

/// The indices of an evenly spaced sample of at most `max_count` out of `count` items. The sample includes
/// the first and the last item, because they hold the extremes of a sorted column.
pub(crate) fn sample_indices(count: usize, max_count: usize) -> Vec<usize> {
    let sampled = count.min(max_count);
    (0..sampled).map(|index| index * (count - 1) / (sampled - 1).max(1)).collect()
}

/// Estimates a column's statistics in a table of `row_count` rows. `chunks` is a sample of the table.
pub(crate) fn column_statistics(chunks: &[ChunkStatistics], row_count: f64) -> ColumnStatistics {
    let sampled_rows: f64 = chunks.iter().map(|chunk| chunk.row_count as f64).sum();
    if sampled_rows == 0.0 {
        return ColumnStatistics::default();
    }
    let null_count: Option<f64> = chunks.iter().map(|chunk| Some(chunk.null_count? as f64)).sum();
    let null_fraction = null_count.map(|null_count| (null_count / sampled_rows).min(1.0));

    let chunks: Vec<&ChunkStatistics> = chunks.iter().filter(|chunk| value_count(chunk) > 0.0).collect();
    let ranges: Option<Vec<(f64, f64)>> = chunks.iter().map(|chunk| value_range(chunk)).collect();
    let ranges = ranges.unwrap_or_default();
    let range = ranges.iter().copied().reduce(|union, next| (union.0.min(next.0), union.1.max(next.1)));

    // Sorted chunks share few values, so their distinct counts add up. Otherwise each chunk is treated as a
    // random sample of the column.
    let is_sorted = ranges.len() > 1
        && ranges.is_sorted_by(|previous, next| previous.0 < previous.1 && previous.1 <= next.0);
    let distinct_count = if is_sorted {
        let sum: Option<f64> = chunks.iter().map(|chunk| Some(chunk.distinct_count? as f64)).sum();
        sum.map(|sum| sum * row_count / sampled_rows)
    } else {
        let total = row_count * (1.0 - null_fraction.unwrap_or(0.0));
        // Use the largest chunk, because a small last chunk may have a distinct count only due to its size.
        let largest = chunks.iter().max_by_key(|chunk| (chunk.row_count, chunk.distinct_count));
        largest.and_then(|chunk| Some(extrapolate(chunk.distinct_count? as f64, value_count(chunk), total)))
    };
    ColumnStatistics { range, distinct_count, null_fraction }
}

/// The number of a chunk's values that are not NULL.
fn value_count(chunk: &ChunkStatistics) -> f64 {
    chunk.row_count.saturating_sub(chunk.null_count.unwrap_or(0)) as f64
}

/// Estimates the number of distinct values among `total` values, given `distinct` in a random sample of
/// `sampled` values. Assumes that all values are equally frequent, and searches for the count that explains
/// the sample.
fn extrapolate(distinct: f64, sampled: f64, total: f64) -> f64 {
    if sampled >= total || distinct < 1.0 {
        return distinct;
    }
    let expected_in_sample = |count: f64| count * (1.0 - (1.0 - sampled / total).powf(total / count));
    let mut low = distinct.min(total);
    let mut high = total;
    while high > low * 1.001 {
        let middle = (low * high).sqrt();
        if expected_in_sample(middle) < distinct {
            low = middle;
        } else {
            high = middle;
        }
    }
    low.round()
}

fn value_range(chunk: &ChunkStatistics) -> Option<(f64, f64)> {
    let (min, max) = chunk.bounds.as_ref()?;
    Some((to_number(min)?, to_number(max)?))
}

/// The value of a one-element array on the scale of [`ColumnStatistics::range`].
fn to_number(value: &dyn Array) -> Option<f64> {
    if value.is_null(0) {
        return None;
    }
    let number = match value.data_type() {
        DataType::Int8 => value.as_primitive::<Int8Type>().value(0).into(),
        DataType::Int16 => value.as_primitive::<Int16Type>().value(0).into(),
        DataType::Int32 => value.as_primitive::<Int32Type>().value(0).into(),
        DataType::Int64 => value.as_primitive::<Int64Type>().value(0) as f64,
        DataType::Float32 => value.as_primitive::<Float32Type>().value(0).into(),
        DataType::Float64 => value.as_primitive::<Float64Type>().value(0),
        DataType::Date32 => value.as_primitive::<Date32Type>().value(0).into(),
        DataType::Decimal128(_, scale) => {
            value.as_primitive::<Decimal128Type>().value(0) as f64 / 10f64.powi(i32::from(*scale))
        }
        DataType::Timestamp(TimeUnit::Millisecond, _) => {
            value.as_primitive::<TimestampMillisecondType>().value(0) as f64
        }
        DataType::Timestamp(TimeUnit::Microsecond, _) => {
            value.as_primitive::<TimestampMicrosecondType>().value(0) as f64 / 1e3
        }
        DataType::Timestamp(TimeUnit::Nanosecond, _) => {
            value.as_primitive::<TimestampNanosecondType>().value(0) as f64 / 1e6
        }
        _ => return None,
    };
    Some(number).filter(|number| number.is_finite())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::{ArrayRef, Int64Array};

    use super::*;

    fn chunk(min: i64, max: i64, distinct_count: u64) -> ChunkStatistics {
        let single_value = |value| Arc::new(Int64Array::from(vec![value])) as ArrayRef;
        let bounds = Some((single_value(min), single_value(max)));
        ChunkStatistics { row_count: 1000, bounds, null_count: Some(0), distinct_count: Some(distinct_count) }
    }

    #[test]
    fn distinct_count_is_extrapolated_for_repeated_sorted_and_random_chunks() {
        let estimate = |chunks: &[ChunkStatistics]| column_statistics(chunks, 1e4).distinct_count.unwrap();
        assert_eq!(estimate(&[chunk(0, 9, 10), chunk(0, 9, 10)]), 10.0);
        assert_eq!(estimate(&[chunk(0, 249, 250), chunk(2250, 2499, 250)]), 2500.0);
        assert!(estimate(&[chunk(0, 9999, 1000), chunk(1, 9998, 1000)]) > 9900.0);
        // The column has 1,000 distinct values, each in ten rows. A 10% sample is expected to contain 651.
        assert!((990.0..1010.0).contains(&estimate(&[chunk(0, 999, 651), chunk(0, 999, 651)])));
    }

    #[test]
    fn sample_includes_the_first_and_the_last_item() {
        assert_eq!(sample_indices(100, 3), [0, 49, 99]);
        assert_eq!(sample_indices(1, 3), [0]);
        assert!(sample_indices(0, 3).is_empty());
    }
}
