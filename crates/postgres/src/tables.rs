//! Presents the cluster's tables to PostgreSQL clients: each database is a schema, and `default_database` is
//! `public`. A definition is parsed when a statement first needs it.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use streamkeeper_diagnostics::secret::hidden;
use streamkeeper_pg_catalog::{Catalog, Column, QueryInputs, Relation, user_tables};
use streamkeeper_queryable::TableName;
use streamkeeper_sql::session::Session;
use streamkeeper_sql_parser::parser::postgres::rules::{Constraint, TableRules};
use streamkeeper_sql_parser::parser::postgres_source;
use streamkeeper_sql_planner::catalog::{
    Catalog as SqlCatalog, CatalogObject, DEFAULT_DATABASE, DatabasePath, Definition, ObjectPath,
    TEMPORARY_DATABASE,
};
use streamkeeper_types::schema::Field;

use crate::values::{type_modifier, type_of};

pub(crate) const PUBLIC_SCHEMA: &str = "public";

/// A table or a view.
#[derive(Debug)]
pub(crate) struct Table {
    pub(crate) name: TableName,
    pub(crate) columns: Vec<Field>,
    /// Whether this is a plain table: one without a connector, whose rows are written by DML statements.
    pub(crate) is_plain: bool,
}

/// How `pg_catalog` shows a table or view.
#[derive(Debug)]
struct CachedRelation {
    relation: Relation,
    materialized_query: Option<String>,
    inputs: Option<QueryInputs>,
    rules: TableRules,
    /// The definitions of the object and of its inputs. `None` for a view whose inputs are missing.
    sources: Option<Vec<(ObjectPath, Option<Definition>)>>,
}

/// The relations of the latest `pg_catalog`. The next one parses only the definitions that have changed.
#[derive(Debug, Default)]
pub struct RelationCache(Mutex<BTreeMap<ObjectPath, CachedRelation>>);

/// A snapshot of all tables and views, shared between connections.
#[derive(Debug)]
pub struct Tables {
    /// The definitions. They never change, so a panic cannot leave them inconsistent.
    objects: AssertUnwindSafe<SqlCatalog>,
    pg_catalog: OnceLock<Catalog>,
    relations: Arc<RelationCache>,
    /// The temporary tables and views of one connection.
    temporary: Vec<Relation>,
    /// The database name of each schema.
    databases: BTreeMap<String, String>,
    /// The tables and views that statements have named, by lower-case name.
    tables: Mutex<BTreeMap<String, Vec<Arc<Table>>>>,
    /// The user whose grants select the schemas and relations that `pg_catalog` lists.
    grantee: Option<String>,
}

impl Tables {
    /// Takes a snapshot of a session's tables and views. Invalid definitions are omitted.
    pub fn of(session: &Session) -> Self {
        Self::with_cache(session, Arc::default())
    }

    /// Like [`Self::of`], with a cache that successive snapshots share.
    pub fn with_cache(session: &Session, relations: Arc<RelationCache>) -> Self {
        let session_databases = session.databases();
        // If a database is actually named `public`, it retains that name.
        let schema = |database: &str| {
            if database == DEFAULT_DATABASE && !session_databases.contains_key(PUBLIC_SCHEMA) {
                PUBLIC_SCHEMA
            } else {
                database
            }
            .to_owned()
        };
        let databases: BTreeMap<String, String> = session_databases
            .keys()
            .map(String::as_str)
            .chain([DEFAULT_DATABASE])
            .map(|name| (schema(name), name.to_owned()))
            .collect();

        let objects = AssertUnwindSafe(session.catalog().clone());
        Self {
            objects,
            pg_catalog: OnceLock::new(),
            relations,
            temporary: Vec::new(),
            databases,
            tables: Mutex::default(),
            grantee: None,
        }
    }

    /// Restricts a new snapshot to the grants of a user.
    #[must_use]
    pub fn granted_to(mut self, user: &str) -> Self {
        let has_grants = |database: &str| {
            self.objects
                .grants(&DatabasePath::of_default(database))
                .is_some_and(|grants| grants.include(user))
        };
        self.databases.retain(|_, database| database == DEFAULT_DATABASE || has_grants(database));
        Self { grantee: Some(user.to_owned()), ..self }
    }

    pub(crate) fn is_of_grantee(&self) -> bool {
        self.grantee.is_some()
    }

