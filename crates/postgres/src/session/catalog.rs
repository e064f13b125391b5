//! Runs queries on `pg_catalog` and `information_schema`, and gives them access to session information.

use std::cell::RefCell;

use streamkeeper_dataflow::queryable::TableName;
use streamkeeper_pg_catalog::{self as catalog, Relation};

use super::Session;
use crate::engine::Engine;
use crate::error::Result;
use crate::rows::Rows;
use crate::settings::Settings;
use crate::statement::{Statement, deep};
use crate::tables::Tables;

struct CatalogQueryContext<'a> {
    user: &'a str,
    database: &'a str,
    schema: &'a str,
    id: i32,
    settings: RefCell<Settings>,
    engine: &'a dyn Engine,
    tables: &'a Tables,
}

impl catalog::Session for CatalogQueryContext<'_> {
    fn user(&self) -> &str {
        self.user
    }

    fn database(&self) -> &str {
        self.database
    }

    fn schema(&self) -> &str {
        self.schema
    }

    fn process_id(&self) -> i32 {
        self.id
    }

    fn setting(&self, name: &str) -> Option<String> {
        self.settings.borrow().get(name).map(str::to_owned)
    }

    fn settings(&self) -> Vec<(String, String)> {
        self.settings.borrow().all()
    }

    fn set(&self, name: &str, value: &str) -> Result<()> {
        self.settings.borrow_mut().set(&name.to_lowercase(), value)
    }

    fn size(&self, relation: &Relation) -> Option<(u64, u64)> {
        self.engine.size(&TableName {
            database: self.tables.database(&relation.schema)?.to_owned(),
            name: relation.name.clone(),
        })
    }
}

impl Session {
    pub(super) fn ask_catalog(
        &mut self,
        statement: &Statement,
        parameters: &[Option<String>],
    ) -> Result<Rows> {
        let (tables, current) =
            (self.engine.tables()?, self.engine.session().catalog().current().database.clone());
        let (user, database, id, settings, engine) =
            (&*self.user, &*self.database, self.id, self.settings.clone(), &mut *self.engine);
        let (rows, settings) = deep(move || {
            let asked = CatalogQueryContext {
                user,
                database,
                schema: tables.schema(&current),
                id,
                settings: settings.into(),
                engine,
                tables: &tables,
            };
            let prepared = catalog::prepare(&*catalog::parse(&statement.text)?, &statement.parameters)?;
            Ok((prepared.run(&tables.catalog, &asked, parameters)?, asked.settings.into_inner()))
        })?;
        self.take_settings(settings)?;
        Ok(Rows::Values {
            types: super::types(statement.columns.as_deref()).collect(),
            rows: rows.into_iter(),
        })
    }
}
