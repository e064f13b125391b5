//! Records the optimizer's choices that do not follow from the query text, and replays them.
//!
//! Statistics change, and each process of a cluster may see different files. A job's state, however, fits
//! only one join order. The first planning of a job therefore records each choice, and all later plannings
//! repeat it: on a TaskManager, after a restart, and in an upgrade.
//!
//! A choice is stored under the [`shape`] of the plan that it concerns, which survives changed filters, columns and
//! table options.
//!
//! Invariant: a replay reads no statistics. Where it finds no stored choice, it plans without statistics.

use std::collections::{BTreeMap, HashMap};

use crate::plan::digest::{digest, fingerprint, list, quoted};
use crate::plan::{Node, Plan};

/// The key that marks a job with joins as planned, even if no choice had to be made.
const PLANNED_MARKER_KEY: &str = "planned";

/// The number of hexadecimal digits of a shape's fingerprint in a key. Keys are short because all of them are
/// stored in the job's spec in ZooKeeper.
const KEY_DIGITS: usize = 16;

/// The optimizer's choices for one job, which are either being recorded or replayed.
pub(super) struct Decisions {
    choices: BTreeMap<String, String>,
    is_replay: bool,
    /// For each key, the digests of the plans that needed a decision under it, in order of occurrence.
    occurrences: HashMap<String, Vec<String>>,
}

impl Decisions {
    pub(super) fn new(stored: BTreeMap<String, String>) -> Self {
        Self { is_replay: !stored.is_empty(), choices: stored, occurrences: HashMap::new() }
    }

    pub(super) fn to_map(&self) -> BTreeMap<String, String> {
        self.choices.clone()
    }

    pub(super) fn is_replay(&self) -> bool {
        self.is_replay
    }

    /// Makes the next planning a replay of the stored decisions, so that a changed query does not reorder its
    /// unchanged joins.
    pub(super) fn mark_as_planned(&mut self) {
        self.choices.entry(PLANNED_MARKER_KEY.to_owned()).or_default();
    }

    /// Whether `rewrite` may be applied to the plans of this shape. A new job always allows it. A replay
    /// allows it only if the first planning applied it.
    pub(super) fn allows(&mut self, rewrite: &str, shape: &str) -> bool {
        let key = key(rewrite, shape);
        if self.is_replay {
            return self.choices.contains_key(&key);
        }
        self.choices.insert(key, String::new());
        true
    }

    /// Returns the stored choice for `plan`. For a new job, first calls `choose` and stores its result.
    /// Different plans of the same shape are numbered in their order of occurrence in the job.
    pub(super) fn decide(
        &mut self,
        subject: &str,
        shape: &str,
        plan: &Plan,
        choose: impl FnOnce() -> Option<String>,
    ) -> Option<String> {
        let mut key = key(subject, shape);
        let digest = digest(plan);

        let digests = self.occurrences.entry(key.clone()).or_default();
        let seen_at = digests.iter().position(|seen| *seen == digest);
        let occurrence = seen_at.unwrap_or(digests.len());
        if seen_at.is_none() {
            digests.push(digest);
        }

        if occurrence > 0 {
            key += &format!("-{occurrence}");
        }

        if !self.is_replay
            && seen_at.is_none()
            && let Some(choice) = choose()
        {
            self.choices.insert(key.clone(), choice);
        }
        self.choices.get(&key).cloned()
    }
}

fn key(subject: &str, shape: &str) -> String {
    format!("{subject}-{}", &fingerprint(shape)[..KEY_DIGITS])
}

/// Identifies a plan by the tables that it reads, and the order in which it combines them.
pub(super) fn shape(plan: &Plan) -> String {
    #[derive(Clone)]
    struct Shape(String);

    if let Node::Scan { table, .. } = &plan.node {
        return quoted(&table.state_name());
    }
    let inputs = plan.input_refs().into_iter().map(|input| input.property(|input| Shape(shape(input))).0);
    let mut inputs: Vec<String> = inputs.collect();
    if inputs.len() == 1 { inputs.swap_remove(0) } else { fingerprint(&list(inputs.into_iter())) }
}
