//! Compares the files that `FlatColumnWriter` and the `parquet` crate write. The crate reads both files.

use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, BinaryArray, Int32Array, Int64Array, RecordBatch, StringArray, TimestampMillisecondArray,
};
use arrow::compute::concat_batches;
use arrow::datatypes::TimeUnit;
use bytes::Bytes;
use parquet::arrow::arrow_reader::{ArrowReaderOptions, ParquetRecordBatchReaderBuilder, RowSelector};
use parquet::basic::{Compression, ZstdLevel};
use parquet::file::metadata::{PageIndexPolicy, ParquetMetaData};
use streamkeeper_dataflow::data::key_group::hash_i64;
use streamkeeper_types::schema::{DataType, Field, MAX_LENGTH, TypeKind, to_arrow_schema};

use crate::parquet::{ParquetEncoder, ParquetOptions};

const DEFAULT_PAGE_BYTES: usize = 1 << 20;

/// An upper bound on what a page has besides its values: a header, and the start of its levels.
const PAGE_OVERHEAD_BYTES: usize = 64;

struct Random(i64);

impl Random {
    fn below(&mut self, end: u64) -> u64 {
        self.0 += 1;
        hash_i64(self.0) % end
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize]
    }

    /// Numbers with a random range, trend, run length and share of NULLs.
    fn numbers(&mut self, count: usize) -> Vec<Option<i64>> {
        let range = self.pick(&[1, 2, 300, 70_000, u64::MAX]);
        let slope = self.pick(&[0, 0, 1, -1]);
        let max_run = self.pick(&[1, 1, 12, 3_000]);
        let null_percent = self.pick(&[0, 0, 3, 60, 100]);

        let mut numbers = Vec::new();
        while numbers.len() < count {
            let number = (self.below(range) as i64).wrapping_add(slope * (numbers.len() as i64 - 100));
            let number = (self.below(100) >= null_percent).then_some(number);
            numbers.extend(std::iter::repeat_n(number, 1 + self.below(max_run) as usize));
        }
        numbers.truncate(count);
        numbers
    }
}

fn fields() -> Vec<Field> {
    vec![
        Field::new("int", TypeKind::Int.into()),
        Field::new("big", TypeKind::BigInt.into()),
        Field::new("time", TypeKind::Timestamp(3).into()),
        Field::new("text", DataType::string()),
        Field::new("bytes", TypeKind::Varbinary(MAX_LENGTH).into()),
    ]
}

fn random_rows(random: &mut Random, count: usize) -> RecordBatch {
    // Choose prefixes that statistics truncate at or within a character, which may have no successor.
    let unit = random.pick(&["", "a", "é", "\u{7f}", "\u{10ffff}", "a\u{ffff}"]);
    let prefix = unit.repeat(random.pick(&[1, 16, 31, 60, 70]));
    let text = |number: i64| if number == 0 { String::new() } else { format!("{prefix}{number}") };
    let padding = vec![u8::MAX; random.pick(&[0, 58, 70])];
    let bytes = |number: i64| [&number.to_le_bytes()[..number as usize % 8], &padding].concat();

    let [ints, bigs, times, texts, binaries] = [(); 5].map(|()| random.numbers(count).into_iter());
    let columns: Vec<ArrayRef> = vec![
        Arc::new(ints.map(|number| Some(number? as i32)).collect::<Int32Array>()),
        Arc::new(bigs.collect::<Int64Array>()),
        Arc::new(times.map(|number| Some(number? % (1 << 40))).collect::<TimestampMillisecondArray>()),
        Arc::new(texts.map(|number| number.map(text)).collect::<StringArray>()),
        Arc::new(binaries.map(|number| number.map(bytes)).collect::<BinaryArray>()),
    ];
    RecordBatch::try_new(to_arrow_schema(&fields()), columns).unwrap()
}

fn write(mut encoder: ParquetEncoder, rows: &RecordBatch, batch_rows: usize) -> Bytes {
    let mut file = Vec::new();
    encoder.emit_blocks();
    for start in (0..rows.num_rows()).step_by(batch_rows) {
        encoder.encode(&rows.slice(start, batch_rows.min(rows.num_rows() - start)), &mut file).unwrap();
    }
    encoder.end_file(&mut file).unwrap();
    while encoder.next_block(&mut file) {}
    file.into()
}

fn reader(file: &Bytes) -> ParquetRecordBatchReaderBuilder<Bytes> {
    let options = ArrowReaderOptions::new().with_page_index_policy(PageIndexPolicy::Optional);
    ParquetRecordBatchReaderBuilder::try_new_with_options(file.clone(), options).unwrap()
}

/// Reads the rows from `first` on. The reader skips pages by the offset index.
fn read(file: &Bytes, first: usize) -> RecordBatch {
    let reader = reader(file);
    let schema = reader.schema().clone();
    let row_count = reader.metadata().file_metadata().num_rows() as usize;
    let selection = vec![RowSelector::skip(first), RowSelector::select(row_count - first)];
    let batches = reader.with_row_selection(selection.into()).build().unwrap();
    concat_batches(&schema, &batches.collect::<Result<Vec<_>, _>>().unwrap()).unwrap()
}

/// The first row of each page of a column.
fn page_starts(metadata: &ParquetMetaData, column: usize) -> Vec<i64> {
    let index = metadata.page_index_for_row_group(0);
    let pages = index.offset_index(column).unwrap().page_locations();
    pages.iter().map(|page| page.first_row_index).collect()
}

