//! The datagen source: bounded sequences, reproducible rows after a restore, and option validation.

use arrow::array::{Array, AsArray, RecordBatch};
use arrow::datatypes::{Int64Type, TimestampMillisecondType};
use streamkeeper_connector_api::table::{ScanRequest, TableDescriptor};
use streamkeeper_connectors::table::create_source;
use streamkeeper_dataflow::api::source::{Assignment, Poll, SourceReader, SplitEnumerator};
use streamkeeper_types::schema::{Field, TypeKind};

use crate::harness::{context, read, table};

fn datagen_table(options: &[(&str, &str)]) -> TableDescriptor {
    let mut table = table(std::path::Path::new(""), &[]);
    table.options = [("connector", "datagen")]
        .iter()
        .chain(options)
        .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
        .collect();
    table
}

fn error_for(options: &[(&str, &str)]) -> String {
    create_source(&datagen_table(options), &ScanRequest::default()).err().unwrap().to_string()
}

#[test]
fn sequence_is_split_bounded_and_resumed_after_a_restore() {
    let table = datagen_table(&[
        ("fields.id.kind", "sequence"),
        ("fields.id.start", "5"),
        ("fields.id.end", "30004"),
        ("fields.name.length", "10"),
        ("rows-per-second", "1000000"),
        ("seed", "7"),
    ]);
    let scan = create_source(&table, &ScanRequest { projection: vec![0, 1], ..ScanRequest::default() })
        .unwrap_or_else(|e| panic!("{e}"));
    assert!(scan.source.is_bounded());
    let mut enumerator = scan.source.enumerator(2, None).unwrap();
    let mut reader = scan.source.reader(&context(0, 1)).unwrap();
    let mut uninterrupted = read(reader.as_mut(), enumerator.as_mut(), usize::MAX).unwrap();

    let mut enumerator = scan.source.enumerator(2, None).unwrap();
    let mut reader = scan.source.reader(&context(0, 1)).unwrap();
    let mut resumed = read(reader.as_mut(), enumerator.as_mut(), 9000).unwrap();
    assert!(resumed.len() < uninterrupted.len());

    let splits = reader.snapshot().unwrap();
    let enumerator_state = enumerator.snapshot().unwrap();
    let mut enumerator = scan.source.enumerator(1, Some(&enumerator_state)).unwrap();
    enumerator.add_splits_back(splits);
    let mut reader = scan.source.reader(&context(0, 1)).unwrap();
    resumed.extend(read(reader.as_mut(), enumerator.as_mut(), usize::MAX).unwrap());

    uninterrupted.sort();
    resumed.sort();
    assert!(uninterrupted == resumed);

    let mut ids: Vec<u64> =
        uninterrupted.iter().map(|row| row.split_once(',').unwrap().0.parse().unwrap()).collect();
    ids.sort_unstable();
    assert!(ids.into_iter().eq(5..=30_004));
    assert!(uninterrupted.iter().all(|row| row.split_once(',').unwrap().1.len() == 10));
}

#[test]
fn random_values_stay_within_their_bounds() {
    let table = datagen_table(&[
        ("fields.id.min", "-3"),
        ("fields.id.max", "3"),
        ("fields.name.length", "4"),
        ("fields.name.var-len", "true"),
        ("number-of-rows", "1000"),
    ]);
    let scan = create_source(&table, &ScanRequest { projection: vec![0, 1], ..ScanRequest::default() })
        .unwrap_or_else(|e| panic!("{e}"));
    let mut enumerator = scan.source.enumerator(1, None).unwrap();
    let mut reader = scan.source.reader(&context(0, 1)).unwrap();
    let rows = read(reader.as_mut(), enumerator.as_mut(), usize::MAX).unwrap();
    assert_eq!(rows.len(), 1000);
    for wanted in -3..=3 {
        assert!(rows.iter().any(|row| row.starts_with(&format!("{wanted},"))), "{wanted}");
    }
    assert!(rows.iter().all(|row| (1..=4).contains(&row.split_once(',').unwrap().1.len())));
}

#[test]
fn invalid_options_are_rejected_with_an_error_that_names_them() {
    assert!(error_for(&[("fields.idd.min", "1")]).starts_with("Unsupported options found for 'datagen'"));
    assert!(error_for(&[("fields.id.kind", "sequence")]).contains("'fields.id.start'"));
    assert!(error_for(&[("fields.id.min", "2"), ("fields.id.max", "1")]).contains("'fields.id.max'"));
    assert!(error_for(&[("rows-per-second", "0")]).contains("'rows-per-second'"));
}

