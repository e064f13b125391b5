//! Groups a job's CDC tables by database, and chooses the replication slot of each group's reader.
//!
//! A new reader takes the slot that its first table names. The plan records that choice, because an upgrade can
//! remove that table, or move it to another generation.
//!
//! Invariant: a reader keeps its slot for as long as any of its tables keeps its state.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use streamkeeper_connector_api::sharing::MAX_CHECKPOINT_DELAY;
use streamkeeper_dataflow::config::parse_duration;
use streamkeeper_dataflow::snapshot::plan::{PlanRecord, READERS, SEPARATE_READERS};
use streamkeeper_sql_planner::plan::changelog::is_changelog;
use streamkeeper_sql_planner::plan::digest::{fingerprint, table_text};
use streamkeeper_sql_planner::plan::legacy::PlanChange;
use streamkeeper_sql_planner::plan::sink::SinkPlan;
use streamkeeper_sql_planner::plan::{Node, Plan, Table};

use super::delivery::{Delivery, SinkKind};
use super::mirrors::snapshot_id;
use super::tables::tables;
use crate::planner_config::PlannerConfig;

/// The hexadecimal digits of a table's id. Ids are short because a job's spec has one for each table.
const ID_DIGITS: usize = 10;

/// The replication slot of a reader.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ReaderSlot {
    pub(crate) name: String,
    /// The generation that has created the slot.
    pub(crate) generation: String,
    /// The id of the table whose option renames the slot, and the value of that option.
    owner: String,
    declared_name: String,
    /// The ids of the reader's tables, separated by spaces.
    tables: String,
}

/// A table that names a slot.
struct Member {
    id: String,
    generation: String,
    declared_name: String,
    is_backfilled: bool,
}

/// The tables of one reader.
#[derive(Default)]
pub(crate) struct ReaderGroup {
    pub(crate) slot: Option<ReaderSlot>,
    members: Vec<Member>,
    /// Identifies each scan.
    scans: BTreeSet<String>,
    /// Whether a table has watermarks that wait for the snapshot, or a sink waits for transaction boundaries.
    needs_scan_tasks: bool,
    /// Whether a sink that other sinks may refer to waits for transaction boundaries.
    delays_related_table: bool,
    /// Whether the job serves a table that must show only whole transactions of this reader.
    pub(crate) hides_torn_checkpoints: bool,
}

impl ReaderGroup {
    /// Whether the reader has a task of its own. Otherwise it is an ordinary source.
    pub(crate) fn has_own_task(&self) -> bool {
        self.needs_scan_tasks || self.hides_torn_checkpoints || self.scans.len() > 1
    }

    pub(crate) fn scan_count(&self) -> usize {
        self.scans.len()
    }

    fn slot_of(&self, owner: &Member) -> ReaderSlot {
        let ids = BTreeSet::from_iter(self.members.iter().map(|member| member.id.as_str()));
        ReaderSlot {
            name: owner.declared_name.clone(),
            generation: owner.generation.clone(),
            owner: owner.id.clone(),
            declared_name: owner.declared_name.clone(),
            tables: Vec::from_iter(ids).join(" "),
        }
    }

    /// Continues a recorded slot, if any of its tables is in this group.
    fn inherit(&self, recorded: &ReaderSlot) -> Option<ReaderSlot> {
        let ids = BTreeSet::from_iter(recorded.tables.split(' '));
        let known = self.members.iter().filter(|member| ids.contains(&*member.id));
        let owner = known.min_by_key(|member| member.id != recorded.owner)?;

        let is_renamed = owner.id == recorded.owner && owner.declared_name != recorded.declared_name;
        let name = if is_renamed { &owner.declared_name } else { &recorded.name };
        Some(ReaderSlot {
            name: name.clone(),
            generation: recorded.generation.clone(),
            ..self.slot_of(owner)
        })
    }
}

/// The readers of a job.
#[derive(Default)]
pub(crate) struct Readers {
    pub(crate) groups: BTreeMap<String, ReaderGroup>,
    /// The slots of an earlier planning, by the key of their group.
    recorded: BTreeMap<String, ReaderSlot>,
    /// Whether the job has started at a plan version in which each table has its own slot.
    keeps_separate_slots: bool,
    /// Whether the job [subscribes](super::subscriptions) to shared readers. It then has no groups.
    pub(crate) subscribes: bool,
}

fn declared_slot(table: &Table) -> Option<&String> {
    table.options.get(table.capabilities().sharing?.slot_option?)
}

/// Whether the user lets checkpoints fall within the table's transactions. The table's option overrides the job's
/// setting.
pub(crate) fn tears_transactions(table: &Table, config: &PlannerConfig) -> bool {
    match table.options.get(MAX_CHECKPOINT_DELAY) {
        Some(delay) => parse_duration(delay).is_ok_and(|delay| delay.is_zero()),
        // The checkpoints of a refresh job are always aligned.
        None => config.pacing.is_unaligned == Some(true) && config.refresh_job.is_none(),
    }
}

fn can_have_related_tables(sink: &SinkPlan) -> bool {
    let Some((option, _)) = sink.table.capabilities().related_tables_option else { return false };
    !sink.is_query() && sink.table.options.get(option).is_none_or(|tables| !tables.is_empty())
}

impl Readers {
    /// Removes the readers' decisions from a record, where the optimizer would take them for its own.
    pub(crate) fn take_from(record: &mut PlanRecord) -> Self {
        let recorded = record.decisions.remove(READERS).and_then(|text| serde_json::from_str(&text).ok());
        Self {
            groups: BTreeMap::new(),
            subscribes: false,
            recorded: recorded.unwrap_or_default(),
            keeps_separate_slots: record.decisions.remove(SEPARATE_READERS).is_some(),
        }
    }

