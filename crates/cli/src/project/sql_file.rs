//! Splits a SQL file into objects. Each remembers the SET and USE statements before it, so that objects can be
//! executed in any order.

use std::collections::BTreeMap;
use std::rc::Rc;

use sqlparser::ast::{Ident, ObjectName};
use sqlparser::tokenizer::{Location, Span};
use streamkeeper_dataflow::api::bad_rows::DEAD_LETTER_TABLE;
use streamkeeper_sql::session::{Session, StatementResult};
use streamkeeper_sql_parser::parser::{
    CreateIndex, DIALECT_KEY, Ddl, Dialect, GrantAction, GrantChange, GrantTarget, PostgresDdl, Spanned,
    Statement, folded,
};
use streamkeeper_sql_planner::catalog::{DEFAULT_CATALOG, DEFAULT_DATABASE, DatabasePath, ObjectPath};

use super::files::SourceFile;
use super::manifest::Setting;
use super::references::{Reference, name_parts, references};
use super::variables::Variables;
use super::{Content, Kind, Object, error_at};
use crate::Failure;
use crate::script::Script;

const JOB_NAME_KEY: &str = "pipeline.name";

/// The database that is current after `USE CATALOG`, unless the catalog's options name another.
const EXTERNAL_DEFAULT_DATABASE: &str = "default";

/// A statement of a project.
pub(crate) struct SqlObject {
    script: Rc<Script>,
    position: usize,
    /// The statement that defines the object, if that is not the written one.
    variant: Option<Statement>,
    context: Rc<Context>,
    /// The position of the SET that names a job.
    name_position: Option<usize>,
    path: Option<ObjectPath>,
}

/// The settings and the current database at a statement.
#[derive(Clone)]
struct Context {
    project_settings: Rc<[Setting]>,
    /// The position of the SET that is in effect for each key.
    settings: BTreeMap<String, usize>,
    /// The position of the last USE that names a catalog, and that of a later one that names only a database.
    uses: [Option<usize>; 2],
    database: DatabasePath,
}

/// Rejects a key that cannot be part of a project's definition.
pub(super) fn check_setting(key: &str) -> Result<(), String> {
    if key == JOB_NAME_KEY {
        return Err(format!("`{key}` names one job: SET it before that job's INSERT"));
    }
    let is_for_one_start = ["execution.state-recovery.", "execution.savepoint.", "execution.resnapshot"];
    if is_for_one_start.iter().any(|prefix| key.starts_with(prefix)) {
        return Err(format!(
            "`{key}` applies to one start of a job, but a project is applied repeatedly: use `apply --reread` or \
             `--from-now`, or start the job once with `streamkeeper run`"
        ));
    }
    Ok(())
}

/// Parses a SQL file. The inputs of its objects are not set yet.
pub(super) fn parse(
    file: &SourceFile,
    variables: &Variables,
    project_settings: &Rc<[Setting]>,
) -> Result<Vec<Object>, Failure> {
    let dialect = project_settings.iter().find(|setting| setting.key == DIALECT_KEY);
    let dialect = dialect.map_or(Dialect::Flink, |setting| Dialect::named(&setting.value));
    let text = variables.expand_sql(&file.text, &file.name)?;
    let script = Rc::new(Script::parse((text, Some(file.name.clone())), dialect, None)?);

    let mut context = Rc::new(Context {
        project_settings: project_settings.clone(),
        settings: BTreeMap::new(),
        uses: [None; 2],
        database: DatabasePath::of_default(DEFAULT_DATABASE),
    });
    let mut job_name = None;
    let mut objects = Vec::new();
    for (position, Spanned { node, line, .. }) in script.statements.iter().enumerate() {
        let error = |message: &str| error_at(&file.name, *line, message);
        match node {
            Statement::Set(Some((key, name))) if key == JOB_NAME_KEY => job_name = Some((position, name)),
            Statement::Set(Some(_)) | Statement::Reset(_) | Statement::Use(_) | Statement::UseCatalog(_) => {
                Rc::make_mut(&mut context).update(node, position).map_err(|reason| error(&reason))?;
            }
            _ => {
                for Identity { kind, mut name, path, variant } in
                    identify_all(node, &context.database).map_err(error)?
                {
                    let mut name_position = None;
                    if kind == Kind::Job {
                        let missing =
                            || error("a job needs a name: put SET 'pipeline.name' = 'NAME' before it");
                        let (position, given) =
                            job_name.take().filter(|(_, name)| !name.is_empty()).ok_or_else(missing)?;
                        name_position = Some(position);
                        name.clone_from(given);
                    }

                    let (script, context) = (script.clone(), context.clone());
                    let content = Content::Sql(Box::new(SqlObject {
                        script,
                        position,
                        variant,
                        context,
                        name_position,
                        path,
                    }));
                    let file = file.name.clone();
                    objects.push(Object { kind, name, file, line: *line, inputs: Vec::new(), content });
                }
            }
        }
    }
    Ok(objects)
}

