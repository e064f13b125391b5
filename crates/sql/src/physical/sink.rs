//! Plans the sink of an INSERT: enforces the table's requirements on the rows, and adds the writer.

use std::sync::Arc;
use std::time::Duration;

use arrow::array::RecordBatch;
use streamkeeper_connectors::table::{SinkRequest, sink_keys};
use streamkeeper_dataflow::sink::Sink;

use super::delivery::{Delivery, SinkKind};
use super::digest::{fields_text, table_text};
use super::node::BatchNode;
use super::stream::{HashPartitioning, Stream};
use super::{Builder, meaning, metadata_column, unsupported_updates_error};
use crate::error::{ErrorKind, SqlError};
use crate::operators::account::SqlOperator;
use crate::operators::conflict::{ConflictResolver, MaterializerOptions};
use crate::operators::sink_kinds::{ConstraintEnforcer, NestedEnforcer, NotNullEnforcer, TypeLengthEnforcer};
use crate::operators::upserts::{ToUpserts, UpdateHalves};
use crate::parser::OnConflict;
use crate::plan::features::Feature;
use crate::plan::sink::{ResultDestination, SinkPlan};
use crate::plan::versions::projected_table;
use crate::plan::{Node, Plan, changelog, fields};

/// The sink settings from the `table.exec.sink.…` configuration keys.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SinkSettings {
    pub(crate) not_null: NotNullEnforcer,
    pub(crate) type_length: TypeLengthEnforcer,
    pub(crate) nested: NestedEnforcer,
    /// When to add a materializer. `None` if the key is not set, because the default depends on the plan
    /// version.
    pub(crate) upsert_materialize: Option<UpsertMaterialize>,
    pub(crate) requires_on_conflict: bool,
}

/// When a keyed sink without an ON CONFLICT clause gets a materializer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UpsertMaterialize {
    None,
    /// The sink gets a materializer if the query is updating, and the sink's key includes none of the query's
    /// upsert keys.
    Auto,
    Force,
}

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

