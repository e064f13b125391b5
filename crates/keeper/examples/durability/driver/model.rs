//! A model of one writer's znodes, and of the expected response to each write.
//!
//! No other client writes below a writer's znode, so every response is predictable. So are the possible
//! states after a kill with writes in flight: a session's writes take effect in order, so the state is the
//! acknowledged writes plus any prefix of the unacknowledged ones.

use std::collections::BTreeMap;
use std::sync::Arc;

use streamkeeper_test_rounds::Random;
use streamkeeper_zk_client::acl::OPEN_ACL_UNSAFE;
use streamkeeper_zk_client::client::{Create, Reply, ResponseBody, create_request};
use streamkeeper_zk_client::proto::numbers::op;
use streamkeeper_zk_client::proto::{Code, Request};

/// The names of the children of a writer's base znode. A name that starts with `e` is an ephemeral.
const NAMES: [&str; 6] = ["a", "b", "e0", "c", "e1", "d"];

/// A write below the writer's own znode.
#[derive(Debug, Clone)]
pub(crate) enum Write {
    Create(String, Arc<[u8]>, Create),
    Set(String, Arc<[u8]>, i32),
    Delete(String, i32),
    Check(String, i32),
    Multi(Vec<Write>),
}

/// The expected response to a write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Outcome {
    Created(String),
    Version(i32),
    Done,
    Refused(i32),
    Parts(Vec<Outcome>),
}

/// A znode.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Node {
    pub(crate) data: Arc<[u8]>,
    pub(crate) version: i32,
    pub(crate) ephemeral: bool,
    /// The zxid of the last change, or 0 if it is unknown.
    pub(crate) mzxid: i64,
}

/// A writer's znodes, by path.
#[derive(Debug, Clone, Default)]
pub(crate) struct Model {
    pub(crate) base: String,
    /// The number of children ever created, which is the next sequence number.
    pub(crate) next_sequence: i32,
    pub(crate) nodes: BTreeMap<String, Node>,
}

impl Write {
    /// Converts the write to a client request.
    pub(crate) fn request(&self) -> Request<'_> {
        match self {
            Write::Create(path, data, kind) => {
                create_request(path, Some(data), OPEN_ACL_UNSAFE.clone(), *kind, false)
            }
            Write::Set(path, data, version) => {
                Request::SetData { path: path.into(), data: Some(data), version: *version }
            }
            Write::Delete(path, version) => Request::Delete { path: path.into(), version: *version },
            Write::Check(path, version) => Request::Check { path: path.into(), version: *version },
            Write::Multi(parts) => Request::Multi(parts.iter().map(Write::request).collect()),
        }
    }

    /// A short description, for failure messages.
    pub(crate) fn describe(&self) -> String {
        match self {
            Write::Create(path, data, kind) => format!("create {path} {kind:?} ({} bytes)", data.len()),
            Write::Set(path, data, version) => format!("set {path} v{version} ({} bytes)", data.len()),
            Write::Delete(path, version) => format!("delete {path} v{version}"),
            Write::Check(path, version) => format!("check {path} v{version}"),
            Write::Multi(parts) => {
                let parts: Vec<String> = parts.iter().map(Write::describe).collect();
                format!("multi [{}]", parts.join("; "))
            }
        }
    }
}

impl Outcome {
    /// Whether the server's response matches this outcome.
    pub(crate) fn matches_reply(&self, reply: &Reply) -> bool {
        match self {
            Outcome::Refused(code) => reply.err == *code,
            outcome => reply.err == 0 && outcome.matches_body(&reply.answer),
        }
    }

    fn matches_body(&self, answer: &ResponseBody) -> bool {
        match (self, answer) {
            (Outcome::Created(path), ResponseBody::Path(actual) | ResponseBody::Created(actual, _)) => {
                path == actual
            }
            (Outcome::Version(version), ResponseBody::Stat(stat)) => *version == stat.version,
            (Outcome::Done, ResponseBody::None) => true,
            (Outcome::Refused(code), ResponseBody::Error(actual)) => code == actual,
            (Outcome::Parts(parts), ResponseBody::Parts(actual)) => {
                parts.len() == actual.len()
                    && parts.iter().zip(actual).all(|(part, actual)| {
                        matches!(part, Outcome::Refused(_)) == (actual.op == op::ERROR)
                            && part.matches_body(&actual.answer)
                    })
            }
            _ => false,
        }
    }
}

impl Model {
    /// Creates an empty model of the znodes below `base`.
    pub(crate) fn new(base: String) -> Self {
        Model { base, ..Model::default() }
    }

