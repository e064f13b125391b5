//! Converts the rows of a plain table to an altered definition.
//!
//! A conversion is an `INSERT … SELECT` between two tables of a scratch session, so defaults, casts and constraints
//! apply as in any write. It consists of SQL text, so that a client can send it to a JobManager.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sqlparser::tokenizer::Span;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_queryable::writes::TableHost;
use streamkeeper_sql_expr::shape::Shape;
use streamkeeper_sql_operators::materialized_table::LocalTable;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::postgres::rules::{Constraint, IdentityKind};
use streamkeeper_sql_parser::parser::{Statement, canonical_query, double_quoted, parse_statement};
use streamkeeper_sql_parser::planning::bounded;
use streamkeeper_sql_planner::catalog::altered_table::AlteredTable;
use streamkeeper_sql_planner::catalog::plain::Storage;
use streamkeeper_sql_planner::catalog::{
    CatalogObject, CatalogTable, DEFAULT_DATABASE, ObjectPath, permanent_path,
};

use super::{key_of, to_validation_error};
use crate::config;
use crate::local_tables::TableKey;
use crate::session::{Result, Session, StatementResult};

/// The name of the table with the previous rows.
const PREVIOUS: &str = "$previous";

/// The change of a table's rows by one `ALTER TABLE`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Conversion {
    old_definition: String,
    new_definition: String,
    insert: String,
    /// The new position of each stored column that remains, by its old position.
    positions: BTreeMap<u32, u32>,
    time_zone: String,
}

/// The statement that creates a table in a scratch session, where no other table exists.
pub(super) fn scratch_definition(path: &ObjectPath, table: &CatalogTable) -> Result<String> {
    let mut rules = table.rules()?;
    rules.constraints.retain(|_, constraint| !matches!(constraint, Constraint::ForeignKey(_)));
    rules.identities.values_mut().for_each(|identity| identity.kind = IdentityKind::ByDefault);

    let mut table = table.clone();
    table.set_rules(&rules);
    Ok(table.show_create(path, true))
}

pub(super) fn shape_of(table: &CatalogTable) -> Result<Shape> {
    table.shape().ok_or_else(|| to_validation_error("only a table without a connector stores rows"))
}

/// Whether the `new` definition has a constraint that the rows of the `old` one may violate.
fn adds_constraint(old: &CatalogTable, new: &CatalogTable) -> Result<bool> {
    let old = old.rules()?;
    let new = new.rules()?;
    Ok(new.constraints.iter().any(|(name, constraint)| old.constraints.get(name) != Some(constraint))
        || new.unique_keys().any(|key| old.unique_keys().all(|existing| existing != key)))
}

/// The new definition, in which each added column has the default of its own ADD clause.
fn with_added_defaults(altered: &AlteredTable) -> Result<CatalogTable> {
    let mut table = altered.table.clone();
    let mut rules = table.rules()?;
    rules.defaults.retain(|column, _| altered.origin_of(column).is_some());
    rules.defaults.extend(altered.added_rules.defaults.clone());
    rules.identities.extend(altered.added_rules.identities.clone());
    table.set_rules(&rules);
    Ok(table)
}

