//! What a buffer emits around watermarks and stops.

use streamkeeper_types::schema::TypeKind;

use super::*;
use crate::harness::{batch, rows};

fn open_buffer() -> TransactionBuffer {
    let mut buffer = TransactionBuffer::new(TransactionBufferSpec {
        columns: vec![Field::new("k", TypeKind::Int.into())],
        has_changes: true,
        netting: Netting::Upserts,
        key: vec![0],
        partition_key: vec![0],
        replaces_contents: false,
    });
    buffer.open(&OperatorContext::detached("buffer", 0, 1)).unwrap();
    buffer
}

fn push(buffer: &mut TransactionBuffer, change: &str, out: &mut Vec<RecordBatch>) {
    let changes = batch(&buffer.spec.columns, true, &[change]).unwrap();
    buffer.on_batch(0, changes, out).unwrap();
}

#[test]
fn watermark_waits_for_the_held_changes() {
    let mut buffer = open_buffer();
    let mut out = Vec::new();
    assert_eq!(buffer.on_watermark(1, &mut out).unwrap(), 1);

    push(&mut buffer, "+I|7", &mut out);
    assert_eq!(buffer.on_watermark(2, &mut out).unwrap(), 1);

    buffer.on_consistent_cut(&mut out).unwrap();
    push(&mut buffer, "+I|8", &mut out);
    assert_eq!(buffer.on_watermark(3, &mut out).unwrap(), 2);
    assert_eq!(rows(&out), ["+I[7]"]);
}

#[test]
fn stop_releases_later_changes_only_at_a_cut() {
    for is_cut in [false, true] {
        let mut buffer = open_buffer();
        let mut out = Vec::new();
        buffer.on_consistent_cut(&mut out).unwrap();
        buffer.flush(&mut out).unwrap();
        if is_cut {
            buffer.on_consistent_cut(&mut out).unwrap();
        }

        push(&mut buffer, "-D|7", &mut out);
        buffer.before_stop(&mut out).unwrap();
        assert_eq!(rows(&out).len(), usize::from(is_cut));
    }
}
