//! Synchronizes a SQL session with the cluster's catalog: loads its tables and views, and computes the
//! changes that the session's statements made.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use serde_json::{Value, json};
use streamkeeper_cluster::tables::{
    RefreshRequest, is_materialized, job_of, pending_definition, stale_reason,
};
use streamkeeper_coordination::catalog::{
    Catalog, CatalogObject, Change, DatabaseContent, ObjectKind, ObjectName,
};
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_queryable::TableName;
use streamkeeper_sql::session::{MaterializedTableMode, Session};
use streamkeeper_sql_planner::catalog::{
    CatalogSnapshot, DEFAULT_DATABASE, Database, DatabasePath, Definition, Grants, ListedObject, ObjectPath,
    permanent_path,
};

use super::job_spec;

/// The key in a view's details that names the database for resolving unqualified names. It is set only if
/// that database differs from the view's own.
const VIEW_DATABASE_KEY: &str = "database";

/// Converts a catalog object to a session's definition.
fn to_definition(database: &str, object: &CatalogObject) -> Definition {
    let view_database = object.details.get(VIEW_DATABASE_KEY).and_then(Value::as_str);
    Definition {
        is_view: object.kind == ObjectKind::View,
        statement: object.statement.clone(),
        database: view_database.unwrap_or(database).to_owned(),
    }
}

/// Converts a stored database to a session's database.
fn to_database(content: &DatabaseContent) -> Database {
    let mut database = Database::default();
    database.comment.clone_from(&content.comment);
    database.options = content.options.clone().into_iter().collect();
    database.grants =
        Grants { on_schema: content.readers.clone(), on_relations: content.object_readers.clone() };
    database
}

/// Whether a grant lets a user read a table or view.
pub(super) fn is_granted(catalog: &Catalog, user: &str, relation: &ObjectPath) -> bool {
    catalog.database(&relation.database).is_some_and(|stored| {
        let DatabaseContent { readers, object_readers, .. } = &stored.value;
        readers.contains(user)
            || object_readers.get(&relation.object).is_some_and(|users| users.contains(user))
    })
}

fn to_catalog_object(database: &str, definition: &Definition) -> CatalogObject {
    let uses_other_database = definition.database != database;
    let kind = if definition.is_view {
        ObjectKind::View
    } else if definition.is_connection() {
        ObjectKind::Connection
    } else {
        ObjectKind::Table
    };
    CatalogObject {
        kind,
        statement: definition.statement.clone(),
        details: if uses_other_database {
            json!({ VIEW_DATABASE_KEY: definition.database })
        } else {
            Value::Null
        },
    }
}

/// What a session may learn from the catalog beyond its definitions.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Disclosure {
    /// Nothing. The errors of jobs may quote rows and addresses.
    None,
    /// Why tables are stale.
    Failures,
    /// Also the tables' passwords, which a query needs if it runs in this process.
    Passwords,
}

/// A version of the cluster's catalog, as sessions read it.
struct SharedCatalog {
    catalog: Catalog,
    disclosure: Disclosure,
    pending_tables: OnceLock<Vec<ObjectName>>,
}

impl CatalogSnapshot for SharedCatalog {
    fn definition(&self, database: &str, name: &str) -> Option<Definition> {
        let mut definition = to_definition(database, &self.catalog.get(database, name)?.value);
        if self.disclosure == Disclosure::Passwords {
            definition.statement = streamkeeper_cluster::opened(&definition.statement);
        }
        Some(definition)
    }

    fn list<'a>(&'a self, database: &'a str) -> Box<dyn Iterator<Item = ListedObject<'a>> + 'a> {
        Box::new(self.catalog.objects_in(database).map(|(name, object)| ListedObject {
            name,
            is_view: object.kind == ObjectKind::View,
            is_materialized: is_materialized(object),
            is_connection: object.kind == ObjectKind::Connection,
        }))
    }

    fn names_ignoring_case(&self, name: &str) -> Vec<ObjectName> {
        self.catalog.names_ignoring_case(name)
    }

    fn started_tables(&self) -> BTreeSet<TableName> {
        let started = self.catalog.objects().filter(|(_, _, object)| job_of(&object.value).is_some());
        started
            .map(|(database, name, _)| TableName { database: database.to_owned(), name: name.to_owned() })
            .collect()
    }

    fn stale_reason(&self, table: &TableName) -> Option<String> {
        let reason = stale_reason(&self.catalog, table)?;
        Some(if self.disclosure == Disclosure::None { "the role `see` shows why".to_owned() } else { reason })
    }

    fn pending_tables(&self) -> &[ObjectName] {
        self.pending_tables.get_or_init(|| {
            let pending =
                self.catalog.objects().filter(|(.., object)| pending_definition(&object.value).is_some());
            pending.map(|(database, name, _)| (database.to_owned(), name.to_owned())).collect()
        })
    }

    fn pending_definition(&self, database: &str, name: &str) -> Option<Definition> {
        let pending = pending_definition(&self.catalog.get(database, name)?.value)?;
        Some(to_definition(database, &pending))
    }
}

