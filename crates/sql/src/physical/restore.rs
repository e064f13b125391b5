//! Declares what a restore must know about a plan: the semantics of the state that the planner adds to a query,
//! and the ways in which an old plan can lose rows.

use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::plan::{ChangelogConsumer, PlanInfo};

use super::{Builder, PhysicalConfig, meaning};
use crate::parser::OnConflict;
use crate::plan::changelog::is_changelog;
use crate::plan::sink::SinkPlan;
use crate::plan::{Plan, Table};

/// The description to which the planning of a statement adds. A graph of several statements has the oldest of their
/// versions.
pub(super) fn initial_plan_info(graph: &JobGraph, config: &PhysicalConfig) -> PlanInfo {
    let mut info = graph.plan_info().cloned().unwrap_or_default();
    if config.plan_record.version <= info.record.version {
        info.record.version = config.plan_record.version;
        info.withheld_features =
            config.features.withheld().map(|feature| feature.description().to_owned()).collect();
    }
    info.record.decisions.extend(config.plan_record.decisions.clone());
    info
}

impl Builder<'_> {
    /// Attaches the description to the finished graph.
    pub(super) fn describe_plan(&mut self, sinks: &[SinkPlan]) {
        let mut info = std::mem::take(&mut self.plan_info);
        info.sinks.extend(sinks.iter().map(|sink| meaning::sink_id(&sink.table)));

        let operators = self.graph.vertices.iter().flat_map(|vertex| &vertex.chain);
        for operator in operators
            .filter(|operator| matches!(operator.name.as_str(), "ChangelogNormalize" | "ExactRetractions"))
        {
            info.changelog_consumers.insert(operator.uid.clone(), ChangelogConsumer::Implicit);
        }
        self.graph.set_plan_info(info);
    }

    /// Declares the state, if any, of the operator `kind` of a plan node.
    pub(super) fn declare_operator(&mut self, uid: &str, plan: &Plan, kind: &str) {
        let Some(semantics) = meaning::of_operator(plan, kind, &self.inserts_into) else { return };
        self.graph.meanings.insert(uid.to_owned(), semantics);
        if plan.inputs().into_iter().any(is_changelog) {
            self.plan_info.changelog_consumers.insert(uid.to_owned(), ChangelogConsumer::Explicit);
        }
    }

    /// Declares that an operator's state only serves a sink, so that it is dropped when the sink is replaced.
    pub(super) fn declare_sink_state(&mut self, uid: &str, sink: &Table) {
        self.plan_info.sink_state.insert(uid.to_owned(), meaning::sink_id(sink));
    }

    /// Reports that the plan can lose rows because its version lacks a feature. `cause` is a sentence that names
    /// the sink or operator. The job's warning and alert add the repair steps.
    pub(super) fn report_lossy_plan(&mut self, cause: String) {
        self.plan_info.loss_causes.insert(cause);
    }

    /// Declares the state of a sink's materializer. `match_columns` are the columns by which it matches a
    /// retraction to a stored row; `None` stands for all of them.
    pub(super) fn declare_materializer(
        &mut self,
        uid: &str,
        sink: &SinkPlan,
        on_conflict: OnConflict,
        primary_key: &[usize],
        match_columns: Option<&[usize]>,
    ) {
        let semantics = meaning::of_materializer(sink, on_conflict, primary_key, match_columns);
        self.graph.meanings.insert(uid.to_owned(), semantics);
        self.declare_sink_state(uid, &sink.table);

        // Without deletes in its input, an empty materializer only misses conflicts with earlier rows.
        let consumer =
            if is_changelog(&sink.plan) { ChangelogConsumer::Implicit } else { ChangelogConsumer::Explicit };
        self.plan_info.changelog_consumers.insert(uid.to_owned(), consumer);
    }
}
