//! Decides what a catalog change does to the jobs of materialized tables, and to those of their dependents.
//!
//! Each verdict is that of an upgrade of the table's job, which compares the expanded plans. The dependents of a
//! changed table are [rebuilt with it](crate::tables::rebuilds). One that cannot be rebuilt keeps its job, which
//! reads the new table after the switch.
//!
//! Invariant: deciding changes nothing, so a refused statement has no effect.

mod decider;

use std::collections::BTreeMap;

use streamkeeper_cluster_common::error::Result;
use streamkeeper_coordination::catalog::{CatalogObject, Change};
use streamkeeper_coordination::jobs::{Job, JobSpec};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::base::refusal::StartOption;
use streamkeeper_dataflow::config::{FROM_NOW, RECOVERY_PATH, REREAD};
use streamkeeper_queryable::TableName;

use super::catalog_changes::has_rows;
use crate::jobmanager::changes::remedies::{options_of, with_options};
use crate::jobmanager::documents::current_spec;
use crate::jobmanager::handle::JobManagerHandle;
use crate::process_planner::ProcessPlanner;
use crate::sealed;
use crate::tables::rebuilds::TableGraph;
use crate::tables::{RefreshAction, RefreshRequest, Replacement, TableDetails, TableMarker, is_materialized};

/// What happens to a table's jobs.
pub(crate) enum TableStart {
    /// The table keeps its state, and its job executes the request.
    Continue { request: RefreshRequest, keeps_replacement: bool },
    /// A new job computes the table.
    Rebuild {
        job: JobId,
        spec: JobSpec,
        /// The inputs' replacements, with which the job takes over. `None` if it serves the table at once.
        awaited_jobs: Option<Vec<String>>,
    },
}

/// The decisions on a catalog change.
#[derive(Default)]
pub(crate) struct TableStarts {
    /// The start of each table, with the jobs that the table had when it was decided.
    pub(crate) tables: BTreeMap<TableName, (TableStart, Vec<JobId>)>,
    pub(crate) notices: Vec<String>,
}

/// The table at which the decisions on a catalog change have stopped.
#[derive(Default)]
pub(crate) struct Position {
    pub(crate) table: Option<TableName>,
    /// The table whose request has the options for `table`. A dependent takes those of the request before it.
    pub(crate) requester: Option<TableName>,
}

/// The user's answers to a refusal. They apply to one statement, and no job stores them.
#[derive(Clone, Copy, Default)]
struct Consent {
    rereads: bool,
    is_from_now: bool,
}

impl Consent {
    fn take(request: &mut RefreshRequest) -> Self {
        let mut take = |key: &str| {
            request.settings.remove(key);
            request
                .spec
                .configuration
                .remove(key)
                .is_some_and(|value| value.trim().eq_ignore_ascii_case("true"))
        };
        Self { rereads: take(REREAD), is_from_now: take(FROM_NOW) }
    }
}

/// A materialized table before the change. It has no object if it is new.
struct StoredTable {
    name: TableName,
    object: Option<(CatalogObject, i32)>,
    details: TableDetails,
    /// The documents of the serving job.
    documents: Option<Job>,
}

impl StoredTable {
    fn job(&self) -> Option<JobId> {
        self.details.jobs().next()
    }

    fn spec(&self) -> Option<JobSpec> {
        self.documents.as_ref().and_then(current_spec)
    }

    fn definition(&self) -> Option<&str> {
        self.object.as_ref().map(|(object, _)| &*object.statement)
    }

    fn is_live(&self) -> bool {
        self.documents.as_ref().is_some_and(|job| job.result.is_none())
    }

    fn is_suspended(&self) -> bool {
        self.spec().and_then(|spec| TableMarker::of(&spec)).is_some_and(|marker| marker.is_suspended)
    }

    /// Whether a rebuild can lose rows. A stopped job has them in its savepoint.
    fn has_state(&self) -> bool {
        let Some(job) = &self.documents else { return false };
        let Some(result) = &job.result else { return has_rows(job) };
        result.value.checkpoint.latest().is_some()
            || self.spec().is_none_or(|spec| spec.configuration.contains_key(RECOVERY_PATH))
    }
}

/// An input table after the change, as a new job reads it.
struct Input {
    definition: String,
    replacement: Option<String>,
    /// The job that this change starts for the table.
    new_job: Option<String>,
    /// Whether this change gives the table another plan.
    is_changed: bool,
}

