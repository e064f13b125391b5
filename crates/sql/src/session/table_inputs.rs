//! Adapts a planned job to new definitions of the materialized tables that it reads.
//!
//! The cluster uses this to rebuild a table's dependents. A dependent keeps its own copies of views, sources and
//! functions, so only its inputs change, and with them its derived columns and key.

use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{ColumnKind, CreateMaterializedTable, Statement, parse_statement};
use streamkeeper_sql_parser::planning::bounded;
use streamkeeper_sql_planner::catalog::materialized::KEY;
use streamkeeper_sql_planner::catalog::{CatalogObject, CatalogTable, ObjectPath};

use super::dependents::materialized_inputs;
use super::materialized::build_catalog_table;
use super::{PlannedJob, Result, Session};

/// The statements that define a materialized table in its job and in the catalog. Their queries and comments can
/// differ, because a job does not follow the rename of a view.
#[derive(Debug)]
pub struct TableStatements {
    /// The job's last statement.
    pub in_job: String,
    /// The statement of the catalog object.
    pub in_catalog: String,
}

fn parse_definition(definition: &str) -> Result<CreateMaterializedTable> {
    match parse_statement(definition)?.node {
        Statement::CreateMaterializedTable(create) => Ok(*create),
        _ => Err(SqlError::catalog("the stored statement is not CREATE MATERIALIZED TABLE")),
    }
}

impl Session {
    /// Replaces the declarations of a job's inputs, given the inputs' definitions.
    ///
    /// # Errors
    /// When a definition is invalid.
    pub fn redeclare_inputs(&self, statements: &mut [String], inputs: &[String]) -> Result<()> {
        for definition in inputs {
            let (path, table) = bounded(|| self.defined_table(definition))??;
            for statement in &mut *statements {
                let declared = materialized_inputs(std::slice::from_ref(statement))?;
                if matches!(&declared[..], [input] if input.database == path.database && input.name == path.object)
                {
                    *statement = table.for_readers().show_create(&path, false);
                    break;
                }
            }
        }
        Ok(())
    }

    /// Whether `job`, which this session has planned, can keep running if an input gets this definition.
    ///
    /// # Errors
    /// When the definition is invalid.
    pub fn can_read(&self, job: &PlannedJob, definition: &str) -> Result<bool> {
        let (path, new) = bounded(|| self.defined_table(definition))??;
        let Some(CatalogObject::Table(old)) = self.catalog.object(&path) else { return Ok(true) };
        let Some((old, new)) = old.declared_shape().zip(new.shape()) else { return Ok(false) };

        let name = [&*path.catalog, &*path.database, &*path.object].join(".");
        let sinks = job.graph.plan_info().into_iter().flat_map(|info| &info.results);
        let scans = Vec::from_iter(sinks.filter_map(|sink| sink.scanned_columns.get(&name)));
        // A lookup join has no scan, and may read any column.
        let is_read =
            |at: &usize| scans.is_empty() || scans.iter().any(|scan| scan.contains(&old.columns[*at].name));
        Ok(new.serves(&old, &Vec::from_iter((0..old.columns.len()).filter(is_read))))
    }

    /// Removes the key and the columns that a definition has from its query, so that planning derives them again.
    /// This session must have planned the definition.
    ///
    /// # Errors
    /// When the definition is invalid.
    pub fn without_derived_shape(&self, definition: &str) -> Result<String> {
        bounded(|| {
            let mut create = parse_definition(definition)?;
            let Some(query) = &create.table.as_query else { return Ok(definition.to_owned()) };
            let plan = self.bind_stored(query, self.catalog.current(), true).0?;
            create.table.columns.retain(|declared| {
                let ColumnKind::Physical(declared_type) = &declared.kind else { return true };
                !plan.schema.iter().any(|column| {
                    column.name == declared.name.value
                        && column.data_type.kind == declared_type.data_type.kind
                })
            });
            create.table.options.retain(|(key, _)| key != KEY);
            Ok(create.to_string())
        })?
    }

    /// Derives the shape of a table whose job this session has planned from `in_job`, and stores it in both
    /// statements.
    ///
    /// # Errors
    /// When a statement is invalid.
    pub fn with_derived_shape(&mut self, statements: &TableStatements) -> Result<TableStatements> {
        bounded(|| {
            let (path, mut stored) = self.defined_table(&statements.in_catalog)?;
            let create = parse_definition(&statements.in_job)?;
            self.reset_statement_state();
            let (mut table, _) = self.plan_materialized(&path, &create, self.catalog.current().clone())?;
            for column in &mut table.columns {
                column.comment = stored.column(&column.name).and_then(|previous| previous.comment.clone());
            }

            let in_job = table.show_create(&path, false);
            table.inherit_indexes(&stored)?;
            stored.columns = table.columns;
            stored.options = table.options;
            Ok(TableStatements { in_job, in_catalog: stored.show_create(&path, false) })
        })?
    }

    fn defined_table(&self, definition: &str) -> Result<(ObjectPath, CatalogTable)> {
        let create = parse_definition(definition)?;
        let path = self.catalog.path(&create.table.name.0)?;
        let table = build_catalog_table(
            &self.catalog,
            &create,
            path.parent(),
            &self.context(),
            &self.jar_connectors(),
        )?;
        Ok((path, table))
    }
}
