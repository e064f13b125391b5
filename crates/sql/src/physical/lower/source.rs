//! Translates a scan to its source, its watermarks, and the operators that complete its changelog.

use std::sync::Arc;
use std::time::Duration;

use arrow::array::RecordBatch;
use streamkeeper_connector_api::table::{ScanRequest, TableDescriptor};
use streamkeeper_dataflow::api::source::WatermarkStrategy;
use streamkeeper_dataflow::graph::Vertex;
use streamkeeper_dataflow::snapshot::plan::ChangelogConsumer;
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_sql_operators::account::SqlOperator;
use streamkeeper_sql_operators::bad_rows::null_on_error;
use streamkeeper_sql_operators::normalize::Normalize;
use streamkeeper_sql_operators::project::Project;
use streamkeeper_sql_operators::write_ahead::UndoScope;
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_planner::plan::changelog::ChangelogMode;
use streamkeeper_sql_planner::plan::digest::{digest, table_text};
use streamkeeper_sql_planner::plan::features::Feature;
use streamkeeper_sql_planner::plan::legacy::PlanChange;
use streamkeeper_sql_planner::plan::sink::SinkPlan;
use streamkeeper_sql_planner::plan::table::StreamInput;
use streamkeeper_sql_planner::plan::{Plan, Table};
use streamkeeper_types::predicate::Predicate;
use streamkeeper_types::pushdown::Pushdown;
use streamkeeper_types::schema::{Field, TypeKind};
use streamkeeper_types::zone::Zone;

use super::stream::{HashPartitioning, Stream};
use super::{Lowering, Request};
use crate::analysis::copy_ttl::{DeleteNeeds, copied_scans};
use crate::analysis::delivery::Delivery;
use crate::analysis::event_time::EventTimeUse;
use crate::analysis::readers::ReaderGroup;
use crate::analysis::repeated_events::can_deduplicate;
use crate::analysis::tables::input_paths;
use crate::analysis::watermark_options;
use crate::physical::added_columns::narrower_normalizers;
use crate::physical::future_drift::FutureDriftLimit;
use crate::physical::kind::OperatorKind;
use crate::physical::node::{Implementation, OperatorSettings, PhysicalNode, SourceSpec, State};
use crate::physical::{added_columns, meaning, watermark};

