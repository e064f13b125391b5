//! The alert state machine: turns observed conditions into notifications. Performs no I/O.
//!
//! Invariant: each root cause is notified once when it fires, again if its severity rises, once when it
//! resolves, and rarely in between. Alerts that it causes are grouped with it. A flapping alert is notified
//! less and less often. Bursts are batched into one message.

use std::collections::{BTreeMap, BTreeSet};

use super::delivery_retry::REMINDER_ID;
use super::group::{ActiveCondition, causes as causes_of};
use super::rules::{Rule, RuleTiming, Severity};
use super::settings::Settings;
use super::state::{Alert, AlertChange, AlertMessage, AlertPhase, AlertState, RootCause, kept};

/// Maximum number of firing alerts. Further alerts do not fire.
pub(super) const MAX_FIRING: usize = 150;

/// How many of [`MAX_FIRING`] are reserved for root causes.
const RESERVED_FOR_ROOT_CAUSES: usize = 50;

/// Maximum number of state changes awaiting delivery. Beyond it, the oldest messages are dropped.
const MAX_CHANGES: usize = 150;

/// Maximum number of state changes in one message.
const MAX_CHANGES_PER_MESSAGE: usize = 50;

/// Maximum number of messages in a burst. Later changes are batched.
const MAX_BURST: i64 = 10;

/// After a burst, at most one message is sent per this interval.
const BATCH_INTERVAL_MS: i64 = 10_000;

/// An alert that fires again within this time after it resolved is considered flapping.
const FLAPPING_WINDOW_MS: i64 = 600_000;

/// Dependent alerts that still fire this long after their root cause resolved are notified separately.
const AFTERMATH_WINDOW_MS: i64 = 600_000;

/// Maximum factor by which flapping extends the time that a condition must be absent before its alert
/// resolves.
const MAX_FLAPPING_FACTOR: i64 = 64;

/// An observation that matches an alert rule.
#[derive(Debug, Clone, PartialEq)]
pub struct AlertCondition {
    /// The rule that matches.
    pub rule: &'static Rule,
    /// The job, TaskManager or server that it concerns; empty for the whole cluster.
    pub subject: String,
    /// Describes the observation. `None` if the condition is still unknown, which leaves the alert unchanged.
    pub text: Option<String>,
    /// The time of the event, if the condition is a one-time event.
    pub happened: Option<i64>,
    /// Whether the subject is a job that has lost a TaskManager.
    pub has_lost: bool,
}

impl AlertCondition {
    /// A lasting condition of `subject`.
    pub fn new(rule: &'static Rule, subject: impl Into<String>, text: Option<String>) -> Self {
        Self { rule, subject: subject.into(), text, happened: None, has_lost: false }
    }

    /// A cluster-wide condition.
    pub fn of_cluster(rule: &'static Rule, text: String) -> Self {
        Self::new(rule, "", Some(text))
    }

    fn key(&self) -> AlertKey {
        (self.rule.name.to_owned(), self.subject.clone())
    }
}

/// Identifies an alert: its rule and its subject.
pub(super) type AlertKey = (String, String);

/// The alert state machine of one leader or one standby.
#[derive(Debug, Default)]
pub struct AlertEvaluator {
    /// The state that the leader persists.
    pub state: AlertState,
    /// Another evaluator's alerts, which may be root causes of this one's.
    beside: Vec<Alert>,
    /// The start times of conditions that have not held long enough to fire.
    pub(super) pending: BTreeMap<AlertKey, i64>,
    /// For firing alerts whose conditions have cleared, the time at which they cleared.
    calm: BTreeMap<AlertKey, i64>,
    /// Recently resolved alerts, each with its resolution time and flap count.
    ended: BTreeMap<AlertKey, (i64, u32)>,
    /// The latest text of each firing alert. Notifications and the persisted state have the initial text.
    seen: BTreeMap<AlertKey, String>,
    /// For each root cause, the number of dependent alerts by rule.
    brings: BTreeMap<AlertKey, BTreeMap<String, u32>>,
    /// When the rate limit allows a full burst again.
    rested: i64,
}

impl AlertEvaluator {
    /// Resumes from the state that the previous leader persisted.
    pub fn new(state: AlertState) -> Self {
        Self { state, ..Self::default() }
    }

    /// The state to persist.
    pub fn state(&self) -> &AlertState {
        &self.state
    }

