//! Tests that estimated table statistics are close to the actual values, and absent for inputs that must not
//! be sampled.

use std::path::Path;
use std::sync::Arc;

use arrow::array::{ArrayRef, Int64Array, RecordBatch, StringArray};
use streamkeeper_connector_api::table::{SinkRequest, TableDescriptor};
use streamkeeper_connectors::table::{create_sink, statistics};

use crate::harness::{context, table};

/// Writes ten files with 5,000 ascending ids each. Every fourth name is NULL.
fn write_files(table: &TableDescriptor) {
    let sink = create_sink(table, &SinkRequest::default()).unwrap().sink;
    let mut writer = sink.writer(&context(0, 1)).unwrap();
    for file in 0..10 {
        let ids = 100_000 + file * 5_000..105_000 + file * 5_000;
        let names: StringArray = ids.clone().map(|id| (id % 4 > 0).then_some("name")).collect();
        let columns: [(&str, ArrayRef); 2] =
            [("id", Arc::new(Int64Array::from_iter_values(ids))), ("name", Arc::new(names))];
        writer.write(RecordBatch::try_from_iter(columns).unwrap()).unwrap();
        sink.committer().unwrap().commit(&writer.prepare_commit(file as u64).unwrap()).unwrap();
    }
}

#[test]
fn row_count_of_files_is_estimated_from_a_sample() {
    for format in ["csv", "json", "parquet"] {
        let directory = tempfile::tempdir().unwrap();
        let table = table(directory.path(), &[("format", format)]);
        write_files(&table);

        let estimate = statistics(&table).unwrap();
        assert!((49_000.0..51_000.0).contains(&estimate.row_count), "{format}: {estimate:?}");
        if format == "parquet" {
            assert_eq!(estimate.columns[0].range, Some((100_000.0, 149_999.0)));
            assert_eq!(estimate.columns[1].null_fraction, Some(0.25));
        }
    }
}

#[test]
fn unbounded_and_unreadable_tables_have_no_statistics() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("a"), "1,a\n2,b\n").unwrap();
    let row_count =
        |path: &Path, options: &[(&str, &str)]| Some(statistics(&table(path, options))?.row_count);
    assert_eq!(row_count(directory.path(), &[]), Some(2.0));
    assert_eq!(row_count(directory.path(), &[("source.monitor-interval", "1 s")]), None);
    assert_eq!(row_count(directory.path(), &[("format", "parquet")]), None);
    assert_eq!(row_count(&directory.path().join("missing"), &[]), None);
    assert_eq!(row_count(Path::new("/dev/stdin"), &[]), None);
    assert_eq!(row_count(Path::new("/dev/null"), &[]), None);
    assert_eq!(row_count(directory.path(), &[("connector", "datagen")]), None);
    assert_eq!(row_count(directory.path(), &[("connector", "datagen"), ("number-of-rows", "7")]), Some(7.0));
}
