//! Gathers what the [start decision](crate::decision) needs from the tables' servers and from the restored
//! state. Nothing here changes either.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::path::Path;

use streamkeeper_dataflow::base::concurrent::map_concurrently;
use streamkeeper_dataflow::base::error::{Error, OperatorResult};
use streamkeeper_dataflow::checkpoint::backfill::{resnapshotted_sinks, sinks_with_new_operators};
use streamkeeper_dataflow::checkpoint::inherit::state_mapping;
use streamkeeper_dataflow::checkpoint::plan::EmptyOperators;
use streamkeeper_dataflow::checkpoint::undo_log::{StaleSink, has_initial_log};
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::snapshot::manifest::{Manifest, StoredPlan};
use streamkeeper_dataflow::snapshot::plan::PlanInfo;
use streamkeeper_dataflow::snapshot::predecessors::Version;
use streamkeeper_dataflow::snapshot::sink_results::{SinkResult, respell_sinks};
use streamkeeper_dataflow::snapshot::table_identity::{KnownSinks, TableIdentity, TableProbe};

use crate::decision::{Contents, SinkFindings};

/// How many tables are probed at a time, so that a server that is down delays a start only a few times.
const MAX_CONCURRENT_PROBES: usize = 16;

/// Asks the probes of the tables with these names. The result omits the tables that have none.
fn ask<'a, T: Send>(
    plan: &'a PlanInfo,
    names: BTreeSet<&'a String>,
    question: fn(&dyn TableProbe) -> OperatorResult<Option<T>>,
) -> BTreeMap<&'a String, OperatorResult<Option<T>>> {
    let probes = Vec::from_iter(names.into_iter().filter_map(|name| plan.probes.0.get_key_value(name)));

    let Ok(responses) = map_concurrently("table-probe", MAX_CONCURRENT_PROBES, &probes, |(name, probe)| {
        Ok::<_, Infallible>((*name, question(probe.as_ref())))
    });
    responses.into_iter().collect()
}

/// The identities of the tables of these sinks, by name, as far as their servers respond.
pub fn identify_sinks<'a>(
    plan: &'a PlanInfo,
    sinks: impl IntoIterator<Item = &'a SinkResult>,
) -> BTreeMap<&'a String, TableIdentity> {
    let responses = ask(plan, sinks.into_iter().map(|sink| &sink.name).collect(), |probe| probe.identity());
    responses.into_iter().filter_map(|(name, response)| Some((name, response.ok()??))).collect()
}

/// The findings about each sink of `plan`. Only the servers of the sinks that are `selected` are asked.
pub fn probe_sinks(plan: &PlanInfo, is_selected: impl Fn(&SinkResult) -> bool) -> Vec<SinkFindings> {
    // A sink with a snapshot id belongs to a mirror, whose controller examines its tables.
    let is_selected = |sink: &SinkResult| sink.snapshot_id.is_none() && is_selected(sink);
    let sinks = Vec::from_iter(plan.results.iter().filter(|sink| is_selected(sink)));
    let tables = sinks.iter().flat_map(|sink| sink.inputs.iter().chain([&sink.name]));
    let identities = ask(plan, tables.collect(), |probe| probe.identity());
    let replaceable = sinks.iter().filter(|sink| !sink.is_append_only || sink.adds_snapshot);
    let replaceable = replaceable.filter(|sink| !matches!(identities.get(&sink.name), Some(Err(_))));
    let contents = ask(plan, replaceable.map(|sink| &sink.name).collect(), |probe| probe.has_rows());

    let examine = |sink: &SinkResult| {
        let mut found = SinkFindings::default();
        if !is_selected(sink) {
            return found;
        }

        match identities.get(&sink.name) {
            Some(Ok(identity)) => found.table.clone_from(identity),
            Some(Err(error)) => found.probe_error = Some(error.to_string()),
            None => {}
        }
        let inputs = sink.inputs.iter().filter_map(|input| identities.get(input));
        let inputs: Option<Vec<_>> = inputs.map(|response| response.as_ref().ok()).collect();
        found.inputs = inputs.map(|inputs| inputs.into_iter().flatten().cloned().collect());
        found.contents = match contents.get(&sink.name) {
            Some(Ok(Some(true))) => Contents::Filled,
            Some(Ok(Some(false))) => Contents::Empty,
            Some(Err(error)) => Contents::Unreadable(error.to_string()),
            Some(Ok(None)) => Contents::Unexamined,
            None => found.probe_error.clone().map_or(Contents::Unexamined, Contents::Unreadable),
        };
        found
    };
    plan.results.iter().map(examine).collect()
}

