//! Reads files that the `parquet` crate has written with random settings, and compares the rows that pass a
//! random predicate with those that were written.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use arrow::array::{
    ArrayRef, AsArray, BinaryArray, BooleanArray, Date32Array, Decimal128Array, Float32Array, Float64Array,
    Int32Array, Int64Array, RecordBatch, StringArray, StructArray, TimestampMicrosecondArray,
};
use arrow::buffer::NullBuffer;
use arrow::compute::{concat_batches, filter_record_batch};
use arrow::datatypes::{DataType as ArrowType, Field as ArrowField};
use parquet::arrow::ArrowWriter;
use parquet::basic::Compression;
use parquet::file::properties::{WriterProperties, WriterVersion};
use streamkeeper_types::comparison::Comparison;
use streamkeeper_types::predicate::{Bounds, Domain, Predicate};
use streamkeeper_types::pushdown::Pushdown;
use streamkeeper_types::schema::to_arrow_schema;

use super::projection::{ColumnSource, FileProjection};
use super::{ParquetFile, ParquetOptions, ParquetRows, ParquetScanConfig, columns_of};
use crate::codec::BATCH_ROWS;

pub(super) struct Random(pub(super) u64);

impl Random {
    pub(super) fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 31).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        (mixed >> 32) as usize % limit
    }

    pub(super) fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }
}

pub(super) fn random_column(random: &mut Random, kind: usize, row_count: usize) -> (ArrayRef, bool) {
    let distinct_count = random.pick(&[1, 2, 7, 300, 1_000_000]);
    let null_percent = random.pick(&[0, 0, 1, 50, 100]);
    let run_length = random.pick(&[1, 1, 20]);
    let mut numbers = Vec::new();
    while numbers.len() < row_count {
        let number = random.below(distinct_count) as i64 - distinct_count as i64 / 2;
        numbers.extend(vec![(random.below(100) >= null_percent).then_some(number); run_length]);
    }
    numbers.truncate(row_count);

    let numbers = Int64Array::from(numbers);
    let decimals = |factor: i128, precision| {
        let values: Decimal128Array = numbers.unary(|number| i128::from(number) * factor);
        Arc::new(values.with_precision_and_scale(precision, 2).unwrap())
    };
    let text = |number: i64| format!("{number}é").repeat(number.rem_euclid(9) as usize);
    let array: ArrayRef = match kind {
        0 => Arc::<Int32Array>::new(numbers.unary(|number| number as i32)),
        1 => Arc::<Int64Array>::new(numbers.unary(|number| number << 33)),
        2 => Arc::<Date32Array>::new(numbers.unary(|number| number as i32)),
        3 => Arc::<TimestampMicrosecondArray>::new(numbers.unary(|number| number)),
        4 => Arc::<Float32Array>::new(numbers.unary(|number| number as f32 / 2.0)),
        5 => Arc::<Float64Array>::new(numbers.unary(|number| (number as f64).sqrt())),
        6 => decimals(1, 9),
        7 => decimals(1 << 20, 18),
        8 => decimals(1 << 50, 25),
        9 => decimals(1 << 100, 38),
        10 => Arc::new(numbers.iter().map(|number| number.map(text)).collect::<StringArray>()),
        11 => Arc::new(numbers.iter().map(|number| number.map(i64::to_le_bytes)).collect::<BinaryArray>()),
        _ => Arc::new(numbers.iter().map(|number| number.map(|number| number > 0)).collect::<BooleanArray>()),
    };
    (array, null_percent > 0 || random.below(2) == 0)
}

fn write(path: &Path, batch: &RecordBatch, properties: Option<WriterProperties>) {
    let mut writer =
        ArrowWriter::try_new(std::fs::File::create(path).unwrap(), batch.schema(), properties).unwrap();
    writer.write(batch).unwrap();
    writer.close().unwrap();
}

pub(super) fn random_properties(random: &mut Random) -> WriterProperties {
    // Version 2 falls back from a dictionary to delta encodings, which the flat reader does not support.
    WriterProperties::builder()
        .set_writer_version(random.pick(&[WriterVersion::PARQUET_1_0, WriterVersion::PARQUET_2_0]))
        .set_compression(random.pick(&[Compression::UNCOMPRESSED, Compression::SNAPPY]))
        .set_dictionary_enabled(random.below(4) > 0)
        .set_dictionary_page_size_limit(random.pick(&[3_000, 1 << 20]))
        .set_write_batch_size(random.pick(&[99, 1_024]))
        .set_data_page_row_count_limit(random.pick(&[333, 20_000]))
        .set_max_row_group_row_count(Some(random.pick(&[700, 1 << 20])))
        .build()
}

fn random_predicate(random: &mut Random, batch: &RecordBatch, depth: usize) -> Predicate {
    let mut operands = || [(); 2].map(|()| random_predicate(random, batch, depth - 1));
    match depth {
        0 => {}
        1 => return Predicate::all(operands()),
        _ => return Predicate::any(operands()),
    }
    let column = random.below(batch.num_columns());
    let constant = batch.column(column).slice(random.below(batch.num_rows()), 1);
    let comparison = random.pick(&[Comparison::Equal, Comparison::Less, Comparison::GreaterOrEqual]);
    let domain = Domain::compared(comparison, &constant).unwrap_or(Domain::NULL);
    Predicate::column(column, if random.below(3) == 0 { domain.complement() } else { domain })
}

