//! Unit tests of single dispatcher steps. The simulated world covers long sequences with faults.

use std::collections::BTreeSet;
use std::time::Duration;

use streamkeeper_coordination::Versioned;
use streamkeeper_coordination::jobs::{Assignment, Job, JobSpec, RegionAssignment};
use streamkeeper_coordination::membership::TaskManagerDocument;
use streamkeeper_dataflow::base::ids::TaskId;
use streamkeeper_dataflow::config::Config;
use streamkeeper_dataflow::data::element::BarrierKind;
use streamkeeper_dataflow::executor::order::{Inventory, Report, Worker};
use streamkeeper_dataflow::job::JobStatus;
use streamkeeper_dataflow::job::trigger::Trigger;
use streamkeeper_dataflow::monitoring::process::ProcessStatus;

use super::operations::OperationKind;
use super::*;
use crate::jobmanager::documents::{AssignmentDetails, RecoveredJob};
use crate::jobmanager::leader::job::known_documents::ActiveSpec;
use crate::jobmanager::leader::job::messages::{MasterAction, TriggerPurpose};
use crate::jobmanager::leader::job::phase::Phase;
use crate::jobmanager::leader::job::start::StartedJob;
use crate::lease::{GrantorEvent, LeaseGrantor, LeaseStamp};
use crate::rpc::message::{FromTaskManager, Registration};

const JOB: JobId = JobId([1; 16]);

/// A dispatcher whose steps are summarized as short strings.
struct DispatcherFixture(Dispatcher, ClockReading);

impl DispatcherFixture {
    /// A dispatcher with a job that is assigned to these TaskManagers, none of which has registered.
    fn with_job_on(workers: &[&str]) -> Self {
        let mut steps =
            Self(Dispatcher::new(Arc::default(), Arc::default(), 60_000), ClockReading::default());
        assert_eq!(steps.step(Event::Submitted(JOB, "a job".into())), ["recover 1"]);

        let details = AssignmentDetails {
            slots: workers.iter().map(|id| (*id).to_owned()).collect(),
            exchange: workers.iter().map(|id| ((*id).to_owned(), format!("{id}:1"))).collect(),
            ..AssignmentDetails::default()
        };
        let details = serde_json::to_value(details).expect("JSON");
        let assignment = Assignment { regions: vec![RegionAssignment::default()], details };
        let documents = Job {
            spec: Some(Versioned { value: JobSpec::default(), version: 0 }),
            assignment: Some(Versioned { value: assignment, version: 0 }),
            ..Job::default()
        };
        let recovered = RecoveredJob::from_documents(documents).expect("the documents should be valid");

        let probes: Vec<String> = workers.iter().map(|id| format!("probe {id}")).collect();
        assert_eq!(steps.step(Event::Recovered(JOB, 1, Ok(Box::new(recovered)))), probes);
        steps
    }

    fn step(&mut self, event: Event) -> Vec<String> {
        let effects = self.0.step(event, self.1);
        let summaries = effects.into_iter().filter_map(|effect| match effect {
            Effect::Recover(_, master) => Some(format!("recover {master}")),
            Effect::Start(request) => {
                Some(format!("start {} with {:?}", request.master, request.inventories.keys()))
            }
            Effect::CheckExport { .. } => Some("check export".to_owned()),
            Effect::End(..) => Some("end".to_owned()),
            Effect::Admit(worker) => Some(format!("admit {worker}")),
            Effect::Probe(worker, _) => Some(format!("probe {worker}")),
            Effect::Send(worker, command) => Some(format!("{worker}: {command:?}")),
            Effect::SendToMaster(_, MasterCommand::Report(worker, Report::Finished(task))) => {
                Some(format!("{worker} has finished {}", task.subtask))
            }
            Effect::SendToMaster(_, command) => Some(format!("{command:?}")),
            _ => None,
        });
        summaries.collect()
    }

