use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, AsArray, DictionaryArray, DurationNanosecondArray, Int64Array, LargeStringArray,
    RecordBatch, StringArray, StringViewArray, UInt32Array,
};
use arrow::datatypes::{DataType as ArrowType, Int64Type, Schema, UInt32Type};
use arrow::ipc::CompressionType;
use arrow::ipc::writer::{FileWriter, IpcWriteOptions};
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use super::{IpcEncoder, IpcForm, IpcRows, columns_of};

fn columns() -> Vec<Field> {
    vec![Field::new("n", TypeKind::BigInt.into()), Field::new("t", DataType::string())]
}

fn rows(from: i64, count: i64) -> RecordBatch {
    let numbers: Int64Array = (from..from + count).collect();
    let texts: StringArray = (from..from + count).map(|n| (n % 3 != 0).then(|| format!("row {n}"))).collect();
    RecordBatch::try_new(
        streamkeeper_types::schema::to_arrow_schema(&columns()),
        vec![Arc::new(numbers), Arc::new(texts)],
    )
    .unwrap()
}

fn encode_rows(form: IpcForm) -> Vec<u8> {
    let mut encoder = IpcEncoder::new(form, &columns());
    let mut out = Vec::new();
    encoder.begin(&mut out).unwrap();
    for from in [0, 100, 200] {
        encoder.encode(&rows(from, 100), &mut out).unwrap();
    }
    encoder.end_file(&mut out).unwrap();
    out
}

#[test]
fn files_and_streams_resume_at_any_row() {
    let directory = tempfile::tempdir().unwrap();
    for form in [IpcForm::File, IpcForm::Stream] {
        let path = directory.path().join(format!("{form:?}"));
        std::fs::write(&path, encode_rows(form)).unwrap();
        assert_eq!(columns_of(&path).unwrap(), (columns(), Vec::new()));
        for position in [0, 7, 150, 300] {
            let mut reader = IpcRows::open(&path, &columns(), position).unwrap();
            let mut next = position as i64;
            while let Some(batch) = reader.next(64).unwrap() {
                assert_eq!(batch, rows(next, batch.num_rows() as i64));
                next += batch.num_rows() as i64;
                assert_eq!(reader.position(), next as u64);
            }
            assert_eq!(next, 300);
        }
        let error = IpcRows::open(&path, &columns(), 301).err().unwrap().to_string();
        assert!(error.contains("has fewer than the 301 rows"), "{error}");
    }
}

#[test]
fn corrupt_or_truncated_file_fails_without_panicking() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("damaged");
    let whole = encode_rows(IpcForm::File);
    let read = |bytes: &[u8]| {
        std::fs::write(&path, bytes).unwrap();
        let mut reader = IpcRows::open(&path, &columns(), 0)?;
        let mut count = 0;
        while let Some(batch) = reader.next(8192)? {
            count += batch.num_rows();
        }
        Ok::<_, streamkeeper_dataflow::OperatorError>(count)
    };

    assert_eq!(read(&whole).unwrap(), 300);
    assert!(read(&whole[..whole.len() / 2]).unwrap_err().to_string().contains("is truncated"));

    let stream = encode_rows(IpcForm::Stream);
    assert!(read(&stream[..stream.len() / 2]).unwrap_err().to_string().contains("it ends within a message"));

    for at in (0..stream.len()).step_by(7) {
        let mut corrupt = stream.clone();
        corrupt[at] ^= 0x55;
        // The read may succeed or fail, but it must terminate, and its memory must be bounded by the file
        // size.
        let _ = read(&corrupt);
    }
}

#[test]
fn arrays_from_other_libraries_map_to_sql_types() {
    let texts = ["a", "b", "a"];
    let words: DictionaryArray<UInt32Type> = DictionaryArray::new(
        UInt32Array::from(vec![0, 1, 0]),
        Arc::new(LargeStringArray::from(vec!["a", "b"])),
    );
    let arrays: Vec<(&str, ArrayRef)> = vec![
        ("large", Arc::new(LargeStringArray::from(texts.to_vec()))),
        ("view", Arc::new(StringViewArray::from(texts.to_vec()))),
        ("dictionary", Arc::new(words)),
        ("duration", Arc::new(DurationNanosecondArray::from(vec![1_000_000, 2_000_000, 3_000_000]))),
    ];

    let fields: Vec<_> = arrays
        .iter()
        .map(|(name, array)| arrow::datatypes::Field::new(*name, array.data_type().clone(), true))
        .collect();
    let schema = Arc::new(Schema::new(fields));
    let batch =
        RecordBatch::try_new(schema.clone(), arrays.into_iter().map(|(_, array)| array).collect()).unwrap();

    let options = IpcWriteOptions::default().try_with_compression(Some(CompressionType::LZ4_FRAME)).unwrap();
    let mut writer = FileWriter::try_new_with_options(Vec::new(), &schema, options).unwrap();
    writer.write(&batch).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("frame.feather");
    std::fs::write(&path, writer.into_inner().unwrap()).unwrap();

    let (columns, unknown) = columns_of(&path).unwrap();
    assert!(unknown.is_empty());
    let read = IpcRows::open(&path, &columns, 1).unwrap().next(8192).unwrap().unwrap();
    for column in &read.columns()[..3] {
        assert_eq!(column.data_type(), &ArrowType::Utf8);
        assert_eq!(column.as_string::<i32>().iter().flatten().collect::<Vec<_>>(), texts[1..]);
    }
    assert_eq!(read.column(3).as_primitive::<Int64Type>().values(), &[2, 3]);
}

#[test]
fn zstd_files_are_read_even_at_a_high_compression_ratio() {
    let zeros = Arc::new(arrow::array::Int64Array::from(vec![0; 100_000]));
    let batch = RecordBatch::try_from_iter([("n", zeros as _)]).unwrap();
    let options = IpcWriteOptions::default().try_with_compression(Some(CompressionType::ZSTD)).unwrap();
    let mut writer = FileWriter::try_new_with_options(Vec::new(), &batch.schema(), options).unwrap();
    writer.write(&batch).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("zeros.arrow");
    std::fs::write(&path, writer.into_inner().unwrap()).unwrap();

    let (columns, _) = columns_of(&path).unwrap();
    let read = IpcRows::open(&path, &columns, 99_998).unwrap().next(8192).unwrap().unwrap();
    assert_eq!(read.column(0).as_primitive::<Int64Type>().values(), &[0, 0]);
}
