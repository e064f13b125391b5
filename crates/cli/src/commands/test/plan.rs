//! Plans the jobs that compute what a test expects. Only the objects that they need are created.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql::config::{self, TIME_ZONE};
use streamkeeper_sql::session::{MaterializedTableMode, PlannedJob, Session, StatementResult};
use streamkeeper_sql_parser::parser::{Statement, parse_statement};
use streamkeeper_sql_planner::catalog::ObjectPath;

use super::connector::Output;
use super::declarations::Declarations;
use super::fixtures::{FixtureSet, Usage};
use crate::Failure;
use crate::configuration::set;
use crate::project::{Content, Kind, Object, Project, SqlObject};

/// The settings that override the project's. A test has one subtask of each operator, and takes its own checkpoints.
const FORCED_SETTINGS: [(&str, &str); 3] = [
    ("table.exec.resource.default-parallelism", "1"),
    ("execution.checkpointing.interval", "0 s"),
    ("execution.checkpointing.unaligned.enabled", "false"),
];

/// A job of a test.
pub(super) struct TestJob {
    /// The object that the job computes, for messages.
    pub(super) description: String,
    pub(super) planned: PlannedJob,
    /// The materialized table that the job writes.
    pub(super) table: Option<ObjectPath>,
    pub(super) usages: BTreeMap<ObjectPath, Usage>,
}

/// The jobs of a test, each after those whose tables it reads.
pub(super) struct TestPlan {
    pub(super) jobs: Vec<TestJob>,
    pub(super) fixtures: Arc<FixtureSet>,
    /// The rows of the expected views.
    pub(super) views: BTreeMap<ObjectPath, Arc<Output>>,
}

struct Planner<'a> {
    declarations: &'a Declarations,
    /// The tables that the test fills, and those that it checks.
    given: &'a BTreeSet<ObjectPath>,
    expected: &'a BTreeSet<ObjectPath>,
    session: Session,
    plan: TestPlan,
}

/// Plans a test that fills the tables `given`, and checks the tables and views `expected`.
pub(super) fn plan(
    project: &Project,
    declarations: &Declarations,
    given: &BTreeSet<ObjectPath>,
    expected: &BTreeSet<ObjectPath>,
) -> Result<TestPlan, Failure> {
    let mut settings = config::new();
    set(&mut settings, TIME_ZONE, "UTC")?;
    let fixtures = Arc::new(FixtureSet::default());
    let mut session = project.session(settings);
    session.use_fixtures(fixtures.clone());
    session.follow_tables(true);

    let plan = TestPlan { jobs: Vec::new(), fixtures, views: BTreeMap::new() };
    let mut planner = Planner { declarations, given, expected, session, plan };
    planner.create_environment(project)?;
    for (object, sql) in planner.needed_objects(project)? {
        planner.add(object, sql).map_err(|failure| planner.explain(failure))?;
    }
    Ok(planner.finish())
}

fn sql_objects(project: &Project) -> impl Iterator<Item = (&Object, &SqlObject)> {
    project.objects.iter().filter_map(|object| match &object.content {
        Content::Sql(sql) => Some((object, &**sql)),
        _ => None,
    })
}

/// The project's table or view with this name.
pub(super) fn find_object<'a>(project: &'a Project, path: &ObjectPath) -> Option<&'a Object> {
    let found = sql_objects(project)
        .find(|(object, sql)| object.kind != Kind::Connection && sql.path() == Some(path));
    found.map(|(object, _)| object)
}

