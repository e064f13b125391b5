use super::*;
use crate::data::live_config::ConfigDocument;

fn coordinator(tolerable_failures: u32) -> CheckpointCoordinator {
    let config = CoordinatorConfig {
        interval_ms: Some(100),
        early_interval_ms: None,
        timeout_ms: 50,
        min_pause_ms: 10,
        tolerable_failures,
    };
    CheckpointCoordinator::new(config, BTreeSet::from([(0, 0), (1, 0)]), 1, 0, Arc::default())
}

fn barrier(checkpoint: CheckpointId, kind: BarrierKind) -> Barrier {
    Barrier { checkpoint, kind, config: Arc::default(), savepoint: None, builds_on: None }
}

#[test]
fn serving_job_checkpoints_once_after_end_of_input_and_then_only_on_request() {
    let mut c = coordinator(0).staying(true);
    let complete = |c: &mut CheckpointCoordinator, checkpoint, now| {
        c.step(Event::Acknowledged(checkpoint, (0, 0)), now);
        c.step(Event::Acknowledged(checkpoint, (1, 0)), now);
        c.step(Event::Written(checkpoint), now);
    };

    c.step(Event::Tick, 100);
    assert_eq!(c.step(Event::AllFinished, 101), []);
    complete(&mut c, 1, 102);

    assert_eq!(
        c.step(Event::Tick, 200),
        [Effect::Trigger(barrier(2, BarrierKind::Checkpoint))],
        "checkpoint 1 may precede the end of input"
    );
    complete(&mut c, 2, 201);
    assert_eq!(c.next_tick(), None);

    let request = Request { id: 1, kind: BarrierKind::Rescale, savepoint: None };
    assert_eq!(c.step(Event::Requested(request), 900), [Effect::Trigger(barrier(3, BarrierKind::Rescale))]);

    c.step(Event::Suspended, 901);
    c.step(Event::Resumed, 902);
    assert_eq!(c.step(Event::AllFinished, 903), [Effect::Trigger(barrier(4, BarrierKind::Checkpoint))]);
}

#[test]
fn idle_job_skips_checkpoints_even_if_idleness_is_reported_during_a_checkpoint() {
    let mut c = coordinator(0).staying(true);
    c.step(Event::Tick, 100);
    c.set_idle(true, 101);
    c.step(Event::Acknowledged(1, (0, 0)), 102);
    c.step(Event::Acknowledged(1, (1, 0)), 102);
    c.step(Event::Written(1), 103);
    assert_eq!(c.next_tick(), None);
    assert_eq!(c.step(Event::Tick, 5_000), []);
    c.set_idle(false, 6_000);
    assert_eq!(c.next_tick(), Some(6_000 + 100 / WAKE_UP_DIVISOR));
}

#[test]
fn early_interval_applies_only_while_checkpoints_are_cheap() {
    let config = CoordinatorConfig {
        interval_ms: Some(10_000),
        early_interval_ms: Some(1_000),
        timeout_ms: 60_000,
        min_pause_ms: 0,
        tolerable_failures: 0,
    };
    let mut c = CheckpointCoordinator::new(config, BTreeSet::from([(0, 0)]), 1, 0, Arc::default());
    assert_eq!(c.next_tick(), Some(1_000));

    for (checkpoint, duration_ms, interval_ms) in
        [(1, 50, 1_000), (2, 600, 3_000), (3, 4_000, 10_000), (4, 50, 1_000)]
    {
        let started_at = c.next_tick().unwrap();
        c.step(Event::Tick, started_at);
        c.step(Event::Acknowledged(checkpoint, (0, 0)), started_at + duration_ms);
        c.step(Event::Written(checkpoint), started_at + duration_ms);
        assert_eq!(c.next_tick(), Some(started_at + interval_ms));
    }
}

