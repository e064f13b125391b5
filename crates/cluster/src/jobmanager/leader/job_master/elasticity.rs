//! Finds out how an elastic job can be rescaled, by planning it at another parallelism.

use std::collections::{BTreeMap, BTreeSet};

use streamkeeper_cluster_common::journal::{JournalEntry, Kind};
use streamkeeper_cluster_scheduler::scaling::settings::ScalingSettings;
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::graph::{JobGraph, Vertex};

use super::LeaderContext;
use crate::jobmanager::leader::job::scaling::Elasticity;
use crate::planner::PlanError;

/// Determines how a job can be rescaled. Returns `None` if it uses the default scheduler or cannot be
/// rescaled. `graph` is the plan of `spec` at `parallelism`, where 0 means the spec's parallelism.
///
/// # Errors
/// When planning fails for a transient reason.
pub(super) fn probe(
    context: &LeaderContext,
    job: JobId,
    spec: &JobSpec,
    parallelism: u32,
    graph: &JobGraph,
    is_new: bool,
) -> Result<Option<Elasticity>, PlanError> {
    // A query cannot be rescaled: its client has received rows.
    if graph.results.is_some() {
        return Ok(None);
    }
    let Some(settings) = ScalingSettings::of(&spec.configuration) else { return Ok(None) };

    let plan = |parallelism| context.planner.take_plan(&JobSpec { parallelism, ..spec.clone() });
    let probed = || -> Result<Elasticity, PlanError> {
        let submitted = match (spec.parallelism, parallelism) {
            (0, 0) => highest_parallelism(&graph.vertices),
            (0, _) => highest_parallelism(&plan(0)?.graph.vertices),
            (submitted, _) => submitted,
        };
        let current = if parallelism > 0 { parallelism } else { submitted };
        let max_parallelism = u32::from(graph.max_parallelism);
        let other =
            plan(if current < max_parallelism { current + 1 } else { current.saturating_sub(1).max(1) })?;
        let fixed_vertices = fixed_vertices(graph, &other.graph);
        if fixed_vertices.len() == graph.vertices.len() {
            return Err("all of its operators have a fixed parallelism".into());
        }
        let fixed_slots = highest_parallelism(fixed_vertices.iter().map(|vertex| &graph.vertices[*vertex]));
        Ok(Elasticity {
            settings,
            submitted_parallelism: submitted,
            max_parallelism,
            fixed_vertices,
            fixed_slots,
            is_new,
        })
    };
    match probed() {
        Ok(elasticity) => Ok(Some(elasticity)),
        Err(error) if error.may_pass => Err(error),
        Err(error) => {
            if is_new {
                let warning =
                    JournalEntry::new(Kind::JobWarning).job(job).actor("leader").subject(&spec.name);
                context.record(warning.reason(format!(
                    "the adaptive scheduler and the autoscaler are disabled, because the job cannot be \
                     rescaled: {error}"
                )));
            }
            Ok(None)
        }
    }
}

fn highest_parallelism<'a>(vertices: impl IntoIterator<Item = &'a Vertex>) -> u32 {
    let highest = vertices.into_iter().map(|vertex| vertex.parallelism).max().unwrap_or(0);
    u32::try_from(highest).unwrap_or(u32::MAX)
}

/// The vertices of `graph` whose operators all have the same parallelism in `other`. Operators are compared
/// because the two plans may chain them differently.
fn fixed_vertices(graph: &JobGraph, other: &JobGraph) -> BTreeSet<usize> {
    let mut parallelisms = BTreeMap::new();
    for vertex in &other.vertices {
        parallelisms.extend(vertex.operators.iter().map(|uid| (uid, vertex.parallelism)));
    }
    let is_fixed = |vertex: &Vertex| {
        vertex.operators.iter().all(|uid| parallelisms.get(uid) == Some(&vertex.parallelism))
    };
    (0..graph.vertices.len()).filter(|vertex| is_fixed(&graph.vertices[*vertex])).collect()
}
