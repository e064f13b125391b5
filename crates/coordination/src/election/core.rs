//! The leader election logic of one candidate, as a state machine without I/O. It is level-triggered: after
//! every action or notification it reads the state again, and decides from what it reads. A lost response
//! therefore needs no special handling.
//!
//! Invariant: a candidate is the leader while `leader/epoch` holds its own document, at the version at which
//! it became the leader. Leadership is acquired by one transaction that checks the candidate's latch node and
//! replaces the document at the version that was read.
//!
//! Each candidate has a *latch node*: an ephemeral sequential znode, as in Curator's `LeaderLatch`. There is
//! no leader when the latch node named in the document is gone; the candidate with the lowest latch node then
//! acquires leadership. A candidate that knows the leader to be dead does not wait for that: it fences the
//! leader and deletes its latch node.
//!
//! A candidate's latch node has a prefix that is unique to the candidate and its session. It can therefore
//! find the node if the response to its creation was lost, and never mistakes a node of an older session for
//! its own.

use super::LeaderDocument;

/// An input of a candidate's state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Event {
    /// The client is connected. The number increases with each new session.
    Connected(u64),
    /// The connection is lost, but the session may still be alive.
    Suspended,
    /// The session has expired.
    Lost,
    /// The result of [`Action::ReadState`].
    StateRead(ElectionSnapshot),
    /// A write has finished, or a read has failed. Only the next read reveals the outcome.
    ActionFinished,
    /// A watch has fired, so the election state may have changed.
    Changed,
    /// The leader with this id is known to be dead.
    Depose(String),
}

/// The election state that a candidate has read. The epoch must be read before the latch nodes. If a leader
/// is elected between the two reads, the version in the snapshot is outdated, so the candidate cannot replace
/// that leader by mistake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ElectionSnapshot {
    /// The content of `leader/epoch`, or `None` if it is corrupt.
    pub(super) document: Option<LeaderDocument>,
    /// The znode version of `leader/epoch`.
    pub(super) version: i32,
    /// The names of the latch nodes.
    pub(super) latches: Vec<String>,
}

/// An action that a candidate requests. Only one is pending at a time, until the next [`Event::StateRead`] or
/// [`Event::ActionFinished`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    /// Read an [`ElectionSnapshot`].
    ReadState,
    /// Create an ephemeral sequential latch node with this name prefix.
    Join(String),
    /// Delete a duplicate latch node of this candidate.
    Remove(String),
    /// Acquire leadership.
    Acquire(AcquireTransaction),
}

/// The transaction that acquires leadership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AcquireTransaction {
    /// The new leader document. The transaction checks that its latch node exists.
    pub(super) document: LeaderDocument,
    /// The version of `leader/epoch` that it replaces.
    pub(super) version: i32,
    /// The latch node of the leader that is deposed.
    pub(super) delete: Option<String>,
}

/// A candidate's role: standby, leader, or suspended leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum CandidateRole {
    /// The candidate is not the leader.
    Standby,
    /// The candidate is the leader.
    Leading(HeldLeadership),
    /// The leader has lost its connection, and must not write until it has confirmed its leadership.
    Suspended(HeldLeadership),
}

/// The leader document and znode version of a leadership that this candidate holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct HeldLeadership {
    pub(super) document: LeaderDocument,
    /// The version of `leader/epoch`, which is constant during the leadership.
    pub(super) version: i32,
}

/// The state machine of one candidate.
#[derive(Debug, Default)]
pub(super) struct Candidate {
    /// The candidate's leader document, without the epoch and the latch node.
    template: LeaderDocument,
    /// The prefix of the candidate's latch node names, across all its sessions.
    guid: String,
    /// The number of the current session, or `None` while there is no session.
    session: Option<u64>,
    connected: bool,
    /// Whether an action is in flight.
    action_pending: bool,
    /// Whether the latest read started on the current connection. Only such a read can confirm leadership.
    read_on_current_connection: bool,
    /// Whether the state must be read again once no action is pending.
    needs_read: bool,
    held_leadership: Option<HeldLeadership>,
    /// Whether a read has confirmed `held_leadership` since the last reconnect.
    confirmed: bool,
    /// The highest epoch that the candidate has seen.
    highest_epoch: u64,
    /// The id of a leader that is known to be dead.
    leader_to_depose: Option<String>,
    /// The latch node whose deletion the candidate waits for.
    watched_latch: Option<String>,
}

impl Candidate {
    /// Creates a candidate. `guid` must be unique among all candidates.
    pub(super) fn new(template: LeaderDocument, guid: String) -> Self {
        Self { template, guid, ..Self::default() }
    }

