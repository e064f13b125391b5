//! Plans the statements of a project in a local session, on top of the cluster's catalog.
//!
//! Invariant: this makes a fixed number of requests, and changes nothing unless external changes are allowed.

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use streamkeeper_cluster::job_files::set_files;
use streamkeeper_coordination::catalog::{Change, ObjectName};
use streamkeeper_coordination::jobs::{JobFile, JobSpec};
use streamkeeper_diagnostics::secret::hidden;
use streamkeeper_diagnostics::sql_options::sets_option;
use streamkeeper_node::sql::catalog::LoadedCatalog;
use streamkeeper_node::sql::job_files::{collect, set_script_directory, uses_files};
use streamkeeper_node::sql::job_spec;
use streamkeeper_sql::session::{PlannedJob, Session, StatementResult};
use streamkeeper_sql_parser::parser::{CreateView, Statement, parse_statement};
use streamkeeper_sql_parser::planning::bounded;
use streamkeeper_sql_planner::catalog::{
    CatalogObject, CatalogTable, DEFAULT_CATALOG, Database, DatabasePath, ExternalChanges, ObjectPath,
    permanent_path,
};

use super::Apply;
use super::members::{self, ComparedMember, Member};
use super::record::{Owned, digest, key};
use crate::Failure;
use crate::commands::cluster::{catalog, job_files, settings};
use crate::project::{Content, Kind, Object, SqlObject};

/// The checkpoints of a cancelled job are retained, so that a later apply can resume it.
pub(super) const RETENTION: (&str, &str) =
    ("execution.checkpointing.externalized-checkpoint-retention", "RETAIN_ON_CANCELLATION");

/// What the project wants one object to be.
pub(super) enum Desired {
    /// A definition that only jobs carry, such as a function, with its digest.
    Local(String),
    /// An entry of the cluster's catalog. A database has an empty name.
    Stored(ObjectName),
    /// An index or a grant.
    Member(ComparedMember),
    /// A database or table of an external catalog.
    External { exists: bool },
    /// An object that cannot be planned before this external one exists.
    Deferred(String),
    /// A job, with the digests of its sinks' addresses.
    Job { spec: Box<JobSpec>, sinks: BTreeSet<String>, has_cdc_source: bool },
    /// A mirror or a configuration document, which is as its file says.
    File,
}

/// A planned object.
pub(super) struct Planned {
    pub(super) desired: Desired,
    pub(super) refusal: Option<String>,
    pub(super) warnings: Vec<String>,
}

/// A planned project.
pub(super) struct PlannedProject {
    /// One for each of the project's objects.
    pub(super) objects: Vec<Planned>,
    /// The entries of the catalog that may differ. A database has an empty name.
    pub(super) changes: BTreeMap<ObjectName, Change>,
    /// The session, which has the catalog as it would be.
    pub(super) session: Session,
    pub(super) loaded: LoadedCatalog,
}

