//! Completes the findings for the start decision, and assigns the sinks of the new version to generations. The two
//! depend on each other, because a backfill can change the state that its sink shared with others.
//!
//! Invariant: a keyed sink keeps its state only if its rows are unchanged, and all of that state is restored.

use std::collections::{BTreeMap, BTreeSet};

use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::api::source::SourceProgress;
use streamkeeper_dataflow::checkpoint::backfill::{
    has_unpublished_backfill, inheriting_operators, unneeded_operators,
};
use streamkeeper_dataflow::config::Choice;
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::snapshot::generations::{Backfill, FIRST_GENERATION, Generations};
use streamkeeper_dataflow::snapshot::manifest::Manifest;
use streamkeeper_dataflow::snapshot::predecessors::Version;
use streamkeeper_dataflow::snapshot::sink_results::SinkResult;
use streamkeeper_start::decision::{Backfills, Decision, SinkFindings, Start};
use streamkeeper_start::findings::mark_empty_operators;
use streamkeeper_start::sink_change::{SinkAction, SinkChange};

use crate::job_files::files_of;
use crate::jobmanager::documents::shadow_spec::BackfillVersion;
use crate::plan_version::{generations, store_generations, store_planned};
use crate::planner::JobPlan;
use crate::process_planner::ProcessPlanner;

const UDF_PARAMETERS_KEY: &str = "pipeline.global-job-parameters";

/// The current version of a job, with indexes that keep its analysis linear in the number of sinks.
pub(super) struct CurrentVersion<'a> {
    spec: &'a JobSpec,
    graph: &'a JobGraph,
    generations: Generations,
    sinks: BTreeMap<&'a str, &'a SinkResult>,
    /// The positions of the sinks that read each table.
    readers: BTreeMap<&'a String, Vec<usize>>,
}

impl<'a> CurrentVersion<'a> {
    pub(super) fn new(spec: &'a JobSpec, graph: &'a JobGraph) -> Self {
        let mut readers: BTreeMap<&String, Vec<usize>> = BTreeMap::new();
        for (position, sink) in results(graph).iter().enumerate() {
            for input in &sink.inputs {
                readers.entry(input).or_default().push(position);
            }
        }
        Self { spec, graph, generations: generations(spec), sinks: results_by_name(graph), readers }
    }

    /// The last of the sinks that share the most inputs with `new`.
    fn neighbour(&self, new: &SinkResult) -> Option<&'a SinkResult> {
        let sinks = results(self.graph);
        let readers = new.inputs.iter().filter_map(|input| self.readers.get(input)).flatten().copied();
        let best = readers.max_by_key(|at| (sinks[*at].inputs.intersection(&new.inputs).count(), *at));
        best.map(|at| &sinks[at]).or(sinks.last())
    }
}

/// Adds the other writers of the new version's tables to its findings.
pub(super) type WriterSearch<'a> = &'a dyn Fn(&mut [SinkFindings]) -> Result<(), String>;

/// The state that a job continues, and the circumstances of its start.
pub(super) struct Analysis<'a> {
    pub(super) planner: &'a ProcessPlanner,
    /// The version that runs until a backfill takes over.
    pub(super) old: CurrentVersion<'a>,
    /// The version that has written the state. In an upgrade, that is `old`.
    pub(super) previous: Version<'a>,
    pub(super) checkpoint: Option<&'a Manifest>,
    /// Describes the operators whose state the new version restores. A running job takes a checkpoint first.
    pub(super) restored: Option<&'a Manifest>,
    /// Reads the progress of the sources from the latest checkpoint.
    pub(super) read_progress: &'a dyn Fn() -> Result<Vec<SourceProgress>, String>,
    pub(super) find_writers: WriterSearch<'a>,
    /// The targets that a failed takeover has written, or a restore has not reverted.
    pub(super) mixed_targets: &'a BTreeSet<String>,
    pub(super) choice: &'a Choice,
    pub(super) backfills: Backfills<'a>,
    /// The id for a new generation.
    pub(super) generation: String,
}

