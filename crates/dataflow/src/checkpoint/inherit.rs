//! Maps the state in a checkpoint to the operators of a changed version of the job.
//!
//! Invariant: state belongs to the operator with the same uid. Remaining state belongs to the one operator
//! with the same [`StateSemantics`]. If several operators match, none gets it, and unassigned state is
//! reported as lost. State is therefore never misinterpreted. The mapping depends only on the graph and the
//! manifest, so every process computes the same one.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::backfill::superseded_operators;
use super::storage::{CheckpointStorage, RestoredCheckpoint};
use crate::base::error::Error;
use crate::base::ids::CheckpointId;
use crate::graph::JobGraph;
use crate::processing::pacing::stored::{IN_FLIGHT_UID, restoring_operator};
use crate::snapshot::entry::{StateEntry, StateSemantics};
use crate::snapshot::manifest::{Manifest, StoredPlan};

/// Maps uids in the manifest to the uids in the graph that inherit their state. Unchanged uids are omitted.
pub fn state_mapping(graph: &JobGraph, manifest: &Manifest) -> BTreeMap<String, String> {
    let operators = || graph.vertices.iter().flat_map(|vertex| &vertex.operators);
    let graph_uids: BTreeSet<&String> = operators().collect();
    let manifest_uids: BTreeSet<&String> = manifest.operators.iter().collect();
    let is_unmatched = |uid: &&String, others: &BTreeSet<&String>| !others.contains(*uid);
    let mut old: Vec<(&String, &StateSemantics)> = manifest
        .operators
        .iter()
        .filter(|uid| is_unmatched(uid, &graph_uids))
        .filter_map(|uid| manifest.meanings.get_key_value(uid))
        .collect();
    let mut new: Vec<(&String, &StateSemantics)> = operators()
        .filter(|uid| is_unmatched(uid, &manifest_uids))
        .filter_map(|uid| graph.meanings.get_key_value(uid))
        .collect();

    let mut state_mapping = BTreeMap::new();
    let levels = new.iter().map(|(_, meaning)| meaning.ids.len()).max().unwrap_or(0);
    for level in 0..levels {
        let mut uids_by_id: HashMap<&str, (Vec<&String>, Vec<&String>)> = HashMap::new();
        for (uid, meaning) in &old {
            uids_by_id.entry(meaning.ids.get(level).map_or("", String::as_str)).or_default().0.push(uid);
        }
        for (uid, meaning) in &new {
            uids_by_id.entry(meaning.ids.get(level).map_or("", String::as_str)).or_default().1.push(uid);
        }
        uids_by_id.remove("");
        for (from, to) in uids_by_id.into_values() {
            // Operators that differ only in their sources or sinks are matched by their order in the query.
            if from.len() == to.len() && (from.len() == 1 || level == 0) {
                state_mapping.extend(from.into_iter().cloned().zip(to.into_iter().cloned()));
            }
        }

        if level == 0 {
            match_equivalent_operators(graph, manifest, &old, &new, &mut state_mapping);
        }
        let matched_new_uids: BTreeSet<&String> = state_mapping.values().collect();
        old.retain(|(uid, _)| !state_mapping.contains_key(*uid));
        new.retain(|(uid, _)| !matched_new_uids.contains(uid));
    }

    match_migrating_operators(graph, &old, &new, &mut state_mapping);
    state_mapping
}

/// Extends `state_mapping` by each operator that can migrate exactly one state, which no other one can.
fn match_migrating_operators(
    graph: &JobGraph,
    old: &[(&String, &StateSemantics)],
    new: &[(&String, &StateSemantics)],
    state_mapping: &mut BTreeMap<String, String>,
) {
    let Some(info) = graph.plan_info() else { return };
    let mut heirs_by_id: HashMap<&String, Vec<&String>> = HashMap::new();
    for (uid, _) in new {
        for id in info.migrates_from.get(*uid).into_iter().flatten() {
            heirs_by_id.entry(id).or_default().push(uid);
        }
    }

    let mut state_counts: HashMap<&String, usize> = HashMap::new();
    let mut pairs = Vec::new();
    for (uid, state) in old {
        let heirs = state.ids.iter().filter_map(|id| heirs_by_id.get(id));
        let heirs = BTreeSet::from_iter(heirs.flatten().copied());
        for heir in &heirs {
            *state_counts.entry(heir).or_default() += 1;
            if heirs.len() == 1 {
                pairs.push(((*uid).clone(), (*heir).clone()));
            }
        }
    }
    state_mapping.extend(pairs.into_iter().filter(|(_, heir)| state_counts[heir] == 1));
}