impl Apply<'_> {
    /// Plans the project, as if the `pruned` objects were gone.
    pub(super) fn plan_objects(
        &self,
        pruned: &[&Owned],
        external: ExternalChanges,
    ) -> Result<PlannedProject, Failure> {
        let mut session = self.project.session(self.config.clone());
        session.inherit_settings(&settings::fetch(&self.client)?);
        let loaded = catalog::load(&self.client, &mut session)?;
        session.plan_provisionally();
        session.set_external_changes(external);
        for (database, name) in pruned.iter().filter_map(|object| object.path.as_ref()) {
            session.forget_object(&permanent_path(database, name));
        }

        let files = FileDigests { max_bytes: job_files::max_bytes(&self.client)?, known: RefCell::default() };
        let mut planner =
            ObjectPlanner { apply: self, session, files: &files, functions: BTreeSet::new(), refusal: None };
        let mut objects: Vec<Planned> = Vec::new();
        let mut entered: Option<&SqlObject> = None;
        for object in &self.project.objects {
            let awaited = object.inputs.iter().find_map(|input| match &objects[*input].desired {
                Desired::External { exists: false } => Some(self.project.objects[*input].name.clone()),
                Desired::Deferred(name) => Some(name.clone()),
                _ => None,
            });
            let desired = match (&object.content, awaited) {
                (Content::Sql(_), Some(name)) => Desired::Deferred(name),
                (Content::Sql(statement), None) => {
                    if !entered.replace(statement).is_some_and(|previous| statement.has_context_of(previous))
                    {
                        statement.enter(&mut planner.session)?;
                    }
                    let is_local = |input: &usize| {
                        self.project.objects[*input].kind.namespace() == Kind::Table
                            && matches!(objects[*input].desired, Desired::Local(_))
                    };
                    planner.plan(object, statement, object.inputs.iter().any(is_local))?
                }
                (Content::Mirror(_) | Content::Document(_), _) => Desired::File,
            };
            let warnings = [planner.session.take_warnings(), planner.session.take_notes()].concat();
            objects.push(Planned { desired, refusal: planner.refusal.take(), warnings });
        }

        let mut session = planner.session;
        for object in pruned {
            // The files may name the same index or grant in another way now.
            let is_defined = |member: &Member| {
                objects
                    .iter()
                    .any(|other| matches!(&other.desired, Desired::Member(other) if other.member == *member))
            };
            if let Some(member) = object.member.as_ref().filter(|member| !is_defined(member)) {
                member.remove(&mut session).map_err(|error| {
                    Failure::usage(format!("cannot drop {} {}: {}", object.kind, object.name, error.message))
                })?;
            }
        }
        let changes = loaded.prepared_changes_in(&session, |spec| files.complete(spec, &session))?;
        let changes = changes.into_iter().map(|change| (name_of(&change), change)).collect();
        Ok(PlannedProject { objects, changes, session, loaded })
    }
}

pub(super) fn name_of(change: &Change) -> ObjectName {
    match change {
        Change::Database { database, .. } => (database.clone(), String::new()),
        Change::Object { database, object, .. } => (database.clone(), object.clone()),
    }
}

struct ObjectPlanner<'a> {
    apply: &'a Apply<'a>,
    session: Session,
    files: &'a FileDigests,
    /// The names of the project's functions and models, in lower case.
    functions: BTreeSet<String>,
    /// Why the current object is refused.
    refusal: Option<String>,
}