/// The result of an [`Analysis`].
pub(super) struct NextVersion {
    pub(super) spec: JobSpec,
    pub(super) graph: JobGraph,
    pub(super) decision: Decision,
    pub(super) backfilled_targets: BTreeSet<String>,
}

pub(super) fn results(graph: &JobGraph) -> &[SinkResult] {
    graph.plan_info().map_or(&[], |info| &info.results)
}

fn results_by_name(graph: &JobGraph) -> BTreeMap<&str, &SinkResult> {
    results(graph).iter().map(|sink| (sink.name.as_str(), sink)).collect()
}

/// Identifies the files and parameters of a job's UDFs.
pub(super) fn udf_digest(spec: &JobSpec) -> Result<String, String> {
    let files = BTreeSet::from_iter(files_of(spec)?.into_iter().map(|file| file.chunks));
    let text = serde_json::json!([files, spec.configuration.get(UDF_PARAMETERS_KEY)]).to_string();
    Ok(format!("{:032x}", xxhash_rust::xxh3::xxh3_128(text.as_bytes())))
}

/// Adds the [`udf_digest`] to the findings about each of the job's `sinks` that calls a UDF.
pub(super) fn identify_udfs(
    spec: &JobSpec,
    sinks: &[SinkResult],
    findings: &mut [SinkFindings],
) -> Result<(), String> {
    let digest = udf_digest(spec)?;
    for (sink, found) in sinks.iter().zip(findings) {
        found.udfs = sink.calls_udf.then(|| digest.clone());
    }
    Ok(())
}

fn is_backfilled(change: &SinkChange) -> bool {
    change.action == SinkAction::Backfill
}

