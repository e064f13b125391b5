//! Plans the sink of an INSERT: enforces the table's requirements on the rows, and adds the writer.

use std::sync::Arc;
use std::time::Duration;

use arrow::array::RecordBatch;
use sqlparser::tokenizer::Span;
use streamkeeper_connector_api::jar::HostedSinkRequest;
use streamkeeper_connector_api::table::{ChangelogSupport, SinkRequest};
use streamkeeper_connectors::table::sink_keys;
use streamkeeper_dataflow::api::fencing::Fencing;
use streamkeeper_dataflow::api::node::OperatorNode;
use streamkeeper_dataflow::api::rewrite::LatestChangesFactory;
use streamkeeper_dataflow::api::sink::Sink;
use streamkeeper_dataflow::snapshot::plan::ChangelogConsumer;
use streamkeeper_diagnostics::{OptIn, WarningKind};
use streamkeeper_sql_operators::account::SqlOperator;
use streamkeeper_sql_operators::conflict::{ConflictResolver, MaterializerOptions};
use streamkeeper_sql_operators::latest_changes::ChangesByKey;
use streamkeeper_sql_operators::sink_kinds::{ConstraintEnforcer, NestedEnforcer, TypeLengthEnforcer};
use streamkeeper_sql_operators::upserts::{ToUpserts, UpdateHalves};
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_parser::parser::OnConflict;
use streamkeeper_sql_planner::plan::changelog::{self, ChangelogMode};
use streamkeeper_sql_planner::plan::describe::{at, describe};
use streamkeeper_sql_planner::plan::digest::{fields_text, table_text};
use streamkeeper_sql_planner::plan::fields;
use streamkeeper_sql_planner::plan::legacy::PlanChange;
use streamkeeper_sql_planner::plan::sink::{ResultDestination, SinkPlan};
use streamkeeper_sql_planner::plan::versions::projected_table;
use streamkeeper_sql_planner::plan::{Node, Plan};
use streamkeeper_types::ConnectorError;

use super::stream::Stream;
use super::{Lowering, Request};
use crate::analysis::copied_columns::key_only_retractions;
use crate::analysis::delivery::{Delivery, SinkKind, continues_changelog};
use crate::analysis::tables::{metadata_column, tables};
use crate::physical::added_columns::narrower_materializers;
use crate::physical::kind::OperatorKind;
use crate::physical::meaning;
use crate::physical::node::{OperatorSettings, Pacing, PhysicalNode, State};
use crate::planner_config::{CONVERT_EQUALITY_DELETES, SinkSettings};

/// Whether the query only projects and filters an external changelog that declares no key. Its retractions
/// can then identify their rows only by the sink's key.
fn copies_keyless_changelog(plan: &Plan) -> bool {
    match &plan.node {
        Node::Calc { input, .. } | Node::ExactRetractions { input, .. } => copies_keyless_changelog(input),
        Node::Scan { table, .. } => table.primary_key.is_empty() && !table.is_materialized(),
        Node::ChangeCodes { .. } => true,
        _ => false,
    }
}

/// Whether the sink's materializer matches a retraction by its key if no row equals it.
fn falls_back_to_key(sink: &SinkPlan) -> bool {
    sink.on_conflict.is_none() && copies_keyless_changelog(&sink.plan)
}

/// The sink's key, if a retraction needs no other column.
pub(super) fn delete_key(sink: &SinkPlan, delivery: &Delivery) -> Option<Vec<usize>> {
    let is_by_key = match delivery.materializer {
        Some(_) => falls_back_to_key(sink),
        None => matches!(delivery.kind, SinkKind::Upsert | SinkKind::Table),
    };
    (is_by_key && !delivery.key.is_empty()).then(|| delivery.key.clone())
}

