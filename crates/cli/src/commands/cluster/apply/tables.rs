//! Decides on the entries of the cluster's catalog. The verdicts on materialized tables are those of the cluster's
//! decision on `CREATE OR ALTER MATERIALIZED TABLE`.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;
use streamkeeper_cluster::projects::{CatalogPreview, Comparison, RefusedTable};
use streamkeeper_cluster::rest::bodies::projects::PreviewRequest;
use streamkeeper_cluster::tables::{RefreshAction, RefreshRequest};
use streamkeeper_coordination::catalog::{Change, ObjectName};
use streamkeeper_dataflow::base::refusal::Syntax;
use streamkeeper_dataflow::config::{FROM_NOW, REREAD};
use streamkeeper_queryable::TableName;
use streamkeeper_sql::session::Session;
use streamkeeper_sql_parser::parser::parse_statement;
use streamkeeper_sql_planner::catalog::{DEFAULT_DATABASE, DatabasePath, permanent_path};

use super::Apply;
use super::desired::{Desired, PlannedProject, name_of};
use super::plan::{Action, Entry, Plan};
use super::record::Owned;
use crate::Failure;
use crate::commands::cluster::job_files;
use crate::project::{Kind, input_names, object_name};

/// Maximum size of the new materialized tables whose jobs a dry run checks.
const MAX_NEW_TABLE_BYTES: usize = 512 << 10;

/// The position of each catalog object's entry in the plan.
type Positions = BTreeMap<ObjectName, usize>;

