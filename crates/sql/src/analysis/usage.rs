//! Collects how a job uses each node of its logical plans. The physical planner builds a node before most of its
//! consumers, so it needs this in advance.
//!
//! Invariant: two subplans with the same [digest] produce the same rows, and have one [`Usage`].

use std::collections::{BTreeMap, BTreeSet, HashMap};

use streamkeeper_sql_planner::plan::digest::{digest, table_text};
use streamkeeper_sql_planner::plan::sink::SinkPlan;
use streamkeeper_sql_planner::plan::{Node, Plan, Table};
use streamkeeper_types::pushdown::Pushdown;
use streamkeeper_types::zone::Zone;

use super::arrival_order::depends_on_arrival_order;
use super::delivery::Delivery;
use super::demand::Demand;
use super::event_time::{EventTimeUse, waits_for_watermarks, watermark_uses};
use super::needs::{Needs, count_uses, propagate_needs};
use super::star_ttl::nodes_exempt_from_ttl;
use super::tables::tables;
use super::watermark_column::WatermarkColumns;
use super::{demand, pushdown};
use crate::planner_config::PlannerConfig;

/// How the consumers of a node use it.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Usage {
    /// Whether the node has several consumers.
    pub(crate) is_shared: bool,
    pub(crate) needs: Needs,
    pub(crate) is_exempt_from_ttl: bool,
}

/// How a job uses its nodes and tables.
#[derive(Debug, Default)]
pub(crate) struct JobUsage {
    nodes: HashMap<String, Usage>,
    /// The rows and fields that the consumers of each scan need, by its digest.
    pushdowns: BTreeMap<String, Pushdown>,
    /// How the watermarks of each table are used, by table digest.
    event_time: BTreeMap<String, EventTimeUse>,
    pub(crate) watermark_columns: WatermarkColumns,
    /// Whether any operator or sink waits for watermarks.
    pub(crate) waits_for_watermarks: bool,
    /// Whether the result of any query depends on which rows are late.
    pub(crate) depends_on_late_rows: bool,
    pub(crate) has_ttl_hints: bool,
    /// The names of the file tables whose order of arrival can affect a result.
    pub(crate) order_sensitive_files: BTreeSet<String>,
}

impl JobUsage {
    pub(crate) fn analyze(sinks: &[(SinkPlan, Delivery)], config: &PlannerConfig, zone: Zone) -> Self {
        let plans: Vec<&Plan> = sinks.iter().map(|(sink, _)| &sink.plan).collect();

        let mut downstream = EventTimeUse::None;
        let mut event_time = watermark_uses(plans.iter().copied(), downstream);
        let depends_on_late_rows = event_time.values().any(|table_use| *table_use != EventTimeUse::None);
        if sinks.iter().any(|(sink, _)| sink.is_stream()) {
            downstream = EventTimeUse::UNKNOWN;
            event_time = watermark_uses(plans.iter().copied(), downstream);
        }

        let mut order_sensitive_files = BTreeSet::new();
        for (sink, delivery) in sinks {
            let mut files = tables(&sink.plan);
            files.retain(|table| table.capabilities().reads_files);
            if !files.is_empty() && depends_on_arrival_order(sink, delivery) {
                order_sensitive_files.extend(files.into_iter().map(Table::name));
            }
        }

        Self {
            order_sensitive_files,
            nodes: node_usages(sinks, config),
            pushdowns: pushdown::of_scans(plans.iter().copied(), zone),
            event_time,
            watermark_columns: WatermarkColumns::of(&plans, downstream, config),
            waits_for_watermarks: sinks
                .iter()
                .any(|(sink, _)| waits_for_watermarks(&sink.plan) || commits_by_partition_time(sink)),
            depends_on_late_rows,
            has_ttl_hints: plans.iter().flat_map(|plan| plan.nodes()).any(has_ttl_hint),
        }
    }

    /// The usage of a node. A node that the physical planner derives itself has the default.
    pub(crate) fn of(&self, plan: &Plan) -> Usage {
        self.nodes.get(&digest(plan)).copied().unwrap_or_default()
    }

    /// Records that the physical planner gives a node a further consumer.
    pub(crate) fn share(&mut self, plan: &Plan) {
        self.nodes.entry(digest(plan)).or_default().is_shared = true;
    }

    pub(crate) fn event_time(&self, table: &Table) -> EventTimeUse {
        self.event_time.get(&table_text(table)).copied().unwrap_or(EventTimeUse::ANY)
    }

    /// Takes the rows and fields that the consumers of a scan need.
    pub(crate) fn take_pushdown(&mut self, scan: &Plan) -> Option<Pushdown> {
        self.pushdowns.remove(&digest(scan))
    }

    /// Makes all aggregations emit every change, whatever their consumers need.
    pub(crate) fn demand_every_change(&mut self) {
        for usage in self.nodes.values_mut() {
            usage.needs.demand = Demand::OrderedChanges;
            usage.needs.amplifies_updates = false;
        }
    }
}

fn node_usages(sinks: &[(SinkPlan, Delivery)], config: &PlannerConfig) -> HashMap<String, Usage> {
    let uses = count_uses(sinks.iter().map(|(sink, _)| &sink.plan));
    let is_shared = |digest: &str| uses.get(digest).is_some_and(|uses| *uses > 1);
    let exempt = nodes_exempt_from_ttl(sinks, config, &|plan| !is_shared(&digest(plan)));

    let roots = sinks.iter().map(|(sink, delivery)| {
        let demand = demand::of_sink(sink, delivery, config);
        let shows_changes = delivery.shows_intermediate_changes(sink);
        (&sink.plan, Needs { demand, shows_changes, ..Needs::default() })
    });

    let mut usages = HashMap::new();
    for (digest, needs) in propagate_needs(roots) {
        let usage =
            Usage { is_shared: is_shared(&digest), needs, is_exempt_from_ttl: exempt.contains(&digest) };
        usages.insert(digest, usage);
    }
    usages
}

fn commits_by_partition_time(sink: &SinkPlan) -> bool {
    sink.table.options.get("sink.partition-commit.trigger").is_some_and(|trigger| trigger == "partition-time")
}

fn has_ttl_hint(plan: &Plan) -> bool {
    match &plan.node {
        Node::Join { ttl, .. } => ttl.iter().flatten().any(|ttl| !ttl.is_zero()),
        Node::Aggregate { ttl, .. } => ttl.is_some_and(|ttl| !ttl.is_zero()),
        _ => false,
    }
}
