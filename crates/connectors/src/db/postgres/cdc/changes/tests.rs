use arrow::array::AsArray;
use arrow::datatypes::Int8Type;
use streamkeeper_connector_api::table::{ScanRequest, TableDescriptor, UNCHANGED_COLUMN};
use streamkeeper_types::schema::{DataType, Field};

use super::super::pgoutput::decode;
use super::super::pgoutput::tests::{begin, commit, delete, insert, relation, tuple, update};
use super::super::progress::Progress;
use super::*;
use crate::db::cdc::{CdcProjection, DivergenceMode};

fn spec(mode: Mode) -> WalCaptureSpec {
    let columns = ["id", "v"].map(|name| Field::new(name, DataType::string())).to_vec();
    let table = TableDescriptor { columns, ..TableDescriptor::default() };
    let request = ScanRequest { projection: vec![0, 1], ..ScanRequest::default() };
    let projection =
        CdcProjection::new(&table, &request, Some("shop"), true).expect("the projected columns exist");
    WalCaptureSpec {
        mode,
        projection: Arc::new(projection),
        key: vec!["id".into()],
        skips_snapshot: false,
        divergence: DivergenceMode::Fail,
    }
}

fn changes(mode: Mode, progress: Progress) -> Changes {
    Changes::new(vec![spec(mode)], SharedProgress::new(vec![progress]))
}

fn marking_changes(skips_snapshot: bool) -> Changes {
    let mut spec = WalCaptureSpec { skips_snapshot, ..spec(Mode::Upsert) };
    Arc::make_mut(&mut spec.projection).marks_unchanged = true;
    Changes::new(vec![spec], SharedProgress::new(vec![progress_with_tables()]))
}

fn progress_with_tables() -> Progress {
    Progress {
        tables: vec![Table { oid: 3, ..Table::new("public".into(), "t".into(), true) }],
        ..Progress::default()
    }
}

/// Mocks the lookup of a row's current values.
fn fetch(_: usize, _: &Table, key: &[&[u8]]) -> OperatorResult<Option<Vec<Option<String>>>> {
    let key = String::from_utf8_lossy(key[0]);
    Ok(Some(vec![Some(key.to_string()), Some(format!("the value of {key}"))]))
}

fn process_and_format(changes: &mut Changes, messages: &[Vec<u8>]) -> Vec<String> {
    process(changes, messages).iter().flat_map(|(_, batch)| format_rows(batch)).collect()
}

fn process(changes: &mut Changes, messages: &[Vec<u8>]) -> Vec<(usize, RecordBatch)> {
    messages.iter().for_each(|message| {
        changes.process_message(decode(message).unwrap(), &mut fetch).expect("the message is accepted")
    });
    changes.finish().expect("valid batches")
}

fn format_rows(batch: &RecordBatch) -> Vec<String> {
    let column = |at: usize| batch.column(at).as_string::<i32>();
    let row = |(row, kind): (usize, &i8)| {
        let value = |at: usize| column(at).iter().nth(row).flatten().unwrap_or("null");
        format!("{}{} {}", ["+I", "-U", "+U", "-D"][*kind as usize], value(0), value(1))
    };
    batch.column(2).as_primitive::<Int8Type>().values().iter().enumerate().map(row).collect()
}

fn transaction_messages(transaction: u32, at: Lsn, changes: &[Vec<u8>]) -> Vec<Vec<u8>> {
    [&[relation(3, "t", b'f', &["v", "id"]), begin(at, transaction)], changes, &[commit(at + 5)]].concat()
}

