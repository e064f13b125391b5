//! A model of the state that the server must hold after each of its transactions.

use std::collections::{BTreeMap, BTreeSet};

use streamkeeper_keeper_database::tree::Tree;

use crate::driver::model::{Model, Write};

/// A transaction's effect on the expected state.
#[derive(Debug, Clone)]
pub(crate) enum Effect {
    /// Creates a base znode, below which clients write.
    Base(String),
    Open {
        client: usize,
        session: i64,
    },
    /// Closes a session, and deletes its ephemerals.
    Close {
        client: usize,
        session: i64,
    },
    Write {
        client: usize,
        write: Write,
    },
}

/// The expected server state, as far as clients can observe it.
#[derive(Debug, Clone, Default)]
pub(crate) struct ExpectedState {
    /// Each session's client.
    pub(crate) sessions: BTreeMap<i64, usize>,
    /// Each client's znodes.
    pub(crate) models: Vec<Model>,
    base_paths: BTreeSet<String>,
}

/// All transactions that were proposed, with their zxids.
#[derive(Debug, Clone, Default)]
pub(crate) struct Oracle {
    transactions: Vec<(i64, Effect)>,
    /// The state after all proposed transactions.
    pub(crate) proposed_state: ExpectedState,
    /// The newest zxid that a client has seen in a response.
    pub(crate) acked_zxid: i64,
}

impl Oracle {
    pub(crate) fn new(models: Vec<Model>) -> Self {
        Oracle { proposed_state: ExpectedState { models, ..ExpectedState::default() }, ..Oracle::default() }
    }

    pub(crate) fn propose(&mut self, zxid: i64, effect: Effect) {
        self.proposed_state.apply(zxid, &effect);
        self.transactions.push((zxid, effect));
    }

    /// Records that a client has seen this zxid.
    pub(crate) fn answered(&mut self, zxid: i64) {
        self.acked_zxid = self.acked_zxid.max(zxid);
    }

    pub(crate) fn last_proposed_zxid(&self) -> i64 {
        self.transactions.last().map_or(0, |(zxid, _)| *zxid)
    }

    /// Discards the transactions after `zxid`.
    pub(crate) fn truncate(&mut self, zxid: i64) {
        self.transactions.retain(|(proposed, _)| *proposed <= zxid);
        let bases = self.proposed_state.models.iter().map(|model| Model::new(model.base.clone()));
        self.proposed_state = ExpectedState { models: bases.collect(), ..ExpectedState::default() };
        for (zxid, effect) in &self.transactions {
            self.proposed_state.apply(*zxid, effect);
        }
    }
}

impl ExpectedState {
    fn apply(&mut self, zxid: i64, effect: &Effect) {
        match effect {
            Effect::Base(path) => drop(self.base_paths.insert(path.clone())),
            Effect::Open { client, session } => drop(self.sessions.insert(*session, *client)),
            Effect::Close { client, session } => {
                self.sessions.remove(session);
                self.models[*client].nodes.retain(|_, node| !node.ephemeral);
            }
            Effect::Write { client, write } => drop(self.models[*client].apply(write, zxid)),
        }
    }

    /// Checks that the recovered state equals this one.
    pub(crate) fn compare(&self, tree: &Tree, sessions: &BTreeMap<i64, i32>) -> Result<(), String> {
        if !self.sessions.keys().eq(sessions.keys()) {
            return Err(format!("there are the sessions {sessions:?} and not {:?}", self.sessions));
        }
        let mut expected_paths: BTreeSet<&str> = self.base_paths.iter().map(String::as_str).collect();
        for (client, model) in self.models.iter().enumerate() {
            let created = tree.get(&model.base).map_or(0, |base| base.stat_persisted().cversion);
            if created != model.next_sequence {
                return Err(format!(
                    "{}: {created} were created and not {}",
                    model.base, model.next_sequence
                ));
            }
            for (path, node) in &model.nodes {
                expected_paths.insert(path);
                let Some(found) = tree.get(path) else { return Err(format!("{path} is not there")) };
                let stat = found.stat();
                let owner = self.sessions.get(&stat.ephemeral_owner).copied();
                let same = found.data() == Some(&*node.data)
                    && stat.version == node.version
                    && stat.mzxid == node.mzxid
                    && if node.ephemeral { owner == Some(client) } else { stat.ephemeral_owner == 0 };
                if !same {
                    return Err(format!("{path} is {stat:?}, and should be {node:?}"));
                }
            }
        }
        let nodes = tree.get("/").into_iter().flat_map(|root| root.subtree()).map(|node| node.path());
        let is_unexpected =
            |path: &&str| !expected_paths.contains(path) && *path != "/" && !path.starts_with("/zookeeper");
        nodes
            .into_iter()
            .find(is_unexpected)
            .map_or(Ok(()), |path| Err(format!("{path} should not be there")))
    }
}
