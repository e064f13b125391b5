//! The `doctor` check for orphaned replication slots. A slot that an ended job left behind retains WAL until
//! the database's disk is full, and is easy to overlook.

use std::collections::BTreeMap;

use streamkeeper_cluster::{is_sealed, opened};
use streamkeeper_connectors::connections::{SlotOwner, assign_slot, table_options};
use streamkeeper_connectors::db::postgres::cdc::orphaned_slots::{Slot, slot_of, unread};
use streamkeeper_coordination::config::secret::KEY_FILE_ENV;
use streamkeeper_sql_parser::parser::{Statement, parse_script};

use super::facts::{Facts, SlotFacts};
use super::finding::Finding;
use crate::output::numbers::count_with_noun;

/// Maximum number of databases that are queried.
const MAX_DATABASES: usize = 20;

/// Returns the replication slot and the connector options of each CDC table or connection that a script creates.
pub(crate) fn replication_slots_in_script(script: &str) -> Vec<(Slot, BTreeMap<String, String>)> {
    let tables = parse_script(script).unwrap_or_default().into_iter().filter_map(|statement| {
        let options = match statement.node {
            Statement::CreateTable(table) => table.options.into_iter().collect(),
            Statement::CreateConnection(connection) => cdc_table_options(connection.options)?,
            _ => return None,
        };
        Some((slot_of(&options)?, options))
    });
    tables.collect()
}

/// The options of a CDC table that uses a connection with these options, if it is one to PostgreSQL.
fn cdc_table_options(connection: Vec<(String, String)>) -> Option<BTreeMap<String, String>> {
    let mut options = table_options(&connection.into_iter().collect(), "postgres-cdc").ok()?;
    options.insert("connector".to_owned(), "postgres-cdc".to_owned());
    assign_slot(&mut options, &SlotOwner::MaterializedTable);
    Some(options)
}

/// Queries the replication slots in the databases of the tables that these statements create.
pub(super) fn collect_slot_facts(statements: &[String]) -> SlotFacts {
    let tables = statements.iter().filter(|statement| statement.contains("postgres-cdc"));
    let tables = tables.flat_map(|statement| replication_slots_in_script(&opened(statement)));
    let databases: BTreeMap<String, _> = tables.map(|(slot, options)| (slot.place, options)).collect();

    let mut facts = SlotFacts::default();
    for (place, options) in databases.iter().take(MAX_DATABASES) {
        if options.values().any(|value| is_sealed(value)) {
            facts.problems.push(format!(
                "the credentials for {place} are encrypted; set {KEY_FILE_ENV} to the file with the \
                 cluster's key, which is `secret-key` in the data directory of `standalone`"
            ));
            continue;
        }
        match unread(options) {
            Ok(orphaned_slots) => {
                facts.databases += 1;
                facts.orphaned.extend(orphaned_slots);
            }
            Err(reason) => facts.problems.push(reason),
        }
    }
    facts
}

pub(super) fn run_checks(facts: &Facts) -> Vec<Finding> {
    let SlotFacts { databases, orphaned, problems } = &facts.slots;
    let impact = "the server retains WAL for each slot until it is consumed, and eventually fills its disk";
    let orphaned_findings = orphaned.iter().map(|orphaned| {
        let Slot { name, place, drop } = &orphaned.slot;
        let observation = format!(
            "replication slot '{name}' of {place} has no consumer, and retains {} MiB of WAL",
            orphaned.bytes >> 20
        );
        Finding::warn(
            "replication",
            observation,
            impact,
            format!("restart the job that reads it, or run this on that database: {drop}"),
        )
    });

    let error_findings = problems.iter().map(|reason| {
        let remedy =
            "make sure that the database is reachable from this machine with the table's credentials";
        Finding::warn("replication", format!("cannot check the replication slots: {reason}"), impact, remedy)
    });

    let mut findings: Vec<Finding> = orphaned_findings.chain(error_findings).collect();
    if *databases > 0 && findings.is_empty() {
        findings.push(Finding::ok(
            "replication",
            format!("all replication slots of {} are in use", count_with_noun(databases, "database")),
        ));
    }
    findings
}

#[cfg(test)]
mod tests {
    use streamkeeper_connectors::db::postgres::cdc::orphaned_slots::OrphanedSlot;

    use super::*;

    #[test]
    fn orphaned_slots_are_reported_with_a_drop_command() {
        let script = "CREATE TABLE a (id INT) WITH ('connector' = 'postgres-cdc', 'hostname' = 'db', 'database-name' = 'shop', 'slot.name' = 'a'); \
                      CREATE TABLE b (id INT) WITH ('connector' = 'datagen'); INSERT INTO b SELECT * FROM a;";
        let (slot, _) = replication_slots_in_script(script).remove(0);
        assert_eq!(slot.place, "db:5432/shop");

        let mut facts = Facts::new("1");
        assert!(run_checks(&facts).is_empty(), "there should be no findings without a CDC database");

        facts.slots = SlotFacts {
            databases: 1,
            orphaned: vec![OrphanedSlot { slot, bytes: 3 << 20 }],
            problems: vec![],
        };
        let finding = run_checks(&facts).remove(0);
        assert!(
            finding.observation.contains("'a' of db:5432/shop") && finding.observation.contains("3 MiB"),
            "{}",
            finding.observation
        );
        assert!(finding.remedy.ends_with("SELECT pg_drop_replication_slot('a');"), "{}", finding.remedy);
    }
}