impl Input {
    fn unchanged(definition: &str, next: Option<&Replacement>) -> Self {
        Self {
            definition: next.map_or(definition, |next| &next.definition.statement).to_owned(),
            replacement: next.map(|next| next.job.clone()),
            new_job: None,
            is_changed: false,
        }
    }
}

/// The decision on one table.
struct Decision {
    start: TableStart,
    /// The definition that the table has after the start, or after its new replacement has taken over.
    definition: String,
    is_changed: bool,
}

impl Decision {
    fn continues(request: RefreshRequest, keeps_replacement: bool, definition: &str) -> Self {
        let start = TableStart::Continue { request, keeps_replacement };
        Self { start, definition: definition.to_owned(), is_changed: false }
    }

    fn as_input(&self, table: &StoredTable) -> Input {
        match &self.start {
            TableStart::Continue { keeps_replacement, .. } => {
                Input::unchanged(&self.definition, table.details.next.as_ref().filter(|_| *keeps_replacement))
            }
            TableStart::Rebuild { job, awaited_jobs, .. } => Input {
                definition: self.definition.clone(),
                replacement: awaited_jobs.as_ref().map(|_| job.to_string()),
                new_job: Some(job.to_string()),
                is_changed: self.is_changed,
            },
        }
    }
}

/// The state of the decisions on one catalog change. Tables are decided after their inputs.
struct Decider<'a> {
    handle: &'a JobManagerHandle,
    /// The ids of the jobs that count as ended.
    ignored_jobs: &'a [String],
    inputs: BTreeMap<TableName, Input>,
    consent: Consent,
    notices: Vec<String>,
}

/// The position of a table's change, and its new content.
fn change_of<'a>(changes: &'a [Change], table: &TableName) -> Option<(usize, Option<&'a CatalogObject>)> {
    changes.iter().enumerate().find_map(|(position, change)| {
        let Change::Object { database, object, content, .. } = change else { return None };
        (*database == table.database && *object == table.name).then_some((position, content.as_ref()))
    })
}

/// The requests for the jobs of materialized tables.
fn requests_in(changes: &[Change], planner: &ProcessPlanner) -> BTreeMap<TableName, RefreshRequest> {
    let request_in = |change: &Change| {
        let Change::Object { database, object, content: Some(content), .. } = change else { return None };
        let mut request =
            RefreshRequest::of(content).filter(|request| request.wish != RefreshAction::Keep)?;
        request.spec = sealed::seal_job(request.spec, planner);
        is_materialized(content)
            .then(|| (TableName { database: database.clone(), name: object.clone() }, request))
    };
    changes.iter().filter_map(request_in).collect()
}

/// Makes the last of `changes` write this definition of a table, so that jobs are submitted after their inputs.
fn store_definition(changes: &mut Vec<Change>, table: &StoredTable, statement: String) {
    if let Some((position, _)) = change_of(changes, &table.name) {
        let mut change = changes.remove(position);
        if let Change::Object { content: Some(content), .. } = &mut change {
            content.statement = statement;
        }
        changes.push(change);
    } else if let Some((object, version)) = &table.object {
        let mut content = CatalogObject { statement, ..object.clone() };
        RefreshRequest::default().attach(&mut content);
        let TableName { database, name } = table.name.clone();
        changes.push(Change::Object {
            database,
            object: name,
            content: Some(content),
            version: Some(*version),
        });
    }
}

/// The start options in the request for `table`.
pub(crate) fn options_in(changes: &[Change], table: &TableName) -> Vec<StartOption> {
    let request = change_of(changes, table).and_then(|(_, content)| RefreshRequest::of(content?));
    request.map(|request| options_of(&request.spec)).unwrap_or_default()
}

/// Gives `table` other start options. A session's options apply to all of its requests, but those of a project to one.
pub(crate) fn set_options(changes: &mut [Change], table: &TableName, options: &[StartOption]) {
    for change in changes {
        if let Change::Object { database, object, content: Some(content), .. } = change
            && let Some(request) = RefreshRequest::of(content)
            && (!request.is_exact || (*database == table.database && *object == table.name))
        {
            RefreshRequest { spec: with_options(request.spec, options), ..request }.attach(content);
        }
    }
}

impl JobManagerHandle {
    /// Decides on the requests among `changes`. Adds the changes of dependents, and removes those without effect.
    pub(crate) fn decide_table_starts(&self, changes: &mut Vec<Change>) -> Result<TableStarts> {
        self.decide_table_starts_without(changes, &[], &mut Position::default())
    }

