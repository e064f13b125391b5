//! Runs the steps of one test. After each step, the jobs process all their input, upstream jobs first.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::Value;
use sqlparser::ast::ObjectName;
use streamkeeper_coordination::config::Scope;
use streamkeeper_dataflow::base::monotonic;
use streamkeeper_dataflow::base::time::{Clock, ManualClock, Timestamp};
use streamkeeper_dataflow::data::live_config::{ConfigDocument, ConfigSnapshot};
use streamkeeper_sql_expr::expr::clock::freeze_at;
use streamkeeper_sql_planner::catalog::ObjectPath;

use super::comparison::{Mismatch, format_difference, sort_rows};
use super::connector::{Event, Output};
use super::declarations::Declarations;
use super::file::{Action, Change, Replacement, Step, Test, TestFile};
use super::fixtures::{Fixture, FixtureSet, Usage, column_positions};
use super::grid::{Cell, format_rows};
use super::job::SteppedJob;
use super::plan::{TestJob, find_object, plan};
use super::values::{normalize, parse_time};
use crate::Failure;
use crate::project::{Content, Kind, Project, default_path, object_name};

/// The processing time until a test sets it: 2000-01-01 00:00:00 UTC.
const START_TIME: Timestamp = 946_684_800_000;

/// A job that has started.
struct RunningJob {
    description: String,
    job: SteppedJob,
    /// The scope of each configuration document that the job reads, by the name that it uses.
    documents: BTreeMap<String, Scope>,
    /// The materialized table that the job writes.
    table: Option<Arc<Fixture>>,
}

struct TestRun<'a> {
    project: &'a Project,
    declarations: &'a Declarations,
    file: &'a TestFile,
    fixtures: Arc<FixtureSet>,
    views: BTreeMap<ObjectPath, Arc<Output>>,
    /// How the test's jobs use each table.
    usages: BTreeMap<ObjectPath, Usage>,
    /// The scopes of the documents that the jobs read or the project has.
    known_scopes: BTreeSet<Scope>,
    documents: BTreeMap<Scope, ConfigDocument>,
    clock: Arc<ManualClock>,
    /// The jobs start at the first step that needs them, with the configuration and the time of that step.
    planned_jobs: Vec<TestJob>,
    running_jobs: Vec<RunningJob>,
}

/// Runs a test, and returns the expectations that do not hold. The error of an invalid test has exit code 2.
pub(super) fn run(
    project: &Project,
    declarations: &Declarations,
    file: &TestFile,
    test: &Test,
) -> Result<Vec<Mismatch>, Failure> {
    let steps = file.steps(test);
    let (mut given, mut expected) = (BTreeSet::new(), BTreeSet::new());
    for step in &steps {
        match &step.action {
            Action::Change(_, name) | Action::Watermark(name, _) => given.insert(default_path(name)),
            Action::Expect(name) => expected.insert(default_path(name)),
            Action::Clock(_) | Action::Config(..) => continue,
        };
    }

    let plan = plan(project, declarations, &given, &expected)?;
    check_inputs(&plan.jobs, &given).map_err(|reason| file.invalid(test.line, reason))?;
    let mut run = TestRun {
        project,
        declarations,
        file,
        fixtures: plan.fixtures,
        views: plan.views,
        usages: BTreeMap::new(),
        known_scopes: BTreeSet::new(),
        documents: BTreeMap::new(),
        clock: Arc::new(ManualClock::new(START_TIME)),
        planned_jobs: plan.jobs,
        running_jobs: Vec::new(),
    };
    run.record_inputs();

    monotonic::simulate(Some(Instant::now()));
    let mismatches = run.follow(&steps);
    drop(run);
    monotonic::simulate(None);
    mismatches
}

/// Checks that each table that a job reads is filled by the test or by another job.
fn check_inputs(jobs: &[TestJob], given: &BTreeSet<ObjectPath>) -> Result<(), String> {
    for job in jobs {
        for (path, usage) in job.usages.iter().filter(|(path, usage)| usage.is_read && !given.contains(path))
        {
            let is_computed = jobs.iter().any(|other| other.table.as_ref() == Some(path));
            if !is_computed || usage.is_bounded {
                let name = object_name(path);
                return Err(format!(
                    "{} reads `{name}`, which has no fixture: add the step `insert {name}`, with or without rows",
                    job.description
                ));
            }
        }
    }
    Ok(())
}

/// The scope of each configuration document that a job reads. An invalid name has no document.
fn document_scopes(job: &TestJob) -> BTreeMap<String, Scope> {
    let with_scope = |name: &String| Some((name.clone(), Scope::of_job(&job.planned.name, name).ok()?));
    job.planned.config_documents.iter().filter_map(with_scope).collect()
}