/// Discounts the rows of a run that ended before its first checkpoint in `directory`, since its log reverts them.
///
/// # Errors
/// When the directory cannot be read.
pub fn discount_logged_rows(
    plan: &PlanInfo,
    directory: &Path,
    findings: &mut [SinkFindings],
) -> Result<(), Error> {
    for (sink, found) in plan.results.iter().zip(findings) {
        if found.contents == Contents::Filled && has_initial_log(directory, plan, sink)? {
            found.contents = Contents::Empty;
        }
    }
    Ok(())
}

/// Records the doubt about each sink that the restore cannot revert.
pub fn doubt_stale_sinks(plan: &PlanInfo, stale: &[StaleSink], findings: &mut [SinkFindings]) {
    let causes = BTreeMap::from_iter(stale.iter().map(|sink| (&sink.name, &sink.cause)));
    for (sink, found) in plan.results.iter().zip(findings) {
        if let Some(cause) = causes.get(&sink.name) {
            found.doubt = Some(format!("it can have rows from after the restored state ({cause})"));
        }
    }
}

/// Records that the run which wrote the restored state is still alive.
pub fn mark_live_run(plan: &PlanInfo, findings: &mut [SinkFindings]) {
    for (_, found) in plan.results.iter().zip(findings).filter(|(sink, _)| sink.is_external) {
        found.live_run = Some("the run of that state".to_owned());
    }
}

/// Records which sinks have no operator, at them or upstream, that restores state from `manifest`.
pub(super) fn mark_stateless_sinks(
    graph: &JobGraph,
    plan: &PlanInfo,
    manifest: &Manifest,
    findings: &mut [SinkFindings],
) {
    let mapping = state_mapping(graph, manifest);
    let restored = BTreeSet::from_iter(manifest.operators.iter().map(|uid| mapping.get(uid).unwrap_or(uid)));
    for (sink, found) in plan.results.iter().zip(findings) {
        found.inherits_no_state = !sink.operators.iter().any(|uid| restored.contains(uid));
    }
}

/// Records the operators that would miss the earlier rows of their changelog if `graph` restored `manifest`. Returns
/// whether that is a new finding for any sink.
pub fn mark_empty_operators(graph: &JobGraph, manifest: &Manifest, findings: &mut [SinkFindings]) -> bool {
    let Some(plan) = graph.plan_info() else { return false };
    let operators = EmptyOperators::of(graph, manifest).incomplete;
    let mut has_found = false;
    for (sink, found) in plan.results.iter().zip(findings).filter(|(_, found)| found.empty_operator.is_none())
    {
        let upstream = operators.iter().find(|(uid, _)| sink.operators.contains(*uid));
        found.empty_operator = upstream.map(|(_, description)| description.clone());
        has_found |= upstream.is_some();
    }
    has_found
}

/// The version of a job that wrote a checkpoint.
pub struct RestoredVersion {
    sinks: Vec<SinkResult>,
    known: KnownSinks,
}

impl RestoredVersion {
    /// Reads the version from a `manifest`, and adds what that shows about the sinks of `plan` to their `findings`.
    pub fn read(plan: &PlanInfo, manifest: &Manifest, findings: &mut [SinkFindings]) -> Self {
        let names =
            |sinks: Vec<&SinkResult>| BTreeSet::from_iter(sinks.into_iter().map(|sink| sink.name.clone()));
        let replaced = names(resnapshotted_sinks(&plan.results, manifest));
        let (version, changed) = match StoredPlan::from_manifest(manifest) {
            Some(mut stored) if !stored.results.is_empty() => {
                respell_sinks(&mut stored.results, &plan.results);
                (Self { sinks: stored.results, known: stored.known_sinks }, BTreeSet::new())
            }
            // No query has written rows that this state accounts for.
            _ if manifest.operators.is_empty() => {
                (Self { sinks: plan.results.clone(), known: KnownSinks::new() }, BTreeSet::new())
            }
            _ => (
                Self { sinks: plan.results.clone(), known: KnownSinks::new() },
                names(sinks_with_new_operators(&plan.results, manifest)),
            ),
        };

        for (sink, found) in plan.results.iter().zip(findings) {
            found.is_replaced = replaced.contains(&sink.name);
            if changed.contains(&sink.name) {
                found.change = Some(
                    "its query or a table option has changed, and the state of an earlier release does not show which"
                        .to_owned(),
                );
            }
        }
        version
    }

    /// The version, for the decision.
    pub fn version(&self) -> Version<'_> {
        Version { sinks: &self.sinks, known: &self.known }
    }
}
