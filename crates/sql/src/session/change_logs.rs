//! The CDC sources of a materialized table's job, and the replication slots that they hold.

use streamkeeper_connectors::change_logs::{describe_release, release};
use streamkeeper_sql_parser::parser::{Drop, DropKind};
use streamkeeper_sql_planner::binder::Binder;
use streamkeeper_sql_planner::plan::{Node, Plan};

use super::Session;
use crate::planner_config::RefreshJobSources;

/// Maximum number of characters of a table's name that are used in its replication slot names.
const MAX_TABLE_NAME_CHARS: usize = 24;

impl Session {
    /// Plans the following statements as the refresh job of the materialized table `table`. A job with a
    /// `generation` reads through replication slots of its own.
    pub fn set_refresh_job(&mut self, table: &str, generation: Option<&str>) {
        let slot_suffix = generation.map(|generation| {
            let name = table.chars().take(MAX_TABLE_NAME_CHARS).chain(['_']).chain(generation.chars());
            name.map(|c| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '_' }).collect()
        });
        self.refresh_job = Some(RefreshJobSources {
            slot_suffix,
            reader_role: None,
            input_jobs: Default::default(),
            planned: Default::default(),
        });
    }

    /// Lets the [refresh job](Session::set_refresh_job) read an input from one of these jobs, while that job is the
    /// input's replacement.
    pub fn read_replacements(&mut self, jobs: &[String]) {
        if let Some(job) = &mut self.refresh_job {
            job.input_jobs = jobs.into();
        }
    }

    /// Drops the replication slots of the planned refresh job, which must have ended. Returns a message for each
    /// slot that remains.
    pub fn release_sources(&self) -> Vec<String> {
        let Some(job) = &self.refresh_job else { return Vec::new() };
        let sources = std::mem::take(&mut *job.planned.lock());
        sources.iter().filter_map(|options| release(options).err()).collect()
    }

    /// Adds a note on the replication slots of a materialized table that is about to be dropped.
    pub(super) fn note_replication_slots(&mut self, drop: &Drop) {
        if drop.kind != DropKind::MaterializedTable {
            return;
        }
        let Ok((_, _, definition)) = self.catalog.materialized(&drop.name) else { return };
        self.use_slots_of_materialized_table();
        let previous_scope = self.catalog.enter(definition.database);
        let ctx = self.context();
        let plan = Binder::new(&self.resolver_for_writing(&ctx), &ctx).query(&definition.query);
        self.catalog.leave(previous_scope);
        // Ignore a binding error, so that a table whose sources are gone can still be dropped. The JobManager
        // logs the slots that remain.
        if let Ok(plan) = plan {
            collect_notes(&plan, &mut self.lookups.lock().notes);
        }
    }
}

fn collect_notes(plan: &Plan, notes: &mut Vec<String>) {
    for plan in plan.nodes() {
        if let Node::Scan { table, .. } = &plan.node {
            let note = describe_release(&table.options).filter(|note| !notes.contains(note));
            notes.extend(note);
        }
    }
}