impl TestRun<'_> {
    fn record_inputs(&mut self) {
        for job in &self.planned_jobs {
            for (path, usage) in &job.usages {
                self.usages.entry(path.clone()).or_default().merge(*usage);
            }
            self.known_scopes.extend(document_scopes(job).into_values());
        }
        for object in &self.project.objects {
            if let Content::Document(document) = &object.content {
                self.known_scopes.insert(document.scope.clone());
                let first = ConfigDocument { revision: 1, data: document.data.clone() };
                self.documents.insert(document.scope.clone(), first);
            }
        }
    }

    fn follow(&mut self, steps: &[&Step]) -> Result<Vec<Mismatch>, Failure> {
        let mut mismatches = Vec::new();
        for step in self.fill_bounded_tables(steps)? {
            if !matches!(step.action, Action::Clock(_) | Action::Config(..)) && !self.planned_jobs.is_empty()
            {
                self.start_jobs(step)?;
            }
            match &step.action {
                Action::Change(change, name) => self.change(step, *change, name)?,
                Action::Watermark(name, time) => self.advance_watermark(step, name, time)?,
                Action::Clock(time) => {
                    self.set_clock(time).map_err(|reason| self.file.invalid(step.line, reason))?
                }
                Action::Config(scope, data) => {
                    self.configure(scope, data).map_err(|reason| self.file.invalid(step.line, reason))?;
                }
                Action::Expect(name) => {
                    mismatches.extend(self.compare(step, name)?);
                    continue;
                }
            }
            self.settle(step)?;
        }
        Ok(mismatches)
    }

    /// Applies the steps that change bounded tables, which a job reads when it starts. Returns the other steps.
    fn fill_bounded_tables<'s>(&self, steps: &[&'s Step]) -> Result<Vec<&'s Step>, Failure> {
        let mut remaining: Vec<&Step> = Vec::new();
        for step in steps {
            match &step.action {
                Action::Change(change, name) if self.usage(&default_path(name)).is_bounded => {
                    if remaining.iter().any(|step| step.is_expectation()) {
                        let reason =
                            format!("`{name}` is bounded, and read once: fill it before the first `expect`");
                        return Err(self.file.invalid(step.line, reason));
                    }
                    self.change(step, *change, name)?;
                }
                _ => remaining.push(step),
            }
        }
        Ok(remaining)
    }

    fn usage(&self, path: &ObjectPath) -> Usage {
        self.usages.get(path).copied().unwrap_or_default()
    }

    /// The fixture that a step fills. `None` if this test does not read the table, as is common for a setup.
    fn source(&self, step: &Step, name: &ObjectName) -> Result<Option<(Arc<Fixture>, Usage)>, Failure> {
        let path = default_path(name);
        let usage = self.usage(&path);
        if usage.is_read {
            return Ok(self.fixtures.get(&path).map(|fixture| (fixture, usage)));
        }

        let reason = match find_object(self.project, &path) {
            Some(object) if object.kind == Kind::View => {
                format!("`{name}` is a view: fill the tables that it reads")
            }
            None if !self.declarations.paths().any(|declared| *declared == path) => {
                format!("neither the project nor a SQL file in tests/ has a table `{name}`")
            }
            _ => return Ok(None),
        };
        Err(self.file.invalid(step.line, reason))
    }

    fn change(&self, step: &Step, change: Change, name: &ObjectName) -> Result<(), Failure> {
        let Some((fixture, usage)) = self.source(step, name)? else { return Ok(()) };
        if change != Change::Insert && usage.is_append_only {
            return Err(self
                .file
                .invalid(step.line, format!("`{name}` is append-only, so it accepts only `insert`")));
        }

        let positions = fixture.header_positions(change, &step.columns);
        let positions = positions.map_err(|reason| self.file.invalid(step.line, reason))?;
        for (row, cells) in step.rows.iter().enumerate() {
            let changed = fixture.change(change, usage, &positions, cells);
            changed.map_err(|reason| self.file.invalid(step.line_of_row(row), reason))?;
        }
        Ok(())
    }

    fn advance_watermark(&self, step: &Step, name: &ObjectName, time: &str) -> Result<(), Failure> {
        let invalid = |reason: String| self.file.invalid(step.line, reason);
        let watermark = parse_time(time, "watermark").map_err(invalid)?;
        let Some((fixture, usage)) = self.source(step, name)? else { return Ok(()) };
        if !fixture.has_watermark {
            return Err(invalid(format!("`{name}` declares no WATERMARK")));
        }
        if usage.is_bounded {
            return Err(invalid(format!("`{name}` is bounded, so the end of its rows closes all windows")));
        }
        fixture.input.push(Event::Watermark(watermark));
        Ok(())
    }

    fn set_clock(&self, time: &str) -> Result<(), String> {
        let now = parse_time(time, "clock")?;
        if !self.running_jobs.is_empty() {
            let elapsed = u64::try_from(now - self.clock.now_ms()).map_err(|_| {
                "the clock cannot go back; to start it earlier, make `clock` the first step".to_owned()
            })?;
            monotonic::simulate(Some(monotonic::now() + Duration::from_millis(elapsed)));
        }
        self.clock.set(now);
        Ok(())
    }

    fn configure(&mut self, scope: &Scope, data: &Value) -> Result<(), String> {
        if !self.known_scopes.contains(scope) {
            return Err(format!("the project has no document `{scope}`, and no query of this test reads it"));
        }

        let revision = 1 + self.documents.get(scope).map_or(0, |document| document.revision);
        self.documents.insert(scope.clone(), ConfigDocument { revision, data: data.clone() });
        for running in &self.running_jobs {
            running.job.reconfigure(self.snapshot(&running.documents)).map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    fn snapshot(&self, scopes: &BTreeMap<String, Scope>) -> Arc<ConfigSnapshot> {
        let document =
            |(name, scope): (&String, &Scope)| Some((name.clone(), self.documents.get(scope)?.clone()));
        Arc::new(scopes.iter().filter_map(document).collect())
    }

    fn start_jobs(&mut self, step: &Step) -> Result<(), Failure> {
        for test_job in std::mem::take(&mut self.planned_jobs) {
            let documents = document_scopes(&test_job);
            let TestJob { description, planned, table, .. } = test_job;
            let job = SteppedJob::start(planned.graph, &planned.name, self.snapshot(&documents), &self.clock)
                .map_err(|error| {
                    self.file.invalid(step.line, format!("cannot start {description}: {error}"))
                })?;
            let table = table.and_then(|table| self.fixtures.get(&table));
            self.running_jobs.push(RunningJob { description, job, documents, table });
        }
        self.settle(step)
    }

    fn settle(&mut self, step: &Step) -> Result<(), Failure> {
        let _sql_clock = freeze_at(self.clock.now_ms());
        for RunningJob { description, job, table, .. } in &mut self.running_jobs {
            job.settle().map_err(|reason| {
                Failure::job(format!("{}:{}: {description} has failed: {reason}", self.file.name, step.line))
            })?;
            table.iter().for_each(|table| table.publish_output());
        }
        Ok(())
    }

    /// The rows that an expectation refers to.
    fn output(&self, step: &Step, name: &ObjectName) -> Result<Arc<Output>, Failure> {
        let path = default_path(name);
        let written = self.fixtures.get(&path).filter(|_| self.usage(&path).is_written);
        let output = self.views.get(&path).cloned().or(written.map(|table| table.output.clone()));
        output.ok_or_else(|| {
            let reason = match find_object(self.project, &path) {
                Some(object) if object.kind == Kind::MaterializedTable => "the test replaces it by a fixture",
                Some(_) => "no job writes it",
                None => "the project has no such view or materialized table, and no job writes it",
            };
            self.file.invalid(step.line, format!("cannot check `{name}`: {reason}"))
        })
    }

    fn compare(&self, step: &Step, name: &ObjectName) -> Result<Option<Mismatch>, Failure> {
        let output = self.output(step, name)?;
        let columns = output.columns.lock();
        let has_header = !step.columns.is_empty();
        let header = if has_header {
            step.columns.clone()
        } else {
            columns.iter().map(|field| field.name.clone()).collect()
        };
        let positions =
            column_positions(&header, &columns).map_err(|reason| self.file.invalid(step.line, reason))?;

        let mut expected: Vec<Vec<Cell>> = Vec::new();
        for (row, cells) in step.rows.iter().enumerate() {
            let cells = cells.iter().zip(&positions).map(|(cell, column)| normalize(cell, &columns[*column]));
            let cells = cells.collect::<Result<_, _>>();
            expected.push(cells.map_err(|reason| self.file.invalid(step.line_of_row(row), reason))?);
        }
        let mut actual: Vec<Vec<Cell>> = Vec::new();
        for row in output.rows.lock().iter() {
            actual.push(positions.iter().map(|column| row.cells[*column].clone()).collect());
        }
        sort_rows(&mut expected);
        sort_rows(&mut actual);
        if has_header && expected == actual {
            return Ok(None);
        }

        let problem =
            if has_header { "differs (- missing, + unexpected)" } else { "needs a header, and its rows" };
        let difference = format_difference(&header, &expected, &actual);
        Ok(Some(Mismatch {
            message: format!("{}:{}: `{name}` {problem}:\n{difference}", self.file.name, step.line),
            replacement: Replacement { lines: step.row_lines(), rows: format_rows(&header, actual.iter()) },
        }))
    }
}