impl Apply<'_> {
    /// Adds the catalog's changes to the plan. The `replaced_jobs` are about to change, so they block no table.
    pub(super) fn decide_catalog(
        &self,
        plan: &mut Plan<'_>,
        planned: &mut PlannedProject,
        comparisons: &[Option<Comparison>],
        removed: &[&Owned],
        replaced_jobs: &[String],
    ) -> Result<(), Failure> {
        let mut positions = Positions::new();
        for (position, object) in planned.objects.iter().enumerate() {
            let Desired::Stored(name) = &object.desired else { continue };
            positions.insert(name.clone(), position);

            // The choice for an unchanged table decides how it follows a changed input.
            let entry = &plan.entries[position];
            let has_choice = entry.kind == Kind::MaterializedTable && self.args.reread.contains(&entry.name);
            if let Some(mut change) = planned.changes.remove(name)
                && (entry.changes || has_choice)
            {
                self.complete_request(&mut change, &entry.name)?;
                plan.changes.push(change);
            }
        }
        if self.args.prune {
            self.add_drops(plan, planned, removed);
        }
        // A stored view that now depends on a catalog of the session is no longer stored.
        let (drops, others): (Vec<_>, Vec<_>) =
            std::mem::take(&mut planned.changes).into_values().partition(is_dropped_object);
        plan.changes.extend(drops);
        // A database or table that the project does not declare changes with its grants or indexes.
        for change in others {
            if plan.changes.iter().all(|planned| name_of(planned) != name_of(&change)) {
                plan.changes.push(change);
            }
        }
        // A database is written first, because its first object would otherwise create it.
        plan.changes.sort_by_key(|change| match change {
            Change::Database { content: Some(_), .. } => 0,
            Change::Object { .. } => 1,
            Change::Database { content: None, .. } => 2,
        });
        if plan.changes.is_empty() {
            return Ok(());
        }

        let preview = self.preview(&plan.changes, &[replaced_jobs, &plan.cancelled_jobs].concat())?;
        match &preview.refusal {
            Some((table, reason)) => {
                mark_undecided(plan, table);
                refuse_table(plan, &positions, table, reason.clone());
            }
            None => self.add_table_verdicts(plan, &positions, comparisons, &preview),
        }
        for RefusedTable { table, requester, refusal } in &preview.refused {
            let name = object_name(&permanent_path(&requester.database, &requester.name));
            refuse_table(plan, &positions, &table.to_string(), refusal.describe(Syntax::Project(&name)));
        }
        for job in preview.blocking_jobs {
            let position = comparisons.iter().position(|found| {
                found.as_ref().and_then(|found| found.job.as_ref()).is_some_and(|found| found.id == job)
            });
            if let Some(entry) = position.map(|position| &mut plan.entries[position]) {
                entry.reason += "; it is paused while its input changes";
            }
            plan.cancelled_jobs.push(job);
        }
        Ok(())
    }

    /// Completes the request for a materialized table's job, and uploads its files.
    fn complete_request(&self, change: &mut Change, name: &String) -> Result<(), Failure> {
        let Change::Object { content: Some(content), .. } = change else { return Ok(()) };
        let Some(mut request) = RefreshRequest::of(content) else { return Ok(()) };
        request.is_exact = true;
        for (key, names) in [(REREAD, &self.args.reread), (FROM_NOW, &self.args.from_now)] {
            if names.contains(name) {
                request.spec.configuration.insert(key.to_owned(), true.to_string());
            }
        }
        job_files::upload(&self.client, &mut request.spec)?;
        request.attach(content);
        Ok(())
    }

    fn add_drops(&self, plan: &mut Plan<'_>, planned: &mut PlannedProject, removed: &[&Owned]) {
        let first_position = self.project.objects.len();
        let mut dropped = BTreeMap::new();
        for (position, object) in (first_position..).zip(removed) {
            let Some((database, name)) = &object.path else { continue };
            if object.kind != Kind::Database {
                plan.changes.extend(planned.changes.remove(&(database.clone(), name.clone())));
                dropped.insert(object.name.to_lowercase(), position);
            } else if let Some((other, _)) = planned.session.catalog().names(database).first() {
                plan.entries[position]
                    .decide(Action::Refuse, format!("it still has `{other}`: drop that first"));
            } else if database != DEFAULT_DATABASE {
                let version = planned.loaded.database_version(database);
                let change = |version| Change::Database {
                    database: database.clone(),
                    content: None,
                    version: Some(version),
                };
                plan.changes.extend(version.map(change));
            }
        }

        if !dropped.is_empty() {
            refuse_drops_in_use(plan, &planned.session, &dropped);
        }
    }

    fn preview(&self, changes: &[Change], replaced_jobs: &[String]) -> Result<CatalogPreview, Failure> {
        // A new table needs no verdict. Thousands of them fit into the request only without their jobs.
        let mut changes = changes.to_vec();
        let mut bytes = 0;
        for change in changes.iter_mut().filter(|change| is_new_table(change)) {
            bytes += json!(change).to_string().len();
            if bytes > MAX_NEW_TABLE_BYTES
                && let Change::Object { content: Some(content), .. } = change
            {
                RefreshRequest::default().attach(content);
            }
        }
        let request = PreviewRequest { changes, replaced_jobs: replaced_jobs.to_vec() };
        Ok(self.client.post_as(&self.project_path("preview"), &request)?.body)
    }

    fn add_table_verdicts(
        &self,
        plan: &mut Plan<'_>,
        positions: &Positions,
        comparisons: &[Option<Comparison>],
        preview: &CatalogPreview,
    ) {
        let rebuilt = BTreeSet::from_iter(&preview.rebuilt);
        let continued = BTreeSet::from_iter(&preview.continued);
        let created =
            BTreeSet::from_iter(plan.changes.iter().filter(|change| is_new_table(change)).map(name_of));
        for (name, position) in positions {
            let entry = &mut plan.entries[*position];
            if entry.kind != Kind::MaterializedTable || entry.action == Action::Refuse {
                continue;
            }

            let table = TableName { database: name.0.clone(), name: name.1.clone() };
            let is_backfilling = comparisons[*position].as_ref().is_some_and(|found| found.is_backfilling);
            if created.contains(name) {
                entry.decide(Action::Create, "");
            } else if rebuilt.contains(&table) {
                entry.decide(Action::Backfill, "its query or one of its inputs has changed");
            } else if continued.contains(&table) && self.args.from_now.contains(&entry.name) {
                entry.decide(Action::FromNow, "it keeps its rows");
            } else if continued.contains(&table) {
                entry.decide(Action::Keep, "it is updated, and keeps its state");
            } else if is_backfilling {
                entry.decide(Action::Backfill, "its backfill is in progress");
            } else {
                *entry =
                    Entry { action: Action::Keep, changes: false, reason: String::new(), ..entry.clone() };
                continue;
            }
            plan.awaited_tables.push(table);
        }

        for table in preview
            .rebuilt
            .iter()
            .filter(|table| !positions.contains_key(&(table.database.clone(), table.name.clone())))
        {
            let name = object_name(&permanent_path(&table.database, &table.name));
            outside_entry(plan, name)
                .decide(Action::Backfill, "the files do not define it, but it reads a changed table");
        }
    }
}