    /// Applies a write as transaction `zxid`, which is 0 if it is not known yet.
    pub(crate) fn apply(&mut self, write: &Write, zxid: i64) -> Outcome {
        match write {
            Write::Multi(parts) => self.apply_multi(parts, zxid),
            write => self.apply_one(write, zxid).unwrap_or_else(|code| Outcome::Refused(code as i32)),
        }
    }

    fn apply_multi(&mut self, parts: &[Write], zxid: i64) -> Outcome {
        let mut after = self.clone();
        let mut outcomes: Vec<Outcome> = Vec::new();
        for (at, part) in parts.iter().enumerate() {
            match after.apply_one(part, zxid) {
                Ok(outcome) => outcomes.push(outcome),
                Err(code) => {
                    let refused = |other: usize| match other.cmp(&at) {
                        std::cmp::Ordering::Less => Outcome::Refused(0),
                        std::cmp::Ordering::Equal => Outcome::Refused(code as i32),
                        std::cmp::Ordering::Greater => Outcome::Refused(Code::RuntimeInconsistency as i32),
                    };
                    return Outcome::Parts((0..parts.len()).map(refused).collect());
                }
            }
        }
        *self = after;
        Outcome::Parts(outcomes)
    }

    fn apply_one(&mut self, write: &Write, mzxid: i64) -> Result<Outcome, Code> {
        match write {
            Write::Create(path, data, kind) => {
                let path = match kind {
                    Create::PersistentSequential => format!("{path}{:010}", self.next_sequence),
                    _ => path.clone(),
                };
                if self.nodes.contains_key(&path) {
                    return Err(Code::NodeExists);
                }
                let ephemeral = *kind == Create::Ephemeral;
                self.nodes.insert(path.clone(), Node { data: data.clone(), version: 0, ephemeral, mzxid });
                self.next_sequence += 1;
                Ok(Outcome::Created(path))
            }
            Write::Set(path, data, version) => {
                let node = self.find_with_version(path, *version)?;
                *node = Node { data: data.clone(), version: node.version + 1, mzxid, ..*node };
                Ok(Outcome::Version(node.version))
            }
            Write::Delete(path, version) => {
                self.find_with_version(path, *version)?;
                self.nodes.remove(path);
                Ok(Outcome::Done)
            }
            Write::Check(path, version) => self.find_with_version(path, *version).map(|_| Outcome::Done),
            Write::Multi(_) => Err(Code::MarshallingError),
        }
    }

    fn find_with_version(&mut self, path: &str, version: i32) -> Result<&mut Node, Code> {
        let node = self.nodes.get_mut(path).ok_or(Code::NoNode)?;
        if version == -1 || version == node.version { Ok(node) } else { Err(Code::BadVersion) }
    }

    /// Generates a write that usually succeeds. `unique` makes its data distinct.
    pub(crate) fn next_write(&self, random: &mut Random, unique: u64) -> Write {
        if !random.one_in(4) {
            loop {
                // No real client sends a check outside a multi.
                match self.next_single(random, unique) {
                    Write::Check(..) => {}
                    write => return write,
                }
            }
        }
        let mut after = self.clone();
        let parts = (0..2 + random.below(4)).map(|part| {
            let write = after.next_single(random, unique + part as u64);
            after.apply(&write, 0);
            write
        });
        Write::Multi(parts.collect())
    }

    fn next_single(&self, random: &mut Random, unique: u64) -> Write {
        let named = |name: &&str| format!("{}/{name}", self.base);
        let free = NAMES.iter().map(named).find(|path| !self.nodes.contains_key(path));
        // Usually pick an existing znode, or a free name for a create.
        let random_path = random.one_in(8).then(|| named(&random.pick(&NAMES)));
        let existing = self.nodes.keys().nth(random.below(self.nodes.len())).cloned();
        let path = random_path.clone().or(existing).unwrap_or_else(|| named(&NAMES[0]));
        let current_version = self.nodes.get(&path).map_or(0, |node| node.version);
        let version =
            if random.one_in(15) { current_version + 1 } else { random.pick(&[-1, current_version]) };
        match random.below(20) {
            0..10 => Write::Set(path, payload(random, unique), version),
            10..13 => Write::Delete(path, version),
            13 => Write::Check(path, version),
            14 | 15 if self.nodes.len() < 12 => {
                let path = format!("{}/s", self.base);
                Write::Create(path, payload(random, unique), Create::PersistentSequential)
            }
            14 | 15 => Write::Delete(path, -1),
            _ => {
                let path = random_path.or(free).unwrap_or_else(|| named(&random.pick(&NAMES)));
                let ephemeral = path.contains("/e");
                let kind = if ephemeral { Create::Ephemeral } else { Create::Persistent };
                Write::Create(path, payload(random, unique), kind)
            }
        }
    }