impl ObjectPlanner<'_> {
    fn plan(&mut self, object: &Object, sql: &SqlObject, has_local_input: bool) -> Result<Desired, Failure> {
        if matches!(object.kind, Kind::Function | Kind::Model) {
            self.functions.insert(object.name.to_lowercase());
        }

        let local = || Desired::Local(digest(&hidden(&sql.statement().to_string())));
        if let (Statement::CreateView(create), Some(path)) = (sql.statement(), sql.path())
            && !create.temporary
            && (has_local_input || self.calls_function(sql.statement()))
        {
            return self.plan_local_view(sql, create, path).map(|()| local());
        }

        match (object.kind, sql.path()) {
            (Kind::Job, _) => self.plan_job(object, sql),
            (Kind::Index | Kind::Grant, _) => members::plan(object, sql, &mut self.session),
            (Kind::Database, _) => Ok(self.plan_database(sql)?.unwrap_or_else(local)),
            (_, Some(path)) if !is_temporary(sql.statement()) => {
                Ok(self.plan_catalog_object(object, sql, path)?.unwrap_or_else(local))
            }
            _ => sql.execute(sql.statement(), &mut self.session).map(|_| local()),
        }
    }

    /// Whether a statement calls a function of the project, or names one of its models.
    fn calls_function(&self, statement: &Statement) -> bool {
        if self.functions.is_empty() {
            return false;
        }
        let text = statement.to_string().to_lowercase().replace(['`', '"'], "");
        let is_separator = |c: char| !c.is_alphanumeric() && c != '_';
        let called =
            text.rsplit('(').skip(1).filter_map(|before| before.trim_end().rsplit(is_separator).next());
        let models = text.split("model ").skip(1).filter_map(|after| after.split(is_separator).next());
        called.chain(models).any(|name| self.functions.contains(name))
    }

    /// Plans a view that the cluster cannot store, because it has neither functions nor temporary objects.
    fn plan_local_view(
        &mut self,
        sql: &SqlObject,
        create: &CreateView,
        path: &ObjectPath,
    ) -> Result<(), Failure> {
        let stored = self.session.catalog().definition(path);
        if stored.is_some_and(|stored| !stored.is_view) {
            self.refusal = Some("a table has its name: drop that first".to_owned());
        }
        self.session.forget_object(path);
        let temporary = CreateView { temporary: true, ..create.clone() };
        sql.execute(&Statement::CreateView(Box::new(temporary)), &mut self.session).map(drop)
    }

    fn plan_job(&mut self, object: &Object, sql: &SqlObject) -> Result<Desired, Failure> {
        let job = match sql.execute(sql.statement(), &mut self.session)? {
            StatementResult::Job(job) if job.write().is_none() && job.graph.is_unbounded() => job,
            _ => {
                return Err(object.error(format!(
                    "{object} would end, but the jobs of a project run continuously: run it once with \
                     `streamkeeper run`, or give it an unbounded source and a sink with a connector"
                )));
            }
        };

        let sinks = external_sinks(&job);
        let has_cdc_source = job.graph.plan_info().is_some_and(|info| info.has_cdc_source);
        // The printed statement has neither comments nor formatting, so editing those is no change.
        let statements = vec![sql.statement().to_string()];
        let mut spec =
            job_spec::insert(*job, statements, self.session.config(), &self.apply.project.directory);
        spec.configuration.insert(RETENTION.0.to_owned(), RETENTION.1.to_owned());
        self.files.complete(&mut spec, &self.session)?;
        Ok(Desired::Job { spec: Box::new(spec), sinks, has_cdc_source })
    }

    /// Returns `None` for a database that only the session has.
    fn plan_database(&mut self, sql: &SqlObject) -> Result<Option<Desired>, Failure> {
        let Some(DatabasePath { catalog, database }) = sql.database() else { return Ok(None) };
        if self.session.catalog().is_external(&catalog) {
            return self.plan_external(sql).map(Some);
        }
        if catalog != DEFAULT_CATALOG {
            return sql.execute(&repeatable(sql.statement(), true), &mut self.session).map(|_| None);
        }

        let mut content = Database::default();
        if let Statement::CreateDatabase { comment, options, .. } = sql.statement() {
            content.comment.clone_from(comment);
            content.options.clone_from(options);
            content.options.sort();
        }
        let grants = self.session.catalog().grants(&DatabasePath::of_default(&database));
        content.grants = grants.cloned().unwrap_or_default();
        self.session.define_database(&database, content);
        Ok(Some(Desired::Stored((database, String::new()))))
    }

    /// Returns `None` for an object that only the session has.
    fn plan_catalog_object(
        &mut self,
        object: &Object,
        sql: &SqlObject,
        path: &ObjectPath,
    ) -> Result<Option<Desired>, Failure> {
        if self.session.catalog().is_external(&path.catalog) {
            let desired = self.plan_external(sql)?;
            self.refusal = self.external_difference(sql.statement());
            return Ok(Some(desired));
        }

        let catalog = self.session.catalog();
        let stored = catalog.definition(path);
        let was_materialized = catalog.is_materialized(path);
        // The options rule out most definitions without parsing them.
        let may_be_plain = stored
            .as_ref()
            .is_some_and(|stored| !stored.is_view && !sets_option(&stored.statement, "connector"));
        let plain_table = match (!was_materialized && may_be_plain).then(|| catalog.object(path)).flatten() {
            Some(CatalogObject::Table(table)) if table.is_plain() => Some(table),
            _ => None,
        };
        let was_plain = plain_table.is_some();
        if let Some(stored) = plain_table
            && self.defines_plain_table(sql, path, stored)?
        {
            return Ok(Some(Desired::Stored((path.database.clone(), path.object.clone()))));
        }
        if !was_materialized || object.kind != Kind::MaterializedTable {
            self.session.forget_definition(path);
        }
        sql.execute(&repeatable(sql.statement(), false), &mut self.session)?;

        let definition = self.session.catalog().definition(path);
        if was_plain {
            self.refusal = Some(
                "it stores rows, which another definition would lose. Change it with ALTER TABLE so that it equals \
                 its file, or drop it"
                    .to_owned(),
            );
        } else if was_materialized && object.kind != Kind::MaterializedTable {
            self.refusal = self.refusal_to_replace_table(object).map(str::to_owned);
        }
        let is_stored = path.catalog == DEFAULT_CATALOG && definition.is_some();
        Ok(is_stored.then(|| Desired::Stored((path.database.clone(), path.object.clone()))))
    }

    /// Whether a statement defines the plain table that is `stored`, apart from that table's indexes.
    fn defines_plain_table(
        &self,
        sql: &SqlObject,
        path: &ObjectPath,
        stored: &CatalogTable,
    ) -> Result<bool, Failure> {
        // Defining the table again in the session itself would discard its indexes.
        let mut fork = self.session.fork();
        fork.forget_definition(path);
        sql.execute(&repeatable(sql.statement(), false), &mut fork)?;
        let Some(CatalogObject::Table(defined)) = fork.catalog().object(path) else { return Ok(false) };

        let [mut defined, mut stored] = [defined.clone(), stored.clone()];
        let rules_of = |table: &CatalogTable| table.rules().map_err(|error| Failure::usage(error.message));
        let (mut rules, stored_rules) = (rules_of(&defined)?, rules_of(&stored)?);
        rules.indexes = stored_rules.indexes.clone().into_iter().chain(rules.indexes).collect();
        defined.set_rules(&rules);
        stored.set_rules(&stored_rules);
        Ok(defined.show_create(path, false) == stored.show_create(path, false))
    }

    /// Why `object` cannot take the name of a materialized table.
    fn refusal_to_replace_table(&self, object: &Object) -> Option<&'static str> {
        if !self.apply.records.own.objects.contains_key(&key(object.kind, &object.name)) {
            Some("it would replace a materialized table that is not a part of the project: drop that first")
        } else if !self.apply.args.prune {
            Some("it would replace a materialized table: pass --prune to drop that")
        } else {
            None
        }
    }

    /// Creates an object of an external catalog if that is allowed, and otherwise only validates it.
    fn plan_external(&mut self, sql: &SqlObject) -> Result<Desired, Failure> {
        let statement = repeatable(sql.statement(), true);
        let mode = self.session.catalog().external_changes();
        match sql.execute(&statement, &mut self.session) {
            Err(_) if mode == ExternalChanges::Refused => {
                // This fails too, unless the statement has failed only because it would have had an effect.
                self.session.set_external_changes(ExternalChanges::Skipped);
                let validated = sql.execute(&statement, &mut self.session);
                self.session.set_external_changes(mode);
                validated.map(|_| Desired::External { exists: false })
            }
            executed => executed.map(|_| Desired::External { exists: true }),
        }
    }

    /// Why an existing table of an external catalog is not the one that `statement` declares.
    fn external_difference(&self, statement: &Statement) -> Option<String> {
        let Statement::CreateTable(create) = statement else { return None };
        let catalog = self.session.catalog();
        let declared = catalog.resolve_table(create).ok()?;
        let (_, existing) = catalog.resolve(&create.name).ok()?;
        let CatalogObject::Table(existing) = &*existing else { return None };

        let [declared, existing] = [&declared, existing]
            .map(|table| Vec::from_iter(table.columns.iter().map(|column| &*column.name)));
        (declared != existing).then(|| {
            format!(
                "its catalog has it with the columns {}: change it with ALTER TABLE so that it equals its file",
                existing.join(", ")
            )
        })
    }
}