    /// Like [`Self::decide_table_starts`], as if the `ignored_jobs` had ended. An error leaves the `changes` as they
    /// were, and sets the `position`.
    pub(crate) fn decide_table_starts_without(
        &self,
        changes: &mut Vec<Change>,
        ignored_jobs: &[String],
        position: &mut Position,
    ) -> Result<TableStarts> {
        let requested = changes.clone();
        let error = match self.decide_tables(changes, ignored_jobs, position) {
            Ok(starts) => return Ok(starts),
            Err(error) => error,
        };
        *changes = requested;
        let Some(requester) = &position.requester else { return Err(error) };

        let current = options_in(changes, requester);
        // A table's state includes its rows, so none of it may be discarded.
        let is_available = |option: &StartOption| {
            matches!(option, StartOption::FromNow | StartOption::Reread) || current.contains(option)
        };
        let is_exact =
            requests_in(changes, self.planner()).get(requester).is_some_and(|request| request.is_exact);
        let passes = |options: &[StartOption]| {
            let mut changes = changes.clone();
            set_options(&mut changes, requester, options);
            let mut reached = Position::default();
            // In a project, a later table has options of its own.
            self.decide_tables(&mut changes, ignored_jobs, &mut reached).err().is_none_or(|error| {
                is_exact && error.refusal().is_some() && reached.requester != position.requester
            })
        };
        Err(error.edit_refusal(|refusal| {
            refusal
                .find_remedies(&current, &mut |options| options.iter().all(is_available) && passes(options));
        }))
    }

    fn decide_tables(
        &self,
        changes: &mut Vec<Change>,
        ignored_jobs: &[String],
        position: &mut Position,
    ) -> Result<TableStarts> {
        let mut requests = requests_in(changes, self.planner());
        if requests.is_empty() {
            return Ok(TableStarts::default());
        }

        let catalog = self.catalog()?;
        let requested_inputs = requests
            .iter()
            .map(|(name, request)| Ok((name.clone(), self.input_tables(&request.spec)?)))
            .collect::<Result<_>>()?;
        let order = TableGraph::of(&catalog).rebuild_order(&requested_inputs);
        let mut inputs = BTreeMap::new();
        for (database, name, object) in
            catalog.objects().filter(|(.., object)| is_materialized(&object.value))
        {
            let name = TableName { database: database.to_owned(), name: name.to_owned() };
            if !order.contains(&name) && change_of(changes, &name).is_none() {
                let next = TableDetails::from_object(&object.value).and_then(|details| details.next);
                inputs.insert(name, Input::unchanged(&object.value.statement, next.as_ref()));
            }
        }

        let mut decider =
            Decider { handle: self, ignored_jobs, inputs, consent: Consent::default(), notices: Vec::new() };
        let mut tables = BTreeMap::new();
        for name in order {
            let table = self.stored_table(&name)?;
            let change = change_of(changes, &name);
            let definition = match change {
                // Without a request, the change drops the table, or ends its job.
                Some((_, content)) => content
                    .filter(|content| RefreshRequest::of(content).is_some())
                    .map(|content| &*content.statement),
                None => table.definition(),
            };
            let Some(definition) = definition else { continue };

            let request = requests.remove(&name);
            let request_position = change.filter(|_| request.is_some()).map(|(position, _)| position);
            position.table = Some(name.clone());
            if request.is_some() {
                position.requester = Some(name.clone());
            }
            let decision = match request {
                Some(request) => decider.decide_request(&table, request, definition)?,
                None => decider.decide_dependent(&table, definition)?,
            };
            if let Some(decision) = decision {
                decider.inputs.insert(name.clone(), decision.as_input(&table));
                store_definition(changes, &table, decision.definition);
                tables.insert(name, (decision.start, table.details.jobs().collect()));
            } else {
                let in_effect = table.definition().unwrap_or(definition);
                decider.inputs.insert(name, Input::unchanged(in_effect, table.details.next.as_ref()));
                if let Some(position) = request_position {
                    changes.remove(position);
                }
            }
        }
        Ok(TableStarts { tables, notices: decider.notices })
    }

    fn stored_table(&self, name: &TableName) -> Result<StoredTable> {
        let object = self.current_object(name)?.filter(|(object, _)| is_materialized(object));
        let details =
            object.as_ref().and_then(|(object, _)| TableDetails::from_object(object)).unwrap_or_default();
        let documents = details.jobs().next().map(|job| self.read_job_documents(job)).transpose()?.flatten();
        Ok(StoredTable { name: name.clone(), object, details, documents })
    }
}