#[test]
fn a_checkpoint_is_written_when_all_tasks_have_acknowledged_it() {
    let mut c = coordinator(0);
    assert_eq!(c.step(Event::Tick, 99), []);
    let first = barrier(1, BarrierKind::Checkpoint);
    assert_eq!(c.step(Event::Tick, 100), [Effect::Trigger(first.clone())]);
    assert_eq!(c.step(Event::Tick, 110), [], "only one checkpoint is in flight");
    assert_eq!(c.step(Event::Acknowledged(1, (0, 0)), 111), []);
    assert_eq!(c.step(Event::Acknowledged(1, (0, 0)), 112), [], "a duplicate acknowledgement is ignored");
    assert_eq!(c.step(Event::Acknowledged(1, (1, 0)), 113), [Effect::Write(1)]);
    assert_eq!(c.step(Event::Tick, 1000), [], "a write in progress does not time out here");
    assert_eq!(c.step(Event::Written(1), 1001), [Effect::Completed(first)]);
    assert_eq!(c.next_tick(), Some(1011), "min-pause starts when the checkpoint ends");
}

#[test]
fn declined_checkpoint_is_not_a_failure() {
    let mut c = coordinator(0);
    c.step(Event::Tick, 100);
    assert!(matches!(c.decline(1, 110)[..], [Effect::Aborted(1, _)]));
    assert!(matches!(c.step(Event::Tick, 200)[..], [Effect::Trigger(_)]));
    assert_eq!(c.decline(1, 201), [], "a second decline is ignored");
}

#[test]
fn declined_checkpoint_leaves_the_input_as_much_time_as_it_took() {
    for (duration, pause) in [(10, 90), (2_000, 2_000), (60_000, MAX_DECLINE_PAUSE_MS)] {
        let mut c = coordinator(0);
        c.step(Event::Tick, 100);
        let declined_at = 100 + duration;
        assert!(matches!(c.decline(1, declined_at)[..], [Effect::Aborted(1, _)]));
        assert_eq!(c.step(Event::Tick, declined_at + pause - 1), []);
        assert!(matches!(c.step(Event::Tick, declined_at + pause)[..], [Effect::Trigger(_)]));
    }
}

#[test]
fn failures_are_tolerated_up_to_the_limit() {
    let mut c = coordinator(1);
    c.step(Event::Tick, 100);
    assert!(matches!(c.step(Event::Tick, 150)[..], [Effect::Aborted(1, _)]));
    assert!(matches!(c.step(Event::Tick, 200)[..], [Effect::Trigger(_)]));
    assert!(matches!(c.step(Event::Tick, 260)[..], [Effect::Aborted(2, _), Effect::TooManyFailed(_)]));
    assert_eq!(c.step(Event::Acknowledged(2, (0, 0)), 261), [], "late acknowledgements are ignored");
    assert_eq!(c.step(Event::Tick, 900), [], "no checkpoint starts before the tasks restart");
    c.step(Event::Resumed, 1000);
    assert!(matches!(c.step(Event::Tick, 1100)[..], [Effect::Trigger(_)]));
    assert!(matches!(c.step(Event::Tick, 1150)[..], [Effect::Aborted(3, _)]), "the failure count is reset");
}

#[test]
fn restore_progress_postpones_checkpoints_and_resets_their_timeout() {
    let mut c = coordinator(0);
    assert_eq!(c.step(Event::Restoring, 90), []);
    assert_eq!(c.next_tick(), Some(90 + RESTORE_CHECKPOINT_DELAY_MS));
    assert!(matches!(c.step(Event::Tick, 2000)[..], [Effect::Trigger(_)]));
    for now in (2040..3000).step_by(40) {
        assert_eq!(c.step(Event::Restoring, now), []);
    }
    assert_eq!(c.next_tick(), Some(2960 + 50), "a stalled restore times out");
    assert!(matches!(c.step(Event::Tick, 3010)[..], [Effect::Aborted(1, _), Effect::TooManyFailed(_)]));
}

