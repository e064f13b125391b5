//! Plans the indexes and grants of a project. The catalog stores an index in the definition of its table, and a
//! grant in that of its database, so they reach the cluster as changes of those.

use serde::{Deserialize, Serialize};
use sqlparser::ast::{Ident, ObjectName};
use sqlparser::tokenizer::Span;
use streamkeeper_sql::session::Session;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{
    CreateIndex, Ddl, GrantChange, GrantTarget, Index, PostgresDdl, Statement, folded,
};
use streamkeeper_sql_planner::catalog::{CatalogObject, DatabasePath, ObjectPath};

use super::desired::Desired;
use crate::Failure;
use crate::project::{Object, SqlObject};

/// An index or a grant, as the cluster's catalog names it.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Member {
    Index {
        database: String,
        name: String,
    },
    /// A grant without a relation covers the whole database.
    Grant {
        database: String,
        relation: Option<String>,
        user: String,
    },
}

impl Member {
    /// Removes the index or grant from the session's catalog, if that has it.
    pub(super) fn remove(&self, session: &mut Session) -> Result<(), SqlError> {
        match self {
            Self::Index { database, name } => {
                let name =
                    ObjectName::from([database, name].map(|part| Ident::with_quote('"', part)).to_vec());
                let text = format!("DROP INDEX IF EXISTS {name}");
                let ddl = Ddl::DropIndexes { if_exists: true, names: vec![name] };
                session.execute(&Statement::PostgresDdl(Box::new(PostgresDdl {
                    ddl,
                    text,
                    span: Span::empty(),
                })))?;
            }
            Self::Grant { database, relation, user } => {
                let Some(mut content) = session.databases().remove(database) else { return Ok(()) };
                match relation {
                    Some(relation) => content.grants.revoke(user, relation),
                    None => content.grants.on_schema.remove(user),
                };
                session.define_database(database, content);
            }
        }
        Ok(())
    }
}

/// Gives the session's catalog the index or grant that `sql` defines.
pub(super) fn plan(object: &Object, sql: &SqlObject, session: &mut Session) -> Result<Desired, Failure> {
    let compared = match sql.statement() {
        Statement::PostgresDdl(statement) => match &statement.ddl {
            Ddl::CreateIndex(create) => Some(compare_index(create, session)),
            Ddl::Grants(change) => compare_grant(change, session).transpose(),
            _ => None,
        },
        _ => None,
    };
    let compared =
        compared.ok_or_else(|| object.error(format!("{object} is neither an index nor a grant")))?;
    let compared = compared.map_err(|error| object.error(error.message))?;

    if !compared.is_same {
        if compared.exists {
            compared.member.remove(session).map_err(|error| object.error(error.message))?;
        }
        sql.execute(sql.statement(), session)?;
    }
    Ok(Desired::Member(compared))
}

/// An index or a grant, and what the cluster has of it.
pub(super) struct ComparedMember {
    pub(super) member: Member,
    pub(super) exists: bool,
    pub(super) is_same: bool,
}

fn compare_index(create: &CreateIndex, session: &Session) -> Result<ComparedMember, SqlError> {
    let table = session.find_relation(&create.table)?;
    let name = create.name.as_ref().map(folded).unwrap_or_default();
    let exists = session.catalog().indexed_table(&table.parent(), &name).is_some();
    let is_same = stored_index(session, &table, &name)?.is_some_and(|stored| {
        let lower_case = |index: &Index| Vec::from_iter(index.columns.iter().map(|name| name.to_lowercase()));
        stored.is_unique == create.index.is_unique && lower_case(&stored) == lower_case(&create.index)
    });
    Ok(ComparedMember { member: Member::Index { database: table.database, name }, exists, is_same })
}

fn stored_index(session: &Session, table: &ObjectPath, name: &str) -> Result<Option<Index>, SqlError> {
    let Some(CatalogObject::Table(table)) = session.catalog().object(table) else { return Ok(None) };
    Ok(table.rules()?.indexes.remove(name))
}

/// Returns `None` unless the statement has one name and one user, as each grant of a project has.
fn compare_grant(change: &GrantChange, session: &Session) -> Result<Option<ComparedMember>, SqlError> {
    let ([name], [user]) = (&change.names[..], &change.users[..]) else { return Ok(None) };
    let (database, relation): (DatabasePath, _) = match change.target {
        GrantTarget::Relations => {
            session.find_relation(name).map(|path| (path.parent(), Some(path.object)))?
        }
        _ => (session.find_schema(name)?, None),
    };
    let exists = session.catalog().grants(&database).is_some_and(|grants| match &relation {
        Some(relation) => grants.on_relations.get(relation).is_some_and(|users| users.contains(user)),
        None => grants.on_schema.contains(user),
    });
    let member = Member::Grant { database: database.database, relation, user: user.clone() };
    Ok(Some(ComparedMember { member, exists, is_same: exists }))
}
