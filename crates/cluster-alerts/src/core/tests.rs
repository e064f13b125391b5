use serde_json::json;

use super::super::rules::{BACK_PRESSURE, JOB_FAILED, SLOTS, TASKMANAGER_LOST};
use super::*;

const SECOND: i64 = 1_000;
const START: i64 = 3_600_000;

fn settings(severity: &str) -> Settings {
    let ops = json!({ "command": ["/bin/true"], "severity": severity });
    Settings::read(&json!({ "receivers": { "ops": ops }, "settle": "10 s" })).expect("valid")
}

fn cause(rule: &'static Rule, subject: &str) -> AlertCondition {
    AlertCondition::new(rule, subject, Some(format!("{subject} is ill")))
}

/// Advances time by one second per step, and records the notified phases by subject, with their times.
struct World {
    core: AlertEvaluator,
    settings: Settings,
    now: i64,
    told: Vec<(i64, AlertPhase, String)>,
    messages: usize,
}

impl World {
    fn new() -> Self {
        Self {
            core: AlertEvaluator::default(),
            settings: settings("warning"),
            now: START,
            told: Vec::new(),
            messages: 0,
        }
    }

    fn pass(&mut self, seconds: i64, causes: &[AlertCondition]) {
        for _ in 0..seconds {
            self.core.step(&self.settings, causes, self.now);
            while let Some((name, message)) = self.next_due() {
                let id = message.id;
                let told = message
                    .changes
                    .iter()
                    .map(|c| ((self.now - START) / SECOND, c.phase, c.alert.subject.clone()));
                self.told.extend(told);
                self.messages += 1;
                self.core.delivered(&name, id);
            }
            self.now += SECOND;
        }
    }

    fn next_due(&self) -> Option<(String, AlertMessage)> {
        let due = self.core.due(&self.settings).next();
        due.map(|(name, message)| (name.to_owned(), message.clone()))
    }

    /// Simulates a new leader that resumes from the persisted state.
    fn change_leader(&mut self) {
        let kept = serde_json::to_string(self.core.state()).expect("JSON");
        self.core = AlertEvaluator::new(serde_json::from_str(&kept).expect("readable"));
    }
}

fn told(of: &[(i64, AlertPhase, &str)]) -> Vec<(i64, AlertPhase, String)> {
    of.iter().map(|(at, phase, subject)| (*at, *phase, (*subject).to_owned())).collect()
}

#[test]
fn alert_is_notified_after_its_delay_and_when_it_resolves() {
    let mut world = World::new();
    world.pass(30, &[cause(&BACK_PRESSURE, "a")]);
    world.pass(1, &[]);
    assert!(world.told.is_empty(), "it was short");
    world.pass(400, &[cause(&BACK_PRESSURE, "a")]);
    world.pass(30, &[]);
    assert_eq!(world.told, told(&[(71, AlertPhase::Firing, "a"), (441, AlertPhase::Resolved, "a")]));
    assert!(world.core.state().firing.is_empty() && world.core.state().messages.is_empty());
}

#[test]
fn firing_alert_shows_its_latest_text() {
    let mut world = World::new();
    world.pass(60, &[cause(&BACK_PRESSURE, "a")]);
    world.pass(1, &[AlertCondition { text: Some("it is key x".into()), ..cause(&BACK_PRESSURE, "a") }]);
    world.pass(1, &[]);
    assert_eq!(world.core.firing().map(|alert| alert.text).collect::<Vec<_>>(), ["it is key x"]);
}

#[test]
fn root_cause_is_notified_once_for_all_dependent_alerts() {
    let mut world = World::new();
    world.settings = settings("error");
    let lost = AlertCondition::of_cluster(&TASKMANAGER_LOST, "one is gone".into());
    let slots = |job: usize| AlertCondition { has_lost: true, ..cause(&SLOTS, &job.to_string()) };
    let mut causes: Vec<AlertCondition> = (0..60).map(slots).collect();
    world.pass(10, std::slice::from_ref(&lost));
    causes.push(lost);
    world.pass(600, &causes);
    assert_eq!(world.told, told(&[(25, AlertPhase::Firing, "")]), "the cause is as bad as what follows");
    assert_eq!((world.core.brings.len(), world.core.state().firing.len()), (1, 61));
    // A dependent alert that outlives its root cause is notified only if it persists.
    world.pass(100, &causes[..1]);
    assert_eq!(world.told[1..], told(&[(620, AlertPhase::Resolved, "")]));
    world.pass(600, &causes[..1]);
    assert_eq!(world.told[2..], told(&[(1_221, AlertPhase::Firing, "0")]));
}