fn is_dropped_object(change: &Change) -> bool {
    matches!(change, Change::Object { content: None, .. })
}

fn is_new_table(change: &Change) -> bool {
    let Change::Object { content: Some(content), .. } = change else { return false };
    RefreshRequest::of(content).is_some_and(|request| request.wish == RefreshAction::Create)
}

/// The entry of a materialized table that the files do not define.
fn outside_entry<'p>(plan: &'p mut Plan<'_>, name: String) -> &'p mut Entry {
    let found =
        plan.entries.iter().position(|entry| entry.kind.namespace() == Kind::Table && entry.name == name);
    let position = found.unwrap_or_else(|| {
        plan.entries.push(Entry::unchanged(Kind::MaterializedTable, name));
        plan.entries.len() - 1
    });
    &mut plan.entries[position]
}

/// Records that the cluster has stopped deciding on the tables at the refused `table`.
fn mark_undecided(plan: &mut Plan<'_>, table: &str) {
    for entry in &mut plan.entries {
        if entry.kind == Kind::MaterializedTable && entry.action == Action::FromNow {
            entry.decide(Action::Keep, format!("it is not decided, because {table} is refused"));
        }
    }
}

/// Records the cluster's refusal of `table`, which is a `database.name`.
fn refuse_table(plan: &mut Plan<'_>, positions: &Positions, table: &str, reason: String) {
    let is_refused =
        |(database, name): &ObjectName| format!("{database}.{name}").trim_end_matches('.') == table;
    let entry = match positions.iter().find(|(name, _)| is_refused(name)) {
        Some((_, position)) => &mut plan.entries[*position],
        None => outside_entry(
            plan,
            table.strip_prefix(&format!("{DEFAULT_DATABASE}.")).unwrap_or(table).to_owned(),
        ),
    };
    entry.decide(Action::Refuse, reason);
}

/// Refuses the drops of objects that a remaining one uses. `dropped` has the entries' positions by lower-case name.
fn refuse_drops_in_use(plan: &mut Plan<'_>, session: &Session, dropped: &BTreeMap<String, usize>) {
    let own = BTreeSet::from_iter(plan.record.objects.values().filter_map(|object| object.path.as_ref()));
    for (name, definition) in session.definitions().into_iter().filter(|(name, _)| !own.contains(name)) {
        // An invalid definition uses nothing.
        let Ok(parsed) = parse_statement(&definition.statement) else { continue };
        for input in input_names(&parsed.node, &DatabasePath::of_default(&definition.database)) {
            if let Some(position) = dropped.get(&input.name.to_lowercase()) {
                let user = object_name(&permanent_path(&name.0, &name.1));
                let reason = format!("`{user}` uses it, and is not a part of the project: drop that first");
                plan.entries[*position].decide(Action::Refuse, reason);
            }
        }
    }
}