/// Extends `state_mapping` by the operators that differ only in the spelling of their query.
fn match_equivalent_operators(
    graph: &JobGraph,
    manifest: &Manifest,
    old: &[(&String, &StateSemantics)],
    new: &[(&String, &StateSemantics)],
    state_mapping: &mut BTreeMap<String, String>,
) {
    let (Some(info), Some(stored)) = (graph.plan_info(), StoredPlan::from_manifest(manifest)) else { return };
    let matched = BTreeSet::from_iter(state_mapping.values());
    let mut unmatched: HashMap<&String, VecDeque<&String>> = HashMap::new();
    for (uid, _) in new.iter().filter(|(uid, _)| !matched.contains(uid)) {
        if let Some(state) = info.canonical_states.get(*uid) {
            unmatched.entry(&state.id).or_default().push_back(uid);
        }
    }

    for (uid, _) in old {
        let Some(state) = stored.canonical_states.get(*uid) else { continue };
        if !state_mapping.contains_key(*uid)
            && let Some(heir) = unmatched.get_mut(&state.id).and_then(VecDeque::pop_front)
        {
            state_mapping.insert((*uid).clone(), heir.clone());
        }
    }
}

/// The old and the new id of each function of equivalent operators, by the operator's uid in the manifest.
fn renamed_functions(
    graph: &JobGraph,
    manifest: &Manifest,
    state_mapping: &BTreeMap<String, String>,
) -> BTreeMap<String, Vec<(String, String)>> {
    let mut renamed = BTreeMap::new();
    let (Some(info), Some(stored)) = (graph.plan_info(), StoredPlan::from_manifest(manifest)) else {
        return renamed;
    };
    for (uid, old) in stored.canonical_states {
        let new = state_mapping.get(&uid).and_then(|new_uid| info.canonical_states.get(new_uid));
        if let Some(new) = new.filter(|new| new.id == old.id) {
            renamed.insert(uid, old.functions.into_iter().zip(new.functions.clone()).collect());
        }
    }
    renamed
}

/// Replaces the uids in a manifest with those of the operators that inherit the state.
fn remap_uids(manifest: &mut Manifest, state_mapping: &BTreeMap<String, String>) {
    let rename = |uid: &mut String| {
        if let Some(new_uid) = state_mapping.get(uid) {
            uid.clone_from(new_uid);
        }
    };
    manifest.operators.iter_mut().chain(&mut manifest.finished).for_each(rename);
    manifest.states.iter_mut().for_each(|state| rename(&mut state.uid));
    for (uid, new_uid) in state_mapping {
        let name = manifest.names.remove(uid);
        let meaning = manifest.meanings.remove(uid);
        manifest.names.extend(name.map(|name| (new_uid.clone(), name)));
        manifest.meanings.extend(meaning.map(|meaning| (new_uid.clone(), meaning)));
    }
}

impl CheckpointStorage {
    /// Like [`CheckpointStorage::read_where`], but maps all uids to those of `graph` before filtering.
    pub(crate) fn read_for_graph(
        &self,
        graph: &JobGraph,
        checkpoint: CheckpointId,
        wanted: impl Fn(&StateEntry) -> bool,
    ) -> Result<RestoredCheckpoint, Error> {
        self.read_parts_for_graph(graph, checkpoint, wanted, None)
    }

    /// Like [`Self::read_for_graph`], but large parts are read lazily, when an operator restores them.
    pub(crate) fn open_for_graph(
        &self,
        graph: &JobGraph,
        checkpoint: CheckpointId,
        wanted: impl Fn(&StateEntry) -> bool,
    ) -> Result<RestoredCheckpoint, Error> {
        self.read_parts_for_graph(graph, checkpoint, wanted, Some(&Arc::new(self.with_own_runtime()?)))
    }

    fn read_parts_for_graph(
        &self,
        graph: &JobGraph,
        checkpoint: CheckpointId,
        wanted: impl Fn(&StateEntry) -> bool,
        lazy_storage: Option<&Arc<Self>>,
    ) -> Result<RestoredCheckpoint, Error> {
        let manifest = self.manifest(checkpoint)?;
        let state_mapping = state_mapping(graph, &manifest);
        if state_mapping.is_empty() {
            return self.read_parts(checkpoint, wanted, lazy_storage);
        }

        let wanted = |entry: &StateEntry| match state_mapping.get(&entry.uid) {
            Some(new_uid) => wanted(&StateEntry { uid: new_uid.clone(), ..entry.clone() }),
            None => wanted(entry),
        };
        let RestoredCheckpoint { mut manifest, segments } =
            self.read_parts(checkpoint, wanted, lazy_storage)?;

        let renamed = renamed_functions(graph, &manifest, &state_mapping);
        remap_uids(&mut manifest, &state_mapping);
        let mut segments = Arc::unwrap_or_clone(segments);
        for segment in &mut segments {
            for (old, new) in renamed.get(&segment.uid).into_iter().flatten() {
                segment.fingerprint = segment.fingerprint.replace(old, new);
            }
            if let Some(new_uid) = state_mapping.get(&segment.uid) {
                segment.uid.clone_from(new_uid);
            }
        }
        Ok(RestoredCheckpoint { manifest, segments: Arc::new(segments) })
    }
}