    fn register(&mut self, id: &str, jobs: &[JobId]) -> Vec<String> {
        self.register_slots(id, 1, jobs)
    }

    fn register_slots(&mut self, id: &str, slots: usize, jobs: &[JobId]) -> Vec<String> {
        let worker = Worker { id: id.into(), exchange_address: format!("{id}:1") };
        let registration =
            Registration { worker, slots, jobs: jobs.iter().copied().collect::<BTreeSet<_>>() };
        self.step(Event::Message(id.into(), FromTaskManager::Register(registration)))
    }

    fn report_inventory(&mut self, id: &str, request: MasterId) -> Vec<String> {
        let tasks = Vec::new();
        let notices = Vec::new();
        let inventory =
            Inventory { fingerprint: 1, tasks, highest_checkpoint: 0, completed_checkpoint: 0, notices };
        self.step(Event::Message(id.into(), FromTaskManager::Inventory(JOB, request, Some(inventory))))
    }

    fn report_finished(&mut self, id: &str, subtask: usize) -> Vec<String> {
        let report = Report::Finished(TaskId { vertex: 0, subtask, attempt: 0 });
        self.step(Event::Message(id.into(), FromTaskManager::Report(JOB, report)))
    }

    fn report_started(&mut self, master: MasterId) -> Vec<String> {
        let started = StartedJob {
            name: "a job".into(),
            spec: ActiveSpec { spec: Arc::default(), is_written: true },
            vertices: Vec::new(),
            max_parallelism: 8,
            parallelism: 1,
            replanned: None,
            settings: Config::default().job(),
            elasticity: None,
            plan: None,
            flows: Vec::new(),
            aligned_timeout: None,
            is_query: false,
            trial: None,
        };
        self.step(Event::Started(JOB, master, Ok(Box::new(started))))
    }
}

fn members(ids: &[&str]) -> Arc<TaskManagers> {
    Arc::new(ids.iter().map(|id| TaskManagerDocument { id: (*id).into(), ..Default::default() }).collect())
}

