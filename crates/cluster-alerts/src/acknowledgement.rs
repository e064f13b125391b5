//! Operator actions on alerts: acknowledge, silence, and resolve manually. Performs no I/O.
//!
//! Invariant: a manually resolved alert fires again if its condition still holds after [`REFIRE_DELAY_MS`], or when
//! the event recurs.

use std::collections::BTreeMap;

use super::core::{AlertCondition, AlertEvaluator};
use super::state::{ActionAuthor, Alert, AlertChange, AlertPhase, AlertSelector, ManualResolution, Silence};

/// A manually resolved alert whose condition still holds fires again after this long.
const REFIRE_DELAY_MS: i64 = 600_000;

/// Maximum number of silences, and of manually resolved alerts. Of the latter, the oldest are evicted.
const MAX_ENTRIES: usize = 100;

/// An operator's action on alerts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AlertAction {
    /// Acknowledges alerts, which stops their repeated notifications.
    Acknowledge,
    /// Suppresses notifications until this time, also for new alerts. A time in the past ends the silence.
    Silence(i64),
    /// Resolves alerts manually.
    Resolve,
}

impl AlertEvaluator {
    /// Applies an action, and returns the affected alerts.
    ///
    /// # Errors
    /// When there are too many silences.
    pub fn handle(
        &mut self,
        act: AlertAction,
        chosen: &AlertSelector,
        by: &ActionAuthor,
        now: i64,
    ) -> Result<Vec<Alert>, String> {
        let state = &mut self.state;
        match act {
            AlertAction::Acknowledge => {
                let alerts = state.firing.iter_mut().filter(|alert| chosen.has(alert));
                alerts.for_each(|alert| alert.acknowledged = Some(by.clone()));
            }
            AlertAction::Silence(until_ms) => {
                state.silences.retain(|silence| silence.chosen != *chosen);
                if until_ms <= now {
                    // An empty selector ends all silences.
                    state.silences.retain(|_| *chosen != AlertSelector::default());
                } else if state.silences.len() < MAX_ENTRIES {
                    state.silences.push(Silence { chosen: chosen.clone(), until_ms, by: by.clone() });
                } else {
                    return Err(format!(
                        "{MAX_ENTRIES} silences are active, which is the limit: end one first"
                    ));
                }
            }
            AlertAction::Resolve => return Ok(self.resolve(chosen, now)),
        }
        Ok(state.firing.iter().filter(|alert| chosen.has(alert)).cloned().collect())
    }

    /// Resolves the selected alerts and their dependent alerts.
    fn resolve(&mut self, chosen: &AlertSelector, now: i64) -> Vec<Alert> {
        let state = &mut self.state;
        let causes: Vec<Alert> = state.firing.iter().filter(|alert| chosen.has(alert)).cloned().collect();
        let follows = |alert: &Alert| {
            let cause = alert.follows.as_ref();
            cause.is_some_and(|cause| causes.iter().any(|of| of.is(&cause.rule, &cause.subject)))
        };
        let (ended, lasting): (Vec<_>, Vec<_>) = std::mem::take(&mut state.firing)
            .into_iter()
            .partition(|alert| chosen.has(alert) || follows(alert));
        state.firing = lasting;
        for alert in &ended {
            let Alert { rule, subject, told_ms, .. } = alert;
            self.pending.remove(&(rule.clone(), subject.clone()));
            // The current count becomes the expected count.
            state.expected.remove(rule);
            state.mended.retain(|mended| (&mended.rule, &mended.subject) != (rule, subject));
            state.mended.push(ManualResolution { rule: rule.clone(), subject: subject.clone(), at_ms: now });
            if *told_ms > 0 {
                let brings = BTreeMap::new();
                state.changes.push(AlertChange {
                    phase: AlertPhase::Resolved,
                    alert: alert.as_told(),
                    at_ms: now,
                    brings,
                });
            }
        }
        let too_many = state.mended.len().saturating_sub(MAX_ENTRIES);
        state.mended.drain(..too_many);
        ended
    }