fn external_sinks(job: &PlannedJob) -> BTreeSet<String> {
    let sinks = job.graph.plan_info().into_iter().flat_map(|info| &info.results);
    sinks.filter(|sink| sink.is_external).map(|sink| digest(&sink.address)).collect()
}

fn is_temporary(statement: &Statement) -> bool {
    match statement {
        Statement::CreateTable(create) => create.temporary,
        Statement::CreateView(create) => create.temporary,
        Statement::CreateConnection(create) => create.temporary,
        _ => false,
    }
}

/// The statement for an object that may exist already. It skips that object if `if_not_exists`. Otherwise it alters
/// a materialized table.
fn repeatable(statement: &Statement, if_not_exists: bool) -> Cow<'_, Statement> {
    if !if_not_exists && !matches!(statement, Statement::CreateMaterializedTable(_)) {
        return Cow::Borrowed(statement);
    }

    let mut statement = statement.clone();
    match &mut statement {
        Statement::CreateMaterializedTable(create) => {
            create.or_alter = true;
            create.table.if_not_exists = false;
        }
        Statement::CreateTable(create) => create.if_not_exists = true,
        Statement::CreateView(create) => create.if_not_exists = true,
        Statement::CreateDatabase { if_not_exists, .. } => *if_not_exists = true,
        _ => {}
    }
    Cow::Owned(statement)
}

