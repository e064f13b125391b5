//! Executes `TRUNCATE TABLE`. As in Flink, it runs in the session's process, without a job.

use std::collections::BTreeMap;

use sqlparser::ast::{ObjectName, Spanned};
use streamkeeper_connectors::resnapshot::truncate;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_planner::catalog::{CatalogObject, ExternalChanges};

use super::{Result, Session, tables};
use crate::analysis::tables::descriptor;

impl Session {
    pub(super) fn truncate(&self, name: &ObjectName) -> Result<()> {
        let span = name.span();
        let path = self.catalog.path(name)?;
        if self.is_confined {
            return Err(tables::permission_denied(&path.object, span));
        }

        let object = self.catalog.find(&path, span)?;
        let table = match &*object {
            CatalogObject::Table(table) if table.materialized.is_none() => table,
            other => {
                return Err(SqlError::validation(
                    format!("cannot truncate `{path}`: it is a {}", other.kind()),
                    span,
                ));
            }
        };
        let table = super::connections::connected(&self.catalog, table, &Default::default(), span)?;
        let table =
            tables::resolve(&path, &table, &BTreeMap::new(), &self.context(), &self.jar_connectors())?;

        match self.catalog.external_changes() {
            ExternalChanges::Made => truncate(&descriptor(&table, &self.base_dir))
                .map_err(|error| SqlError::validation(error.to_string(), span)),
            ExternalChanges::Skipped => Ok(()),
            ExternalChanges::Refused => Err(SqlError::validation(
                "TRUNCATE TABLE would delete rows immediately, but the script is only being planned: execute the \
                 statement separately, with `streamkeeper sql` or in the web UI",
                span,
            )),
        }
    }
}
