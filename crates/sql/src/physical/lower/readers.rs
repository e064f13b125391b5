//! Plans the [readers](crate::analysis::readers) of databases.
//!
//! Invariant: a table's uid and state depend neither on its reader's other tables, nor on its task.

use std::collections::BTreeMap;
use std::sync::Arc;

use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_connector_api::sharing::{ReaderRequest, ReaderTable};
use streamkeeper_connector_api::table::{ScanRequest, TableDescriptor};
use streamkeeper_connectors::change_logs::align_checkpoints;
use streamkeeper_dataflow::snapshot::generations::FIRST_GENERATION;
use streamkeeper_dataflow::task::table_router::TableRouter;
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_planner::plan::changelog::is_changelog;
use streamkeeper_sql_planner::plan::digest::fields_text;
use streamkeeper_sql_planner::plan::sink::{ResultDestination, SinkPlan};
use streamkeeper_sql_planner::plan::versions::projected_table;
use streamkeeper_sql_planner::plan::{Plan, PlanRef, Table, fields};

use super::Lowering;
use super::stream::Stream;
use super::transactions::has_slow_cuts;
use crate::analysis::readers::ReaderGroup;
use crate::physical::dag::{PhysicalPlan, ReaderTask, Task};
use crate::physical::kind::OperatorKind;
use crate::physical::node::{Distribution, Implementation, NodeId};

/// If a reader has more tables than this, each copy runs at parallelism 1, and several share a task.
const MAX_PARALLEL_COPIES: usize = 16;

/// Each step of a task checks the timers of all its operators, and its sinks commit one after the other.
const MAX_COPIES_PER_TASK: usize = 64;

/// The snapshot parallelism of the reader that materialized tables share, whose job has parallelism 1.
const SHARED_SNAPSHOT_CONNECTIONS: usize = 4;

/// A reader whose tables are being lowered.
pub(super) struct PlannedReader {
    /// Any of the tables.
    table: Table,
    tables: Vec<ReaderTable>,
    scans: Vec<NodeId>,
    /// The slots that a resnapshot discards, by name.
    reset_slots: BTreeMap<String, OptionMap>,
    /// A table with the slot of the backfill's shadow job.
    shadow_table: Option<TableDescriptor>,
    /// The chains that will share tasks.
    copies: Vec<Vec<NodeId>>,
}