#[test]
fn new_leader_repeats_no_alert_and_misses_no_resolution() {
    let mut world = World::new();
    world.pass(5, &[cause(&JOB_FAILED, "a")]);
    world.change_leader();
    let unknown = AlertCondition { text: None, ..cause(&JOB_FAILED, "a") };
    world.pass(50, &[unknown]);
    world.pass(5, &[cause(&JOB_FAILED, "a")]);
    assert_eq!(world.told, told(&[(0, AlertPhase::Firing, "a")]));
    world.pass(5, &[]);
    world.change_leader();
    world.pass(20, &[]);
    assert_eq!(world.told[1..], told(&[(75, AlertPhase::Resolved, "a")]));
    // The new leader delivers the pending messages.
    world.core.step(&world.settings, &[cause(&JOB_FAILED, "b")], world.now);
    world.change_leader();
    world.pass(1, &[cause(&JOB_FAILED, "b")]);
    assert_eq!(world.told[2..], told(&[(85, AlertPhase::Firing, "b")]));
}

#[test]
fn flapping_alert_is_notified_less_and_less_often() {
    let mut world = World::new();
    for _ in 0..100 {
        world.pass(15, &[cause(&JOB_FAILED, "a")]);
        world.pass(15, &[]);
    }
    assert!(world.told.len() <= 4, "{:?}", world.told);
}

#[test]
fn burst_of_alerts_is_batched_without_loss() {
    let mut world = World::new();
    let mut causes = Vec::new();
    for job in 0..40 {
        causes.push(cause(&JOB_FAILED, &job.to_string()));
        world.pass(1, &causes);
    }
    world.pass(60, &causes);
    assert!(world.told.len() == 40 && world.messages <= 20, "{} in {}", world.told.len(), world.messages);
    world.pass(60, &[]);
    assert_eq!(world.told.iter().filter(|(_, phase, _)| *phase == AlertPhase::Resolved).count(), 40);
}

#[test]
fn firing_alert_is_renotified_at_the_repeat_interval() {
    let mut world = World::new();
    world.settings.repeat = Some("1 h".to_owned().try_into().expect("a duration"));
    world.pass(2 * 3_600 + 10, &[cause(&JOB_FAILED, "a")]);
    let phases: Vec<AlertPhase> = world.told.iter().map(|(_, phase, _)| *phase).collect();
    assert_eq!(phases, [AlertPhase::Firing, AlertPhase::Lasting, AlertPhase::Lasting]);
}

#[test]
fn full_queue_reports_the_number_of_dropped_changes() {
    let settings = settings("warning");
    let (mut core, mut now) = (AlertEvaluator::default(), START);
    for round in 0..50 {
        let causes: Vec<AlertCondition> =
            (0..MAX_FIRING + 9).map(|job| cause(&JOB_FAILED, &format!("{round} {job}"))).collect();
        core.step(&settings, &causes, now);
        now += 3_600_000;
        core.step(&settings, &[], now);
        now += 3_600_000;
        let state = core.state();
        assert!(state.firing.len() <= MAX_FIRING);
        assert!(serde_json::to_vec(state).expect("JSON").len() < 200 << 10);
    }
    let left_out: u64 = core.state().messages.iter().map(|message| message.left_out).sum();
    assert!(left_out + core.state().left_out > 0);
}

#[test]
fn receiver_added_later_is_notified_of_firing_alerts() {
    let mut world = World::new();
    let receivers = std::mem::take(&mut world.settings.receivers);
    world.pass(5, &[cause(&JOB_FAILED, "a")]);
    world.settings.receivers = receivers;
    world.pass(5, &[cause(&JOB_FAILED, "a")]);
    world.pass(20, &[]);
    assert_eq!(world.told, told(&[(5, AlertPhase::Firing, "a"), (20, AlertPhase::Resolved, "a")]));
}

#[test]
fn errors_only_receiver_gets_no_warnings() {
    let mut world = World::new();
    world.settings = settings("error");
    world.pass(301, &[cause(&BACK_PRESSURE, "a"), cause(&JOB_FAILED, "b")]);
    assert_eq!(world.told, told(&[(0, AlertPhase::Firing, "b")]));
    assert_eq!(world.core.state().firing.len(), 2);
}

#[test]
fn reduced_count_is_reported_until_it_becomes_the_baseline() {
    let mut core = AlertEvaluator::default();
    let settings = settings("warning");
    let (hour, mut now) = (3_600_000, START);
    assert_eq!(core.fewer(&TASKMANAGER_LOST, 3, hour, now), None);
    assert_eq!(core.fewer(&TASKMANAGER_LOST, 2, hour, now), Some(3));
    for _ in 0..2 {
        core.step(&settings, &[cause(&TASKMANAGER_LOST, "")], now);
        now += 40 * SECOND;
    }
    assert_eq!(core.fewer(&TASKMANAGER_LOST, 2, hour, now + hour), None);
    assert_eq!(core.fewer(&TASKMANAGER_LOST, 2, hour, now + hour), None);
    assert_eq!(core.fewer(&TASKMANAGER_LOST, 1, hour, now), Some(2));
}
