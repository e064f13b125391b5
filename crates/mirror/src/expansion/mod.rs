//! Expands a pipeline into target tables and the SQL that fills them. Performs no I/O.
//!
//! - `transform`: a source table's projections and filters; `semantics`: Flink CDC's operators in SQL
//! - `ownership`: whether an existing target may be written
//! - `target`: a target's columns, from its shards and `schema.change.behavior`
//! - `names`: the limits on a target's names; `collisions`: those on the keys of merged shards
//! - `alteration`: the DDL that makes an existing table fit
//! - `script`: the job's statements; `dead_letters`: those for bad rows
//! - `verbatim`: the columns that the job copies without converting them
//! - `state`: what one expansion passes on to the next, and which targets are read again
//! - `rereads`: pauses and retries the targets that cannot be read again
//! - `validation`: checks connector options with the SQL planner

pub(crate) mod alteration;
mod collisions;
pub(crate) mod dead_letters;
pub(crate) mod interruptions;
mod names;
pub(crate) mod ownership;
pub(crate) mod rereads;
pub(crate) mod script;
mod semantics;
pub(crate) mod state;
pub(crate) mod target;
#[cfg(test)]
mod tests;
mod transform;
pub(crate) mod validation;
mod verbatim;

use serde::Serialize;
use streamkeeper_sql::session::{Session, StatementResult};
use streamkeeper_sql_parser::parser::parse_script;
use xxhash_rust::xxh3::xxh3_64;

use crate::error::{Error, Result};

/// Quotes a name for Flink SQL or MySQL.
pub(crate) fn identifier(name: &str) -> String {
    format!("`{}`", name.replace('`', "``"))
}

fn digest(value: &impl Serialize) -> String {
    format!("{:016x}", xxh3_64(serde_json::json!(value).to_string().as_bytes()))
}

/// Plans a script in a new session, and returns the result of its last statement.
fn plan(script: &str) -> Result<Option<StatementResult>> {
    let mut session = Session::new(streamkeeper_sql::config::new());
    let mut last = None;
    for statement in parse_script(script).map_err(|error| Error::invalid(error.message))? {
        last = Some(session.execute(&statement.node).map_err(|error| Error::invalid(error.message))?);
    }
    Ok(last)
}