#[test]
fn checkpoint_with_a_suspended_timeout_is_not_aborted() {
    let mut c = coordinator(0);
    c.suspend_timeout();
    assert!(matches!(c.step(Event::Tick, 100)[..], [Effect::Trigger(_)]));
    assert_eq!(c.next_tick(), None);
    assert_eq!(c.step(Event::Tick, 1_000_000), []);
}

#[test]
fn no_checkpoint_is_triggered_while_a_region_restarts() {
    let mut c = coordinator(0);
    c.step(Event::Tick, 100);
    assert!(matches!(c.step(Event::Suspended, 101)[..], [Effect::Aborted(1, _)]));
    assert_eq!(c.step(Event::Tick, 500), []);
    assert_eq!(c.step(Event::Resumed, 600), []);
    assert_eq!(c.step(Event::Tick, 700), [Effect::Trigger(barrier(2, BarrierKind::Checkpoint))]);
}

#[test]
fn final_checkpoint_waits_for_the_pending_checkpoint_and_has_no_successor() {
    let mut c = coordinator(0);
    c.step(Event::Tick, 100);
    assert_eq!(c.step(Event::AllFinished, 101), []);
    c.step(Event::Acknowledged(1, (0, 0)), 102);
    c.step(Event::Acknowledged(1, (1, 0)), 102);
    let last = barrier(2, BarrierKind::Final);
    assert_eq!(
        c.step(Event::Written(1), 103),
        [Effect::Completed(barrier(1, BarrierKind::Checkpoint)), Effect::Trigger(last.clone())]
    );
    c.step(Event::Acknowledged(2, (0, 0)), 104);
    c.step(Event::Acknowledged(2, (1, 0)), 104);
    assert_eq!(c.step(Event::Written(2), 105), [Effect::Completed(last)]);
    assert_eq!((c.step(Event::Tick, 9999), c.next_tick()), (vec![], None));
}

fn barrier_at_revision(checkpoint: CheckpointId, kind: BarrierKind, revision: u64) -> Barrier {
    Barrier { checkpoint, kind, config: snapshot(revision), savepoint: None, builds_on: None }
}

fn snapshot(revision: u64) -> Arc<ConfigSnapshot> {
    let document = ConfigDocument { revision, data: serde_json::json!({}) };
    Arc::new(ConfigSnapshot::from_iter([("rules".to_owned(), document)]))
}

fn complete(c: &mut CheckpointCoordinator, checkpoint: CheckpointId, now: Timestamp) -> Vec<Effect> {
    c.step(Event::Acknowledged(checkpoint, (0, 0)), now);
    c.step(Event::Acknowledged(checkpoint, (1, 0)), now);
    c.step(Event::Written(checkpoint), now)
}

#[test]
fn config_change_triggers_a_checkpoint_and_later_changes_are_debounced() {
    let mut c = coordinator(0);
    c.config.interval_ms = None;
    c.next_trigger = None;
    let first = barrier_at_revision(1, BarrierKind::Reconfigure, 1);
    assert_eq!(c.step(Event::Reconfigured(snapshot(1)), 10), [Effect::Trigger(first.clone())]);
    assert_eq!(c.step(Event::Reconfigured(snapshot(2)), 20), []);
    assert_eq!(complete(&mut c, 1, 30), [Effect::Completed(first)]);
    assert_eq!(c.step(Event::Reconfigured(snapshot(3)), 40), []);
    assert_eq!(c.next_tick(), Some(260));
    let second = barrier_at_revision(2, BarrierKind::Reconfigure, 3);
    assert_eq!(c.step(Event::Tick, 260), [Effect::Trigger(second)]);
    complete(&mut c, 2, 270);
    assert_eq!(c.step(Event::Reconfigured(snapshot(2)), 600), [], "an older revision is ignored");
    assert_eq!(c.next_tick(), None);
}