#[test]
fn nested_values_follow_their_field_options_and_size_limits() {
    let string = || TypeKind::Varchar(1 << 20).into();
    let nested = |options: &[(&str, &str)]| {
        let mut table = datagen_table(options);
        let string_array = TypeKind::Array(Box::new(string()));
        table
            .columns
            .push(Field::new("m", TypeKind::Map(Box::new(string()), Box::new(string_array.into())).into()));
        create_source(&table, &ScanRequest { projection: vec![2], ..ScanRequest::default() })
    };

    let error_for =
        |options: &[(&str, &str)]| nested(options).err().map(|error| error.to_string()).unwrap_or_default();
    assert!(error_for(&[("fields.m.key.null-rate", "0.5")]).contains("never NULL"));
    assert!(error_for(&[("fields.m.length", "2000")]).contains("'fields.m.length'"));
    assert!(
        error_for(&[("fields.m.value.length", "500"), ("fields.m.value.element.length", "1000000")])
            .contains("reduce `fields.")
    );

    let options =
        [("fields.m.length", "4"), ("fields.m.value.length", "2"), ("number-of-rows", "10"), ("seed", "3")];
    let read = || {
        let source = nested(&options).unwrap_or_else(|e| panic!("{e}")).source;
        let mut enumerator = source.enumerator(1, None).unwrap();
        let mut reader = source.reader(&context(0, 1)).unwrap();
        let Assignment::Split(split) = enumerator.next_split(0) else { panic!("expected a split") };
        reader.add_split(split).unwrap();
        let Poll::Batch { batch, .. } = reader.poll(0).unwrap() else {
            panic!("expected a batch on the first poll")
        };
        batch
    };

    let batch = read();
    let maps = batch.column(0).as_map();
    let lists = maps.values().as_list::<i32>();
    assert!(maps.len() > 0 && maps.offsets().lengths().all(|entries| entries == 4));
    assert!(lists.offsets().lengths().all(|items| items == 2));
    assert_eq!(read(), batch, "the same seed gives the same rows");
}

#[test]
fn open_loop_rows_keep_their_scheduled_times_across_a_restore() {
    let mut table = datagen_table(&[
        ("open-loop", "true"),
        ("rows-per-second", "1000"),
        ("fields.id.kind", "sequence"),
        ("fields.id.start", "0"),
        ("fields.id.end", "99"),
    ]);
    table.columns.push(Field::new("due", TypeKind::TimestampLtz(3).into()));
    let scan = create_source(&table, &ScanRequest { projection: vec![0, 2], ..ScanRequest::default() })
        .unwrap_or_else(|e| panic!("{e}"));

    let mut seen: Vec<(i64, i64)> = Vec::new();
    let mut read =
        |reader: &mut dyn SourceReader<RecordBatch>, enumerator: &mut dyn SplitEnumerator, stop| {
            let mut now = 0;
            while seen.len() < stop {
                match reader.poll(now).unwrap() {
                    Poll::Batch { batch, .. } => {
                        let ids = batch.column(0).as_primitive::<Int64Type>().values();
                        let due = batch.column(1).as_primitive::<TimestampMillisecondType>().values();
                        seen.extend(ids.iter().copied().zip(due.iter().copied()));
                    }
                    Poll::SplitEnd(_) => {}
                    Poll::WaitUntil(until) => now = until,
                    Poll::NeedSplit => match enumerator.next_split(0) {
                        Assignment::Split(split) => reader.add_split(split).unwrap(),
                        Assignment::NoMoreSplits => break,
                    },
                }
            }
        };

    let mut enumerator = scan.source.enumerator(2, None).unwrap();
    let mut reader = scan.source.reader(&context(0, 1)).unwrap();
    read(reader.as_mut(), enumerator.as_mut(), 30);

    let splits = reader.snapshot().unwrap();
    let enumerator_state = enumerator.snapshot().unwrap();
    let mut enumerator = scan.source.enumerator(1, Some(&enumerator_state)).unwrap();
    enumerator.add_splits_back(splits);
    let mut reader = scan.source.reader(&context(0, 1)).unwrap();
    read(reader.as_mut(), enumerator.as_mut(), usize::MAX);

    seen.sort_unstable();
    let start_ms = seen[0].1;
    assert!(seen.into_iter().eq((0..100).map(|n| (n, start_ms + n))), "row n is due n ms after row 0");
}