impl Context {
    /// Applies the SET, RESET or USE at `position`.
    fn update(&mut self, statement: &Statement, position: usize) -> Result<(), String> {
        match statement {
            Statement::Set(Some((key, _))) => {
                check_setting(key)?;
                self.settings.insert(key.clone(), position);
            }
            Statement::Reset(Some(key)) => drop(self.settings.remove(key)),
            Statement::Reset(None) => self.settings.clear(),
            Statement::UseCatalog(catalog) => {
                let catalog = catalog.value.clone();
                let database =
                    if catalog == DEFAULT_CATALOG { DEFAULT_DATABASE } else { EXTERNAL_DEFAULT_DATABASE };
                self.database = DatabasePath { catalog, database: database.to_owned() };
                self.uses = [Some(position), None];
            }
            Statement::Use(name) => {
                self.database = database_path(&name_parts(name), &self.database);
                self.uses =
                    if name.0.len() > 1 { [Some(position), None] } else { [self.uses[0], Some(position)] };
            }
            _ => {}
        }
        Ok(())
    }
}

/// What a statement defines.
struct Identity {
    kind: Kind,
    name: String,
    path: Option<ObjectPath>,
    /// The statement that defines only this object, and names it.
    variant: Option<Statement>,
}

/// The objects that a statement defines. A GRANT defines one for each of its relations and users.
fn identify_all(statement: &Statement, current: &DatabasePath) -> Result<Vec<Identity>, &'static str> {
    let Statement::PostgresDdl(written) = statement else { return Ok(vec![identify(statement, current)?]) };
    let identity = |kind, name, ddl| {
        let variant = Statement::PostgresDdl(Box::new(PostgresDdl { ddl, ..(**written).clone() }));
        Identity { kind, name, path: None, variant: Some(variant) }
    };

    match &written.ddl {
        Ddl::CreateIndex(create) => {
            let table = object_path(&name_parts(&create.table), current);
            let derived_name = || format!("{}_{}_idx", table.object, create.index.columns.join("_"));
            let name = create.name.as_ref().map_or_else(derived_name, folded);
            let named = CreateIndex { name: Some(Ident::with_quote('"', &name)), ..create.clone() };
            Ok(vec![identity(
                Kind::Index,
                object_name(&table.parent().object(&name)),
                Ddl::CreateIndex(named),
            )])
        }
        // No user needs USAGE.
        Ddl::Grants(change) if change.action == GrantAction::GrantUsage => Ok(Vec::new()),
        Ddl::Grants(change) if change.action == GrantAction::Grant => {
            let mut identities = Vec::new();
            for name in &change.names {
                let parts = name_parts(name);
                let subject = match change.target {
                    GrantTarget::Relations => object_name(&object_path(&parts, current)),
                    GrantTarget::Schemas => {
                        format!("schema {}", database_name(&database_path(&parts, current)))
                    }
                    GrantTarget::ExistingRelationsInSchemas => return Err(GRANT_ON_ALL_TABLES),
                };
                identities.extend(change.users.iter().map(|user| {
                    let single =
                        GrantChange { names: vec![name.clone()], users: vec![user.clone()], ..*change };
                    identity(Kind::Grant, format!("on {subject} to {user}"), Ddl::Grants(single))
                }));
            }
            Ok(identities)
        }
        _ => Ok(vec![identify(statement, current)?]),
    }
}

const GRANT_ON_ALL_TABLES: &str = "a project cannot grant ALL TABLES IN SCHEMA, which depends on when it is applied: \
    use GRANT SELECT ON SCHEMA, or list the tables";

