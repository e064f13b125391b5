//! The new rows of plain tables that a session holds until their catalog change is committed.

use std::borrow::Borrow;

use streamkeeper_cluster::tables::plain::{InheritedRows, NewRows};
use streamkeeper_dataflow::config::Config;
use streamkeeper_diagnostics::CodedError;
use streamkeeper_queryable::writes::TableHost;
use streamkeeper_queryable::{Directory, TableName};
use streamkeeper_sql::session::Session;

pub(super) struct StagedRows<'a, S> {
    pub(super) session: S,
    /// Fails after a concurrent change of the catalog that its versions do not reveal.
    pub(super) check_catalog: &'a dyn Fn() -> Result<(), CodedError>,
}

impl<S: Borrow<Session>> NewRows for StagedRows<'_, S> {
    fn tables(&self) -> Vec<TableName> {
        self.session.borrow().staged_tables()
    }

    fn load(
        &self,
        table: &TableName,
        job: Box<dyn Directory>,
        host: &dyn TableHost,
    ) -> Result<(), CodedError> {
        self.session.borrow().load_staged_rows(table, job, host)
    }

    fn locked_tables(&self) -> Vec<TableName> {
        self.session.borrow().locked_tables()
    }

    fn confirm(&self) -> Result<(), CodedError> {
        (self.check_catalog)()?;
        self.session.borrow().confirm_locks()
    }
}

/// Makes the copies that a client has requested with its catalog change.
pub(super) fn copy_rows(
    config: Config,
    tables: Vec<(TableName, InheritedRows)>,
    host: &dyn TableHost,
) -> Result<Box<dyn NewRows>, CodedError> {
    let mut session = Session::new(config);
    for (table, inherited) in tables {
        let InheritedRows::Copy { rewrite } = inherited else { continue };
        let rewrite = serde_json::from_value(rewrite)
            .map_err(|error| format!("invalid request for the rows of `{table}`: {error}"))?;
        session.rewrite_table(&table, rewrite, host)?;
    }
    Ok(Box::new(StagedRows { session, check_catalog: &|| Ok(()) }))
}
