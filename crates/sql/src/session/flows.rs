//! The lineage of a job: the tables and views that each of its INSERT statements reads, and the table that it writes.

use std::collections::BTreeSet;

use streamkeeper_sql_planner::catalog::{CatalogObject, DEFAULT_CATALOG, ObjectPath};
use streamkeeper_sql_planner::plan::Table;
use streamkeeper_sql_planner::plan::sink::SinkPlan;

use super::tables::path_of;
use super::{Result, Session};

/// The rows that a job writes to one table, and where they come from.
#[derive(Debug, Clone)]
pub struct Flow {
    /// The views that the INSERT reads, and all tables that it reads directly or through them.
    pub inputs: Vec<FlowRelation>,
    /// The table that receives the rows.
    pub output: FlowRelation,
    /// Whether the rows are the job's bad rows. Such a flow lists no inputs.
    pub is_dead_letters: bool,
}

/// A table or view of a [`Flow`].
#[derive(Debug, Clone)]
pub struct FlowRelation {
    /// The resolved name.
    pub path: ObjectPath,
    /// Whether it is a permanent object of the default catalog, unlike a temporary or external one, or a file.
    pub is_stored: bool,
    /// The table's connector; `None` for a view.
    pub connector: Option<String>,
}

/// A bound INSERT, with the objects that were looked up for it.
pub(super) struct BoundInsert {
    pub(super) sink: SinkPlan,
    pub(super) object_paths: Vec<ObjectPath>,
}

impl Session {
    /// The flow of a bound INSERT.
    pub(super) fn flow_of(&self, insert: &BoundInsert) -> Flow {
        let output = self.output_relation(&insert.sink.table);

        // The target is looked up once as the target, and again only if the query also reads it.
        let mut input_paths = Vec::from_iter(&insert.object_paths);
        if let Some(position) = input_paths.iter().position(|path| **path == output.path) {
            input_paths.remove(position);
        }
        let input_paths = BTreeSet::from_iter(input_paths);
        let inputs = input_paths.into_iter().filter_map(|path| self.input_relation(path)).collect();
        Flow { inputs, output, is_dead_letters: false }
    }

    /// The flow of bad rows, if a job with these sinks has a dead-letter table.
    pub(super) fn dead_letter_flow(&self, sinks: &[SinkPlan]) -> Result<Option<Flow>> {
        let Some(table) = self.dead_letter_table(sinks)? else { return Ok(None) };
        Ok(Some(Flow { inputs: Vec::new(), output: self.output_relation(&table), is_dead_letters: true }))
    }

    fn output_relation(&self, table: &Table) -> FlowRelation {
        let path = path_of(table);
        FlowRelation { is_stored: self.is_stored(&path), connector: Some(table.connector().to_owned()), path }
    }

    /// Describes an object that a query has looked up. Returns `None` for a connection.
    fn input_relation(&self, path: &ObjectPath) -> Option<FlowRelation> {
        let connector = match self.catalog.object(path) {
            Some(CatalogObject::Connection(_)) => return None,
            Some(CatalogObject::View(_)) => None,
            Some(CatalogObject::Table(table)) => Some(table.option("connector").unwrap_or_default()),
            None if self.lookups.lock().files.contains_key(path) => Some("filesystem"),
            // Only the external catalog knows the connector. A job's spec declares such a table itself.
            None => Some(""),
        };
        let connector = connector.map(str::to_owned);
        Some(FlowRelation { path: path.clone(), is_stored: self.is_stored(path), connector })
    }

    fn is_stored(&self, path: &ObjectPath) -> bool {
        path.catalog == DEFAULT_CATALOG
            && !self.catalog.is_temporary(path)
            && self.catalog.object(path).is_some()
    }
}