impl Builder<'_> {
    /// Warns if the sink can lose rows, or retain deleted ones.
    fn report_risks(&mut self, sink: &SinkPlan, delivery: &Delivery) {
        let name = sink.table.name();
        let has_upsert_keys = self.config.features.has(Feature::UpsertKeys);
        if delivery.may_lose_rows {
            let cause = format!(
                "Sink '{name}' can lose rows: the changes of one primary key can reach it out of order, and it has \
                 no materializer"
            );
            if has_upsert_keys {
                self.config
                    .warnings
                    .add(format!("{cause}. RESET 'table.exec.sink.upsert-materialize' to add one"));
            } else {
                self.report_lossy_plan(cause);
            }
        }

        if has_upsert_keys {
            return;
        }

        let mut exposed_operators = Vec::new();
        self.config.retraction_analysis().find_exposed_operators(&sink.plan, &mut exposed_operators);
        if !exposed_operators.is_empty() || (delivery.may_retain_rows && delivery.kind != SinkKind::Changelog)
        {
            let operator = exposed_operators.first().map_or("the sink", String::as_str);
            self.report_lossy_plan(format!(
                "Sink '{name}' can retain deleted rows: a metadata column, a lookup or a non-deterministic function \
                 makes retractions miss their rows in {operator}"
            ));
        }
    }

    /// The TTL of the operators that the planner adds to a query. No `STATE_TTL` hint can refer to them.
    pub(super) fn added_state_ttl(&self) -> Duration {
        let ttl = self.config.ttl(None);
        if ttl.is_zero() && self.join_consumers.has_ttl_hints && !self.config.batch {
            self.config.warnings.add(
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
        if self.config.features.has(Feature::UpsertKeys) {
            // The key is part of the uid, so that a sink with another primary key does not inherit the state.
            specification += &format!(" {:?}", delivery.key);
        }
        let uid = self.uid("OnConflict", &specification, &[&stream.uid]);
        let match_columns = delivery.identity.as_ref().map(|identity| identity.columns.as_slice());
        self.declare_materializer(&uid, sink, on_conflict, &delivery.key, match_columns);

        let columns = fields(&sink.plan.schema);
        let key = delivery.key.clone();
        let ttl = self.added_state_ttl();
        let options = MaterializerOptions {
            identity: delivery.identity.clone(),
            emits_update_before: delivery.kind == SinkKind::KeyedRetract,
            falls_back_to_key: sink.on_conflict.is_none() && copies_keyless_changelog(&sink.plan),
            deletes_unknown_keys: on_conflict == OnConflict::Deduplicate
                && delivery.kind != SinkKind::Changelog,
        };
        let make = move || -> Box<dyn SqlOperator> {
            Box::new(
                ConflictResolver::new(&columns, &key, on_conflict)
                    .with_ttl(ttl)
                    .with_options(options.clone()),
            )
        };
        let node = BatchNode::new(uid, "SinkMaterializer", self.config.with_state_options(&sink.plan, make));
        self.connect(vec![(stream, HashPartitioning(delivery.key.clone()))], node)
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
        let make = move || -> Box<dyn SqlOperator> { Box::new(ToUpserts::new(&columns, &key, halves)) };

        let uid = stream.uid.clone();
        let node = BatchNode::new(self.uid("Upserts", "", &[&uid]), "Upserts", make);
        Stream { uid, ..self.chain(stream, node) }
    }

    /// Appends the enforcer of the sink's constraints, if it has any.
    fn enforce_constraints(&mut self, sink: &SinkPlan, stream: Stream) -> Result<Stream, SqlError> {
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

        let uid = self.uid("ConstraintEnforcer", &fields_text(&columns), &[&stream.uid]);
        self.pacing.order_insensitive.insert(uid.clone());
        let make = move || -> Box<dyn SqlOperator> {
            Box::new(ConstraintEnforcer::new(columns.clone(), not_null, type_length).with_nested(nested))
        };
        Ok(self.chain(stream, BatchNode::new(uid, "ConstraintEnforcer", make)))
    }

    pub(super) fn sink(&mut self, sink: &SinkPlan, delivery: &Delivery) -> Result<(), SqlError> {
        let mut descriptor = self.descriptor(&sink.table);
        descriptor.options.extend(sink.isolation_option());
        let configuration_error =
            |e: &dyn std::fmt::Display| SqlError::new(ErrorKind::Configuration, e.to_string()).at(sink.span);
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

        self.current_sink_name = sink.table.name();
        let stream = self.build(&sink.plan, delivery.needs_before).map_err(|e| e.at(sink.span))?;
        let query_uid = stream.uid.clone();
        let mut stream = self.enforce_constraints(sink, stream)?;
        if !sink.may_be_null {
            // If the query's types exclude NULL, derive the sink's uid from the query's uid, and not from the
            // enforcer's uid.
            stream.uid = query_uid;
        }
        if let Some(on_conflict) = delivery.materializer {
            stream = self.materialize(sink, delivery, on_conflict, stream);
        }
        if delivery.kind == SinkKind::Table {
            self.write_materialized_table(&sink.table, &sink.plan, stream, delivery.materializer.is_some());
            return Ok(());
        }
        // Updates are not merged if changes can arrive out of order, because merging would delay them
        // further.
        if delivery.kind == SinkKind::Upsert
            && changelog::is_changelog(&sink.plan)
            && !delivery.may_lose_rows
            && self.config.features.has(Feature::UpsertKeys)
        {
            stream = self.merge_updates(sink, delivery, stream);
        }

        let uid = self.uid("Sink", &table_text(&sink.table), &[&stream.uid]);
        let mut writers = None;
        let connector: Arc<dyn Sink<RecordBatch>> = match &sink.collect {
            Some(ResultDestination::Consumer(sink) | ResultDestination::Reader(sink)) => {
                Arc::new(sink.clone())
            }
            Some(ResultDestination::Client(results)) => Arc::new(results.clone()),
            None => {
                let request = SinkRequest {
                    metadata: sink.table.written_metadata().map(metadata_column).collect(),
                    changelog: has_changes,
                    uid: uid.clone(),
                    overwrites: sink.overwrites,
                    unnamed: sink.unnamed.clone(),
                };
                let created = match &sink.table.jar {
                    Some(jar) => jar.create_sink(&request, self.config.batch),
                    None => self.built_in_sink(sink, &descriptor, &request),
                };
                let created = created.map_err(|e| configuration_error(&e))?;
                writers = created.writers;
                created.sink
            }
        };

        let name = format!("{}[{}]", sink.table.path[2], "Sink");
        self.graph.descriptions.insert(uid.clone(), format!("Sink(table=[{}])", sink.table.name()));
        let node = BatchNode::sink(uid, name, connector);
        if node.committer.is_some() {
            self.graph.meanings.insert(node.uid.clone(), meaning::of_sink(&sink.table, &sink.plan));
        }
        if let Some(ResultDestination::Client(results)) = &sink.collect {
            self.graph.results = Some(results.clone());
            let stream = self.gather(stream, node);
            self.close(stream);
            return Ok(());
        }

        let (writer, committer) = match writers {
            Some(writers) => {
                let uid = self.uid("Writer", &table_text(&sink.table), &[&stream.uid]);
                self.graph.descriptions.insert(uid.clone(), format!("Writer(table=[{}])", sink.table.name()));
                (BatchNode::sink_writers(uid, format!("{}[Writer]", sink.table.path[2]), writers), Some(node))
            }
            None => (node, None),
        };
        self.pace_sink(&writer.uid, sink, has_changes);

        let mut keys =
            sink.table.jar.as_ref().map_or_else(|| sink_keys(&descriptor), |jar| jar.sink_keys(&descriptor));
        if committer.is_none() && self.replaces_contents(sink) {
            // An empty key sends all rows to one subtask, which replaces the sink's contents.
            keys = Some(Vec::new());
        }
        let has_committer = committer.is_some() || writer.committer.is_some();
        let mut stream = self.connect_writer(sink, stream, writer, keys, has_committer);
        if let Some(committer) = committer {
            stream = self.gather(stream, committer);
        }
        self.close(stream);
        Ok(())
    }
}
