//! Plans the sink of an INSERT: enforces the table's requirements on the rows, and adds the writer.

use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_connectors::table::{ChangelogSupport, SinkRequest, create_sink, sink_keys};
use streamkeeper_dataflow::sink::Sink;

use super::digest::{fields_text, table_text};
use super::node::BatchNode;
use super::stream::{HashPartitioning, Stream};
use super::{Builder, materialized, meaning, metadata_column, refuse_updates};
use crate::error::{ErrorKind, SqlError};
use crate::operators::account::SqlOperator;
use crate::operators::conflict::ConflictResolver;
use crate::operators::sink_kinds::{ConstraintEnforcer, NestedEnforcer, NotNullEnforcer, TypeLengthEnforcer};
use crate::parser::OnConflict;
use crate::plan::sink::{ResultDestination, SinkPlan};
use crate::plan::versions::upsert_key;
use crate::plan::{Plan, changelog};

/// The `table.exec.sink.…` keys.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SinkSettings {
    pub(crate) not_null: NotNullEnforcer,
    pub(crate) type_length: TypeLengthEnforcer,
    pub(crate) nested: NestedEnforcer,
    pub(crate) upsert_materialize: UpsertMaterialize,
    pub(crate) requires_on_conflict: bool,
}

/// When an upsert sink without an ON CONFLICT clause receives only the latest row of each primary key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UpsertMaterialize {
    None,
    /// If the query updates its rows, by another key than the sink's.
    Auto,
    Force,
}

/// Whether the query has at most one row for each primary key of the sink.
fn is_unique_by(plan: &Plan, primary_key: &[usize]) -> bool {
    upsert_key(plan).is_some_and(|key| key.iter().all(|column| primary_key.contains(column)))
}