    /// The firing alerts with their latest texts, because details such as a hot key are only known after a
    /// while.
    pub fn firing(&self) -> impl Iterator<Item = Alert> {
        self.state.firing.iter().map(|alert| {
            let text = self.seen.get(&key_of(alert)).unwrap_or(&alert.text).clone();
            Alert { text, ..alert.clone() }
        })
    }

    /// Sets another evaluator's firing alerts, as possible root causes.
    pub fn see_beside(&mut self, firing: &[Alert]) {
        self.beside = firing.to_vec();
    }

    /// Evaluates all current conditions, and returns the alerts that fired or resolved. The state has changed
    /// if there are any, or if a message is due.
    pub fn step(&mut self, settings: &Settings, causes: &[AlertCondition], now: i64) -> Vec<AlertChange> {
        self.state.silences.retain(|silence| silence.until_ms > now);
        let mut changes = self.begin(settings, causes, now);
        let ended = self.end(settings, causes, now);
        // Notify a resolution only if the alert itself was notified.
        self.state.changes.extend(ended.iter().filter(|change| change.alert.told_ms > 0).cloned());
        changes.extend(ended);
        self.tell(settings, now);
        self.pack(settings, now);
        let firing = &self.state.firing;
        let lasts = |(rule, subject): &AlertKey| firing.iter().any(|of| of.is(rule, subject));
        self.seen.extend(causes.iter().filter_map(|cause| Some((cause.key(), kept(cause.text.as_deref()?)))));
        self.seen.retain(|key, _| lasts(key));
        self.ended.retain(|key, (at, _)| now - *at < FLAPPING_WINDOW_MS || lasts(key));
        changes
    }