    /// The snapshot for a catalog query of a connection, whose own objects are in `session`.
    pub(crate) fn with_temporary_objects(self: Arc<Self>, session: &SqlCatalog) -> Arc<Self> {
        let relation = |(path, object): (&ObjectPath, _)| {
            Some(to_relation(TEMPORARY_DATABASE.to_owned(), path.object.clone(), object)?.0)
        };
        let temporary: Vec<Relation> = session.temporary_objects().filter_map(relation).collect();
        if temporary.is_empty() {
            return self;
        }
        Arc::new(Self {
            objects: AssertUnwindSafe(self.objects.0.clone()),
            pg_catalog: OnceLock::new(),
            relations: self.relations.clone(),
            temporary,
            databases: self.databases.clone(),
            tables: Mutex::default(),
            grantee: self.grantee.clone(),
        })
    }

    /// The system catalogs. The calling thread needs a large stack.
    pub(crate) fn pg_catalog(&self) -> &Catalog {
        self.pg_catalog.get_or_init(|| {
            if let Some(user) = &self.grantee {
                return self.granted_catalog(user);
            }

            let mut cache = self.relations.0.lock();
            let mut previous = std::mem::take(&mut *cache);
            let mut relations = self.temporary.clone();
            let mut inputs = Vec::new();
            let mut materialized = BTreeMap::new();
            let mut rules = BTreeMap::new();
            for (path, _) in self.objects.permanent() {
                let unchanged = previous.remove(&path).filter(|cached| self.is_current(&path, cached));
                let Some(cached) = unchanged.or_else(|| self.describe(&path)) else { continue };
                if let Some(query) = &cached.materialized_query {
                    materialized.insert((cached.relation.schema.clone(), path.object.clone()), query.clone());
                }
                rules.insert((cached.relation.schema.clone(), path.object.clone()), cached.rules.clone());
                inputs.extend(cached.inputs.clone());
                relations.push(cached.relation.clone());
                cache.insert(path, cached);
            }
            Catalog::new(self.databases.keys().cloned().collect(), relations)
                .with_materialized(materialized)
                .with_inputs(inputs)
                .with_rules(rules)
        })
    }

    /// Lists the relations that a user may read, without their queries and foreign keys, which name other relations.
    fn granted_catalog(&self, user: &str) -> Catalog {
        let mut relations = Vec::new();
        let mut rules = BTreeMap::new();
        for (path, _) in self.objects.permanent() {
            let is_readable = self.objects.is_granted(user, &path)
                && self.objects.object(&path).is_some_and(CatalogObject::is_grantable);
            if is_readable && let Some(mut described) = self.describe(&path) {
                described.relation.view.iter_mut().for_each(String::clear);
                described.rules.constraints.retain(|_, rule| !matches!(rule, Constraint::ForeignKey(_)));
                rules.insert((described.relation.schema.clone(), path.object), described.rules);
                relations.push(described.relation);
            }
        }
        Catalog::new(self.databases.keys().cloned().collect(), relations).with_rules(rules)
    }

    fn is_current(&self, path: &ObjectPath, cached: &CachedRelation) -> bool {
        let Some(sources) = &cached.sources else { return false };
        cached.relation.schema == self.schema_for_database(&path.database)
            && sources.iter().all(|(path, definition)| self.objects.definition(path) == *definition)
    }

    fn describe(&self, path: &ObjectPath) -> Option<CachedRelation> {
        let parsed = self.objects.read(path)?.as_ref().ok()?;
        let schema = self.schema_for_database(&path.database).to_owned();
        let materialized = match &parsed.object {
            CatalogObject::Table(table) => table.materialized.as_ref(),
            CatalogObject::View(_) | CatalogObject::Connection(_) => None,
        };
        let rules = match &parsed.object {
            CatalogObject::Table(table) if table.is_plain() || materialized.is_some() => {
                table.rules().ok()?
            }
            _ => TableRules::default(),
        };
        let sources =
            parsed.uses.iter().chain([path]).map(|path| (path.clone(), self.objects.definition(path)));
        Some(CachedRelation {
            relation: to_relation(schema, path.object.clone(), &parsed.object)?.0,
            materialized_query: materialized
                .map(|definition| hidden(&definition.query.to_string()).into_owned()),
            rules,
            inputs: self.inputs_of(path, &parsed.object),
            sources: parsed.unbound.is_none().then(|| sources.collect()),
        })
    }

