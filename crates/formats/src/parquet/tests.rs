use std::path::{Path, PathBuf};
use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, Int64Array, RecordBatch};
use arrow::datatypes::Int64Type;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_types::comparison::Comparison;
use streamkeeper_types::filter::Filter;
use streamkeeper_types::schema::MAX_LENGTH;

use super::*;
use crate::codec::{BATCH_ROWS, Decoder};
use crate::json::{JsonDecoder, JsonOptions};

fn columns_of_every_type() -> Vec<Field> {
    let string = || DataType::string();
    let row = TypeKind::Row(vec![
        Field::new("x", TypeKind::Int.into()),
        Field::new("at", TypeKind::Timestamp(3).into()),
    ]);
    let kinds = [
        ("tiny", TypeKind::TinyInt),
        ("small", TypeKind::SmallInt),
        ("int", TypeKind::Int),
        ("big", TypeKind::BigInt),
        ("float", TypeKind::Float),
        ("double", TypeKind::Double),
        ("yes", TypeKind::Boolean),
        ("text", string().kind),
        ("bytes", TypeKind::Varbinary(MAX_LENGTH)),
        ("day", TypeKind::Date),
        ("clock", TypeKind::Time(0)),
        ("d5", TypeKind::Decimal { precision: 5, scale: 2 }),
        ("d15", TypeKind::Decimal { precision: 15, scale: 4 }),
        ("d38", TypeKind::Decimal { precision: 38, scale: 10 }),
        ("ts", TypeKind::Timestamp(3)),
        ("nanos", TypeKind::Timestamp(9)),
        ("ltz", TypeKind::TimestampLtz(6)),
        ("list", TypeKind::Array(Box::new(TypeKind::Timestamp(3).into()))),
        ("map", TypeKind::Map(Box::new(string()), Box::new(TypeKind::BigInt.into()))),
        ("row", row),
    ];
    kinds.into_iter().map(|(name, kind)| Field::new(name, kind.into())).collect()
}

const ROWS: &str = r#"{"tiny":-1,"small":300,"int":70000,"big":5000000000,"float":1.5,"double":-2.25,"yes":true,"text":"é","bytes":"AAH/","day":"1969-12-31","clock":"23:59:59","d5":-1.25,"d15":12345678901.2345,"d38":-1234567890123456789012345678.0123456789,"ts":"1969-12-31 23:59:59.999","nanos":"2024-05-01 08:00:00.123456789","ltz":"2024-05-01 08:00:00.123456Z","list":["2024-05-01 08:00:00.001",null],"map":{"a":1,"b":null},"row":{"x":1,"at":"1900-01-01 00:00:00"}}
{}
{"text":"","list":[],"map":{},"row":{"x":null}}
"#;

fn rows(columns: &[Field], text: &str) -> RecordBatch {
    let all: Vec<usize> = (0..columns.len()).collect();
    let mut decoder = JsonDecoder::new(JsonOptions::default(), columns, &all);
    decoder.decode(text.as_bytes(), true, usize::MAX, usize::MAX).unwrap();
    decoder.finish().unwrap()
}

fn write(path: &Path, options: &ParquetOptions, columns: &[Field], batches: &[RecordBatch]) {
    let mut encoder = ParquetEncoder::new(options.clone(), columns);
    let mut out = Vec::new();
    batches.iter().for_each(|batch| encoder.encode(batch, &mut out).unwrap());
    encoder.end_file(&mut out).unwrap();
    std::fs::write(path, out).unwrap();
}

fn scan_config(columns: &[Field], filters: Vec<Filter>) -> Arc<ParquetScanConfig> {
    Arc::new(ParquetScanConfig { columns: columns.to_vec(), options: ParquetOptions::default(), filters })
}

fn read(path: &Path, scan: &Arc<ParquetScanConfig>) -> OperatorResult<Vec<RecordBatch>> {
    let mut rows = ParquetRows::open(path, scan.clone(), (0, None), None)?;
    std::iter::from_fn(|| rows.next(BATCH_ROWS).transpose()).collect()
}

fn temp_file() -> (tempfile::TempDir, PathBuf) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("a.parquet");
    (directory, path)
}

