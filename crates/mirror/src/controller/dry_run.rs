//! Reports what a new pipeline would create, and all that would keep it from starting.
//!
//! Invariant: a dry run only reads, at the source and in the target.

use serde::{Deserialize, Serialize};

use super::preflight::Plan;
use super::reconciliation::Reconciliation;
use super::{Controller, JobObservation, Rereads, no_tables_error};
use crate::error::{ErrorKind, Result};
use crate::expansion::target::Target;
use crate::expansion::validation::check_options;
use crate::schema::Column;
use crate::systems::inventory::{Inventory, SizeEstimate, inventory};
use crate::systems::prerequisites::check_source;
use crate::systems::{TargetSystem, catalog, open_targets};

/// The result of [`Controller::dry_run`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DryRun {
    /// The targets that have no problems.
    pub tables: Vec<PlannedTable>,
    /// Human-readable notes on skipped tables, and on transforms that differ from SQL.
    pub notes: Vec<String>,
    /// Why the pipeline cannot start.
    pub problems: Vec<String>,
}

/// A target as a pipeline would write it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PlannedTable {
    /// The target's name.
    pub name: String,
    /// The names of the source tables that are copied into it.
    pub sources: Vec<String>,
    /// Whether the target exists already.
    pub exists: bool,
    /// The name of each column, and the type with which it would be created.
    pub columns: Vec<(String, String)>,
    /// The columns of its primary key.
    pub key: Vec<String>,
    /// The size of the source tables, unless the source has no statistics for one.
    pub size: Option<SizeEstimate>,
}

impl Controller {
    /// Validates a new pipeline as [`Self::start`] does, but creates nothing. With `resnapshots`, it may take
    /// over the targets of other owners.
    ///
    /// # Errors
    /// If an option is invalid, or a system fails.
    pub fn dry_run(&mut self, resnapshots: bool) -> Result<DryRun> {
        check_options(&self.definition)?;
        let mut tables = self.with_source(catalog::captured_tables)?;
        let inventory =
            self.with_source(|connection, definition| inventory(connection, definition, &tables))?;
        let server_problem = match check_source(&self.definition, &tables) {
            Err(error) if error.kind != ErrorKind::Invalid => return Err(error),
            result => result.err(),
        };
        inventory.add_obstacles(&mut tables);

        let mut system = open_targets(&self.definition.sink, &self.directory, &self.jars)?;
        let writes_to_source = system.is_database(&self.with_source(|connection, _| connection.identity())?);
        let rereads = if resnapshots { Rereads::All } else { Rereads::None };
        let mut reconciliation = Reconciliation {
            definition: &self.definition,
            system: &mut *system,
            previous: None,
            job: &JobObservation { rereads, claims_targets: resnapshots, ..JobObservation::default() },
            may_wait: false,
            writes_to_source,
            now_ms: 0,
        };
        let Plan { targets, mut problems } = reconciliation.plan(&tables, true)?;
        problems.extend(server_problem);
        if tables.is_empty() {
            problems.push(no_tables_error(&self.definition));
        }

        let mut notes = inventory.notes.clone();
        for shard in targets.iter().flat_map(|target| &target.shards) {
            notes.extend(shard.notes.iter().map(|note| format!("table {}: {note}", shard.table.id)));
        }
        let planned = targets.iter().map(|target| planned_table(target, &mut *system, &inventory));
        Ok(DryRun {
            tables: planned.collect::<Result<_>>()?,
            notes,
            problems: problems
                .iter()
                .flat_map(|problem| problem.message.lines())
                .map(str::to_owned)
                .collect(),
        })
    }
}

fn planned_table(
    target: &Target<'_>,
    system: &mut dyn TargetSystem,
    inventory: &Inventory,
) -> Result<PlannedTable> {
    let exists = system.describe(target)?.is_some();
    let with_type = |column: &Column| {
        // A topic has no types.
        let stored = Some(system.storage_type(target, column)).filter(|stored| !stored.is_empty());
        (column.name.clone(), stored.unwrap_or_else(|| column.column_type.to_sql().to_string()))
    };
    let sizes = target.shards.iter().map(|shard| inventory.sizes.get(&shard.table.id).copied().flatten());
    Ok(PlannedTable {
        name: target.id.to_string(),
        sources: target.shards.iter().map(|shard| shard.table.id.to_string()).collect(),
        exists,
        columns: target.columns.iter().map(with_type).collect(),
        key: target.key.clone(),
        size: sizes.reduce(SizeEstimate::sum).flatten(),
    })
}
