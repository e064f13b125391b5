//! Plans jobs whose tables are replaced by the fixtures of a test.
//!
//! Queries are bound to the declared tables, so they are validated as in a deployment. The tables are replaced
//! before the optimizer runs. Invariant: such a session reads no file, server or JAR on behalf of a table.

use std::fmt::Debug;
use std::sync::Arc;

use streamkeeper_connector_api::jar::HostedTable;
use streamkeeper_connector_api::table::TableDescriptor;
use streamkeeper_formats::options::TableUsage;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_planner::plan::Table;
use streamkeeper_sql_planner::plan::sink::SinkPlan;

use super::{Result, Session};
use crate::analysis::table_keys::shape;
use crate::analysis::tables::{descriptor, map_tables, tables, tables_with_lookups};
use crate::analysis::watermark_options::is_watermark_option;
use crate::config::is_batch;

/// The value of the `connector` option of a replaced table.
const CONNECTOR: &str = "fixture";

/// Provides the sources and sinks that replace a session's tables.
pub trait Fixtures: Debug + Send + Sync {
    /// Whether the source that replaces the table is bounded.
    fn is_bounded(&self, table: &Table, is_batch: bool) -> bool;

    /// Records that the statement uses the table.
    fn record_usage(&self, table: &Table, usage: TableUsage, is_batch: bool);

    /// Creates the replacement of a table's connector. The descriptor's primary key may be a derived key.
    fn connector(&self, table: &Table, descriptor: &TableDescriptor, is_batch: bool) -> Arc<dyn HostedTable>;
}

impl Session {
    /// Replaces every table that the following statements read or write.
    pub fn use_fixtures(&mut self, fixtures: Arc<dyn Fixtures>) {
        self.fixtures = Some(fixtures);
    }

    /// Replaces the tables of a statement, if the session has fixtures.
    pub(super) fn replace_by_fixtures(
        &self,
        inserts: &mut [SinkPlan],
        dead_letter_table: &mut Option<Arc<Table>>,
    ) -> Result<()> {
        let Some(fixtures) = self.fixtures.as_deref() else { return Ok(()) };
        let is_batch = is_batch(&self.config);

        for insert in inserts {
            let scanned = tables(&insert.plan).into_iter().map(|table| (table, TableUsage::Scan));
            let read = tables_with_lookups(&insert.plan).into_iter().map(|table| (table, TableUsage::Lookup));
            let written = (!insert.is_query()).then_some((&*insert.table, TableUsage::Sink));
            for (table, usage) in scanned.chain(read).chain(written) {
                check_connector(table)?;
                fixtures.record_usage(table, usage, is_batch);
            }

            let replaced = map_tables(insert, &|table| self.replaced_table(fixtures, table));
            let table = if insert.is_query() { Arc::clone(&insert.table) } else { replaced.table };
            *insert = SinkPlan { table, ..replaced };
        }

        if let Some(table) = dead_letter_table {
            check_connector(table)?;
            fixtures.record_usage(table, TableUsage::Sink, is_batch);
            *table = Arc::new(self.replaced_table(fixtures, table));
        }
        Ok(())
    }

    fn replaced_table(&self, fixtures: &dyn Fixtures, table: &Table) -> Table {
        let mut replaced = table.clone();
        if table.is_materialized() {
            let position = |key: &usize| {
                table.columns.iter().position(|column| column.field.name == table.physical[*key].name)
            };
            replaced.primary_key = shape(table).key.iter().filter_map(position).collect();
        }

        let descriptor = descriptor(&replaced, &self.base_dir);
        replaced.jar = Some(fixtures.connector(table, &descriptor, is_batch(&self.config)));
        replaced.options.retain(|key, _| is_watermark_option(key));
        replaced.options.insert("connector".to_owned(), CONNECTOR.to_owned());
        replaced.provider = streamkeeper_connectors::resolution::resolve(CONNECTOR);
        replaced
    }
}

/// Rejects a table whose changelog mode only its JAR knows.
fn check_connector(table: &Table) -> Result<()> {
    if table.provider.definition.is_some() || table.is_materialized() {
        return Ok(());
    }
    Err(SqlError::catalog(format!(
        "cannot replace table `{}` by a fixture: its connector '{}' is not built in. Declare the table with a \
         built-in connector in a SQL file in tests/",
        table.path[2],
        table.connector()
    )))
}