    pub(super) fn role(&self) -> CandidateRole {
        match &self.held_leadership {
            None => CandidateRole::Standby,
            Some(held) if self.connected && self.confirmed => CandidateRole::Leading(held.clone()),
            Some(held) => CandidateRole::Suspended(held.clone()),
        }
    }

    /// The latch node to watch besides `leader/epoch`.
    pub(super) fn watched(&self) -> Option<&str> {
        self.watched_latch.as_deref()
    }

    /// Handles an event, and returns the next action, if any.
    pub(super) fn step(&mut self, event: Event) -> Option<Action> {
        match event {
            Event::Connected(session) => {
                if self.session != Some(session) {
                    self.revoke();
                    self.session = Some(session);
                }
                self.connected = true;
                self.confirmed = false;
                self.read_on_current_connection = false;
                self.needs_read = true;
            }
            Event::Suspended => self.connected = false,
            Event::Lost => {
                self.connected = false;
                self.revoke();
            }
            Event::StateRead(snapshot) => {
                self.action_pending = false;
                let action = self.on_state_read(&snapshot);
                if action.is_some() && self.connected {
                    self.action_pending = true;
                    return action;
                }
            }
            Event::ActionFinished => {
                self.action_pending = false;
                self.needs_read = true;
            }
            Event::Changed => self.needs_read = true,
            Event::Depose(leader) => {
                self.leader_to_depose = Some(leader);
                self.needs_read = true;
            }
        }

        debug_assert!(
            self.session.is_some() || (self.held_leadership.is_none() && !self.connected),
            "a candidate without a session is connected, or leads"
        );
        if self.action_pending || !self.needs_read || !self.connected {
            return None;
        }
        self.action_pending = true;
        self.read_on_current_connection = true;
        self.needs_read = false;
        Some(Action::ReadState)
    }

    fn revoke(&mut self) {
        self.session = None;
        self.held_leadership = None;
        self.watched_latch = None;
    }

    fn on_state_read(&mut self, snapshot: &ElectionSnapshot) -> Option<Action> {
        let prefix = format!("{}-{}-", self.guid, self.session?);
        let document = snapshot.document.clone().unwrap_or_default();
        self.highest_epoch = self.highest_epoch.max(document.epoch);

        let is_own = document.leader == self.template.leader && document.latch.starts_with(&prefix);
        if self.held_leadership.is_none() && is_own {
            self.held_leadership =
                Some(HeldLeadership { document: document.clone(), version: snapshot.version });
        }
        self.held_leadership.take_if(|held| !is_own || held.version != snapshot.version);
        self.confirmed |= self.connected && self.read_on_current_connection;
        if let Some(held) = &self.held_leadership {
            debug_assert_eq!(held.version, snapshot.version, "a fenced leader still leads");
            debug_assert!(held.document.latch.starts_with(&prefix), "a leadership outlived its session");
        }

        let mut latches: Vec<&str> = snapshot.latches.iter().map(String::as_str).collect();
        latches.sort_unstable_by_key(|name| (sequence_number(name), *name));
        let mut own_latches: Vec<&str> =
            latches.iter().copied().filter(|name| name.starts_with(&prefix)).collect();
        // If the candidate has several latch nodes, keep the one that the leader document names.
        own_latches.sort_by_key(|name| *name != document.latch);
        let Some(latch) = own_latches.first().copied() else { return Some(Action::Join(prefix)) };
        if let Some(duplicate) = own_latches.get(1) {
            return Some(Action::Remove((*duplicate).to_owned()));
        }

        if !self.needs_read {
            self.leader_to_depose.take_if(|leader| *leader != document.leader || is_own);
        }
        if self.held_leadership.is_some() {
            self.watched_latch = None;
            return None;
        }

        let incumbent = latches.iter().copied().find(|name| *name == document.latch && !is_own);
        let predecessor = latches.iter().copied().take_while(|name| *name != latch).last();
        let deposes = self.leader_to_depose.as_ref().is_some_and(|leader| *leader == document.leader);
        // If `is_own` holds here, the document was edited externally. No other candidate will become the
        // leader, so this candidate acquires leadership again.
        if deposes || is_own || (incumbent.is_none() && predecessor.is_none()) {
            // Use the znode version as a lower bound, so that the epoch increases even if the document is
            // corrupt. Each leadership increments that version.
            let last_epoch = self.highest_epoch.max(u64::try_from(snapshot.version).unwrap_or(0));
            debug_assert!(last_epoch >= document.epoch, "epochs must increase");
            debug_assert!(incumbent.is_none() || deposes, "a live leader is replaced without being deposed");
            let template = self.template.clone();
            return Some(Action::Acquire(AcquireTransaction {
                document: LeaderDocument { epoch: last_epoch + 1, latch: latch.to_owned(), ..template },
                version: snapshot.version,
                delete: incumbent.map(str::to_owned),
            }));
        }

        self.watched_latch = predecessor.or(incumbent).map(str::to_owned);
        None
    }
}

