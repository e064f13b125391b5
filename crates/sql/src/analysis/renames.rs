//! Gives each renamed table the [name under which the job's state knows it](Table::state_name).
//!
//! A table counts as renamed if only its name, its secrets and the spelling of its options have changed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use streamkeeper_dataflow::snapshot::table_names::TableNames;
use streamkeeper_diagnostics::secret::is_credential;
use streamkeeper_sql_planner::plan::Table;
use streamkeeper_sql_planner::plan::digest::{fields_text, fingerprint};
use streamkeeper_sql_planner::plan::sink::SinkPlan;

use super::tables::{map_tables, tables_with_lookups};

/// Finds the `previous` tables that `inserts` use under another name. Returns the tables of `inserts`.
pub(crate) fn follow_renames(inserts: &mut [SinkPlan], previous: &TableNames, base_dir: &Path) -> TableNames {
    // Hints can give one table several sets of options.
    let mut uses: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for insert in inserts.iter().filter(|insert| !insert.is_query()) {
        let tables = tables_with_lookups(&insert.plan).into_iter().chain([&*insert.table]);
        // The name of a materialized table, a stream or a JAR's table can select its rows.
        for table in tables.filter(|table| table.provider.definition.is_some() && table.stream.is_none()) {
            uses.entry(table.name()).or_default().insert(definition(table, base_dir));
        }
    }
    let definitions = uses.into_iter().map(|(name, texts)| (name, fingerprint(&format!("{texts:?}"))));

    let names = previous.next_version(&definitions.collect());
    if !names.renamed().is_empty() {
        let rename =
            |table: &Table| Table { former_name: names.former_name(&table.name()).cloned(), ..table.clone() };
        for insert in inserts {
            *insert = map_tables(insert, &rename);
        }
    }
    names
}

fn definition(table: &Table, base_dir: &Path) -> String {
    let mut options = table.provider.canonical_options(&table.options, base_dir);
    options.retain(|name, _| !is_credential(name));
    // The name in the external system may default to the SQL table's database and name.
    let external_name = table.external_name().map(|name| (&table.path[1], name));
    format!("{options:?} {} {:?} {external_name:?}", fields_text(&table.physical), table.primary_key)
}
