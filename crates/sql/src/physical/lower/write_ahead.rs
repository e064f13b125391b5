//! Plans the [write-ahead undo log](streamkeeper_sql_operators::write_ahead) of a keyed sink that has no transactions.
//!
//! Invariant: whether the graph has the operator depends neither on the checkpoint interval, nor on mini-batch,
//! nor on the replay safety of the query. These three only select what it logs, so its state can be restored
//! after they change.

use streamkeeper_connector_api::connector::changes_by_format;
use streamkeeper_connector_api::table::{ChangelogSupport, TableDescriptor};
use streamkeeper_connectors::table::sink_moves_rows;
use streamkeeper_sql_operators::account::SqlOperator;
use streamkeeper_sql_operators::write_ahead::{UndoScope, WriteAhead, WriteAheadSpec};
use streamkeeper_sql_planner::plan::changelog::is_changelog;
use streamkeeper_sql_planner::plan::digest::digest;
use streamkeeper_sql_planner::plan::legacy::PlanChange;
use streamkeeper_sql_planner::plan::replay::is_replay_safe;
use streamkeeper_sql_planner::plan::sink::SinkPlan;
use streamkeeper_sql_planner::plan::versions::projected_table;
use streamkeeper_sql_planner::plan::{Node, Plan, Table};
use streamkeeper_types::schema::Field;

use super::Lowering;
use super::stream::{HashPartitioning, Stream};
use crate::analysis::delivery::{Delivery, SinkKind};
use crate::analysis::mirrors::is_mirror;
use crate::analysis::repeated_events::can_deduplicate;
use crate::analysis::tables::{sink_accepts, tables};
use crate::physical::kind::OperatorKind;
use crate::physical::meaning;
use crate::physical::node::{OperatorSettings, PhysicalNode};
use crate::physical::sink_results::undo_target;
use crate::planner_config::WriteAheadMode;

/// What reverts the changes that a failed attempt has written to a sink.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rollback {
    Transaction,
    /// It works only if the job takes periodic checkpoints.
    UndoLog,
    Nothing,
}