/// Checks that no column is more than 2 % larger than the crate's.
///
/// The writers exceed a small page size by different amounts. Pages with other rows compress differently, so
/// such columns are compared before compression.
fn compare_column_sizes(actual: &Bytes, expected: &Bytes, seed: u64) {
    let files = [actual, expected].map(|file| reader(file).metadata().clone());
    for column in 0..fields().len() {
        let [pages, expected_pages] = files.each_ref().map(|file| page_starts(file, column));
        let chunks = files.each_ref().map(|file| file.row_group(0).column(column));

        let mut sizes = chunks.map(|chunk| chunk.compressed_size() as usize);
        let mut allowance = 0;
        if pages != expected_pages {
            sizes = chunks.map(|chunk| chunk.uncompressed_size() as usize);
            allowance = pages.len().saturating_sub(expected_pages.len()) * PAGE_OVERHEAD_BYTES;
            if chunks[0].dictionary_page_offset().is_some() {
                // A page that ends later has a larger dictionary, whose indices may need one more bit.
                allowance += chunks[0].num_values() as usize / 8;
            }
        }

        let [bytes, expected_bytes] = sizes;
        let max_bytes = expected_bytes * 102 / 100 + allowance;
        assert!(bytes <= max_bytes, "seed {seed}, column {column}: {bytes} for {expected_bytes}");
    }
}

/// Checks that both files have the same statistics. Where a column has the same pages in both, also compares
/// its column index. Returns the number of such columns that have several pages.
fn compare_metadata(actual: &Bytes, expected: &Bytes, seed: u64) -> usize {
    let [actual, expected] = [actual, expected].map(|file| reader(file).metadata().clone());
    let indexes = [&actual, &expected].map(|metadata| metadata.page_index_for_row_group(0));
    let mut multi_page_count = 0;
    for column in 0..fields().len() {
        let chunks = [&actual, &expected].map(|metadata| metadata.row_group(0).column(column));
        let [one, other] = chunks.map(|chunk| {
            let levels = chunk.definition_level_histogram();
            (chunk.statistics(), chunk.unencoded_byte_array_data_bytes(), levels, chunk.encodings_mask())
        });
        assert_eq!(one, other, "seed {seed}, column {column}");

        let [one, other] = [&actual, &expected].map(|metadata| page_starts(metadata, column));
        if one == other && chunks[0].statistics().is_some() {
            assert_eq!(indexes[0].column_index(column), indexes[1].column_index(column), "seed {seed}");
            multi_page_count += usize::from(one.len() > 1);
        }
    }
    multi_page_count
}

#[test]
fn flat_writer_output_matches_the_parquet_crate_and_is_no_larger() {
    let mut multi_page_count = 0;
    for seed in streamkeeper_test_rounds::seeds(24, 1_000) {
        let mut random = Random((seed << 32) as i64);
        let zstd = Compression::ZSTD(ZstdLevel::default());
        let options = ParquetOptions {
            compression: random.pick(&[Compression::UNCOMPRESSED, Compression::SNAPPY, zstd]),
            page_bytes: random.pick(&[2_000, DEFAULT_PAGE_BYTES, DEFAULT_PAGE_BYTES]),
            dictionary: random.below(4) > 0,
            utc: true,
            int64: random.pick(&[None, Some(TimeUnit::Millisecond)]),
            ..ParquetOptions::default()
        };
        let row_count = random.pick(&[1, 9, 700, 5_000, 45_000]);
        let rows = random_rows(&mut random, row_count);
        let batch_rows = random.pick(&[13, 1_000, 8_192]);

        let encoder = || ParquetEncoder::new(options.clone(), &fields());
        let actual = write(encoder(), &rows, batch_rows);
        let expected = write(encoder().without_flat_writers(), &rows, batch_rows);
        for first in [0, row_count * 2 / 3] {
            assert!(read(&actual, first) == read(&expected, first), "seed {seed}");
        }
        multi_page_count += compare_metadata(&actual, &expected, seed);

        compare_column_sizes(&actual, &expected, seed);
        if options.page_bytes == DEFAULT_PAGE_BYTES {
            let max_bytes = expected.len() * 102 / 100;
            assert!(actual.len() <= max_bytes, "seed {seed}: {} for {}", actual.len(), expected.len());
        }
    }
    assert!(multi_page_count > 0);
}

#[test]
fn pages_of_long_strings_stay_within_the_size_limit() {
    let fields = [Field::new("text", DataType::string())];
    let texts = StringArray::from_iter_values((0..40).map(|row| format!("{row}").repeat(200_000)));
    let rows = RecordBatch::try_new(to_arrow_schema(&fields), vec![Arc::new(texts.clone())]).unwrap();
    let options = ParquetOptions { compression: Compression::UNCOMPRESSED, ..ParquetOptions::default() };
    let file = write(ParquetEncoder::new(options, &fields), &rows, 40);

    assert_eq!(read(&file, 0).column(0).to_data(), texts.to_data());
    let index = reader(&file).metadata().page_index_for_row_group(0);
    let pages = index.offset_index(0).unwrap().page_locations();
    assert!(pages.iter().all(|page| page.compressed_page_size < 2 << 20));
}
