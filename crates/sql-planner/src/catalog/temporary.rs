//! Registers temporary tables and views through the API. They are created in the current database, and their
//! names are used verbatim, without parsing.

use sqlparser::ast::{Ident, ObjectName, Query};
use streamkeeper_sql_parser::parser::to_sql;
use streamkeeper_types::schema::Field;

use super::{Catalog, CatalogObject, CatalogTable, CatalogView, Result};

impl Catalog {
    /// The session's temporary tables and views.
    pub fn temporary_objects(&self) -> impl Iterator<Item = (&super::ObjectPath, &CatalogObject)> {
        self.temporary.iter()
    }

    /// Adds a temporary table to the current database.
    ///
    /// # Errors
    /// When the name is taken, or the table is not valid.
    pub fn add_temporary_table(&mut self, name: &str, table: CatalogTable) -> Result<()> {
        table.check()?;
        let name = ObjectName::from(vec![Ident::new(name)]);
        self.add(&name, true, false, CatalogObject::Table(table)).map(drop)
    }

    /// Removes a temporary table or view of the current database; false when there is none.
    pub fn drop_temporary(&mut self, name: &str) -> bool {
        self.temporary.remove(&self.current.object(name)).is_some()
    }

    /// Adds a temporary view to the current database.
    ///
    /// # Errors
    /// When the name is taken.
    pub fn add_temporary_view(&mut self, name: &str, query: Box<Query>, schema: Vec<Field>) -> Result<()> {
        let name = ObjectName::from(vec![Ident::new(name)]);
        let view = CatalogView {
            text: to_sql(&*query),
            query,
            columns: Vec::new(),
            comment: None,
            database: self.current.clone(),
            needs_session: true,
            follows_database: false,
            schema: Some(schema),
        };
        self.add(&name, true, false, CatalogObject::View(view)).map(drop)
    }
}
