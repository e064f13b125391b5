//! A pure state machine that tracks which leader a TaskManager is connected to.
//!
//! Invariants: the TaskManager obeys the leader of the highest epoch that it knows, and none of a lower
//! epoch. Its tasks keep running without a leader. Its sources pause only after both the leader and ZooKeeper
//! have been unreachable for the grace period, and resume when either is back.

use std::time::Duration;

use streamkeeper_net::backoff::Backoff;

/// Milliseconds on a monotonic clock.
pub(crate) type Millis = u64;

/// The delay between attempts to connect to the leader.
const BACKOFF: Backoff = Backoff::from_millis(10, 500);

/// An input of the state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Event {
    /// The current leader, according to ZooKeeper.
    Leader { epoch: u64, address: String },
    /// A connection attempt succeeded. The fields are the attempt number and the leader's epoch.
    Connected(u64, u64),
    /// The connection attempt with this number failed, or its connection has broken.
    Closed(u64),
    /// Whether there is a connection to ZooKeeper.
    ZooKeeper(bool),
    /// Time has passed.
    Tick,
}

/// An action that the state machine requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Effect {
    /// Connect to the leader.
    Connect { attempt: u64, address: String },
    /// Close the connection of the attempt with this number, if there is one.
    Disconnect(u64),
    /// Register with the leader, and report the running tasks.
    Register,
    /// Notify the jobs that the leader is gone, so that they stop waiting for it.
    LeaderLost,
    /// Pause or resume the sources.
    Pause(bool),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LeaderConnectionState {
    /// Backing off until this time.
    Waiting(Millis),
    Connecting,
    Connected(u64),
}

/// The state of a TaskManager's connection to the leader.
#[derive(Debug)]
pub(crate) struct LeaderLink {
    grace_ms: u64,
    epoch: u64,
    address: Option<String>,
    state: LeaderConnectionState,
    attempt: u64,
    failures: u32,
    has_zookeeper: bool,
    /// Since when both the leader and ZooKeeper have been unreachable.
    isolated_since: Option<Millis>,
    paused: bool,
}

impl LeaderLink {
    pub(crate) fn new(grace: Duration, now: Millis) -> Self {
        Self {
            grace_ms: u64::try_from(grace.as_millis()).unwrap_or(u64::MAX),
            epoch: 0,
            address: None,
            state: LeaderConnectionState::Waiting(0),
            attempt: 0,
            failures: 0,
            has_zookeeper: false,
            isolated_since: Some(now),
            paused: false,
        }
    }

    /// The highest known leader epoch.
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The RPC address of the latest known leader.
    pub(crate) fn address(&self) -> Option<&str> {
        self.address.as_deref()
    }

    /// The number of the latest connection attempt.
    pub(crate) fn attempt(&self) -> u64 {
        self.attempt
    }

    /// Whether to execute a command from `epoch` that arrives on connection `attempt`.
    pub(crate) fn accepts_command(&self, attempt: u64, epoch: u64) -> bool {
        attempt == self.attempt
            && self.state == LeaderConnectionState::Connected(epoch)
            && epoch == self.epoch
    }

    /// Whether there is a leader to report to.
    pub(crate) fn is_connected(&self) -> bool {
        matches!(self.state, LeaderConnectionState::Connected(_))
    }

    /// When the next [`Event::Tick`] is due, to reconnect or to pause the sources.
    pub(crate) fn next_tick(&self) -> Option<Millis> {
        let connect_at = match self.state {
            LeaderConnectionState::Waiting(due) if self.address.is_some() => Some(due),
            _ => None,
        };
        let pause_at = match self.isolated_since {
            Some(since) if !self.paused => Some(since.saturating_add(self.grace_ms)),
            _ => None,
        };
        connect_at.into_iter().chain(pause_at).min()
    }

    /// Handles an event, and returns the resulting effects.
    pub(crate) fn step(&mut self, event: Event, now: Millis) -> Vec<Effect> {
        let mut effects = Vec::new();
        match event {
            Event::Leader { epoch, address } => {
                let new = epoch > self.epoch || self.address.is_none() && epoch == self.epoch;
                if new {
                    self.epoch = epoch;
                    self.address = Some(address);
                    // Reconnect, unless the link has already reached the new leader at the previous address.
                    if self.state != LeaderConnectionState::Connected(epoch) {
                        self.disconnect(&mut effects);
                        self.failures = 0;
                        self.state = LeaderConnectionState::Waiting(now);
                    }
                }
            }
            Event::Connected(attempt, epoch)
                if attempt == self.attempt && self.state == LeaderConnectionState::Connecting =>
            {
                if epoch < self.epoch {
                    effects.push(Effect::Disconnect(attempt));
                    self.schedule_reconnect(now);
                } else {
                    self.epoch = epoch;
                    self.failures = 0;
                    self.state = LeaderConnectionState::Connected(epoch);
                    effects.push(Effect::Register);
                }
            }
            Event::Closed(attempt) if attempt == self.attempt => {
                if self.is_connected() {
                    effects.push(Effect::LeaderLost);
                }
                self.schedule_reconnect(now);
            }
            Event::Connected(attempt, _) => effects.push(Effect::Disconnect(attempt)),
            Event::ZooKeeper(connected) => self.has_zookeeper = connected,
            Event::Closed(_) | Event::Tick => {}
        }
        if let (LeaderConnectionState::Waiting(due), Some(address)) = (self.state, &self.address)
            && due <= now
        {
            self.attempt += 1;
            self.state = LeaderConnectionState::Connecting;
            effects.push(Effect::Connect { attempt: self.attempt, address: address.clone() });
        }
        self.update_source_pause(now, &mut effects);

        if let LeaderConnectionState::Connected(epoch) = self.state {
            debug_assert_eq!(epoch, self.epoch, "the link leads to a deposed leader");
        }
        debug_assert!(
            !self.paused || !(self.has_zookeeper || self.is_connected()),
            "sources pause only in isolation"
        );
        effects
    }