impl SharedCatalog {
    fn attach_to(self, session: &mut Session) {
        session.forget_definitions();
        session.set_materializing(MaterializedTableMode::Kept);
        for (name, stored) in self.catalog.databases() {
            session.define_database(name, to_database(&stored.value));
        }
        session.attach_catalog(Arc::new(self));
    }
}

/// The catalog as it was when the session loaded it.
pub struct LoadedCatalog {
    catalog: Catalog,
    databases: BTreeMap<String, Database>,
}

/// Replaces a session's databases, tables and views with those of `catalog`.
pub(super) fn load_from(catalog: &Catalog, session: &mut Session) -> LoadedCatalog {
    load_with(Disclosure::Failures, catalog, session);
    LoadedCatalog { catalog: catalog.clone(), databases: session.databases() }
}

/// Like [`load_from`], for a session that changes no definition.
pub(super) fn load_with(disclosure: Disclosure, catalog: &Catalog, session: &mut Session) {
    SharedCatalog { catalog: catalog.clone(), disclosure, pending_tables: OnceLock::new() }
        .attach_to(session);
}

/// Replaces a session's databases, tables and views with `databases` and `objects`. Each item includes the
/// version of its znode.
pub fn define(
    databases: impl Iterator<Item = (String, DatabaseContent, i32)>,
    objects: impl Iterator<Item = (ObjectName, CatalogObject, i32)>,
    session: &mut Session,
) -> LoadedCatalog {
    load_from(&Catalog::from_entries(databases, objects), session)
}

impl LoadedCatalog {
    /// The session's changes since the catalog was loaded.
    pub(crate) fn changes_in(&self, session: &Session) -> Vec<Change> {
        let request = |(name, job): (&ObjectName, _)| (name.clone(), job_spec::refresh_request(name, job));
        let requests = session.table_jobs().iter().map(request).collect();
        self.changes(session, &requests)
    }

    /// Like [`LoadedCatalog::changes_in`], but lets `prepare` complete the spec of each materialized table's
    /// job.
    ///
    /// # Errors
    /// When `prepare` fails.
    pub fn prepared_changes_in<E>(
        &self,
        session: &Session,
        prepare: impl Fn(&mut JobSpec) -> Result<(), E>,
    ) -> Result<Vec<Change>, E> {
        let mut refresh_requests = BTreeMap::new();
        for (name, job) in session.table_jobs() {
            let mut request = job_spec::refresh_request(name, job);
            prepare(&mut request.spec)?;
            refresh_requests.insert(name.clone(), request);
        }
        Ok(self.changes(session, &refresh_requests))
    }

    /// The objects that may differ between the loaded catalog and the session, which has `databases`.
    fn changed_names(
        &self,
        session: &Session,
        databases: &BTreeMap<String, Database>,
    ) -> BTreeSet<ObjectName> {
        let mut changed = BTreeSet::new();
        for database in self.databases.keys().chain(databases.keys()) {
            let mut add = |name: &str| _ = changed.insert((database.clone(), name.to_owned()));
            if let Some(names) = session.catalog().changed_names(database) {
                names.iter().for_each(|name| add(name));
            } else {
                self.catalog.objects_in(database).for_each(|(name, _)| add(name));
                let path = DatabasePath::of_default(database);
                session.catalog().names(&path).iter().for_each(|(name, _)| add(name));
                session.catalog().connection_names(&path).iter().for_each(|name| add(name));
            }
        }
        changed
    }

    /// The version of a database's znode, if it has one.
    pub fn database_version(&self, name: &str) -> Option<i32> {
        self.catalog.database(name).map(|stored| stored.version)
    }

