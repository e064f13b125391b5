//! The session state of a handle, as a pure state machine.
//!
//! A session ends only when the server rejects an attempt to resume it. A client-side timeout does not end
//! it.

use std::time::Duration;

use streamkeeper_net::backoff::Backoff;

/// The delay before a lost connection is replaced. It limits the rate of reconnects to a server that accepts
/// the session, and then drops it.
const RECONNECT_DELAY: Duration = Duration::from_millis(20);

/// The state of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// There is no connection, but the session and its ephemeral znodes may still exist. This is the initial
    /// state.
    Suspended,
    /// The handle is connected to a server.
    Connected,
    /// The server has reported that the session expired. Its ephemeral znodes are deleted.
    Lost,
    /// The handle is unusable: it was closed, or the credentials were rejected.
    Closed,
}

/// The state, generation and id of a handle's session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Status {
    /// The session state.
    pub state: State,
    /// The number of sessions that the handle has had. An increase means that the previous session's
    /// ephemeral znodes are gone.
    pub generation: u64,
    /// The number of connections established, across all sessions.
    pub connections: u64,
    /// The session id, or 0 before the first session. It is the `ephemeralOwner` of the session's ephemeral
    /// znodes.
    pub session_id: i64,
}

/// An input of the session state machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Event {
    /// A server created or resumed the session with this id.
    Attached(i64),
    /// No server could be reached, or none answered.
    Unreachable,
    /// A server reported that the session has expired.
    Expired,
    /// A server rejected the credentials.
    CredentialsRejected,
    /// The connection was lost.
    Disconnected,
    /// The handle is being closed.
    Closing,
}

/// The next action of the session task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NextAction {
    /// Serve requests on the new connection.
    Serve,
    /// Try to resume the session after this delay.
    ResumeSession(Duration),
    /// Begin a new session.
    CreateSession,
    /// End the task.
    End,
}

/// The session state machine.
#[derive(Debug)]
pub(crate) struct SessionMachine {
    status: Status,
    renews_expired_session: bool,
    failures: u32,
    max_backoff: Duration,
}

impl SessionMachine {
    pub(crate) fn new(renew: bool, max_backoff: Duration) -> Self {
        let status = Status { state: State::Suspended, generation: 0, connections: 0, session_id: 0 };
        Self { status, renews_expired_session: renew, failures: 0, max_backoff }
    }

    pub(crate) fn status(&self) -> Status {
        self.status
    }

    /// The number of failed attempts since the last connection.
    pub(crate) fn failures(&self) -> u32 {
        self.failures
    }

    pub(crate) fn step(&mut self, event: Event) -> NextAction {
        match event {
            Event::Attached(session_id) => {
                if session_id != self.status.session_id {
                    self.status.session_id = session_id;
                    self.status.generation += 1;
                }
                self.failures = 0;
                self.status.state = State::Connected;
                self.status.connections += 1;
                NextAction::Serve
            }
            Event::Disconnected => {
                self.status.state = State::Suspended;
                NextAction::ResumeSession(RECONNECT_DELAY)
            }
            Event::Unreachable => {
                self.failures = self.failures.saturating_add(1);
                NextAction::ResumeSession(self.backoff_delay())
            }
            Event::Expired => {
                self.status.state = State::Lost;
                if self.renews_expired_session { NextAction::CreateSession } else { NextAction::End }
            }
            Event::CredentialsRejected | Event::Closing => {
                self.status.state = State::Closed;
                NextAction::End
            }
        }
    }

    /// The backoff starts at a twentieth of the maximum, and doubles after each failure.
    fn backoff_delay(&self) -> Duration {
        Backoff::new(self.max_backoff / 20, self.max_backoff).delay(self.failures.saturating_sub(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine() -> SessionMachine {
        SessionMachine::new(true, Duration::from_secs(2))
    }

    #[test]
    fn session_is_lost_only_when_the_server_reports_expiry() {
        let mut machine = machine();
        assert_eq!(machine.step(Event::Attached(7)), NextAction::Serve);
        assert_eq!(machine.step(Event::Disconnected), NextAction::ResumeSession(RECONNECT_DELAY));
        for _ in 0..100 {
            assert!(matches!(machine.step(Event::Unreachable), NextAction::ResumeSession(_)));
            assert_eq!(machine.status().state, State::Suspended);
        }
        assert_eq!(machine.step(Event::Attached(7)), NextAction::Serve);
        let status = machine.status();
        assert_eq!((status.state, status.generation, status.connections), (State::Connected, 1, 2));
        assert_eq!(machine.step(Event::Expired), NextAction::CreateSession);
        assert_eq!(machine.status().state, State::Lost);
        machine.step(Event::Attached(8));
        assert_eq!((machine.status().generation, machine.status().session_id), (2, 8));
    }

    #[test]
    fn expiry_ends_the_session_task_when_renewal_is_off() {
        let mut machine = SessionMachine::new(false, Duration::from_secs(1));
        machine.step(Event::Attached(7));
        assert_eq!(machine.step(Event::Expired), NextAction::End);
        assert_eq!(machine.status().state, State::Lost);
    }

    #[test]
    fn backoff_doubles_up_to_the_maximum_and_resets_on_connect() {
        let mut machine = machine();
        let pauses: Vec<_> = (0..7).map(|_| machine.step(Event::Unreachable)).collect();
        let expected = [100, 200, 400, 800, 1600, 2000, 2000];
        assert_eq!(pauses, expected.map(|ms| NextAction::ResumeSession(Duration::from_millis(ms))));
        machine.step(Event::Attached(1));
        assert_eq!(machine.step(Event::Unreachable), NextAction::ResumeSession(Duration::from_millis(100)));
    }

    #[test]
    fn rejected_credentials_close_the_handle() {
        let mut machine = machine();
        assert_eq!(machine.step(Event::CredentialsRejected), NextAction::End);
        assert_eq!(machine.status().state, State::Closed);
    }
}