/// Parses the sequence number that ZooKeeper appends to a latch node's name. Names without one sort last.
fn sequence_number(name: &str) -> u64 {
    name.rsplit_once('-').and_then(|(_, number)| number.parse().ok()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN_LATCH: &str = "own-1-0000000002";

    fn template(leader: &str) -> LeaderDocument {
        LeaderDocument { leader: leader.into(), rpc_address: "a:1".into(), ..LeaderDocument::default() }
    }

    fn led_by(leader: &str, epoch: u64, latch: &str) -> LeaderDocument {
        LeaderDocument { epoch, latch: latch.into(), ..template(leader) }
    }

    fn state_read(document: LeaderDocument, version: i32, latches: &[&str]) -> Event {
        let latches = latches.iter().map(|name| (*name).to_owned()).collect();
        Event::StateRead(ElectionSnapshot { document: Some(document), version, latches })
    }

    /// A connected candidate whose first read is pending.
    fn candidate() -> Candidate {
        let mut candidate = Candidate::new(template("me"), "own".into());
        assert_eq!(candidate.step(Event::Connected(1)), Some(Action::ReadState));
        candidate
    }

    /// The leader of epoch 8, at znode version 8.
    fn leader() -> Candidate {
        let mut candidate = candidate();
        assert_eq!(candidate.step(state_read(led_by("me", 8, OWN_LATCH), 8, &[OWN_LATCH])), None);
        assert_eq!(candidate.role(), leading(8));
        candidate
    }

    fn leading(version: i32) -> CandidateRole {
        CandidateRole::Leading(HeldLeadership { document: led_by("me", 8, OWN_LATCH), version })
    }

    #[test]
    fn candidate_joins_and_acquires_vacant_leadership() {
        let mut candidate = candidate();
        let no_leader = LeaderDocument::default();
        assert_eq!(
            candidate.step(state_read(no_leader.clone(), 0, &[])),
            Some(Action::Join("own-1-".into()))
        );
        assert_eq!(candidate.step(Event::Changed), None, "only one action should be pending");
        assert_eq!(candidate.step(Event::ActionFinished), Some(Action::ReadState));
        let transaction =
            AcquireTransaction { document: led_by("me", 1, OWN_LATCH), version: 0, delete: None };
        assert_eq!(
            candidate.step(state_read(no_leader, 0, &[OWN_LATCH])),
            Some(Action::Acquire(transaction))
        );
        assert_eq!(candidate.step(Event::ActionFinished), Some(Action::ReadState));
        assert_eq!(candidate.step(state_read(led_by("me", 1, OWN_LATCH), 1, &[OWN_LATCH])), None);
        let held = HeldLeadership { document: led_by("me", 1, OWN_LATCH), version: 1 };
        assert_eq!(candidate.role(), CandidateRole::Leading(held));
    }

    #[test]
    fn duplicate_latch_node_is_removed() {
        let mut candidate = candidate();
        let duplicate = "own-1-0000000009";
        let event =
            state_read(led_by("a", 7, "a-1-0000000001"), 7, &[duplicate, "a-1-0000000001", OWN_LATCH]);
        assert_eq!(candidate.step(event), Some(Action::Remove(duplicate.into())));
    }

    #[test]
    fn standby_watches_its_predecessor_or_else_the_leader() {
        let a = "a-1-0000000001";
        let b = "b-1-0000000003";
        let mut after_leader = candidate();
        assert_eq!(after_leader.step(state_read(led_by("a", 7, a), 7, &[b, OWN_LATCH, a])), None);
        assert_eq!(after_leader.watched(), Some(a));
        let mut before_leader = candidate();
        assert_eq!(
            before_leader.step(state_read(led_by("b", 7, b), 7, &[b, OWN_LATCH])),
            None,
            "b became the leader by deposing its predecessor"
        );
        assert_eq!(before_leader.watched(), Some(b));
        assert_eq!(before_leader.step(Event::Changed), Some(Action::ReadState));
        assert!(matches!(
            before_leader.step(state_read(led_by("b", 7, b), 7, &[OWN_LATCH])),
            Some(Action::Acquire(_))
        ));
    }

    #[test]
    fn suspended_leader_resumes_after_confirming_leadership() {
        let mut leader = leader();
        leader.step(Event::Suspended);
        let CandidateRole::Suspended(held) = leader.role() else { panic!("{:?}", leader.role()) };
        assert_eq!(CandidateRole::Leading(held), leading(8));
        assert_eq!(leader.step(Event::Connected(1)), Some(Action::ReadState));
        assert!(
            matches!(leader.role(), CandidateRole::Suspended(_)),
            "the leader should stay suspended until it has read the state"
        );
        leader.step(state_read(led_by("me", 8, OWN_LATCH), 8, &[OWN_LATCH]));
        assert_eq!(leader.role(), leading(8));
    }

    #[test]
    fn read_started_before_reconnect_does_not_resume_leadership() {
        let mut leader = leader();
        assert_eq!(leader.step(Event::Changed), Some(Action::ReadState));
        leader.step(Event::Suspended);
        assert_eq!(leader.step(Event::Connected(1)), None, "a read is already pending");
        assert_eq!(
            leader.step(state_read(led_by("me", 8, OWN_LATCH), 8, &[OWN_LATCH])),
            Some(Action::ReadState)
        );
        assert!(matches!(leader.role(), CandidateRole::Suspended(_)));
        leader.step(state_read(led_by("me", 8, OWN_LATCH), 8, &[OWN_LATCH]));
        assert_eq!(leader.role(), leading(8));
    }

    #[test]
    fn session_loss_revokes_leadership_and_candidate_rejoins() {
        let mut leader = leader();
        leader.step(Event::Lost);
        assert_eq!(leader.role(), CandidateRole::Standby);
        assert_eq!(leader.step(Event::Connected(2)), Some(Action::ReadState));
        let join = Some(Action::Join("own-2-".into()));
        assert_eq!(leader.step(state_read(led_by("me", 8, OWN_LATCH), 8, &[OWN_LATCH])), join);
        assert_eq!(leader.role(), CandidateRole::Standby);
    }

    #[test]
    fn read_from_expired_session_does_not_grant_leadership() {
        let mut candidate = candidate();
        candidate.step(Event::Lost);
        assert_eq!(candidate.step(state_read(led_by("me", 8, OWN_LATCH), 8, &[OWN_LATCH])), None);
        assert_eq!(candidate.role(), CandidateRole::Standby);
    }

    #[test]
    fn new_leader_revokes_leadership() {
        let mut leader = leader();
        leader.step(Event::Changed);
        let join = Some(Action::Join("own-1-".into()));
        assert_eq!(leader.step(state_read(led_by("b", 9, "b-1-0000000003"), 9, &["b-1-0000000003"])), join);
        assert_eq!(leader.role(), CandidateRole::Standby);
    }

    #[test]
    fn only_the_leader_reported_dead_is_deposed() {
        let a = "a-1-0000000001";
        let b = "b-1-0000000003";
        let mut candidate = candidate();
        candidate.step(state_read(led_by("a", 7, a), 7, &[a, OWN_LATCH]));

        assert_eq!(candidate.step(Event::Depose("a".into())), Some(Action::ReadState));
        let transaction =
            AcquireTransaction { document: led_by("me", 8, OWN_LATCH), version: 7, delete: Some(a.into()) };
        assert_eq!(
            candidate.step(state_read(led_by("a", 7, a), 7, &[a, OWN_LATCH])),
            Some(Action::Acquire(transaction))
        );

        candidate.step(Event::ActionFinished);
        assert_eq!(
            candidate.step(state_read(led_by("b", 8, b), 8, &[b, OWN_LATCH])),
            None,
            "another candidate has become the leader first"
        );
        candidate.step(Event::Changed);
        assert_eq!(
            candidate.step(state_read(led_by("a", 9, a), 9, &[a, OWN_LATCH])),
            None,
            "the request to depose a should not apply to a later epoch"
        );
    }

    #[test]
    fn corrupt_leader_document_is_replaced_with_a_higher_epoch() {
        let mut leader = leader();
        leader.step(Event::Changed);
        let corrupt = ElectionSnapshot { document: None, version: 9, latches: vec![OWN_LATCH.into()] };
        let Some(Action::Acquire(transaction)) = leader.step(Event::StateRead(corrupt)) else {
            panic!("the candidate should acquire leadership")
        };
        assert_eq!((transaction.document.epoch, transaction.version), (10, 9));
        assert_eq!(
            leader.role(),
            CandidateRole::Standby,
            "a leader whose writes would be fenced should step down"
        );
    }

    #[test]
    fn leader_reacquires_leadership_after_external_edit() {
        let mut leader = leader();
        leader.step(Event::Changed);
        let action = leader.step(state_read(led_by("me", 8, OWN_LATCH), 9, &["a-1-0000000001", OWN_LATCH]));
        assert!(
            matches!(action, Some(Action::Acquire(transaction)) if transaction.version == 9 && transaction.document.epoch == 10)
        );
    }
}
