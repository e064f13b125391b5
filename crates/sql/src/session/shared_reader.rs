//! Plans the job of a shared reader, which copies the CDC tables of one database for materialized tables.

use std::collections::BTreeMap;
use std::sync::Arc;

use sqlparser::tokenizer::Span;
use streamkeeper_dataflow::api::bad_rows::DEAD_LETTER_TABLE;
use streamkeeper_queryable::TableName;
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_parser::parser::{Statement, parse_statement};
use streamkeeper_sql_planner::binder::Binder;
use streamkeeper_sql_planner::catalog::materialized::CONNECTOR;
use streamkeeper_sql_planner::catalog::{CatalogObject, CatalogTable, DEFAULT_DATABASE, permanent_path};
use streamkeeper_sql_planner::plan::sink::SinkPlan;

use super::{PlannedJob, Result, Session, tables};
use crate::config::STATE_TTL;
use crate::planner_config::ReaderRole;

/// The option by which an upgrade tells the copies apart.
const COPY_OPTION: &str = "copy";

impl Session {
    /// Lets the [refresh job](Session::set_refresh_job) follow shared readers. The name of each subscription is
    /// `prefix`, followed by its key in [`PlannedJob::subscriptions`].
    pub fn allow_subscriptions(&mut self, prefix: TableName) {
        self.set_reader_role(ReaderRole::Subscriber(prefix));
    }

    fn set_reader_role(&mut self, role: ReaderRole) {
        if let Some(job) = &mut self.refresh_job {
            job.reader_role = Some(role);
        }
    }

    /// Plans the job of a shared reader. `copies` maps tables of the default database to their shard numbers.
    ///
    /// # Errors
    /// When a table is missing or invalid.
    pub fn shared_reader_job(
        &mut self,
        copies: &BTreeMap<String, usize>,
        generation: Option<&str>,
    ) -> Result<PlannedJob> {
        self.set_refresh_job("shared", generation);
        self.set_reader_role(ReaderRole::Reader(Arc::new(copies.clone())));
        // Neither the cluster's defaults nor a rescale apply: each copy is one complete shard.
        self.config.reset(Some(DEAD_LETTER_TABLE));
        self.config.reset(Some(STATE_TTL));
        self.config
            .set("parallelism.default", "1")
            .map_err(|reason| SqlError::new(ErrorKind::Configuration, reason))?;

        let sinks: Result<_> = copies.keys().map(|name| self.bind_copy(name)).collect();
        self.job_for_sinks(sinks?, "shared reader")
    }

    fn bind_copy(&self, name: &str) -> Result<SinkPlan> {
        let path = permanent_path(DEFAULT_DATABASE, name);
        let object = self.catalog.find(&path, Span::empty())?;
        let statement = parse_statement(&format!("INSERT INTO {0} SELECT * FROM {0}", path.quoted()))?;
        let (CatalogObject::Table(source), Statement::Insert(insert)) = (&*object, statement.node) else {
            return Err(SqlError::catalog(format!("`{path}` is not a table")));
        };

        let ctx = self.context();
        let names = self.resolver_for_writing(&ctx);
        let options =
            vec![("connector".to_owned(), CONNECTOR.to_owned()), (COPY_OPTION.to_owned(), name.to_owned())];
        let copy = CatalogTable { options, ..source.clone() };
        let mut copy = tables::resolve(&path, &copy, &BTreeMap::new(), &ctx, &names.jars)?;
        copy.provider.capabilities.target_options = &[COPY_OPTION];
        Binder::new(&names, &ctx).insert_into(Arc::new(copy), &insert)
    }
}