impl Lowering<'_> {
    /// Warns if the sink can lose rows, or retain deleted ones.
    fn report_risks(&mut self, sink: &SinkPlan, delivery: &Delivery) {
        let name = sink.table.name();
        let is_protected = self.config.features.includes(PlanChange::UpsertKeys)
            && !continues_changelog(&sink.plan, self.config);
        if delivery.may_lose_rows {
            let cause = format!(
                "Sink '{name}' can lose rows: the changes of one primary key can reach it out of order, and it has \
                 no materializer"
            );
            if is_protected {
                self.config.warnings.add(
                    WarningKind::Chosen(OptIn::UpsertMaterialize),
                    format!("{cause}. RESET 'table.exec.sink.upsert-materialize' to add one"),
                );
            } else {
                self.report_lossy_sink(cause);
            }
        }

        if is_protected {
            return;
        }

        let mut exposed_operators = Vec::new();
        self.config.retraction_analysis().find_exposed_operators(&sink.plan, &mut exposed_operators);
        if !exposed_operators.is_empty() || (delivery.may_retain_rows && delivery.kind != SinkKind::Changelog)
        {
            let operator = exposed_operators.first().map_or("the sink", String::as_str);
            self.report_lossy_sink(format!(
                "Sink '{name}' can retain deleted rows: a metadata column, a lookup or a non-deterministic function \
                 makes retractions miss their rows in {operator}"
            ));
        }
    }

    /// The TTL of the operators that the planner adds to a query. No `STATE_TTL` hint can refer to them.
    pub(super) fn added_state_ttl(&self) -> Duration {
        let ttl = self.config.ttl(None);
        if ttl.is_zero() && self.usage.has_ttl_hints && !self.config.batch {
            self.config.warnings.add(WarningKind::Growth,
                "STATE_TTL hints do not apply to SinkMaterializer and ExactRetractions, so the rows that this job \
                 stores there never expire: also set 'table.exec.state.ttl'"
                    .to_owned(),
            );
        }
        ttl
    }

    /// Appends the operator that emits one row for each key of the sink.
    fn materialize(
        &mut self,
        sink: &SinkPlan,
        delivery: &Delivery,
        on_conflict: OnConflict,
        stream: Stream,
    ) -> Stream {
        let mut specification = format!("{on_conflict:?}");
        if self.config.features.includes(PlanChange::UpsertKeys) {
            // The key is part of the uid, so that a sink with another primary key does not inherit the state.
            specification += &format!(" {:?}", delivery.key);
        }
        let uid = self.uid(OperatorKind::SinkMaterializer, &specification, &[&stream.uid]);
        let match_columns = delivery.identity.as_ref().map(|identity| identity.columns.as_slice());
        // With insert-only input, the materializer may start without state: it then only misses conflicts with
        // earlier rows.
        let consumer = if changelog::is_changelog(&sink.plan) {
            ChangelogConsumer::Implicit
        } else {
            ChangelogConsumer::Explicit
        };
        let state = State {
            semantics: meaning::of_materializer(sink, on_conflict, &delivery.key, match_columns),
            migrates_from: Some(narrower_materializers(sink, on_conflict, &delivery.key)),
            consumer: Some(consumer),
            sink: Some(meaning::sink_id(&sink.table)),
        };

        let columns = fields(&sink.plan.schema);
        let key = delivery.key.clone();
        let ttl = self.added_state_ttl();
        let defers_conflicts = on_conflict == OnConflict::Error
            && self.job_error_timeout().is_some()
            && changelog::is_changelog(&sink.plan)
            && tables(&sink.plan).iter().all(|table| table.watermark.is_none());
        let options = MaterializerOptions {
            defers_conflicts,
            identity: delivery.identity.clone(),
            emits_update_before: delivery.kind == SinkKind::KeyedRetract
                || self.undo_scope(sink, delivery).is_some(),
            falls_back_to_key: falls_back_to_key(sink),
            deletes_unknown_keys: (on_conflict == OnConflict::Deduplicate || defers_conflicts)
                && delivery.kind != SinkKind::Changelog,
        };
        let mode = if options.emits_update_before { ChangelogMode::ALL } else { ChangelogMode::UPSERT };
        let make = move |settings: OperatorSettings| -> Box<dyn SqlOperator> {
            Box::new(
                ConflictResolver::new(&columns, &key, on_conflict)
                    .with_ttl(settings.ttl())
                    .with_options(options.clone()),
            )
        };

        let mut node = PhysicalNode::operator(OperatorKind::SinkMaterializer, uid, make)
            .described(&format!("key=[{}]", at(&sink.plan.schema, &delivery.key)))
            .emitting(mode)
            .with_state(state)
            .with_ttl(ttl);
        if defers_conflicts {
            node.error_timeout = self.job_error_timeout();
        }
        node.state_options = Some(self.state_options(&sink.plan));
        node.canonical_state = Some(meaning::canonical_materializer_state(sink, on_conflict, &delivery.key));
        self.connect_keyed(stream, delivery.key.clone(), node)
    }

    /// Whether the sink receives each update as one upsert. Updates are not merged if changes can arrive out of
    /// order, because merging would delay them further.
    pub(super) fn merges_updates(&self, sink: &SinkPlan, delivery: &Delivery) -> bool {
        delivery.kind == SinkKind::Upsert
            && changelog::is_changelog(&sink.plan)
            && !delivery.may_lose_rows
            && self.config.features.includes(PlanChange::UpsertKeys)
    }

    /// Appends the operator that merges the old and the new row of each update into one upsert. The stream
    /// keeps its uid, from which the sink's uid is derived.
    fn merge_updates(&mut self, sink: &SinkPlan, delivery: &Delivery, stream: Stream) -> Stream {
        let halves = match (projected_table(&sink.plan), delivery.materializer) {
            (Some(_), None) => UpdateHalves::Adjacent,
            (Some(_), Some(_)) => UpdateHalves::AdjacentDeleteAndInsert,
            (None, _) => UpdateHalves::Apart,
        };

        let columns = fields(&sink.plan.schema);
        let key = delivery.key.clone();
        let is_single_path = (self.config.parallelism == 1 || delivery.materializer.is_none())
            && sink.plan.nodes().into_iter().all(|node| self.is_used_once(node));
        let make = move |settings: OperatorSettings| -> Box<dyn SqlOperator> {
            let operator = ToUpserts::new(&columns, &key, halves).with_single_path(is_single_path);
            Box::new(operator.with_undo_scope(settings.undo_scope))
        };

        let uid = stream.uid.clone();
        let own_uid = self.uid(OperatorKind::Upserts, "", &[&uid]);
        let node =
            PhysicalNode::operator(OperatorKind::Upserts, own_uid, make).emitting(ChangelogMode::UPSERT);
        Stream { uid, ..self.chain_keeping_key(stream, node) }
    }

    /// Appends the enforcer of the sink's constraints, if it has any.
    fn enforce_constraints(
        &mut self,
        sink: &SinkPlan,
        delivery: &Delivery,
        stream: Stream,
    ) -> Result<Stream, SqlError> {
        let SinkSettings { not_null, type_length, nested, .. } = self.config.sinks;
        // A SELECT shows its rows unchanged, so type lengths and nested constraints are not enforced.
        let (type_length, nested) =
            if sink.collect.is_some() { Default::default() } else { (type_length, nested) };
        if (type_length, nested) == (TypeLengthEnforcer::TrimPad, NestedEnforcer::RowsAndCollections) {
            return Err(SqlError::validation(
                "Trimming and/or padding is not supported if constraint checking is enabled on types nested in \
                 collections: set 'table.exec.sink.nested-constraint-enforcer' to 'ROWS', or \
                 'table.exec.sink.type-length-enforcer' to 'ERROR'",
                sink.span,
            ));
        }

        let columns = sink.table.physical.clone();
        // A source's data can violate its NOT NULL declaration, so the query's nullability is not trusted.
        if !nested.has_constraints(&columns, type_length) {
            return Ok(stream);
        }

        let uid = self.uid(OperatorKind::ConstraintEnforcer, &fields_text(&columns), &[&stream.uid]);
        let is_changelog = changelog::is_changelog(&sink.plan);
        let is_ordered_by_key = delivery.materializer.is_none()
            && !delivery.may_lose_rows
            && delivery.kind != SinkKind::Changelog;
        let key = if is_ordered_by_key || !delivery.needs_before { delivery.key.clone() } else { Vec::new() };
        let key_only = delete_key(sink, delivery).and_then(|key| key_only_retractions(&sink.plan, &key));
        let make = move |_| -> Box<dyn SqlOperator> {
            let enforcer =
                ConstraintEnforcer::new(columns.clone(), not_null, type_length).with_nested(nested);
            Box::new(if is_changelog { enforcer.with_changes(&key, key_only.clone()) } else { enforcer })
        };
        let mut node = PhysicalNode::operator(OperatorKind::ConstraintEnforcer, uid, make);
        node.pacing.is_order_insensitive = true;
        node.inexact_columns = self.inexact_columns(&sink.plan);
        Ok(if self.keeps_sink_keys() {
            self.chain_keeping_key(stream, node)
        } else {
            self.chain(stream, node)
        })
    }

    /// Plans a query and its sink. Returns the end of the pipeline.
    pub(super) fn sink(&mut self, sink: &SinkPlan, delivery: &Delivery) -> Result<Stream, SqlError> {
        if let Some(ResultDestination::Stream { accepts_updates }) = sink.collect {
            if changelog::is_changelog(&sink.plan) && !accepts_updates {
                return Err(unsupported_updates_error("An insert-only stream", &sink.plan, sink.span));
            }
            // The program adds the consumers, which may commit at checkpoints.
            self.align_commits(sink);
            let stream = self.build(&sink.plan, true).map_err(|e| e.at(sink.span))?;
            return Ok(self.hide_torn_rows(sink, delivery, stream, &mut None));
        }

        if sink.overwrites && !self.config.batch {
            return Err(SqlError::validation(
                "Streaming mode not support overwrite: SET 'execution.runtime-mode' = 'batch' first",
                sink.span,
            ));
        }
        let has_changes = changelog::is_changelog(&sink.plan) || delivery.materializer.is_some();
        if has_changes && delivery.kind == SinkKind::InsertOnly {
            return Err(unsupported_updates_error(
                &format!("Table sink '{}'", sink.table.name()),
                &sink.plan,
                sink.span,
            ));
        }

        self.report_risks(sink, delivery);
        self.plan.info.sinks.insert(meaning::sink_id(&sink.table));

        self.current_sink_name = sink.table.state_name();
        let needs_before = delivery.needs_before || self.undo_scope(sink, delivery).is_some();
        let request = Request { delete_key: delete_key(sink, delivery), ..Request::changes(needs_before) };
        let stream = self.build_with_watermarks(&sink.plan, request).map_err(|e| e.at(sink.span))?;
        let stream = self.drop_watermark_column(&sink.plan, stream);
        let query_uid = stream.uid.clone();
        let mut stream = self.enforce_constraints(sink, delivery, stream)?;
        if !sink.may_be_null {
            // If the query's types exclude NULL, derive the sink's uid from the query's uid, and not from the
            // enforcer's uid.
            stream.uid = query_uid;
        }
        if let Some(on_conflict) = delivery.materializer {
            stream = self.materialize(sink, delivery, on_conflict, stream);
        }
        if delivery.kind == SinkKind::Table {
            let is_by_key = delivery.materializer.is_some();
            return Ok(self.write_materialized_table(&sink.table, &sink.plan, stream, is_by_key));
        }

        stream = self.stage_backfill(sink, &delivery.key, has_changes, stream);
        if self.config.is_shadow() {
            return Ok(stream);
        }

        if self.merges_updates(sink, delivery) {
            stream = self.merge_updates(sink, delivery, stream);
        }

        self.append_writer(sink, delivery, stream, has_changes)
    }

    fn hosted_request(&self, sink: &SinkPlan, insert: SinkRequest) -> HostedSinkRequest {
        HostedSinkRequest {
            insert,
            is_batch: self.config.batch,
            parallelism: self.config.parallelism,
            static_partition: sink.static_partition.clone(),
            replaces_contents: self.replaces_contents(sink),
            hosted_sink_count: self.hosted_sink_count,
        }
    }

    /// The option that makes a sink commit equality deletes, if the session asks for them. `None` if the
    /// connector has no such option, or the table sets it.
    fn equality_delete_option(&self, sink: &SinkPlan) -> Option<(String, String)> {
        if self.config.sinks.converts_equality_deletes
            || sink.table.options.contains_key(CONVERT_EQUALITY_DELETES)
        {
            return None;
        }

        let mut declared = sink.table.provider.definition?.options.iter().copied().flatten();
        let option = declared.find(|option| option.name == CONVERT_EQUALITY_DELETES)?;
        Some((option.name.to_owned(), "false".to_owned()))
    }

    /// Appends the operators of the sink's connector. `has_changes` is set if the rows have a row kind.
    fn append_writer(
        &mut self,
        sink: &SinkPlan,
        delivery: &Delivery,
        stream: Stream,
        has_changes: bool,
    ) -> Result<Stream, SqlError> {
        let mut descriptor = self.descriptor(&sink.table);
        descriptor.options.extend(sink.isolation_option());
        descriptor.options.extend(self.equality_delete_option(sink));
        descriptor.options.extend(self.related_tables.option_for(&sink.table));

        let uid = self.uid(OperatorKind::Sink, &table_text(&sink.table), &[&stream.uid]);
        let mut writers = None;
        let mut is_gathered = false;
        let mut fencing = Fencing::Unneeded;
        let connector: Arc<dyn Sink<RecordBatch>> = match &sink.collect {
            Some(ResultDestination::Consumer(sink) | ResultDestination::Reader(sink)) => {
                Arc::new(sink.clone())
            }
            Some(ResultDestination::Client(results)) => Arc::new(results.clone()),
            Some(ResultDestination::Stream { .. }) => unreachable!("a stream has no writer"),
            None => {
                let request = SinkRequest {
                    metadata: sink.table.written_metadata().map(metadata_column).collect(),
                    changelog: has_changes,
                    uid: uid.clone(),
                    overwrites: sink.overwrites,
                    static_partition: sink.partition_values.clone(),
                    unnamed: sink.unnamed.clone(),
                    commit_interval: self.commit_interval,
                    has_watermark: sink.table.watermark.is_some(),
                };
                let invalid = |error: ConnectorError| {
                    SqlError::new(ErrorKind::Configuration, error.to_string()).at(sink.span)
                };
                let created = match &sink.table.jar {
                    Some(jar) => {
                        let hosted = jar.create_sink(&self.hosted_request(sink, request)).map_err(invalid)?;
                        is_gathered = hosted.is_gathered;
                        hosted.table
                    }
                    None => self.built_in_sink(sink, &descriptor, &request).map_err(invalid)?,
                };
                writers = created.writers;
                fencing = created.fencing;
                created.sink
            }
        };

        let attributes = format!("table=[{}]", sink.table.name());
        let has_committer = connector.committer().is_some();
        let is_rewritten = fencing == Fencing::Lease
            && writers.is_none()
            && self.early_changes(sink, &descriptor, has_committer) == Some(ChangelogSupport::Upsert);
        let latest_changes = is_rewritten.then(|| -> LatestChangesFactory<RecordBatch> {
            let primary_key = descriptor.primary_key.clone();
            Arc::new(move || Box::new(ChangesByKey::new(primary_key.clone())))
        });
        let operator = streamkeeper_dataflow::api::sink::fenced_node(
            uid,
            format!("{}[Sink]", sink.table.path[2]),
            connector,
            fencing,
            latest_changes,
        );
        let mut node = PhysicalNode::connector(OperatorKind::Sink, operator).described(&attributes);
        if node.has_committer() {
            node = node.with_state(meaning::of_sink(&sink.table, &sink.plan));
        }
        if let Some(ResultDestination::Client(results)) = &sink.collect {
            self.plan.results = Some(results.clone());
            let stream = self.hide_torn_rows(sink, delivery, stream, &mut None);
            return Ok(self.gather(stream, node));
        }

        let (mut writer, committer) = match writers {
            Some(writers) => {
                let uid = self.uid(OperatorKind::Writer, &table_text(&sink.table), &[&stream.uid]);
                let operator = OperatorNode::new(uid, format!("{}[Writer]", sink.table.path[2]), writers);
                (PhysicalNode::connector(OperatorKind::Writer, operator).described(&attributes), Some(node))
            }
            None => (node, None),
        };
        writer.pacing = Pacing::of_sink(sink, has_changes);
        writer.inexact_columns = self.inexact_columns(&sink.plan);

        let mut keys =
            sink.table.jar.as_ref().map_or_else(|| sink_keys(&descriptor), |jar| jar.sink_keys(&descriptor));
        if is_gathered || (committer.is_none() && self.replaces_contents(sink)) {
            // An empty key sends all rows to one subtask, which partitions them or replaces the sink's contents.
            keys = Some(Vec::new());
        }
        let has_committer = has_committer || committer.is_some();
        let mut stream = self.connect_writer(sink, delivery, stream, writer, keys, has_committer);
        if let Some(committer) = committer {
            stream = self.gather(stream, committer);
        }
        Ok(stream)
    }
}

/// The error for an updating query whose sink accepts only inserts.
fn unsupported_updates_error(sink: &str, plan: &Plan, span: Span) -> SqlError {
    let producer = changelog::update_producer(plan);
    let kinds = changelog::changes_of(producer);
    let message = format!(
        "{sink} doesn't support consuming {kinds} which is produced by node {}. To append each change as a row, \
         put the query into a view, and select from TO_CHANGELOG(input => TABLE view)",
        describe(producer)
    );
    SqlError::validation(message, span)
}
