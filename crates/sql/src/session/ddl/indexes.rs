//! Executes `CREATE INDEX` and `DROP INDEX`.
//!
//! An index that is not unique affects no result. Earlier releases accepted and ignored each of them, so one that
//! cannot be stored or found causes only a notice.

use sqlparser::ast::ObjectName;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_parser::parser::postgres::rules::{TableRules, unused_name};
use streamkeeper_sql_parser::parser::{CreateIndex, Index, folded};
use streamkeeper_sql_planner::catalog::altered_table::AlteredTable;
use streamkeeper_sql_planner::catalog::{CatalogTable, ObjectPath};
use streamkeeper_sql_planner::plan::legacy::PlanChange;

use super::names::last_part;
use super::rejection;
use crate::session::{Result, Session};

fn has_computed_column(table: &CatalogTable, index: &Index) -> bool {
    let mut computed = table.columns.iter().filter(|column| !column.is_persisted());
    computed.any(|column| index.columns.iter().any(|name| name.eq_ignore_ascii_case(&column.name)))
}

impl Session {
    pub(super) fn create_index(&mut self, create: &CreateIndex) -> Result<()> {
        let path = self.find_relation(&create.table)?;
        let can_store =
            self.plain_key(&path).is_some() && self.features().includes(PlanChange::PostgresColumns);
        match &create.index {
            Some(index)
                if can_store && (index.is_unique || !has_computed_column(&self.table_at(&path)?, index)) =>
            {
                self.add_index(&path, create, index)
            }
            Some(Index { is_unique: true, .. }) => Err(rejection(
                SqlState::FeatureNotSupported,
                "CREATE UNIQUE INDEX is supported only on a table without a connector, from plan version 4",
            )),
            _ => {
                self.note("this index has no effect, and is not stored".to_owned());
                Ok(())
            }
        }
    }

    fn add_index(&mut self, path: &ObjectPath, create: &CreateIndex, index: &Index) -> Result<()> {
        let mut rules = self.table_at(path)?.rules()?;
        let is_taken =
            |name: &str| rules.has_name(name) || self.catalog.indexed_table(&path.parent(), name).is_some();
        let name = match &create.name {
            Some(name) => folded(name),
            None => unused_name(&format!("{}_{}_idx", path.object, index.columns.join("_")), is_taken),
        };

        if is_taken(&name) {
            let message = format!("relation \"{name}\" already exists");
            if index.is_unique && !create.if_not_exists {
                return Err(rejection(SqlState::DuplicateTable, message));
            }
            self.note(format!("{message}, skipping"));
            return Ok(());
        }
        rules.indexes.insert(name, index.clone());
        self.alter_rules(path, &rules)
    }

    pub(super) fn drop_index(&mut self, name: &ObjectName, if_exists: bool) -> Result<()> {
        let index = folded(&last_part(name));
        let schemas = match self.schema_of(name) {
            Ok(_) if name.0.len() == 1 => self.catalog.searched_databases(),
            Ok(schema) => vec![schema],
            Err(error) => return self.skip_if(if_exists, error),
        };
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