#[test]
fn job_starts_once_all_its_task_managers_have_reported_or_died() {
    let mut steps = DispatcherFixture::with_job_on(&["a", "b"]);
    assert_eq!(steps.register("a", &[JOB]), ["admit a"]);
    assert!(steps.report_inventory("a", 0).is_empty(), "b may have tasks as well");
    assert!(steps.report_inventory("a", 0).is_empty(), "a repeated inventory should be ignored");
    assert_eq!(steps.step(Event::Dead("b".into())), [r#"start 1 with ["a"]"#]);
}

#[test]
fn leader_without_zookeeper_does_not_give_up_on_inventories() {
    let mut steps = DispatcherFixture::with_job_on(&["a", "b"]);
    steps.step(Event::Suspended);
    steps.1.ms = 8_000;
    assert!(steps.step(Event::Tick).is_empty());

    assert!(steps.step(Event::Resumed).is_empty());
    steps.1.ms = 12_999;
    assert_eq!(steps.register("a", &[JOB]), ["admit a"]);
    assert!(steps.report_inventory("a", 0).is_empty(), "the wait for b should have started again");

    steps.1.ms = 13_000;
    assert_eq!(steps.step(Event::Tick), [r#"start 1 with ["a"]"#]);
}

#[test]
fn job_does_not_wait_for_a_task_manager_whose_port_was_reused() {
    let mut steps = DispatcherFixture::with_job_on(&["killed"]);
    assert_eq!(steps.register("elsewhere", &[]), ["admit elsewhere"]);
    let worker = Worker { id: "next".into(), exchange_address: "killed:1".into() };
    let registration = Registration { worker, slots: 1, jobs: BTreeSet::new() };
    let summaries = steps.step(Event::Message("next".into(), FromTaskManager::Register(registration)));
    assert_eq!(summaries, ["admit next", "start 1 with []"]);
}

#[test]
fn buffered_reports_reach_the_new_master_in_order() {
    let mut steps = DispatcherFixture::with_job_on(&["a"]);
    steps.register("a", &[JOB]);
    assert!(steps.report_finished("a", 7).is_empty());
    assert_eq!(
        steps.report_inventory("a", 0),
        [r#"start 1 with ["a"]"#],
        "the inventory should supersede earlier reports"
    );
    assert!(steps.report_finished("a", 0).is_empty() && steps.report_finished("a", 1).is_empty());
    let summaries = ["a has finished 0", "a has finished 1", "ResourcesChanged"];
    assert_eq!(steps.report_started(1), summaries);
    assert_eq!(steps.report_finished("a", 2), ["a has finished 2"]);
}

#[test]
fn jobs_of_a_reconnected_task_manager_get_new_masters() {
    let mut steps = DispatcherFixture::with_job_on(&["a"]);
    steps.register("a", &[JOB]);
    steps.register("b", &[]);
    steps.report_inventory("a", 0);
    steps.report_started(1);
    steps.0.members = members(&["a", "b"]);

    assert_eq!(steps.step(Event::Disconnected("a".into())), ["probe a"]);
    let reconnect_effects = steps.register("a", &[JOB]);
    assert_eq!(
        reconnect_effects[0], "recover 2",
        "the old master is replaced before orders get through: {reconnect_effects:?}"
    );
    assert!(
        reconnect_effects[1].starts_with("b: TakeInventory") && reconnect_effects[2] == "admit a",
        "{reconnect_effects:?}"
    );
    assert!(steps.report_started(1).is_empty(), "the start of a replaced master should be ignored");
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Observation {
    Message,
    Disconnected,
    ZnodePresent,
    ZnodeMissing,
}

/// Whether the TaskManager has no connection, and its znode has disappeared since its last message.
fn proves_loss(history: &[Observation]) -> bool {
    let last_message = history.iter().rposition(|seen| *seen == Observation::Message).unwrap_or(0);
    let (before, silence) = history.split_at(last_message);
    let is_znode =
        |seen: &&Observation| matches!(seen, Observation::ZnodePresent | Observation::ZnodeMissing);

    let had_znode = before.iter().rfind(is_znode) == Some(&Observation::ZnodePresent)
        || silence.contains(&Observation::ZnodePresent);
    let is_missing = silence.iter().rfind(is_znode) == Some(&Observation::ZnodeMissing);
    silence.contains(&Observation::Disconnected) && had_znode && is_missing
}

#[test]
fn missing_znode_proves_a_loss_only_if_the_task_manager_has_since_been_silent() {
    use Observation::*;
    const LENGTH: u32 = 6;
    let observations = [Message, Disconnected, ZnodePresent, ZnodeMissing];

    for number in 0..observations.len().pow(LENGTH) {
        let mut steps = DispatcherFixture::with_job_on(&["a"]);
        steps.register("a", &[JOB]);
        let mut history = vec![Message];

        for position in 0..LENGTH {
            let seen = observations[number / observations.len().pow(position) % observations.len()];
            match seen {
                Message if steps.0.is_reachable(&"a".into()) => {
                    steps.step(Event::Message("a".into(), FromTaskManager::Heartbeat))
                }
                Message => steps.register("a", &[JOB]),
                Disconnected => steps.step(Event::Disconnected("a".into())),
                ZnodePresent => steps.step(Event::TaskManagers(members(&["a"]))),
                ZnodeMissing => steps.step(Event::TaskManagers(members(&["b"]))),
            };
            history.push(seen);

            let is_lost = !steps.0.task_managers.contains_key("a");
            assert_eq!(is_lost, proves_loss(&history), "{history:?}");
            if is_lost {
                break;
            }
        }
    }
}

#[test]
fn task_manager_without_a_znode_is_lost_once_it_has_left_died_or_timed_out() {
    let is_lost = |steps: &DispatcherFixture| !steps.0.task_managers.contains_key("a");
    let disconnect_after = |message| {
        let mut steps = DispatcherFixture::with_job_on(&["a"]);
        steps.register("a", &[JOB]);
        steps.step(Event::Message("a".into(), message));
        steps.step(Event::Disconnected("a".into()));
        steps
    };
    assert!(is_lost(&disconnect_after(FromTaskManager::Leaving)));

    let mut steps = disconnect_after(FromTaskManager::Heartbeat);
    assert!(!is_lost(&steps));
    steps.step(Event::Dead("a".into()));
    assert!(is_lost(&steps));

    let mut steps = disconnect_after(FromTaskManager::Heartbeat);
    steps.1.ms = steps.0.slots.lock().next_tick().expect("the reconnect timeout should be running");
    steps.step(Event::Tick);
    assert!(is_lost(&steps));
}

/// A new leader, with a job on TaskManager `a`.
fn leader_with_leases() -> DispatcherFixture {
    let steps = DispatcherFixture::with_job_on(&["a"]);
    steps.0.slots.lock().leases = LeaseGrantor::new(1, Duration::from_secs(10), 0);
    steps
}

fn stamp_read(requested_at: u64, revocation: i64) -> Event {
    let stamp = LeaseStamp { epoch: 1, revocation };
    Event::Lease(GrantorEvent::StampRead { requested_at, stamp, standbys: Vec::new() })
}

#[test]
fn new_leader_waits_out_the_leases_of_its_predecessor() {
    let mut steps = leader_with_leases();
    steps.1.ms = 6_999;
    assert!(steps.step(Event::Tick).is_empty());

    steps.1.ms = steps.0.next_tick().expect("the end of the lease should have a timer");
    assert_eq!((steps.1.ms, steps.step(Event::Tick)), (7_000, vec!["start 1 with []".to_owned()]));
}

#[test]
fn cancelled_job_ends_only_once_its_missing_task_manager_has_no_lease() {
    let mut steps = leader_with_leases();
    steps.0.cancel(JOB, "on request");
    steps.1.ms = 6_900;
    assert!(steps.step(Event::Tick).is_empty());

    steps.1.ms = 7_000;
    assert_eq!(steps.step(Event::Tick), ["end"]);
}

#[test]
fn task_manager_with_a_lease_is_lost_only_once_it_has_expired_or_the_process_has_ended() {
    let is_lost = |steps: &DispatcherFixture| !steps.0.task_managers.contains_key("a");
    let disconnect_after = |message| {
        let mut steps = leader_with_leases();
        steps.register("a", &[JOB]);
        steps.step(Event::Message("a".into(), FromTaskManager::RequestLease(0)));
        assert!(steps.step(stamp_read(0, 0))[0].starts_with("a: GrantLease"));
        steps.step(Event::Message("a".into(), message));
        steps.step(Event::Disconnected("a".into()));
        steps
    };
    assert!(is_lost(&disconnect_after(FromTaskManager::Stopped)));

    let mut steps = disconnect_after(FromTaskManager::Heartbeat);
    steps.step(Event::Dead("a".into()));
    assert!(is_lost(&steps));

    // Neither the missing znode nor any timeout ends a lease that ZooKeeper still renews.
    let mut steps = disconnect_after(FromTaskManager::Leaving);
    steps.1.ms = 60_000;
    steps.step(Event::Tick);
    steps.step(stamp_read(60_000, 1));
    steps.1.ms = 66_999;
    steps.step(Event::Tick);
    assert!(!is_lost(&steps));

    steps.1.ms = 67_000;
    steps.step(Event::Tick);
    assert!(is_lost(&steps));
}

#[test]
fn report_buffer_is_bounded_while_a_job_has_no_master() {
    let mut steps = DispatcherFixture::with_job_on(&["a"]);
    steps.register("a", &[JOB]);
    let recovered = (0..100_000).find_map(|subtask| steps.report_finished("a", subtask).into_iter().next());
    assert_eq!(recovered.as_deref(), Some("recover 2"));
    assert_eq!(Vec::from_iter(steps.0.jobs.keys()), [&JOB]);
    assert!(matches!(steps.0.jobs[&JOB].phase, Phase::Recovering(_)));
}

#[test]
fn rebalance_uses_added_task_managers_and_uses_replacements_only_under_overload() {
    let mut steps = DispatcherFixture::with_job_on(&["a"]);
    steps.register_slots("a", 4, &[JOB]);
    steps.report_inventory("a", 0);
    steps.report_started(1);
    steps.0.slots.lock().reserve(JOB, vec!["a".into(); 4]);

    steps.register_slots("b", 4, &[]);
    assert!(plans_move(&mut steps, 100), "slots should move to an added TaskManager");

    steps.step(Event::Disconnected("b".into()));
    steps.1.ms += 10_000;
    steps.step(Event::Tick);
    steps.register_slots("c", 4, &[]);
    assert!(!plans_move(&mut steps, 100), "slots should not move to a replacement under low load");
    assert!(plans_move(&mut steps, 3_000), "slots should move to a replacement under overload");
}

/// Lets a minute pass with this load on every TaskManager. Returns whether a move of the job was planned.
fn plans_move(steps: &mut DispatcherFixture, load_permille: u64) -> bool {
    let process = ProcessStatus {
        cores: 4,
        load_permille,
        physical_bytes: 100,
        free_bytes: 90,
        ..ProcessStatus::default()
    };
    steps.0.task_managers.values_mut().for_each(|task_manager| task_manager.process = process);
    steps.1.ms += 60_000;
    steps.step(Event::Tick);
    steps.0.jobs.get_mut(&JOB).expect("the job should exist").rescale.target_slots.take().is_some()
}

/// How far a master got with a savepoint before it was replaced.
#[derive(Debug, Clone, Copy, PartialEq, PartialOrd)]
enum SavepointProgress {
    Queued,
    Triggered,
    Written,
}

#[test]
fn savepoints_and_stops_survive_the_replacement_of_the_master_at_any_point() {
    use SavepointProgress::{Queued, Triggered, Written};
    const PATH: &str = "/s/first";
    let response = |outcome| Event::TriggerResult(TriggerPurpose::Operation("op".into()), outcome);
    let is_sent = |commands: Vec<String>| commands.iter().any(|command| command.starts_with("Trigger"));

    for trigger in [Trigger::Savepoint(PATH.into()), Trigger::Stop { savepoint: PATH.into(), drain: false }] {
        for progress in [Queued, Triggered, Written] {
            let request = OperationKind::Trigger(JOB, trigger.clone());
            let mut steps = DispatcherFixture::with_job_on(&["a"]);
            assert!(steps.0.start_operation("op", request.clone()), "the job needs no master yet");
            steps.register("a", &[JOB]);
            steps.report_inventory("a", 0);
            assert!(is_sent(steps.report_started(1)));
            if progress >= Triggered {
                let action = MasterAction::TriggerCheckpoint(7, BarrierKind::Savepoint, Some(PATH.into()));
                steps.step(Event::Action(JOB, action));
            }
            if progress == Written {
                steps.0.jobs[&JOB].handover.record_savepoint(7, PATH);
            }

            steps.0.replace_master(JOB, None, "to move");
            steps.step(response(Err("dropped".into())));
            let recovered =
                RecoveredJob { documents: Job::default(), spec: JobSpec::default(), details: None };
            steps.step(Event::Recovered(JOB, 2, Ok(Box::new(recovered))));
            assert_eq!(is_sent(steps.report_started(2)), progress != Written, "{trigger:?}, {progress:?}");
            if progress != Written {
                steps.step(response(Ok(7)));
            }
            steps.step(Event::Status(JOB, 2, JobStatus::Finished));
            steps.step(Event::Ended(JOB));

            let operation = steps.0.operation("op").expect("retained");
            assert_eq!(operation.outcome, Some(Ok(7)), "{trigger:?}, {progress:?}");
            assert_eq!(
                operation.asked != request,
                progress == Triggered,
                "only a used directory is replaced"
            );
        }
    }
}

/// A job in this status, without periodic checkpoints, whose stop has waited for a minute.
fn overdue_stop(status: JobStatus, drain: bool) -> (DispatcherFixture, Vec<String>) {
    let mut steps = DispatcherFixture::with_job_on(&["a"]);
    steps.register("a", &[JOB]);
    steps.report_inventory("a", 0);
    steps.report_started(1);
    steps.step(Event::Status(JOB, 1, status));

    let stop = Trigger::Stop { savepoint: "/s/first".into(), drain };
    assert!(steps.0.start_operation("op", OperationKind::Trigger(JOB, stop)));
    assert!(!steps.step(Event::Tick).contains(&"check export".to_owned()), "a restart may be brief");
    steps.1.ms += 60_000;
    let effects = steps.step(Event::Tick);
    (steps, effects)
}

#[test]
fn stop_of_a_restarting_job_reports_the_export_once_the_job_has_ended() {
    let (mut steps, effects) = overdue_stop(JobStatus::Restarting, false);
    assert_eq!(effects, ["check export"]);
    assert_eq!(steps.step(Event::ExportChecked("op".into(), Ok("/s/second".into()))), ["Cancel"]);

    steps.step(Event::TriggerResult(TriggerPurpose::Operation("op".into()), Err("dropped".into())));
    steps.step(Event::Status(JOB, 1, JobStatus::Canceled));
    steps.step(Event::Exported(JOB, Ok(7)));
    assert_eq!(steps.0.operation("op").expect("retained").outcome, None);

    steps.step(Event::Ended(JOB));
    let operation = steps.0.operation("op").expect("retained");
    let exported = Trigger::Stop { savepoint: "/s/second".into(), drain: false };
    assert_eq!(
        (&operation.asked, &operation.outcome),
        (&OperationKind::Trigger(JOB, exported), &Some(Ok(7)))
    );
}

#[test]
fn stop_fails_and_cancels_nothing_if_no_checkpoint_can_replace_the_savepoint() {
    let unreadable = Event::ExportChecked("op".into(), Err("a file is missing".into()));
    let declined = Event::TriggerResult(TriggerPurpose::Operation("op".into()), Err("declined".into()));
    for (status, drain, event, cause) in [
        (JobStatus::Restarting, false, unreadable, "a file is missing"),
        (JobStatus::Restarting, true, Event::Tick, "without draining"),
        (JobStatus::Running, false, declined, "declined"),
    ] {
        let (mut steps, _) = overdue_stop(status, drain);
        assert!(steps.step(event).is_empty() && !steps.0.jobs[&JOB].cancelled, "{cause}");
        let outcome = &steps.0.operation("op").expect("retained").outcome;
        assert!(matches!(outcome, Some(Err(error)) if error.contains(cause)), "{outcome:?}");
    }
}

#[test]
fn routine_events_of_many_jobs_share_a_sweep() {
    let mut steps = DispatcherFixture::with_job_on(&["a"]);
    for id in 2..=100 {
        steps.step(Event::Submitted(JobId([id; 16]), "another job".into()));
    }
    let next_timer = steps.0.next_tick();

    for ms in 1..100 {
        steps.1.ms = ms;
        steps.step(Event::Action(JOB, MasterAction::CompleteCheckpoint(ms)));
        assert_eq!(steps.0.next_tick(), Some(100));
    }

    steps.1.ms = 100;
    steps.step(Event::Queried);
    assert_eq!(steps.0.next_tick(), next_timer);
}
