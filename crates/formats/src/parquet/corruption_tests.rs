//! Feeds corrupt pages to the flat reader. Unlike the file reader, this test does not catch panics.

use std::sync::Arc;

use arrow::array::{Array, RecordBatch};
use bytes::Bytes;
use parquet::arrow::ArrowWriter;
use parquet::basic::Encoding;
use parquet::column::page::{Page, PageMetadata, PageReader};
use parquet::errors::Result;
use parquet::file::reader::{FileReader, SerializedFileReader};
use streamkeeper_types::comparison::Comparison;
use streamkeeper_types::predicate::Domain;

use super::flat::{FlatColumn, FlatError};
use super::flat_tests::{Random, random_column, random_properties};
use super::plain::PlainType;
use super::sql_type;

const ROW_COUNT: usize = 600;

struct Pages(std::vec::IntoIter<Page>);

impl Iterator for Pages {
    type Item = Result<Page>;

    fn next(&mut self) -> Option<Self::Item> {
        self.0.next().map(Ok)
    }
}

impl PageReader for Pages {
    fn get_next_page(&mut self) -> Result<Option<Page>> {
        Ok(self.0.next())
    }

    fn peek_next_page(&mut self) -> Result<Option<PageMetadata>> {
        unreachable!("the flat reader reads every page")
    }

    fn skip_next_page(&mut self) -> Result<()> {
        unreachable!("the flat reader reads every page")
    }
}

fn corrupt_count(random: &mut Random, count: &mut u32) {
    *count = random.pick(&[0, 1, count.wrapping_sub(1), count.wrapping_add(1), i32::MAX as u32, u32::MAX]);
}

fn corrupt_bytes(random: &mut Random, buffer: &mut Bytes) {
    let mut bytes = buffer.to_vec();
    // Often corrupt only the start, which holds lengths, bit widths and run headers.
    let limit = random.pick(&[8, 64, usize::MAX]).min(bytes.len());
    let start = random.below(limit + 1);
    let end = bytes.len().min(start + random.pick(&[1, 1, 5]));
    match random.below(4) {
        0 => bytes.truncate(start),
        1 => bytes[start..end].fill(random.pick(&[0, 32, 33, 0x7f, 0x80, 0xff])),
        _ => bytes[start..end].fill_with(|| random.below(256) as u8),
    }
    *buffer = bytes.into();
}

fn corrupt_page(random: &mut Random, page: &mut Page) {
    if let Page::DataPageV2 { def_levels_byte_len, rep_levels_byte_len, .. } = page
        && random.below(4) == 0
    {
        let length = if random.below(2) == 0 { def_levels_byte_len } else { rep_levels_byte_len };
        return corrupt_count(random, length);
    }
    let (Page::DataPage { buf, num_values, encoding, .. }
    | Page::DataPageV2 { buf, num_values, encoding, .. }
    | Page::DictionaryPage { buf, num_values, encoding, .. }) = page;
    match random.below(6) {
        0 => corrupt_count(random, num_values),
        1 => *encoding = random.pick(&[Encoding::PLAIN, Encoding::RLE_DICTIONARY, Encoding::RLE]),
        _ => corrupt_bytes(random, buf),
    }
}

/// Reads all rows in every way that a scan does, and validates the arrays.
fn read(mut column: FlatColumn, batch_rows: usize, domain: &Domain) -> Result<(), FlatError> {
    let some_rows: Vec<u32> = (0..batch_rows as u32).step_by(3).collect();
    for _ in 0..ROW_COUNT / batch_rows {
        column.advance(batch_rows)?;
        assert_eq!(column.contains_each(0, domain)?.len(), batch_rows);
        for (rows, row_count) in [(Some(some_rows.as_slice()), some_rows.len()), (None, batch_rows)] {
            let array = column.gather(rows)?;
            assert_eq!(array.len(), row_count);
            array.to_data().validate_full().unwrap();
        }
    }
    Ok(())
}

#[test]
fn corrupt_pages_yield_an_error_or_valid_arrays() {
    let mut error_count = 0;
    let seeds = streamkeeper_test_rounds::seeds(48, 3_000);
    for seed in seeds.clone() {
        let mut random = Random(seed);
        let (array, is_nullable) = random_column(&mut random, seed as usize % 12, ROW_COUNT);
        let batch =
            RecordBatch::try_from_iter_with_nullable([("c", Arc::clone(&array), is_nullable)]).unwrap();
        let properties = random_properties(&mut random);
        let mut writer = ArrowWriter::try_new(Vec::new(), batch.schema(), Some(properties)).unwrap();
        writer.write(&batch).unwrap();

        let file = SerializedFileReader::new(Bytes::from(writer.into_inner().unwrap())).unwrap();
        let descriptor = file.metadata().file_metadata().schema_descr().column(0);
        let plain_type = PlainType::from_column(&descriptor, array.data_type()).unwrap();
        let pages = file.get_row_group(0).unwrap().get_column_page_reader(0).unwrap();
        let pages: Vec<Page> = pages.map(Result::unwrap).collect();
        let domain = Domain::compared(Comparison::Less, &array.slice(0, 1)).unwrap_or(Domain::NULL);

        for _ in 0..30 {
            let mut pages = pages.clone();
            let index = random.below(pages.len());
            match random.below(10) {
                0 => drop(pages.remove(index)),
                1 => pages.insert(0, pages[index].clone()),
                _ => (0..=random.below(3)).for_each(|_| corrupt_page(&mut random, &mut pages[index])),
            }
            let data_type = sql_type(array.data_type()).unwrap().into();
            let column = FlatColumn::new(
                Box::new(Pages(pages.into_iter())),
                plain_type.clone(),
                data_type,
                is_nullable,
            );
            error_count += u64::from(read(column, random.pick(&[100, ROW_COUNT]), &domain).is_err());
        }
    }
    assert!(error_count > 5 * (seeds.end - seeds.start), "only {error_count} corruptions were detected");
}
