//! Describes what a job writes to each table, so that an upgrade or a restore can compare two versions.

use std::collections::{BTreeMap, BTreeSet};

use streamkeeper_dataflow::snapshot::sink_results::SinkResult;
use streamkeeper_diagnostics::secret::is_credential;
use streamkeeper_sql_operators::write_ahead::UndoScope;
use streamkeeper_sql_planner::plan::changelog::is_changelog;
use streamkeeper_sql_planner::plan::digest::{fingerprint, list};
use streamkeeper_sql_planner::plan::sink::SinkPlan;
use streamkeeper_sql_planner::plan::{Node, Plan, Table};
use streamkeeper_types::zone::Zone;

use super::added_columns::is_cdc;
use super::dag::PhysicalPlan;
use super::derivation::{Derivation, table_definition};
use super::kind::OperatorKind;
use super::latency::has_processing_time_window;
use super::node::NodeId;
use super::reproducibility::find_loss;
use super::row_fingerprints::{RowContext, canonical};
use crate::analysis::delivery::{Delivery, SinkKind};
use crate::analysis::mirrors::{is_external, is_mirror, snapshot_id};
use crate::analysis::tables::tables;
use crate::optimizer::OptimizedJob;
use crate::optimizer::generations::can_combine;
use crate::planner_config::PlannerConfig;

/// Describes each table that `job` writes. `bound` holds the INSERTs as the user wrote them.
pub(crate) fn describe(
    bound: &[SinkPlan],
    job: &OptimizedJob,
    physical: &PhysicalPlan,
    zone: Zone,
) -> Vec<SinkResult> {
    let mut positions: BTreeMap<String, Vec<usize>> = BTreeMap::new();
    for (at, (sink, _)) in job.sinks.iter().enumerate().filter(|(_, (sink, _))| sink.collect.is_none()) {
        positions.entry(sink.table.name()).or_default().push(at);
    }

    let mut inserts_by_name: BTreeMap<String, Vec<&SinkPlan>> = BTreeMap::new();
    for insert in bound {
        inserts_by_name.entry(insert.table.name()).or_default().push(insert);
    }

    let skips_bad_rows = job.config.may_have_skipped_rows();
    let logging_nodes = physical.nodes.iter().filter(|node| node.undo_scope.is_some());
    let logging_operators = BTreeSet::from_iter(logging_nodes.map(|node| &node.uid));
    let mut results = Vec::new();
    for (name, positions) in positions {
        let inserts = inserts_by_name.remove(&name).unwrap_or_default();
        let Some(table) = inserts.first().map(|insert| &insert.table) else { continue };
        let canonical_table = canonical(table, &job.config.base_dir);
        let mut result = SinkResult {
            name,
            target: target(&canonical_table),
            spelled_target: target(table),
            address: fingerprint(&format!("{:?}", canonical_table.target())),
            spelled_address: fingerprint(&format!("{:?}", table.target())),
            is_append_only: true,
            skips_bad_rows,
            ..SinkResult::default()
        };

        let mut context = RowContext::new(zone, &job.config);
        let mut optimized_inserts = Vec::new();
        let mut undo_targets = Vec::new();
        let mut has_complete_undo_log = true;
        for at in positions {
            let (sink, delivery) = &job.sinks[at];
            context.add(&sink.plan);
            optimized_inserts.push(SinkPlan { plan: job.queries[at].clone(), ..sink.clone() });
            result.snapshot_id = snapshot_id(sink);
            let is_resnapshot = job.config.resnapshot || result.snapshot_id.is_some();
            result.is_external = is_external(sink);
            result.adds_snapshot |= is_mirror(sink) && !is_resnapshot;
            result.replaces_contents |= is_mirror(sink) && is_resnapshot;
            result.is_append_only &= is_append_only(sink, delivery);
            result.is_upserted |= matches!(delivery.kind, SinkKind::Upsert | SinkKind::KeyedRetract)
                && !is_append_only(sink, delivery);
            has_complete_undo_log &= logs_all_writes(sink, physical, physical.outputs[at].node);
            result.obstacle = result.obstacle.or_else(|| obstacle(sink, delivery, &job.config));
            result.irreproducible =
                result.irreproducible.or_else(|| find_loss(sink, delivery, &job.queries[at], &job.config));
            result.inputs.extend(tables(&sink.plan).into_iter().map(Table::name));
            undo_targets.push(undo_target(sink));
            add_scanned_columns(&mut result, &sink.plan);
            add_operators(&mut result, physical, physical.outputs[at].node);
        }

        if result.operators.iter().any(|uid| logging_operators.contains(uid)) {
            result.undo_targets = undo_targets;
            result.has_complete_undo_log = has_complete_undo_log;
        }

        let mut try_casts = BTreeSet::new();
        for insert in &inserts {
            let derivation = Derivation::of(&insert.plan);
            result.calls_udf |= derivation.calls_udf;
            try_casts.extend(derivation.try_casts);
        }
        result.try_casts = fingerprint(&list(try_casts.into_iter()));
        if !inserts.iter().all(|insert| can_combine(inserts[0], insert)) {
            result.obstacle = Some("its INSERTs differ in their columns, hints or ON CONFLICT".to_owned());
        }

        // The bound form is independent of the other INSERTs, and the optimized form of more spellings.
        for form in [inserts, Vec::from_iter(&optimized_inserts)] {
            result
                .fingerprints
                .extend([context.spelled_fingerprint(&form), context.canonical_fingerprint(&form)]);
        }
        results.push(result);
    }
    results
}

