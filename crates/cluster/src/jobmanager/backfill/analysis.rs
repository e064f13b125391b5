//! Chooses how an upgrade treats each sink, and assigns the sinks of the new version to generations.
//!
//! Invariant: a keyed sink keeps its state only if its rows are unchanged, and all of that state is restored.

use std::collections::{BTreeMap, BTreeSet};

use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::checkpoint::backfill::{
    SourceProgress, has_unpublished_backfill, inheriting_operators, unneeded_operators,
};
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::snapshot::generations::{Backfill, FIRST_GENERATION, Generations};
use streamkeeper_dataflow::snapshot::manifest::Manifest;
use streamkeeper_dataflow::snapshot::sink_results::{SinkAction, SinkChange, SinkResult, compare_sinks};

use crate::job_files::files_of;
use crate::jobmanager::documents::shadow_spec::BackfillVersion;
use crate::plan_version::{generations, store_generations, store_planned};
use crate::planner::{JobPlan, Planner};
use crate::spec_details::event_time_reset;

const UDF_PARAMETERS_KEY: &str = "pipeline.global-job-parameters";

/// Which keyed sinks an upgrade backfills.
#[derive(PartialEq, Eq)]
pub(crate) enum BackfillScope {
    /// None: changes apply from now on.
    None,
    Changed,
    /// The changed sinks, and these. A name may omit its catalog and database.
    Named(Vec<String>),
    All,
}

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

/// The current version of a job, and the circumstances of its upgrade.
pub(super) struct Analysis<'a> {
    pub(super) planner: &'a dyn Planner,
    pub(super) old: CurrentVersion<'a>,
    pub(super) checkpoint: Option<&'a Manifest>,
    /// Reads the progress of the sources from the latest checkpoint.
    pub(super) read_progress: &'a dyn Fn() -> Result<Vec<SourceProgress>, String>,
    /// The targets that a failed takeover has written, or a restore has not reverted.
    pub(super) mixed_targets: &'a BTreeSet<String>,
    /// The ids of the other running jobs, by the address of each table that they write.
    pub(super) other_writers: BTreeMap<String, String>,
    pub(super) scope: BackfillScope,
    /// The id for a new generation.
    pub(super) generation: String,
}

/// The result of an [`Analysis`].
pub(super) struct NextVersion {
    pub(super) spec: JobSpec,
    pub(super) plan: JobPlan,
    pub(super) sinks: Vec<SinkChange>,
    pub(super) backfilled_targets: BTreeSet<String>,
}

pub(super) fn results(graph: &JobGraph) -> &[SinkResult] {
    graph.plan_info().map_or(&[], |info| &info.results)
}

fn results_by_name(graph: &JobGraph) -> BTreeMap<&str, &SinkResult> {
    results(graph).iter().map(|sink| (sink.name.as_str(), sink)).collect()
}

fn backfilled(changes: &mut [SinkChange]) -> impl Iterator<Item = &mut SinkChange> {
    changes.iter_mut().filter(|change| change.action == SinkAction::Backfill)
}