impl Conversion {
    /// Plans the conversion for the table at `path`. Returns `None` if its rows fit the new definition.
    pub(super) fn plan(
        path: &ObjectPath,
        old: &CatalogTable,
        altered: &AlteredTable,
        time_zone: String,
    ) -> Result<Option<Self>> {
        let old_shape = shape_of(old)?;
        let new_shape = shape_of(&altered.table)?;

        let mut copied = Vec::new();
        let mut positions = BTreeMap::new();
        let mut changes_values = false;
        for (position, field) in (0..).zip(&new_shape.columns) {
            let Some(origin) = altered.origin_of(&field.name) else { continue };
            if let Some((old_position, stored)) =
                (0..).zip(&old_shape.columns).find(|(_, stored)| stored.name == origin.name)
            {
                changes_values |= origin.using.is_some() || stored.data_type.kind != field.data_type.kind;
                positions.insert(old_position, position);
            }
            copied.push((ObjectPath::quoted_database(&field.name), origin));
        }
        let keeps_rows = old_shape == new_shape && copied.len() == new_shape.columns.len() && !changes_values;
        if keeps_rows && !adds_constraint(old, &altered.table)? {
            return Ok(None);
        }
        if copied.is_empty() {
            return Err(SqlError::unsupported("Replacing all columns in one ALTER TABLE", Span::empty()));
        }

        // Flink SQL passes values of all types through unchanged, and the PostgreSQL dialect has the casts.
        let query = if changes_values {
            let values = copied.iter().map(|(_, origin)| {
                origin
                    .using
                    .as_ref()
                    .map_or_else(|| double_quoted(&origin.name), |using| format!("({using})"))
            });
            canonical_query(&format!(
                "SELECT {} FROM \"{PREVIOUS}\" AS {}",
                join(values),
                double_quoted(&path.object)
            ))
        } else {
            let values = copied.iter().map(|(_, origin)| ObjectPath::quoted_database(&origin.name));
            format!("SELECT {} FROM `{PREVIOUS}`", join(values))
        };

        let target = permanent_path(&path.database, &path.object);
        Ok(Some(Self {
            old_definition: scratch_definition(&permanent_path(DEFAULT_DATABASE, PREVIOUS), old)?,
            new_definition: scratch_definition(&target, &with_added_defaults(altered)?)?,
            insert: format!(
                "INSERT INTO {} ({}) {query}",
                target.quoted(),
                join(copied.into_iter().map(|(name, _)| name))
            ),
            positions,
            time_zone,
        }))
    }

    /// Returns a new table with the converted `rows`, which stay unchanged.
    pub(super) fn apply(
        &self,
        rows: &Arc<LocalTable>,
        session: &Session,
        host: &dyn TableHost,
    ) -> Result<Arc<LocalTable>> {
        let mut scratch = Session::new(session.config.clone());
        scratch.transaction_start_ms = session.transaction_start_ms;
        scratch.set(config::TIME_ZONE, &self.time_zone)?;
        scratch.defer_writes();
        let (old_key, old) = scratch.create_scratch_table(&self.old_definition)?;
        let (new_key, _) = scratch.create_scratch_table(&self.new_definition)?;
        let store = scratch.plain.rows.local.clone();
        store.replace(&old_key, rows.clone()).map_err(to_validation_error)?;

        let malformed = || to_validation_error("the conversion does not fit the table's rows");
        let insert = parse_statement(&self.insert)?.node;
        if !matches!(insert, Statement::Insert(_)) || shape_of(&old)? != *rows.shape() {
            return Err(malformed());
        }
        let planned = scratch.execute(&insert).map_err(SqlError::without_location)?;
        let StatementResult::Job(mut job) = planned else { return Err(malformed()) };
        job.take_write().ok_or_else(malformed)?.run(host).map_err(to_validation_error)?;

        let converted = store.tables().remove(&new_key).ok_or_else(malformed)?;
        self.continue_sequences(rows, &converted).map_err(to_validation_error)?;
        Ok(converted)
    }

    fn continue_sequences(&self, old: &LocalTable, new: &LocalTable) -> OperatorResult<()> {
        let mut sequences = new.sequences()?;
        for (column, next) in old.sequences()? {
            sequences.extend(self.positions.get(&column).map(|position| (*position, next)));
        }
        new.set_sequences(sequences)
    }
}

fn join(items: impl Iterator<Item = String>) -> String {
    items.collect::<Vec<_>>().join(", ")
}

impl Session {
    /// Executes a [`scratch_definition`].
    pub(super) fn create_scratch_table(&mut self, definition: &str) -> Result<(TableKey, CatalogTable)> {
        let malformed = || to_validation_error("the conversion has an invalid table definition");
        bounded(|| {
            let Statement::CreateTable(create) = parse_statement(definition)?.node else {
                return Err(malformed());
            };
            self.create_table(&create)?;

            let (path, object) = self.catalog.resolve(&create.name)?;
            let CatalogObject::Table(table) = object.into_owned() else { return Err(malformed()) };
            Ok((key_of(&path, Storage::Temporary), table))
        })?
    }
}