    fn inputs_of(&self, path: &ObjectPath, object: &CatalogObject) -> Option<QueryInputs> {
        let (query, database) = object.query()?;
        let qualified = |(schema, name): (Option<String>, String)| {
            (self.schema_for_database(schema.as_ref().unwrap_or(&database.database)).to_owned(), name)
        };
        Some(QueryInputs {
            relation: qualified((Some(path.database.clone()), path.object.clone())),
            inputs: user_tables(query).into_iter().map(qualified).collect(),
            is_materialized_view: matches!(object, CatalogObject::Table(_))
                && postgres_source(query).is_some(),
        })
    }

    pub(crate) fn objects(&self) -> &SqlCatalog {
        &self.objects
    }

    /// The databases of those `schemas` that exist.
    pub(crate) fn search_path(&self, schemas: &[String]) -> Vec<String> {
        let mut databases: Vec<String> = Vec::new();
        for schema in schemas {
            let database =
                if schema == TEMPORARY_DATABASE { Some(&**schema) } else { self.database_for_schema(schema) };
            let is_new = |database: &&str| databases.iter().all(|earlier| earlier != database);
            databases.extend(database.filter(is_new).map(str::to_owned));
        }
        databases
    }

    /// Maps a schema name to its database.
    pub(crate) fn database_for_schema(&self, schema: &str) -> Option<&str> {
        self.databases.get(schema).map(String::as_str)
    }

    /// Maps a database name to its schema.
    pub(crate) fn schema_for_database<'a>(&self, database: &'a str) -> &'a str {
        if self.database_for_schema(PUBLIC_SCHEMA) == Some(database) { PUBLIC_SCHEMA } else { database }
    }

    /// The tables with this name in all databases, ignoring case.
    pub(crate) fn by_name(&self, name: &str) -> Vec<Arc<Table>> {
        let lower_case = name.to_lowercase();
        if let Some(tables) = self.tables.lock().get(&lower_case) {
            return tables.clone();
        }

        let paths = self.objects.permanent_ignoring_case(name);
        let tables: Vec<_> = paths.into_iter().filter_map(|path| self.table(path)).map(Arc::new).collect();
        // Unknown names are not cached, because clients can send any number of them.
        if !tables.is_empty() {
            self.tables.lock().insert(lower_case, tables.clone());
        }
        tables
    }

    fn table(&self, path: ObjectPath) -> Option<Table> {
        let object = self.objects.object(&path)?;
        let schema = self.schema_for_database(&path.database).to_owned();
        let (_, columns) = to_relation(schema, path.object.clone(), object)?;

        let name = TableName { database: path.database, name: path.object };
        Some(Table {
            is_plain: matches!(object, CatalogObject::Table(table) if table.is_plain()),
            name,
            columns,
        })
    }
}

fn to_relation(schema: String, name: String, object: &CatalogObject) -> Option<(Relation, Vec<Field>)> {
    let column = |field: &Field, comment| Column {
        name: field.name.clone(),
        data_type: type_of(&field.data_type.kind),
        modifier: type_modifier(&field.data_type.kind),
        not_null: !field.data_type.nullable,
        comment,
    };
    Some(match object {
        CatalogObject::Connection(_) => return None,
        CatalogObject::Table(table) => {
            let typed = table.columns.iter().filter_map(|declared_column| {
                Some((
                    Field::new(&declared_column.name, declared_column.data_type.clone()?),
                    declared_column.comment.clone(),
                ))
            });
            let (fields, columns): (Vec<_>, Vec<_>) =
                typed.map(|(field, comment)| (field.clone(), column(&field, comment))).unzip();
            let key_columns = table.primary_key.iter().flat_map(|key| &key.columns);
            let primary_key =
                key_columns.filter_map(|name| fields.iter().position(|field| field.name == *name)).collect();
            (
                Relation { schema, name, columns, primary_key, comment: table.comment.clone(), view: None },
                fields,
            )
        }
        CatalogObject::View(view) => {
            let fields = view.schema.clone().unwrap_or_default();
            let columns =
                fields.iter().map(|field| Column { not_null: false, ..column(field, None) }).collect();
            (
                Relation {
                    schema,
                    name,
                    columns,
                    primary_key: Vec::new(),
                    comment: view.comment.clone(),
                    view: Some(hidden(postgres_source(&view.query).unwrap_or(&view.text)).into_owned()),
                },
                fields,
            )
        }
    })
}