    fn begin(&mut self, settings: &Settings, causes: &[AlertCondition], now: i64) -> Vec<AlertChange> {
        let mut pending = BTreeMap::new();
        let (mut seen, mut held): (Vec<(AlertKey, Option<&AlertCondition>)>, Vec<ActiveCondition<'_>>) =
            (Vec::new(), Vec::new());
        for cause in causes {
            let key = cause.key();
            self.calm.remove(&key);
            let firing = self.find(&key).map(|alert| alert.since_ms);
            // A clock may be set back.
            let waits = self.pending.get(&key).map(|since| (*since).min(now));
            let since = firing.or(waits).or(cause.text.is_some().then_some(now));
            let Some(since) = since else { continue };
            if firing.is_none() {
                pending.insert(key.clone(), since);
            }
            if (cause.text.is_some() || firing.is_some()) && !self.is_mended(cause, now) {
                held.push(ActiveCondition {
                    rule: cause.rule,
                    subject: &cause.subject,
                    since,
                    has_lost: cause.has_lost,
                });
                seen.push((key, Some(cause).filter(|_| firing.is_none())));
            }
        }
        let beside = std::mem::take(&mut self.beside);
        for alert in &beside {
            if let Some(rule) = alert.rule() {
                held.push(ActiveCondition {
                    rule,
                    subject: &alert.subject,
                    since: alert.since_ms,
                    has_lost: false,
                });
                seen.push(((alert.rule.clone(), alert.subject.clone()), None));
            }
        }
        let origins = causes_of(&held);
        self.brings.clear();
        for (place, origin) in origins.iter().enumerate() {
            if let Some(origin) = origin {
                let brings = self.brings.entry(seen[*origin].0.clone()).or_default();
                *brings.entry(held[place].rule.name.to_owned()).or_default() += 1;
            }
        }
        // A dependent alert that fires makes its root cause fire too.
        let mut due = BTreeSet::new();
        for (place, one) in held.iter().enumerate() {
            let must_last = match one.rule.time {
                RuleTiming::For(_) => settings.time_ms(one.rule),
                RuleTiming::Within(_) => 0,
            };
            if seen[place].1.is_some() && now - one.since >= must_last {
                due.extend(
                    [Some(place), origins[place]].into_iter().flatten().map(|at| (origins[at].is_some(), at)),
                );
            }
        }
        let mut begun = Vec::new();
        for (_, place) in due {
            let Some((key, cause)) = seen[place].1.map(|cause| (&seen[place].0, cause)) else { continue };
            let room =
                if origins[place].is_some() { MAX_FIRING - RESERVED_FOR_ROOT_CAUSES } else { MAX_FIRING };
            if self.state.firing.len() >= room {
                continue;
            }
            pending.remove(key);
            let alert = Alert {
                rule: key.0.clone(),
                subject: key.1.clone(),
                text: kept(cause.text.as_deref().unwrap_or_default()),
                since_ms: held[place].since,
                ..Alert::default()
            };
            self.state.firing.push(alert.clone());
            begun.push(AlertChange { phase: AlertPhase::Firing, alert, at_ms: now, brings: BTreeMap::new() });
        }
        let follows =
            seen.iter().zip(&origins).filter_map(|((key, _), origin)| Some((key, &seen[(*origin)?].0)));
        let follows = follows.map(|(key, origin)| (key.clone(), origin.clone())).collect();
        self.attribute(&follows, &beside, now);
        self.pending = pending;
        begun
    }

    /// Assigns each alert its root cause. A resolved root cause stays assigned for a while.
    fn attribute(&mut self, follows: &BTreeMap<AlertKey, AlertKey>, beside: &[Alert], now: i64) {
        let firing: BTreeSet<AlertKey> = self.state.firing.iter().chain(beside).map(key_of).collect();
        let mut worst: BTreeMap<AlertKey, Severity> = BTreeMap::new();
        for alert in &mut self.state.firing {
            let known = follows.get(&key_of(alert)).filter(|cause| firing.contains(*cause));
            if let Some((rule, subject)) = known.cloned() {
                alert.follows = Some(RootCause { rule, subject, ended_ms: None });
            }
            alert.follows = alert.follows.take().and_then(|mut cause| {
                let key = (cause.rule.clone(), cause.subject.clone());
                if firing.contains(&key) {
                    cause.ended_ms = None;
                    let of_cause = worst.entry(key).or_insert(Severity::Warning);
                    *of_cause = alert.severity().max(*of_cause);
                    return Some(cause);
                }
                let ended = *cause.ended_ms.get_or_insert(now);
                (now - ended < AFTERMATH_WINDOW_MS).then_some(cause)
            });
        }
        for alert in &mut self.state.firing {
            alert.worst = worst.get(&key_of(alert)).copied();
        }
    }

    fn end(&mut self, settings: &Settings, causes: &[AlertCondition], now: i64) -> Vec<AlertChange> {
        let seen: BTreeSet<(&str, &str)> =
            causes.iter().map(|cause| (cause.rule.name, cause.subject.as_str())).collect();
        let (mut lasting, mut ended) = (Vec::new(), Vec::new());
        for alert in std::mem::take(&mut self.state.firing) {
            let key = key_of(&alert);
            if seen.contains(&(&*alert.rule, &*alert.subject)) {
                lasting.push(alert);
                continue;
            }
            let since =
                *self.calm.entry(key.clone()).and_modify(|since| *since = (*since).min(now)).or_insert(now);
            let came_back = self.ended.get(&key).map_or(0, |(_, times)| *times);
            let must_last =
                settings.settle_ms().saturating_mul((1_i64 << came_back.min(32)).min(MAX_FLAPPING_FACTOR));
            if now - since < must_last {
                lasting.push(alert);
                continue;
            }
            self.calm.remove(&key);
            self.ended.insert(key, (now, came_back + 1));
            let alert = alert.as_told();
            ended.push(AlertChange {
                phase: AlertPhase::Resolved,
                alert,
                at_ms: now,
                brings: BTreeMap::new(),
            });
        }
        self.state.firing = lasting;
        ended
    }

    /// Queues notifications for root causes that are new, more severe than before, or due for a repeat.
    fn tell(&mut self, settings: &Settings, now: i64) {
        let every = settings.repeat_ms();
        let AlertState { firing, changes, silences, .. } = &mut self.state;
        for alert in firing.iter_mut().filter(|alert| alert.follows.is_none() && alert.acknowledged.is_none())
        {
            if silences.iter().any(|silence| silence.chosen.has(alert)) {
                continue;
            }
            let (severity, own) = (alert.severity(), alert.own_severity());
            let is_wanted = settings.receivers.values().any(|of| of.wants(severity));
            let is_new = settings.receivers.values().any(|of| of.wants(severity) && !of.wants(own));
            let phase = match alert.told_ms {
                0 if is_wanted => AlertPhase::Firing,
                0 => continue,
                _ if is_new && !alert.is_told_worst => AlertPhase::Firing,
                told if every > 0 && now - told >= every => AlertPhase::Lasting,
                _ => continue,
            };
            alert.told_ms = now;
            alert.is_told_worst |= severity > own;
            let brings = self.brings.get(&key_of(alert)).cloned().unwrap_or_default();
            changes.push(AlertChange { phase, alert: alert.clone(), at_ms: now, brings });
        }
    }

    /// Batches the changes into messages, subject to the rate limit.
    fn pack(&mut self, settings: &Settings, now: i64) {
        // A clock may be set back.
        self.rested = self.rested.clamp(now, now + MAX_BURST * BATCH_INTERVAL_MS);
        while !self.state.changes.is_empty() && self.rested <= now + (MAX_BURST - 1) * BATCH_INTERVAL_MS {
            let count = self.state.changes.len().min(MAX_CHANGES_PER_MESSAGE);
            let changes: Vec<AlertChange> = self.state.changes.drain(..count).collect();
            let wants = |(name, receiver): (&String, &super::settings::Receiver)| {
                changes.iter().any(|change| receiver.wants(change.alert.severity())).then(|| name.clone())
            };
            let to: BTreeSet<String> = settings.receivers.iter().filter_map(wants).collect();
            if to.is_empty() {
                let is_told =
                    |of: &Alert| changes.iter().any(|change| change.alert.is(&of.rule, &of.subject));
                self.state.firing.iter_mut().filter(|of| is_told(of)).for_each(|alert| alert.told_ms = 0);
                continue;
            }
            self.state.last_id += 1;
            let left_out = std::mem::take(&mut self.state.left_out);
            self.state.messages.push(AlertMessage { id: self.state.last_id, changes, to, left_out });
            self.rested += BATCH_INTERVAL_MS;
        }
        let waiting = |state: &AlertState| {
            state.changes.len() + state.messages.iter().map(|message| message.changes.len()).sum::<usize>()
        };
        while waiting(&self.state) > MAX_CHANGES {
            let lost = if self.state.messages.is_empty() {
                self.state.changes.remove(0);
                1
            } else {
                self.state.messages.remove(0).changes.len() as u64
            };
            self.state.left_out += lost;
        }
    }

    /// The message that each receiver gets next.
    pub fn due<'a>(&'a self, settings: &'a Settings) -> impl Iterator<Item = (&'a str, &'a AlertMessage)> {
        let next = |name: &String| self.state.messages.iter().find(|message| message.to.contains(name));
        settings.receivers.keys().filter_map(move |name| Some((name.as_str(), next(name)?)))
    }