impl Lowering<'_> {
    pub(super) fn source(
        &mut self,
        plan: &Plan,
        table: &Table,
        columns: &[usize],
        request: Request,
    ) -> Result<Stream, SqlError> {
        if let Some(stream) = table.stream {
            return self.read_registered_stream(plan, table, columns, stream);
        }
        if table.is_materialized() {
            return self.scan_materialized_table(plan, table, columns, &request);
        }
        if self.readers.subscribes
            && let Some(key) = self.readers.key(table, self.config)
        {
            return self.scan_copy(plan, table, columns, key);
        }

        let event_time_use = self.usage.event_time(table);
        let mut descriptor = TableDescriptor {
            in_order: table.watermark.is_some() && event_time_use != EventTimeUse::None,
            depends_on_arrival_order: self.usage.order_sensitive_files.contains(&table.name()),
            ..self.descriptor(table)
        };
        self.assign_slot(table, &mut descriptor.options);
        if table.jar.is_none() {
            self.plan.sources.push(descriptor.clone());
        }

        // Also read the primary key of an upsert source, because normalization needs it.
        let upserts = table.gives_upserts() || self.has_duplicate_events(plan, table);
        let mut read = columns.to_vec();
        read.extend(descriptor.primary_key.iter().filter(|key| upserts && !columns.contains(key)));
        // Filters are not pushed down if the query uses the watermark, because a dropped row could have
        // advanced it.
        let ignores_watermarks =
            table.watermark.is_none() || self.config.batch || event_time_use == EventTimeUse::None;
        let filters = if ignores_watermarks && !upserts { request.filters } else { Vec::new() };
        let request = ScanRequest { projection: read.clone(), filters, limit: request.limit };
        let pushdown = if upserts { None } else { self.take_pushdown(plan, ignores_watermarks) };

        // A connector JAR reads in one subtask, and its rows are then spread over all subtasks. A changelog
        // is not spread, because the order of its splits matters.
        let is_routed = self.reader_of(table).is_some_and(ReaderGroup::has_own_task);
        let parallelism = if table.jar.is_some() || is_routed || self.reads_files_in_sequence(plan, table) {
            1
        } else {
            self.config.parallelism
        };
        let spreads = parallelism < self.config.parallelism && !table.is_changelog() && !is_routed;
        let scan = match &table.jar {
            Some(jar) => jar.create_source(&descriptor, &read, self.config.parallelism, spreads),
            None => self.built_in_source(&descriptor, &request, pushdown.as_ref()),
        };
        let scan = scan.map_err(|e| SqlError::new(ErrorKind::Configuration, e.to_string()))?;
        if !scan.source.is_bounded() {
            self.plan.unbounded_tables.insert(table_text(table));
        }

        let watermarks: Option<Arc<dyn WatermarkStrategy<RecordBatch>>> = match &table.watermark {
            None => {
                watermark_options::warn_of_ignored_options(table, &self.config.warnings);
                None
            }
            // No row is late in batch mode, where only the final watermark is emitted.
            Some(_) if self.config.batch => None,
            // Nor is a row of a snapshot, which is in no order of time.
            Some(_) if scan.source.is_bounded() && self.waits_for_snapshot(plan, table) => None,
            Some(watermark) => {
                let read_position = |physical: usize| read.iter().position(|c| *c == physical).unwrap_or(0);
                let expression = self.compile(&watermark.expression.remap_columns(&read_position))?;
                let time = &table.columns[watermark.column].value;
                let is_local_time = matches!(time.data_type().kind, TypeKind::Timestamp(_));
                let zone = if is_local_time { self.ctx.time_zone } else { Zone::UTC };
                let is_read = time.columns().iter().all(|column| columns.contains(column));
                let time = is_read.then(|| self.compile(&time.remap_columns(&read_position))).transpose()?;
                let (expression, time) =
                    if self.config.dead_letter_table.is_some() || (is_read && self.withholds_changes(plan)) {
                        // A row without a valid time moves no watermark. It fails where the query computes that time.
                        (null_on_error(expression), time.map(null_on_error))
                    } else {
                        (expression, time)
                    };
                let options = watermark_options::read(table, &self.config.warnings)?;
                let column = self.usage.watermark_columns.field(plan);
                let trails_sessions =
                    event_time_use == EventTimeUse::ANY && !scan.source.is_bounded() && !options.on_event;
                Some(Arc::new(watermark::ExpressionWatermark {
                    trailing_interval: trails_sessions.then_some(self.config.watermark_interval),
                    expression,
                    time,
                    row_kind: table.is_changelog().then_some(read.len()),
                    event_time_use: match column {
                        Some(_) => self.usage.watermark_columns.remaining_use(table),
                        None => event_time_use,
                    },
                    column,
                    is_waited_for: self.usage.waits_for_watermarks || event_time_use != EventTimeUse::None,
                    // Emit every advance of an unbounded table immediately, because its next row may never
                    // arrive.
                    interval: if scan.source.is_bounded() && !options.on_event {
                        self.config.watermark_interval
                    } else {
                        Duration::ZERO
                    },
                    idle_timeout: options.idle_timeout.or(self.config.idle_timeout),
                    drift_limit: options
                        .max_future_drift
                        .map(|drift| FutureDriftLimit::new(&table.name(), drift, zone)),
                    alignment: options.alignment,
                }))
            }
        };

        self.plan.info.has_cdc_source |= added_columns::is_cdc(table);
        let source =
            SourceSpec { source: scan.source, watermarks, pushdown, limit: request.limit, index: None };
        let mut node =
            self.source_node(plan, OperatorKind::Source, source).with_state(meaning::of_source(table));
        self.plan.info.source_tables.insert(node.uid.clone(), table.name());
        if self.resnapshots(&descriptor) || self.snapshot_id.is_some() {
            self.plan.info.replacing_sources.insert(node.uid.clone());
        }
        node.name = format!("{}[Source]", table.path[2]);
        let scanned: Vec<&Field> = table.scanned().collect();
        node.columns = read.iter().map(|column| scanned[*column].name.clone()).collect();
        if table.gives_upserts() {
            node.changelog_mode = ChangelogMode::UPSERT;
        }
        let stream = self.start(node, parallelism);
        self.add_to_reader(table, stream.last, &descriptor, request);

        if spreads {
            return Ok(self.spread_by_split(stream, read.len()));
        }
        if !upserts {
            return Ok(stream);
        }

        let keys = descriptor.primary_key.iter();
        let keys: Vec<usize> = keys.filter_map(|key| read.iter().position(|column| column == key)).collect();
        self.normalize(plan, table, stream, (&read, columns.len()), keys)
    }

    /// Whether the scan of a bounded table emits no watermark before its end.
    fn waits_for_snapshot(&self, scan: &Plan, table: &Table) -> bool {
        self.config.features.includes(PlanChange::SharedReaders)
            && table.capabilities().is_cdc
            && self.usage.watermark_columns.field(scan).is_none()
    }

    /// Takes the pushdown for a scan: the fields that its consumers need and, if `may_skip_rows`, their
    /// predicate.
    fn take_pushdown(&mut self, scan: &Plan, may_skip_rows: bool) -> Option<Pushdown> {
        if !self.config.features.has(Feature::SourcePredicates) {
            return None;
        }

        let mut pushdown = self.usage.take_pushdown(scan)?;
        if !may_skip_rows {
            pushdown.predicate = Predicate::TRUE;
        }
        Some(pushdown)
    }

    /// Whether a single subtask must read all files of the table, because the changes of one row can be in
    /// any of them.
    fn reads_files_in_sequence(&mut self, scan: &Plan, table: &Table) -> bool {
        if !table.capabilities().reads_files || !table.is_changelog() {
            return false;
        }
        if self.config.features.includes(PlanChange::OrderedChangeFiles) {
            return true;
        }

        let is_one_file = input_paths(scan, &self.config.base_dir).iter().all(|path| path.is_file());
        if self.config.parallelism > 1 && !is_one_file {
            self.report_lossy_plan(format!(
                "Table '{}' can lose changes: its files are read in parallel, so the changes of a row can arrive \
                 out of order",
                table.name()
            ));
        }
        false
    }

    /// Partitions a source's rows by their split, so that the rows of each split stay in order. The split
    /// column follows the first `width` columns. The stream keeps its uid, so that state does not depend on
    /// the parallelism.
    fn spread_by_split(&mut self, stream: Stream, width: usize) -> Stream {
        let source_uid = stream.uid.clone();
        let uid = self.uid(OperatorKind::Splits, "", &[&stream.uid]);
        let make = move |_| -> Box<dyn SqlOperator> { Box::new(Project { columns: (0..width).collect() }) };
        let node = PhysicalNode::operator(OperatorKind::Splits, uid, make);
        Stream { uid: source_uid, ..self.connect(vec![(stream, HashPartitioning(vec![width]))], node) }
    }

    /// Whether the table is a full changelog whose repeated events are to be removed.
    fn has_duplicate_events(&self, scan: &Plan, table: &Table) -> bool {
        if can_deduplicate(table, self.config) && self.counted_plans.contains(&digest(scan)) {
            return true;
        }

        self.config.duplicate_cdc_events && table.is_changelog() && !table.primary_key.is_empty()
    }

    /// Finds the scans whose deletes must reach a sink despite the state TTL.
    pub(super) fn find_copied_scans(&mut self, sinks: &[(SinkPlan, Delivery)]) {
        if self.config.ttl(None).is_zero() {
            return;
        }
        let logs_old_rows = |sink: &SinkPlan, delivery: &Delivery| {
            self.undo_scope(sink, delivery) == Some(UndoScope::AllChanges)
        };
        self.copied_scans = copied_scans(sinks, &|plan| !self.is_used_once(plan), &logs_old_rows);
    }

    /// Appends a ChangelogNormalize operator, which turns upserts or duplicate events into a full changelog.
    /// The result has the first `width` of the columns in `read`.
    fn normalize(
        &mut self,
        plan: &Plan,
        table: &Table,
        stream: Stream,
        (read, width): (&[usize], usize),
        keys: Vec<usize>,
    ) -> Result<Stream, SqlError> {
        let scanned: Vec<Field> = table.scanned().cloned().collect();
        let fields: Vec<Field> = read.iter().map(|column| scanned[*column].clone()).collect();
        let read_width = read.len();

        let mut ttl = self.config.ttl(None);
        let skips_unchanged = ttl.is_zero();
        let delete_needs = self.copied_scans.get(&digest(plan)).copied();
        if delete_needs == Some(DeleteNeeds::OldRow) {
            ttl = Duration::ZERO;
            self.config.warnings.add(WarningKind::Growth, format!(
                "'table.exec.state.ttl' does not apply to the stored rows of `{}`: a sink copies them, and needs the \
                 old row of each change to delete it. See docs/sql/sql.md#state-ttl",
                table.name()
            ));
        }

        let uid = self.plan_uid(OperatorKind::ChangelogNormalize, plan, &[&stream.uid]);
        let state = State {
            semantics: meaning::of_normalized_source(table, &fields, &keys),
            migrates_from: Some(narrower_normalizers(table, read, &fields, &keys)),
            // Without the earlier rows, deduplication would drop their retractions.
            consumer: can_deduplicate(table, self.config).then_some(ChangelogConsumer::Implicit),
            ..State::default()
        };
        let key_names = Vec::from_iter(keys.iter().map(|key| fields[*key].name.as_str())).join(", ");

        let make = {
            let keys = keys.clone();
            let deduplicates = !table.gives_upserts();
            let has_placeholders = table.resumes_without_old_rows();
            move |settings: OperatorSettings| -> Box<dyn SqlOperator> {
                // When a CDC snapshot resumes, it emits a placeholder row for each row that was deleted in
                // the meantime. A placeholder is needed only if a sink may have written the deleted row,
                // and has no undo log. If the job has no such sink, placeholders are skipped.
                let normalize = Normalize::new(fields.clone(), keys.clone(), settings.ttl())
                    .deleting_unknown_keys(delete_needs == Some(DeleteNeeds::Key))
                    .skipping_placeholders(has_placeholders && !settings.has_early_writes);
                Box::new(if deduplicates { normalize.deduplicating(skips_unchanged) } else { normalize })
            }
        };
        let node = PhysicalNode::operator(OperatorKind::ChangelogNormalize, uid, make)
            .described(&format!("key=[{key_names}]"))
            .emitting(ChangelogMode::ALL)
            .with_state(state)
            .with_ttl(ttl);
        let stream = if self.is_one_of_many(table) {
            self.chain(stream, node)
        } else {
            self.connect(vec![(stream, HashPartitioning(keys))], node)
        };
        if read_width == width {
            return Ok(stream);
        }

        let columns: Vec<usize> = (0..width).chain([read_width]).collect();
        let uid = self.plan_uid(OperatorKind::Project, plan, &[&stream.uid]);
        let make = move |_| -> Box<dyn SqlOperator> { Box::new(Project { columns: columns.clone() }) };
        Ok(self.chain(stream, PhysicalNode::operator(OperatorKind::Project, uid, make)))
    }

    /// Reads `columns` of a registered DataStream, which is already in the graph.
    fn read_registered_stream(
        &mut self,
        plan: &Plan,
        table: &Table,
        columns: &[usize],
        stream: StreamInput,
    ) -> Result<Stream, SqlError> {
        let vertex = self.graph.vertices.get(stream.port.vertex());
        let has_stream_uid =
            |v: &&Vertex| table.options.get("stream").is_some_and(|uid| v.operators.contains(uid));
        let Some(Vertex { parallelism, .. }) = vertex.filter(has_stream_uid) else {
            return Err(SqlError::catalog(format!(
                "the stream of table `{}` belongs to another job, which has already started; drop \
                 the table and register a stream of this job",
                table.name()
            )));
        };
        let parallelism = *parallelism;

        self.plan.unbounded_tables.insert(table_text(table));
        let uid = self.uid(OperatorKind::RegisteredStream, &table_text(table), &[]);
        let node =
            PhysicalNode::new(OperatorKind::RegisteredStream, uid, Implementation::Existing(stream.port));
        let input = self.start(node.computing(plan), parallelism);
        if columns.iter().copied().eq(0..table.physical.len()) {
            return Ok(input);
        }

        let mut projection = columns.to_vec();
        projection.extend(stream.changelog.then_some(table.physical.len()));
        let node = self.operator_node(plan, OperatorKind::Project, move |_| {
            Box::new(Project { columns: projection.clone() })
        });
        Ok(self.chain(input, node))
    }
}
