//! Executes `CREATE INDEX` and `DROP INDEX`.
//!
//! They change only the catalog: a table's shards build an index when a query first reads it.

use sqlparser::ast::ObjectName;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_operators::materialized_table::is_indexable;
use streamkeeper_sql_parser::parser::postgres::rules::{TableRules, unused_name};
use streamkeeper_sql_parser::parser::{CreateIndex, Index, folded};
use streamkeeper_sql_planner::catalog::altered_table::AlteredTable;
use streamkeeper_sql_planner::catalog::{CatalogTable, ObjectPath};

use super::names::last_part;
use super::rejection;
use crate::session::{Result, Session};

impl Session {
    pub(super) fn create_index(&mut self, create: &CreateIndex) -> Result<()> {
        let path = self.find_relation(&create.table)?;
        let table = self.table_at(&path)?;
        let index = self.resolve_index(&path, &table, &create.index)?;

        let mut rules = table.rules()?;
        let is_taken =
            |name: &str| rules.has_name(name) || self.catalog.indexed_table(&path.parent(), name).is_some();
        let name = match &create.name {
            Some(name) => folded(name),
            None => unused_name(&format!("{}_{}_idx", path.object, index.columns.join("_")), is_taken),
        };
        if is_taken(&name) {
            let message = format!("relation \"{name}\" already exists");
            // A script may be run again.
            let is_repeated = !index.is_unique && rules.indexes.get(&name) == Some(&index);
            if !create.if_not_exists && !is_repeated {
                return Err(rejection(SqlState::DuplicateTable, message));
            }
            self.note(format!("{message}, skipping"));
            return Ok(());
        }

        if create.is_partial {
            self.note(format!("index \"{name}\" holds all rows, not only those of its WHERE clause"));
        }
        rules.indexes.insert(name, index);
        self.alter_rules(&path, &rules)
    }

    /// Checks that a table can have an index, and spells its columns as the table does.
    fn resolve_index(&self, path: &ObjectPath, table: &CatalogTable, index: &Index) -> Result<Index> {
        let unsupported = |reason: String| {
            let message = format!("cannot create an index on `{}`: {reason}", path.object);
            Err(rejection(SqlState::FeatureNotSupported, message))
        };
        let is_plain = self.plain_key(path).is_some();
        if !is_plain && table.materialized.is_none() {
            return unsupported(
                "its rows are stored elsewhere; index them there, or in a materialized table that copies them"
                    .to_owned(),
            );
        }
        if !is_plain && index.is_unique {
            return unsupported("a materialized table cannot enforce a UNIQUE INDEX; omit UNIQUE".to_owned());
        }

        let mut columns = Vec::new();
        for name in &index.columns {
            let (name, data_type) = table.stored_column(name)?;
            // A unique key of any type is enforced, if necessary by scanning.
            if !index.is_unique && !is_indexable(data_type) {
                return unsupported(format!(
                    "column \"{name}\" has the type {}; index numbers, strings, times or booleans",
                    data_type.kind
                ));
            }
            columns.push(name.clone());
        }
        Ok(Index { columns, is_unique: index.is_unique })
    }

    pub(super) fn drop_index(&mut self, name: &ObjectName, if_exists: bool) -> Result<()> {
        let index = folded(&last_part(name));
        let schemas = match self.schema_of(name) {
            Ok(_) if name.0.len() == 1 => self.catalog.searched_databases(),
            Ok(schema) => vec![schema],
            Err(error) => return self.skip_if(if_exists, error),
        };
        // Release 0.3.0 accepted some indexes without storing them, so a missing one is no error.
        let Some(path) = schemas.iter().find_map(|schema| self.catalog.indexed_table(schema, &index)) else {
            self.note(format!("index \"{index}\" does not exist, skipping"));
            return Ok(());
        };

        let mut rules = self.table_at(&path)?.rules()?;
        rules.indexes.remove(&index);
        self.alter_rules(&path, &rules)
    }

    fn alter_rules(&mut self, path: &ObjectPath, rules: &TableRules) -> Result<()> {
        let old = self.table_at(path)?;
        let mut altered = AlteredTable::new(&path.object, &old, &[])?;
        altered.table.set_rules(rules);
        self.redefine(path, &old, altered)
    }
}
