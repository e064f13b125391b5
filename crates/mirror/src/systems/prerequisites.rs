//! Checks the source's server as its CDC connector does, before the pipeline creates anything.

use streamkeeper_connectors::check_mysql_cdc_prerequisites;
use streamkeeper_connectors::db::postgres::cdc::prerequisites::check_prerequisites as check_postgres_cdc_prerequisites;

use crate::definition::{Definition, Engine};
use crate::error::Result;
use crate::expansion::script::{Scan, Script};
use crate::expansion::state::State;
use crate::schema::SourceTable;

/// Fails if the server cannot log the changes of these tables, which are sorted by name.
pub(crate) fn check_source(definition: &Definition, tables: &[SourceTable]) -> Result<()> {
    let state = State::after(None, definition);
    let script = Script::new(definition, &state.id);
    for schema in tables.chunk_by(|one, other| one.id.schema == other.id.schema) {
        let options = script.source_options(&schema[0], &Scan::default());
        match definition.source.engine {
            Engine::Postgres => return Ok(check_postgres_cdc_prerequisites(&options)?),
            // The binlog's filters differ between databases.
            Engine::MySql => check_mysql_cdc_prerequisites(&options)?,
        }
    }
    Ok(())
}