#[test]
fn changes_get_their_row_kind_and_the_declared_column_order() {
    let one = [Some("a"), Some("1")];
    let two = [Some("b"), Some("1")];
    let messages = transaction_messages(
        9,
        100,
        &[insert(3, &one), update(3, Some(&one), &two), delete(3, &two), insert(8, &one)],
    );
    let progress = progress_with_tables();
    let mut all = changes(Mode::All, progress.clone());
    assert_eq!(process_and_format(&mut all, &messages), ["+I1 a", "-U1 a", "+U1 b", "-D1 b"]);
    assert_eq!((all.progress.next, all.progress.within), (105, None));
    let mut upserts = changes(Mode::Upsert, progress);
    assert_eq!(process_and_format(&mut upserts, &messages), ["+U1 a", "+U1 b", "-D1 b"]);
    let moved = transaction_messages(10, 200, &[update(3, Some(&one), &[Some("a"), Some("2")])]);
    assert_eq!(process_and_format(&mut all, &moved), ["-D1 a", "+I2 a"]);
    assert_eq!(process_and_format(&mut upserts, &moved), ["-D1 a", "+U2 a"]);
}

#[test]
fn partly_emitted_transaction_resumes_after_the_emitted_changes() {
    let rows = ["1", "2", "3"].map(|id| insert(3, &[Some("a"), Some(id)]));
    let messages = transaction_messages(9, 100, &rows);
    let progress = progress_with_tables();
    let mut before = changes(Mode::All, progress);
    assert_eq!(process_and_format(&mut before, &messages[..4]), ["+I1 a", "+I2 a"]);
    let stored = before.progress.resolve(0);
    assert_eq!(stored.within, Some((100, 2)));
    let mut after = changes(Mode::All, stored);
    assert_eq!(process_and_format(&mut after, &messages), ["+I3 a"]);
    assert_eq!(process_and_format(&mut after, &transaction_messages(10, 200, &rows)).len(), 3);
}

#[test]
fn unchanged_toast_values_come_from_the_old_row_or_are_marked() {
    let mut changes = changes(Mode::Upsert, progress_with_tables());
    let old = [Some("large"), Some("1")];
    let new = [Some("\u{1}"), Some("1")];
    assert_eq!(
        process_and_format(&mut changes, &transaction_messages(9, 100, &[update(3, Some(&old), &new)])),
        ["+U1 large"]
    );

    let fails = |changes: &mut Changes, messages: &[Vec<u8>]| {
        let failed = messages
            .iter()
            .find_map(|message| changes.process_message(decode(message).unwrap(), &mut fetch).err());
        format!("{:?}", failed.expect("an omitted value is an error"))
    };
    let error = fails(&mut changes, &transaction_messages(10, 200, &[update(3, None, &new)]));
    assert!(error.contains("public.t: column `v`"), "{error}");

    let mut marking = marking_changes(false);
    let messages = transaction_messages(10, 200, &[insert(3, &old), update(3, None, &new)]);
    let (_, batch) = process(&mut marking, &messages).remove(0);
    let marks = batch
        .column_by_name(UNCHANGED_COLUMN)
        .expect("the batch has the unchanged column")
        .as_binary::<i32>();
    assert_eq!(marks.iter().collect::<Vec<_>>(), [None, Some(&[2u8][..])]);

    let key_only = [
        &b"U"[..],
        &3u32.to_be_bytes(),
        b"K",
        &tuple(&[None, Some("1")]),
        b"N",
        &tuple(&[Some("\u{1}"), Some("2")]),
    ];
    let messages = transaction_messages(11, 300, &[key_only.concat()]);
    let (_, batch) = process(&mut marking, &messages).remove(0);
    let values: Vec<_> = batch.column(1).as_string::<i32>().iter().collect();
    assert_eq!(
        values,
        [None, Some("the value of 2")],
        "the old key has no row, and the value of the new key is fetched"
    );
}

#[test]
fn unchanged_toast_values_are_fetched_if_the_snapshot_is_skipped() {
    let mut changes = marking_changes(true);
    let old = [Some("large"), Some("1")];
    let new = [Some("\u{1}"), Some("1")];
    let messages = transaction_messages(9, 100, &[update(3, None, &new), update(3, Some(&old), &new)]);
    let (_, batch) = process(&mut changes, &messages).remove(0);
    let values: Vec<_> = batch.column(1).as_string::<i32>().iter().collect();
    assert_eq!(values, [Some("the value of 1"), Some("large")]);
    let marks = batch
        .column_by_name(UNCHANGED_COLUMN)
        .expect("the batch has the unchanged column")
        .as_binary::<i32>();
    assert_eq!(
        marks.iter().collect::<Vec<_>>(),
        [Some(&[2u8, 1][..]), None],
        "the previous value takes precedence over the fetched value"
    );
}