    /// Whether the server's znodes match this model. An unknown zxid matches any.
    pub(crate) fn matches_state(&self, found: &Model) -> bool {
        self.next_sequence == found.next_sequence
            && self.nodes.len() == found.nodes.len()
            && self.nodes.iter().zip(&found.nodes).all(|((path, node), (found_path, found))| {
                path == found_path
                    && node.data == found.data
                    && node.version == found.version
                    && node.ephemeral == found.ephemeral
                    && (node.mzxid == 0 || node.mzxid == found.mzxid)
            })
    }

    /// Describes the znodes, one per line.
    pub(crate) fn describe(&self) -> String {
        let nodes = self.nodes.iter().map(|(path, node)| {
            let data_prefix = String::from_utf8_lossy(&node.data[..node.data.len().min(20)]);
            let Node { version, mzxid, data, .. } = node;
            format!("  {path} v{version} zxid 0x{mzxid:x} {} bytes {data_prefix:?}\n", data.len())
        });
        format!("  {} created\n{}", self.next_sequence, nodes.collect::<String>())
    }
}

/// Generates unique data for a write. Some payloads span several pages.
fn payload(random: &mut Random, unique: u64) -> Arc<[u8]> {
    let length = if random.one_in(12) { 3000 + random.below(15_000) } else { 20 + random.below(100) };
    format!("{unique:016x}.").into_bytes().into_iter().cycle().take(length).collect()
}

/// Returns how many of the `unanswered` writes must be applied to `answered`, in order, to get the state
/// `found`. Returns `None` if no prefix of the writes yields that state.
pub(crate) fn applied_prefix_len(answered: &Model, unanswered: &[Write], found: &Model) -> Option<usize> {
    let mut state = answered.clone();
    for (at, write) in unanswered.iter().enumerate() {
        if state.matches_state(found) {
            return Some(at);
        }
        state.apply(write, 0);
    }
    state.matches_state(found).then_some(unanswered.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(name: &str, data: &str) -> Write {
        Write::Set(format!("/w/{name}"), data.as_bytes().into(), -1)
    }

    fn create(name: &str) -> Write {
        Write::Create(format!("/w/{name}"), b"0".as_slice().into(), Create::Persistent)
    }

    fn model_after(writes: &[Write]) -> Model {
        let mut model = Model::new("/w".into());
        writes.iter().for_each(|write| drop(model.apply(write, 0)));
        model
    }

    #[test]
    fn recovered_state_must_be_a_prefix_of_whole_writes() {
        let answered = model_after(&[create("a"), create("b")]);
        let multi = Write::Multi(vec![set("a", "1"), set("b", "1")]);
        let unanswered = [set("a", "x"), multi, set("b", "y")];
        for count in 0..=3 {
            let mut found = answered.clone();
            unanswered[..count].iter().for_each(|write| drop(found.apply(write, 9)));
            assert_eq!(applied_prefix_len(&answered, &unanswered, &found), Some(count));
        }
        let violation: [&[Write]; 5] = [
            // One acknowledged write is lost, or all are.
            &[create("a")],
            &[],
            // A partial multi, a skipped write, and a duplicated write.
            &[create("a"), create("b"), set("a", "x"), set("a", "1")],
            &[create("a"), create("b"), set("a", "1"), set("b", "1")],
            &[create("a"), create("b"), set("a", "x"), set("a", "x")],
        ];
        for found in violation {
            assert_eq!(applied_prefix_len(&answered, &unanswered, &model_after(found)), None, "{found:?}");
        }
    }

    #[test]
    fn multi_is_atomic() {
        let mut model = model_after(&[create("a")]);
        let before = model.clone();
        let missing = set("c", "1");
        let outcome = model.apply(&Write::Multi(vec![set("a", "1"), missing, set("a", "2")]), 0);
        let refused = |code: Code| Outcome::Refused(code as i32);
        let parts = [Code::Ok, Code::NoNode, Code::RuntimeInconsistency].map(refused);
        assert_eq!(outcome, Outcome::Parts(parts.into()));
        assert!(model.matches_state(&before));
        let outcome = model.apply(&Write::Multi(vec![set("a", "1"), create("b"), set("b", "2")]), 0);
        let created = Outcome::Created("/w/b".into());
        assert_eq!(outcome, Outcome::Parts(vec![Outcome::Version(1), created, Outcome::Version(1)]));
    }
}