fn target(table: &Table) -> String {
    let options = table.provider.row_options(&table.options);
    fingerprint(&format!("{:?}", Table { options, ..table.clone() }.target()))
}

/// Identifies the rows that an INSERT writes, and the servers of its tables. It survives the changes that repair a
/// job, such as a new password. It must differ between jobs that write other rows to the same table.
pub(super) fn undo_target(sink: &SinkPlan) -> String {
    let address = |table: &Table| {
        let mut options = table.options.clone();
        let target_options = table.capabilities().target_options;
        // A connector that cannot be written does not declare the options that name its server.
        options.retain(|name, _| target_options.is_empty() && !is_credential(name));
        format!("{:?} {options:?}", table.target())
    };
    let inputs = Vec::from_iter(tables(&sink.plan).into_iter().map(address));
    let rows = Derivation::of(&sink.plan).id();
    fingerprint(&format!("{} {} {rows} {inputs:?}", address(&sink.table), table_definition(&sink.table)))
}

fn is_append_only(sink: &SinkPlan, delivery: &Delivery) -> bool {
    match delivery.kind {
        SinkKind::InsertOnly => true,
        SinkKind::Table => false,
        _ if !sink.table.capabilities().stores_rows => true,
        SinkKind::Upsert | SinkKind::KeyedRetract if !delivery.key.is_empty() => false,
        _ => !is_changelog(&sink.plan),
    }
}

/// Whether the undo log upstream of the `writer` reverts the INSERT's writes, whatever the replay reads.
fn logs_all_writes(sink: &SinkPlan, physical: &PhysicalPlan, writer: NodeId) -> bool {
    let upstream = |id: &NodeId| physical.nodes[*id].inputs.first().map(|edge| edge.from);
    let mut nodes = std::iter::successors(Some(writer), upstream).map(|id| &physical.nodes[id]);
    match nodes.find(|node| node.kind == OperatorKind::WriteAhead).and_then(|node| node.undo_scope) {
        Some(UndoScope::AllChanges) => true,
        // The replay must repeat the updates. A user can remove a file or a message, but no part of a database's log.
        Some(UndoScope::Inserts) => tables(&sink.plan).into_iter().all(is_cdc),
        None => false,
    }
}

/// Why a backfill cannot give the sink its query's result.
fn obstacle(sink: &SinkPlan, delivery: &Delivery, config: &PlannerConfig) -> Option<String> {
    let capabilities = sink.table.capabilities();
    if delivery.kind != SinkKind::Table {
        if delivery.key.is_empty() || !matches!(delivery.kind, SinkKind::Upsert | SinkKind::KeyedRetract) {
            return Some("it is not written by a primary key".to_owned());
        }
        if capabilities.contents.is_none() && !sink.table.is_hosted_lake_table() {
            return Some("its connector cannot replace rows".to_owned());
        }
    }
    if config.batch {
        return Some("the job runs in batch mode".to_owned());
    }
    if sink.plan.nodes().into_iter().any(has_processing_time_window) {
        return Some("its processing-time windows cannot be computed again".to_owned());
    }

    let is_rereadable = |table: &Table| {
        let rereading = table.capabilities().rereading;
        table.is_materialized() || rereading.is_some_and(|rereading| (rereading.is_possible)(&table.options))
    };
    let table = tables(&sink.plan).into_iter().find(|table| !is_rereadable(table))?;
    Some(format!("{} cannot be read again from its beginning", table.name()))
}

fn add_scanned_columns(result: &mut SinkResult, query: &Plan) {
    for plan in query.nodes() {
        let Node::Scan { table, columns } = &plan.node else { continue };
        let names = columns.iter().filter_map(|at| table.scanned().nth(*at)).map(|field| field.name.clone());
        result.scanned_columns.entry(table.state_name()).or_default().extend(names);
    }
}

fn add_operators(result: &mut SinkResult, physical: &PhysicalPlan, last: NodeId) {
    let mut pending = vec![last];
    while let Some(id) = pending.pop() {
        let node = &physical.nodes[id];
        if !result.operators.insert(node.uid.clone()) {
            continue;
        }
        pending.extend(node.inputs.iter().map(|edge| edge.from));

        let only_delivers = matches!(
            node.kind,
            OperatorKind::BackfillStage
                | OperatorKind::WriteAhead
                | OperatorKind::TransactionBuffer
                | OperatorKind::Sink
        );
        if node.state.is_some() && !only_delivers {
            result.stateful_operators.insert(node.uid.clone());
        }
    }
}