/// The functions and the settings that decide which files a job carries.
type FilesKey = (Vec<String>, BTreeMap<String, String>);

/// Lists the files of jobs without uploading them. Jobs with the same functions read them once.
struct FileDigests {
    /// The cluster's limit, if it accepts files.
    max_bytes: Option<u64>,
    known: RefCell<BTreeMap<FilesKey, Vec<JobFile>>>,
}

impl FileDigests {
    fn complete(&self, spec: &mut JobSpec, session: &Session) -> Result<(), Failure> {
        bounded(|| remove_unused_functions(&mut spec.statements)).map_err(Failure::usage)?;
        set_script_directory(spec, session.script_directory());
        let Some(max_bytes) = self.max_bytes.filter(|_| uses_files(spec)) else { return Ok(()) };

        let mut declarations = spec.statements.clone();
        bounded(|| declarations.retain(|text| declares_code(text))).map_err(Failure::usage)?;
        let mut settings = spec.configuration.clone();
        settings.retain(|key, _| key.starts_with("python.") || key == "pipeline.jars");
        let key = (declarations, settings);

        let mut known = self.known.borrow_mut();
        if !known.contains_key(&key) {
            let packed = collect(spec, max_bytes).map_err(Failure::usage)?;
            known.insert(key.clone(), packed.iter().map(|packed| packed.file().clone()).collect());
        }
        set_files(spec, &known[&key]);
        Ok(())
    }
}

/// Whether a statement adds a JAR or a function.
fn declares_code(statement: &str) -> bool {
    parse_statement(statement)
        .is_ok_and(|parsed| matches!(parsed.node, Statement::AddJar(_) | Statement::CreateFunction(_)))
}

/// The unqualified name of the function that a statement creates, in lower case.
fn created_function(statement: &str) -> Option<String> {
    let Statement::CreateFunction(create) = parse_statement(statement).ok()?.node else { return None };
    Some(create.name.0.last()?.as_ident()?.value.to_lowercase())
}

/// A session gives each job all functions that were called so far. A job must not change with those of others.
fn remove_unused_functions(statements: &mut Vec<String>) {
    let functions = Vec::from_iter(statements.iter().map(|text| created_function(text)));
    let other_statements = statements.iter().zip(&functions).filter(|(_, function)| function.is_none());
    let other_text: String = other_statements.map(|(text, _)| text.to_lowercase()).collect();

    let mut functions = functions.into_iter();
    statements.retain(|_| functions.next().flatten().is_none_or(|name| other_text.contains(&name)));
}