/// Writes a file of `groups` row groups with 1,000 numbers each, and returns its columns.
fn write_numbers(path: &Path, groups: i64) -> Vec<Field> {
    let columns = vec![Field::new("n", TypeKind::BigInt.into()), Field::new("text", DataType::string())];
    let options = ParquetOptions { block_bytes: 1, ..ParquetOptions::default() };
    let batch = |group: i64| {
        let texts = (0..1_000).map(|i| Some(format!("{}", group * 1_000 + i)));
        let numbers = Arc::new(Int64Array::from_iter_values(group * 1_000..(group + 1) * 1_000)) as ArrayRef;
        let texts = Arc::new(texts.collect::<arrow::array::StringArray>()) as ArrayRef;
        RecordBatch::try_new(streamkeeper_types::schema::to_arrow_schema(&columns), vec![numbers, texts])
            .unwrap()
    };
    write(path, &options, &columns, &(0..groups).map(batch).collect::<Vec<_>>());
    columns
}

fn first_column(batches: &[RecordBatch]) -> Vec<i64> {
    batches.iter().flat_map(|batch| batch.column(0).as_primitive::<Int64Type>().values().to_vec()).collect()
}

#[test]
fn rows_round_trip_through_a_file() {
    let columns = columns_of_every_type();
    let (_directory, path) = temp_file();
    let batch = rows(&columns, ROWS);
    let int64 = |unit| ParquetOptions { int64: Some(unit), keeps_nanos: false, ..ParquetOptions::default() };
    for options in [
        ParquetOptions::default(),
        ParquetOptions { utc: false, int64: None, ..ParquetOptions::default() },
        ParquetOptions { int64: None, dictionary: false, ..ParquetOptions::default() },
        int64(TimeUnit::Nanosecond),
        ParquetOptions { compression: Compression::ZSTD(Default::default()), ..ParquetOptions::default() },
        ParquetOptions { compression: Compression::LZ4_RAW, ..ParquetOptions::default() },
    ] {
        write(&path, &options, &columns, &[batch.clone(), batch.clone()]);
        let scan = ParquetScanConfig { columns: columns.clone(), options, filters: Vec::new() };
        let read = read(&path, &Arc::new(scan)).unwrap();
        assert_eq!(read.len(), 1, "one row group, and one batch");
        assert_eq!((read[0].slice(0, 3), read[0].slice(3, 3)), (batch.clone(), batch.clone()));
    }
}

#[test]
fn only_repetitive_columns_get_a_dictionary() {
    let names = ["id", "category", "url", "city"];
    let types = [TypeKind::BigInt.into(), TypeKind::BigInt.into(), DataType::string(), DataType::string()];
    let columns: Vec<Field> =
        names.into_iter().zip(types).map(|(name, kind)| Field::new(name, kind)).collect();
    let line = |i: usize| {
        let url = if i.is_multiple_of(2) { format!("\"https://{i}\"") } else { "null".to_owned() };
        format!("{{\"id\":{i},\"category\":{},\"url\":{url},\"city\":\"{:0>900}\"}}\n", i % 1_500, i % 7)
    };
    let batch = rows(&columns, &(0..2_000).map(line).collect::<String>());

    let (_directory, path) = temp_file();
    let options = ParquetOptions { block_bytes: 1, ..ParquetOptions::default() };
    write(&path, &options, &columns, &[batch.clone(), batch.slice(0, 0), batch.slice(5, 10)]);
    let metadata = ParquetFile::open(&path).unwrap().metadata;
    let has_dictionary = |group: usize| {
        let chunks = metadata.row_group(group).columns().iter();
        chunks.map(|chunk| chunk.dictionary_page_offset().is_some()).collect::<Vec<_>>()
    };
    assert_eq!(has_dictionary(0), [false, true, false, true]);
    assert_eq!(has_dictionary(1), [true; 4], "ten rows are no evidence");
    assert_eq!(read(&path, &scan_config(&columns, Vec::new())).unwrap(), [batch.clone(), batch.slice(5, 10)]);
}