#[test]
fn config_change_is_retried_after_its_checkpoint_fails() {
    let mut c = coordinator(9);
    c.config.interval_ms = None;
    c.next_trigger = None;
    c.step(Event::Reconfigured(snapshot(1)), 10);
    assert!(matches!(c.step(Event::Tick, 60)[..], [Effect::Aborted(1, _)]));
    assert_eq!(c.next_tick(), Some(60 + RECONFIGURE_RETRY_DELAY_MS));
    let again = barrier_at_revision(2, BarrierKind::Reconfigure, 1);
    assert_eq!(c.step(Event::Tick, 60 + RECONFIGURE_RETRY_DELAY_MS), [Effect::Trigger(again)]);
    assert!(matches!(c.step(Event::Suspended, 1070)[..], [Effect::Aborted(2, _)]));
    let third = barrier_at_revision(3, BarrierKind::Reconfigure, 1);
    let mut effects = c.step(Event::Resumed, 2000);
    assert_eq!(effects.pop(), Some(Effect::Trigger(third)));
}

#[test]
fn periodic_checkpoint_includes_a_pending_config_change() {
    let mut c = coordinator(0);
    c.step(Event::Tick, 100);
    c.step(Event::Reconfigured(snapshot(1)), 101);
    complete(&mut c, 1, 140);
    let periodic = barrier_at_revision(2, BarrierKind::Checkpoint, 1);
    assert_eq!(c.step(Event::Tick, 200), [Effect::Trigger(periodic)]);
    complete(&mut c, 2, 206);
    assert_eq!(c.next_tick(), Some(300), "no configuration change is pending");
}

#[test]
fn checkpoint_waits_until_all_workers_have_written_their_backlogs() {
    let mut c = coordinator(0);
    let workers = ["a", "b"].map(String::from);
    workers.iter().for_each(|worker| c.preparation.on_report(worker, true, 90));
    assert_eq!(c.step(Event::Tick, 99), []);
    assert!(!c.preparation.take_announcement());
    assert_eq!(c.step(Event::Tick, 100), []);
    assert!(c.preparation.take_announcement());

    c.preparation.on_report(&workers[0], false, 110);
    assert_eq!(c.step(Event::Tick, 110), []);
    assert!(!c.preparation.take_announcement());
    c.preparation.on_report(&workers[1], false, 170);
    assert_eq!(c.step(Event::Tick, 170), [Effect::Trigger(barrier(1, BarrierKind::Checkpoint))]);

    c.step(Event::Acknowledged(1, (0, 0)), 171);
    c.step(Event::Acknowledged(1, (1, 0)), 171);
    c.step(Event::Written(1), 172);
    assert_eq!(c.next_tick(), Some(200), "the preparation is part of the interval");
}

#[test]
fn request_is_triggered_although_a_backlog_is_never_withdrawn() {
    for (last_report_at, triggered_at) in [(0, 1_000), (59_900, 60_000)] {
        let mut c = coordinator(0);
        let worker = "a".to_owned();
        c.preparation.on_report(&worker, true, 0);
        let request = Request { id: 1, kind: BarrierKind::Rescale, savepoint: None };
        assert_eq!(c.step(Event::Requested(request), 0), []);

        c.preparation.on_report(&worker, true, last_report_at);
        assert_eq!(c.next_tick(), Some(triggered_at));
        assert_eq!(c.step(Event::Tick, triggered_at), [Effect::Trigger(barrier(1, BarrierKind::Rescale))]);
    }
}

#[test]
fn hold_postpones_periodic_checkpoints_until_it_expires_or_is_released() {
    let mut c = coordinator(0);
    c.step(Event::Tick, 100);
    assert_eq!(c.hold_until(1_000), 2);
    c.step(Event::Acknowledged(1, (0, 0)), 101);
    c.step(Event::Acknowledged(1, (1, 0)), 101);
    c.step(Event::Written(1), 102);

    assert_eq!(c.next_tick(), Some(1_000));
    assert_eq!(c.step(Event::Tick, 500), []);

    c.hold_until(500);
    assert_eq!(c.step(Event::Tick, 500), [Effect::Trigger(barrier(2, BarrierKind::Checkpoint))]);
}