    /// A message with all firing alerts, for receivers that expire alerts unless they are resent.
    pub fn lasting(&self, now: i64) -> AlertMessage {
        let change = |alert: &Alert| AlertChange {
            phase: AlertPhase::Lasting,
            alert: alert.clone(),
            at_ms: now,
            brings: self.brings.get(&key_of(alert)).cloned().unwrap_or_default(),
        };
        let changes = self.state.firing.iter().filter(|alert| alert.told_ms > 0).map(change).collect();
        AlertMessage { id: REMINDER_ID, changes, to: BTreeSet::new(), left_out: 0 }
    }

    /// The number of undelivered messages for a receiver.
    pub fn waiting(&self, receiver: &str) -> usize {
        self.state.messages.iter().filter(|message| message.to.contains(receiver)).count()
    }

    /// Records that a receiver has accepted a message, or has rejected it permanently.
    pub fn delivered(&mut self, receiver: &str, id: u64) {
        for message in self.state.messages.iter_mut().filter(|message| message.id == id) {
            message.to.remove(receiver);
        }
        self.forget(|_| true);
    }

    /// Drops the pending deliveries to receivers that are no longer configured.
    pub fn forget(&mut self, is_known: impl Fn(&str) -> bool) {
        for message in &mut self.state.messages {
            message.to.retain(|name| is_known(name));
        }
        self.state.messages.retain(|message| !message.to.is_empty());
    }

    /// Returns the expected count if the current count has fallen below it.
    pub fn fewer(&mut self, of: &Rule, now_there: u64, forget_ms: i64, now: i64) -> Option<u64> {
        let expected = self.state.expected.get(of.name).copied().unwrap_or(0);
        let since = self.state.firing.iter().find(|alert| alert.rule == of.name).map(|alert| alert.since_ms);
        if now_there > expected || since.is_some_and(|since| now - since > forget_ms) {
            self.state.expected.insert(of.name.to_owned(), now_there);
            return None;
        }
        (now_there < expected).then_some(expected)
    }

    fn find(&self, (rule, subject): &AlertKey) -> Option<&Alert> {
        self.state.firing.iter().find(|alert| alert.is(rule, subject))
    }
}

fn key_of(alert: &Alert) -> AlertKey {
    (alert.rule.clone(), alert.subject.clone())
}

#[cfg(test)]
mod tests;