impl Builder<'_> {
    /// The conflict handling that the configuration implies for an upsert sink without the clause.
    fn implied_on_conflict(
        &self,
        sink: &SinkPlan,
        primary_key: &[usize],
    ) -> Result<Option<OnConflict>, SqlError> {
        if self.config.batch || primary_key.is_empty() {
            return Ok(None);
        }
        let may_conflict = !is_unique_by(&sink.plan, primary_key);
        if may_conflict && self.config.sinks.requires_on_conflict {
            let message = format!(
                "The query has an upsert key that differs from the primary key of the sink table '{}', and \
                 'table.exec.sink.require-on-conflict' is set: add ON CONFLICT DO DEDUPLICATE, DO NOTHING or DO ERROR",
                sink.table.name()
            );
            return Err(SqlError::validation(message, sink.span));
        }
        let materializes = match self.config.sinks.upsert_materialize {
            UpsertMaterialize::None => false,
            UpsertMaterialize::Auto => may_conflict && changelog::is_changelog(&sink.plan),
            UpsertMaterialize::Force => true,
        };
        Ok(materializes.then_some(OnConflict::Deduplicate))
    }

    /// Appends the enforcer of the sink's constraints, if it has any.
    fn enforce_constraints(&mut self, sink: &SinkPlan, stream: Stream) -> Result<Stream, SqlError> {
        let SinkSettings { not_null, type_length, nested, .. } = self.config.sinks;
        // The rows of a SELECT are shown as they are.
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
        // A source's NOT NULL is a promise that its data can break, so the query's types are not asked.
        if !nested.has_constraints(&columns, type_length) {
            return Ok(stream);
        }
        let uid = self.uid("ConstraintEnforcer", &fields_text(&columns), &[&stream.uid]);
        let make = move || -> Box<dyn SqlOperator> {
            Box::new(ConstraintEnforcer::new(columns.clone(), not_null, type_length).with_nested(nested))
        };
        Ok(self.chain(stream, BatchNode::new(uid, "ConstraintEnforcer", make)))
    }

    pub(super) fn sink(&mut self, sink: &SinkPlan) -> Result<(), SqlError> {
        let descriptor = self.descriptor(&sink.table);
        let wrong =
            |e: &dyn std::fmt::Display| SqlError::new(ErrorKind::Configuration, e.to_string()).at(sink.span);
        let kept = sink.table.is_materialized().then(|| materialized::needs(&sink.table, &sink.plan));
        let accepts = match &sink.collect {
            Some(_) => ChangelogSupport::All,
            None if kept.is_some() => ChangelogSupport::All,
            None => super::sink_accepts(&sink.table, &descriptor).map_err(|e| wrong(&e))?,
        };
        let requested = match (sink.on_conflict, accepts) {
            (None, ChangelogSupport::Upsert) => self.implied_on_conflict(sink, &descriptor.primary_key)?,
            (declared, _) => declared,
        };
        let on_conflict = requested
            .or(kept.as_ref().is_some_and(|needs| needs.one_row_a_key).then_some(OnConflict::Deduplicate));
        if sink.overwrites && !self.config.batch {
            return Err(SqlError::validation(
                "Streaming mode not support overwrite: SET 'execution.runtime-mode' = 'batch' first",
                sink.span,
            ));
        }
        let changes = changelog::is_changelog(&sink.plan) || requested.is_some();
        if changes && accepts == ChangelogSupport::InsertOnly {
            return Err(refuse_updates(
                &format!("Table sink '{}'", sink.table.name()),
                &sink.plan,
                sink.span,
            ));
        }
        let need_before = on_conflict.is_some()
            || match accepts {
                ChangelogSupport::All => {
                    kept.as_ref().map_or_else(|| sink.table.needs_update_before(), |needs| needs.old_rows)
                }
                ChangelogSupport::InsertOnly => false,
                // An old row with another key than the new one is not replaced by it.
                ChangelogSupport::Upsert => !is_unique_by(&sink.plan, &descriptor.primary_key),
            };
        self.inserts_into = sink.table.name();
        let stream = self.build(&sink.plan, need_before).map_err(|e| e.at(sink.span))?;
        let columns = &sink.table.physical;
        let query_uid = stream.uid.clone();
        let mut stream = self.enforce_constraints(sink, stream)?;
        if !sink.may_be_null {
            // The sink's state is known by the query where its types promise that no NULL comes.
            stream.uid = query_uid;
        }
        if let Some(does) = on_conflict {
            let uid = self.uid("OnConflict", &format!("{does:?}"), &[&stream.uid]);
            let (columns, keys) = (columns.clone(), descriptor.primary_key.clone());
            self.declare_materializer(&uid, sink, does, &keys, None);
            let make = {
                let (keys, ttl) = (keys.clone(), self.config.ttl(None));
                move || -> Box<dyn SqlOperator> {
                    Box::new(ConflictResolver::new(&columns, &keys, does).with_ttl(ttl))
                }
            };
            let node =
                BatchNode::new(uid, "SinkMaterializer", self.config.with_ttl_options(&sink.plan, make));
            stream = self.connect(vec![(stream, HashPartitioning(keys))], node);
        }
        if kept.is_some() {
            self.keep_rows(&sink.table, &sink.plan, stream, on_conflict.is_some());
            return Ok(());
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
                    changelog: changes,
                    uid: uid.clone(),
                    overwrites: sink.overwrites,
                    unnamed: sink.unnamed.clone(),
                };
                let made = match &sink.table.jar {
                    Some(jar) => jar.create_sink(&request, self.config.batch),
                    None => create_sink(&descriptor, &request),
                };
                let made = made.map_err(|e| wrong(&e))?;
                writers = made.writers;
                made.sink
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
        let (first, committer) = match writers {
            Some(writers) => {
                let uid = self.uid("Writer", &table_text(&sink.table), &[&stream.uid]);
                self.graph.descriptions.insert(uid.clone(), format!("Writer(table=[{}])", sink.table.name()));
                (BatchNode::sink_writers(uid, format!("{}[Writer]", sink.table.path[2]), writers), Some(node))
            }
            None => (node, None),
        };
        let keys =
            sink.table.jar.as_ref().map_or_else(|| sink_keys(&descriptor), |jar| jar.sink_keys(&descriptor));
        let mut stream = match keys {
            Some(keys) => self.connect(vec![(stream, HashPartitioning(keys))], first),
            None => self.chain(stream, first),
        };
        if let Some(committer) = committer {
            stream = self.gather(stream, committer);
        }
        self.close(stream);
        Ok(())
    }
}
