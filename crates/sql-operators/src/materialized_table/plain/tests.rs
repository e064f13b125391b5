//! Tests the write protocol, interrupted after each of its steps, and the lease of the table's lock.

use std::sync::Arc;
use std::time::{Duration, Instant};

use streamkeeper_dataflow::snapshot::state::StateSegment;
use streamkeeper_queryable::writes::{StagedRows, WriteId, WriteRequest, WriteResponse, WriteSession};
use streamkeeper_queryable::{Request, ShardQuery, served};
use streamkeeper_sql_expr::shape::Shape;
use streamkeeper_types::schema::{Field, TypeKind};

use super::WriteQueue;
use super::queue::LOCK_LEASE;
use crate::harness::{Harness, batch};
use crate::materialized_table::ShardWriter;
use crate::materialized_table::rows::with_count_column;
use crate::materialized_table::shard::Committer;
use crate::materialized_table::tests::{HARNESS_CHAIN_ID, lock_harness_chain_id};

const WRITE: WriteId = WriteId([1; 16]);

/// A table without a key, in which a write that is applied twice shows up as a second row.
fn shape() -> Shape {
    Shape { columns: vec![Field::new("n", TypeKind::Int.into())], key: Vec::new() }
}

fn start_task(state: &[StateSegment]) -> Harness {
    let writer = ShardWriter::for_plain_table(shape(), Committer::Checkpoint(Arc::default()));
    Harness::restore(writer, state, 0, 1).unwrap()
}

fn open_session() -> Box<dyn WriteSession> {
    served(HARNESS_CHAIN_ID, 0).unwrap().open_write(WRITE, &shape().wanted(&[0])).unwrap()
}

fn visible_rows() -> u64 {
    let request = Request { wanted: &shape().wanted(&[0]), seen: None, question: ShardQuery::Status };
    served(HARNESS_CHAIN_ID, 0).unwrap().ask(&request).unwrap().head().unwrap().rows
}

fn stage(session: &mut dyn WriteSession) {
    let rows = batch(&with_count_column(&shape().columns), false, &["7|1"]).unwrap();
    let response = session.call(WriteRequest::Stage(StagedRows::Changed), Some(&rows));
    assert_eq!(response.unwrap(), WriteResponse::Locked);
}

fn commit(session: &mut dyn WriteSession) -> WriteResponse {
    session
        .call(WriteRequest::Commit { truncates: false, max_table_bytes: u64::MAX, is_admitted: false }, None)
        .unwrap()
}

#[derive(Debug, Clone, Copy, PartialEq, PartialOrd)]
enum LastStep {
    Stage,
    Commit,
    Checkpoint,
}

/// Interrupts a write after `last_step`, retries it in a new session, and checks that it is applied once.
fn check_retry(last_step: LastStep, restarts: bool) {
    let mut task = start_task(&[]);
    let mut durable = task.checkpoint(true).unwrap();
    task.complete().unwrap();

    let mut first = open_session();
    stage(&mut *first);
    if last_step >= LastStep::Commit {
        assert_eq!(commit(&mut *first), WriteResponse::Pending, "no checkpoint holds the write");
    }
    if last_step == LastStep::Checkpoint {
        durable = task.checkpoint(true).unwrap();
    }
    assert_eq!(visible_rows(), 0);

    if restarts {
        drop(task);
        task = start_task(&durable);
    }
    let mut second = open_session();
    let is_applied = last_step >= if restarts { LastStep::Checkpoint } else { LastStep::Commit };
    let response = second.call(WriteRequest::Lock { reads: false }, None).unwrap();
    assert_eq!(response, if is_applied { WriteResponse::Applied } else { WriteResponse::Locked });

    if !is_applied {
        if !restarts {
            assert_eq!(commit(&mut *first), WriteResponse::LockLost, "a delayed request is fenced");
        }
        stage(&mut *second);
        commit(&mut *second);
    }
    task.checkpoint(true).unwrap();
    task.complete().unwrap();
    assert_eq!(second.call(WriteRequest::Await, None).unwrap(), WriteResponse::Finished(Ok(())));
    assert_eq!(visible_rows(), 1, "after {last_step:?}, restarts: {restarts}");
}

#[test]
fn write_retried_after_any_step_is_applied_once() {
    let _chain_id = lock_harness_chain_id();
    for last_step in [LastStep::Stage, LastStep::Commit, LastStep::Checkpoint] {
        check_retry(last_step, false);
        check_retry(last_step, true);
    }
}

#[test]
fn closed_gate_delays_only_the_commits_that_have_not_begun() {
    let _chain_id = lock_harness_chain_id();
    let mut task = start_task(&[]);
    task.checkpoint(true).unwrap();
    task.complete().unwrap();
    let open = |id| served(HARNESS_CHAIN_ID, 0).unwrap().open_write(WriteId([id; 16]), &shape().wanted(&[0]));

    // The backup does not wait for the lock.
    let mut admitted = open(1).unwrap();
    stage(&mut *admitted);
    let mut backup = open(2).unwrap();
    assert_eq!(backup.call(WriteRequest::Pause, None).unwrap(), WriteResponse::Quiet(0));

    let request = WriteRequest::Commit { truncates: false, max_table_bytes: u64::MAX, is_admitted: true };
    assert_eq!(admitted.call(request, None).unwrap(), WriteResponse::Pending);
    assert_eq!(backup.call(WriteRequest::Pause, None).unwrap(), WriteResponse::Pending);

    let mut delayed = open(3).unwrap();
    stage(&mut *delayed);
    assert_eq!(commit(&mut *delayed), WriteResponse::Paused);
    task.checkpoint(true).unwrap();
    task.complete().unwrap();
    assert_eq!(backup.call(WriteRequest::Pause, None).unwrap(), WriteResponse::Quiet(1));
    assert_eq!(visible_rows(), 1);

    drop(backup);
    assert_eq!(commit(&mut *delayed), WriteResponse::Pending);
    task.checkpoint(true).unwrap();
    task.complete().unwrap();
    assert_eq!(visible_rows(), 2);
}

#[test]
fn gate_of_a_silent_backup_opens() {
    let start = Instant::now();
    let mut queue = WriteQueue::default();
    let backup = queue.join(WRITE, start).unwrap();
    queue.close_gate(backup, start);
    assert!(queue.is_gate_closed(start + LOCK_LEASE));
    assert!(!queue.is_gate_closed(start + 2 * LOCK_LEASE));
}

#[test]
fn idle_session_loses_the_lock_only_if_another_session_is_waiting() {
    let start = Instant::now();
    let expired = LOCK_LEASE + Duration::from_secs(1);
    let mut queue = WriteQueue::default();
    let first = queue.join(WRITE, start).unwrap();
    assert_eq!(queue.renew(first, start + expired), Some(true));

    let second = queue.join(WriteId([2; 16]), start + expired).unwrap();
    assert_eq!(queue.renew(second, start + expired + LOCK_LEASE), Some(false));
    assert_eq!(queue.renew(second, start + 2 * expired), Some(true));
    assert_eq!(queue.renew(first, start + 2 * expired), None);
}
