//! Plans both ends of a shared reader: the copies in the reader's job, and the scans that
//! [subscribe](crate::analysis::subscriptions) to them.

use std::collections::BTreeMap;
use std::sync::Arc;

use streamkeeper_connector_api::sharing::ReaderObserver;
use streamkeeper_connector_api::table::{ScanRequest, TableDescriptor};
use streamkeeper_connectors::table::create_source;
use streamkeeper_queryable::TableName;
use streamkeeper_sql_expr::shape::Shape;
use streamkeeper_sql_operators::materialized_table::{
    ShardWriter, SourceCopies, SourceCopy, Subscription, TableChangelogOperator,
};
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_planner::plan::changelog::ChangelogMode;
use streamkeeper_sql_planner::plan::digest::table_text;
use streamkeeper_sql_planner::plan::sink::SinkPlan;
use streamkeeper_sql_planner::plan::{Plan, Table};

use super::Lowering;
use super::stream::Stream;
use crate::analysis::table_keys::shape;
use crate::physical::dag::ReaderTask;
use crate::physical::kind::OperatorKind;
use crate::physical::meaning;
use crate::physical::node::{NodeId, PhysicalNode, SourceSpec};
use crate::planner_config::ReaderRole;

/// The copies that the job serves or follows.
#[derive(Default)]
pub(super) struct PlannedCopies {
    /// In the order of the reader's tables.
    served: Vec<Arc<SourceCopy>>,
    /// The subscribing scans, by the key of their database.
    scans: BTreeMap<String, Vec<NodeId>>,
}

impl PlannedCopies {
    /// The observer for the job's reader, if this is the job of a shared reader.
    pub(super) fn observer(&self) -> Option<Arc<dyn ReaderObserver>> {
        if self.served.is_empty() {
            return None;
        }
        Some(Arc::new(SourceCopies(self.served.clone())))
    }
}

fn shape_of(copy: &TableDescriptor) -> Shape {
    Shape { columns: copy.columns.clone(), key: copy.primary_key.clone() }
}

/// Narrows a table to `columns`, followed by the rest of its key.
fn narrow(table: TableDescriptor, columns: &[usize]) -> TableDescriptor {
    let mut read = columns.to_vec();
    read.extend(table.primary_key.iter().filter(|key| !columns.contains(key)));
    // Rows without columns cannot be stored.
    if read.is_empty() {
        read.push(0);
    }
    TableDescriptor {
        columns: read.iter().map(|column| table.columns[*column].clone()).collect(),
        primary_key: table
            .primary_key
            .iter()
            .filter_map(|key| read.iter().position(|at| at == key))
            .collect(),
        ..table
    }
}

impl Lowering<'_> {
    /// Stores and serves the rows of a CDC table. No constraint is enforced, since that would fail all copies.
    pub(super) fn write_copy(&mut self, sink: &SinkPlan, number: usize) -> Result<Stream, SqlError> {
        let stream = self.build(&sink.plan, true)?;

        let [_, database, name] = sink.table.path.clone();
        let copy = Arc::new(SourceCopy::new(number, TableName { database, name }));
        self.copies.served.push(copy.clone());
        self.plan.serves_table = true;

        let shape = shape(&sink.table);
        let writer_shape = shape.clone();
        let make = move || ShardWriter::for_copy(writer_shape.clone(), copy.clone());
        let node = self.table_state_node(OperatorKind::MaterializedTable, &sink.table, &shape, make);
        Ok(self.chain(stream, node))
    }

    /// Reads `columns` of a CDC table from the shared reader of the database `key`.
    pub(super) fn scan_copy(
        &mut self,
        plan: &Plan,
        table: &Table,
        columns: &[usize],
        key: String,
    ) -> Result<Stream, SqlError> {
        let descriptor = self.descriptor(table);
        // This validates the table. As for any routed scan, the source itself never runs.
        let request = ScanRequest { projection: columns.to_vec(), ..ScanRequest::default() };
        let scan = create_source(&descriptor, &request)
            .map_err(|error| SqlError::new(ErrorKind::Configuration, error.to_string()))?;
        let node = self.source_node(plan, OperatorKind::Source, SourceSpec::new(scan.source));
        let node = PhysicalNode { name: format!("{}[Source]", table.path[2]), ..node };
        let stream = self.start(node.with_state(meaning::of_source(table)), 1);

        let copy = TableDescriptor { name: table.path[2].clone(), ..narrow(descriptor, columns) };
        let shape = shape_of(&copy);
        self.copies.scans.entry(key.clone()).or_default().push(stream.last);
        self.plan.subscriptions.entry(key).or_default().push(copy);
        self.plan.unbounded_tables.insert(table_text(table));

        let stored = shape.clone();
        let output_width = columns.len();
        let make =
            move || TableChangelogOperator::new(stored.columns.clone(), stored.kept_by(), output_width);
        let node = self.table_state_node(OperatorKind::Changes, table, &shape, make);
        Ok(self.chain(stream, node.emitting(ChangelogMode::ALL)))
    }

    /// Adds one source task for each database, so that a barrier finds all its tables at the same version.
    pub(super) fn finish_subscriptions(&mut self) {
        let Some(ReaderRole::Subscriber(prefix)) = self.config.reader_role() else { return };
        for (key, scans) in std::mem::take(&mut self.copies.scans) {
            let source = Arc::new(Subscription {
                name: TableName { name: format!("{}{key}", prefix.name), ..prefix.clone() },
                tables: self.plan.subscriptions[&key].iter().map(shape_of).collect(),
            });
            let uid = self.uid(OperatorKind::Source, &format!("subscription {key}"), &[]);
            self.plan.readers.push(ReaderTask {
                uid,
                name: "shared reader[Subscription]".to_owned(),
                source,
                scans,
                marks_torn_barriers: false,
            });
        }
    }
}