    /// Whether a manual resolution suppresses this condition.
    pub(super) fn is_mended(&self, cause: &AlertCondition, now: i64) -> bool {
        let mut mended = self.state.mended.iter();
        let mended = mended.find(|of| of.rule == cause.rule.name && of.subject == cause.subject);
        mended.is_some_and(|mended| match cause.happened {
            Some(at) => at <= mended.at_ms,
            None => now - mended.at_ms < REFIRE_DELAY_MS,
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::rules::{JOB_FAILED, Rule, SLOTS, TASKMANAGER_LOST};
    use super::super::settings::Settings;
    use super::super::state::AlertMessage;
    use super::*;

    const MINUTE: i64 = 60_000;
    const START: i64 = 1_000 * MINUTE;

    struct World {
        core: AlertEvaluator,
        settings: Settings,
        now: i64,
    }

    impl World {
        fn new() -> Self {
            let settings = json!({ "receivers": { "ops": { "command": ["/bin/true"] } }, "repeat": "1 h" });
            Self {
                core: AlertEvaluator::default(),
                settings: Settings::read(&settings).expect("valid"),
                now: START,
            }
        }

        /// Advances time, and returns the phase and rule of each notification.
        fn pass(&mut self, minutes: i64, causes: &[AlertCondition]) -> Vec<(AlertPhase, String)> {
            let mut told = Vec::new();
            for _ in 0..minutes {
                self.core.step(&self.settings, causes, self.now);
                self.now += MINUTE;
                while let Some(message) = self.next_due() {
                    told.extend(message.changes.into_iter().map(|change| (change.phase, change.alert.rule)));
                    self.core.delivered("ops", message.id);
                }
            }
            told
        }

        fn next_due(&self) -> Option<AlertMessage> {
            self.core.due(&self.settings).next().map(|(_, due)| due.clone())
        }

        fn act(&mut self, act: AlertAction, rule: &str) -> usize {
            let chosen = AlertSelector { rule: rule.into(), ..AlertSelector::default() };
            let by = ActionAuthor { name: "ann".into(), at_ms: self.now, comment: String::new() };
            let done = self.core.handle(act, &chosen, &by, self.now).expect("there is room").len();
            // A new leader resumes from the persisted state.
            let kept = serde_json::to_string(self.core.state()).expect("JSON");
            self.core = AlertEvaluator::new(serde_json::from_str(&kept).expect("readable"));
            done
        }
    }

    fn cause(rule: &'static Rule, happened: Option<i64>) -> AlertCondition {
        AlertCondition { happened, ..AlertCondition::new(rule, "a", Some("a is ill".into())) }
    }

    fn told(phase: AlertPhase, rule: &Rule) -> Vec<(AlertPhase, String)> {
        vec![(phase, rule.name.to_owned())]
    }

    #[test]
    fn acknowledged_alert_is_notified_again_only_when_it_resolves() {
        let (mut world, slots) = (World::new(), [cause(&SLOTS, None)]);
        assert_eq!(world.pass(2, &slots), told(AlertPhase::Firing, &SLOTS));
        assert_eq!(
            (world.act(AlertAction::Acknowledge, "slots"), world.act(AlertAction::Acknowledge, "no-leader")),
            (1, 0)
        );
        assert!(world.pass(200, &slots).is_empty());
        assert_eq!(world.pass(2, &[]), told(AlertPhase::Resolved, &SLOTS));
        assert_eq!(world.pass(70, &slots).len(), 2, "another one is told, and told again");
    }

    #[test]
    fn silenced_alert_is_notified_after_the_silence_if_it_still_fires() {
        let (mut world, slots) = (World::new(), [cause(&SLOTS, None)]);
        world.act(AlertAction::Silence(START + 30 * MINUTE), "slots");
        assert!(world.pass(20, &slots).is_empty() && world.pass(5, &[]).is_empty());
        assert_eq!(
            world.pass(10, &slots),
            told(AlertPhase::Firing, &SLOTS),
            "it lasts longer than the silence"
        );
        world.act(AlertAction::Silence(i64::MAX), "");
        assert!(world.pass(100, &slots).is_empty());
        world.act(AlertAction::Silence(0), "");
        assert_eq!(world.pass(1, &slots), told(AlertPhase::Lasting, &SLOTS));
    }

    #[test]
    fn manually_resolved_alert_fires_again_if_its_condition_holds() {
        let (mut world, slots) = (World::new(), [cause(&SLOTS, None)]);
        world.pass(2, &slots);
        assert_eq!(world.act(AlertAction::Resolve, "slots"), 1);
        assert_eq!(world.pass(8, &slots), told(AlertPhase::Resolved, &SLOTS));
        assert_eq!(world.pass(5, &slots), told(AlertPhase::Firing, &SLOTS));
        // A job failure is a one-time event, so its alert fires again only after another failure.
        let failed = [cause(&JOB_FAILED, Some(START))];
        assert_eq!(world.pass(3, &failed)[0], told(AlertPhase::Firing, &JOB_FAILED)[0]);
        world.act(AlertAction::Resolve, "");
        assert_eq!(world.pass(500, &failed).len(), 1, "the end of it");
        let again = [cause(&JOB_FAILED, Some(world.now))];
        assert_eq!(world.pass(1, &again), told(AlertPhase::Firing, &JOB_FAILED));
    }

    #[test]
    fn dependent_alerts_resolve_with_their_root_cause() {
        let mut world = World::new();
        assert_eq!(world.core.fewer(&TASKMANAGER_LOST, 2, MINUTE, START), None);
        assert_eq!(world.core.fewer(&TASKMANAGER_LOST, 1, MINUTE, START), Some(2));
        let lost = AlertCondition::of_cluster(&TASKMANAGER_LOST, "one is gone".into());
        let slots = AlertCondition { has_lost: true, ..cause(&SLOTS, None) };
        assert_eq!(world.pass(2, &[slots, lost]), told(AlertPhase::Firing, &TASKMANAGER_LOST));
        assert_eq!(
            (world.core.state().firing.len(), world.act(AlertAction::Resolve, "taskmanager-lost")),
            (2, 2)
        );
        assert!(world.core.state().firing.is_empty());
        assert_eq!(world.core.fewer(&TASKMANAGER_LOST, 1, MINUTE, START), None, "that is all there are");
    }
}