#[test]
fn table_with_the_same_name_but_another_oid_is_ignored() {
    let mut progress = progress_with_tables();
    progress.tables[0].oid = 4;
    let mut changes = changes(Mode::All, progress);
    assert!(
        process_and_format(
            &mut changes,
            &transaction_messages(9, 100, &[insert(3, &[Some("a"), Some("1")])])
        )
        .is_empty()
    );
}

#[test]
fn deferrable_key_updates_emit_no_duplicate_key_from_any_resume_position() {
    let shift = |v, from, to| update(3, Some(&[Some(v), Some(from)]), &[Some(v), Some(to)]);
    let messages =
        transaction_messages(9, 100, &[shift("a", "1", "2"), shift("b", "2", "3"), shift("b", "3", "1")]);
    let mut progress = progress_with_tables();
    progress.tables[0].deferrable_since = Some((0, 0));
    for end in 0..messages.len() {
        let mut first = changes(Mode::All, progress.clone());
        let mut rows = process_and_format(&mut first, &messages[..end]);
        rows.extend(process_and_format(&mut changes(Mode::All, first.progress.resolve(0)), &messages));
        assert_eq!(rows, ["-D1 a", "-D2 b", "+I1 b", "+I2 a"]);
    }

    progress.within = Some((100, 4));
    assert_eq!(process_and_format(&mut changes(Mode::All, progress), &messages), ["+I2 a"]);
}

#[test]
fn members_that_resume_at_different_positions_each_get_every_change_once() {
    let shift = |oid, from, to| update(oid, Some(&[Some("a"), Some(from)]), &[Some("a"), Some(to)]);
    let other = relation(4, "u", b'f', &["v", "id"]);
    let mut messages =
        transaction_messages(9, 100, &[shift(3, "1", "2"), other, shift(4, "5", "6"), shift(4, "7", "8")]);
    messages.extend(transaction_messages(10, 105, &[shift(4, "6", "5"), shift(3, "2", "1")]));

    // The rows and the progress of a member that has read `count` messages on its own.
    let read_alone = |oid, count: usize| {
        let mut progress = progress_with_tables();
        progress.tables[0].oid = oid;
        progress.tables[0].deferrable_since = Some((0, 0));
        let mut alone = changes(Mode::All, progress);
        (process_and_format(&mut alone, &messages[..count]), alone.progress.resolve(0))
    };

    for first in 0..=messages.len() {
        for second in 0..=messages.len() {
            let starts = [(3, first), (4, second), (3, second)];
            let (mut rows, mut members): (Vec<_>, Vec<_>) =
                starts.iter().map(|(oid, count)| read_alone(*oid, *count)).unzip();
            // The shared reader is restored once more, while some members are still ahead of it.
            for count in [first.midpoint(second), messages.len()] {
                let mut shared = Changes::new(vec![spec(Mode::All); 3], SharedProgress::new(members));
                for (member, batch) in process(&mut shared, &messages[..count]) {
                    rows[member].extend(format_rows(&batch));
                }

                members = shared.progress.resolve_all();
                let is_aligned = members.iter().all(|member| member.last_change() == (members[0].next, 0));
                assert!(is_aligned || !shared.progress.is_consistent(), "{starts:?}");
            }
            assert_eq!(rows, starts.map(|(oid, _)| read_alone(oid, messages.len()).0), "{starts:?}");
        }
    }
}

#[test]
fn member_ignores_the_shape_of_its_table_before_its_start() {
    let mut changes = changes(Mode::All, Progress { next: 150, ..progress_with_tables() });
    let mut messages =
        vec![begin(100, 9), relation(3, "t", b'd', &["old"]), update(3, None, &[None]), commit(105)];
    messages.extend(transaction_messages(10, 200, &[insert(3, &[Some("a"), Some("1")])]));
    assert_eq!(process_and_format(&mut changes, &messages), ["+I1 a"]);
}