impl Lowering<'_> {
    /// The changes that the undo log of a sink must revert, if the sink has one. The query must then emit its
    /// old rows, so this is decided before the sink's connector is created.
    pub(super) fn undo_scope(&self, sink: &SinkPlan, delivery: &Delivery) -> Option<UndoScope> {
        let is_keyed = matches!(delivery.kind, SinkKind::Upsert | SinkKind::KeyedRetract);
        let has_no_checkpoints =
            self.config.write_ahead.checkpoint_interval.is_some_and(|time| time.is_zero());
        if !is_keyed || has_no_checkpoints || !self.config.features.includes(PlanChange::UpsertWriteAhead) {
            return None;
        }

        let has_committer = sink.table.jar.is_none()
            && !sink.table.capabilities().upserts_immediately
            && declares_exactly_once(&self.descriptor(&sink.table));
        let spec = self.write_ahead_spec(sink, delivery, has_committer)?;
        // Deduplication drops an event that restores the checkpoint's row, unless the state has a TTL.
        let is_deduplicated = |plan: &Plan| {
            matches!(&plan.node, Node::Scan { table, .. } if can_deduplicate(table, self.config))
                && self.counted_plans.contains(&digest(plan))
        };
        let deduplicates =
            self.config.duplicate_cdc_events || sink.plan.nodes().into_iter().any(is_deduplicated);
        let skips_unchanged = deduplicates && self.config.ttl(None).is_zero();
        let reads_changelog = tables(&sink.plan).into_iter().any(|table| table.is_changelog());
        if self.can_replay_differently(sink, &spec) || (skips_unchanged && reads_changelog) {
            return Some(UndoScope::AllChanges);
        }
        // A compacted topic or a repeated snapshot omits a row that was inserted and deleted.
        reads_changelog.then_some(UndoScope::Inserts)
    }

    /// Appends a sink's writer, whose input is partitioned by `writer_keys`. A write-ahead operator precedes
    /// the writer if the sink may need one.
    pub(super) fn connect_writer(
        &mut self,
        sink: &SinkPlan,
        delivery: &Delivery,
        mut stream: Stream,
        writer: PhysicalNode,
        mut writer_keys: Option<Vec<usize>>,
        has_committer: bool,
    ) -> Stream {
        let mut rollback = if has_committer { Rollback::Transaction } else { Rollback::Nothing };
        if has_committer {
            self.align_commits(sink);
        }
        if let Some(spec) = self.write_ahead_spec(sink, delivery, has_committer) {
            let scope = self.undo_scope(sink, delivery);
            rollback = if scope.is_some() { Rollback::UndoLog } else { Rollback::Nothing };
            if self.config.features.includes(PlanChange::UpsertWriteAhead) {
                writer_keys.take_if(|keys| *keys == spec.primary_key);
                if spec.has_merged_updates {
                    self.plan.nodes[stream.last].undo_scope = scope;
                }
                stream = self.connect_write_ahead(sink, stream, spec, scope);
            } else if self.can_replay_differently(sink, &spec) {
                self.unlogged_sinks.push(sink.table.name());
            }
        }
        self.plan.has_early_writes |= rollback == Rollback::Nothing;
        self.record_snapshot_rollback(sink, rollback);

        stream = self.hide_torn_rows(sink, delivery, stream, &mut writer_keys);
        if sink.table.capabilities().requires_checkpoints {
            // Only a task's head operator can make its input wait for a checkpoint.
            return self.gather(stream, writer);
        }
        writer_keys.take_if(|keys| self.can_chain_writer(sink, delivery, &stream, &writer, keys));
        match writer_keys {
            Some(keys) => self.connect(vec![(stream, HashPartitioning(keys))], writer),
            None => self.chain(stream, writer),
        }
    }

    /// Records how a sink gets rid of the rows of a snapshot that starts over, unless the snapshot replaces them.
    fn record_snapshot_rollback(&mut self, sink: &SinkPlan, rollback: Rollback) {
        if !is_mirror(sink) || !is_changelog(&sink.plan) || self.replaces_contents(sink) {
            return;
        }

        // Flink's Kafka sink has a committer even if it uses no transactions.
        let sends_early = sink.table.jar.is_some()
            && changes_by_format(&sink.table.options)
            && !declares_exactly_once(&self.descriptor(&sink.table));
        let rollback = if sends_early { Rollback::Nothing } else { rollback };
        for table in tables(&sink.plan) {
            self.snapshot_rollbacks.extend(self.readers.key(table, self.config).map(|key| (key, rollback)));
        }
    }

    /// Whether a sink keeps the rows that a failed attempt has read from the snapshot of this reader.
    pub(super) fn has_unreverted_sink(&self, reader: &str) -> bool {
        let has = |rollback| self.snapshot_rollbacks.contains(&(reader.to_owned(), rollback));
        has(Rollback::Nothing) || has(Rollback::UndoLog) && !self.plan.has_periodic_checkpoints
    }

    /// Enables the undo logs if the job takes periodic checkpoints. That is known only after all sinks are
    /// planned, because a transactional sink implies a checkpoint interval.
    pub(super) fn enable_write_ahead(&mut self) {
        let interval = self.config.write_ahead.checkpoint_interval;
        self.plan.has_periodic_checkpoints = match interval {
            Some(interval) => !interval.is_zero(),
            None => self.plan.needs_checkpoints(self.graph),
        };
        if !self.plan.has_periodic_checkpoints {
            self.plan.has_early_writes = true;
            return;
        }

        for name in std::mem::take(&mut self.unlogged_sinks) {
            self.report_lossy_sink(format!(
                "Sink '{name}' can retain stale rows after a failure: it is written before checkpoints \
                 complete, and a replay may not repeat those changes"
            ));
        }
    }

    /// The changes that a sink accepts, if it applies them by key before their checkpoint completes.
    pub(super) fn early_changes(
        &self,
        sink: &SinkPlan,
        descriptor: &TableDescriptor,
        has_committer: bool,
    ) -> Option<ChangelogSupport> {
        if sink.collect.is_some() || sink.table.is_hosted_lake_table() || descriptor.primary_key.is_empty() {
            return None;
        }

        let accepts = sink_accepts(&sink.table, descriptor).ok()?;
        let is_jar = sink.table.jar.is_some();
        let writes_early = match accepts {
            // Check the delivery guarantee of a JAR sink, because Flink's Kafka and JDBC sinks always have a
            // committer.
            ChangelogSupport::Upsert => !has_committer || (is_jar && !declares_exactly_once(descriptor)),
            ChangelogSupport::All => is_jar && !has_committer && !changes_by_format(&descriptor.options),
            ChangelogSupport::InsertOnly => false,
        };
        writes_early.then_some(accepts)
    }

    /// The specification of a sink's write-ahead operator, or `None` unless the sink applies updates by key
    /// before their checkpoint completes.
    fn write_ahead_spec(
        &self,
        sink: &SinkPlan,
        delivery: &Delivery,
        has_committer: bool,
    ) -> Option<WriteAheadSpec> {
        let is_disabled = self.config.batch || self.config.write_ahead.mode == WriteAheadMode::None;
        if is_disabled || !is_changelog(&sink.plan) {
            return None;
        }

        let descriptor = self.descriptor(&sink.table);
        let accepts = self.early_changes(sink, &descriptor, has_committer)?;
        let is_jar = sink.table.jar.is_some();
        let metadata = sink.table.written_metadata().map(|metadata| &metadata.field);
        let columns = sink.table.physical.iter().chain(metadata).zip(&sink.plan.schema);
        let columns = columns.map(|(field, column)| Field::new(field.name.clone(), column.data_type.clone()));

        let retains_retractions = accepts == ChangelogSupport::All || sink_moves_rows(&descriptor);
        let mut delete_columns = Vec::from_iter(0..sink.plan.schema.len());
        if !retains_retractions && !is_jar {
            delete_columns.drain(..sink.table.physical.len());
            delete_columns.extend(descriptor.primary_key.iter().chain(&sink.table.partition_keys));
        }

        Some(WriteAheadSpec {
            table: sink.table.name(),
            // The target is expensive, so only `connect_write_ahead` computes it.
            target: String::new(),
            columns: columns.collect(),
            primary_key: descriptor.primary_key,
            delete_columns,
            retains_retractions,
            has_merged_updates: self.merges_updates(sink, delivery),
            rereads_input: !tables(&sink.plan).into_iter().any(starts_at_latest_offset),
        })
    }

    /// Whether a replay of the same input can omit a key that the failed attempt has changed.
    fn can_replay_differently(&self, sink: &SinkPlan, spec: &WriteAheadSpec) -> bool {
        let has_mini_batches = self.config.mini_batch == Some(true) && projected_table(&sink.plan).is_none();
        if self.config.write_ahead.mode == WriteAheadMode::Force || has_mini_batches {
            return true;
        }
        if spec.retains_retractions {
            // Any column may determine where the sink stores a row, so all columns must be replay-safe.
            return !is_replay_safe(&sink.plan, &Vec::from_iter(0..spec.columns.len()));
        }
        !is_replay_safe(&sink.plan, &spec.primary_key)
    }

    fn connect_write_ahead(
        &mut self,
        sink: &SinkPlan,
        stream: Stream,
        mut spec: WriteAheadSpec,
        scope: Option<UndoScope>,
    ) -> Stream {
        let target = undo_target(sink);
        spec.target = self.config.undo_targets.get(&target).cloned().unwrap_or(target);

        let key_text = spec.key_text();
        let uid = self.uid(
            OperatorKind::WriteAhead,
            &format!("{} {key_text}", sink.table.state_name()),
            &[&stream.uid],
        );
        let semantics = meaning::of_pending_changes(OperatorKind::WriteAhead, sink, &key_text);

        let key = spec.primary_key.clone();
        let is_resnapshot = self.replaces_contents(sink);
        let make = move |settings: OperatorSettings| -> Box<dyn SqlOperator> {
            Box::new(WriteAhead::new(spec.clone(), settings.undo_scope).with_resnapshot(is_resnapshot))
        };
        let mut node = PhysicalNode::operator(OperatorKind::WriteAhead, uid, make)
            .described(&format!("table=[{}]", sink.table.name()))
            .with_state(semantics);
        node.undo_scope = scope;
        self.connect_keyed(stream, key, node)
    }
}

/// Whether a start without a checkpoint can skip input. Flink's connectors share these options.
fn starts_at_latest_offset(table: &Table) -> bool {
    let is_latest =
        |option: &&str| table.options.get(*option).is_some_and(|value| value.starts_with("latest"));
    ["scan.startup.mode", "properties.auto.offset.reset"].iter().any(is_latest)
}

fn declares_exactly_once(table: &TableDescriptor) -> bool {
    let guarantee = table.options.get("sink.delivery-guarantee");
    guarantee.is_some_and(|guarantee| guarantee.eq_ignore_ascii_case("exactly-once"))
}