    /// Whether the job's state comes from a plan that has read its databases itself.
    pub(crate) fn has_earlier_slots(&self) -> bool {
        self.keeps_separate_slots || !self.recorded.is_empty()
    }

    /// The key of the table's group, if it has one.
    pub(crate) fn key(&self, table: &Table, config: &PlannerConfig) -> Option<String> {
        if !config.features.includes(PlanChange::SharedReaders) || table.jar.is_some() {
            return None;
        }

        let database = (table.capabilities().sharing?.key)(&table.options)?;
        let mut key = format!("{} {database}", table.provider.definition?.name);
        if self.keeps_separate_slots && declared_slot(table).is_some() {
            key += &format!(" {} {} {:?}", config.generation, table.state_name(), declared_slot(table));
        }
        Some(fingerprint(&key))
    }

    /// Whether the sink can get rows that only a part of a transaction explains, and boundaries can hide them.
    pub(crate) fn can_hide_torn_rows(
        &self,
        sink: &SinkPlan,
        delivery: &Delivery,
        config: &PlannerConfig,
    ) -> bool {
        if delivery.kind == SinkKind::Table {
            return false;
        }

        let mut has_reader = false;
        let mut combines_rows = false;
        for plan in sink.plan.nodes() {
            match &plan.node {
                Node::Scan { table, .. } if self.key(table, config).is_some() => {
                    if tears_transactions(table, config) {
                        return false;
                    }
                    has_reader = true;
                }
                Node::Join { .. }
                | Node::MultiJoin { .. }
                | Node::Aggregate { .. }
                | Node::Rank { .. }
                | Node::RowNumber { .. }
                | Node::Over { .. }
                | Node::Deduplicate { .. }
                | Node::Sort { .. } => combines_rows = true,
                _ => {}
            }
        }
        has_reader
            && ((combines_rows && is_changelog(&sink.plan)) || self.may_refer_to_delayed_table(sink, config))
    }

    /// Whether the sink may have a foreign key to a table whose rows wait for the snapshot. Its own rows must then
    /// wait too, or their backpressure would keep the snapshot from ending.
    pub(crate) fn may_refer_to_delayed_table(&self, sink: &SinkPlan, config: &PlannerConfig) -> bool {
        let mut groups =
            tables(&sink.plan).into_iter().filter_map(|table| self.groups.get(&self.key(table, config)?));
        can_have_related_tables(sink) && groups.any(|group| group.delays_related_table)
    }

    /// Whether each checkpoint should reflect whole transactions, so that the sink's buffer is empty at it. Otherwise
    /// checkpoints need not wait for the backlog of another source.
    pub(crate) fn prefers_aligned_checkpoints(&self, sink: &SinkPlan, config: &PlannerConfig) -> bool {
        let has_own_backlog = |plan: &Plan| match &plan.node {
            Node::Scan { table, .. } => self.key(table, config).is_none(),
            _ => false,
        };
        !sink.plan.nodes().into_iter().any(has_own_backlog)
    }

    /// Adds the tables that a sink reads.
    pub(crate) fn add(&mut self, sink: &SinkPlan, delivery: &Delivery, config: &PlannerConfig) {
        let snapshot_id = snapshot_id(sink);
        let has_boundaries = self.can_hide_torn_rows(sink, delivery, config);
        for table in tables(&sink.plan) {
            let Some(key) = self.key(table, config) else { continue };
            let generation = &config.generation;
            let group = self.groups.entry(key).or_default();
            group.scans.insert(format!("{generation} {snapshot_id:?} {}", table_text(table)));
            group.delays_related_table |= has_boundaries && can_have_related_tables(sink);
            group.needs_scan_tasks |= has_boundaries || table.watermark.is_some();
            group.hides_torn_checkpoints |=
                config.refresh_job.is_some() && !tears_transactions(table, config);

            let Some(declared_name) = declared_slot(table).cloned() else { continue };
            group.members.push(Member {
                id: fingerprint(&format!("{generation} {}", table.state_name()))[..ID_DIGITS].to_owned(),
                generation: generation.clone(),
                declared_name,
                is_backfilled: config.backfill.is_some(),
            });
        }
    }

    /// Chooses the slots once all sinks are added, and records them.
    pub(crate) fn choose_slots(&mut self, record: &mut PlanRecord) {
        let mut unclaimed = std::mem::take(&mut self.recorded);
        for (key, group) in &mut self.groups {
            group.slot = unclaimed.get(key).and_then(|recorded| group.inherit(recorded));
            if group.slot.is_some() {
                unclaimed.remove(key);
            }
        }
        // A group has another key after a change of its host or user.
        for recorded in unclaimed.values() {
            let mut groups = self.groups.values_mut();
            if let Some(heir) = groups.find(|group| group.slot.is_none() && group.inherit(recorded).is_some())
            {
                heir.slot = heir.inherit(recorded);
            }
        }
        for group in self.groups.values_mut().filter(|group| group.slot.is_none()) {
            let owner = group.members.iter().min_by_key(|member| member.is_backfilled);
            group.slot = owner.map(|owner| group.slot_of(owner));
        }

        let slots = BTreeMap::from_iter(
            self.groups.iter().filter_map(|(key, group)| Some((key, group.slot.as_ref()?))),
        );
        if slots.is_empty() {
            return;
        }
        record.decisions.insert(READERS.to_owned(), serde_json::json!(slots).to_string());
        if self.keeps_separate_slots {
            record.decisions.insert(SEPARATE_READERS.to_owned(), true.to_string());
        }
    }
}