impl Analysis<'_> {
    /// Analyzes the upgrade to `spec`, which has inherited the current plan.
    pub(super) fn run(&self, spec: &JobSpec) -> Result<NextVersion, String> {
        let plan = self.planner.plan(spec)?;
        let sinks = results(&plan.graph);
        let mut changes = compare_sinks(results(self.old.graph), sinks);
        self.invalidate_unequal_sinks(spec, sinks, &mut changes)?;
        self.invalidate_requested_sinks(sinks, &mut changes)?;

        // Moving a sink to a new generation can change the state that it shared with the others.
        let mut next = spec.clone();
        let mut graph = plan.graph.clone();
        // With these options, the user has chosen to continue from the restored state.
        let accepts_differences = plan.settings.allow_non_restored_state || event_time_reset(spec).is_some();
        let is_table = spec.role().is_table();
        let mut pinned_sinks = BTreeSet::from_iter(self.old.generations.pinned_columns.keys().cloned());
        loop {
            self.rule_out_backfills(sinks, &mut changes, accepts_differences);
            // A materialized table is recomputed by a new refresh job instead, from the same inputs.
            if is_table && self.refuse_gaps(&next, &graph, &mut changes)? {
                continue;
            }
            if is_table {
                break;
            }

            next = spec.clone();
            store_generations(&mut next, &self.assign_generations(sinks, &changes, &pinned_sinks));
            graph = if next == *spec { plan.graph.clone() } else { self.planner.plan(&next)?.graph };
            store_planned(&mut next, &graph);
            if !self.invalidate_lost_state(&graph, &mut changes, &mut pinned_sinks)
                && !self.refuse_gaps(&next, &graph, &mut changes)?
            {
                break;
            }
        }

        let mut backfilled_targets = BTreeSet::new();
        for (sink, change) in sinks.iter().zip(&mut changes) {
            if change.action == SinkAction::Backfill {
                change.deletes_other_rows = !is_table && self.has_written(sink, change);
                backfilled_targets.insert(sink.target.clone());
            }
        }
        Ok(NextVersion { spec: next, plan: JobPlan { graph, ..plan }, sinks: changes, backfilled_targets })
    }

    fn is_from_now(&self) -> bool {
        self.scope == BackfillScope::None
    }

    fn predecessor(&self, change: &SinkChange) -> Option<&SinkResult> {
        self.old.sinks.get(change.previous.as_deref()?).copied()
    }

    /// Invalidates the sinks that differ from their result although their SQL is unchanged.
    fn invalidate_unequal_sinks(
        &self,
        spec: &JobSpec,
        sinks: &[SinkResult],
        changes: &mut [SinkChange],
    ) -> Result<(), String> {
        let code =
            |spec| files_of(spec).map(|files| BTreeSet::from_iter(files.into_iter().map(|file| file.chunks)));
        let has_other_udfs = code(spec)? != code(self.old.spec)?
            || spec.configuration.get(UDF_PARAMETERS_KEY)
                != self.old.spec.configuration.get(UDF_PARAMETERS_KEY);

        let old = &self.old.generations;
        let is_unpublished =
            self.checkpoint.is_none_or(|manifest| has_unpublished_backfill(self.old.graph, manifest));
        let unpublished = match &old.backfill {
            Some(backfill) if is_unpublished => Some(&*backfill.generation),
            _ => None,
        };

        for (sink, change) in
            sinks.iter().zip(changes).filter(|(_, change)| change.action == SinkAction::Keep)
        {
            let generation = change.previous.as_ref().map(|name| old.of_sink(name));
            if self.mixed_targets.contains(&sink.target) {
                change.invalidate(sink, "it may hold rows of another version or run");
            } else if generation == unpublished {
                change.invalidate(sink, "an earlier backfill did not complete");
            } else if sink.calls_udf && has_other_udfs {
                change.invalidate(sink, "the files or parameters of the job's UDFs have changed");
            } else if self.scope == BackfillScope::All && !sink.is_append_only {
                change.invalidate(sink, "a reread was requested");
            }
        }
        Ok(())
    }

    fn invalidate_requested_sinks(
        &self,
        sinks: &[SinkResult],
        changes: &mut [SinkChange],
    ) -> Result<(), String> {
        let BackfillScope::Named(names) = &self.scope else { return Ok(()) };
        for name in names {
            let suffix = format!(".{name}");
            let mut named = sinks
                .iter()
                .zip(&mut *changes)
                .filter(|(sink, _)| sink.name == *name || sink.name.ends_with(&suffix));
            let (Some((sink, change)), None) = (named.next(), named.next()) else {
                return Err(format!(
                    "cannot reread `{name}`: it must name exactly one of the sinks that --dry-run lists"
                ));
            };
            if sink.is_append_only {
                return Err(format!(
                    "cannot reread `{name}`: the sink is append-only, so its rows cannot be replaced"
                ));
            }
            change.invalidate(sink, "a reread was requested");
        }
        Ok(())
    }

    /// Whether the job has written to the sink's target, so that a backfill must delete rows from it.
    fn has_written(&self, sink: &SinkResult, change: &SinkChange) -> bool {
        self.predecessor(change).is_some_and(|old| old.target == sink.target)
            || self.mixed_targets.contains(&sink.target)
            || self.old.generations.former_targets.contains(&sink.address)
    }

    /// Applies the user's choice, and refuses the backfills that would delete the rows of another writer.
    fn rule_out_backfills(
        &self,
        sinks: &[SinkResult],
        changes: &mut [SinkChange],
        accepts_differences: bool,
    ) {
        let mut writers: BTreeMap<&String, Vec<&SinkResult>> = BTreeMap::new();
        for sink in sinks {
            writers.entry(&sink.address).or_default().push(sink);
        }

        for (sink, change) in sinks.iter().zip(changes) {
            if change.action == SinkAction::Backfill && !self.is_from_now() {
                let sibling = writers[&sink.address].iter().find(|other| other.name != sink.name);
                let other_job = self.other_writers.get(&sink.address).map(|job| format!("job {job}"));
                let other_writer = sibling.map(|sibling| format!("sink {}", sibling.name)).or(other_job);
                if let Some(writer) = other_writer
                    && self.has_written(sink, change)
                {
                    change.refuse(&format!(
                        "a backfill would delete the rows that {writer} writes to the same table"
                    ));
                }
            }

            let is_overridden = match change.action {
                SinkAction::Backfill => self.is_from_now(),
                SinkAction::Refuse => self.is_from_now() || accepts_differences,
                _ => false,
            };
            if is_overridden {
                change.action = SinkAction::FromNow;
                change.reason += "; its existing rows are not corrected";
                change.inputs.clear();
            }
        }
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
                if self.has_written(sink, change) {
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
            let is_rebuildable =
                change.action == SinkAction::Remove && old.obstacle.is_none() && !self.is_from_now();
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
    fn invalidate_lost_state(
        &self,
        graph: &JobGraph,
        changes: &mut [SinkChange],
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
        let mut has_invalidated = false;
        for change in changes.iter_mut().filter(|change| change.action == SinkAction::Keep) {
            let new = sinks.get(change.sink.as_str()).copied();
            if let Some((old, new)) = self.predecessor(change).zip(new)
                && BTreeSet::from_iter(old.stateful_operators.iter().map(heir)) != new.stateful_operators
            {
                if old.scanned_columns != new.scanned_columns && pinned_sinks.insert(old.name.clone()) {
                    has_invalidated = true;
                } else if new.obstacle.is_none() {
                    change.invalidate(new, "the new plan cannot restore its state");
                    has_invalidated = true;
                }
            }
        }
        has_invalidated
    }

    /// Refuses the backfills whose input is no longer complete. Returns whether there were any.
    fn refuse_gaps(
        &self,
        next: &JobSpec,
        graph: &JobGraph,
        changes: &mut [SinkChange],
    ) -> Result<bool, String> {
        if backfilled(changes).next().is_none() {
            return Ok(false);
        }

        let version = BackfillVersion { planner: self.planner, spec: next, graph };
        let gaps = version.input_gaps((self.read_progress)()?)?;
        let mut has_refused = false;
        for change in backfilled(changes) {
            if let Some(gap) = change.inputs.iter().find_map(|table| gaps.get(table)) {
                change.refuse(gap);
                has_refused = true;
            }
        }
        Ok(has_refused)
    }
}
