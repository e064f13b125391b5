//! Resolves the names of schemas and relations in PostgreSQL's DDL.

use sqlparser::ast::{Ident, ObjectName, ObjectNamePart};
use sqlparser::tokenizer::Span;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_parser::parser::{DropKind, folded};
use streamkeeper_sql_planner::catalog::altered_table::declared_spelling;
use streamkeeper_sql_planner::catalog::{
    CatalogObject, CatalogTable, DatabasePath, ObjectPath, TEMPORARY_DATABASE,
};

use super::rejection;
use crate::session::{Result, Session};

/// The name with exactly these parts.
pub(super) fn exact_name(parts: &[&String]) -> ObjectName {
    ObjectName::from(parts.iter().map(|part| Ident::with_quote('`', *part)).collect::<Vec<_>>())
}

pub(super) fn full_name(path: &ObjectPath) -> ObjectName {
    exact_name(&[&path.catalog, &path.database, &path.object])
}

pub(super) fn kind_name(kind: DropKind) -> &'static str {
    match kind {
        DropKind::View => "view",
        DropKind::MaterializedTable => "materialized view",
        DropKind::Database => "schema",
        DropKind::Connection => "connection",
        _ => "table",
    }
}

pub(super) fn last_part(name: &ObjectName) -> Ident {
    name.0.last().and_then(ObjectNamePart::as_ident).cloned().unwrap_or_else(|| Ident::new(""))
}

impl Session {
    /// Resolves the name of an existing schema.
    ///
    /// # Errors
    /// When there is no such schema.
    pub fn find_schema(&self, name: &ObjectName) -> Result<DatabasePath> {
        let schema = last_part(name);
        // Resolve it as a relation's qualifier, for which `public` and the client's database are aliases.
        let mut relation = name.clone();
        relation.0.pop();
        relation.0.extend(exact_name(&[&folded(&schema), &String::new()]).0);
        let mut path = self.catalog.path(&relation)?.parent();

        let databases = self.catalog.all_databases(&path.catalog, Span::empty())?;
        if !databases.contains(&path.database) {
            let missing = || {
                rejection(SqlState::InvalidSchemaName, format!("schema \"{}\" does not exist", schema.value))
            };
            if self.catalog.has_exact_names(&path.catalog) {
                return Err(missing());
            }
            declared_spelling(&schema, databases.iter().map(String::as_str))
                .ok_or_else(missing)?
                .clone_into(&mut path.database);
        }
        Ok(path)
    }

    /// The schema in a relation's name, or else the current one.
    pub(super) fn schema_of(&self, name: &ObjectName) -> Result<DatabasePath> {
        match &name.0[..] {
            [.., schema, _]
                if schema.as_ident().is_some_and(|schema| folded(schema) == TEMPORARY_DATABASE) =>
            {
                Ok(DatabasePath::of_default(TEMPORARY_DATABASE))
            }
            [qualifier @ .., _] if !qualifier.is_empty() => self.find_schema(&ObjectName(qualifier.to_vec())),
            _ => Ok(self.catalog.current().clone()),
        }
    }

    pub(super) fn table_at(&self, path: &ObjectPath) -> Result<CatalogTable> {
        match self.catalog.find(path, Span::empty())?.into_owned() {
            CatalogObject::Table(table) => Ok(table),
            CatalogObject::View(_) | CatalogObject::Connection(_) => {
                Err(rejection(SqlState::WrongObjectType, format!("\"{}\" is not a table", path.object)))
            }
        }
    }

    /// Whether an external catalog manages this object.
    pub(super) fn is_external(&self, path: &ObjectPath) -> bool {
        self.catalog.is_external(&path.catalog) && !self.catalog.is_temporary(path)
    }

    /// Resolves the name of an existing table or view. One in an external catalog is not looked up.
    ///
    /// # Errors
    /// When there is no such relation.
    pub fn find_relation(&self, name: &ObjectName) -> Result<ObjectPath> {
        let as_written = self.catalog.path(name)?;
        // The PostgreSQL port has already folded the name.
        let is_exact = self.catalog.has_exact_names(&as_written.catalog);
        if self.is_external(&as_written) || is_exact && self.catalog.contains(&as_written) {
            return Ok(as_written);
        }

        let database = self.schema_of(name)?;
        let relation = last_part(name);
        let missing =
            || rejection(SqlState::UndefinedTable, format!("relation \"{}\" does not exist", relation.value));
        if is_exact {
            return Err(missing());
        }

        let path = database.object(folded(&relation));
        if self.catalog.contains(&path) {
            return Ok(path);
        }
        let names = self.catalog.names(&database);
        let declared = declared_spelling(&relation, names.iter().map(|(name, _)| name.as_str()));
        declared.map(|declared| database.object(declared)).ok_or_else(missing)
    }

    /// The kind of an existing relation, whose stored definition may be invalid.
    pub(super) fn relation_kind(&self, path: &ObjectPath) -> DropKind {
        let is_view = match self.catalog.object(path) {
            Some(object) => matches!(object, CatalogObject::View(_)),
            None => self.catalog.definition(path).is_some_and(|definition| definition.is_view),
        };
        if self.catalog.is_connection(path) {
            DropKind::Connection
        } else if is_view {
            DropKind::View
        } else if self.catalog.is_materialized(path) && !self.catalog.is_temporary(path) {
            DropKind::MaterializedTable
        } else {
            DropKind::Table
        }
    }

    /// Fails unless a relation has the kind that the statement `verb` names.
    pub(super) fn check_kind(&self, path: &ObjectPath, expected: DropKind, verb: &str) -> Result<()> {
        let actual = self.relation_kind(path);
        if actual == expected {
            return Ok(());
        }
        let remedy = format!("use {verb} {}", kind_name(actual).to_uppercase());
        Err(rejection(
            SqlState::WrongObjectType,
            format!("\"{}\" is not a {}: {remedy}", path.object, kind_name(expected)),
        ))
    }
}