impl Lowering<'_> {
    pub(super) fn reader_of(&self, table: &Table) -> Option<&ReaderGroup> {
        self.readers.groups.get(&self.readers.key(table, self.config)?)
    }

    /// The generation whose slot the table is read through.
    fn slot_generation(&self, table: &Table) -> &str {
        match self.reader_of(table).and_then(|reader| reader.slot.as_ref()) {
            Some(slot) if !self.config.is_shadow() => &slot.generation,
            _ => &self.config.generation,
        }
    }

    /// Sets the options that select the source's position on its server.
    pub(super) fn assign_slot(&self, table: &Table, options: &mut OptionMap) {
        if let Some(slot) = self.reader_of(table).and_then(|reader| reader.slot.as_ref())
            && let Some(option) = slot_option(table)
        {
            options.insert(option.to_owned(), slot.name.clone());
        }
        if let Some(job) = &self.config.refresh_job {
            if self.reader_of(table).is_none() {
                align_checkpoints(options);
            }
            job.adapt_source_options(options);
        }
        isolate(table, options, self.slot_generation(table));
    }

    /// Adds the source node `scan` to the table's reader, if it has one.
    pub(super) fn add_to_reader(
        &mut self,
        table: &Table,
        scan: NodeId,
        descriptor: &TableDescriptor,
        request: ScanRequest,
    ) {
        let Some(key) = self.readers.key(table, self.config) else { return };
        let is_joining =
            self.config.backfill.is_some() && self.slot_generation(table) != self.config.generation;
        let resets_slot = self.resnapshots(descriptor);
        let replaces_sink = resets_slot || (self.snapshot_id.is_some() && !self.config.is_shadow());

        let reader = self.planned_readers.entry(key).or_insert_with(|| PlannedReader {
            table: table.clone(),
            tables: Vec::new(),
            scans: Vec::new(),
            reset_slots: BTreeMap::new(),
            shadow_table: None,
            copies: Vec::new(),
        });
        reader.scans.push(scan);
        reader.tables.push(ReaderTable {
            descriptor: descriptor.clone(),
            scan: request,
            replaces_sink,
            is_joining,
        });
        if is_joining {
            let shadow_table = reader.shadow_table.insert(descriptor.clone());
            isolate(table, &mut shadow_table.options, &self.config.generation);
        }

        if resets_slot && let Some(option) = slot_option(table) {
            // The job that a resnapshot replaces may have read each table through its own slot.
            let declared = if self.config.resnapshot { table.options.get(option) } else { None };
            for name in descriptor.options.get(option).into_iter().chain(declared) {
                let options =
                    reader.reset_slots.entry(name.clone()).or_insert_with(|| descriptor.options.clone());
                options.insert(option.to_owned(), name.clone());
            }
        }
    }

    /// Whether the table's reader has so many tables that each is processed at parallelism 1.
    pub(super) fn is_one_of_many(&self, table: &Table) -> bool {
        table.watermark.is_none()
            && self.reader_of(table).is_some_and(|reader| reader.scan_count() > MAX_PARALLEL_COPIES)
    }

    /// The key of the reader, if `plan` is a projection that can share a task with those of other tables.
    fn packing_reader(&self, plan: &Plan) -> Option<String> {
        let table = projected_table(plan)?;
        if !self.is_one_of_many(table) || !plan.nodes().into_iter().all(|plan| self.is_used_once(plan)) {
            return None;
        }
        self.readers.key(table, self.config)
    }

    /// The key of the reader, if the sink is one of so many copies of its tables that they share tasks.
    pub(super) fn packed_reader(&self, sink: &SinkPlan) -> Option<String> {
        match sink.collect {
            Some(ResultDestination::Stream { .. } | ResultDestination::Client(_)) => None,
            // A transaction boundary ends at a task's first buffer.
            _ if self.readers.may_refer_to_delayed_table(sink, self.config) => None,
            _ => self.packing_reader(&sink.plan),
        }
    }

    /// Lets the inputs of a union share tasks, if they are shards from one reader.
    pub(super) fn pack_shards(&mut self, inputs: &[PlanRef], streams: &mut [Stream]) {
        let mut shards: BTreeMap<_, Vec<Vec<NodeId>>> = BTreeMap::new();
        for (input, stream) in inputs.iter().zip(streams) {
            let starts_at_scan =
                stream.open_chain.first().is_some_and(|id| self.plan.nodes[*id].source().is_some());
            if let Some(reader) = self.packing_reader(input)
                && starts_at_scan
                && is_changelog(input)
            {
                // The batches on one channel must have one schema.
                let columns = fields_text(&fields(&input.schema));
                shards.entry((reader, columns)).or_default().push(std::mem::take(&mut stream.open_chain));
            }
        }
        shards.values().for_each(|chains| add_shared_tasks(&mut self.plan, chains, MAX_COPIES_PER_TASK));
    }

    /// Joins the tasks from `first_task` on into one chain, and sets it aside. They form a path at parallelism 1.
    pub(super) fn pack_copy(&mut self, reader: &str, first_task: usize) {
        let Some(reader) = self.planned_readers.get_mut(reader) else { return };
        let chain = Vec::from_iter(self.plan.tasks.drain(first_task..).flat_map(|task| task.nodes));
        for pair in chain.windows(2) {
            let inputs = &mut self.plan.nodes[pair[1]].inputs;
            debug_assert!(inputs.len() == 1 && inputs[0].from == pair[0], "a copy is a path");
            inputs[0].distribution = Distribution::Chained;
        }
        reader.copies.push(chain);
    }

    /// Adds the tasks of the packed copies.
    pub(super) fn add_copy_tasks(&mut self) {
        for PlannedReader { copies, .. } in self.planned_readers.values() {
            let per_task = copies.len().div_ceil(self.config.parallelism).clamp(1, MAX_COPIES_PER_TASK);
            add_shared_tasks(&mut self.plan, copies, per_task);
        }
    }

    /// Creates the sources of the readers, once it is known whether the job takes checkpoints.
    pub(super) fn finish_readers(&mut self, sinks: &[&SinkPlan]) -> Result<(), SqlError> {
        let can_resume = sinks.iter().any(|sink| match sink.collect {
            Some(ResultDestination::Client(_)) => false,
            Some(ResultDestination::Consumer(_)) if self.config.has_postgres_client => false,
            Some(ResultDestination::Stream { .. }) => true,
            _ => !sink.is_query() || self.plan.has_periodic_checkpoints,
        });

        let scans = self.planned_readers.values().flat_map(|reader| reader.scans.iter().copied());
        self.plan.cuts_frequently = has_slow_cuts(&self.plan, scans.collect());

        for (key, reader) in std::mem::take(&mut self.planned_readers) {
            let PlannedReader { table, tables, scans, reset_slots, shadow_table, .. } = reader;
            let (Some(sharing), Some(connector)) = (table.capabilities().sharing, table.provider.definition)
            else {
                continue;
            };
            let observer = self.copies.observer();
            let hides_torn_checkpoints = self.readers.groups[&key].hides_torn_checkpoints;
            let marks_torn_barriers = hides_torn_checkpoints && observer.is_none();
            let request = ReaderRequest {
                tables,
                parallelism: if observer.is_some() {
                    SHARED_SNAPSHOT_CONNECTIONS
                } else {
                    self.config.parallelism
                },
                observer,
                can_resume,
                has_unreverted_sink: self.has_unreverted_sink(&key),
                hides_torn_checkpoints,
                cuts_frequently: self.plan.cuts_frequently,
                reset_slots: reset_slots.into_values().collect(),
                former_slot: shadow_table.as_ref().map(|table| table.options.clone()),
            };
            self.plan.sources.extend(shadow_table);
            let source = (sharing.create)(&table.provider, request)
                .map_err(|error| SqlError::new(ErrorKind::Configuration, error.to_string()))?;

            if self.readers.groups[&key].has_own_task() {
                let uid = self.uid(OperatorKind::Source, &key, &[]);
                self.plan.readers.push(ReaderTask {
                    uid,
                    name: format!("{}[Reader]", connector.name),
                    source,
                    scans,
                    marks_torn_barriers,
                });
            } else if let Implementation::Source(spec) = &mut self.plan.nodes[scans[0]].implementation {
                assert_eq!(scans.len(), 1, "a table is scanned once for all its consumers");
                spec.source = Arc::new(TableRouter::of_single_table(source));
            }
        }
        Ok(())
    }
}

fn add_shared_tasks(plan: &mut PhysicalPlan, chains: &[Vec<NodeId>], per_task: usize) {
    for chains in chains.chunks(per_task) {
        plan.tasks.push(Task { nodes: chains.concat(), parallelism: 1, reads_in_order: false });
        // A restore would replay the overtaken rows of one chain after the other.
        plan.requires_alignment = true;
    }
}

fn slot_option(table: &Table) -> Option<&'static str> {
    table.capabilities().sharing?.slot_option
}

fn isolate(table: &Table, options: &mut OptionMap, generation: &str) {
    if generation != FIRST_GENERATION
        && let Some(rereading) = table.capabilities().rereading
    {
        (rereading.isolate)(options, generation);
    }
}
