//! Finds the `zookeeper` tables of a cluster, whose znodes a backup may have to save.

use std::collections::BTreeMap;

use streamkeeper_coordination::catalog::Catalog;
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::config::Config;
use streamkeeper_sql::session::Session;
use streamkeeper_sql_parser::parser::{Statement, parse_script};
use streamkeeper_sql_planner::catalog::permanent_path;

use super::catalog::load_from;
use super::planner::{SqlPlanner, with_current_quorum};

const CONNECTOR: &str = "zookeeper";

type TableOptions = BTreeMap<String, String>;

/// The options of the `zookeeper` tables in a catalog, and of those that these jobs read or write.
pub(super) fn find(catalog: &Catalog, specs: &[JobSpec], process: &Config) -> Vec<TableOptions> {
    let mut session = Session::new(process.clone());
    session.set_offline();
    load_from(catalog, &mut session);
    let declared = catalog
        .objects()
        .filter_map(|(database, name, _)| session.table_options(&permanent_path(database, name)));

    // A spec has the definitions of all its tables and their connections, so most jobs need no plan.
    let candidates = specs.iter().filter(|spec| spec.statements.iter().any(|text| text.contains(CONNECTOR)));
    let tables = declared.chain(candidates.flat_map(|spec| tables_of_job(spec, process)));
    tables.filter(|options| options.get("connector").is_some_and(|name| name == CONNECTOR)).collect()
}

/// The options of a job's tables, with its hints. A job that cannot be planned now has only those that it declares.
fn tables_of_job(spec: &JobSpec, process: &Config) -> Vec<TableOptions> {
    if let Ok((_, job)) = SqlPlanner::plan_in_new_session(&with_current_quorum(spec, process)) {
        return job.table_options().to_vec();
    }
    let statements = spec.statements.iter().filter_map(|text| parse_script(text).ok()).flatten();
    let declared = statements.filter_map(|statement| match statement.node {
        Statement::CreateTable(create) => Some(create.options.iter().cloned().collect()),
        _ => None,
    });
    declared.collect()
}