impl Analysis<'_> {
    /// Analyzes the start of `spec`, which has inherited the current plan. `findings` are those about its sinks.
    pub(super) fn run(
        &self,
        spec: &JobSpec,
        plan: &JobPlan,
        mut findings: Vec<SinkFindings>,
    ) -> Result<NextVersion, String> {
        let sinks = results(&plan.graph);
        let decide = |findings: &[SinkFindings]| {
            let start = Start {
                sinks,
                findings,
                previous: Some(self.previous),
                choice: self.choice,
                backfills: self.backfills,
            };
            start.decide()
        };
        let changes = decide(&findings)?.changes;
        self.find_hidden_differences(spec, sinks, &changes, &mut findings)?;

        // A materialized table is recomputed by a new refresh job, and has no other writer.
        let is_table = spec.role().is_table();
        let mut knows_writers = is_table;
        let mut next = spec.clone();
        let mut graph = plan.graph.clone();
        let mut pinned_sinks = BTreeSet::from_iter(self.old.generations.pinned_columns.keys().cloned());
        // Each round adds a finding or pins a sink, so the loop ends.
        let mut decision = loop {
            let decision = decide(&findings)?;
            let changes = &decision.changes;
            if !knows_writers
                && changes.iter().any(|change| is_backfilled(change) || change.action == SinkAction::Refuse)
            {
                knows_writers = true;
                (self.find_writers)(&mut findings)?;
                continue;
            }

            if !is_table {
                next = spec.clone();
                store_generations(&mut next, &self.assign_generations(sinks, changes, &pinned_sinks));
                graph = if next == *spec { plan.graph.clone() } else { self.planner.plan(&next)?.graph };
                store_planned(&mut next, &graph);
            }
            if self.find_lost_state(&graph, changes, &mut findings, &mut pinned_sinks) {
                continue;
            }
            if self.restored.is_some_and(|restored| mark_empty_operators(&graph, restored, &mut findings)) {
                continue;
            }
            if !self.find_gaps(&next, &graph, changes, &mut findings)? {
                break decision;
            }
        };

        let mut backfilled_targets = BTreeSet::new();
        for (sink, change) in
            sinks.iter().zip(&mut decision.changes).filter(|(_, change)| is_backfilled(change))
        {
            change.deletes_other_rows &= !is_table;
            backfilled_targets.insert(sink.target.clone());
        }
        Ok(NextVersion { spec: next, graph, decision, backfilled_targets })
    }

    fn predecessor(&self, change: &SinkChange) -> Option<&SinkResult> {
        self.old.sinks.get(change.previous.as_deref()?).copied()
    }

    /// Finds the sinks that differ from their result although their SQL is unchanged.
    fn find_hidden_differences(
        &self,
        spec: &JobSpec,
        sinks: &[SinkResult],
        changes: &[SinkChange],
        findings: &mut [SinkFindings],
    ) -> Result<(), String> {
        identify_udfs(spec, sinks, findings)?;

        // A restored job publishes the backfill of its spec by itself.
        let old = &self.old.generations;
        let is_unpublished = self.backfills == Backfills::BeforeWriting
            && self.checkpoint.is_none_or(|manifest| has_unpublished_backfill(self.old.graph, manifest));
        let unpublished =
            old.backfill.as_ref().filter(|_| is_unpublished).map(|backfill| &*backfill.generation);

        for ((sink, change), found) in sinks.iter().zip(changes).zip(findings) {
            let is_mixed = self.mixed_targets.contains(&sink.target);
            found.was_written = old.former_targets.contains(&sink.address)
                || (is_mixed && self.predecessor(change).is_none_or(|old| old.target != sink.target));

            let generation = change.previous.as_ref().map(|name| old.of_sink(name));
            if is_mixed {
                found.doubt = Some("it may hold rows of another version or run".to_owned());
            } else if unpublished.is_some() && generation == unpublished {
                found.doubt = Some("an earlier backfill did not complete".to_owned());
            }
        }
        Ok(())
    }

    /// The scans of `pinned_sinks`, which are names in the current version, keep their columns.
    fn assign_generations(
        &self,
        sinks: &[SinkResult],
        changes: &[SinkChange],
        pinned_sinks: &BTreeSet<String>,
    ) -> Generations {
        let old = &self.old.generations;
        let mut next = Generations {
            sinks: BTreeMap::new(),
            backfill: None,
            pinned_columns: BTreeMap::new(),
            ..old.clone()
        };
        for (sink, change) in sinks.iter().zip(changes) {
            let generation = if change.action == SinkAction::Backfill {
                let backfill = next.backfill.get_or_insert_with(|| Backfill {
                    generation: self.generation.clone(),
                    is_shadow: false,
                    replaced_sinks: BTreeSet::new(),
                });
                if change.deletes_other_rows {
                    backfill.replaced_sinks.insert(sink.name.clone());
                }
                &self.generation
            } else {
                // A new sink continues where the job has already read the most of its inputs.
                self.predecessor(change)
                    .or_else(|| self.old.neighbour(sink))
                    .map_or(FIRST_GENERATION, |sink| old.of_sink(&sink.name))
            };
            if change.action != SinkAction::Backfill
                && let Some(old) = self.predecessor(change).filter(|old| pinned_sinks.contains(&old.name))
            {
                next.pinned_columns.insert(sink.name.clone(), old.scanned_columns.clone());
            }
            if generation != FIRST_GENERATION {
                next.sinks.insert(sink.name.clone(), generation.to_owned());
            }
        }
        if self.checkpoint.is_none() {
            next.undo_targets = self.continued_undo_logs(sinks, changes);
        }
        let assigned = BTreeSet::from_iter(next.sinks.values());
        next.decisions.retain(|generation, _| assigned.contains(generation));

        let targets = BTreeSet::from_iter(sinks.iter().map(|sink| &sink.target));
        for former in results(self.old.graph).iter().filter(|old| old.obstacle.is_none()) {
            if !targets.contains(&former.target) {
                next.former_targets.insert(former.address.clone());
            }
        }

        let skips_rows = |sinks: &[SinkResult]| sinks.iter().any(|sink| sink.skips_bad_rows);
        next.has_skipped_rows |= skips_rows(results(self.old.graph)) && !skips_rows(sinks);

        let retired = self.retired_operators(changes);
        if !retired.is_empty() || next != *old {
            next.retired_operators = retired;
        }
        next
    }

    /// Links each unchanged INSERT to the undo log of its predecessor, which no checkpoint can pass on.
    fn continued_undo_logs(&self, sinks: &[SinkResult], changes: &[SinkChange]) -> BTreeMap<String, String> {
        let inherited = &self.old.generations.undo_targets;
        let mut links = BTreeMap::new();
        for (sink, change) in
            sinks.iter().zip(changes).filter(|(_, change)| change.action == SinkAction::Keep)
        {
            let Some(old) = self.predecessor(change) else { continue };
            let mut replaced = old.undo_targets.iter().filter(|target| !sink.undo_targets.contains(target));
            for target in &sink.undo_targets {
                let previous = if old.undo_targets.contains(target) {
                    target
                } else {
                    replaced.next().unwrap_or(target)
                };
                links.insert(target.clone(), inherited.get(previous).unwrap_or(previous).clone());
            }
        }
        links.retain(|target, previous| target != previous);
        links
    }

    /// The operators that serve only backfilled sinks, or removed sinks that a backfill could rebuild.
    fn retired_operators(&self, changes: &[SinkChange]) -> BTreeSet<String> {
        let mut retired = BTreeSet::new();
        let mut needed = BTreeSet::new();
        for change in changes {
            let Some(old) = self.predecessor(change) else { continue };
            let is_rebuildable = change.action == SinkAction::Remove
                && old.obstacle.is_none()
                && *self.choice != Choice::FromNow;
            if is_rebuildable || change.action == SinkAction::Backfill {
                retired.extend(old.operators.iter().cloned());
            } else {
                needed.extend(old.operators.iter().cloned());
            }
        }

        // The checkpoint has other uids if the current version has not completed one.
        if !retired.is_empty()
            && let Some(manifest) = self.checkpoint
        {
            retired.extend(unneeded_operators(self.old.graph, &needed, manifest));
        }
        &retired - &needed
    }

    /// Finds the unchanged sinks whose state `graph` cannot restore, and returns whether there were any. Such a sink
    /// first pins its scans, which may have read further columns for another INSERT, and is then backfilled. If it
    /// cannot be, the check of the checkpoint reports the lost state.
    fn find_lost_state(
        &self,
        graph: &JobGraph,
        changes: &[SinkChange],
        findings: &mut [SinkFindings],
        pinned_sinks: &mut BTreeSet<String>,
    ) -> bool {
        // A move to another plan version is meant to keep the state, or else to be rejected.
        let version = |graph: &JobGraph| graph.plan_info().map(|info| info.record.version);
        if version(graph) != version(self.old.graph) {
            return false;
        }

        let heirs = inheriting_operators(self.old.graph, graph);
        let heir = |uid: &String| heirs.get(uid).unwrap_or(uid).clone();
        let sinks = results_by_name(graph);
        let mut has_found = false;
        for (change, found) in
            changes.iter().zip(findings).filter(|(change, _)| change.action == SinkAction::Keep)
        {
            let new = sinks.get(change.sink.as_str()).copied();
            if let Some((old, new)) = self.predecessor(change).zip(new)
                && BTreeSet::from_iter(old.stateful_operators.iter().map(heir)) != new.stateful_operators
            {
                if old.scanned_columns != new.scanned_columns && pinned_sinks.insert(old.name.clone()) {
                    has_found = true;
                } else if (new.obstacle.is_none() || self.old.spec.role().is_table())
                    && found.change.is_none()
                {
                    found.change = Some("the new plan cannot restore its state".to_owned());
                    has_found = true;
                }
            }
        }
        has_found
    }

    /// Finds the backfills whose input is no longer complete. Returns whether there were any.
    fn find_gaps(
        &self,
        next: &JobSpec,
        graph: &JobGraph,
        changes: &[SinkChange],
        findings: &mut [SinkFindings],
    ) -> Result<bool, String> {
        if !changes.iter().any(is_backfilled) {
            return Ok(false);
        }

        let version = BackfillVersion { planner: self.planner, spec: next, graph };
        let gaps = version.input_gaps((self.read_progress)()?)?;
        let mut has_found = false;
        for (change, found) in changes.iter().zip(findings).filter(|(change, _)| is_backfilled(change)) {
            found.gap = change.inputs.iter().find_map(|table| gaps.get(table)).cloned();
            has_found |= found.gap.is_some();
        }
        Ok(has_found)
    }
}