    fn disconnect(&mut self, effects: &mut Vec<Effect>) {
        match self.state {
            LeaderConnectionState::Waiting(_) => return,
            LeaderConnectionState::Connecting => {}
            LeaderConnectionState::Connected(_) => effects.push(Effect::LeaderLost),
        }
        effects.push(Effect::Disconnect(self.attempt));
    }

    /// Schedules a reconnect: immediately at first, then with exponential backoff.
    fn schedule_reconnect(&mut self, now: Millis) {
        let delay_ms = match self.failures {
            0 => 0,
            failures => BACKOFF.delay_ms(failures),
        };
        self.failures += 1;
        self.state = LeaderConnectionState::Waiting(now + delay_ms);
    }

    fn update_source_pause(&mut self, now: Millis, effects: &mut Vec<Effect>) {
        if self.has_zookeeper || self.is_connected() {
            self.isolated_since = None;
        } else {
            self.isolated_since.get_or_insert(now);
        }
        let pause = self.isolated_since.is_some_and(|since| now >= since.saturating_add(self.grace_ms));
        if std::mem::replace(&mut self.paused, pause) != pause {
            effects.push(Effect::Pause(pause));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn link() -> LeaderLink {
        LeaderLink::new(Duration::from_secs(60), 0)
    }

    fn leader(epoch: u64, address: &str) -> Event {
        Event::Leader { epoch, address: address.into() }
    }

    fn connect(attempt: u64, address: &str) -> Effect {
        Effect::Connect { attempt, address: address.into() }
    }

    #[test]
    fn closed_leader_connection_is_retried_at_once_and_then_with_backoff() {
        let mut link = link();
        assert_eq!(link.step(leader(1, "a"), 0), [connect(1, "a")]);
        assert_eq!(link.step(Event::Connected(1, 1), 5), [Effect::Register]);
        assert!(link.accepts_command(1, 1) && !link.accepts_command(1, 0) && !link.accepts_command(0, 1));
        assert_eq!(link.step(Event::Closed(1), 10), [Effect::LeaderLost, connect(2, "a")]);
        assert!(!link.accepts_command(1, 1));
        assert_eq!(link.step(Event::Closed(2), 11), [], "the second retry should back off");
        assert_eq!(link.next_tick(), Some(31));
        assert_eq!(link.step(Event::Tick, 31), [connect(3, "a")]);
        assert_eq!(link.step(Event::Closed(1), 32), [], "an event of an earlier attempt should be ignored");
    }

    #[test]
    fn leader_with_a_higher_epoch_is_accepted_and_a_stale_leader_is_rejected() {
        let mut link = link();
        link.step(leader(2, "a"), 0);
        link.step(Event::Connected(1, 2), 0);
        assert_eq!(link.step(leader(1, "z"), 1), []);
        let replaced = link.step(leader(3, "b"), 2);
        assert_eq!(replaced, [Effect::LeaderLost, Effect::Disconnect(1), connect(2, "b")]);
        assert_eq!(link.step(Event::Closed(1), 3), [], "closing the old connection should have no effect");
        // The JobManager at this address does not know yet that it was deposed.
        assert_eq!(link.step(Event::Connected(2, 2), 4), [Effect::Disconnect(2), connect(3, "b")]);
        assert!(!link.accepts_command(2, 2));
        assert_eq!(link.step(Event::Connected(3, 3), 5), [Effect::Register]);
        assert_eq!(link.step(leader(3, "b"), 6), []);
    }

    #[test]
    fn sources_pause_after_the_grace_period_without_leader_and_zookeeper() {
        let mut link = link();
        assert_eq!(link.next_tick(), Some(60_000));
        link.step(Event::ZooKeeper(true), 10);
        assert_eq!((link.next_tick(), link.step(Event::Tick, 100_000)), (None, vec![]));
        link.step(leader(1, "a"), 100_000);
        link.step(Event::Connected(1, 1), 100_000);
        assert_eq!(
            link.step(Event::ZooKeeper(false), 100_001),
            [],
            "sources should not pause while the leader is reachable"
        );
        link.step(Event::Closed(1), 200_000);
        link.step(Event::Closed(2), 200_000);
        assert_eq!(link.step(Event::Tick, 259_999).last(), Some(&connect(3, "a")));
        assert_eq!(link.step(Event::Tick, 260_000), [Effect::Pause(true)]);
        assert_eq!(link.step(Event::Tick, 270_000), []);
        assert_eq!(link.step(Event::ZooKeeper(true), 270_001), [Effect::Pause(false)]);
    }
}