fn scan_config(path: &Path) -> Arc<ParquetScanConfig> {
    let (columns, _) = columns_of(ParquetFile::open(path).unwrap().schema()).unwrap();
    Arc::new(ParquetScanConfig { columns, options: ParquetOptions::default(), filters: Vec::new() })
}

#[test]
fn filtered_read_returns_the_matching_rows_across_restores() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("a.parquet");
    for seed in streamkeeper_test_rounds::seeds(60, 3_000) {
        let mut random = Random(seed);
        let row_count = random.pick(&[1, 50, 2_000, 2_000, BATCH_ROWS + 1_000]);
        let columns = (0..4).map(|index| {
            let (array, is_nullable) =
                random_column(&mut random, (seed as usize + index * 3) % 13, row_count);
            (format!("c{index}"), array, is_nullable)
        });
        let written = RecordBatch::try_from_iter_with_nullable(columns).unwrap();
        write(&path, &written, Some(random_properties(&mut random)));
        let scan = scan_config(&path);
        let written =
            RecordBatch::try_new(to_arrow_schema(&scan.columns), written.columns().to_vec()).unwrap();

        for depth in [None, Some(0), Some(1), Some(2)] {
            let predicate =
                depth.map_or(Predicate::TRUE, |depth| random_predicate(&mut random, &written, depth));
            let is_match = |row| {
                predicate.may_match(&|column, domain| {
                    domain.may_overlap(&Bounds::exactly(&written.column(column).slice(row, 1)))
                })
            };
            let start = random.pick(&[0, row_count / 3]);
            let matches: BooleanArray =
                (0..row_count).map(|row| Some(row >= start && is_match(row))).collect();

            let pushdown = Pushdown { filters_rows: true, ..predicate.clone().into() };
            let open = |position| {
                let file = ParquetFile::open(&path).unwrap();
                ParquetRows::with_pushdown(file, scan.clone(), pushdown.clone(), (0, None), Some(position))
                    .unwrap()
            };
            let mut rows = open(start as u64);
            let mut batches = Vec::new();
            while let Some(batch) = rows.next(BATCH_ROWS).unwrap() {
                batches.push(batch);
                if random.below(3) == 0 {
                    rows = open(rows.position());
                }
            }
            let found = concat_batches(&written.schema(), &batches).unwrap();
            assert!(found == filter_record_batch(&written, &matches).unwrap(), "seed {seed}: {predicate:?}");
        }
    }
}

#[test]
fn common_types_have_a_flat_reader() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("a.parquet");
    let columns = (0..12).map(|kind| (format!("c{kind}"), random_column(&mut Random(1), kind, 10).0));
    write(&path, &RecordBatch::try_from_iter(columns).unwrap(), None);

    let file = ParquetFile::open(&path).unwrap();
    let projection =
        FileProjection::new(&file, &scan_config(&path).columns, &Pushdown::default(), &BTreeSet::new());
    assert!(projection.unwrap().sources.iter().all(|source| matches!(source, ColumnSource::Flat { .. })));
}

#[test]
fn pruned_nested_fields_are_null_but_their_parent_row_is_not() {
    let row = |fields: Vec<(&str, ArrayRef)>, is_valid: [bool; 3]| -> ArrayRef {
        let (fields, arrays): (Vec<_>, Vec<_>) = fields
            .into_iter()
            .map(|(name, array)| (ArrowField::new(name, array.data_type().clone(), true), array))
            .unzip();
        Arc::new(StructArray::new(fields.into(), arrays, Some(NullBuffer::from(is_valid.to_vec()))))
    };
    let numbers = || Arc::new(Int64Array::from(vec![1, 2, 3])) as ArrayRef;
    let inner = row(vec![("x", numbers()), ("y", numbers())], [true, false, true]);
    let outer = row(vec![("a", numbers()), ("inner", inner), ("b", numbers())], [true, true, false]);
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("a.parquet");
    write(&path, &RecordBatch::try_from_iter([("id", numbers()), ("outer", outer)]).unwrap(), None);

    fn null_counts(array: &ArrayRef) -> Vec<usize> {
        let children =
            if let ArrowType::Struct(_) = array.data_type() { array.as_struct().columns() } else { &[] };
        [array.null_count()].into_iter().chain(children.iter().flat_map(null_counts)).collect()
    }
    let read = |paths: &[&[usize]]| {
        let field_paths = BTreeMap::from([(1, paths.iter().map(|path| path.to_vec()).collect())]);
        let pushdown = Pushdown { field_paths, ..Pushdown::default() };
        let file = ParquetFile::open(&path).unwrap();
        let mut rows =
            ParquetRows::with_pushdown(file, scan_config(&path), pushdown, (0, None), None).unwrap();
        null_counts(rows.next(BATCH_ROWS).unwrap().unwrap().column(1))
    };
    // The expected NULL counts of `outer`, `a`, `inner`, `x`, `y` and `b`.
    assert_eq!(read(&[&[1, 1]]), [1, 3, 2, 3, 2, 3]);
    assert_eq!(read(&[&[1], &[2]]), [1, 3, 2, 2, 2, 1]);
    assert_eq!(read(&[]), [1, 1, 3, 3, 3, 3]);
}
