//! Lists a job's target tables for the sinks whose writes can affect other tables, as through foreign keys.
//!
//! A sink cannot discover them at runtime: their subtasks may run in other processes, or be restarting.

use std::collections::BTreeMap;

use streamkeeper_sql_planner::plan::Table;
use streamkeeper_sql_planner::plan::sink::SinkPlan;

/// The list of each connector. It names a table once for each of its sinks.
#[derive(Default)]
pub(super) struct RelatedTables(BTreeMap<String, String>);

impl RelatedTables {
    pub(super) fn new<'a>(sinks: impl Iterator<Item = &'a SinkPlan>) -> Self {
        let mut counts_by_target: BTreeMap<Vec<&str>, usize> = BTreeMap::new();
        let mut counts_by_name: BTreeMap<(&str, &str), usize> = BTreeMap::new();
        for SinkPlan { table, .. } in sinks {
            let Some((_, name_option)) = table.capabilities().related_tables_option else { continue };
            let Some(name) = table.options.get(name_option) else { continue };

            // Tables of the same name in several databases count once.
            let target_count = counts_by_target.entry(table.target()).or_default();
            *target_count += 1;
            let name_count = counts_by_name.entry((table.connector(), name)).or_default();
            *name_count = (*name_count).max(*target_count);
        }

        let mut lists: BTreeMap<String, String> = BTreeMap::new();
        for ((connector, name), count) in counts_by_name {
            lists.entry(connector.to_owned()).or_default().push_str(&format!("{name};").repeat(count));
        }
        Self(lists)
    }

    /// The option that passes the list to a sink. `None` if its connector has none, or the table sets it.
    pub(super) fn option_for(&self, table: &Table) -> Option<(String, String)> {
        let (option, _) = table.capabilities().related_tables_option?;
        if table.jar.is_some() || table.options.contains_key(option) {
            return None;
        }
        Some((option.to_owned(), self.0.get(table.connector())?.clone()))
    }
}