impl Planner<'_> {
    /// Creates the catalogs, databases and functions, and the tables that only the tests declare.
    fn create_environment(&mut self, project: &Project) -> Result<(), Failure> {
        self.declarations.create_catalogs(&mut self.session)?;
        for (object, sql) in sql_objects(project) {
            if matches!(object.kind, Kind::Database | Kind::Jar | Kind::Function) {
                sql.enter(&mut self.session)?;
                sql.execute(sql.statement(), &mut self.session)?;
            }
        }

        for path in sql_objects(project).filter_map(|(_, sql)| sql.path()).chain(self.declarations.paths()) {
            self.declarations.create_database(path, &mut self.session)?;
        }
        for path in self.declarations.paths() {
            match find_object(project, path) {
                None => drop(self.declarations.create_table(path, None, &mut self.session)?),
                Some(object) if object.kind == Kind::Table => {}
                Some(object) => {
                    return Err(object.error(format!("{object} cannot be declared as a table in tests/")));
                }
            }
        }
        Ok(())
    }

    /// The expected objects, the jobs that write expected tables, and all that they depend on.
    fn needed_objects<'p>(
        &mut self,
        project: &'p Project,
    ) -> Result<Vec<(&'p Object, &'p SqlObject)>, Failure> {
        let mut is_needed = vec![false; project.objects.len()];
        let mut needed = Vec::new();
        for (position, object) in project.objects.iter().enumerate().rev() {
            let Content::Sql(sql) = &object.content else { continue };
            let is_expected = match sql.path() {
                Some(path) => self.expected.contains(path),
                None => object.kind == Kind::Job && self.writes_expected_table(sql)?,
            };
            if is_expected || is_needed[position] {
                object.inputs.iter().for_each(|input| is_needed[*input] = true);
                needed.push((object, &**sql));
            }
        }
        needed.reverse();
        Ok(needed)
    }

    fn writes_expected_table(&mut self, job: &SqlObject) -> Result<bool, Failure> {
        let mut statement = job.statement();
        while let Statement::Execute(inner) = statement {
            statement = inner;
        }
        let inserts = match statement {
            Statement::Insert(insert) => std::slice::from_ref(&**insert),
            Statement::StatementSet(inserts) => inserts,
            _ => &[],
        };

        job.enter(&mut self.session)?;
        let mut targets = inserts.iter().filter_map(|insert| self.session.catalog().path(&insert.table).ok());
        Ok(targets.any(|path| self.expected.contains(&path)))
    }

    /// Creates an object, and plans its job if the test may need it.
    fn add(&mut self, object: &Object, sql: &SqlObject) -> Result<(), Failure> {
        sql.enter(&mut self.session)?;
        for (key, value) in FORCED_SETTINGS {
            self.session.set(key, value).map_err(|error| object.error(error.message))?;
        }

        match (object.kind, sql.path(), sql.statement()) {
            (Kind::Table, Some(path), Statement::CreateTable(create)) => {
                let is_replaced = self.declarations.create_table(path, Some(create), &mut self.session)?;
                if !is_replaced {
                    sql.execute(&self.declarations.self_contained(path, create), &mut self.session)?;
                }
            }
            (Kind::Table | Kind::View, Some(path), create) => {
                sql.execute(create, &mut self.session)?;
                if object.kind == Kind::View && self.expected.contains(path) {
                    self.add_view_query(object, path)?;
                }
            }
            (Kind::MaterializedTable, Some(path), create) => {
                if !self.given.contains(path) {
                    self.session.set_materializing(MaterializedTableMode::Planned);
                    self.add_job(object, sql, Some(path))?;
                }
                self.session.set_materializing(MaterializedTableMode::Kept);
                sql.execute(create, &mut self.session)?;
            }
            (Kind::Job, ..) => self.add_job(object, sql, None)?,
            _ => {}
        }
        Ok(())
    }

    fn add_job(
        &mut self,
        object: &Object,
        sql: &SqlObject,
        table: Option<&ObjectPath>,
    ) -> Result<(), Failure> {
        self.plan.fixtures.take_usages();
        let result = sql.execute(sql.statement(), &mut self.session)?;
        self.push_job(object, result, table)
    }

    fn add_view_query(&mut self, view: &Object, path: &ObjectPath) -> Result<(), Failure> {
        let output = Arc::new(Output::default());
        self.session.collect_final_rows_into(output.clone());
        self.plan.fixtures.take_usages();

        let query = parse_statement(&format!("SELECT * FROM {}", path.quoted()));
        let result = query.and_then(|query| self.session.execute(&query.node));
        let result = result.map_err(|error| view.error(error.message))?;
        if let StatementResult::Job(job) = &result {
            *output.columns.lock() = job.query.iter().flat_map(|query| query.columns.clone()).collect();
        }
        self.plan.views.insert(path.clone(), output);
        self.push_job(view, result, None)
    }

    fn push_job(
        &mut self,
        object: &Object,
        result: StatementResult,
        table: Option<&ObjectPath>,
    ) -> Result<(), Failure> {
        let StatementResult::Job(planned) = result else {
            return Err(object.error(format!("{object} does not run as a job")));
        };
        let usages = self.plan.fixtures.take_usages();
        self.plan.jobs.push(TestJob {
            description: object.to_string(),
            planned: *planned,
            table: table.cloned(),
            usages,
        });
        Ok(())
    }

    /// Adds the likely causes of an error that a deployment would not have.
    fn explain(&mut self, mut failure: Failure) -> Failure {
        let is_unknown_name =
            matches!(failure.sql_state(), Some(SqlState::UndefinedTable | SqlState::InvalidSchemaName));
        if is_unknown_name {
            failure.message += "\nIf only a server has this table, declare its columns with CREATE TABLE in a SQL file in tests/";
        }
        for warning in self.session.take_warnings() {
            failure.message += &format!("\nwarning: {warning}");
        }
        failure
    }

    /// Removes the jobs of the materialized tables that are neither expected nor read, such as the inputs of a
    /// replaced table.
    fn finish(mut self) -> TestPlan {
        let mut used = self.expected.clone();
        self.plan.jobs.reverse();
        self.plan.jobs.retain(|job| {
            let is_used = job.table.as_ref().is_none_or(|table| used.contains(table));
            if is_used {
                used.extend(job.usages.keys().cloned());
            }
            is_used
        });
        self.plan.jobs.reverse();
        self.plan
    }
}
