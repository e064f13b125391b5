//! Plans the sink of an INSERT: enforces the table's requirements on the rows, and adds the writer.

use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_connectors::table::{
    ChangelogSupport, SinkRequest, create_sink, needs_update_before, sink_accepts, sink_keys,
};
use streamkeeper_dataflow::sink::Sink;

use super::digest::{fields_text, table_text};
use super::node::BatchNode;
use super::stream::HashPartitioning;
use super::{Builder, materialized, meaning, metadata_column, refuse_updates};
use crate::error::{ErrorKind, SqlError};
use crate::operators::account::SqlOperator;
use crate::operators::conflict::ConflictResolver;
use crate::operators::sink_kinds::{ConstraintEnforcer, NotNullEnforcer, TypeLengthEnforcer};
use crate::parser::OnConflict;
use crate::plan::changelog;
use crate::plan::sink::{ResultDestination, SinkPlan};
use crate::plan::versions::upsert_key;

impl Builder<'_> {
    pub(super) fn sink(&mut self, sink: &SinkPlan) -> Result<(), SqlError> {
        let descriptor = self.descriptor(&sink.table);
        let wrong =
            |e: &dyn std::fmt::Display| SqlError::new(ErrorKind::Configuration, e.to_string()).at(sink.span);
        let kept = sink.table.is_materialized().then(|| materialized::needs(&sink.table, &sink.plan));
        let on_conflict = sink
            .on_conflict
            .or(kept.as_ref().is_some_and(|needs| needs.one_row_a_key).then_some(OnConflict::Deduplicate));
        let accepts = match &sink.collect {
            Some(_) => ChangelogSupport::All,
            None if kept.is_some() => ChangelogSupport::All,
            None => sink_accepts(&descriptor).map_err(|e| wrong(&e))?,
        };
        if sink.overwrites && !self.config.batch {
            return Err(SqlError::validation(
                "Streaming mode not support overwrite: SET 'execution.runtime-mode' = 'batch' first",
                sink.span,
            ));
        }
        let changes = changelog::is_changelog(&sink.plan) || sink.on_conflict.is_some();
        if changes && accepts == ChangelogSupport::InsertOnly {
            return Err(refuse_updates(
                &format!("Table sink '{}'", sink.table.name()),
                &sink.plan,
                sink.span,
            ));
        }
        let need_before = on_conflict.is_some()
            || match accepts {
                ChangelogSupport::All => kept
                    .as_ref()
                    .map_or_else(|| needs_update_before(sink.table.connector()), |needs| needs.old_rows),
                ChangelogSupport::InsertOnly => false,
                // An old row with another key than the new one is not replaced by it.
                ChangelogSupport::Upsert => {
                    let by_key = |key: Vec<usize>| key.iter().all(|at| descriptor.primary_key.contains(at));
                    !upsert_key(&sink.plan).is_some_and(by_key)
                }
            };
        self.inserts_into = sink.table.name();
        let stream = self.build(&sink.plan, need_before).map_err(|e| e.at(sink.span))?;
        let columns = &sink.table.physical;
        let query_uid = stream.uid.clone();
        // A source's NOT NULL is a promise that its data can break, so the query's types are not asked.
        let mut stream = if ConstraintEnforcer::is_needed(columns, TypeLengthEnforcer::Ignore) {
            let columns = columns.clone();
            let not_null =
                if self.config.drop_nulls { NotNullEnforcer::Drop } else { NotNullEnforcer::Error };
            let uid = self.uid("ConstraintEnforcer", &fields_text(&columns), &[&stream.uid]);
            let make = move || -> Box<dyn SqlOperator> {
                Box::new(ConstraintEnforcer::new(columns.clone(), not_null, TypeLengthEnforcer::Ignore))
            };
            self.chain(stream, BatchNode::new(uid, "ConstraintEnforcer", make))
        } else {
            stream
        };
        if !sink.may_be_null {
            // The sink's state is known by the query where its types promise that no NULL comes.
            stream.uid = query_uid;
        }
        if let Some(does) = on_conflict {
            let uid = self.uid("OnConflict", &format!("{does:?}"), &[&stream.uid]);
            let (columns, keys) = (columns.clone(), descriptor.primary_key.clone());
            let make = {
                let (keys, ttl) = (keys.clone(), self.config.ttl(None));
                move || -> Box<dyn SqlOperator> {
                    Box::new(ConflictResolver::new(&columns, &keys, does).with_ttl(ttl))
                }
            };
            let node = BatchNode::new(uid, "SinkMaterializer", make);
            stream = self.connect(vec![(stream, HashPartitioning(keys))], node);
        }
        if kept.is_some() {
            self.keep_rows(&sink.table, stream, on_conflict.is_some());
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
                let made = create_sink(&descriptor, &request).map_err(|e| wrong(&e))?;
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
        let mut stream = match sink_keys(&descriptor) {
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
