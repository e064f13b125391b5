//! Plans the [write-ahead buffer](crate::operators::write_ahead) of a keyed sink that has no transactions.
//!
//! Invariant: whether the graph has the buffer depends neither on the checkpoint interval, nor on mini-batch, nor on
//! the replay safety of the query. These three only enable or disable the buffer, so its state can be
//! restored after they change.

use std::time::Duration;

use streamkeeper_connectors::connector::changes_by_format;
use streamkeeper_connectors::table::{ChangelogSupport, TableDescriptor, sink_moves_rows};
use streamkeeper_types::schema::Field;

use super::Lowering;
use super::stream::{HashPartitioning, Stream};
use crate::analysis::tables::sink_accepts;
use crate::operators::account::SqlOperator;
use crate::operators::write_ahead::{WriteAheadBuffer, WriteAheadSpec};
use crate::physical::kind::OperatorKind;
use crate::physical::meaning;
use crate::physical::node::{OperatorSettings, PhysicalNode};
use crate::plan::changelog::is_changelog;
use crate::plan::features::Feature;
use crate::plan::replay::is_replay_safe;
use crate::plan::sink::SinkPlan;
use crate::plan::versions::projected_table;
use crate::planner_config::WriteAheadMode;

/// The longest checkpoint interval that causes no warning about the sink's latency.
const LATENCY_WARNING_THRESHOLD: Duration = Duration::from_secs(10);

impl Lowering<'_> {
    /// Appends a sink's writer, whose input is partitioned by `writer_keys`. A write-ahead buffer precedes
    /// the writer if the sink needs one.
    pub(super) fn connect_writer(
        &mut self,
        sink: &SinkPlan,
        mut stream: Stream,
        writer: PhysicalNode,
        mut writer_keys: Option<Vec<usize>>,
        has_committer: bool,
    ) -> Stream {
        let mut awaits_checkpoints = has_committer;
        if let Some(spec) = self.buffer_spec(sink, has_committer) {
            let is_needed = self.needs_buffer(sink, &spec);
            awaits_checkpoints = is_needed && self.config.features.has(Feature::UpsertWriteAhead);
            if is_needed {
                self.buffered_sinks.push(sink.table.name());
            }
            if self.config.features.has(Feature::UpsertWriteAhead) {
                writer_keys.take_if(|keys| *keys == spec.primary_key);
                stream = self.connect_buffer(sink, stream, spec, is_needed);
            }
        }
        self.plan.has_early_writes |= !awaits_checkpoints;

        match writer_keys {
            Some(keys) => self.connect(vec![(stream, HashPartitioning(keys))], writer),
            None => self.chain(stream, writer),
        }
    }

    /// Enables the buffers if the job takes periodic checkpoints. That is known only after all sinks are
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

        for name in std::mem::take(&mut self.buffered_sinks) {
            if !self.config.features.has(Feature::UpsertWriteAhead) {
                self.report_lossy_plan(format!(
                    "Sink '{name}' can retain stale rows after a failure: it is written before checkpoints \
                     complete, and a replay may not repeat those changes"
                ));
            } else if let Some(interval) = interval.filter(|interval| *interval > LATENCY_WARNING_THRESHOLD) {
                self.config.warnings.add(format!(
                    "Sink '{name}' is written when a checkpoint completes, every {} s, so that a failure leaves no \
                     stale rows. For lower latency, shorten 'execution.checkpointing.interval', or accept that \
                     risk with 'table.exec.sink.upsert-write-ahead' = 'NONE'",
                    interval.as_secs()
                ));
            }
        }
    }

    /// The specification of a sink's write-ahead buffer, or `None` unless the sink applies updates by key
    /// before their checkpoint completes.
    fn buffer_spec(&self, sink: &SinkPlan, has_committer: bool) -> Option<WriteAheadSpec> {
        let is_disabled = self.config.batch || self.config.write_ahead.mode == WriteAheadMode::None;
        if is_disabled || sink.collect.is_some() || !is_changelog(&sink.plan) {
            return None;
        }

        let descriptor = self.descriptor(&sink.table);
        let accepts = sink_accepts(&sink.table, &descriptor).ok()?;
        let is_jar = sink.table.jar.is_some();
        let writes_early = match accepts {
            // Check the delivery guarantee of a JAR sink, because Flink's Kafka and JDBC sinks always have a
            // committer.
            ChangelogSupport::Upsert => !has_committer || (is_jar && !declares_exactly_once(&descriptor)),
            ChangelogSupport::All => is_jar && !has_committer && !changes_by_format(&descriptor.options),
            ChangelogSupport::InsertOnly => false,
        };
        if !writes_early || descriptor.primary_key.is_empty() {
            return None;
        }

        let metadata = sink.table.written_metadata().map(|metadata| &metadata.field);
        let columns = sink.table.physical.iter().chain(metadata).zip(&sink.plan.schema);
        let columns = columns.map(|(field, column)| Field::new(field.name.clone(), column.data_type.clone()));
        Some(WriteAheadSpec {
            table: sink.table.name(),
            columns: columns.collect(),
            retains_retractions: accepts == ChangelogSupport::All || sink_moves_rows(&descriptor),
            primary_key: descriptor.primary_key,
        })
    }

    fn needs_buffer(&self, sink: &SinkPlan, spec: &WriteAheadSpec) -> bool {
        if self.config.write_ahead.mode == WriteAheadMode::Force || self.config.mini_batch == Some(true) {
            return true;
        }
        // Use a buffer to suppress the placeholder rows that a resumed CDC snapshot emits for deleted keys.
        // Their NULLs would violate NOT NULL.
        let mut columns = sink.table.physical.iter().enumerate();
        if projected_table(&sink.plan).is_some_and(|table| table.resumes_without_old_rows())
            && columns.any(|(at, column)| !column.data_type.nullable && !spec.primary_key.contains(&at))
        {
            return true;
        }
        if spec.retains_retractions {
            // Any column may determine where the sink stores a row, so all columns must be replay-safe.
            return !is_replay_safe(&sink.plan, &Vec::from_iter(0..spec.columns.len()));
        }
        !is_replay_safe(&sink.plan, &spec.primary_key)
    }

    fn connect_buffer(
        &mut self,
        sink: &SinkPlan,
        stream: Stream,
        spec: WriteAheadSpec,
        is_needed: bool,
    ) -> Stream {
        let key_text = spec.key_text();
        let uid = self.uid(OperatorKind::WriteAhead, &format!("{} {key_text}", spec.table), &[&stream.uid]);
        let semantics = meaning::of_write_ahead(sink, &key_text);

        let partitioning = HashPartitioning(spec.primary_key.clone());
        let is_resnapshot = self.replaces_contents(sink);
        let make = move |settings: OperatorSettings| -> Box<dyn SqlOperator> {
            let is_enabled = is_needed && settings.has_periodic_checkpoints;
            Box::new(WriteAheadBuffer::new(spec.clone(), is_enabled).with_resnapshot(is_resnapshot))
        };
        let node = PhysicalNode::operator(OperatorKind::WriteAhead, uid, make)
            .described(&format!("table=[{}]", sink.table.name()))
            .with_state(semantics);
        self.connect(vec![(stream, partitioning)], node)
    }
}

fn declares_exactly_once(table: &TableDescriptor) -> bool {
    let guarantee = table.options.get("sink.delivery-guarantee");
    guarantee.is_some_and(|guarantee| guarantee.eq_ignore_ascii_case("exactly-once"))
}