fn identify(statement: &Statement, current: &DatabasePath) -> Result<Identity, &'static str> {
    let named = |kind, name: String| Ok(Identity { kind, name, path: None, variant: None });
    let unqualified = |name: &ObjectName| name_parts(name).pop().unwrap_or_default();
    let relation = |kind, name: &ObjectName| {
        let path = object_path(&name_parts(name), current);
        Ok(Identity { kind, name: object_name(&path), path: Some(path), variant: None })
    };
    if let Some(parts) = database_parts(statement) {
        return named(Kind::Database, database_name(&database_path(&parts, current)));
    }

    match statement {
        Statement::CreateTable(create) if create.as_query.is_some() => Err(
            "a project cannot have CREATE TABLE … AS: use a materialized table, or CREATE TABLE and a job",
        ),
        Statement::CreateTable(create) => relation(Kind::Table, &create.name),
        Statement::CreateView(create) => relation(Kind::View, &create.name),
        Statement::CreateMaterializedTable(create) => relation(Kind::MaterializedTable, &create.table.name),
        Statement::CreateCatalog { name, .. } => named(Kind::Catalog, name.value.clone()),
        Statement::CreateConnection(create) => relation(Kind::Connection, &create.name),
        Statement::CreateFunction(create) => named(Kind::Function, unqualified(&create.name).to_lowercase()),
        Statement::CreateModel(create) => named(Kind::Model, unqualified(&create.name)),
        Statement::AddJar(path) => named(Kind::Jar, path.clone()),
        Statement::Insert(_) | Statement::StatementSet(_) => named(Kind::Job, String::new()),
        Statement::Execute(statement) => identify(statement, current),
        _ => Err(NOT_A_DEFINITION),
    }
}

/// The name of the database that a statement creates.
fn database_parts(statement: &Statement) -> Option<Vec<String>> {
    match statement {
        Statement::CreateDatabase { name, .. } => Some(name_parts(name)),
        Statement::PostgresDdl(statement) => match &statement.ddl {
            Ddl::CreateSchema { name, .. } => Some(vec![name.value.clone()]),
            _ => None,
        },
        _ => None,
    }
}

const NOT_A_DEFINITION: &str = "a project describes what should exist, so it has only CREATE, GRANT, INSERT, ADD \
    JAR, SET and USE: edit or remove the object's statement instead, or run this one with `streamkeeper sql`";

fn database_path(parts: &[String], current: &DatabasePath) -> DatabasePath {
    let (catalog, database) = match parts {
        [] => (&current.catalog, &current.database),
        [database] => (&current.catalog, database),
        [.., catalog, database] => (catalog, database),
    };
    // PostgreSQL's clients know the default database as `public`.
    let database =
        if catalog == DEFAULT_CATALOG && database == "public" { DEFAULT_DATABASE } else { database };
    DatabasePath { catalog: catalog.clone(), database: database.to_owned() }
}

fn object_path(parts: &[String], current: &DatabasePath) -> ObjectPath {
    let (name, database) = parts.split_last().map_or(("", parts), |(name, database)| (name, database));
    database_path(database, current).object(name)
}

/// The path that a name has in a file without USE.
pub(crate) fn default_path(name: &ObjectName) -> ObjectPath {
    object_path(&name_parts(name), &DatabasePath::of_default(DEFAULT_DATABASE))
}

/// Quotes a part of a name if it would be ambiguous.
fn name_part(part: &str) -> String {
    if part.contains(['.', '`']) { format!("`{}`", part.replace('`', "``")) } else { part.to_owned() }
}

/// The [name](Object::name) of a database.
pub(super) fn database_name(path: &DatabasePath) -> String {
    match path.catalog.as_str() {
        DEFAULT_CATALOG => name_part(&path.database),
        catalog => format!("{}.{}", name_part(catalog), name_part(&path.database)),
    }
}

/// The [name](Object::name) of a table or view.
pub(crate) fn object_name(path: &ObjectPath) -> String {
    if path.catalog == DEFAULT_CATALOG && path.database == DEFAULT_DATABASE {
        return name_part(&path.object);
    }
    format!("{}.{}", database_name(&path.parent()), name_part(&path.object))
}

/// The [name](Object::name) of an object that a statement uses.
pub(crate) struct InputName {
    pub(crate) name: String,
    /// Whether it also matches a name in another case.
    pub(super) ignores_case: bool,
    /// Whether it is the first of three parts, which only a connection can match.
    pub(super) is_qualifier: bool,
}

/// The tables, views and connections that a statement uses, if `current` is the current database.
pub(crate) fn input_names(statement: &Statement, current: &DatabasePath) -> Vec<InputName> {
    let mut names = Vec::new();
    for Reference { parts, ignores_case } in references(statement) {
        names.push(InputName {
            name: object_name(&object_path(&parts, current)),
            ignores_case,
            is_qualifier: false,
        });
        if let [first, _, _] = &parts[..] {
            names.push(InputName {
                name: object_name(&current.object(first)),
                ignores_case,
                is_qualifier: true,
            });
        }
    }
    names
}

