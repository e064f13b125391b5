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
use parquet::file::metadata::PageIndexPolicy;
use streamkeeper_dataflow::key_group::hash_i64;
use streamkeeper_types::schema::{DataType, Field, MAX_LENGTH, TypeKind, to_arrow_schema};

use crate::parquet::{ParquetEncoder, ParquetOptions};

/// What a page adds to a file: its header, and index entries with two bounds of up to 64 bytes.
const PAGE_OVERHEAD_BYTES: usize = 200;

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

fn page_count(file: &Bytes) -> usize {
    let metadata = reader(file).metadata().clone();
    let index = metadata.page_index_for_row_group(0);
    (0..fields().len()).map(|column| index.offset_index(column).unwrap().page_locations().len()).sum()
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

        let [one, other] = indexes.each_ref().map(|index| {
            let pages = index.offset_index(column).unwrap().page_locations();
            pages.iter().map(|page| page.first_row_index).collect::<Vec<_>>()
        });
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
            page_bytes: random.pick(&[2_000, 1 << 20, 1 << 20]),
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

        // The crate exceeds a small page size by more, and so writes fewer pages.
        let extra_pages = page_count(&actual).saturating_sub(page_count(&expected));
        let max_bytes = expected.len() * 102 / 100 + extra_pages * PAGE_OVERHEAD_BYTES;
        assert!(actual.len() <= max_bytes, "seed {seed}: {} for {}", actual.len(), expected.len());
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