    /// Lists the differences from the loaded catalog: creations and updates, then drops. A database is
    /// created before its objects and dropped after them.
    fn changes(
        &self,
        session: &Session,
        refresh_requests: &BTreeMap<ObjectName, RefreshRequest>,
    ) -> Vec<Change> {
        let databases = session.databases();
        let mut changes = Vec::new();
        for (name, content) in &databases {
            // Compare with the loaded databases, so that the unchanged default database gets no znode of its
            // own.
            let stored = self.databases.get(name);
            if stored != Some(content) {
                let version = self.database_version(name);
                let content = DatabaseContent {
                    comment: content.comment.clone(),
                    options: content.options.iter().cloned().collect(),
                    readers: content.grants.on_schema.clone(),
                    object_readers: content.grants.on_relations.clone(),
                };
                changes.push(Change::Database { database: name.clone(), content: Some(content), version });
            }
        }

        let mut names = self.changed_names(session, &databases);
        names.extend(refresh_requests.keys().chain(session.rows_requests().keys()).cloned());
        let (drops, writes): (Vec<_>, Vec<_>) = names
            .iter()
            .filter_map(|name| self.object_change(session, name, refresh_requests.get(name)))
            .partition(|change| matches!(change, Change::Object { content: None, .. }));
        changes.extend(writes.into_iter().chain(drops));

        for name in self.databases.keys().filter(|name| !databases.contains_key(*name)) {
            let version = self.database_version(name);
            if version.is_some() || name != DEFAULT_DATABASE {
                changes.push(Change::Database { database: name.clone(), content: None, version });
            }
        }
        changes
    }

    /// The change of one object, if it differs from the loaded catalog or has a refresh request.
    fn object_change(
        &self,
        session: &Session,
        (database, name): &ObjectName,
        request: Option<&RefreshRequest>,
    ) -> Option<Change> {
        let stored = self.catalog.get(database, name);
        let definition = session.catalog().definition(&permanent_path(database, name));
        let is_unchanged = definition == stored.map(|stored| to_definition(database, &stored.value));
        let rows_request = session.rows_requests().get(&(database.clone(), name.clone()));
        if is_unchanged && (request.is_none() && rows_request.is_none() || definition.is_none()) {
            return None;
        }

        let content = definition.map(|definition| {
            let mut object = to_catalog_object(database, &definition);
            if definition.is_materialized() || request.is_some() {
                request.unwrap_or(&RefreshRequest::default()).attach(&mut object);
            } else if let Some(request) = rows_request {
                let table = TableName { database: database.clone(), name: name.clone() };
                job_spec::attach_rows_request(&table, request, &mut object);
            }
            object
        });
        let version = stored.map(|stored| stored.version);
        Some(Change::Object { database: database.clone(), object: name.clone(), content, version })
    }
}

#[cfg(test)]
mod tests {
    use streamkeeper_sql_parser::parser::parse_script;

    use super::*;

    #[test]
    fn only_changed_objects_are_written_at_the_loaded_version() {
        let databases = [("db", 0), ("old", 4), ("again", 8)]
            .map(|(name, version)| (name.to_owned(), DatabaseContent::default(), version));
        let tables = [
            ("db", "same", 1),
            ("db", "altered", 2),
            ("db", "gone", 3),
            ("old", "inside", 5),
            ("again", "earlier", 6),
        ];
        let tables = tables.map(|(database, name, version)| {
            let statement = format!("CREATE TABLE {name} (n INT) WITH ('connector' = 'datagen')");
            let object = CatalogObject { kind: ObjectKind::Table, statement, details: Value::Null };
            ((database.to_owned(), name.to_owned()), object, version)
        });
        let mut session = Session::new(streamkeeper_sql::config::new());
        let loaded = define(databases.into_iter(), tables.into_iter(), &mut session);
        assert!(loaded.changes_in(&session).is_empty());

        let script = "USE db; DESCRIBE same; ALTER TABLE altered ADD m INT; ALTER TABLE gone RENAME TO `new`;
            CREATE VIEW brief AS SELECT 1; DROP VIEW brief; CREATE DATABASE fresh; DROP DATABASE `old` CASCADE;
            DROP DATABASE again CASCADE; CREATE DATABASE again; CREATE VIEW again.later AS SELECT 1";
        for statement in parse_script(script).unwrap() {
            session.execute(&statement.node).unwrap();
        }
        let changes = loaded.changes_in(&session);

        let summaries: Vec<String> = changes
            .iter()
            .map(|change| match change {
                Change::Database { database, content, version } => {
                    format!("{database} {} {version:?}", content.is_some())
                }
                Change::Object { object, content, version, .. } => {
                    format!("{object} {} {version:?}", content.is_some())
                }
            })
            .collect();
        let expected = [
            "fresh true None",
            "later true None",
            "altered true Some(2)",
            "new true None",
            "earlier false Some(6)",
            "gone false Some(3)",
            "inside false Some(5)",
            "old false Some(4)",
        ];
        assert_eq!(summaries, expected);
    }
}