impl SqlObject {
    pub(crate) fn statement(&self) -> &Statement {
        self.variant.as_ref().unwrap_or(&self.script.statements[self.position].node)
    }

    /// The full name of a connection, table, view or materialized table.
    pub(crate) fn path(&self) -> Option<&ObjectPath> {
        self.path.as_ref()
    }

    /// The full name of a database.
    pub(crate) fn database(&self) -> Option<DatabasePath> {
        Some(database_path(&database_parts(self.statement())?, &self.context.database))
    }

    /// Gives `session` the settings and the current database that the statement has in its file.
    pub(crate) fn enter(&self, session: &mut Session) -> Result<(), Failure> {
        self.execute(&Statement::Reset(None), session)?;
        if *session.catalog().current() != DatabasePath::of_default(DEFAULT_DATABASE) {
            let default = ObjectName::from(vec![Ident::new(DEFAULT_CATALOG), Ident::new(DEFAULT_DATABASE)]);
            self.execute(&Statement::Use(default), session)?;
        }

        for Setting { key, value, file, line } in self.context.project_settings.iter() {
            let set = Statement::Set(Some((key.clone(), value.clone())));
            session.execute(&set).map_err(|error| error_at(file, *line, error.message))?;
        }

        // A catalog or database may follow the USE of its own name.
        let current = &self.context.database;
        let is_current_catalog = matches!(self.statement(), Statement::CreateCatalog { name, .. } if name.value == current.catalog);
        let is_current_database = self.database().as_ref() == Some(current);
        let uses = self.context.uses.iter().flatten().filter(|position| {
            let selects_database = matches!(self.script.statements[**position].node, Statement::Use(_));
            !(is_current_catalog || is_current_database && selects_database)
        });
        for position in self.context.settings.values().chain(&self.name_position).chain(uses) {
            self.execute_at(*position, &self.script.statements[*position].node, session)?;
        }
        Ok(())
    }

    /// Whether a session that has [entered](Self::enter) `other` needs no change for this statement.
    pub(crate) fn has_context_of(&self, other: &Self) -> bool {
        // A job sets its name, and a catalog or database may skip a USE.
        let is_usual = |object: &Self| object.path.is_some();
        let is_empty = |context: &Context| context.settings.is_empty() && context.uses == [None; 2];
        is_usual(self)
            && is_usual(other)
            && (Rc::ptr_eq(&self.context, &other.context)
                || is_empty(&self.context) && is_empty(&other.context))
    }

    /// Executes the object's statement, or a variant of it. An error has the statement's file and line.
    pub(crate) fn execute(
        &self,
        statement: &Statement,
        session: &mut Session,
    ) -> Result<StatementResult, Failure> {
        self.execute_at(self.position, statement, session)
    }

    fn execute_at(
        &self,
        position: usize,
        statement: &Statement,
        session: &mut Session,
    ) -> Result<StatementResult, Failure> {
        let written = &self.script.statements[position];
        let start = Location::new(written.line, written.column);
        session
            .execute(statement)
            .map_err(|error| self.script.rejection(error.at(Span::new(start, start)), written, session))
    }

    /// The databases that must exist before the statement.
    pub(super) fn databases(&self) -> Vec<DatabasePath> {
        let own = self.path.iter().map(ObjectPath::parent).chain(self.database());
        own.chain([self.context.database.clone()]).collect()
    }

    /// The tables, views and connections that the statement uses, including its dead-letter table.
    pub(super) fn input_names(&self, kind: Kind) -> Vec<InputName> {
        let mut names = input_names(self.statement(), &self.context.database);
        if matches!(kind, Kind::MaterializedTable | Kind::Job)
            && let Some(table) = self.setting(DEAD_LETTER_TABLE)
        {
            let parts = Vec::from_iter(table.split('.').map(|part| part.trim().trim_matches('`').to_owned()));
            let name = object_name(&object_path(&parts, &self.context.database));
            names.push(InputName { name, ignores_case: false, is_qualifier: false });
        }
        names
    }

    fn setting(&self, key: &str) -> Option<&String> {
        match self.context.settings.get(key).map(|position| &self.script.statements[*position].node) {
            Some(Statement::Set(Some((_, value)))) => Some(value),
            _ => self
                .context
                .project_settings
                .iter()
                .find(|setting| setting.key == key)
                .map(|found| &found.value),
        }
    }
}