/// The result of matching a checkpoint's state against a job: which state is restored, lost or starts empty.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct StateCompatibility {
    /// The operators whose state is restored, with the state names.
    pub kept: Vec<String>,
    /// Operators that the job does not have, and the names of their state.
    pub lost: Vec<String>,
    /// The functions that start without state, although their operator restores the rest of its state.
    pub partial: Vec<String>,
    /// The operators that start without state, among those that declare state semantics.
    pub fresh: Vec<String>,
    /// Whether the checkpoint records no state semantics, so that only unchanged operators can be matched.
    pub unexplained: bool,
}

impl StateCompatibility {
    /// Matches the state in `manifest` against the operators of `graph`.
    pub fn of(graph: &JobGraph, manifest: &Manifest) -> Self {
        let state_mapping = state_mapping(graph, manifest);
        let graph_uids: BTreeSet<&String> =
            graph.vertices.iter().flat_map(|vertex| &vertex.operators).collect();
        let mut states: BTreeMap<&String, BTreeSet<&str>> = BTreeMap::new();
        for state in manifest.states.iter().filter(|state| state.uid != IN_FLIGHT_UID) {
            states.entry(&state.uid).or_default().insert(state.state_name());
        }
        // Sort the operators by their position in the query.
        let positions: HashMap<&String, usize> = manifest.operators.iter().zip(0..).collect();
        let mut states: Vec<_> = states.into_iter().collect();
        states.sort_by_cached_key(|(uid, _)| positions.get(*uid).copied());

        // Missing state semantics matter only if the graph declares some. A compiled program declares none,
        // and its operators are matched by uid only.
        let unexplained = manifest.meanings.is_empty() && !graph.meanings.is_empty();
        let mut compatibility = Self { unexplained, ..Self::default() };
        let mut restored_uids: BTreeSet<&String> = state_mapping.values().collect();
        let obsolete = &super::plan::obsolete_state(graph, manifest) | &superseded_operators(graph, manifest);
        let renamed = renamed_functions(graph, manifest, &state_mapping);
        for (uid, names) in states {
            let new_uid = state_mapping.get(uid).unwrap_or(uid);
            let names: Vec<String> = names.into_iter().map(|name| format!("`{name}`")).collect();
            let task = manifest.names.get(uid).map(|task| format!(" in `{task}`")).unwrap_or_default();
            let semantics = manifest.meanings.get(uid).or_else(|| graph.meanings.get(new_uid));
            let what = semantics.map_or_else(|| format!("{uid}{task}"), |meaning| meaning.what.clone());
            let description = format!("{what} ({})", names.join(", "));
            if graph_uids.contains(new_uid) {
                restored_uids.insert(new_uid);
                if let (Some(old), Some(new)) = (manifest.meanings.get(uid), graph.meanings.get(new_uid))
                    && !renamed.contains_key(uid)
                {
                    let is_stored = |id: &String| old.functions.contains_key(id);
                    let has_state =
                        |id| is_stored(id) || new.narrower_functions.get(id).is_some_and(is_stored);
                    let gained = new.functions.iter().filter(|(id, _)| !has_state(id));
                    compatibility
                        .partial
                        .extend(gained.map(|(_, function)| format!("{function} in {}", new.what)));
                }
                compatibility.kept.push(description);
            } else if !obsolete.contains(uid) {
                compatibility.lost.push(description);
            }
        }

        compatibility.lost.extend(lost_in_flight_rows(graph, manifest));

        let manifest_uids: BTreeSet<&String> = manifest.operators.iter().collect();
        let operators = graph.vertices.iter().flat_map(|vertex| &vertex.operators);
        let is_fresh = |uid: &&String| !restored_uids.contains(*uid) && !manifest_uids.contains(*uid);
        let fresh = operators.filter(is_fresh).filter_map(|uid| graph.meanings.get(uid));
        compatibility.fresh = fresh.map(|meaning| meaning.what.clone()).collect();
        compatibility
    }
}

/// Describes the input queues of an unaligned checkpoint that no operator of `graph` can restore.
pub(crate) fn lost_in_flight_rows(graph: &JobGraph, manifest: &Manifest) -> BTreeSet<String> {
    let superseded = superseded_operators(graph, manifest);
    let is_lost = |entry: &&StateEntry| {
        entry.uid == IN_FLIGHT_UID
            && !superseded.contains(&entry.name)
            && graph.pacing().and_then(|plan| restoring_operator(plan, manifest, entry)).is_none()
    };
    let describe = |entry: &StateEntry| {
        let task = manifest.names.get(&entry.name).unwrap_or(&entry.name);
        format!("the in-flight rows of an unaligned checkpoint in `{task}` (a savepoint has none)")
    };
    manifest.states.iter().filter(is_lost).map(describe).collect()
}