#[test]
fn columns_are_matched_by_name_and_widened() {
    let (_directory, path) = temp_file();
    let written = [
        Field::new("a", TypeKind::Int.into()),
        Field::new("b", DataType::string()),
        Field::new("c", TypeKind::Decimal { precision: 5, scale: 1 }.into()),
    ];
    let batch = rows(&written, "{\"a\":1,\"b\":\"x\",\"c\":1.5}\n");
    write(&path, &ParquetOptions::default(), &written, &[batch]);

    let columns = [
        Field::new("missing", TypeKind::Int.into()),
        Field::new("c", TypeKind::Decimal { precision: 10, scale: 3 }.into()),
        Field::new("a", TypeKind::BigInt.into()),
    ];
    let found = read(&path, &scan_config(&columns, Vec::new())).unwrap();
    assert_eq!(found, [rows(&columns, "{\"c\":1.500,\"a\":1}\n")]);

    let wrong = [Field::new("b", TypeKind::Int.into())];
    let error = read(&path, &scan_config(&wrong, Vec::new())).unwrap_err().to_string();
    assert!(error.contains("a.parquet, column `b`: the file has values of type STRING"), "{error}");

    let none = read(&path, &scan_config(&[], Vec::new())).unwrap();
    assert_eq!((none.len(), none[0].num_rows(), none[0].num_columns()), (1, 1, 0));
}

#[test]
fn reading_resumes_at_any_row_with_any_batch_size() {
    let (_directory, path) = temp_file();
    let columns = write_numbers(&path, 4);
    let scan = scan_config(&columns, Vec::new());
    let read_from = |part, position, batch_rows: usize| {
        let mut rows = ParquetRows::open(&path, scan.clone(), part, position).unwrap();
        let mut found = Vec::new();
        while let Some(batch) = rows.next(batch_rows).unwrap() {
            assert!(batch.num_rows() <= batch_rows);
            found.extend(first_column(&[batch]));
            assert_eq!(rows.position(), *found.last().unwrap() as u64 + 1);
        }
        found
    };

    assert_eq!(read_from((0, None), None, 300), (0..4_000).collect::<Vec<_>>());
    assert_eq!(read_from((1, Some(3)), None, 8_192), (1_000..3_000).collect::<Vec<_>>());
    assert_eq!(read_from((1, Some(3)), Some(1_700), 8_192), (1_700..3_000).collect::<Vec<_>>());
    assert_eq!(read_from((1, Some(3)), Some(2_000), 8_192), (2_000..3_000).collect::<Vec<_>>());
    assert_eq!(read_from((1, Some(3)), Some(3_000), 8_192), Vec::<i64>::new());
    assert!(ParquetRows::open(&path, scan.clone(), (0, None), Some(4_001)).is_err());
}

#[test]
fn row_groups_that_cannot_match_are_pruned() {
    let (_directory, path) = temp_file();
    let columns = write_numbers(&path, 4);
    let found = |column, comparison, value: ArrayRef| {
        let filters = vec![Filter { column, comparison, value }];
        first_column(&read(&path, &scan_config(&columns, filters)).unwrap())
    };
    let number = |value: i64| Arc::new(Int64Array::from(vec![value])) as ArrayRef;
    assert_eq!(found(0, Comparison::Equal, number(1_500)), (1_000..2_000).collect::<Vec<_>>());
    assert_eq!(found(0, Comparison::GreaterOrEqual, number(2_999)), (2_000..4_000).collect::<Vec<_>>());
    assert_eq!(found(0, Comparison::Less, number(0)), Vec::<i64>::new());
    let text = Arc::new(arrow::array::StringArray::from(vec!["3"])) as ArrayRef;
    assert_eq!(found(1, Comparison::Greater, text), (0..1_000).chain(3_000..4_000).collect::<Vec<_>>());
}

#[test]
fn corruption_error_names_the_file_and_column() {
    let (_directory, path) = temp_file();
    let columns = write_numbers(&path, 1);
    let bytes = std::fs::read(&path).unwrap();
    let error = |bytes: &[u8]| {
        std::fs::write(&path, bytes).unwrap();
        read(&path, &scan_config(&columns, Vec::new())).unwrap_err().to_string()
    };

    for cut in [0, 3, 8, 100, bytes.len() - 1] {
        let error = error(&bytes[..cut]);
        assert!(error.contains("a.parquet: the file is corrupt or truncated: "), "{cut}: {error}");
    }

    let mut corrupt = bytes.clone();
    // The middle of the file is in the second column, between the first column and the footer.
    corrupt[bytes.len() / 2..bytes.len() / 2 + 64].fill(0xff);
    let error = error(&corrupt);
    assert!(error.contains("a.parquet, column `"), "{error}");

    // Corruption at any offset must not cause a panic.
    for at in (4..bytes.len()).step_by(97) {
        let mut corrupt = bytes.clone();
        corrupt[at] ^= 0x55;
        std::fs::write(&path, corrupt).unwrap();
        let _ = read(&path, &scan_config(&columns, Vec::new()));
    }
}