impl fmt::Display for StateCompatibility {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lists = [
            ("kept", &self.kept),
            ("lost", &self.lost),
            ("begins empty", &self.partial),
            ("begins without state", &self.fresh),
        ];
        for (name, pieces) in lists {
            for piece in pieces {
                writeln!(f, "{name}: {piece}")?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::graph::Vertex;
    use crate::snapshot::entry::StateKind;
    use crate::snapshot::manifest::tests::manifest;

    /// Operator uids, each with the ids of its state semantics.
    type Operators<'a> = &'a [(&'a str, &'a [&'a str])];

    /// A test case: the change, the operators before and after it, and the expected state mapping.
    type Case<'a> = (&'a str, Operators<'a>, Operators<'a>, &'a [(&'a str, &'a str)]);

    fn state_semantics((uid, ids): &(&str, &[&str])) -> (String, StateSemantics) {
        let ids = ids.iter().map(ToString::to_string).collect();
        (
            (*uid).to_owned(),
            StateSemantics { ids, what: format!("what {uid} does"), ..StateSemantics::default() },
        )
    }

    fn graph(operators: Operators<'_>) -> JobGraph {
        let mut graph = JobGraph::new(128);
        let vertex = |(uid, _): &(&str, _)| Vertex::new((*uid).to_owned(), (*uid).to_owned(), 1);
        graph.vertices = operators.iter().map(vertex).collect();
        graph.meanings = operators.iter().map(state_semantics).collect();
        graph
    }

    fn state_entry(uid: &str) -> StateEntry {
        StateEntry {
            uid: uid.to_owned(),
            name: "s".into(),
            kind: StateKind::List,
            fingerprint: String::new(),
            key_groups: (0, 0),
            object: String::new(),
            offset: 0,
            length: 0,
            crc32: 0,
            rows: None,
            content: crate::snapshot::entry::EntryContent::Frames,
        }
    }

    fn manifest_of(operators: Operators<'_>) -> Manifest {
        Manifest {
            operators: operators.iter().map(|(uid, _)| (*uid).to_owned()).collect(),
            meanings: operators.iter().map(state_semantics).collect(),
            states: operators.iter().map(|(uid, _)| state_entry(uid)).collect(),
            ..manifest()
        }
    }

    #[test]
    fn state_is_mapped_to_the_only_operator_with_equal_semantics() {
        let cases: &[Case<'_>] = &[
            ("the uid comes first", &[("a", &["x"]), ("b", &["y"])], &[("a", &["y"]), ("c", &["x"])], &[]),
            ("another option", &[("a", &["x", "X"])], &[("b", &["x", "X"])], &[("a", "b")]),
            ("another filter", &[("a", &["x", "X"])], &[("b", &["y", "X"])], &[("a", "b")]),
            ("another key", &[("a", &["x", "X"])], &[("b", &["y", "Y"])], &[]),
            (
                "a twin is added, and the exact one goes on",
                &[("a", &["x", "X"])],
                &[("t", &["y", "X"]), ("b", &["x", "X"])],
                &[("a", "b")],
            ),
            ("any of two", &[("a", &["x", "X"])], &[("b", &["y", "X"]), ("c", &["z", "X"])], &[]),
            (
                "twins but for their options",
                &[("a", &["x"]), ("b", &["x"])],
                &[("c", &["x"]), ("d", &["x"])],
                &[("a", "c"), ("b", "d")],
            ),
            (
                "twins but for their filters",
                &[("a", &["1", "X"]), ("b", &["2", "X"])],
                &[("c", &["3", "X"]), ("d", &["4", "X"])],
                &[],
            ),
            ("nothing is known of them", &[("a", &[])], &[("b", &[])], &[]),
        ];
        for (case, old, new, expected) in cases {
            let found = state_mapping(&graph(new), &manifest_of(old));
            let expected: BTreeMap<String, String> =
                expected.iter().map(|(a, b)| ((*a).to_owned(), (*b).to_owned())).collect();
            assert_eq!(found, expected, "{case}");
        }
    }

    #[test]
    fn compatibility_report_lists_restored_and_lost_state() {
        let old: Operators<'_> = &[("a", &["x"]), ("b", &["y"]), ("c", &["z"])];
        let new: Operators<'_> = &[("a", &["x"]), ("d", &["y"]), ("e", &["w"])];
        let fit = StateCompatibility::of(&graph(new), &manifest_of(old)).to_string();
        let expected = "kept: what a does (`s`)\nkept: what b does (`s`)\nlost: what c does (`s`)\n\
                        begins without state: what e does\n";
        assert_eq!(fit, expected);
    }
}
